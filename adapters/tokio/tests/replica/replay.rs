//! A restart gives the acknowledged results, or the node stops.

use std::path::Path;
use std::time::Duration;

use quorate::{CommandIndex, EntryMeta, Event, State};
use quorate_tokio::redb::{Redb, RedbState, Table, Transaction};
use quorate_tokio::{
    Error, ErrorKind, Replica, ReplicaBuilder, StateError, StateMachine, StateWriter, Tokio,
};
use serde::{Deserialize, Serialize};

use crate::nodes::{Hosts, init_first, kill, ready, within};

/// The defects and variants of a build.
const PLAIN: u8 = 0;
/// Deposits cost more, which only the state shows.
const HIGHER_FEE: u8 = 1;
/// The state is the same, but the reply is not.
const OTHER_REPLY: u8 = 2;
const PANICS_AT_13: u8 = 3;
/// Version 2 has a higher fee, which applies to the entries of version 1 too.
const UNTESTED_VERSION: u8 = 4;
const TESTED_VERSION: u8 = 5;
/// As `HIGHER_FEE`, with the item that the error of `accepted_change_starts_once` quotes.
const ACCEPTED_FEE: u8 = 6;

#[derive(Debug, Default, Serialize, Deserialize)]
struct Bank<const BUILD: u8> {
    balance: u64,
    #[serde(skip)]
    events: Vec<Event>,
}

impl<const BUILD: u8> State for Bank<BUILD> {
    const VERSION: u8 = if BUILD == UNTESTED_VERSION || BUILD == TESTED_VERSION { 2 } else { 1 };
    const ACCEPTED_CHANGES: &[&str] =
        if BUILD == ACCEPTED_FEE { &["other results than 91854569"] } else { &[] };

    type Command = u64;
    type Reply = bool;

    fn apply(&mut self, entry: EntryMeta, deposit: &u64) -> bool {
        assert!(BUILD != PANICS_AT_13 || *deposit != 13, "a defect");
        let has_higher_fee = match BUILD {
            TESTED_VERSION => entry.version >= 2,
            _ => [HIGHER_FEE, UNTESTED_VERSION, ACCEPTED_FEE].contains(&BUILD),
        };
        self.balance += deposit - if has_higher_fee { 5 } else { 1 };
        self.events.push(Event::new("balance", &self.balance));
        BUILD != OTHER_REPLY
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }
}

fn alone<S: StateMachine>(hosts: &Hosts) -> ReplicaBuilder<S, Tokio> {
    hosts.unlisted(0).name("bank").alone()
}

async fn deposit<S: StateMachine<Command = u64>>(node: &Replica<S>, times: usize) {
    for _ in 0..times {
        within(node.command(100)).await.expect("a majority runs");
    }
}

async fn balance<const BUILD: u8>(node: &Replica<Bank<BUILD>>) -> Result<u64, Error> {
    within(node.read(|bank| bank.balance)).await
}

/// A single node that has acknowledged a balance of 990, and was shut down.
async fn bank_with_990() -> Hosts {
    let hosts = Hosts::new();
    let node = ready(alone::<Bank<PLAIN>>(&hosts)).await;
    deposit(&node, 10).await;
    node.shutdown().await.expect("it stops");
    hosts
}

/// Starts a node that has to stop without having served, and returns the reason.
async fn refusal<S: StateMachine>(builder: ReplicaBuilder<S, Tokio>) -> String {
    let node = builder.start().await.expect("the log is intact");
    let error = within(node.ready()).await.expect_err("the results differ");
    assert_eq!(error.kind(), ErrorKind::Stopped, "{error}");
    kill(node).await;
    error.to_string()
}

/// Waits until the file of results has settled, and returns it.
async fn settled_results(directory: &Path) -> Vec<u8> {
    let mut last = None;
    loop {
        let bytes = std::fs::read(directory.join("replay.hashes")).ok();
        if let Some(bytes) = bytes.clone().filter(|_| bytes == last) {
            return bytes;
        }
        last = bytes;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test]
async fn changed_state_stops_the_node_and_leaves_its_data() {
    let hosts = bank_with_990().await;

    // The second attempt is no easier than the first.
    for _ in 0..2 {
        let reason = refusal(alone::<Bank<HIGHER_FEE>>(&hosts).snapshot_entries(2)).await;
        for part in ["another state", "without a new `VERSION`", "not deterministic", "`ACCEPTED_CHANGES`"] {
            assert!(reason.contains(part), "{reason}");
        }
    }

    assert_eq!(balance(&ready(alone::<Bank<PLAIN>>(&hosts)).await).await, Ok(990));
}

#[tokio::test]
async fn changed_reply_stops_the_node_even_after_further_restarts() {
    let hosts = bank_with_990().await;
    let timeout = Duration::from_millis(200);
    let node = ready(alone::<Bank<PLAIN>>(&hosts).timeout(timeout)).await;
    // The node compares its state once after each start.
    tokio::time::sleep(5 * timeout).await;
    let _ = node.shutdown().await;

    let reason = refusal(alone::<Bank<OTHER_REPLY>>(&hosts)).await;
    assert!(reason.contains("other replies"), "{reason}");
}

#[tokio::test]
async fn commands_after_a_snapshot_are_checked() {
    let hosts = Hosts::new();
    let node = ready(alone::<Bank<PLAIN>>(&hosts).snapshot_entries(16)).await;
    deposit(&node, 20).await;
    within(node.read(|_| ())).await.expect("it runs");
    kill(node).await;
    let node = ready(alone::<Bank<PLAIN>>(&hosts)).await;
    deposit(&node, 1).await;
    kill(node).await;

    assert!(refusal(alone::<Bank<HIGHER_FEE>>(&hosts)).await.contains("another state"));
}

#[tokio::test]
async fn nothing_shows_a_replay_before_its_check() {
    let hosts = Hosts::new();
    let nodes = hosts.three_with::<Bank<PLAIN>>(|node| node.name("bank")).await;
    deposit(&nodes[0], 200).await;
    for node in &nodes {
        assert_eq!(balance(node).await, Ok(200 * 99));
    }
    for node in nodes {
        kill(node).await;
    }

    // Without a majority the node replays nothing, so all its callers are in place before the first entry.
    let first = hosts.builder::<Bank<HIGHER_FEE>>(0).name("bank").start().await.expect("the log is intact");
    assert_eq!(within(first.read_stale(|bank| bank.balance)).await, Ok(0));
    let mut changes = first.changes();
    let mut watch = first.watch::<u64>("balance", CommandIndex::default());
    let seen = tokio::spawn({
        let node = (*first).clone();
        async move { node.wait_for(|bank| (bank.balance > 0).then_some(bank.balance)).await }
    });
    let _second = hosts.builder::<Bank<PLAIN>>(1).name("bank").start().await.expect("the log is intact");

    let (event, command) = within(async { tokio::join!(watch.next(), first.command(100)) }).await;
    assert!(event.is_err() && command.is_err_and(|error| !error.may_have_taken_effect()));
    assert!(within(seen).await.expect("it does not panic").is_err());
    while let Some(change) = within(changes.next()).await {
        assert!(matches!(change, quorate_tokio::Change::Skipped), "{change:?}");
    }
}

#[tokio::test]
async fn killed_node_compares_its_last_commands_with_its_peers() {
    let hosts = Hosts::new();
    let mut nodes = hosts.three_with::<Bank<PLAIN>>(|node| node.name("bank")).await;
    deposit(&nodes[0], 10).await;
    assert_eq!(balance(&nodes[2]).await, Ok(990));

    // A process that is killed writes no final results.
    let results = settled_results(&hosts.directory(2)).await;
    kill(nodes.remove(2)).await;
    std::fs::write(hosts.directory(2).join("replay.hashes"), results).expect("there is space");

    let node = hosts.builder::<Bank<HIGHER_FEE>>(2).name("bank").start().await.expect("the log is intact");
    let seen = within(node.wait_for(|bank| (bank.balance > 0).then_some(bank.balance))).await;
    assert_eq!(seen, Ok(990), "a majority has repaired the state");
}

#[tokio::test]
async fn new_version_has_to_keep_the_behaviour_of_the_old_one() {
    let hosts = bank_with_990().await;
    assert!(refusal(alone::<Bank<UNTESTED_VERSION>>(&hosts)).await.contains("another state"));

    let node = ready(alone::<Bank<TESTED_VERSION>>(&hosts)).await;
    node.finish_upgrade().await.expect("it is the only member");
    deposit(&node, 1).await;
    node.shutdown().await.expect("it stops");
    assert_eq!(balance(&ready(alone::<Bank<TESTED_VERSION>>(&hosts)).await).await, Ok(1085));
}

#[tokio::test]
async fn corrected_panic_starts() {
    let hosts = Hosts::new();
    let node = ready(alone::<Bank<PANICS_AT_13>>(&hosts)).await;
    deposit(&node, 10).await;
    within(node.command(13)).await.expect_err("it panics");
    kill(node).await;

    assert_eq!(balance(&ready(alone::<Bank<PLAIN>>(&hosts)).await).await, Ok(1002));
}

#[tokio::test]
async fn accepted_change_starts_once() {
    let hosts = bank_with_990().await;
    let reason = refusal(alone::<Bank<HIGHER_FEE>>(&hosts)).await;
    assert!(
        reason.contains(&format!("{:?}", <Bank<ACCEPTED_FEE> as State>::ACCEPTED_CHANGES[0])),
        "{reason}"
    );

    let node = ready(alone::<Bank<ACCEPTED_FEE>>(&hosts)).await;
    assert_eq!(balance(&node).await, Ok(950));
    node.shutdown().await.expect("it stops");

    // The item accepts no later change.
    let node = ready(alone::<Bank<HIGHER_FEE>>(&hosts)).await;
    node.shutdown().await.expect("it stops");
    refusal(alone::<Bank<PLAIN>>(&hosts)).await;
}

/// A sum in a file.
struct Ledger<const FEE: u64> {
    file: std::path::PathBuf,
    stored: (u64, u64),
    sum: u64,
}

impl<const FEE: u64> StateMachine for Ledger<FEE> {
    const IS_DURABLE: bool = true;
    type Command = u64;
    type Reply = u64;

    fn open(directory: &Path) -> Result<Self, StateError> {
        let file = directory.join("sum");
        let stored = if file.exists() { serde_json::from_slice(&std::fs::read(&file)?)? } else { (0, 0) };
        Ok(Self { file, stored, sum: stored.1 })
    }

    fn applied(&self) -> CommandIndex {
        CommandIndex::new(self.stored.0)
    }

    fn apply(&mut self, _: EntryMeta, deposit: &u64) -> Result<u64, StateError> {
        self.sum += deposit - FEE;
        Ok(self.sum)
    }

    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError> {
        self.stored = (applied.get(), self.sum);
        Ok(std::fs::write(&self.file, serde_json::to_vec(&self.stored)?)?)
    }

    fn sync(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    fn snapshot(&mut self, _: u8) -> Result<StateWriter, StateError> {
        Err("a single node copies no state".into())
    }

    fn restore(_: &Path, _: u8, _: &mut dyn std::io::Read) -> Result<Self, StateError> {
        Err("a single node copies no state".into())
    }
}

#[tokio::test]
async fn state_on_disk_stores_nothing_of_a_changed_replay() {
    let hosts = Hosts::new();
    let node = ready(alone::<Ledger<1>>(&hosts)).await;
    deposit(&node, 200).await;
    let file = node.read(|ledger| ledger.file.clone()).await.expect("it runs");
    kill(node).await;
    // A power cut undoes all commits.
    std::fs::remove_file(&file).expect("it exists");

    assert!(refusal(alone::<Ledger<5>>(&hosts)).await.contains("other replies"));

    assert!(!file.exists());
    let node = ready(alone::<Ledger<1>>(&hosts)).await;
    assert_eq!(node.read(|ledger| ledger.sum).await, Ok(200 * 99));
}

#[tokio::test]
async fn cluster_that_starts_at_the_clock_is_checked_too() {
    let hosts = Hosts::new();
    let node = ready(init_first(0, hosts.unlisted::<Bank<PLAIN>>(0).name("bank"))).await;
    deposit(&node, 10).await;
    node.shutdown().await.expect("it stops");

    let reason = refusal(hosts.unlisted::<Bank<OTHER_REPLY>>(0).name("bank")).await;
    assert!(reason.contains("other replies"), "{reason}");
}

/// A sum in redb. The commit that creates its table is durable, and the following ones are not.
struct Till<const FEE: u64>;

const SUM: Table<(), u64> = Table::new("sum");

impl<const FEE: u64> RedbState for Till<FEE> {
    type Command = u64;
    type Reply = u64;

    fn apply(write: &Transaction, _: EntryMeta, deposit: &u64) -> Result<u64, StateError> {
        let sum = write.get(SUM, &())?.unwrap_or_default() + deposit - FEE;
        write.insert(SUM, &(), &sum)?;
        Ok(sum)
    }
}

#[tokio::test]
async fn replay_from_the_last_durable_commit_of_redb_is_checked() -> Result<(), StateError> {
    let hosts = Hosts::new();
    let node = ready(alone::<Redb<Till<1>>>(&hosts)).await;
    deposit(&node, 5).await;
    node.view().await?;

    // The files of a running node are those that a kill would leave.
    let mut files = std::fs::read_dir(hosts.directory(0))?.flatten().map(|entry| entry.path());
    let state = files.find(|path| path.is_dir()).expect("the state has a directory");
    let file = std::fs::read_dir(state)?.next().expect("it has a database")?.path();
    let at_kill = std::fs::read(&file)?;
    kill(node).await;
    std::fs::write(&file, at_kill)?;

    assert!(refusal(alone::<Redb<Till<5>>>(&hosts)).await.contains("other replies"));

    let node = ready(alone::<Redb<Till<1>>>(&hosts)).await;
    assert_eq!(node.view().await?.get(SUM, &())?, Some(495));
    Ok(())
}
