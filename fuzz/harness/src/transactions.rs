//! Fuzzes an application with transactions between groups: arbitrary log entries, snapshots and peer
//! messages.

mod generate;
pub(crate) mod node;

use crate::driver::{encoded, within_heap_limit};
use crate::generate::FuzzApplication;
use crate::harness::RaftDriver;
use crate::tape::Tape;
use node::BankNode;
use quorate::space::Heap;
use quorate::transaction::{Participant, Reply};
use quorate::{Application, EntryMeta, Index, Space, Timestamp};
use quorate_support::bank::Bank;
use std::time::Duration;

/// Limit for the log entries of an input.
const MAX_ENTRIES: u64 = 200;
/// Limit for the wake-ups until all requests complete. A snapshot that was not written is requested again
/// after 30 s.
const MAX_WAKEUPS: usize = 10_000;
/// Number of wake-ups between two checks.
const WAKEUPS_PER_ROUND: usize = 200;
/// Heap limit for a restore, per byte of the snapshot. A constant is added.
const HEAP_PER_INPUT_BYTE: usize = 512;
const HEAP_OVERHEAD_BYTES: usize = 64 * 1024;

/// The first byte selects a test. The rest is its input.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    match tape.byte() % 8 {
        0 | 1 => compare_replicas(Participant::default(), tape),
        2 => restore_image(tape.length_prefixed_bytes().to_vec(), tape),
        3 | 4 => restore_damaged_image(tape),
        // A single node, which becomes the leader of all groups without delay.
        5 | 6 => single_node(tape),
        _ => _ = RaftDriver::<BankNode<Heap<3, 16, 48>>>::new().run(&mut tape),
    }
}

/// Runs a node without peers. All requests complete, and no locks remain.
fn single_node(mut tape: Tape<'_>) {
    let mut driver = RaftDriver::<BankNode<Heap<1, 16, 48>>>::new();
    driver.run(&mut tape).expect("a node reads its own records");
    for _ in 0..MAX_WAKEUPS / WAKEUPS_PER_ROUND {
        driver.run_without_faults(WAKEUPS_PER_ROUND).expect("a node reads its own records");
        if driver.environment.open_requests + driver.machine.transaction_count() == 0
            && is_idle(&driver.machine)
        {
            break;
        }
    }
    assert_eq!(driver.environment.open_requests, 0, "all requests complete");
    assert_eq!(driver.machine.transaction_count(), 0, "all transactions end");
    assert!(is_idle(&driver.machine), "no lock remains");
}

fn is_idle<S: Space>(node: &BankNode<S>) -> bool {
    node.groups().iter().all(|(_, group)| group.application().is_idle())
}

/// Index and time of the next log entry.
struct EntryClock(u64, Timestamp);

impl EntryClock {
    const fn new() -> Self {
        Self(100, Timestamp::from_micros(0))
    }

    fn next(&mut self, tape: &mut Tape<'_>) -> EntryMeta {
        let pass = match tape.byte() {
            0..=127 => Duration::ZERO,
            byte @ 128..=191 => Duration::from_millis(u64::from(byte - 127) * 100),
            byte @ 192..=250 => Duration::from_micros(u64::from(byte - 191)),
            _ => Duration::from_micros(tape.number()),
        };
        (self.0, self.1) = (self.0 + 1, self.1.after(pass));
        EntryMeta::new(Index::new(self.0), self.1)
    }
}

fn snapshot(shard: &Participant<Bank>) -> Vec<u8> {
    encoded(|sink| shard.write_snapshot(sink))
}

/// Applies one log to two replicas. From time to time, one is replaced by a copy loaded from the other's
/// snapshot.
fn compare_replicas(mut one: Participant<Bank>, mut tape: Tape<'_>) {
    let mut other = Participant::restore(&snapshot(&one)).expect("a written snapshot can be read");
    let mut clock = EntryClock::new();
    // A snapshot contains no requests that wait for a timeout.
    let (mut asked_undecided, mut knows_all) = (false, true);
    for _ in 0..MAX_ENTRIES {
        if tape.is_empty() {
            return;
        }
        let what = tape.byte();
        if what < 16 {
            other = Participant::restore(&snapshot(&one)).expect("a written snapshot can be read");
            knows_all = !asked_undecided;
        }
        let now = clock.next(&mut tape);
        one.tick(now);
        other.tick(now);
        match what {
            16..=31 => {
                let query = Participant::<Bank>::generate_query(&mut tape);
                assert_eq!(one.query(now.time, &query), other.query(now.time, &query));
            }
            // Only time passes.
            0..=15 | 32..=47 => {}
            _ => {
                let command = Participant::<Bank>::generate_command(&mut tape);
                let replies = (one.apply(now, &command), other.apply(now, &command));
                assert_eq!(replies.0, replies.1, "replies differ: {command:?}");
                asked_undecided |= replies.0 == Reply::Undecided;
            }
        }
        loop {
            let notifications = (one.next_notification(), other.next_notification());
            assert_eq!(notifications.0, notifications.1, "notifications differ");
            if notifications.0.is_none() {
                break;
            }
        }
        let deadlines =
            [one.deadline(), other.deadline()].map(|at| at.map_or(u64::MAX, Timestamp::as_micros));
        assert!(deadlines[0] <= deadlines[1], "the snapshot contains all deadlines");
        assert!(deadlines[0] == deadlines[1] || !knows_all, "deadlines differ: {deadlines:?}");
        assert_eq!(snapshot(&one), snapshot(&other), "replicas differ");
    }
}

/// Loads arbitrary bytes as a snapshot, then applies a log.
fn restore_image(bytes: Vec<u8>, tape: Tape<'_>) {
    let limit = HEAP_OVERHEAD_BYTES + HEAP_PER_INPUT_BYTE * bytes.len();
    if let Ok(shard) = within_heap_limit(limit, || Participant::<Bank>::restore(&bytes)) {
        compare_replicas(shard, tape);
    }
}

/// Applies a log, damages the snapshot, and loads it.
fn restore_damaged_image(mut tape: Tape<'_>) {
    let mut before = Tape::new(tape.length_prefixed_bytes());
    let (mut shard, mut clock) = (Participant::<Bank>::default(), EntryClock::new());
    for _ in 0..MAX_ENTRIES {
        if before.is_empty() {
            break;
        }
        let now = clock.next(&mut before);
        shard.tick(now);
        shard.apply(now, &Participant::<Bank>::generate_command(&mut before));
    }
    let mut images = vec![snapshot(&shard)];
    for _ in 0..tape.below(4) {
        let (what, at, by) = (tape.byte(), tape.byte(), tape.byte());
        let bytes = &mut images[0];
        let at = usize::from(at) % bytes.len().max(1);
        match what % 4 {
            0 if at < bytes.len() => bytes[at] ^= 1 << (by % 8),
            1 if at < bytes.len() => bytes[at] = by,
            2 => bytes.insert(at, by),
            3 if at < bytes.len() => _ = bytes.remove(at),
            _ => {}
        }
    }
    restore_image(images.remove(0), tape);
}
