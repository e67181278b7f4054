//! Nodes that share one list, as the pods of a set do.

use super::hosts::{Hosts, address, joining, listed};
use quorate::cluster::{Config, Problem, Role};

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
fn listed_node_joins_in_its_own_role() {
    let mut hosts = Hosts::three();
    hosts.launch(4, Config { role: Role::Learner, ..listed(4, &FOUR) });
    hosts.settle(4, &THREE);
}

#[test]
fn empty_node_waits_and_names_two_clusters_that_serve() {
    let mut hosts = Hosts::three();
    hosts.init(4, 7);
    hosts.run_seconds(1);

    // The wrong cluster answers first.
    hosts.cuts = THREE.map(|host| (host, 5)).into();
    hosts.launch(5, listed(5, &FIVE));
    hosts.run_seconds(1);
    hosts.cuts.clear();
    hosts.run_seconds(10);
    assert_eq!(
        hosts.problems(5),
        [Problem::SeveralClusters { best: address(1), rivals: vec![address(4)], is_doubtful: true }]
    );

    hosts.kill(4);
    hosts.settle(5, &FOUR);
}

#[test]
fn empty_nodes_do_not_join_a_cluster_that_only_calls_them() {
    let mut hosts = Hosts::default();
    hosts.init(4, 7);
    hosts.launch(4, joining(4, 1, Role::Voter, None));
    hosts.run_seconds(10);

    hosts.roll(&THREE, &THREE);
    hosts.run_seconds(5);
    assert_eq!(THREE.map(|host| hosts.id(host)), [None; 3]);
}
