//! The cluster that users start in their tests.

use std::time::Duration;

use quorate::{EntryMeta, State, Timestamp, WallTime};
use quorate_tokio::{ErrorKind, TestReplicas};

use crate::nodes::{List, TIMEOUT, numbers, within};

const DAY: Duration = Duration::from_hours(24);

async fn start(count: usize) -> TestReplicas<List> {
    TestReplicas::start_with(count, |_, node| node.timeout(TIMEOUT)).await.expect("it forms")
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_survives_the_immediate_loss_of_its_leader() {
    let mut cluster = start(3).await;
    let first = cluster.leader().await.expect("all run");
    let clone = cluster.node(first).clone();
    within(cluster.kill(first)).await;
    assert_eq!(clone.command(1).await.expect_err("it is stopped").kind(), ErrorKind::Stopped);

    assert_ne!(cluster.leader().await.expect("a majority runs"), first);
    cluster.client().await.expect("a majority runs").command(2).await.expect("a majority runs");
    cluster.restart(first).await.expect("it starts");
    assert_eq!(numbers(cluster.node(first)).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn data_survive_a_restart_of_all_nodes_and_the_loss_of_one_disk() {
    let mut cluster = start(3).await;
    cluster.node(0).command(7).await.expect("all run");
    for number in 0..3 {
        cluster.shutdown(number).await.expect("it runs");
    }
    assert_eq!(cluster.nodes().count(), 0);

    std::fs::remove_dir_all(cluster.directory(0)).expect("it exists");
    for number in 0..3 {
        cluster.restart(number).await.expect("it starts");
    }
    for node in cluster.nodes() {
        within(node.ready()).await.expect("it runs");
        assert_eq!(numbers(node).await, [7]);
    }
}

#[tokio::test(start_paused = true)]
async fn partition_outlasts_restarts_until_it_is_healed() {
    let mut cluster = TestReplicas::<List>::start(5).await.expect("it forms");
    let first = cluster.leader().await.expect("all run");
    let minority = [first, (first + 1) % 5];
    cluster.partition(minority);
    let second = cluster.leader().await.expect("a majority is connected");
    assert!(!minority.contains(&second));
    cluster.node(second).command(7).await.expect("a majority is connected");

    for number in 0..5 {
        cluster.restart(number).await.expect("it starts");
    }
    within(cluster.node(second).ready()).await.expect("it runs");
    for number in minority {
        assert_eq!(
            cluster.node(number).index().await.expect_err("it is cut off").kind(),
            ErrorKind::Unavailable
        );
    }

    cluster.heal();
    within(cluster.node(first).ready()).await.expect("it runs");
    assert_eq!(numbers(cluster.node(first)).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn cluster_without_a_majority_has_no_leader() {
    let mut cluster = TestReplicas::<List>::start(2).await.expect("it forms");
    cluster.partition([0]);
    assert_eq!(cluster.leader().await.expect_err("it has no majority").kind(), ErrorKind::Unavailable);
}

#[tokio::test]
async fn drop_stops_clones_and_deletes_the_data() {
    let cluster = start(1).await;
    let (clone, directory) = (cluster.node(0).clone(), cluster.directory(0));
    drop(cluster);
    within(clone.stopped()).await.expect_err("it was killed");
    assert!(!directory.exists());
}

#[tokio::test]
#[should_panic = "there is no node 1: the nodes are numbered from 0 to 0"]
async fn partition_of_an_unknown_node_panics() {
    start(1).await.partition([1]);
}

/// A command sets a timer of a day on each clock.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Timers(Option<Timestamp>, Option<WallTime>);

impl State for Timers {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, entry: EntryMeta, (): &()) {
        *self = Self(Some(entry.time.after(DAY)), Some(entry.wall_time.after(DAY)));
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.0
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.1
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.0.take_if(|due_at| *due_at <= entry.time);
        self.1.take_if(|due_at| *due_at <= entry.wall_time);
    }
}

#[tokio::test(start_paused = true)]
async fn advance_skips_a_day_on_both_clocks() {
    for count in [1, 3] {
        let cluster = TestReplicas::<Timers>::start(count).await.expect("it forms");
        cluster.node(0).command(()).await.expect("all run");
        tokio::time::advance(DAY).await;

        let have_fired = |timers: &Timers| (timers.0.is_none() && timers.1.is_none()).then_some(());
        within(cluster.node(0).wait_for(have_fired)).await.expect("it runs");
    }
}
