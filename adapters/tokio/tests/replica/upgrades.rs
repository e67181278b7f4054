//! Two releases of an application in one cluster.

use std::time::{Duration, UNIX_EPOCH};

use quorate::codec::{self, BufferFull, Malformed, Sink};
use quorate::{EntryMeta, State};
use quorate_tokio::{Change, Client, ErrorKind, Replica, ReplicaBuilder, StateMachine, Tokio};
use serde::{Deserialize, Serialize};

use crate::nodes::{Hosts, TIMEOUT, init_first, kill, leader, ready, status_where, within};

#[derive(Debug, Default, Serialize, Deserialize)]
struct Old(u64);

#[derive(Clone, Debug, Serialize, Deserialize)]
enum OldCommand {
    Add(u64),
}

impl State for Old {
    type Command = OldCommand;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, OldCommand::Add(number): &OldCommand) -> u64 {
        self.0 += number;
        self.0
    }
}

/// Has a further command, and a further field. Its author has set the versions if `VERSION` is 2.
#[derive(Debug, Default, Serialize, Deserialize)]
struct New<const VERSION: u8> {
    sum: u64,
    doublings: u8,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum NewCommand {
    Add(u64),
    Double,
}

impl<const VERSION: u8> State for New<VERSION> {
    const VERSION: u8 = VERSION;

    type Command = NewCommand;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, command: &NewCommand) -> u64 {
        match command {
            NewCommand::Add(number) => self.sum += number,
            NewCommand::Double => (self.sum, self.doublings) = (2 * self.sum, self.doublings + 1),
        }
        self.sum
    }

    fn version_of(command: &NewCommand) -> u8 {
        if matches!(command, NewCommand::Double) { VERSION } else { 1 }
    }

    fn encode(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        if version < 2 { codec::encode(&self.sum, sink) } else { codec::encode(self, sink) }
    }

    fn decode(version: u8, bytes: &[u8]) -> Result<Self, Malformed> {
        if version < 2 {
            Ok(Self { sum: codec::decode_exact(bytes)?, doublings: 0 })
        } else {
            codec::decode_exact(bytes)
        }
    }
}

fn release<S: StateMachine>(hosts: &Hosts, at: usize) -> ReplicaBuilder<S, Tokio> {
    hosts.builder(at).name("Sum").snapshot_entries(8)
}

#[tokio::test]
async fn new_command_is_refused_and_nodes_can_go_back_until_the_upgrade_is_finished() {
    let hosts = Hosts::new();
    let old = hosts.three_with::<Old>(|node| node.name("Sum")).await;
    let mut new = Vec::new();
    for at in [0, 1] {
        old[at].shutdown().await.expect("it ran");
        new.push(ready(release::<New<2>>(&hosts, at)).await);
    }
    let refused = new[0].command(NewCommand::Double).await.expect_err("one node is old");
    assert_eq!((refused.kind(), refused.may_have_taken_effect()), (ErrorKind::Outdated, false), "{refused}");
    status_where(&old[2], |status| status.members.iter().any(|member| member.version == 2)).await;
    assert_eq!(old[2].finish_upgrade().await.map_err(|error| error.kind()), Err(ErrorKind::Outdated));
    let blocked = new[0].finish_upgrade().await.expect_err("one node is old");
    let old_id = old[2].status().id.expect("it is a member").get();
    assert!(blocked.to_string().contains(&format!("node {old_id} runs an earlier release")), "{blocked}");
    for _ in 0..30 {
        new[1].command(NewCommand::Add(1)).await.expect("all know it");
    }
    new[1].shutdown().await.expect("it ran");
    let back = ready(release::<Old>(&hosts, 1)).await;
    assert_eq!(back.read(|state| state.0).await, Ok(30));

    for (at, node) in [(1, &back), (2, &old[2])] {
        node.shutdown().await.expect("it ran");
        new.push(ready(release::<New<2>>(&hosts, at)).await);
    }
    status_where(&new[0], |status| status.members.iter().all(|member| member.version == 2 && member.is_live))
        .await;
    let refused = new[0].command(NewCommand::Double).await.expect_err("nobody has finished the upgrade");
    assert_eq!((refused.kind(), new[0].status().version), (ErrorKind::Outdated, 1), "{refused}");
    assert!(refused.to_string().contains("`finish_upgrade`"), "{refused}");

    new[2].finish_upgrade().await.expect("all run the new release");
    assert_eq!(new[0].command(NewCommand::Double).await, Ok(60));
    status_where(&new[3], |status| status.version == 2).await;
    new[3].shutdown().await.expect("it ran");
    let too_late = release::<Old>(&hosts, 2).start().await.expect_err("the upgrade is finished");
    assert!(too_late.to_string().contains("uses version 2"), "{too_late}");
}

#[tokio::test]
async fn node_that_cannot_decode_a_command_stops_with_the_reason_and_continues_after_its_upgrade() {
    let hosts = Hosts::new();
    let nodes = hosts.three_with::<Old>(|node| node.name("Sum")).await;
    let old = &nodes[2];
    old.command(OldCommand::Add(4)).await.expect("a majority runs");
    nodes[0].shutdown().await.expect("it ran");
    let first = ready(hosts.builder::<New<1>>(0).name("Sum")).await;
    nodes[1].shutdown().await.expect("it ran");
    let _second = ready(hosts.builder::<New<1>>(1).name("Sum")).await;

    first.command(NewCommand::Double).await.expect("nothing guards it");
    let stopped = within(old.stopped()).await.expect_err("it cannot follow");
    assert!(stopped.to_string().contains("cannot decode: upgrade it"), "{stopped}");
    assert_eq!(ready(hosts.builder::<New<1>>(2).name("Sum")).await.read(|state| state.sum).await, Ok(8));
}

/// Takes a fee from each deposit since version 2. Its migration pays a bonus, or panics.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Fee<const PANICS: bool>(u64);

impl<const PANICS: bool> State for Fee<PANICS> {
    const VERSION: u8 = 2;
    type Command = OldCommand;
    type Reply = u64;

    fn apply(&mut self, entry: EntryMeta, OldCommand::Add(number): &OldCommand) -> u64 {
        self.0 += number - u64::from(entry.version >= 2);
        self.0
    }

    fn migrate(&mut self, _: EntryMeta) {
        assert!(!PANICS, "no such column");
        self.0 += 1000;
    }
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn upgrade_is_finished_without_a_command_and_a_replay_agrees() {
    let hosts = Hosts::new();
    let old = ready(hosts.unlisted::<Old>(0).name("Sum").alone()).await;
    old.command(OldCommand::Add(10)).await.expect("it runs");
    old.shutdown().await.expect("it ran");
    let broken = ready(hosts.unlisted::<Fee<true>>(0).name("Sum").alone()).await;
    assert_eq!(broken.command(OldCommand::Add(10)).await, Ok(20));
    broken.finish_upgrade().await.expect_err("the migration panics");
    let stopped = within(broken.stopped()).await.expect_err("the migration panics").to_string();
    assert!(stopped.contains("migration") && stopped.contains("no such column"), "{stopped}");

    let start = || ready(hosts.unlisted::<Fee<false>>(0).name("Sum").alone());
    let new = start().await;
    new.finish_upgrade().await.expect("it may be repeated");
    assert_eq!(new.command(OldCommand::Add(10)).await, Ok(1029));
    new.shutdown().await.expect("it ran");
    assert_eq!(start().await.read(|state| state.0).await, Ok(1029));
}

/// Returns three idle nodes that run version 2, while version 1 is active.
async fn upgraded(hosts: &Hosts) -> Vec<Replica<Fee<false>>> {
    for old in hosts.three_with::<Old>(|node| node.name("Sum")).await {
        kill(old).await;
    }
    let nodes = hosts.three_with(|node| node.name("Sum").timeout(Duration::from_secs(5))).await;
    // The comparisons after a start are entries too.
    tokio::time::sleep(Duration::from_secs(20)).await;
    nodes
}

#[tokio::test(start_paused = true)]
async fn upgrade_takes_effect_in_an_idle_cluster() {
    let hosts = Hosts::new();
    let nodes = upgraded(&hosts).await;
    nodes[0].finish_upgrade().await.expect("all run the new release");
    assert_eq!(nodes[1].read(|state| state.0).await, Ok(1000));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/deep runs it"]
async fn member_that_has_just_stopped_prevents_an_upgrade() {
    let hosts = Hosts::new();
    let mut nodes = upgraded(&hosts).await;
    let follower = (leader(&hosts, &nodes[0]).await + 1) % 3;
    kill(nodes.remove(follower)).await;
    nodes[0].finish_upgrade().await.expect_err("it may return with the old release");
    assert_eq!(nodes[0].status().version, 1);
}

/// Has the commands of [`Old`], and applies them in another way without a new version.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Careless(u64);

impl State for Careless {
    type Command = OldCommand;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, OldCommand::Add(number): &OldCommand) -> u64 {
        self.0 += 2 * number;
        self.0
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/deep runs it"]
async fn node_whose_replay_differs_gives_up_its_state_in_an_idle_cluster() {
    let hosts = Hosts::new();
    let old = hosts.three_with::<Old>(|node| node.name("Sum")).await;
    old[2].command(OldCommand::Add(10)).await.expect("a majority runs");
    let id = old[2].status().id;
    old[2].shutdown().await.expect("it ran");
    // With the results of its last run, the node would stop before its peers could repair it.
    std::fs::remove_file(hosts.directory(2).join("replay.hashes")).expect("the node has written it");
    let careless = ready(hosts.builder::<Careless>(2).name("Sum").timeout(Duration::from_secs(5))).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(careless.read(|state| state.0).await, Ok(10));

    old[0].command(OldCommand::Add(10)).await.expect("a majority runs");
    tokio::time::sleep(3 * crate::nodes::TIMEOUT).await;
    let refused = careless.read_stale(|state| state.0).await.expect_err("it differs again");
    assert!(refused.to_string().contains("without a new `VERSION`"), "{refused}");

    // It still votes.
    old[1].shutdown().await.expect("it ran");
    within(old[0].ready()).await.expect("a majority runs");
    assert_eq!(old[0].command(OldCommand::Add(10)).await, Ok(30));
    assert_eq!(old[0].health().await.expect("it serves").health, quorate_tokio::Health::Degraded);
    assert_eq!(careless.status().id, id);

    // It has a command that the node 1 lacks, so a recovery from these two needs a decision.
    old[0].shutdown().await.expect("it ran");
    careless.shutdown().await.expect("it ran");
    let recover = |survivors: [usize; 2]| {
        hosts.unlisted::<Old>(3).name("Sum").recover(survivors.map(|at| hosts.directory(at)))
    };
    let error = recover([1, 2]).expect_err("the latest state has differed");
    assert!(error.to_string().contains("name it alone"), "{error}");
    drop(recover([2, 0]).expect("the leader has all entries"));
}

/// Has the commands of [`Old`], and an error that no other node has.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Erring<const ERROR: u64>(u64);

impl<const ERROR: u64> State for Erring<ERROR> {
    type Command = OldCommand;
    type Reply = u64;

    fn apply(&mut self, _: EntryMeta, OldCommand::Add(number): &OldCommand) -> u64 {
        self.0 += number + ERROR;
        self.0
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: .ci/deep runs it"]
async fn corrected_program_replays_the_command_on_which_all_nodes_differ() {
    let hosts = Hosts::new();
    let timeout = Duration::from_secs(10);
    let (first, second, third) = tokio::join!(
        ready(init_first(0, hosts.builder::<Erring<1>>(0).name("Sum").timeout(timeout))),
        ready(hosts.builder::<Erring<2>>(1).name("Sum").timeout(timeout)),
        ready(hosts.builder::<Erring<3>>(2).name("Sum").timeout(timeout)),
    );
    tokio::time::sleep(timeout).await;
    first.command(OldCommand::Add(10)).await.expect("a majority runs");
    tokio::time::sleep(Duration::from_millis(500)).await;

    // Snapshots are due before the next regular comparison.
    first.node().free_storage();
    second.node().free_storage();
    third.node().free_storage();
    tokio::time::sleep(5 * timeout).await;
    let refused = first.read(|state| state.0).await.expect_err("the state may be wrong");
    assert!(refused.to_string().contains("no majority agrees"), "{refused}");
    let _ = tokio::join!(first.shutdown(), second.shutdown(), third.shutdown());

    let corrected = hosts.three_with::<Old>(|node| node.name("Sum").timeout(timeout)).await;
    tokio::time::sleep(5 * timeout).await;
    for node in &corrected {
        assert_eq!(node.read(|state| state.0).await, Ok(10));
    }
}

#[tokio::test]
async fn entry_has_the_time_of_day() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Old>(0).alone()).await;
    let (mut changes, now) = (node.changes(), || UNIX_EPOCH.elapsed().expect("the clock is set").as_micros());
    let before = now();
    node.command(OldCommand::Add(1)).await.expect("it runs");
    let Some(Change::Applied { entry, .. }) = changes.next().await else { panic!("a command was applied") };
    assert!((before - 1_000_000..=now()).contains(&entry.wall_time.as_unix().as_micros()), "{entry:?}");
}

/// Since version 2, a zero resets the sum.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Resettable(u64);

impl State for Resettable {
    const VERSION: u8 = 2;

    type Command = OldCommand;
    type Reply = u64;

    fn apply(&mut self, entry: EntryMeta, &OldCommand::Add(number): &OldCommand) -> u64 {
        self.0 = if number == 0 && entry.version >= 2 { 0 } else { self.0 + number };
        self.0
    }

    fn version_of(OldCommand::Add(number): &OldCommand) -> u8 {
        if *number == 0 { 2 } else { 1 }
    }
}

#[tokio::test]
async fn command_keeps_the_version_of_its_client() {
    let hosts = Hosts::new();
    let _old = hosts.three_with::<Old>(|node| node.name("Sum").serve_clients()).await;
    let client = Client::<Resettable>::of(&hosts.addresses[..3]).name("Sum").timeout(TIMEOUT);
    let client = client.connect().await.expect("the nodes run");

    assert_eq!(client.command(OldCommand::Add(5)).await, Ok(5));
    let reset = client.command_with_key("reset", OldCommand::Add(0)).await;
    assert_eq!(reset.map_err(|error| error.kind()), Err(ErrorKind::Outdated));
}
