//! Boards that lose their flash, join, and replace each other.

use super::*;

#[test]
fn erased_founder_stops_however_often_it_has_booted() {
    let (mut cluster, _) = started::<Ledger, 3, false>();
    cluster.erase(2);
    cluster.world.set_partition(2, 1);
    for _ in 0..12 {
        cluster.boot(2);
        cluster.world.run_for(SECOND / 2);
    }
    cluster.world.set_partition(2, 0);
    cluster.world.run_for(2 * SECOND);
    assert_eq!(cluster.boards[2].error.get(), Some(Error::DataLost));
    assert_eq!((count(&mut cluster, 2), count(&mut cluster, 0)), (Err(CommandError::Stopped), Ok(1)));
}

#[test]
fn old_copy_of_the_flash_does_not_vote() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    let follower = (leader + 1) % 3;
    let copy = cluster.boards[follower].flash.0.borrow().clone();
    assert_eq!(count(&mut cluster, follower), Ok(1));
    cluster.world.run_for(SECOND);
    *cluster.boards[follower].flash.0.borrow_mut() = copy;
    cluster.boot(follower);
    cluster.world.run_for(2 * SECOND);
    assert_eq!(cluster.boards[follower].error.get(), Some(Error::DataLost));
}

#[test]
fn old_copy_learns_of_its_rejection_after_it_has_challenged_the_leader() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    let follower = (leader + 1) % 3;
    cluster.world.run_for(SECOND);
    let copy = cluster.boards[follower].flash.0.borrow().clone();
    assert_eq!(count(&mut cluster, follower), Ok(1));
    cluster.world.run_for(SECOND);
    *cluster.boards[follower].flash.0.borrow_mut() = copy;
    cluster.boot(follower);
    assert!((0..2_000).any(|_| {
        cluster.world.run_for(SECOND / 2_000);
        cluster.status(follower).is_some_and(|status| status.raft.leader.is_some())
    }));
    let flash = cluster.boards[leader].flash.clone();
    let cells = flash.0.borrow().cells.clone();
    cluster.world.run_until(SECOND, || flash.0.borrow().cells != cells).expect("the rejection is stored");
    for (is_cut, error) in [(true, None), (false, Some(Error::DataLost))] {
        cluster.world.set_cut(leader, follower, is_cut);
        cluster.world.run_for(2 * SECOND);
        assert_eq!(cluster.boards[follower].error.get(), error);
    }
}

#[test]
fn replacement_votes_and_cannot_return_once_it_is_erased() {
    let (mut cluster, _) = started::<Ledger, 4, true>();
    cluster.power_off(2);
    let new = cluster.add(4, Some(Membership::Replaces(3)));
    cluster.boot(new);
    cluster.world.run_for(REPLACEMENT);
    cluster.erase(new);
    cluster.boot(new);
    cluster.world.run_for(2 * SECOND);
    assert_eq!(cluster.boards[new].error.get(), Some(Error::DataLost));
    let newer = cluster.add(5, Some(Membership::Replaces(4)));
    cluster.boot(newer);
    cluster.world.run_for(REPLACEMENT);
    cluster.power_off(0);
    assert_eq!(count(&mut cluster, newer), Ok(1));
}

#[test]
fn erased_replacement_is_refused_by_a_leader_that_has_never_met_it() {
    let (mut cluster, _) = started::<Ledger, 6, true>();
    cluster.world.run_for(SECOND);
    [0, 4].into_iter().for_each(|at| cluster.power_off(at));
    let new = cluster.add(6, Some(Membership::Replaces(5)));
    cluster.boot(new);
    cluster.world.run_for(REPLACEMENT + SECOND);
    cluster.erase(new);
    cluster.boot(0);
    for _ in 0..40 {
        cluster.world.run_for(SECOND);
        let (leader @ 1.., _) = cluster.wait_for_leader().expect("a leader") else { break };
        cluster.boot(leader);
    }
    // These remember it.
    (1..4).for_each(|at| cluster.world.set_cut(at, new, true));
    cluster.boot(new);
    cluster.world.run_for(2 * SECOND);
    assert_eq!(cluster.boards[new].error.get(), Some(Error::DataLost));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn replacement_votes_soon_among_seven_members_that_compete_for_a_lock() {
    let start = |cluster: &mut Cluster<Locks, 8, true>, at| {
        cluster.boot(at);
        cluster.spawn(at, async |handle| {
            let lock = Lock::new(handle, "pump", 5 * SECOND);
            let pump = async {
                loop {
                    let _guard = lock.acquire().await;
                    Timer::after_millis(300).await;
                }
            };
            select(lock.run(), pump).await;
        });
    };
    for seed in 0..6 {
        let conditions = Conditions { loss: 0.2, ..Conditions::default() };
        let mut cluster = Cluster::new(conditions, seed, |config| config.key = Some(Key::new([7; 32])));
        (0..7).for_each(|at| start(&mut cluster, at));
        cluster.world.run_for(10 * SECOND);
        cluster.power_off(6);
        let new = cluster.add(8, Some(Membership::Replaces(7)));
        start(&mut cluster, new);
        cluster.world.run_for(REPLACEMENT + 7 * SECOND);
        assert!(cluster.status(new).expect("it runs").is_voter, "seed {seed}");
    }
}

#[test]
fn former_member_that_was_forgotten_ends_its_claims() {
    let (mut cluster, _) = started::<Ledger, 4, true>();
    for old in [3, 4] {
        cluster.world.run_for(SECOND);
        cluster.power_off(old as usize - 1);
        let new = cluster.add(old + 1, Some(Membership::Replaces(old)));
        cluster.boot(new);
        cluster.world.run_for(REPLACEMENT);
    }
    cluster.boot(2);
    let [earlier, later] = [(); 2].map(|()| {
        cluster.world.run_for(3 * SECOND);
        cluster.status(0).expect("it runs").link.dropped.not_admitted
    });
    assert_eq!(earlier, later);
}

#[test]
fn learner_gets_the_state_and_does_not_vote() {
    let (mut cluster, _) = started::<Ledger, 5, true>();
    cluster.power_off(2);
    let learner = cluster.add(9, Some(Membership::Learner));
    cluster.boot(learner);
    cluster.world.run_for(3 * SECOND);
    assert_eq!(count(&mut cluster, learner), Ok(1));
    cluster.power_off(0);
    assert_eq!(count(&mut cluster, learner), Err(CommandError::TimedOut));
}

#[test]
fn board_that_cannot_join_says_why() {
    let (mut cluster, _) = started::<Ledger, 4, true>();
    cluster.power_off(2);
    let new = cluster.add(8, Some(Membership::Replaces(3)));
    cluster.boot(new);
    cluster.world.run_for(REPLACEMENT);
    for (id, membership, reason) in [
        (9, Membership::Learner, "full"),
        (10, Membership::Replaces(3), "no member"),
        (7, Membership::Replaces(3), "greater ID"),
        (1 << 32, Membership::Replaces(1), "32 bits"),
        (u32::MAX.into(), Membership::Replaces(1), "32 bits"),
        (13, Membership::Founder(&[1, 13, 1 << 32]), "32 bits"),
        (11, Membership::Founder(&[1, 2, 3]), "not among"),
        (12, Membership::Founder(&[1, 2, 3, 12]), "one more"),
        (14, Membership::Founder(&[1, 1, 14]), "each founder once"),
    ] {
        let at = cluster.add(id, Some(membership));
        cluster.boot(at);
        cluster.world.run_for(2 * SECOND);
        let error = cluster.boards[at].error.get();
        assert!(
            matches!(error, Some(Error::InvalidConfig(text)) if text.contains(reason)),
            "{id}: {error:?}"
        );
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn old_copy_is_noticed_after_many_boots_alone() {
    for seed in 0..20 {
        let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), seed, |_| {});
        cluster.boot_all();
        cluster.wait_for_leader().expect("a leader");

        // A board that is still new keeps its incarnation, and no peer can tell a copy of the same one.
        cluster.world.run_for(SECOND);
        let copy = cluster.boards[0].flash.0.borrow().clone();
        cluster.boot(0);
        cluster.world.run_for(3 * SECOND);
        (0..3).for_each(|at| cluster.power_off(at));
        *cluster.boards[0].flash.0.borrow_mut() = copy;
        for at in [0; 12].into_iter().chain([1]) {
            cluster.boot(at);
            cluster.world.run_for(SECOND);
        }
        assert_eq!(cluster.boards[0].error.get(), Some(Error::DataLost), "seed {seed}");
    }
}

/// Each founder needs an answer from all the others, and their claims share one channel.
#[test]
fn seven_founders_do_not_delay_each_other_with_needless_claims() {
    let time_to_first_leader = |seed| {
        let conditions = Conditions { loss: 0.2, ..Conditions::default() };
        let mut cluster = Cluster::<Ledger, 7>::new(conditions, seed, |_| {});
        cluster.boot_all();
        cluster.wait_for_leader().expect("a leader").1
    };

    let mean = (0..20).map(time_to_first_leader).sum::<Duration>() / 20;
    assert!(mean < 2 * SECOND, "{mean:?}");
}

#[test]
fn founder_may_be_erased_before_the_bootstrap() {
    let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, |_| {});
    for at in [0, 1, 1, 1] {
        cluster.boot(at);
        cluster.world.run_for(SECOND);
    }
    cluster.erase(1);
    [1, 2].into_iter().for_each(|at| cluster.boot(at));
    cluster.world.run_for(3 * SECOND);
    cluster.power_off(2);
    assert_eq!(count(&mut cluster, 0), Ok(1));
}

#[test]
fn erased_board_repeats_no_nonce() {
    let mut cluster =
        Cluster::<Ledger, 3>::new(Conditions::default(), 1, |config| config.key = Some(Key::new([7; 32])));
    let [first, second] = [(); 2].map(|()| {
        cluster.erase(0);
        cluster.boot(0);
        let channel = cluster.world.channel.clone();
        channel.borrow_mut().last_frame.clear();
        cluster.world.run_until(SECOND, || !channel.borrow().last_frame.is_empty()).expect("a claim");
        // Kind, cluster, sender, receiver, incarnation and counter.
        codec::decode::<(u8, [u64; 5])>(&mut channel.borrow().last_frame.as_slice()).expect("a header").1
    });
    assert!(first[3] == second[3] && first[4].abs_diff(second[4]) > 1 << 32, "{first:?} {second:?}");
}

#[test]
fn flash_of_another_board_is_refused() {
    let (mut cluster, _) = started::<Ledger, 3, false>();
    let copy = cluster.boards[0].flash.0.borrow().clone();
    *cluster.boards[1].flash.0.borrow_mut() = copy;
    cluster.boot(1);
    cluster.world.run_for(SECOND);
    assert_eq!(cluster.boards[1].error.get(), Some(Error::Flash(FlashError::WrongNode)));
}

fn is_refused_for_a_running_voter(error: Option<Error<quorate_radio_sim::NorError>>) -> bool {
    matches!(error, Some(Error::InvalidConfig(why)) if why.contains("still runs"))
}

#[test]
fn spare_that_names_a_running_voter_is_refused_until_it_is_erased() {
    for step in 0..2 {
        let (mut cluster, leader) = started::<Ledger, 4, true>();
        let named = (leader + step) % 3;
        let spare = cluster.add(4, Some(Membership::Replaces(named as u64 + 1)));
        cluster.boot(spare);
        cluster.world.run_for(2 * SECOND);
        assert!(is_refused_for_a_running_voter(cluster.boards[spare].error.get()));

        // The watchdog resets the spare while the voter is silent.
        cluster.power_off(named);
        cluster.boot(spare);
        cluster.world.run_for(8 * SECOND);
        assert!(is_refused_for_a_running_voter(cluster.boards[spare].error.get()));
        cluster.boot(named);
        cluster.world.run_for(2 * SECOND);
        assert!(cluster.status(named).is_some_and(|status| status.is_voter));

        cluster.power_off(named);
        cluster.erase(spare);
        cluster.boot(spare);
        cluster.world.run_for(8 * SECOND);
        assert!(cluster.status(spare).is_some_and(|status| status.is_voter));
    }
}

#[test]
fn spare_that_names_a_running_voter_is_refused_without_a_majority() {
    for named in 0..3 {
        let (mut cluster, _) = started::<Ledger, 4, true>();
        cluster.power_off((named + 1) % 3);
        cluster.power_off((named + 2) % 3);
        cluster.world.run_for(5 * SECOND);

        let spare = cluster.add(4, Some(Membership::Replaces(named as u64 + 1)));
        cluster.boot(spare);
        cluster.world.run_for(2 * SECOND);
        assert!(is_refused_for_a_running_voter(cluster.boards[spare].error.get()));
    }
}

#[test]
fn spare_replaces_an_erased_voter_that_is_still_switched_on() {
    let (mut cluster, leader) = started::<Ledger, 4, true>();
    let old = (leader + 1) % 3;
    let spare = cluster.add(4, Some(Membership::Replaces(old as u64 + 1)));
    cluster.erase(old);

    // Only the spare hears the erased board, so nobody tells that board that it has lost data.
    cluster.world.set_partition(old, 1);
    cluster.world.set_partition(spare, 1);
    cluster.boot(old);
    cluster.boot(spare);
    cluster.world.run_for(2 * SECOND);
    assert_eq!(cluster.boards[spare].error.get(), None);

    cluster.world.set_partition(spare, 0);
    cluster.world.run_for(8 * SECOND);
    assert!(cluster.status(spare).is_some_and(|status| status.is_voter));
}

#[test]
fn spare_replaces_a_voter_that_was_switched_off_just_before() {
    let (mut cluster, leader) = started::<Ledger, 4, true>();
    cluster.world.run_for(SECOND);
    let old = (leader + 1) % 3;
    let spare = cluster.add(4, Some(Membership::Replaces(old as u64 + 1)));
    cluster.power_off(old);
    cluster.boot(spare);

    cluster.world.run_for(5 * SECOND);
    assert!(cluster.status(spare).is_some_and(|status| status.is_voter));
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn spare_joins_or_fails_whenever_the_old_voter_returns() {
    fn run<const NODES: usize>(absence: Duration) {
        let (mut cluster, leader) = started::<Ledger, NODES, true>();
        let old = (leader + 1) % 3;
        let spare = cluster.add(4, Some(Membership::Replaces(old as u64 + 1)));
        cluster.world.set_partition(old, 1);
        cluster.boot(spare);
        cluster.world.run_for(absence);
        cluster.world.set_partition(old, 0);
        cluster.world.run_for(8 * SECOND);

        let (members, _) = cluster.call(leader, async |board| board.members().await).expect("it ends");
        let ids = Vec::from_iter(members.expect("a leader").iter().map(|member| member.id));
        let is_refused = is_refused_for_a_running_voter(cluster.boards[spare].error.get());
        assert_eq!(ids.contains(&(old as u64 + 1)), is_refused, "{ids:?} after {absence:?}");
        assert_eq!(cluster.status(spare).is_some_and(|status| status.is_voter), !is_refused, "{absence:?}");
    }

    for millis in (2_000..3_600).step_by(40) {
        run::<4>(Duration::from_millis(millis));
        run::<5>(Duration::from_millis(millis));
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn spare_becomes_a_voter_among_followers_that_sleep() {
    let let_sleep = |config: &mut Config| config.sleep_interval = Some(Duration::from_millis(400));
    for seed in 0..30 {
        let mut cluster = Cluster::<Ledger, 4, true>::new(Conditions::default(), seed, let_sleep);
        cluster.boot_all();
        let (leader, _) = cluster.wait_for_leader().expect("a leader");
        cluster.world.run_for(5 * SECOND);

        let old = (leader + 1) % 3;
        cluster.power_off(old);
        let spare = cluster.add(4, Some(Membership::Replaces(old as u64 + 1)));
        cluster.boot(spare);
        cluster.world.run_for(60 * cluster.timeouts().heartbeat());
        assert!(cluster.status(spare).is_some_and(|status| status.is_voter), "seed {seed}");
    }
}
