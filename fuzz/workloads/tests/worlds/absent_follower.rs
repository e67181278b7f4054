//! The check of snapshot transfers while a follower is absent.

use quorate::raft::Role;
use quorate::{NodeId, replicated};
use quorate_sim::{Leases, Script};
use quorate_workloads::raft::members::{CounterCommand, Machine, Operators};
use quorate_workloads::{Checked, Corner};
use std::ops::Range;
use std::time::Duration;

type Cluster = Script<Machine, Checked<Operators>>;

const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
const SECOND: Duration = Duration::from_secs(1);

fn write(cluster: &mut Cluster, node: NodeId, tags: Range<u64>) {
    for tag in tags {
        let request = replicated::Request::Command(CounterCommand::Add);
        cluster.request(node, tag, request);
        cluster.run_for(SECOND / 100);
    }
}

fn leads(cluster: &Cluster, node: NodeId) -> bool {
    cluster.machine(node).status().role == Role::Leader
}

fn has_sent_a_chunk(cluster: &Cluster, leader: NodeId) -> bool {
    cluster.machine(leader).followers().filter_map(|follower| follower.snapshot).any(|(_, bytes)| bytes > 0)
}

fn assert_transfer_expires(seed: u64) {
    let mut cluster = Cluster::new(NODES.len(), Operators::new(seed, Leases::default()));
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

    // After a long silence, the next snapshot ends the transfer.
    let has_expired = Corner::TransferExpired.is_reached_by(|| {
        cluster.run_for(120 * SECOND);
        write(&mut cluster, leader, 100..200);
    });
    assert!(has_expired, "seed {seed}");
}

/// The seeds only select settings: each has three voters and a log on the disk, with another limit.
#[test]
fn leader_gives_up_the_transfer_to_an_absent_node() {
    for seed in [12, 18, 66] {
        assert_transfer_expires(seed);
    }
}
