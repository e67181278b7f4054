//! Requests that arrive together.

use std::pin::pin;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use quorate::exactly_once::sequencer::{Commands, Encoded};

use super::append;
use super::nodes::{Nodes, SNAPSHOT_ENTRIES, TIMEOUT};
use crate::node::Control;
use crate::replica::requests::request::Request;
use crate::replica::types::log::{CommandLog, last_committed_command};

fn commit_index(nodes: &Nodes) -> u64 {
    nodes.progress(0).raft.expect("the node is a member").commit.get()
}

#[test]
fn commands_share_an_entry_and_keep_their_own_indexes() {
    let (mut nodes, handles) = Nodes::start();
    for node in &handles {
        nodes.complete(append(node, 1));
        let before = commit_index(&nodes);

        let commands = (0..25).map(|number| node.command_with_index(number));
        let results = nodes.complete(join_all(commands));
        assert_eq!(commit_index(&nodes), before + 1);

        let (replies, indexes): (Vec<_>, Vec<_>) = results.into_iter().flatten().unzip();
        assert_eq!(replies, Vec::from_iter(0..25));
        assert!(indexes.is_sorted_by(|earlier, later| earlier < later));
        assert_eq!(nodes.complete(node.index()).ok(), indexes.last().copied());
    }
}

#[test]
fn dropped_repeated_and_conflicting_commands_leave_their_batch_alone() {
    let (mut nodes, [leader, ..]) = Nodes::start();
    let calls = [("a", 1), ("dropped", 2), ("b", 3), ("b", 3), ("b", 4), ("c", 5)];
    let mut commands = Vec::from(calls.map(|(key, number)| Box::pin(leader.command_with_key(key, number))));
    for command in &mut commands {
        assert!(command.now_or_never().is_none());
    }
    drop(commands.remove(1));

    let replies = Vec::from_iter(nodes.complete(join_all(commands)).into_iter().map(Result::ok));
    assert_eq!(replies, [Some(1), Some(3), Some(3), None, Some(5)]);
    assert_eq!(nodes.complete(leader.read(|list| list.0.clone())), Ok(vec![1, 3, 5]));
}

#[test]
fn commands_and_reads_of_one_turn_form_one_run_each() {
    let (nodes, [leader, ..]) = Nodes::start();
    let calls = (0..50).map(|number| join(leader.command(number), leader.read(|list| list.0.len())));
    let mut calls = Vec::from_iter(calls.map(Box::pin));
    for call in &mut calls {
        assert!(call.now_or_never().is_none());
    }
    assert_eq!(Vec::from_iter(nodes.take_requests(0).iter().map(Request::count)), [50, 50]);
}

#[test]
fn run_keeps_its_order_around_a_key_and_loses_only_a_dropped_command() {
    let (mut nodes, [leader, ..]) = Nodes::start();
    let request = |number| if number == 4 { leader.request(number).key("k") } else { leader.request(number) };
    let mut commands = Vec::from_iter((1..=6).map(|number| request(number).into_future()));
    for command in &mut commands {
        assert!(command.now_or_never().is_none());
    }
    drop(commands.remove(1));

    let replies = nodes.complete(join_all(commands)).into_iter().flatten().map(|(reply, _)| reply);
    assert_eq!(Vec::from_iter(replies), [1, 3, 4, 5, 6]);
    assert_eq!(nodes.complete(leader.read(|list| list.0.clone())), Ok(vec![1, 3, 4, 5, 6]));
}

#[test]
fn step_submits_two_full_batches_and_leaves_the_others_to_the_next() {
    let (mut nodes, [leader, ..]) = Nodes::start();
    nodes.complete(append(&leader, 25));
    let last_index = |nodes: &Nodes| nodes.progress(0).raft.expect("the node is a member").last.get();
    let before = last_index(&nodes);

    let mut commands = pin!(append(&leader, 5));
    assert!(commands.as_mut().now_or_never().is_none());
    let mut requests = nodes.take_single_requests(0);
    for request in &mut requests {
        let Request::Commands(run, _) = request else { panic!("only commands were sent") };
        *run = Encoded { bytes: vec![0; Commands::MAX_BYTES].into(), ..run.command_at(0) }.into();
    }
    nodes.pass_requests(0, requests);

    let steps = [(); 3].map(|()| (nodes.step_node(0), last_index(&nodes) - before));
    assert_eq!(steps, [(true, 2), (true, 4), (false, 5)]);
}

#[test]
fn each_command_of_a_batch_counts_towards_a_snapshot() {
    let (mut nodes, [leader, ..]) = Nodes::start();
    let before = nodes.counters(0).snapshot_tasks;
    nodes.complete(append(&leader, 2 * SNAPSHOT_ENTRIES));
    nodes.run_for(3 * TIMEOUT);

    assert!(commit_index(&nodes) < u64::from(SNAPSHOT_ENTRIES));
    assert!(nodes.counters(0).snapshot_tasks > before);
}

/// With the log index instead, each new client would look older than the sessions that were evicted.
#[test]
fn clients_learn_the_index_of_the_last_command() {
    let (mut nodes, [leader, ..]) = Nodes::start();
    nodes.complete(append(&leader, 50));
    let last = nodes.complete(leader.index()).ok();

    let check = move |log: Option<&CommandLog>| assert_eq!(log.map(last_committed_command), last);
    nodes.control(0, Control::Inspect(Box::new(check)));
}
