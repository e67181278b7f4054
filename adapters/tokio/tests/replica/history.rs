//! `Replay` shows what a stopped node has done, and where two nodes begin to differ.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join_all, try_join_all};
use quorate_tokio::redb::{AnyTable, Redb, RedbState, Table, Transaction};
use quorate_tokio::{
    CommandIndex, EntryMeta, ErrorKind, Event, Refusal, Replay, ReplayStep, Replica, State, StateError,
    StateMachine, Timestamp,
};
use serde::{Deserialize, Serialize};

use crate::durable::{Sum, add};
use crate::nodes::{Hosts, List, kill, leader, ready, within};

const KEY: [u8; 32] = [7; 32];

/// The number that a build adds to each reply.
const PLAIN: u64 = 0;
const CHANGED: u64 = 1;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Jobs<const BUILD: u64 = PLAIN> {
    /// The end of the lease of each running job.
    running: BTreeMap<u64, Timestamp>,
    dice: u64,
    #[serde(skip)]
    events: Vec<Event>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Run {
        job: u64,
        lease_millis: u64,
    },
    Panic,
    /// These commands are not deterministic.
    RollInState,
    RollInReply,
    RollInEvent,
}

const fn run(job: u64) -> Command {
    Command::Run { job, lease_millis: 3_600_000 }
}

impl<const BUILD: u64> State for Jobs<BUILD> {
    const VERSION: u8 = 2;

    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> u64 {
        static DICE: AtomicU64 = AtomicU64::new(1);
        let roll = DICE.fetch_add(1, Ordering::Relaxed);

        match *command {
            Command::Run { job, lease_millis } => {
                self.running.insert(job, entry.time.after(Duration::from_millis(lease_millis)));
                // The bytes of this event differ between runs, and its value does not.
                self.events.push(Event::new(format!("started/{job}"), &HashSet::<u8>::from_iter(0..20)));
            }
            Command::Panic => panic!("a defect"),
            Command::RollInState => self.dice = roll,
            Command::RollInReply => return roll,
            Command::RollInEvent => self.events.push(Event::new("dice", &roll)),
        }
        entry.index.get() + BUILD
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.running.values().min().copied()
    }

    fn tick(&mut self, entry: EntryMeta) {
        for (job, _) in self.running.extract_if(.., |_, end| *end <= entry.time) {
            self.events.push(Event::new(format!("expired/{job}"), &entry.index));
        }
    }

    fn migrate(&mut self, entry: EntryMeta) {
        self.events.push(Event::new("migrated", &entry.version));
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

struct Notes;

const NOTES: Table<String, ()> = Table::new("notes");

impl RedbState for Notes {
    const TABLES: &[&dyn AnyTable] = &[&NOTES];

    type Command = String;
    type Reply = ();

    fn apply(write: &Transaction, _: EntryMeta, note: &String) -> Result<(), StateError> {
        write.insert(NOTES, note, &())?;
        write.emit("note", note);
        if note.is_empty() { Err(Refusal::new(&"the note is empty").into()) } else { Ok(()) }
    }
}

fn notes(state: &Redb<Notes>) -> Vec<String> {
    state.view().range(NOTES, ..).map(|row| row.expect("it is intact").0).collect()
}

fn open<S: StateMachine>(path: impl AsRef<Path>) -> Replay<S> {
    Replay::open(path).expect("it is intact")
}

fn steps<S: StateMachine>(replay: &mut Replay<S>) -> Vec<ReplayStep<S>> {
    std::iter::from_fn(|| replay.next().expect("it is intact")).collect()
}

fn commands<S: StateMachine>(replay: &mut Replay<S>) -> Vec<S::Command> {
    steps(replay).into_iter().filter_map(|step| step.command).collect()
}

#[track_caller]
fn assert_fails<T>(result: Result<T, quorate_tokio::Error>, text: &str) {
    let error = result.err().expect("it fails").to_string();
    assert!(error.contains(text), "{error}");
}

/// All files below a directory, with their contents.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in directory.read_dir().expect("a directory").flatten().map(|entry| entry.path()) {
        match path.is_dir() {
            true => found.extend(files(&path)),
            false => drop(found.insert(path.clone(), fs::read(path).expect("a file"))),
        }
    }
    found
}

/// The segment of the log that has some bytes, and their offset.
fn find_in_log(directory: &Path, wanted: &[u8]) -> Option<(PathBuf, usize)> {
    let paths = directory.read_dir().expect("a directory").flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")).find_map(|path| {
        let offset = fs::read(&path).ok()?.windows(wanted.len()).position(|window| window == wanted)?;
        Some((path, offset))
    })
}

fn copy(from: &Path, to: &Path) {
    for (path, bytes) in files(from) {
        let copy = to.join(path.strip_prefix(from).expect("it is below"));
        fs::create_dir_all(copy.parent().expect("a directory")).expect("there is space");
        fs::write(copy, bytes).expect("there is space");
    }
}

/// Runs the commands on a single node, and returns their replies.
async fn run_alone<S: StateMachine>(hosts: &Hosts, at: usize, commands: &[S::Command]) -> Vec<S::Reply> {
    let node = ready(hosts.unlisted::<S>(at).alone()).await;
    let mut replies = Vec::new();
    for command in commands {
        replies.push(node.command(command.clone()).await.expect("it runs"));
    }
    node.shutdown().await.expect("it ran");
    replies
}

#[tokio::test]
async fn steps_have_the_commands_timers_and_upgrade_that_the_node_had() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Jobs>(0).alone().max_version(1)).await;
    let short = Command::Run { job: 17, lease_millis: 50 };
    let started = node.command(short).await.expect("it runs");
    let mut expirations = node.watch::<CommandIndex>("expired/", CommandIndex::new(started));
    let expired = within(expirations.next()).await.expect("it runs");
    node.shutdown().await.expect("it ran");

    let node = ready(hosts.unlisted::<Jobs>(0).alone()).await;
    node.finish_upgrade().await.expect("it runs");
    node.command(run(18)).await.expect("it runs");
    assert_fails(Replay::<Jobs>::open(hosts.directory(0)), "is in use");
    node.shutdown().await.expect("it ran");

    let before = files(&hosts.directory(0));
    let mut replay = open::<Jobs>(hosts.directory(0));
    let mut story = Vec::new();
    while let Some(step) = replay.next().expect("it is intact") {
        assert_eq!(replay.index(), step.entry.index);
        if let [event] = &step.events[..] {
            story.push((
                event.key().to_owned(),
                Vec::from_iter(replay.state().running.keys().copied()),
                step,
            ));
        }
    }

    let states = Vec::from_iter(story.iter().map(|(key, running, _)| (&**key, &running[..])));
    assert_eq!(
        states,
        [("started/17", &[17][..]), ("expired/17", &[]), ("migrated", &[]), ("started/18", &[18])]
    );
    let [start, expiry, upgrade] = [0, 1, 2].map(|at| &story[at].2);
    assert_eq!((start.command, &start.reply, start.is_committed), (Some(short), &Some(Ok(started)), true));
    assert_eq!((expiry.command, &expiry.reply), (None, &None));
    assert_eq!((expiry.entry.index, expiry.tick_index), (expired.index, expired.value));
    assert!(expiry.entry.time.since(start.entry.time) >= Duration::from_millis(50));
    assert_eq!((upgrade.previous_version, upgrade.entry.version), (1, 2));
    drop(replay);
    assert!(files(&hosts.directory(0)) == before);
}

#[tokio::test]
async fn retries_and_locks_have_no_step_and_each_command_of_a_batch_has_one() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone()).await;
    for _ in 0..2 {
        node.command_with_key("key", 0).await.expect("it runs");
    }
    let guard = node.lock("report").await.expect("it is free");
    node.command_under(&guard, 1).await.expect("it is held");
    guard.release().await.expect("it runs");
    let indexes = try_join_all((2..50).map(|number| node.command(number))).await.expect("it runs");
    node.shutdown().await.expect("it ran");

    assert!(commands(&mut open::<List>(hosts.directory(0))).into_iter().eq(0..50));

    let mut replay = open::<List>(hosts.directory(0));
    replay.advance_to(CommandIndex::new(indexes[8])).expect("the log has it");
    assert!(replay.state().0.iter().copied().eq(0..=10));
    assert_fails(replay.advance_to(CommandIndex::new(indexes[0])), "is already at entry");
    assert_fails(replay.advance_to(CommandIndex::new(u64::MAX)), "ends with entry");
}

#[tokio::test]
async fn replay_begins_at_the_snapshot() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(0).alone().snapshot_entries(20)).await;
    for number in 0..50 {
        node.command(number).await.expect("it runs");
    }
    node.shutdown().await.expect("it ran");
    run_alone::<List>(&hosts, 0, &[50]).await;

    let mut replay = open::<List>(hosts.directory(0));
    let in_snapshot = replay.state().0.clone();
    assert!(!in_snapshot.is_empty());
    assert!(in_snapshot.into_iter().chain(commands(&mut replay)).eq(0..=50));
}

#[tokio::test]
async fn entries_that_have_left_the_memory_are_read_from_the_disk() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Texts(Vec<String>);

    impl State for Texts {
        type Command = String;
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, text: &String) {
            self.0.push(text.clone());
        }
    }

    // A snapshot waits until the log is as large as the previous one, which exceeds the log in memory.
    let hosts = Hosts::new();
    let builder = hosts.unlisted::<Texts>(0).alone().limits(|limits| limits.window_bytes = 4 << 20);
    let node = ready(builder).await;
    for _ in 0..56 {
        node.command("x".repeat(1 << 18)).await.expect("it runs");
    }
    kill(node).await;

    let mut replay = open::<Texts>(hosts.directory(0));
    let in_log = commands(&mut replay).len();
    assert!(in_log > 16, "{in_log}");
    assert_eq!(replay.state().0.len(), 56);
}

#[tokio::test]
async fn entry_that_a_leader_has_replaced_is_marked_and_is_no_difference() {
    let hosts = Hosts::new();
    let mut nodes = hosts.three::<List>().await;
    nodes[0].command(1).await.expect("a majority runs");
    let old = leader(&hosts, &nodes[0]).await;
    let deposed = nodes.remove(old);

    // All nodes share this thread, so the followers stop before the leader sees the command.
    let mut lost = Box::pin(deposed.command(u32::MAX));
    assert!((&mut lost).now_or_never().is_none());
    join_all(nodes.into_iter().map(kill)).await;
    within(async {
        while find_in_log(&hosts.directory(old), &[0xff, 0xff, 0xff, 0xff, 0x0f]).is_none() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    drop(lost);
    kill(deposed).await;

    let others = Vec::from_iter((0..3).filter(|at| *at != old));
    let mut nodes = Vec::new();
    for at in &others {
        nodes.push(hosts.builder::<List>(*at).start().await.expect("it starts"));
    }
    within(nodes[0].command(3)).await.expect("a majority runs");
    for node in nodes {
        kill(node).await;
    }

    let steps = steps(&mut open::<List>(hosts.directory(old)));
    let marks = Vec::from_iter(steps.iter().filter_map(|step| Some((step.command?, step.is_committed))));
    assert_eq!(marks, [(1, true), (u32::MAX, false)]);

    let [mut left, mut right] = [old, others[0]].map(|at| open::<List>(hosts.directory(at)));
    assert!(left.first_difference(&mut right).expect("they are intact").is_none());
    assert_eq!([&left.state().0, &right.state().0], [&[1], &[1]]);
}

#[tokio::test]
async fn command_that_panics_is_shown_and_a_recovery_lacks_it() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Jobs>(0).alone()).await;
    node.command(run(17)).await.expect("it runs");
    node.command(Command::Panic).await.expect_err("it panics");
    kill(node).await;

    let mut replay = open::<Jobs>(hosts.directory(0));
    let mut steps = std::iter::from_fn(|| replay.next().expect("the command is shown first"));
    let step = steps.find(|step| step.command == Some(Command::Panic)).expect("the log has it");
    let error = step.reply.expect("it has a command").expect_err("it panics");
    assert_eq!(error.kind(), ErrorKind::Stopped);
    assert!(error.to_string().contains("panicked: a defect"), "{error}");
    assert_eq!(replay.next().err().as_ref(), Some(&error));
    assert!(replay.state().running.contains_key(&17));
    drop(replay);

    let skipped = error.to_string().rsplit(' ').next().and_then(|name| name.parse().ok()).expect("a name");
    let recovered = hosts.unlisted::<Jobs>(1).recover_without([hosts.directory(0)], &[skipped]);
    let node = ready(recovered.expect("it is intact")).await;
    node.command(run(18)).await.expect("it runs");
    node.shutdown().await.expect("it ran");

    let mut replay = open::<Jobs>(hosts.directory(1));
    assert!(replay.state().running.contains_key(&17));
    assert_fails(replay.first_difference(&mut open(hosts.directory(0))), "different clusters");
    assert_eq!(commands(&mut replay), [run(18)]);
}

#[tokio::test]
async fn state_in_redb_shows_its_refusals_and_stays_unchanged() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Redb<Notes>>(0).alone()).await;
    node.command("milk".into()).await.expect("it runs");
    let refusal = node.command(String::new()).await.expect_err("it is empty");
    node.command("tea".into()).await.expect("it runs");
    node.shutdown().await.expect("it ran");

    let before = files(&hosts.directory(0));
    let mut replay = open::<Redb<Notes>>(hosts.directory(0));
    let mut story = Vec::new();
    while let Some(step) = replay.next().expect("it is intact") {
        let shown = (step.events.len(), notes(replay.state()).join(" "));
        story.extend(step.command.zip(step.reply).map(|(command, reply)| (command, reply, shown)));
    }
    assert_eq!(
        story,
        [
            ("milk".into(), Ok(()), (1, "milk".into())),
            (String::new(), Err(refusal), (0, "milk".into())),
            ("tea".into(), Ok(()), (1, "milk tea".into())),
        ]
    );
    drop(replay);
    assert!(files(&hosts.directory(0)) == before);
}

#[tokio::test]
async fn database_that_its_snapshot_omits_is_copied() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Redb<Notes>>(0).alone().snapshot_entries(10)).await;
    for number in 0..40 {
        node.command(number.to_string()).await.expect("it runs");
    }
    node.shutdown().await.expect("it ran");

    let before = files(&hosts.directory(0));
    let mut replay = open::<Redb<Notes>>(hosts.directory(0));
    assert_eq!((notes(replay.state()).len(), commands(&mut replay).len()), (40, 0));
    drop(replay);
    assert!(files(&hosts.directory(0)) == before);

    let database = before.keys().find(|path| path.ends_with("state.redb")).expect("it has a state");
    fs::remove_dir_all(database.parent().expect("a directory")).expect("it exists");
    assert_fails(Replay::<Redb<Notes>>::open(hosts.directory(0)), "is missing or an old copy");
}

#[tokio::test]
async fn state_on_disk_continues_after_its_last_sync() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Sum>(0).alone().snapshot_entries(20)).await;
    add(&node, 50).await;
    node.shutdown().await.expect("it ran");
    run_alone::<Sum>(&hosts, 0, &[1, 1]).await;

    let mut replay = open::<Sum>(hosts.directory(0));
    let synced = replay.state().sum;
    assert!((1..=50).contains(&synced), "{synced}");
    let replies = steps(&mut replay).into_iter().filter_map(|step| step.reply?.ok());
    assert!(replies.eq(synced + 1..=52));
}

#[tokio::test]
async fn backup_has_a_state_that_the_log_reaches() {
    let hosts = Hosts::new();
    let file = hosts.root.path().join("backup");
    let node = ready(hosts.unlisted::<Redb<Notes>>(0).alone()).await;
    // The state has several blocks.
    let written = Vec::from_iter(["a", "b", "c"].map(|letter| letter.repeat(150_000)));
    for note in &written {
        node.command(note.clone()).await.expect("it runs");
    }
    node.backup(&file, Some(&KEY)).await.expect("there is space");
    node.command("later".into()).await.expect("it runs");
    node.shutdown().await.expect("it ran");

    let open_with = |key| Replay::<Redb<Notes>>::open_with(&file, None, key);
    let mut backup = open_with(Some(&KEY)).expect("it is intact");
    assert!(notes(backup.state()) == written && steps(&mut backup).is_empty());
    let mut node = open(hosts.directory(0));
    assert!(node.first_difference(&mut backup).expect("they agree").is_none());
    assert_eq!(commands(&mut node), ["later"]);

    assert_fails(open_with(None), "give its key");
    assert_fails(open_with(Some(&[8; 32])), "another key");
    let bytes = fs::read(&file).expect("it exists");
    fs::write(&file, &bytes[..bytes.len() - 1]).expect("there is space");
    assert_fails(open_with(Some(&KEY)), "truncated");
}

#[tokio::test]
async fn other_names_and_types_are_refused() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Other<C, I>(Vec<I>, #[serde(skip)] std::marker::PhantomData<C>);

    type Signed = Other<i32, u32>;
    type Texts = Other<u32, String>;

    impl State for Signed {
        type Command = i32;
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, _: &i32) {}
    }

    impl State for Texts {
        type Command = u32;
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, _: &u32) {}
    }

    let hosts = Hosts::new();
    let file = hosts.root.path().join("backup");
    let node = ready(hosts.unlisted::<List>(0).name("numbers").alone()).await;
    node.command(1).await.expect("it runs");
    node.backup(&file, None).await.expect("there is space");
    node.shutdown().await.expect("it ran");

    for path in [hosts.directory(0), file] {
        let name = Some("numbers");
        assert_fails(Replay::<List>::open(&path), "application 'numbers', and this is 'List'");
        assert_fails(Replay::<Signed>::open_with(&path, name, None), "i32");
        assert_fails(Replay::<Texts>::open_with(&path, name, None), "would misread the cluster's state");
        assert!(Replay::<List>::open_with(&path, name, None).is_ok());
    }
    assert_fails(Replay::<List>::open(hosts.directory(1)), "check the path");
    assert_fails(Replay::<List>::open(hosts.root.path()), "no data directory of a replica");
    assert_fails(Replay::<List>::open(hosts.directory(0).join("application")), "not a backup");
}

#[tokio::test]
async fn changed_apply_is_reported_once() {
    let hosts = Hosts::new();
    run_alone::<Jobs>(&hosts, 0, &[run(17)]).await;

    let mut replay = open::<Jobs<CHANGED>>(hosts.directory(0));
    let error = std::iter::repeat_with(|| replay.next()).find(|step| !matches!(step, Ok(Some(_))));
    let error = error.and_then(Result::err).expect("the replies differ");
    assert_eq!(error.kind(), ErrorKind::Outdated, "{error}");
    assert!(commands(&mut replay).is_empty());
}

#[tokio::test]
async fn damaged_log_ends_with_an_error() {
    let hosts = Hosts::new();
    run_alone::<Redb<Notes>>(&hosts, 0, &["first", "damaged", "third", "fourth"].map(String::from)).await;
    let (segment, offset) = find_in_log(&hosts.directory(0), b"damaged").expect("the log has it");
    let mut bytes = fs::read(&segment).expect("it exists");
    bytes[offset] ^= 1;
    fs::write(segment, bytes).expect("there is space");

    let mut replay = open::<Redb<Notes>>(hosts.directory(0));
    assert_fails(replay.advance_to(CommandIndex::new(u64::MAX)), "the rest of the log is lost");
    assert_eq!(notes(replay.state()), ["first"]);
}

#[tokio::test]
async fn first_difference_is_found_in_a_state_a_reply_or_an_event() {
    for culprit in [Command::RollInState, Command::RollInReply, Command::RollInEvent] {
        let hosts = Hosts::new();
        let replies = run_alone::<Jobs>(&hosts, 0, &[run(1), run(2), culprit, run(3), culprit]).await;
        copy(&hosts.directory(0), &hosts.directory(1));

        // The replays begin at different entries.
        let [mut left, mut right] = [0, 1].map(|at| open::<Jobs>(hosts.directory(at)));
        right.advance_to(CommandIndex::new(replies[0])).expect("the log has it");
        let steps = left.first_difference(&mut right).expect("they are intact").expect("they differ");
        assert_eq!(steps.map(|step| step.command), [Some(culprit); 2]);
        assert_eq!([left.state().running.len(), right.state().running.len()], [2, 2]);

        if culprit == Command::RollInState {
            assert_fails(left.first_difference(&mut right), "differ already after entry");
        }
    }
}

#[tokio::test]
async fn agreement_with_a_repaired_node_is_no_proof() {
    let hosts = Hosts::new();
    run_alone::<Jobs>(&hosts, 0, &[run(1)]).await;
    copy(&hosts.directory(0), &hosts.directory(1));
    fs::create_dir(hosts.directory(1).join("state-diverged")).expect("it is new");

    let [mut left, mut right] = [0, 1].map(|at| open::<Jobs>(hosts.directory(at)));
    assert_fails(left.first_difference(&mut right), "was repaired after a divergence");
}

#[tokio::test]
async fn copies_agree_until_their_logs_diverge() {
    let hosts = Hosts::new();
    let replies = run_alone::<Jobs>(&hosts, 0, &[run(1), run(2)]).await;
    let [first, second] = ["first", "second"].map(|name| hosts.root.path().join(name));
    copy(&hosts.directory(0), &first);

    let (mut left, mut right) = (open::<Jobs>(hosts.directory(0)), open(&first));
    assert!(left.first_difference(&mut right).expect("they are intact").is_none());
    assert_eq!(left.index().get(), replies[1]);
    drop((left, right));

    // The node runs again from an old copy of its directory.
    run_alone::<Jobs>(&hosts, 0, &[run(3), run(3)]).await;
    fs::rename(hosts.directory(0), &second).expect("it exists");
    copy(&first, &hosts.directory(0));
    run_alone::<Jobs>(&hosts, 0, &[run(4), run(4)]).await;

    let found = open::<Jobs>(hosts.directory(0)).first_difference(&mut open(&second));
    let [left, right] = found.expect("they are intact").expect("they differ");
    assert!(left.entry != right.entry && left.entry.index.get() > replies[1]);

    // The log of the oldest copy ends before a later snapshot.
    let node: Replica<Jobs> = ready(hosts.unlisted(0).alone().snapshot_entries(10)).await;
    for job in 0..30 {
        node.command(run(job)).await.expect("it runs");
    }
    node.shutdown().await.expect("it ran");
    assert_fails(open::<Jobs>(hosts.directory(0)).first_difference(&mut open(&first)), "no entry in common");
}
