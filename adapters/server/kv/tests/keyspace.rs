//! Allocations of commands, which show their costs.

use quorate::{Application, CommandIndex, EntryMeta, Timestamp};
use quorate_kv::keyspace::CollectionCommand::{self, Hash, List, SortedSet};
use quorate_kv::keyspace::{
    Blob, Command, Condition, Expiry, HashCommand, Keyspace, ListCommand, Query, SortedSetCommand,
    WriteOperation,
};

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

fn change<T: AsRef<str>>(command: CollectionCommand, words: impl IntoIterator<Item = T>) -> Command {
    let arguments = words.into_iter().map(|word| Blob::from(word.as_ref())).collect();
    Command::Write(WriteOperation::Collection { key: "k".into(), command, arguments })
}

/// Asserts that `command` allocates at most twice as much after `fill` has had ten times the size.
#[track_caller]
fn assert_cost_is_level(fill: impl Fn(usize) -> Command, command: &Command) {
    let [small, large] = [1_000, 10_000].map(|size| {
        let mut keyspace: Keyspace = Keyspace::default();
        let now = EntryMeta::new(CommandIndex::new(1), Timestamp::default());
        keyspace.apply(now, &fill(size));
        allocation_counter::measure(|| drop(keyspace.apply(now, command))).bytes_total
    });
    assert!(large <= 2 * small, "{small}, {large}");
}

#[test]
fn removal_from_the_back_of_a_list_stops_at_its_count() {
    let fill = |size| change(List(ListCommand::PushBack), vec!["job"; size]);
    assert_cost_is_level(fill, &change(List(ListCommand::Remove), ["-1", "job"]));
}

#[test]
fn write_does_not_copy_a_large_neighbour() {
    let fill = |size| change(Hash(HashCommand::Set), ["attempts", "1", "data", &"x".repeat(10 * size)]);
    assert_cost_is_level(fill, &change(Hash(HashCommand::Add), ["attempts", "1"]));
    assert_cost_is_level(fill, &change(Hash(HashCommand::Set), ["state", "done"]));
}

#[test]
fn names_are_counted_without_a_walk_although_their_scores_differ() {
    let words = |size| (0..2 * size).map(|at: usize| (at / 2).to_string());
    let fill = |size| change(SortedSet(SortedSetCommand::Add), words(size));
    assert_cost_is_level(fill, &change(SortedSet(SortedSetCommand::Count), ["[1", "[8", "bylex"]));
}
