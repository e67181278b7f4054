//! Random commands and transactions, compared with the model.

use super::*;
use quickcheck::{Arbitrary, Gen};

/// Event in the history of a keyspace.
#[derive(Clone, Debug)]
enum TestEvent {
    Command(Command),
    Prepare { write_set: WriteSet, commit: bool },
    Finish(usize),
    Restart,
}

impl Arbitrary for TestEvent {
    fn arbitrary(g: &mut Gen) -> Self {
        match u8::arbitrary(g) % 8 {
            0..3 => Self::Command(Command::arbitrary(g)),
            3..6 => Self::Prepare { write_set: WriteSet::arbitrary(g), commit: bool::arbitrary(g) },
            6 => Self::Finish(usize::arbitrary(g)),
            _ => Self::Restart,
        }
    }
}

/// A keyspace and its model. The model applies a transaction that will commit at once, since nothing reads
/// its keys before the commit.
#[derive(Default)]
struct KeyspaceAndModel {
    keyspace: Keyspace,
    model: Model,
    prepared: Vec<(u64, WriteSet, bool)>,
}

impl KeyspaceAndModel {
    /// Applies an event to both, and returns whether they agree.
    fn apply_event(&mut self, now: EntryMeta, event: &TestEvent) -> bool {
        self.keyspace.tick(now);
        self.model.tick(now);
        match event {
            TestEvent::Command(command) => {
                let mut free = match command {
                    Command::Write(_) => true,
                    Command::Transaction(transaction) | Command::Optimistic(transaction) => {
                        !self.model_is_ahead(transaction)
                    }
                };
                command.keys(&mut |key, mode| free &= !self.is_locked(key, mode));
                !free || self.keyspace.apply(now, command) == self.model.apply(now, command)
            }
            TestEvent::Prepare { write_set, commit } => self.prepare(now, write_set, *commit),
            TestEvent::Finish(which) if !self.prepared.is_empty() => {
                let (number, part, commit) = self.prepared.remove(which % self.prepared.len());
                self.keyspace.apply_decision(now, tx(number), &part, commit);
                self.release_locks(now);
                true
            }
            TestEvent::Finish(_) => true,
            TestEvent::Restart => {
                let bytes = snapshot(&self.keyspace);
                self.keyspace = Keyspace::restore(&bytes).expect("its own bytes");
                snapshot(&self.keyspace) == bytes
            }
        }
    }

    fn prepare(&mut self, now: EntryMeta, write_set: &WriteSet, commit: bool) -> bool {
        let mut free = true;
        let mut late = false;
        write_set.transaction.keys(&mut |key, mode| {
            free &= !self.is_locked(key, mode);
            late |= self.model.is_past_deadline(now, key);
        });
        if !free || self.model_is_ahead(&write_set.transaction) {
            return true;
        }

        let number = now.index.get();
        let mut model = self.model.clone();
        let expected = match model.apply(now, &Command::Transaction(write_set.transaction.clone())) {
            _ if late => Err(AbortReason::Error(OperationError::Expiring)),
            Reply::Transaction(replies) => Ok(replies),
            Reply::Conflict => Err(AbortReason::Conflict),
            Reply::Operation(answer) => panic!("a transaction has several answers: {answer:?}"),
        };

        let reply = self.keyspace.prepare(now, tx(number), write_set);
        if reply.is_ok() {
            if commit {
                self.model = model;
            }
            self.prepared.push((number, write_set.clone(), commit));
            self.release_locks(now);
        }

        let objected = matches!(reply, Err(AbortReason::ConditionFailed(_) | AbortReason::Error(_)));
        reply == expected || write_set.requires_all && objected
    }

    /// Unlocked keys expire in the model.
    fn release_locks(&mut self, now: EntryMeta) {
        self.model.locked_keys.clear();
        for (_, write_set, _) in &self.prepared {
            write_set.transaction.keys(&mut |key, _| self.model.locked_keys.push(key.clone()));
        }
        self.model.tick(now);
    }

    /// Returns whether the transaction reads the statistics, which no lock protects and which the model
    /// updates too early.
    fn model_is_ahead(&self, transaction: &Transaction) -> bool {
        !self.prepared.is_empty() && transaction.operations.contains(&Query::Stats.into())
    }

    fn is_locked(&self, key: &Blob, mode: Mode) -> bool {
        self.prepared.iter().any(|(_, write_set, _)| {
            let mut held = false;
            write_set.transaction.keys(&mut |other, theirs| held |= other == key && mode.conflicts(theirs));
            held
        })
    }

    /// Returns whether all unlocked state is equal.
    fn matches(&self, now: EntryMeta) -> bool {
        let seen = |key: &str| {
            let key = Blob::from(key);
            let ask = [
                Query::Get { key: key.clone() },
                Query::Revision { key: key.clone() },
                Query::FencingToken { key: key.clone() },
                Query::Remaining { key: key.clone() },
                Query::Item { key: key.clone() },
            ];
            let same = |query| self.keyspace.query(now.time, query) == self.model.query(now.time, query);
            self.is_locked(&key, Mode::Shared) || ask.iter().all(same)
        };
        let stats = Query::Stats;
        ["a", "b", "c", "", "lock"].into_iter().all(seen)
            && self.keyspace.deadline().map(Timestamp::as_micros) == self.model.deadline()
            && (!self.prepared.is_empty()
                || self.keyspace.query(now.time, &stats) == self.model.query(now.time, &stats))
    }
}

quickcheck! {
    /// Holds for any mixture of commands, prepared transactions and restarts.
    fn prepared_transactions_match_the_model(happenings: Vec<(u8, TestEvent)>) -> bool {
        let mut twins = KeyspaceAndModel::default();
        let mut micros = 0;
        let mut index = 0;
        let all_end = (0..happenings.len()).map(|_| (1, TestEvent::Finish(0)));
        happenings.into_iter().chain(all_end).all(|(passed, happening)| {
            micros += u64::from(passed) * 50;
            index += 1;
            let now = EntryMeta::new(Index::new(index), Timestamp::from_micros(micros));
            twins.apply_event(now, &happening) && twins.matches(now)
        }) && twins.prepared.is_empty()
    }

    fn prepare_and_commit_equals_the_single_group_transaction(
        commands: Vec<Command>,
        part: WriteSet
    ) -> bool {
        let mut whole: Keyspace = Keyspace::default();
        let mut halves: Keyspace = Keyspace::default();
        for (command, index) in commands.iter().zip(1..) {
            whole.apply(at(index, 0), command);
            halves.apply(at(index, 0), command);
        }

        let now = at(commands.len() as u64 + 1, 0);
        let part = WriteSet { requires_all: false, ..part };
        let same = match halves.prepare(now, tx(1), &part) {
            Ok(answers) => {
                halves.apply_decision(now, tx(1), &part, true);
                Reply::Transaction(answers)
            }
            Err(_) => Reply::Conflict,
        };
        same == whole.apply(now, &Command::Transaction(part.transaction))
            && snapshot(&whole) == snapshot(&halves)
    }

    fn write_set_round_trips_and_fits_its_size_bytes(part: WriteSet) -> bool {
        let mut bytes = Vec::new();
        codec::encode(&part, &mut bytes).expect("a vector is never full");
        bytes.len() <= part.size_bytes() && codec::decode_exact(&bytes) == Ok(part)
    }

    fn corrupt_prepared_state_restores_or_is_malformed(
        happenings: Vec<TestEvent>,
        place: usize,
        byte: u8
    ) -> bool {
        let mut twins = KeyspaceAndModel::default();
        for (happening, index) in happenings.iter().zip(1..) {
            twins.apply_event(at(index, 0), happening);
        }
        let mut bytes = snapshot(&twins.keyspace);
        let place = place % bytes.len();
        bytes[place] = byte;
        is_malformed_or_restorable(bytes)
    }
}
