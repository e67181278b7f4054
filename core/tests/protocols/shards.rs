//! The assignment and its planner, against shards whose members follow one stage at a time.

use quorate::placement::shards::{
    Assignment, Command, Condition, Member, Observation, Refusal, Replacement, ReplicaCondition, Roster,
    Stage, Step, plan,
};
use quorate::{ClusterId, CommandIndex, EntryMeta, NodeId, Rng, State, Timestamp, codec};
use std::collections::BTreeSet;
use std::time::Duration;

const CLUSTER: ClusterId = ClusterId::new(7);
const RECOVERED: ClusterId = ClusterId::new(8);

fn name(host: usize) -> String {
    format!("m{host:04}")
}

fn with_space(spare_bytes: u64) -> Condition {
    Condition { spare_bytes, ..Condition::default() }
}

struct Site {
    assignment: Assignment,
    /// The true members of each shard.
    shards: Vec<Observation>,
    roster: Roster,
    /// These shards make no progress.
    stuck: BTreeSet<usize>,
    now: Timestamp,
    rng: Rng,
}

impl Site {
    /// Bootstraps the shards on the hosts 0 to 2.
    fn new(count: usize) -> Self {
        let empty = Observation { cluster: CLUSTER, last_id: NodeId::new(0), members: [].into() };
        let mut site = Self {
            assignment: Assignment::default(),
            shards: vec![empty; count],
            roster: Roster::default(),
            stuck: BTreeSet::new(),
            now: Timestamp::default(),
            rng: Rng::new(count as u64),
        };
        site.add(0..3);
        site.settle();
        site
    }

    fn apply(&mut self, command: Command) -> Result<(), Refusal> {
        self.assignment.apply(EntryMeta::new(CommandIndex::new(1), self.now), &command)
    }

    fn add(&mut self, hosts: impl IntoIterator<Item = usize>) {
        for host in hosts.into_iter().map(name) {
            self.roster.voters.insert(host.clone(), None);
            let command =
                Command::Register { host, count: self.shards.len(), condition: with_space(1 << 40) };
            self.apply(command).expect("the counts are equal");
        }
    }

    fn drain(&mut self, hosts: impl IntoIterator<Item = usize>) -> Result<(), Refusal> {
        self.apply(Command::Drain(hosts.into_iter().map(name).collect()))
    }

    fn begin_move(&mut self, from: usize, to: usize) {
        let step = Step::Move { shard: 0, from: Some(name(from)), to: name(to) };
        self.apply(Command::Step(self.assignment.epoch, step)).expect("the epoch is current");
    }

    /// Restores the only shard on host 0, and waits until its replica votes.
    fn restore(&mut self) {
        self.assignment = self.assignment.restored(&name(0), &[RECOVERED]);
        self.shards[0] = Observation { cluster: RECOVERED, last_id: NodeId::new(3), members: [].into() };
        self.advance(0);
        self.advance(0);
    }

    /// Proposes a cluster that host 0 has prepared for shard 0, while it hears these hosts.
    fn replace(&mut self, new: ClusterId, running: &[usize]) -> Result<(), Refusal> {
        let running = running.iter().copied().map(name).collect();
        self.apply(Command::Replace(0, Replacement { old: CLUSTER, new, host: name(0), running }))
    }

    fn report_replica(&mut self, host: usize, replica: ReplicaCondition) {
        let condition = Condition { replicas: [(0, replica)].into(), ..with_space(1 << 40) };
        self.apply(Command::Report(name(host), condition)).expect("it is registered");
    }

    /// Lets the members of a shard take one step, and reports them.
    fn advance(&mut self, number: usize) {
        let row = &self.assignment.shards[number];
        let Observation { members, last_id, .. } = &mut self.shards[number];
        members.retain(|id, _| row.members.get(id).is_none_or(|member| member.stage != Stage::Leaving));
        for member in members.values_mut() {
            member.stage = Stage::Voter;
        }

        for host in &row.hosts {
            if members.values().all(|member| member.host != *host) {
                *last_id = last_id.next();
                members.insert(*last_id, Member { host: host.clone(), stage: Stage::Joining });
            }
        }
        self.apply(Command::Observe(number, self.shards[number].clone())).expect("the shard exists");
    }

    /// Runs for a second. Returns true if the planner had a step.
    fn tick(&mut self) -> bool {
        self.now = self.now.after(Duration::from_secs(1));
        for number in 0..self.assignment.shards.len() {
            let can_advance = !self.stuck.contains(&number) && !self.assignment.shards[number].is_settled();
            if can_advance && self.rng.below(2) == 0 {
                self.advance(number);
            }
        }

        let Some(step) = plan(&self.assignment, &self.roster, self.now) else { return false };
        if let Step::Release(host) = &step {
            self.roster.voters.remove(host);
        }
        self.apply(Command::Step(self.assignment.epoch, step)).expect("the epoch is current");
        true
    }

    /// Runs until the planner has been idle for 40 s. Returns the number of moves.
    fn settle(&mut self) -> usize {
        let before = self.assignment.move_count;
        let has_settled = (0..1000).any(|_| !(0..40).any(|_| self.tick()));
        assert!(has_settled, "replicas bounce");
        (self.assignment.move_count - before) as usize
    }

    fn loads(&self) -> Vec<usize> {
        self.assignment.hosts.keys().map(|host| self.assignment.load(host)).collect()
    }

    fn leaderships(&self) -> Vec<usize> {
        let leaders = self.assignment.shards.iter().filter_map(|shard| shard.preferred_leader.as_ref());
        let count = |host| leaders.clone().filter(|leader| *leader == host).count();
        self.assignment.hosts.keys().map(count).collect()
    }

    fn stages(&self) -> Vec<(u64, Stage)> {
        self.assignment.shards[0].members.iter().map(|(id, member)| (id.get(), member.stage)).collect()
    }
}

#[test]
fn growth_to_nine_and_back_moves_the_minimum() {
    let mut site = Site::new(12);

    // The hosts start a second apart.
    for host in 3..9 {
        site.add([host]);
        site.tick();
    }
    assert_eq!((site.assignment.move_count, site.assignment.moves_left()), (0, 24));
    assert_eq!(site.settle(), 24);
    assert_eq!(site.loads(), [4; 9]);

    assert_eq!(site.drain(3..9), Ok(()));
    assert_eq!(site.settle(), 24);
    assert_eq!((site.loads(), site.leaderships()), (vec![12; 3], vec![4; 3]));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn loads_stay_within_one_through_joins_and_drains() {
    for count in [1, 5, 12, 24] {
        let mut site = Site::new(count);
        let mut moved = 0;
        let mut needed = 0;

        for new in 3..40 {
            let hosts = Vec::from_iter(site.roster.voters.keys().cloned());
            if hosts.len() == 3 || (hosts.len() < 15 && site.rng.below(5) < 3) {
                site.add([new]);
            } else {
                let drained = hosts[site.rng.below(hosts.len() as u64) as usize].clone();
                site.apply(Command::Drain([drained].into())).expect("three are left");
            }
            needed += site.assignment.moves_left();
            moved += site.settle();

            for counts in [site.loads(), site.leaderships()] {
                assert!(counts.iter().all(|one| counts.iter().all(|other| *one <= other + 1)), "{counts:?}");
            }
            assert!(site.assignment.shards.iter().all(|shard| shard.is_settled() && shard.hosts.len() == 3));
        }
        assert!(moved * 10 <= needed * 11, "{moved} moves instead of {needed}, with {count} shards");
    }
}

#[test]
fn silent_host_pauses_balancing_until_it_is_drained() {
    let mut site = Site::new(12);
    site.roster.voters.insert(name(0), Some(Duration::from_secs(86_400)));
    site.add([3]);
    assert_eq!(site.settle(), 0);

    assert_eq!(site.drain([0]), Ok(()));
    assert_eq!(site.settle(), 12);
    assert_eq!(site.loads(), [12; 3]);
}

#[test]
fn few_moves_run_at_a_time_and_stuck_ones_give_way() {
    for (hosts, at_a_time, in_all) in [(4, 2, 9), (6, 4, 12)] {
        let mut site = Site::new(12);
        site.stuck = (0..12).collect();
        site.add(3..hosts);
        for _ in 0..25 {
            site.tick();
        }

        assert_eq!(site.assignment.move_count, at_a_time);
        site.settle();
        assert_eq!(site.assignment.move_count, in_all);
    }
}

#[test]
fn move_to_a_disk_that_fills_is_followed_by_a_move_back() {
    let mut site = Site::new(4);
    site.add([3]);
    site.begin_move(0, 3);
    site.advance(0);
    site.stuck.insert(0);

    site.apply(Command::Report(name(3), with_space(0))).expect("it is registered");
    assert_eq!(site.settle(), 1);
    assert_eq!(site.stages(), [(1, Stage::Voter), (2, Stage::Voter), (3, Stage::Voter), (4, Stage::Leaving)]);
    assert_eq!(site.drain([0]), Err(Refusal::NoSpace(0)));
}

#[test]
fn drain_needs_the_space_for_all_its_shards_together() {
    let mut site = Site::new(4);
    site.add([3]);
    let replica_bytes = site.assignment.needed_bytes(0);

    site.apply(Command::Report(name(3), with_space(3 * replica_bytes))).expect("it is registered");
    assert_eq!(site.drain([0]), Err(Refusal::NoSpace(3)));
    site.apply(Command::Report(name(3), with_space(4 * replica_bytes))).expect("it is registered");
    assert_eq!(site.drain([0]), Ok(()));
}

#[test]
fn second_drain_counts_the_space_of_the_first() {
    let mut site = Site::new(2);
    site.add([3, 4]);
    let replica_bytes = site.assignment.needed_bytes(0);
    site.apply(Command::Report(name(4), with_space(replica_bytes))).expect("it is registered");

    assert_eq!(site.drain([0]), Ok(()));
    assert_eq!(site.drain([1]), Err(Refusal::NoSpace(1)));
}

#[test]
fn drain_passes_over_a_target_that_does_not_start() {
    let mut site = Site::new(1);
    site.add([3, 4]);
    site.stuck.insert(0);
    site.drain([0]).expect("four are left");
    for _ in 0..40 {
        site.tick();
    }

    site.stuck.clear();
    site.settle();
    assert_eq!((site.assignment.move_count, site.loads()), (2, vec![1, 1, 0, 1]));
}

#[test]
fn silent_hosts_are_released_first_once_the_roster_has_them() {
    let mut site = Site::new(1);
    site.add(3..6);
    site.drain(3..6).expect("three are left");
    let condition = Condition { id: NodeId::new(5), ..Condition::default() };
    site.apply(Command::Report(name(4), condition)).expect("it is registered");

    site.roster.voters.remove(&name(4));
    assert_eq!(plan(&site.assignment, &site.roster, site.now), Some(Step::Release(name(5))));
    site.roster.last_id = NodeId::new(5);
    assert_eq!(plan(&site.assignment, &site.roster, site.now), Some(Step::Release(name(4))));
}

#[test]
fn source_leaves_after_the_target_votes() {
    let mut site = Site::new(1);
    site.begin_move(0, 3);
    let is_deletable = |site: &Site, id| site.assignment.shards[0].has_removed(CLUSTER, NodeId::new(id));
    assert!(!is_deletable(&site, 4), "the shard may have given this ID already");

    site.advance(0);
    assert_eq!(site.stages()[0], (1, Stage::Voter));
    site.advance(0);
    assert_eq!(site.stages()[0], (1, Stage::Leaving));
    assert!(!is_deletable(&site, 1));

    site.advance(0);
    assert!(is_deletable(&site, 1));
}

#[test]
fn shard_relies_on_each_host_whose_member_may_vote() {
    let mut site = Site::new(1);
    let relied_on = |site: &Site, has_kept_data| {
        Vec::from_iter((0..5).filter(|at| site.assignment.shards[0].relies_on(&name(*at), has_kept_data)))
    };

    site.begin_move(0, 3);
    assert_eq!(relied_on(&site, false), [0, 1, 2]);
    site.advance(0);
    assert_eq!(relied_on(&site, true), [0, 1, 2]);
    assert_eq!(relied_on(&site, false), [0, 1, 2, 3]);
    site.advance(0);
    assert_eq!(relied_on(&site, true), [1, 2, 3]);
    assert_eq!(relied_on(&site, false), [0, 1, 2, 3]);
    site.advance(0);
    assert_eq!(relied_on(&site, false), [1, 2, 3]);
}

#[test]
fn move_back_with_late_observations_keeps_three_voters() {
    let mut site = Site::new(1);
    let late = Command::Observe(0, site.shards[0].clone());
    site.begin_move(0, 3);
    site.advance(0);
    site.advance(0);

    // The removal of member 1 is on its way, so member 4 has to stay.
    site.begin_move(3, 0);
    site.apply(late.clone()).expect("the shard exists");
    assert_eq!(site.stages(), [(1, Stage::Leaving), (2, Stage::Voter), (3, Stage::Voter), (4, Stage::Voter)]);

    site.advance(0);
    site.apply(late).expect("the shard exists");
    assert_eq!(site.stages(), [(2, Stage::Voter), (3, Stage::Voter), (4, Stage::Voter), (5, Stage::Joining)]);
}

#[test]
fn no_observation_replaces_the_cluster_of_a_shard() {
    let Site { mut assignment, shards, .. } = Site::new(1);
    let shard = &mut assignment.shards[0];
    let before = shard.clone();

    shard.observe(&Observation { cluster: RECOVERED, ..shards[0].clone() });
    shard.observe(&Observation { cluster: RECOVERED, members: [].into(), ..shards[0].clone() });
    assert_eq!(*shard, before);
}

#[test]
fn shard_is_not_replaced_while_another_host_runs_with_its_data() {
    let mut site = Site::new(1);
    site.add([3]);
    assert_eq!(site.replace(RECOVERED, &[0, 2]), Err(Refusal::NotLost(0, name(2))));
    assert_eq!(site.replace(RECOVERED, &[0, 4]), Err(Refusal::NotLost(0, name(4))));

    // A recovered assignment may have missed a move.
    site.report_replica(3, ReplicaCondition::default());
    assert_eq!(site.replace(RECOVERED, &[0, 3]), Err(Refusal::NotLost(0, name(3))));

    site.report_replica(1, ReplicaCondition { is_lost: true, ..ReplicaCondition::default() });
    assert_eq!(site.replace(RECOVERED, &[0, 1]), Ok(()));

    let shard = &site.assignment.shards[0];
    assert_eq!((shard.cluster, &shard.superseded[..]), (Some(RECOVERED), &[CLUSTER][..]));
    assert!(!shard.has_removed(CLUSTER, NodeId::new(1)));
}

#[test]
fn shard_is_not_replaced_while_a_third_host_hears_its_replica() {
    let mut site = Site::new(1);
    site.add([3]);
    let condition = Condition { running: [name(2)].into(), ..with_space(1 << 40) };
    site.apply(Command::Report(name(3), condition)).expect("it is registered");

    assert_eq!(site.replace(RECOVERED, &[0, 3]), Err(Refusal::NotLost(0, name(2))));
    // The report of a silent host may be old.
    assert_eq!(site.replace(RECOVERED, &[0]), Ok(()));
}

#[test]
fn second_recovery_of_one_loss_is_refused() {
    let mut site = Site::new(1);
    assert_eq!(site.replace(RECOVERED, &[]), Ok(()));
    assert_eq!(site.replace(ClusterId::new(9), &[]), Err(Refusal::Outdated));

    // A withdrawal that arrives too late changes nothing.
    assert_eq!(site.apply(Command::Withdraw(0, RECOVERED)), Ok(()));
    assert_eq!(site.assignment.shards[0].superseded, [CLUSTER]);
}

#[test]
fn withdrawn_recovery_is_refused_in_a_later_outage() {
    let mut site = Site::new(1);
    assert_eq!(site.apply(Command::Withdraw(0, RECOVERED)), Ok(()));
    assert_eq!(site.replace(RECOVERED, &[]), Err(Refusal::Outdated));
}

#[test]
fn host_expects_replicas_until_restored_shards_have_three() {
    let mut site = Site::new(1);
    site.restore();
    site.add(1..4);
    let expecting =
        |site: &Site| Vec::from_iter((0..4).filter(|at| site.assignment.may_get_replica(&name(*at))));

    assert_eq!(expecting(&site), [1, 2, 3]);
    assert_eq!(site.settle(), 2);
    assert_eq!(expecting(&site), []);
}

/// Seed 1798972000024 of `shards` found this with a full disk.
#[test]
fn restored_shard_drops_no_voter_before_it_has_three_others() {
    let mut site = Site::new(1);
    site.restore();
    site.add(1..4);
    site.begin_move(0, 1);

    for _ in 0..40 {
        site.tick();
        let stages = site.stages();
        let count = |stage| stages.iter().filter(|(_, other)| *other == stage).count();
        assert!(count(Stage::Leaving) == 0 || count(Stage::Voter) == 3, "{stages:?}");
    }
    assert!(site.assignment.shards[0].is_settled());
    assert_eq!(site.stages().len(), 3);
}

#[test]
fn shards_are_placed_once_the_first_hosts_agree_on_their_number() {
    let mut site = Site::new(3);
    site.assignment = Assignment::default();
    let mistake = Command::Register { host: name(0), count: 4, condition: with_space(0) };
    site.apply(mistake).expect("it is the first");
    site.add([1, 2]);

    assert!(!site.tick());
    assert_eq!(site.assignment.check_count(3), Ok(()));
    assert_eq!(site.assignment.check_count(4), Err(Refusal::OtherCount { cluster: 3, host: 4 }));

    site.add([0]);
    site.tick();
    assert_eq!(site.loads(), [3; 3]);
}

#[test]
fn refused_commands_change_nothing() {
    let mut site = Site::new(2);
    site.add([3]);
    let before = site.assignment.clone();
    let register = |count| Command::Register { host: name(9), count, condition: with_space(0) };
    let late_placement = Command::Step(3, Step::Place(vec![(0..3).map(name).collect()]));

    assert_eq!(site.apply(register(3)), Err(Refusal::OtherCount { cluster: 2, host: 3 }));
    assert_eq!(site.apply(register(65)), Err(Refusal::InvalidCount(65)));
    assert_eq!(site.apply(late_placement), Err(Refusal::Outdated));
    assert_eq!(site.drain([0, 1]), Err(Refusal::TooFewHosts(2)));
    assert_eq!(site.drain([9]), Err(Refusal::UnknownHost(name(9))));
    assert_eq!(site.assignment, before);
}

#[test]
fn commands_and_state_have_these_bytes() {
    let member = Member { host: "a".into(), stage: Stage::Voter };
    let id = NodeId::new(4);
    let observation = Observation { cluster: CLUSTER, last_id: id, members: [(id, member)].into() };
    let commands = [
        Command::Register { host: "a".into(), count: 1, condition: with_space(5) },
        Command::Observe(0, observation.clone()),
        Command::Drain(["a".into()].into()),
        Command::Step(6, Step::Move { shard: 0, from: None, to: "b".into() }),
        Command::Replace(
            0,
            Replacement { old: CLUSTER, new: RECOVERED, host: "a".into(), running: [].into() },
        ),
        Command::Withdraw(0, RECOVERED),
    ];
    let expected = b"\0\x01a\x01\0\x05\0\0\x02\0\x07\x04\x01\x04\x01a\x01\x03\x01\x01a\x04\x06\x01\0\0\x01b\
        \x05\0\x07\x08\x01a\0\x06\0\x08";
    assert_eq!(codec::encode_checked(&commands).expect("they are valid"), expected);

    let mut assignment = Site::new(1).assignment.restored("a", &[RECOVERED]);
    assignment.shards[0].observe(&Observation { cluster: RECOVERED, ..observation });
    let expected = b"\0\0\x01\x01a\x01\0\0\0\0\0\x01\x01\x08\x01\x01a\0\x01\x04\x01a\x01\0\x04\x01\x07\0\0";
    assert_eq!(codec::encode_checked(&assignment).expect("it is valid"), expected);
}
