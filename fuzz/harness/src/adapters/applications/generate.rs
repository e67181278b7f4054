//! Generates commands and queries for the keyspace and the service of the server.

use crate::generate::{FuzzApplication, TableWithOptions, index};
use crate::tape::Tape;
use quorate_kv::keyspace::{
    self, Blob, Condition, Expiry, Extension, Operation, Transaction, WriteOperation,
};
use quorate_kv::service::{self, Service};

fn blob(tape: &mut Tape<'_>) -> Blob {
    match tape.byte() {
        255 => tape.length_prefixed_bytes().into(),
        other => ["k", "l", "m", "7", "-9223372036854775808", "", "n", "9223372036854775807"]
            [usize::from(other) % 8]
            .into(),
    }
}

fn keys(tape: &mut Tape<'_>) -> Vec<Blob> {
    (0..tape.below(4)).map(|_| blob(tape)).collect()
}

fn millis(tape: &mut Tape<'_>) -> u64 {
    tape.number_near(&[1, 1_000, 0, u64::MAX])
}

fn change(tape: &mut Tape<'_>) -> WriteOperation {
    match tape.below(9) {
        0 => {
            let expiry = match tape.below(4) {
                0 => Expiry::Keep,
                1 => Expiry::Never,
                _ => Expiry::In { millis: millis(tape) },
            };
            let condition = tape.choose(&[Condition::Always, Condition::IfAbsent, Condition::IfPresent]);
            WriteOperation::Set {
                key: blob(tape),
                value: blob(tape),
                condition,
                expiry,
                return_previous: tape.flag(),
            }
        }
        1 => WriteOperation::Delete { keys: keys(tape) },
        2 => WriteOperation::Add { key: blob(tape), delta: tape.number() as i64 },
        3 => WriteOperation::Expire { key: blob(tape), millis: millis(tape) },
        4 => WriteOperation::Persist { key: blob(tape) },
        5 => WriteOperation::CompareDelete { keys: keys(tape), value: blob(tape) },
        6 => {
            let extension = tape.choose(&[Extension::Replace, Extension::ReplaceExpiring, Extension::Add]);
            WriteOperation::CompareExpire {
                keys: keys(tape),
                value: blob(tape),
                millis: millis(tape),
                extension,
            }
        }
        7 => WriteOperation::CreateAll { keys: keys(tape), value: blob(tape), millis: millis(tape) },
        _ => WriteOperation::CompareOrCreate { key: blob(tape), value: blob(tape), millis: millis(tape) },
    }
}

impl<const BYTES: u64> FuzzApplication for keyspace::Keyspace<BYTES> {
    fn generate_command(tape: &mut Tape<'_>) -> keyspace::Command {
        if tape.below(4) > 0 {
            return keyspace::Command::Write(change(tape));
        }
        let watched = (0..tape.below(3))
            .map(|_| (blob(tape), tape.flag().then(|| quorate::CommandIndex::new(index(tape)))))
            .collect();
        let step = |tape: &mut Tape<'_>| match tape.flag() {
            true => Operation::Write(change(tape)),
            false => Operation::Query(Self::generate_query(tape)),
        };
        let operations = (0..tape.below(4)).map(|_| step(tape)).collect();
        let command =
            if tape.flag() { keyspace::Command::Optimistic } else { keyspace::Command::Transaction };
        command(Transaction { watched, operations })
    }

    fn generate_query(tape: &mut Tape<'_>) -> keyspace::Query {
        use keyspace::Query;
        match tape.below(9) {
            0 => Query::Get { key: blob(tape) },
            1 => Query::GetAll { keys: keys(tape) },
            2 => Query::Exists { keys: keys(tape) },
            3 => Query::Remaining { key: blob(tape) },
            4 => Query::RemainingIfEqual { key: blob(tape), value: blob(tape) },
            5 => Query::Revision { key: blob(tape) },
            6 => Query::FencingToken { key: blob(tape) },
            7 => Query::Item { key: blob(tape) },
            _ => Query::Stats,
        }
    }

    fn assert_invariants(&self) {}
}

impl<const BYTES: u64, const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize> FuzzApplication
    for Service<BYTES, SESSIONS, LOCKS, WAITERS>
{
    fn generate_command(tape: &mut Tape<'_>) -> service::Command {
        let choice = tape.byte();
        let account = quorate_kv::Account(u32::from(choice >> 6));
        if choice == u8::MAX - 1 {
            let [sessions, locks, waiters] = [(); 3].map(|()| Some(1 + u32::from(tape.byte() % 6)));
            let key_bytes = Some(16 * u64::from(tape.byte()));
            let new =
                service::NewLimits { sessions, locks, waiters, key_bytes, ..service::NewLimits::DEFAULTS };
            return service::Command::SetLimits(new.into());
        }
        match choice % 2 == 1 {
            true => service::Command::Keyspace(keyspace::Keyspace::<BYTES>::generate_command(tape), account),
            false => service::Command::Lock(TableWithOptions::generate_command(tape), account),
        }
    }

    fn generate_query(tape: &mut Tape<'_>) -> service::Query {
        match tape.flag() {
            true => service::Query::Keyspace(keyspace::Keyspace::<BYTES>::generate_query(tape)),
            false => service::Query::Lock(TableWithOptions::generate_query(tape)),
        }
    }

    fn assert_invariants(&self) {
        self.keyspace.assert_invariants();
        assert_eq!(self.locks.check_invariants(), Ok(()));
    }
}
