//! The level of the library, and the indexes of ticks that come with it.

use std::time::Duration;

use futures_util::future::join_all;
use quorate::cluster::Level;
use quorate::{CommandIndex, EntryMeta, State, Timestamp};
use quorate_tokio::{ErrorKind, Replica};
use serde::{Deserialize, Serialize};

use crate::nodes::{Hosts, ready};

/// Each command sets a timer that is due at once, so the tick before the next command has work.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Jobs {
    /// The index of each command, and of each tick that had work.
    ids: Vec<CommandIndex>,
    due: Option<Timestamp>,
}

impl State for Jobs {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, (): &()) {
        self.ids.push(entry.index);
        self.due = Some(entry.time);
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.due
    }

    fn tick(&mut self, entry: EntryMeta) {
        if self.due.take().is_some() {
            self.ids.push(entry.index);
        }
    }

    fn migrate(&mut self, _: EntryMeta) {
        unreachable!("the version never changes");
    }
}

/// Sends commands together, and counts the indexes so far that a tick and a command have shared.
async fn shared_indexes(node: &Replica<Jobs>) -> usize {
    for result in join_all((0..50).map(|_| node.command(()))).await {
        result.expect("a majority runs");
    }
    let count = |jobs: &Jobs| jobs.ids.windows(2).filter(|pair| pair[0] >= pair[1]).count();
    node.read(count).await.expect("a majority runs")
}

#[tokio::test]
async fn tick_has_its_own_index_in_a_new_cluster() {
    let hosts = Hosts::new();
    for node in &hosts.three::<Jobs>().await {
        assert_eq!(shared_indexes(node).await, 0);
    }
}

#[tokio::test]
async fn tick_gets_its_own_index_when_the_upgrade_is_finished() {
    let hosts = Hosts::new();
    let start = |at| ready(hosts.builder::<Jobs>(at).timeout(Duration::from_secs(30)));
    let mut nodes = hosts.three_with::<Jobs>(|node| node.max_level(Level::FIRST)).await;

    nodes[0].shutdown().await.expect("it ran");
    nodes[0] = start(0).await;
    let refused = nodes[0].finish_upgrade().await.expect_err("two members are old");
    assert_eq!((refused.kind(), refused.may_have_taken_effect()), (ErrorKind::Outdated, false));
    assert_eq!(refused.to_string().matches("runs an earlier release").count(), 2, "{refused}");

    for at in [1, 2] {
        nodes[at].shutdown().await.expect("it ran");
        nodes[at] = start(at).await;
    }
    let shared_before = shared_indexes(&nodes[1]).await;
    assert!(shared_before > 0, "the earlier release could still replay the log");
    let status = nodes[1].status().to_string();
    assert!(status.contains("level 0 of the library is active"), "{status}");

    nodes[0].finish_upgrade().await.expect("all run this release");
    for node in &nodes {
        assert_eq!(shared_indexes(node).await, shared_before);
    }

    // A replay gives both kinds of batch their own numbers.
    let ids = |jobs: &Jobs| jobs.ids[..300].to_vec();
    nodes[2].shutdown().await.expect("it ran");
    assert_eq!(start(2).await.read(ids).await, nodes[0].read(ids).await);
}
