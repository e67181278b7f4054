//! Replicas whose applications are slow or faulty, without threads, sockets or a clock.

mod backlog;
mod batches;
mod divergence;
mod nodes;
mod notices;
#[cfg(feature = "prometheus")]
mod problems;
mod snapshots;

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use quorate::cluster::{Fact, Problem};
use quorate::codec::{self, BufferFull, Sink};
use quorate::machine::group::Stall;
use quorate::{EntryMeta, Frozen, State};

use super::types::schema::{NodeTypes, describe};
use super::{ReplicaHandle, SnapshotCost};
use crate::admin::Health;
use crate::error::ErrorKind;
use crate::node::Control;
use crate::problem::{self, Kind};
use nodes::{BACKLOG_ENTRIES, Nodes, SNAPSHOT_ENTRIES, TIMEOUT};

/// The command that makes a [`List`] panic.
const POISON: u32 = u32::MAX;

thread_local! {
    /// The next [`List`] that applies a command stores a number that is too high by this much.
    static ERROR: Cell<u32> = const { Cell::new(0) };
    /// The next [`List`] that applies a command gives a reply that is too high by this much.
    static REPLY_ERROR: Cell<u32> = const { Cell::new(0) };
    /// What the snapshots of all lists pretend to cost.
    static COST: Cell<SnapshotCost> = const { Cell::new(SnapshotCost::Low) };
    /// Set when a job has walked through a whole list.
    static WALK: Cell<Option<Walk>> = const { Cell::new(None) };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Walk {
    Encode,
    Hash,
}

/// The numbers so far. The reply is the number. A read may change the cell, as faulty memory would.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct List(Vec<u32>, Cell<u32>);

impl State for List {
    type Command = u32;
    type Reply = u32;

    fn apply(&mut self, _: EntryMeta, number: &u32) -> u32 {
        self.0.push(*number + ERROR.take());
        assert_ne!(*number, POISON);
        *number + REPLY_ERROR.take()
    }

    fn freeze(&self) -> Option<Frozen<Self>> {
        (COST.get() == SnapshotCost::Background).then(|| Box::new(self.clone()) as _)
    }

    fn digest(&self) -> Option<u64> {
        WALK.set(Some(Walk::Hash));
        Some(codec::digest(self))
    }

    fn encode(&self, _: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        let is_measured = sink.findings().is_none();
        if !is_measured {
            WALK.set(Some(Walk::Encode));
        } else if COST.get() == SnapshotCost::LongPause {
            sink.put(&vec![0; 64 << 20])?;
        }
        codec::encode(self, sink)
    }
}

async fn append(node: &ReplicaHandle<List>, count: u32) {
    let results = join_all((0..count).map(|number| node.command(number))).await;
    assert_eq!(results.into_iter().find_map(Result::err), None);
}

#[test]
fn new_cluster_sends_its_first_snapshot_at_once() {
    let (mut nodes, founder) = Nodes::bootstrap_with_list();
    assert!(matches!(founder.status().problems[..], [Problem::AwaitsList(_)]));
    nodes.join(1, NodeTypes::of::<List>());
    nodes.run_until(2 * TIMEOUT, |nodes| nodes.handle(1).port.report(|report| report.can_serve));
}

#[test]
fn joiner_that_refuses_the_types_of_its_snapshot_gets_no_vote() {
    let (mut nodes, [founder, ..]) = Nodes::bootstrap(1);
    nodes.complete(append(&founder, 1));

    let mut types = NodeTypes::of::<List>();
    types.build.command = describe::<i32>("Command");
    nodes.slow_log = Some(1);
    nodes.join(1, types);
    nodes.run_until(10 * TIMEOUT, |nodes| nodes.stop_reason.is_some());
    nodes.run_for(TIMEOUT);

    assert!(nodes.stop_reason.take().is_some_and(|reason| reason.to_string().contains("from u32 to i32")));
    assert_eq!(nodes.complete(founder.command(7)), Ok(7));
}

#[test]
fn joiner_with_other_types_gets_no_vote_while_the_founder_waits() {
    let (mut nodes, founder) = Nodes::bootstrap_with_list();
    let mut types = NodeTypes::of::<List>();
    types.build.command = describe::<i32>("Command");
    nodes.join(1, types);
    nodes.run_until(10 * TIMEOUT, |nodes| nodes.stop_reason.is_some());
    assert!(nodes.stop_reason.take().is_some_and(|reason| reason.to_string().contains("from u32 to i32")));

    nodes.join(2, NodeTypes::of::<List>());
    nodes.run_until(10 * TIMEOUT, |nodes| nodes.handle(2).port.report(|report| report.can_serve));
    assert_eq!(nodes.complete(founder.command(7)), Ok(7));
}

#[test]
fn command_times_out_while_the_last_write_of_a_damaged_node_hangs() {
    let (mut nodes, [_, follower, _]) = Nodes::start();
    nodes.set_cut(1, true);
    let mut command = pin!(follower.command(7));
    assert_eq!(command.as_mut().now_or_never(), None);
    nodes.run_for(TIMEOUT / 20);

    nodes.hung_log = Some(1);
    nodes.control(1, Control::Report(Fact::Damage));
    nodes.run_for(TIMEOUT * 3 / 2);

    let error = command.now_or_never().expect("it has ended").expect_err("the node is cut off");
    assert!(error.may_have_taken_effect(), "{error}");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn entries_wait_in_the_log_while_the_backlog_is_full() {
    let (mut nodes, [leader, follower, _]) = Nodes::start();
    // The first entry of a leader has an index, but takes no room in the backlog.
    nodes.complete(append(&follower, 1));

    let before = nodes.progress(1).delivered;
    nodes.job_times[1] = Duration::MAX;
    for _ in 1..100 {
        nodes.complete(append(&leader, 1));
    }
    nodes.run_for(TIMEOUT);
    // Each entry has one command, and its tick.
    assert_eq!(nodes.progress(1).delivered.get() - before.get(), 2 * BACKLOG_ENTRIES as u64);
    assert_eq!(nodes.progress(1).backlog, BACKLOG_ENTRIES, "the metrics count commands, and not indexes");
    nodes.job_times[1] = Duration::ZERO;
    assert_eq!(nodes.complete(follower.read(|list| list.0.len())), Ok(100));
}

#[test]
fn snapshot_waits_on_the_disk_while_the_backlog_is_full() {
    let (mut nodes, [leader, follower, _]) = Nodes::start();
    nodes.job_times[1] = Duration::MAX;
    nodes.complete(append(&leader, 20));
    nodes.run_for(TIMEOUT);
    let before = nodes.progress(1).delivered;
    nodes.set_cut(1, true);
    nodes.run_for(TIMEOUT);
    nodes.complete(append(&leader, 3 * SNAPSHOT_ENTRIES));
    nodes.set_cut(1, false);
    nodes.run_for(2 * TIMEOUT);
    assert_eq!(nodes.progress(1).delivered, before);
    nodes.job_times[1] = Duration::ZERO;
    assert_eq!(nodes.complete(follower.read(|list| list.0.len() as u32)), Ok(20 + 3 * SNAPSHOT_ENTRIES));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn application_that_hangs_a_little_later_on_the_followers_causes_no_election() {
    let (mut nodes, [leader, ..]) = Nodes::start();
    let before = nodes.progress(0).leader_changes;
    nodes.job_times = [Duration::MAX; 3];
    let mut read = pin!(leader.read_stale(|_| ()));
    assert!(read.as_mut().now_or_never().is_none());
    nodes.run_for(TIMEOUT / 4);
    nodes.complete(leader.command(1)).expect_err("it hangs");
    assert_eq!(nodes.progress(0).leader_changes, before);
}

/// Returns a follower whose application needs five timeouts for its log, but less than one for its backlog.
fn slow_follower() -> (Nodes, ReplicaHandle<List>) {
    let (mut nodes, [leader, follower, _]) = Nodes::start();
    nodes.job_times[1] = TIMEOUT / 20;
    nodes.complete(append(&leader, 1));
    nodes.run_for(TIMEOUT / 4);

    // The time is that of a job, so each command needs an entry of its own.
    let mut commands = Box::pin(append(&leader, 100));
    assert!(commands.as_mut().now_or_never().is_none());
    nodes.pass_requests_singly(0);
    nodes.complete(commands);
    nodes.run_for(TIMEOUT / 4);
    (nodes, follower)
}

#[test]
fn entries_that_wait_in_the_log_for_a_timeout_are_a_stall() {
    let (mut nodes, follower) = slow_follower();
    let is_stall = |problem: &Problem| matches!(problem, Problem::Stalled { stall: Stall::Application, .. });
    assert!(!follower.status().problems.iter().any(is_stall));
    nodes.run_for(TIMEOUT);
    assert!(follower.status().problems.iter().any(is_stall));
}

#[test]
fn timeout_at_a_slow_node_blames_no_majority() {
    let (_nodes, follower) = slow_follower();
    let error = follower.port.unavailable().to_string();
    assert!(error.contains("the application of this node is behind"), "{error}");
}

#[test]
fn command_behind_too_many_entries_of_other_nodes_has_no_effect() {
    let (mut nodes, follower) = slow_follower();
    let error = nodes.complete(follower.command(1)).expect_err("the node is behind");
    assert!(!error.may_have_taken_effect(), "{error}");
}

#[test]
fn repeated_command_whose_reply_is_late_is_in_doubt() {
    let (mut nodes, [leader, ..]) = Nodes::start();
    assert_eq!(nodes.complete(leader.command_with_key("key", 7)), Ok(7));
    nodes.job_times[0] = Duration::MAX;
    let error = nodes.complete(leader.command_with_key("key", 7)).expect_err("it hangs");
    assert!(error.may_have_taken_effect(), "{error}");
}

#[test]
fn wait_notices_a_command_right_after_its_look() {
    let (mut nodes, [leader, ..]) = Nodes::start();
    let mut wait = pin!(leader.wait_for(|list| list.0.first().copied()));
    assert_eq!(wait.as_mut().now_or_never(), None);
    assert_eq!(nodes.complete(leader.command(7)), Ok(7));
    let last = nodes.progress(0).delivered;
    assert_eq!(nodes.complete(wait), Ok(7));
    assert_eq!(nodes.progress(0).delivered, last, "it needs no further entry");
}

#[test]
fn read_at_an_index_fails_if_the_node_has_lost_that_entry_again() {
    let (mut nodes, [_, follower, _]) = Nodes::start();
    let (_, index) = nodes.complete(follower.command_with_index(7)).expect("a majority runs");
    let mut read = pin!(follower.read_at_least(index, |list| list.0.clone()));
    assert_eq!(read.as_mut().now_or_never(), None);
    let requests = nodes.take_requests(1);
    let before = follower.status().id;
    nodes.control(1, Control::Report(Fact::Damage));
    nodes.complete(follower.port.status_where(|status| status.id > before)).expect("it joins again");
    nodes.pass_requests(1, requests);
    assert_eq!(nodes.complete(read).map_err(|error| error.kind()), Err(ErrorKind::Unavailable));
}

#[test]
fn replica_that_differs_gets_the_state_of_the_majority() {
    let (mut nodes, handles) = Nodes::start();
    let lists = |nodes: &mut Nodes| {
        handles.each_ref().map(|node| nodes.complete(node.read(|list| list.0.clone())).expect("it serves"))
    };
    let id = handles[0].status().id;
    ERROR.set(1);
    assert_eq!(nodes.complete(handles[0].command(7)), Ok(7));
    assert_eq!(lists(&mut nodes), [[8], [7], [7]]);
    nodes.run_for(5 * TIMEOUT);
    assert_eq!(lists(&mut nodes), [[7]; 3]);
    assert_eq!(handles[0].status().id, id);
}

#[test]
fn replica_that_differs_twice_serves_nothing_and_fails_no_peer() {
    let (mut nodes, [odd, healthy, _]) = Nodes::start();
    for _ in 0..2 {
        // The first node to apply the command has the error.
        nodes.job_times = [Duration::ZERO, Duration::MAX, Duration::MAX];
        ERROR.set(1);
        assert_eq!(nodes.complete(odd.command(7)), Ok(7));
        nodes.job_times = [Duration::ZERO; 3];
        nodes.run_for(5 * TIMEOUT);
    }

    assert!(matches!(odd.status().problems[..], [Problem::Quarantined { .. }]));
    assert_eq!(
        nodes.complete(odd.read_stale(|_| ())).map_err(|error| error.kind()),
        Err(ErrorKind::Unavailable)
    );
    assert!(matches!(healthy.status().problems[..], [Problem::Differs { .. }]));
    assert_eq!(nodes.complete(healthy.health()).map(|verdict| verdict.health), Ok(Health::Degraded));

    nodes.set_cut(2, true);
    nodes.run_for(2 * TIMEOUT);
    assert_eq!(nodes.complete(healthy.command(8)), Ok(8));
}

#[test]
fn hung_disk_makes_its_node_unavailable_and_the_others_degraded() {
    let (mut nodes, [leader, _, hung]) = Nodes::start();
    assert_eq!(nodes.complete(leader.health()).expect("it serves").to_string(), "healthy");

    nodes.hung_log = Some(2);
    assert_eq!(nodes.complete(leader.command(1)), Ok(1));
    nodes.run_for(5 * TIMEOUT);

    let verdict = nodes.complete(leader.health()).expect("it serves");
    assert_eq!(verdict.health, Health::Degraded);
    assert_eq!(verdict.reasons[0], "2 of 3 voters available: one more failure loses quorum");

    let verdict = nodes.complete(hung.port.verdict());
    assert_eq!(verdict.health, Health::Unavailable);
    assert_eq!(verdict.reasons[0], Problem::Stalled { stall: Stall::Disk }.to_string());
    assert_eq!(nodes.complete(hung.health()).expect_err("it hangs").to_string(), verdict.to_string());
}

#[test]
fn problem_of_one_service_degrades_all_nodes_while_it_lasts() {
    let (mut nodes, [leader, troubled, _]) = Nodes::start();
    troubled.set_service_problems([problem::Problem::degraded(Kind::InDoubt, "a doubt")]);
    nodes.run_for(TIMEOUT);

    assert_eq!(
        nodes.complete(leader.health()).expect("it serves").to_string(),
        "degraded: node 2 reports a problem"
    );
    assert_eq!(nodes.complete(troubled.health()).expect_err("its own").to_string(), "degraded: a doubt");

    troubled.set_service_problems([]);
    nodes.run_for(TIMEOUT);
    assert_eq!(nodes.complete(leader.health()).expect("it serves").health, Health::Healthy);
}
