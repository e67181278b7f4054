//! The order of entries, reads and replies in a backlog.

use std::io::Read;
use std::path::Path;

use futures_channel::oneshot::{self, Receiver};
use quorate::exactly_once::sequencer::{Accepted, Entry};
use quorate::{CommandIndex, EntryMeta, Index, Instant, Timestamp};

use super::{List, POISON, TIMEOUT};
use crate::error::Error;
use crate::node::Work;
use crate::replica::applier::backlog::Backlog;
use crate::replica::applier::state_type::StateType;
use crate::replica::applier::waiter::Waiters;
use crate::replica::applier::worker::{Done, Reader, Task};
use crate::replica::types::call::encode;
use crate::replica::types::callers::{Callers, Executed, downcast};
use crate::replica::{DamagedState, StateError, StateMachine, StateWriter};

const NOW: Instant = Instant::from_micros(0);

fn open_backlog() -> Backlog {
    let mut backlog = Backlog::new(StateType::of::<List>(), 0, TIMEOUT, 1 << 20);
    backlog.add_task(NOW, Task::Open("unused".into(), Box::default()));
    run_all(&mut backlog);
    backlog
}

fn entry(index: u64, number: Option<u32>) -> Entry {
    let bytes = number.and_then(|number| encode("a number", &number).ok());
    Entry {
        log_index: Index::new(index),
        meta: EntryMeta::new(CommandIndex::new(index), Timestamp::default()),
        previous_version: 1,
        commands: Vec::from_iter(bytes.map(|bytes| Accepted {
            bytes,
            version: 1,
            keeps_reply: false,
            has_key: false,
        })),
        has_tick_indexes: false,
        forgotten: Vec::new(),
        comparison: None,
    }
}

fn add_entry(backlog: &mut Backlog, index: u64, number: u32) {
    backlog.add_entry(NOW, entry(index, Some(number)));
}

/// A caller that expects a number.
struct Caller(Receiver<Executed>);

impl Caller {
    fn result(&mut self) -> Option<Result<(u32, CommandIndex), Error>> {
        let executed = self.0.try_recv().expect("the backlog has not dropped the caller")?;
        Some(executed.map(|(reply, index)| (downcast(reply), index)))
    }
}

fn waiters(count: usize) -> (Waiters, Vec<Receiver<Executed>>) {
    let (callers, results) = (0..count).map(|_| oneshot::channel()).unzip();
    (Waiters::new(NOW, Callers::Local(callers)), results)
}

fn add_caller(backlog: &mut Backlog, index: u64) -> Caller {
    let (waiters, mut results) = waiters(1);
    backlog.add_commands(CommandIndex::new(index), waiters);
    Caller(results.remove(0))
}

fn run_next(backlog: &mut Backlog) -> Option<Done> {
    backlog.poll(NOW, Timestamp::default(), false).map(Work::run)
}

fn run_all(backlog: &mut Backlog) {
    while let Some(done) = run_next(backlog) {
        assert!(backlog.on_done(NOW, done).is_ok());
    }
}

/// The length of the list for a read that comes now, if there is a list.
fn read_length(backlog: &mut Backlog) -> Option<usize> {
    let (waiters, mut results) = waiters(1);
    backlog.add_reads(vec![Reader::new(|seen| seen.state::<List>().0.len())], waiters);
    run_all(backlog);
    let (value, _) = results[0].try_recv().ok().flatten().expect("it is answered").ok()?;
    Some(downcast(value))
}

#[test]
fn read_follows_more_entries_than_one_job_takes() {
    let mut backlog = open_backlog();
    for index in 1..=100 {
        add_entry(&mut backlog, index, 7);
    }
    assert_eq!(read_length(&mut backlog), Some(100));
}

#[test]
fn jobs_run_in_place_only_while_they_are_quick() {
    let mut backlog = open_backlog();
    let mut in_place = Vec::new();
    for index in 1..=20 {
        add_entry(&mut backlog, index, 7);
        let job = backlog.poll(NOW, Timestamp::default(), false).expect("an entry waits");
        if job.is_short() {
            in_place.push(index);
        }

        let ended_at = if index == 10 { NOW.after(TIMEOUT) } else { NOW };
        assert!(backlog.on_done(ended_at, job.run()).is_ok());
    }
    assert_eq!(in_place, [8, 9, 10, 19, 20]);
}

#[test]
fn caller_of_a_skipped_entry_does_not_get_the_next_reply() {
    let mut backlog = open_backlog();
    let [mut skipped, mut next] = [1, 2].map(|index| add_caller(&mut backlog, index));
    add_entry(&mut backlog, 2, 7);
    run_all(&mut backlog);
    assert_eq!(skipped.result(), Some(Err(Error::reply_lost())));
    assert_eq!(next.result(), Some(Ok((7, CommandIndex::new(2)))));
}

#[test]
fn job_that_fails_within_a_run_answers_the_commands_before() {
    let mut backlog = open_backlog();
    let commands = [7, POISON, 9].into_iter().flat_map(|number| entry(1, Some(number)).commands).collect();
    backlog.add_entry(NOW, Entry { commands, has_tick_indexes: true, ..entry(1, None) });
    let (waiters, results) = waiters(3);
    backlog.add_commands(CommandIndex::new(2), waiters);

    let done = run_next(&mut backlog).expect("an entry waits");
    assert!(backlog.on_done(NOW, done).is_err());
    let results = Vec::from_iter(results.into_iter().map(|result| Caller(result).result()));
    assert_eq!(results, [Some(Ok((7, CommandIndex::new(2)))), None, None]);
    assert_eq!(backlog.waiting_commands(), 2);
}

#[test]
fn read_of_a_caller_that_has_left_is_skipped_within_its_run() {
    let mut backlog = open_backlog();
    let (waiters, mut results) = waiters(3);
    let (sender, ran) = std::sync::mpsc::channel();
    let read = |number: u32| {
        let sender = sender.clone();
        Reader::new(move |_| sender.send(number).map_or(0, |()| number))
    };
    backlog.add_reads(vec![read(1), read(2), read(3)], waiters);
    drop(results.remove(1));

    run_all(&mut backlog);
    assert_eq!(Vec::from_iter(ran.try_iter()), [1, 3]);
    let numbers = results.into_iter().filter_map(|result| Some(Caller(result).result()?.ok()?.0));
    assert_eq!(Vec::from_iter(numbers), [1, 3]);
}

#[test]
fn job_for_an_earlier_machine_answers_no_caller_of_a_later_one() {
    let mut backlog = open_backlog();
    add_entry(&mut backlog, 1, 7);
    let outdated = run_next(&mut backlog).expect("an entry waits");
    backlog.close(NOW);
    backlog.add_task(NOW, Task::Open("unused".into(), Box::default()));
    add_entry(&mut backlog, 1, 8);
    let mut caller = add_caller(&mut backlog, 1);
    assert!(backlog.on_done(NOW, outdated).is_ok());
    run_all(&mut backlog);
    assert_eq!(caller.result(), Some(Ok((8, CommandIndex::new(1)))));
}

#[test]
fn state_that_has_panicked_is_not_called_again() {
    let mut backlog = open_backlog();
    add_entry(&mut backlog, 1, POISON);
    let failed = run_next(&mut backlog).expect("an entry waits");
    assert!(backlog.on_done(NOW, failed).is_err());
    assert_eq!(read_length(&mut backlog), None);
}

#[test]
fn ticks_share_a_job_after_a_slow_command() {
    let mut backlog = open_backlog();
    add_entry(&mut backlog, 1, 7);
    let slow = run_next(&mut backlog).expect("an entry waits");
    assert!(backlog.on_done(NOW.after(TIMEOUT), slow).is_ok());

    for index in 2..100 {
        backlog.add_entry(NOW, entry(index, None));
    }
    let ticks = run_next(&mut backlog).expect("entries wait");
    assert_eq!(ticks.worker.applied(), CommandIndex::new(99));
}

/// Finds damage in its first command, and then panics as a database may.
struct Brittle(Option<DamagedState>);

impl StateMachine for Brittle {
    const IS_DURABLE: bool = false;
    type Command = u32;
    type Reply = ();

    fn open(_: &Path) -> Result<Self, StateError> {
        Ok(Self(None))
    }

    fn applied(&self) -> CommandIndex {
        CommandIndex::default()
    }

    fn apply(&mut self, _: EntryMeta, _: &u32) -> Result<(), StateError> {
        self.0 = Some(DamagedState::new("a page is wrong"));
        panic!("a lock is poisoned")
    }

    fn damage(&self) -> Option<DamagedState> {
        self.0.clone()
    }

    fn commit(&mut self, _: CommandIndex) -> Result<(), StateError> {
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    fn snapshot(&mut self, _: u8) -> Result<StateWriter, StateError> {
        Err("it has no snapshots".into())
    }

    fn restore(_: &Path, _: u8, _: &mut dyn Read) -> Result<Self, StateError> {
        Err("it has no snapshots".into())
    }
}

#[test]
fn panic_after_damage_costs_only_the_state() {
    let mut backlog = Backlog::new(StateType::of::<Brittle>(), 0, TIMEOUT, 1 << 20);
    backlog.add_task(NOW, Task::Open("unused".into(), Box::default()));
    backlog.add_entry(NOW, entry(1, Some(7)));

    let mut is_damaged = false;
    while let Some(job) = backlog.poll(NOW, Timestamp::default(), false) {
        let done = job.run();
        is_damaged |= done.effects.damage.is_some();
        assert_eq!(backlog.on_done(NOW, done).err(), None);
    }
    assert!(is_damaged);
}
