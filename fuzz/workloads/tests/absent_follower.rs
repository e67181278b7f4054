//! The check of snapshot transfers, in a group that quiesces while a follower is absent.

use quorate::multi_raft::Request;
use quorate::raft::Role;
use quorate::{GroupId, NodeId, replicated};
use quorate_sim::{Leases, Script};
use quorate_workloads::multi_raft::{BurstClients, CounterCommand, Machine};
use quorate_workloads::{Checked, Corner};
use std::ops::Range;
use std::time::Duration;

type Cluster = Script<Machine, Checked<BurstClients>>;

const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
const GROUP: GroupId = GroupId::new(0);
const SECOND: Duration = Duration::from_secs(1);

fn write(cluster: &mut Cluster, node: NodeId, tags: Range<u64>) {
    for tag in tags {
        let request = replicated::Request::Command(CounterCommand::Add);
        cluster.request(node, tag, Request { group: GROUP, request });
        cluster.run_for(SECOND / 100);
    }
}

fn leads(cluster: &Cluster, node: NodeId) -> bool {
    cluster.machine(node).get(GROUP).is_some_and(|member| member.status().role == Role::Leader)
}

fn has_sent_a_chunk(cluster: &Cluster, leader: NodeId) -> bool {
    let member = cluster.machine(leader).get(GROUP).expect("all nodes host the first group");
    member.followers().filter_map(|follower| follower.snapshot).any(|(_, bytes)| bytes > 0)
}

fn assert_transfer_expires(seed: u64) {
    let mut cluster = Cluster::new(3, BurstClients::new(seed, Leases::default()));
    cluster.run_for(2 * SECOND);
    let leader = NODES.into_iter().find(|node| leads(&cluster, *node)).expect("a leader");
    let follower = NODES.into_iter().find(|node| *node != leader).expect("a follower");

    // Each node gets a session with replies, so that a snapshot has several chunks.
    for (node, first_tag) in NODES.into_iter().zip([0, 10, 20]) {
        write(&mut cluster, node, first_tag..first_tag + 10);
    }

    cluster.isolate(follower);
    write(&mut cluster, leader, 30..100);
    cluster.heal();
    cluster.run_until(5 * SECOND, |cluster| has_sent_a_chunk(cluster, leader));

    cluster.isolate(follower);
    cluster.run_until(5 * SECOND, |cluster| cluster.machine(leader).is_quiescent(GROUP));

    // The next snapshot ends the transfer.
    let has_expired = Corner::TransferExpired.is_reached_by(|| write(&mut cluster, leader, 100..200));
    assert!(has_expired, "seed {seed}");
}

/// The seeds only select settings: each has a log on the disk, with another limit.
#[test]
fn idle_leader_may_give_up_the_transfer_to_an_absent_node() {
    for seed in [5, 8, 20] {
        assert_transfer_expires(seed);
    }
}
