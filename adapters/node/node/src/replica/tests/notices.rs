//! When a follower learns of a commit.

use std::future::pending;
use std::pin::pin;

use quorate::CommandIndex;

use super::List;
use super::nodes::{Nodes, TIMEOUT};
use crate::node::Control;
use crate::replica::ReplicaHandle;

/// Commits a command on the leader while no time passes. Returns the followers that have learned of it.
fn commit(nodes: &mut Nodes, leader: usize) -> Vec<usize> {
    let handle = nodes.handle(leader).clone();
    assert_eq!(nodes.complete_at_once(handle.command(1)), Some(Ok(1)));
    nodes.complete_at_once(pending::<()>());

    let has_learned = |at: &usize| nodes.progress(*at).delivered == nodes.progress(leader).delivered;
    (0..3).filter(|at| *at != leader).filter(has_learned).collect()
}

/// Checks that the node 1 alone learns of a commit at once while it has a waiter.
#[track_caller]
fn assert_is_notified(wait: impl AsyncFnOnce(&ReplicaHandle<List>, CommandIndex)) {
    let (mut nodes, [leader, follower, _]) = Nodes::start();
    let (_, index) = nodes.complete(leader.command_with_index(1)).expect("a majority runs");
    nodes.run_for(TIMEOUT);
    assert!(commit(&mut nodes, 0).is_empty(), "a follower without waiters costs no message");
    nodes.run_for(TIMEOUT);

    let mut waiter = pin!(wait(&follower, index));
    assert_eq!(nodes.complete_at_once(&mut waiter), None);
    assert_eq!(commit(&mut nodes, 0), [1]);
}

#[test]
fn condition_on_a_follower_waits_for_no_timer() {
    assert_is_notified(async |node, _| drop(node.wait_for(|_| None::<()>).await));
}

#[test]
fn changes_of_a_follower_wait_for_no_timer() {
    assert_is_notified(async |node, _| assert!(node.changes().next().await.is_some()));
}

#[test]
fn watch_on_a_follower_waits_for_no_timer() {
    assert_is_notified(async |node, index| drop(node.watch::<u32>("key", index).next().await));
}

#[test]
fn follower_asks_each_new_leader_for_notices() {
    let (mut nodes, [_, follower, successor]) = Nodes::start();
    let _changes = follower.changes();
    assert_eq!(commit(&mut nodes, 0), [1]);

    let id = successor.status().id.expect("it is a member");
    nodes.control(0, Control::Transfer(id));
    nodes.run_for(TIMEOUT);
    assert_eq!(commit(&mut nodes, 2), [1]);
}
