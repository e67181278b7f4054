//! Allocations of the most frequent commands.

use quorate::{Application, CommandIndex, EntryMeta, Timestamp};
use quorate_kv::keyspace::{Command, Condition, Expiry, Keyspace, Query, WriteOperation};

const ROUNDS: u64 = 100;

fn set(key: &str) -> Command {
    let (condition, expiry) = (Condition::Always, Expiry::Never);
    Command::Write(WriteOperation::Set {
        key: key.into(),
        value: "v".into(),
        condition,
        expiry,
        return_previous: false,
    })
}

fn get(key: &str) -> Query {
    Query::Get { key: key.into() }
}

#[test]
fn overwrite_and_get_do_not_allocate() {
    let mut keyspace: Keyspace = Keyspace::default();
    let (set, get) = (set("key"), get("key"));
    let mut run = |rounds| {
        for index in rounds {
            let now = EntryMeta::new(CommandIndex::new(index), Timestamp::default());
            keyspace.tick(now);
            keyspace.apply(now, &set);
            keyspace.query(now.time, &get);
        }
    };
    run(1..2);
    assert_eq!(allocation_counter::measure(|| run(2..ROUNDS)).count_total, 0);
}
