//! A spare takes the place and the role of the member that it names.

use super::*;

type Boards<const NODES: usize> = Cluster<Ledger, NODES, true>;

/// The IDs of the voters and of the learners, as board 1 reads them.
pub(super) fn members<const NODES: usize>(cluster: &mut Boards<NODES>) -> (Vec<u64>, Vec<u64>) {
    let (members, _) = cluster.call(0, async |board| board.members().await).expect("it ends");
    let members = members.expect("a leader");
    let ids = |is_voter| {
        let mut ids = Vec::from_iter(members.iter().filter(|one| one.is_voter == is_voter).map(|one| one.id));
        ids.sort_unstable();
        ids
    };
    (ids(true), ids(false))
}

pub(super) fn join<const NODES: usize>(
    cluster: &mut Boards<NODES>,
    id: u64,
    membership: Membership<'static>,
) -> usize {
    let at = cluster.add(id, Some(membership));
    cluster.boot(at);
    cluster.world.run_for(REPLACEMENT);
    at
}

pub(super) fn is_refused_for_no_member<const NODES: usize>(cluster: &Boards<NODES>, at: usize) -> bool {
    matches!(cluster.boards[at].error.get(), Some(Error::InvalidConfig(why)) if why.contains("no member"))
}

/// Starts a spare for a member that is off, and stops the time once `entries` of its replacement are applied.
/// These are its question, the places, and up to five changes of members.
pub(super) fn begin_to_replace<const NODES: usize>(
    cluster: &mut Boards<NODES>,
    id: u64,
    old: u64,
    entries: u64,
) -> usize {
    let applied = |cluster: &Boards<NODES>| cluster.status(0).expect("it runs").raft.applied.get();
    cluster.wait_for_leader().expect("a leader");
    cluster.world.run_for(SECOND);
    let end = applied(cluster) + entries;

    let spare = cluster.add(id, Some(Membership::Replaces(old)));
    cluster.boot(spare);
    assert!((0..3_000).any(|_| {
        cluster.world.run_for(SECOND / 500);
        applied(cluster) >= end
    }));
    spare
}

/// Three voters, of which the third is off, and the learner 4, which is off too.
fn with_dead_voter_and_learner() -> Boards<5> {
    let (mut cluster, _) = started::<Ledger, 5, true>();
    let learner = join(&mut cluster, 4, Membership::Learner);
    cluster.power_off(learner);
    cluster.power_off(2);
    cluster
}

#[test]
fn spare_that_names_no_member_is_refused_until_it_names_one() {
    let (mut cluster, _) = started::<Ledger, 5, true>();
    cluster.power_off(2);
    let first = join(&mut cluster, 5, Membership::Replaces(3));
    cluster.power_off(first);

    let spare = cluster.add(6, None);
    for no_member in [3, 4] {
        cluster.boards[spare].membership = Some(Membership::Replaces(no_member));
        cluster.boot(spare);
        cluster.world.run_for(2 * SECOND);
        assert!(is_refused_for_no_member(&cluster, spare), "{no_member}");
    }
    assert_eq!(members(&mut cluster), (vec![1, 2, 5], vec![]));

    cluster.boards[spare].membership = Some(Membership::Replaces(5));
    cluster.boot(spare);
    cluster.world.run_for(REPLACEMENT);
    assert_eq!(members(&mut cluster), (vec![1, 2, 6], vec![]));
}

#[test]
fn spare_keeps_its_role_across_a_reset_at_any_step() {
    let voter = (1..=7).map(|entries| (3, entries, (vec![1, 2, 5], vec![4])));
    let learner = (1..=4).map(|entries| (4, entries, (vec![1, 2, 3], vec![5])));

    for (old, entries, expected) in voter.chain(learner) {
        let mut cluster = with_dead_voter_and_learner();
        let spare = begin_to_replace(&mut cluster, 5, old, entries);
        for at in [0, 1, spare] {
            cluster.boot(at);
        }

        cluster.world.run_for(REPLACEMENT + SECOND);
        assert_eq!(cluster.boards[spare].error.get(), None, "{old} after {entries} entries");
        assert_eq!(members(&mut cluster), expected, "{old} after {entries} entries");
    }
}

#[test]
fn second_spare_finishes_the_replacement_of_one_that_has_died() {
    // The first spare dies before it is a member, or before it votes.
    for (entries, named) in [(3, 3), (5, 4)] {
        let (mut cluster, _) = started::<Ledger, 4, true>();
        cluster.power_off(2);
        let first = begin_to_replace(&mut cluster, 4, 3, entries);
        cluster.power_off(first);
        cluster.world.run_for(SECOND);
        assert_eq!(members(&mut cluster).0, [1, 2]);

        join(&mut cluster, 5, Membership::Replaces(named));
        assert_eq!(members(&mut cluster), (vec![1, 2, 5], vec![]));
    }
}

#[test]
fn only_one_of_two_spares_takes_a_place() {
    let (mut cluster, _) = started::<Ledger, 5, true>();
    cluster.power_off(2);
    let spares = [4, 5].map(|id| cluster.add(id, Some(Membership::Replaces(3))));
    for spare in spares {
        cluster.boot(spare);
    }
    cluster.world.run_for(REPLACEMENT + SECOND);

    let (voters, learners) = members(&mut cluster);
    assert_eq!((voters.len(), learners.len()), (3, 0), "{voters:?} {learners:?}");
    assert_eq!(spares.iter().filter(|&&spare| cluster.boards[spare].error.get().is_some()).count(), 1);
}

#[test]
fn spare_of_a_learner_does_not_take_the_vote_of_a_later_one() {
    let mut cluster = with_dead_voter_and_learner();
    let learner = join(&mut cluster, 5, Membership::Replaces(4));
    let voter = begin_to_replace(&mut cluster, 6, 3, 3);
    cluster.power_off(voter);

    cluster.boot(learner);
    cluster.world.run_for(2 * SECOND);
    cluster.boot(voter);
    cluster.world.run_for(REPLACEMENT);
    assert_eq!(members(&mut cluster), (vec![1, 2, 6], vec![5]));
}

#[test]
fn spare_of_a_learner_is_refused_while_a_vote_is_vacant() {
    let mut cluster = with_dead_voter_and_learner();
    let voter = begin_to_replace(&mut cluster, 5, 3, 3);
    cluster.power_off(voter);

    let learner = join(&mut cluster, 6, Membership::Replaces(4));
    let error = cluster.boards[learner].error.get();
    assert!(matches!(error, Some(Error::InvalidConfig(why)) if why.contains("unfinished")), "{error:?}");

    for spare in [voter, learner] {
        cluster.boot(spare);
        cluster.world.run_for(REPLACEMENT);
    }
    assert_eq!(members(&mut cluster), (vec![1, 2, 5], vec![6]));
}

/// Lets more clients send a command than the cluster has sessions.
fn take_sessions<const NODES: usize>(cluster: &mut Boards<NODES>) {
    for id in 100..115 {
        let client = cluster.add(id, None);
        cluster.boot(client);
        assert!(count(cluster, client).is_ok());
        cluster.power_off(client);
    }
}

#[test]
fn vacant_place_outlasts_many_clients() {
    let mut cluster = with_dead_voter_and_learner();
    let spare = begin_to_replace(&mut cluster, 5, 3, 3);
    cluster.power_off(spare);
    take_sessions(&mut cluster);

    cluster.boot(spare);
    cluster.world.run_for(REPLACEMENT);
    assert_eq!(members(&mut cluster), (vec![1, 2, 5], vec![4]));
}

#[test]
fn spare_of_a_learner_stops_asking_after_each_boot() {
    let mut cluster = with_dead_voter_and_learner();
    let spare = join(&mut cluster, 5, Membership::Replaces(4));
    take_sessions(&mut cluster);
    cluster.boot(spare);
    cluster.world.run_for(5 * SECOND);

    let airtime = |cluster: &Boards<5>, at| cluster.status(at).expect("it runs").link.airtime_micros;
    let follower = (0..2).find(|&at| airtime(&cluster, at) < airtime(&cluster, 1 - at)).expect("one follows");
    let before = [spare, follower].map(|at| airtime(&cluster, at));
    cluster.world.run_for(5 * SECOND);
    let (of_spare, of_follower) =
        (airtime(&cluster, spare) - before[0], airtime(&cluster, follower) - before[1]);
    assert!(of_spare < of_follower * 3 / 2, "{of_spare} beside {of_follower}");
    assert_eq!(members(&mut cluster), (vec![1, 2, 3], vec![5]));
}
