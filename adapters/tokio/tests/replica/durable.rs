//! A state that lives on disk.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use quorate::codec::{decode_exact, encode};
use quorate::{CommandIndex, EntryMeta};
use quorate_tokio::{Replica, StateError, StateMachine, StateWriter};

use crate::nodes::{Hosts, kill, ready, within};

/// A sum in a file. Only a sync writes it, so each stop is a power failure.
#[derive(Default)]
pub struct Sum {
    file: PathBuf,
    applied: CommandIndex,
    pub sum: u64,
    /// The sum at the last commit.
    committed: u64,
    /// What has happened since the start of this node.
    applies: u64,
    copies: u64,
    is_restored: bool,
}

impl StateMachine for Sum {
    const IS_DURABLE: bool = true;

    type Command = u64;
    type Reply = u64;

    fn open(directory: &Path) -> Result<Self, StateError> {
        let file = directory.join("sum");
        let (applied, sum) =
            if file.exists() { decode_exact(&fs::read(&file)?)? } else { Default::default() };
        Ok(Self { file, applied, sum, ..Self::default() })
    }

    fn applied(&self) -> CommandIndex {
        self.applied
    }

    fn apply(&mut self, _: EntryMeta, number: &u64) -> Result<u64, StateError> {
        (self.sum, self.applies) = (self.sum + number, self.applies + 1);
        Ok(self.sum)
    }

    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError> {
        (self.applied, self.committed) = (applied, self.sum);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StateError> {
        let mut bytes = Vec::new();
        encode(&(self.applied, self.sum), &mut bytes)?;
        Ok(fs::write(&self.file, bytes)?)
    }

    fn snapshot(&mut self, _: u8) -> Result<StateWriter, StateError> {
        let sum = self.sum;
        self.copies += 1;
        Ok(Box::new(move |to| Ok(to.write_all(&sum.to_le_bytes())?)))
    }

    fn restore(directory: &Path, _: u8, from: &mut dyn Read) -> Result<Self, StateError> {
        let mut sum = [0; 8];
        from.read_exact(&mut sum)?;
        Ok(Self { sum: u64::from_le_bytes(sum), is_restored: true, ..Self::open(directory)? })
    }
}

/// Adds one, many times.
pub async fn add(node: &Replica<Sum>, times: u64) {
    for _ in 0..times {
        node.command(1).await.expect("a majority runs");
    }
}

async fn look<T: Send + 'static>(node: &Replica<Sum>, at: fn(&Sum) -> T) -> T {
    within(node.read(at)).await.expect("a majority runs")
}

fn state_directory(data: &Path) -> PathBuf {
    let entries = fs::read_dir(data).expect("it exists").map(|entry| entry.expect("it can be read").path());
    entries.filter(|path| path.is_dir()).max().expect("there is a state")
}

/// Adds one until the log has been replaced by a further snapshot.
async fn add_until_snapshot(node: &Replica<Sum>) -> u64 {
    let snapshots = || node.node().counters().snapshot_tasks;
    let (before, mut sum) = (snapshots(), 0);
    while snapshots() == before {
        sum = node.command(1).await.expect("a majority runs");
    }
    sum
}

#[tokio::test]
async fn reads_between_commands_see_a_committed_state() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Sum>(0).alone()).await;
    let (release, released) = std::sync::mpsc::channel();
    let is_committed = |state: &Sum| state.committed == state.sum;
    // The first read blocks the application, so the jobs behind it form one batch.
    let blocking = node.read_stale(move |_| released.recv().expect("it is released"));
    let behind = async {
        let last = || node.node().inspect(|log| log.applied());
        let before = last().await.expect("it runs");
        let reads = async {
            while last().await.expect("it runs") == before {}
            // The reads are jobs after two more steps of the node.
            let release = async { (last().await.and(last().await), release.send(()).expect("it waits")).1 };
            let wait = node.wait_for(move |state| Some(is_committed(state)));
            tokio::join!(biased; node.read_stale(is_committed), wait, release)
        };
        tokio::join!(node.command(1), reads).1
    };
    let (_, (stale, awaited, ())) = within(async { tokio::join!(biased; blocking, behind) }).await;
    assert!(stale.expect("it runs") && awaited.expect("it runs"));
}

#[tokio::test]
async fn state_resumes_where_it_was_synced_and_is_never_copied() {
    let hosts = Hosts::new();
    let start = || ready(hosts.unlisted::<Sum>(0).alone().snapshot_entries(50));
    let node = start().await;
    let sum = add_until_snapshot(&node).await;
    add(&node, 5).await;
    assert_eq!(look(&node, |state| state.copies).await, 0);
    kill(node).await;
    let (found, applies, is_restored) =
        look(&start().await, |state| (state.sum, state.applies, state.is_restored)).await;
    assert!(
        found == sum + 5 && (5..=sum + 5 - 40).contains(&applies) && !is_restored,
        "{found} after {applies}"
    );
}

#[tokio::test]
async fn state_that_is_ahead_of_the_snapshot_applies_nothing_twice() {
    let hosts = Hosts::new();
    let start = || ready(hosts.unlisted::<Sum>(0).alone());
    let node = start().await;
    add(&node, 10).await;
    // A backup syncs the state, and leaves the log as it is.
    node.backup(hosts.root.path().join("backup"), None).await.expect("there is space");
    add(&node, 3).await;
    kill(node).await;
    assert_eq!(look(&start().await, |state| (state.sum, state.applies)).await, (13, 3));
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn only_a_node_that_is_far_behind_or_new_gets_the_state() {
    let hosts = Hosts::new();
    // An eighth of this log has fewer entries than memory keeps.
    let start = |at| ready(hosts.builder::<Sum>(at).snapshot_entries(400).log_on_disk(8 << 10));
    let mut nodes = hosts.three_with::<Sum>(|node| node.snapshot_entries(400).log_on_disk(8 << 10)).await;
    // The node that stays has its snapshots from itself.
    nodes[0]
        .set_leadership(&hosts.addresses[0], quorate::cluster::Leadership::Preferred)
        .await
        .expect("it votes");
    crate::nodes::status_where(&nodes[0], |status| status.is_leader).await;
    let copies_for_bootstrap = look(&nodes[0], |state| state.copies).await;

    add(&nodes[0], 370).await;
    look(&nodes[2], |_| ()).await;
    kill(nodes.remove(2)).await;
    let sum = add_until_snapshot(&nodes[0]).await;
    let behind = start(2).await;
    assert_eq!(look(&behind, |state| (state.sum, state.is_restored)).await, (sum, false));

    kill(behind).await;
    add_until_snapshot(&nodes[0]).await;
    let sum = add_until_snapshot(&nodes[0]).await;
    assert_eq!(look(&nodes[0], |state| state.copies).await, copies_for_bootstrap);
    for at in [2, 3] {
        assert_eq!(look(&start(at).await, |state| (state.sum, state.is_restored)).await, (sum, true));
    }
}

#[tokio::test]
async fn state_ahead_of_the_log_is_sent_to_a_node_that_the_quorum_needs() {
    let hosts = Hosts::new();
    let mut nodes = hosts.three_with::<Sum>(|node| node.snapshot_entries(20).log_on_disk(1)).await;
    kill(nodes.remove(2)).await;
    add(&nodes[0], 85).await;
    // A backup syncs the state, which is then ahead of the last snapshot.
    nodes[0].backup(hosts.root.path().join("backup"), None).await.expect("there is space");
    for node in nodes {
        kill(node).await;
    }
    let start = |at| ready(hosts.builder::<Sum>(at).snapshot_entries(20).log_on_disk(1));
    let (_ahead, behind) = tokio::join!(start(0), start(2));
    assert_eq!(behind.command(1).await.expect("a majority runs"), 86);
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn node_whose_state_is_lost_or_restored_in_part_catches_up_under_its_id() {
    let damages: [fn(PathBuf); 2] = [
        |state| fs::remove_dir_all(state).expect("it is closed"),
        |state| {
            fs::write(state.join("sum"), [0xFF, 0x7F, 0]).expect("it is closed");
            fs::write(state.with_extension("incomplete"), "").expect("it is new");
        },
    ];
    for damage in damages {
        let hosts = Hosts::new();
        let mut nodes = hosts.three_with::<Sum>(|node| node.snapshot_entries(20).log_on_disk(1)).await;
        add_until_snapshot(&nodes[2]).await;
        let sum = add_until_snapshot(&nodes[2]).await;
        let id = nodes[2].status().id;
        kill(nodes.remove(2)).await;
        damage(state_directory(&hosts.directory(2)));
        let healed = ready(hosts.builder::<Sum>(2)).await;
        assert_eq!(look(&healed, |state| state.sum).await, sum);
        assert_eq!(healed.status().id, id);
    }
}

#[cfg(unix)]
#[tokio::test]
async fn state_that_cannot_be_reached_is_not_cleared() -> Result<(), StateError> {
    let hosts = Hosts::new();
    let builder = || hosts.unlisted::<Sum>(0).alone().snapshot_entries(20).log_on_disk(1);
    let node = ready(builder()).await;
    let sum = add_until_snapshot(&node).await;
    kill(node).await;

    // Like a stale mount, a link to itself fails each access.
    let state = state_directory(&hosts.directory(0));
    let elsewhere = hosts.root.path().join("elsewhere");
    fs::rename(&state, &elsewhere)?;
    std::os::unix::fs::symlink(&state, &state)?;
    let node = builder().start().await?;
    let error = within(node.ready()).await.expect_err("its state is out of reach");
    within(node.closed()).await;

    fs::remove_file(&state)?;
    fs::rename(&elsewhere, &state)?;
    assert_eq!(look(&ready(builder()).await, |state| state.sum).await, sum);
    assert!(error.to_string().contains("cannot access"), "{error}");
    Ok(())
}
