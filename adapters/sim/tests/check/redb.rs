//! The state in redb, under seeds.

use quorate::{CommandIndex, EntryMeta, Timestamp};
use quorate_node::replica::StateMachine;
use quorate_node::replica::redb::{Redb, RedbState, Result, Table, Transaction, View};
use std::collections::HashSet;
use std::time::Duration;

/// The commands that have joined a lease.
const LEASES: Table<u8, HashSet<CommandIndex>> = Table::new("leases");
const ENDS: Table<(Timestamp, u8), ()> = Table::new("ends");
/// The number of leases, from version 2 on.
const COUNT: Table<(), usize> = Table::new("count");

/// A command joins a lease, or begins it for some milliseconds.
struct Leases;

impl RedbState for Leases {
    const VERSION: u8 = 2;

    type Command = (u8, u8);
    type Reply = usize;

    fn apply(write: &Transaction, entry: EntryMeta, &(name, millis): &(u8, u8)) -> Result<usize> {
        let name = name % 8;
        let mut holders = write.get(LEASES, &name)?.unwrap_or_default();
        if holders.is_empty() {
            write.insert(ENDS, &(entry.time.after(Duration::from_millis(10) * millis.into()), name), &())?;
            count(write, 1)?;
        }
        holders.insert(entry.index);
        write.insert(LEASES, &name, &holders).map(|()| holders.len())
    }

    fn deadline(view: &View) -> Result<Option<Timestamp>> {
        Ok(view.first(ENDS)?.map(|((at, _), ())| at))
    }

    fn tick(write: &Transaction, entry: EntryMeta) -> Result<()> {
        for row in write.range(ENDS, ..=(entry.time, u8::MAX)) {
            let ((at, name), ()) = row?;
            write.remove(ENDS, &(at, name))?;
            write.emit(name.to_string(), &write.remove(LEASES, &name)?.map(|holders| holders.len()));
            count(write, -1)?;
        }
        Ok(())
    }

    fn migrate(write: &Transaction, _: EntryMeta) -> Result<()> {
        write.insert(COUNT, &(), &write.range(LEASES, ..).count())
    }
}

fn count(write: &Transaction, change: isize) -> Result<()> {
    let count = write.get(COUNT, &())?;
    count.map_or(Ok(()), |count| write.insert(COUNT, &(), &count.wrapping_add_signed(change)))
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn tables_timers_and_a_migration_pass() {
    let leases = |view: View| view.range(LEASES, ..).collect::<Result<Vec<_>>>().expect("they decode");
    quorate_sim::check::<Redb<Leases>>()
        .compare(move |state| (leases(state.view()), state.deadline(), state.digest(2).ok()))
        .invariant("version 2 counts the leases", move |state| {
            let expected = (state.view().version() == 2).then(|| leases(state.view()).len());
            state.view().get(COUNT, &()).is_ok_and(|count| count == expected)
        })
        .earliest_version(1)
        .seeds(3);
}
