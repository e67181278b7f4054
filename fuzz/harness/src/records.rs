//! Generates records as a machine could have written them, and damages them.

use crate::harness::FuzzMachine;
use crate::peer;
use crate::tape::Tape;
use quorate::codec::encode;
use quorate::raft::Status;
use quorate::{Index, NodeId, Position, SnapshotId, Term};

/// A generated log with its current state.
#[derive(Default)]
pub struct ConsistentLog {
    pub records: Vec<Vec<u8>>,
    pub snapshots: Vec<(SnapshotId, Vec<u8>)>,
    pub term: u64,
    pub snapshot_index: u64,
    /// The terms of the entries after the snapshot.
    pub terms: Vec<u64>,
    snapshot_term: u64,
    /// The greatest number of entries that the log had.
    pub max_entries: usize,
}

impl ConsistentLog {
    /// Generates a consistent log from an input.
    pub fn generate<M: FuzzMachine>(tape: &mut Tape<'_>) -> Self {
        let mut log = Self::default();
        for _ in 0..tape.below(24) {
            let mut record = vec![M::RECORD_VERSION];
            match tape.below(8) {
                0 | 1 => {
                    log.term += tape.below(3) as u64;
                    record.push(0);
                    put_value(&mut record, &(log.term, tape.flag().then_some(1 + tape.below(3) as u64)));
                    put_value(&mut record, &M::owner());
                }
                2 => log.put_checkpoint::<M>(tape, &mut record),
                3 => {
                    // Snapshot chunks are stored next to the log. In the log, they have no effect.
                    let of = SnapshotId::new(Position::ORIGIN, 3);
                    record.push(3);
                    put_value(&mut record, &(of, 0_u64));
                    record.extend(b"\x03abc");
                }
                _ => log.put_append::<M>(tape, &mut record),
            }
            log.records.push(record);
        }
        log
    }

    pub fn last(&self) -> u64 {
        self.snapshot_index + self.terms.len() as u64
    }

    fn last_term(&self) -> u64 {
        self.terms.last().copied().unwrap_or(self.snapshot_term)
    }

    fn put_append<M: FuzzMachine>(&mut self, tape: &mut Tape<'_>, record: &mut Vec<u8>) {
        self.terms.truncate(self.terms.len() - tape.below(4).min(self.terms.len()));
        record.push(1);
        put_value(record, &(self.last(), self.snapshot_index));
        self.put_entries::<M>(tape, record);
    }

    fn put_checkpoint<M: FuzzMachine>(&mut self, tape: &mut Tape<'_>, record: &mut Vec<u8>) {
        record.push(2);
        let snapshot = tape.flag().then(|| {
            let at = Position { term: Term::new(self.last_term()), index: Index::new(self.last()) };
            let bytes = tape.length_prefixed_bytes().to_vec();
            let of = SnapshotId::new(at, bytes.len() as u64);
            self.snapshots = vec![(of, bytes)];
            of
        });
        if snapshot.is_none() {
            self.snapshots.clear();
        }
        self.snapshot_index = snapshot.map_or(0, |of| of.last_included.index.get());
        self.snapshot_term = snapshot.map_or(0, |of| of.last_included.term.get());
        self.terms.clear();
        put_value(record, &(self.term, tape.flag().then_some(2_u64), M::owner(), snapshot));
        self.put_entries::<M>(tape, record);
    }

    /// Appends a few entries of the current term.
    fn put_entries<M: FuzzMachine>(&mut self, tape: &mut Tape<'_>, record: &mut Vec<u8>) {
        let count = tape.below(5) as u64;
        put_value(record, &count);
        for _ in 0..count {
            put_value(record, &self.term);
            if tape.byte() < 64 {
                record.push(0);
            } else {
                record.push(1);
                M::put_command(tape, record);
            }
            self.terms.push(self.term);
        }
        self.max_entries = self.max_entries.max(self.terms.len());
    }
}

fn put_value(record: &mut Vec<u8>, what: &impl serde::Serialize) {
    encode(what, record).expect("a vector is never full");
}

/// Writes a valid record that need not match the others.
pub fn put_unrelated_record<M: FuzzMachine>(tape: &mut Tape<'_>, record: &mut Vec<u8>) {
    let mut status = Status::default();
    status.id = NodeId::new(1);
    status.term = Term::new(3);
    status.commit = Index::new(2);
    status.applied = Index::new(1);
    status.last = Index::new(5);
    let tag = tape.below(3) as u8;
    record.extend([M::RECORD_VERSION, tag]);
    match tag {
        0 => {
            return put_value(record, &(tape.number_near(&[3]), Some(tape.number_near(&[1, 2])), M::owner()));
        }
        1 => put_value(record, &(tape.number_near(&[0, 2, 5]), tape.number_near(&[0, 2, 5]))),
        _ => {
            let snapshot = tape.flag().then(|| {
                let (term, index) =
                    (Term::new(tape.number_near(&[3])), Index::new(tape.number_near(&[0, 5])));
                SnapshotId::new(Position { term, index }, tape.number_near(&[40]))
            });
            put_value(record, &(tape.number_near(&[3]), Some(2_u64), M::owner(), snapshot));
        }
    }
    peer::put_entries::<M>(tape, &status, record);
}

/// Flips bits, and truncates, drops, duplicates or swaps records. Returns whether anything changed.
pub fn corrupt_records(tape: &mut Tape<'_>, records: &mut Vec<Vec<u8>>) -> bool {
    let mut done = false;
    for _ in 0..tape.below(5) {
        if records.is_empty() {
            break;
        }
        done = true;
        let (what, which, at) = (tape.byte(), tape.below(records.len()), usize::from(tape.byte()));
        match what % 5 {
            0 => {
                let record = &mut records[which];
                let at = at % record.len().max(1);
                if let Some(byte) = record.get_mut(at) {
                    *byte ^= 1 << (what >> 5);
                }
            }
            1 => records[which].truncate(at),
            2 => _ = records.remove(which),
            3 => {
                let twin = records[which].clone();
                records.insert(at % (records.len() + 1), twin);
            }
            _ => {
                let other = at % records.len();
                records.swap(which, other);
            }
        }
    }
    done
}
