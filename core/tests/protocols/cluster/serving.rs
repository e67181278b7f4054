//! The nodes to which clients may be sent.

use super::hosts::{Disk, Hosts, Node, id, joining};
use crate::driver::Envelope;
use quorate::cluster::{Message, NodeState, Operation, Request, Role};
use quorate::{raft, replicated};

impl Hosts {
    /// The nodes that can serve, as a host sees them.
    fn serving(&self, host: u64) -> Vec<u64> {
        let nodes = self.node(host).status().nodes.iter();
        nodes.filter(|node| node.can_serve).map(|node| node.row.id.get()).collect()
    }

    #[track_caller]
    fn until_all_name(&mut self, nodes: &[u64]) {
        self.until(|hosts| hosts.up().all(|host| hosts.serving(host) == nodes));
    }

    /// Runs for three seconds in which a host gets heartbeats and no data, and checks that no host names it.
    #[track_caller]
    fn starve(&mut self, starved: u64) {
        let has_data = |sent: &Envelope| {
            let Message::Machine { message: replicated::Message::Raft(message), .. } = sent.decode::<Node>()
            else {
                return false;
            };
            matches!(message, raft::Message::AppendEntries { .. } | raft::Message::InstallSnapshot { .. })
        };
        for _ in 0..300 {
            self.in_flight.retain(|sent| sent.to != starved || !has_data(sent));
            self.step();
            assert!(self.up().all(|host| !self.serving(host).contains(&starved)));
        }
        assert!(self.node(1).status().nodes.iter().any(|node| node.row.id == id(starved) && node.is_live));
    }
}

#[test]
fn node_does_not_serve_while_its_disk_hangs() {
    for hung in 1..=3 {
        let mut hosts = Hosts::three();
        hosts.until_all_name(&[1, 2, 3]);
        hosts.host(hung).is_disk_stalled = true;
        assert_eq!(hosts.add(hung % 3 + 1, 1), Some(1));
        hosts.until_all_name(&Vec::from_iter((1..=3).filter(|host| *host != hung)));
        hosts.host(hung).is_disk_stalled = false;
        hosts.until_all_name(&[1, 2, 3]);
    }
}

#[test]
fn restarted_node_serves_only_after_it_has_caught_up() {
    let mut hosts = Hosts::three();
    hosts.kill(3);
    hosts.until_all_name(&[1, 2]);
    assert_eq!(hosts.add(1, 1), Some(1));
    hosts.relaunch(3);
    hosts.starve(3);
    hosts.until_all_name(&[1, 2, 3]);
}

#[test]
fn next_disk_can_be_replaced_as_soon_as_a_node_serves() {
    let mut hosts = Hosts::three();
    assert_eq!(hosts.add(1, 1), Some(1));

    for host in [1, 2, 3, 2, 1] {
        hosts.swap_disk(host, Disk::default());
        hosts.until(|hosts| hosts.node(host).status().can_serve());
    }

    assert_eq!(hosts.add(1, 1), Some(2));
}

#[test]
fn voter_serves_while_its_demotion_waits() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.settle(1, &[1, 2, 3, 4]);
    hosts.launch(5, joining(5, 1, Role::Learner, None));
    hosts.until_all_name(&[1, 2, 3, 4, 5]);

    // The demotion waits for the new voter, which is down.
    hosts.kill(5);
    hosts.run_seconds(5);
    for change in [Operation::SetRole(id(5), Role::Voter), Operation::SetRole(id(4), Role::Learner)] {
        hosts.submit(1, Request::Operation(change)).expect("a majority runs");
    }
    hosts.run_seconds(5);

    assert_ne!(hosts.node(4).status().nodes[3].state, NodeState::Active);
    assert_eq!(hosts.serving(4), [1, 2, 3, 4]);
}

#[test]
fn spare_serves_only_with_the_data_and_a_leader() {
    let mut hosts = Hosts::three();
    hosts.launch(4, joining(4, 1, Role::Spare, None));
    hosts.starve(4);
    hosts.until_all_name(&[1, 2, 3, 4]);
    let leader = hosts.leader(1).expect("one is elected");
    hosts.cuts.extend([(leader, 4), (4, leader)]);
    hosts.until(|hosts| hosts.up().all(|host| !hosts.serving(host).contains(&4)));
}

#[test]
fn writes_and_an_election_do_not_interrupt_serving() {
    let mut hosts = Hosts::three();
    hosts.until_all_name(&[1, 2, 3]);
    let leader = hosts.leader(1).expect("one is elected");
    let follower = leader % 3 + 1;
    hosts.kill(leader);
    for step in 0..400 {
        if step < 200 {
            hosts.step()
        } else {
            assert!(hosts.add(follower, 1).is_some())
        }
        assert!(hosts.up().all(|host| hosts.serving(follower).contains(&host)));
    }
}
