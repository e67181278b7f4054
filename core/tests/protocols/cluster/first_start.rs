//! Each ordinary first start ends in one serving cluster.

use super::hosts::{Disk, Hosts, address, id, listed};
use quorate::ClusterId;
use quorate::cluster::{Operation, Problem, Stage};

const THREE: [u64; 3] = [1, 2, 3];
const FIVE: [u64; 5] = [1, 2, 3, 4, 5];

impl Hosts {
    fn launch_listed(&mut self, hosts: &[u64], list: &[u64]) {
        hosts.iter().for_each(|host| self.launch(*host, listed(*host, list)));
    }

    /// Runs until these hosts serve, and returns their common cluster.
    #[track_caller]
    fn until_one_serves(&mut self, all: &[u64]) -> ClusterId {
        self.until(|hosts| all.iter().all(|host| hosts.serves(*host)));
        let cluster = |host: &u64| self.node(*host).status().member.expect("it serves").0;
        assert!(all.iter().all(|host| cluster(host) == cluster(&all[0])));
        cluster(&all[0])
    }

    /// A founder on the first of five hosts, with a learner on the second.
    fn with_learner(stage: Stage) -> Self {
        let mut hosts = Self::default();
        hosts.bootstrap(1, 8, stage, &FIVE);
        hosts.launch_listed(&[2], &FIVE);
        hosts.run_seconds(10);
        assert_eq!(hosts.id(2), Some(2));
        assert_eq!(hosts.problems(2), [Problem::AwaitsList([3, 4, 5].map(address).into())]);
        hosts
    }
}

#[test]
fn init_on_each_host_makes_one_cluster() {
    // The last are copies of one directory.
    for clusters in [[7, 8, 9], [9, 8, 7], [8, 7, 9], [7, 7, 7]] {
        for pause in [0, 1, 3, 8] {
            let mut hosts = Hosts::default();
            for (host, cluster) in THREE.into_iter().zip(clusters) {
                hosts.bootstrap(host, cluster, Stage::Initialized, &THREE);
                hosts.run_seconds(pause);
            }

            hosts.until_one_serves(&THREE);
            assert_eq!(hosts.add(3, 1), Some(1));
        }
    }
}

#[test]
fn one_founder_stays_although_each_hears_other_rivals() {
    let mut hosts = Hosts::default();
    hosts.cuts = [(1, 3), (3, 1)].into();
    for (host, cluster) in [(1, 9), (2, 7), (3, 8)] {
        hosts.bootstrap(host, cluster, Stage::Initialized, &THREE);
    }

    assert_eq!(hosts.until_one_serves(&THREE), ClusterId::new(7));
}

#[test]
fn empty_founders_yield_to_a_restored_one() {
    let mut hosts = Hosts::default();
    hosts.bootstrap(1, 7, Stage::Initialized, &THREE);
    hosts.bootstrap(2, 8, Stage::Initialized, &THREE);
    hosts.bootstrap(3, 9, Stage::Restored, &THREE);

    assert_eq!(hosts.until_one_serves(&THREE), ClusterId::new(9));
}

#[test]
fn early_node_may_lose_its_disk() {
    for stage in [Stage::Initialized, Stage::Restored] {
        let mut hosts = Hosts::with_learner(stage);
        hosts.swap_disk(2, Disk::default());
        hosts.launch_listed(&[3, 4, 5], &FIVE);

        hosts.until_one_serves(&FIVE);
    }
}

#[test]
fn early_node_may_stay_away() {
    let mut hosts = Hosts::with_learner(Stage::Restored);
    hosts.kill(2);
    hosts.launch_listed(&[3, 4, 5], &FIVE);

    hosts.until_one_serves(&[1, 3, 4, 5]);
}

#[test]
fn learner_follows_a_founder_that_yields() {
    let mut hosts = Hosts::with_learner(Stage::Initialized);
    hosts.bootstrap(5, 7, Stage::Initialized, &FIVE);

    assert_eq!(hosts.until_one_serves(&[1, 2, 5]), ClusterId::new(7));
}

#[test]
fn learner_stays_with_a_silent_founder_and_leaves_an_emptied_one() {
    let mut hosts = Hosts::with_learner(Stage::Initialized);
    hosts.kill(1);
    hosts.launch_listed(&[3], &FIVE);
    hosts.run_seconds(30);
    assert_eq!(hosts.id(2), Some(2));
    assert!(hosts.problems(2).contains(&Problem::LostFounder));

    hosts.bootstrap(1, 9, Stage::Initialized, &FIVE);
    assert_eq!(hosts.until_one_serves(&THREE), ClusterId::new(9));
}

#[test]
fn learner_keeps_restored_data_and_reports_the_lost_founder() {
    let mut hosts = Hosts::with_learner(Stage::Restored);
    let disk = hosts.swap_disk(1, Disk::default());
    hosts.launch_listed(&[3], &FIVE);
    hosts.run_seconds(30);
    assert!(hosts.problems(2).contains(&Problem::LostFounder));

    hosts.swap_disk(1, disk);
    assert_eq!(hosts.until_one_serves(&THREE), ClusterId::new(8));
}

#[test]
fn listed_node_is_missed_until_it_has_joined_once() {
    let mut hosts = Hosts::default();
    hosts.bootstrap(1, 7, Stage::Initialized, &FIVE);
    hosts.launch_listed(&[2, 3, 4], &FIVE);
    hosts.until_one_serves(&[1, 2, 3, 4]);
    assert_eq!(hosts.node(2).status().unjoined, [address(5)]);

    hosts.launch_listed(&[5], &FIVE);
    hosts.until_one_serves(&FIVE);
    assert_eq!(hosts.operate(1, Operation::Remove(id(5))), Ok(()));
    hosts.relocate(4, 6);
    hosts.run_seconds(10);
    assert!(THREE.iter().all(|host| hosts.node(*host).status().unjoined.is_empty()));
}
