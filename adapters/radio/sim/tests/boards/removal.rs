//! Boards add and remove members, and a removed board stops.

use super::spares::{begin_to_replace, is_refused_for_no_member, join, members};
use super::*;

type Boards<const NODES: usize> = Cluster<Ledger, NODES, true>;

fn remove<const NODES: usize>(cluster: &mut Boards<NODES>, at: usize, id: u64) -> Result<(), CommandError> {
    cluster.call(at, async move |board| board.remove_member(id).await).expect("it ends").0
}

fn add_voter<const NODES: usize>(cluster: &mut Boards<NODES>, id: u64) -> Result<(), CommandError> {
    cluster.call(0, async move |board| board.add_voter(id).await).expect("it ends").0
}

/// Boots a board, and returns the error with which it has stopped after some seconds.
fn error_after_boot<const NODES: usize>(
    cluster: &mut Boards<NODES>,
    at: usize,
    seconds: u32,
) -> Option<Error<quorate_radio_sim::NorError>> {
    cluster.boot(at);
    cluster.world.run_for(seconds * SECOND);
    cluster.boards[at].error.get()
}

#[test]
fn board_that_was_replaced_while_off_stops_in_each_boot() {
    let (mut cluster, _) = started::<Ledger, 4, true>();
    cluster.power_off(2);
    join(&mut cluster, 4, Membership::Replaces(3));
    assert_eq!(error_after_boot(&mut cluster, 2, 3), Some(Error::Removed));
    assert_eq!(count(&mut cluster, 2), Err(CommandError::Stopped));

    cluster.world.set_partition(2, 1);
    assert_eq!(error_after_boot(&mut cluster, 2, 1), Some(Error::Removed));
    assert_eq!(count(&mut cluster, 0), Ok(1));
}

#[test]
fn replaced_boards_stop_although_they_know_no_present_member() {
    let (mut cluster, _) = started::<Ledger, 4, true>();
    for (old, new) in [(3, 4), (4, 5), (2, 6), (1, 7)] {
        cluster.power_off(old - 1);
        cluster.world.run_for(2 * SECOND);
        join(&mut cluster, new, Membership::Replaces(old as u64));
    }

    for founder_or_spare in [2, 3] {
        assert_eq!(error_after_boot(&mut cluster, founder_or_spare, 12), Some(Error::Removed));
    }
}

#[test]
fn spare_that_was_removed_at_any_step_does_not_report_lost_data() {
    // The spare is switched off before it has a snapshot, or after it has joined.
    for pause in [Duration::ZERO, 2 * SECOND] {
        let (mut cluster, _) = started::<Ledger, 5, true>();
        let learner = join(&mut cluster, 4, Membership::Learner);
        cluster.power_off(learner);
        let spare = begin_to_replace(&mut cluster, 5, 4, 4);
        cluster.world.run_for(pause);
        cluster.power_off(spare);
        assert_eq!(remove(&mut cluster, 0, 5), Ok(()));
        cluster.world.run_for(2 * SECOND);

        for at in [spare, learner] {
            assert_eq!(error_after_boot(&mut cluster, at, 8), Some(Error::Removed), "{at} after {pause:?}");
        }
    }
}

#[test]
fn learner_becomes_a_voter_and_stays_one_after_a_reset() {
    let (mut cluster, _) = started::<Ledger, 5, true>();
    assert_eq!(add_voter(&mut cluster, 4), Err(CommandError::NoMember));
    let learner = join(&mut cluster, 4, Membership::Learner);
    cluster.power_off(learner);
    cluster.world.run_for(2 * SECOND);
    assert_eq!(add_voter(&mut cluster, 4), Err(CommandError::TooFewVoters));

    for _ in 0..2 {
        assert_eq!(error_after_boot(&mut cluster, learner, 2), None);
        assert_eq!(add_voter(&mut cluster, 4), Ok(()));
    }
    assert_eq!(error_after_boot(&mut cluster, learner, 2), None);
    assert_eq!(members(&mut cluster), (vec![1, 2, 3, 4], vec![]));
}

#[test]
fn client_removes_running_voters_down_to_the_last_one() {
    let (mut cluster, leader) = started::<Ledger, 4, true>();
    let client = cluster.add(31, None);
    cluster.boot(client);
    let [first, second, last] = [0, 1, 2].map(|step| (leader + step) % 3);

    for at in [first, first, second] {
        assert_eq!(remove(&mut cluster, client, at as u64 + 1), Ok(()));
        cluster.world.run_for(2 * SECOND);
        assert_eq!(cluster.boards[at].error.get(), Some(Error::Removed));
    }
    assert_eq!(remove(&mut cluster, client, last as u64 + 1), Err(CommandError::TooFewVoters));
    assert_eq!(remove(&mut cluster, client, 4), Err(CommandError::NoMember));
    assert_eq!(count(&mut cluster, client), Ok(1));
}

#[test]
fn removal_that_would_cost_the_majority_is_refused() {
    let (mut cluster, _) = started::<Ledger, 4, true>();
    cluster.power_off(2);
    cluster.world.run_for(3 * SECOND);
    let (leader, _) = cluster.wait_for_leader().expect("a leader");
    let follower = 2 - leader as u64;

    assert_eq!(remove(&mut cluster, leader, follower), Err(CommandError::TooFewVoters));
    assert_eq!(members(&mut cluster), (vec![1, 2, 3], vec![]));
}

#[test]
fn removal_waits_for_a_replacement_and_leaves_no_place_for_a_spare() {
    let (mut cluster, _) = started::<Ledger, 4, true>();
    cluster.power_off(2);
    let spare = begin_to_replace(&mut cluster, 4, 3, 3);
    cluster.power_off(spare);
    assert_eq!(remove(&mut cluster, 0, 2), Err(CommandError::Replacing));

    assert_eq!(error_after_boot(&mut cluster, spare, 6), None);
    assert_eq!(remove(&mut cluster, 0, 2), Ok(()));
    let late = join(&mut cluster, 5, Membership::Replaces(2));
    assert!(is_refused_for_no_member(&cluster, late));
    assert_eq!(members(&mut cluster), (vec![1, 4], vec![]));
}

#[test]
fn fixed_members_refuse_a_change() {
    let (mut cluster, _) = started::<Ledger, 3, false>();
    let (result, _) = cluster.call(0, async |board| board.remove_member(3).await).expect("it ends");
    assert_eq!(result, Err(CommandError::FixedMembers));
}

#[test]
fn jammed_request_removes_nobody_later() {
    let (mut cluster, leader) = started::<Ledger, 4, true>();
    let client = cluster.add(31, None);
    cluster.boot(client);
    assert_eq!(count(&mut cluster, client), Ok(1));

    // A request right after a response needs no hello.
    cluster.world.set_partition(client, 1);
    cluster.world.channel.borrow_mut().recording = Some(Vec::new());
    let follower = (leader as u64 + 1) % 3 + 1;
    assert_eq!(remove(&mut cluster, client, follower), Err(CommandError::TimedOut));
    cluster.power_off(client);

    let frames = cluster.world.channel.borrow_mut().recording.take().expect("it was set");
    let frame = frames.into_iter().find(|frame| frame[2] == 31).expect("a request");
    super::clients::repeat(&mut cluster.world, frame, 100);
    cluster.world.run_for(2 * SECOND);
    assert_eq!(members(&mut cluster), (vec![1, 2, 3], vec![]));
    assert!(cluster.status(leader).expect("it runs").link.dropped.expired > 0);
}
