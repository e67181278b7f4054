//! Nodes that share one list, as the pods of a set do.

use super::hosts::{Disk, Hosts, id, joining, listed};
use quorate::cluster::{Config, Operation, Problem, Rejection, Role, Stop};

const THREE: [u64; 3] = [1, 2, 3];
const FOUR: [u64; 4] = [1, 2, 3, 4];
const FIVE: [u64; 5] = [1, 2, 3, 4, 5];

impl Hosts {
    /// Starts hosts with a list, one after the other.
    fn roll(&mut self, hosts: &[u64], list: &[u64]) {
        for &host in hosts {
            self.launch(host, listed(host, list));
            self.run_seconds(2);
        }
    }

    /// Four hosts with one list, of which the last was removed.
    fn after_removal() -> Self {
        let mut hosts = Self::founders(&FOUR, |config| config);
        hosts.remove_host(4);
        hosts
    }

    fn remove_host(&mut self, host: u64) {
        let member = self.id(host).expect("it has joined");
        self.operate(1, Operation::Remove(id(member))).expect("it is a member");
        self.await_rejection(host);
    }

    #[track_caller]
    fn await_rejection(&mut self, host: u64) {
        self.app(host).stops.clear();
        self.until(|hosts| hosts.has_stopped(host, &Stop::Rejected(Rejection::Removed)));
    }
}

#[test]
fn new_nodes_join_while_the_members_have_the_old_list() {
    let mut hosts = Hosts::default();
    hosts.init(1, 7);
    assert_eq!(hosts.add(1, 5), Some(5));

    hosts.roll(&[2, 3], &THREE);
    hosts.settle(1, &THREE);
    hosts.roll(&[4, 5], &FIVE);
    hosts.settle(1, &FIVE);
    assert_eq!(hosts.add(5, 1), Some(6));
}

#[test]
fn new_node_waits_for_the_other_listed_nodes_or_a_voter_with_its_list() {
    let mut hosts = Hosts::three();
    hosts.roll(&[4], &FIVE);
    hosts.run_seconds(3);
    assert_eq!(hosts.problems(4), [Problem::AwaitsNodes(vec![id(5)])]);

    hosts.roll(&[3], &FIVE);
    hosts.settle(1, &FOUR);
}

#[test]
fn listed_node_joins_in_its_own_role() {
    let mut hosts = Hosts::three();
    hosts.launch(4, Config { listed_role: Role::Learner, ..listed(4, &FOUR) });
    hosts.settle(4, &THREE);
}

#[test]
fn emptied_node_does_not_grow_a_stranger_at_a_listed_address() {
    let mut hosts = Hosts::three();
    hosts.kill(1);
    hosts.init(2, 7);
    hosts.swap_disk(3, Disk::default());
    hosts.run_seconds(10);
    assert_eq!((hosts.id(3), hosts.node(2).status().nodes.len()), (None, 1));
}

#[test]
fn emptied_node_does_not_grow_a_restored_copy_while_the_original_answers() {
    let mut hosts = Hosts::three();
    hosts.init(1, 7);
    hosts.roll(&[1], &THREE);
    hosts.swap_disk(3, Disk::default());
    hosts.run_seconds(10);
    assert_eq!((hosts.id(3), hosts.node(1).status().nodes.len()), (None, 1));
}

#[test]
fn listed_nodes_bootstrap_nothing_beside_a_restored_node_that_they_do_not_list() {
    let mut hosts = Hosts::default();
    hosts.init(4, 7);
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.run_seconds(10);

    hosts.roll(&THREE, &THREE);
    hosts.run_seconds(5);
    assert_eq!(THREE.map(|host| hosts.id(host)), [None; 3]);
}

#[test]
fn removed_node_stays_out_while_any_voter_has_always_listed_it() {
    for shortened in [&[][..], &[1, 2], &[1, 3], &[2, 3]] {
        let mut hosts = Hosts::after_removal();
        hosts.roll(shortened, &THREE);
        // The voter with the old list may have led so far.
        for host in THREE {
            hosts.kill(host);
            hosts.run_seconds(2);
            hosts.relaunch(host);
        }

        hosts.relaunch(4);
        hosts.await_rejection(4);
        hosts.swap_disk(4, Disk::default());
        hosts.await_rejection(4);
    }
}

#[test]
fn delisted_node_returns_with_an_empty_directory() {
    let mut hosts = Hosts::after_removal();
    hosts.roll(&THREE, &THREE);
    hosts.swap_disk(4, Disk::default());
    hosts.settle(1, &[1, 2, 3, 5]);
}

#[test]
fn delisted_node_with_data_returns_once_a_voter_lists_it_again() {
    let mut hosts = Hosts::after_removal();
    hosts.roll(&THREE, &THREE);
    hosts.relaunch(4);
    hosts.await_rejection(4);

    // The request of the rejected process expires.
    hosts.run_seconds(2);
    let old_copy = hosts.disk(4);
    hosts.roll(&[3, 4], &FOUR);
    hosts.settle(1, &[1, 2, 3, 5]);

    // The second removal holds, also against the directory of the first.
    hosts.remove_host(4);
    hosts.swap_disk(4, old_copy);
    hosts.await_rejection(4);
}
