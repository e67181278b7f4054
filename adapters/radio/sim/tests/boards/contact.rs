//! The states that a board shows, and when it shows none.

use super::*;
use quorate_embassy::NoContact;
use std::cell::RefCell;

#[test]
fn board_shows_nothing_after_a_reset_until_it_has_caught_up() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    let follower = (leader + 1) % 3;
    for number in 1..=60 {
        assert_eq!(count(&mut cluster, leader), Ok(number));
        if number == 20 {
            cluster.power_off(follower);
        }
    }
    let shown = Rc::new(RefCell::new(Vec::new()));
    let log = shown.clone();
    cluster.on_change = Rc::new(move |_, ledger: &Ledger| log.borrow_mut().push(ledger.count));

    cluster.world.set_partition(follower, 1);
    cluster.boot(follower);
    cluster.world.run_for(10 * SECOND);
    assert!(shown.borrow().is_empty());

    cluster.world.set_partition(follower, 0);
    cluster.world.run_for(3 * SECOND);
    assert_eq!(*shown.borrow(), [60]);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn minority_with_the_leader_loses_contact_in_time() {
    for step in 0..8 {
        let (mut cluster, leader) = started::<Ledger, 5, false>();
        cluster.world.run_for(2 * SECOND + step * SECOND / 5);
        assert!(cluster.boards.iter().all(|board| board.has_contact.get()));

        let minority = [leader, (leader + 1) % 5];
        for at in minority {
            cluster.world.set_partition(at, 1);
        }
        cluster.world.run_for(cluster.timeouts().contact());

        for (at, board) in cluster.boards.iter().enumerate() {
            assert_eq!(board.has_contact.get(), !minority.contains(&at), "board {at} in step {step}");
        }
    }
}

#[test]
fn followers_keep_contact_through_loss_and_a_change_of_leader() {
    for sleep_interval in [None, Some(SECOND / 2)] {
        let lossy = Conditions { loss: 0.2, ..Conditions::default() };
        let mut cluster =
            Cluster::<Ledger, 3>::new(lossy, 1, |config| config.sleep_interval = sleep_interval);
        cluster.boot_all();
        cluster.world.run_for(30 * SECOND);

        let (leader, _) = cluster.wait_for_leader().expect("a leader");
        cluster.power_off(leader);
        let in_contact = || cluster.boards.iter().filter(|board| board.has_contact.get()).count();
        assert_eq!(cluster.world.run_until(60 * SECOND, || in_contact() < 2), None);
    }
}

#[test]
fn board_without_a_state_says_why() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    let follower = (leader + 1) % 3;
    let mut reason_after_cut = |from, to| {
        cluster.world.set_cut(from, to, true);
        cluster.world.run_for(cluster.timeouts().contact());
        cluster.status(follower).expect("it runs").no_contact
    };

    assert_eq!(reason_after_cut(follower, (leader + 2) % 3), None);
    assert_eq!(reason_after_cut(follower, leader), Some(NoContact::Unanswered));
    assert_eq!(reason_after_cut(leader, follower), Some(NoContact::NoMajority));
}

#[test]
fn repeated_question_leaves_its_slot() {
    /// The kind of a frame is in the bits 5 to 3 of its first byte.
    const BEACON: u8 = 3;
    const CONTACT: u8 = 5;

    let (mut cluster, leader) = started::<Ledger, 3, false>();
    let follower = (leader + 1) % 3;
    cluster.world.run_for(2 * SECOND);
    cluster.world.set_cut(follower, leader, true);
    cluster.world.run_for(2 * SECOND);

    let channel = cluster.world.channel.clone();
    let mut wait_for = |kind, sender: usize| {
        channel.borrow_mut().last_frame.clear();
        let is_sent = || match channel.borrow().last_frame[..] {
            [flags, _cluster, from, ..] => flags >> 3 & 7 == kind && usize::from(from) == sender + 1,
            _ => false,
        };
        cluster.world.run_until(SECOND, is_sent).expect("it is sent")
    };
    let delays = [(); 8].map(|()| {
        wait_for(BEACON, leader);
        wait_for(CONTACT, follower).as_micros() / 100
    });

    // Two followers have two slots.
    assert!(std::collections::BTreeSet::from(delays).len() > 4, "{delays:?}");
}

#[test]
fn voter_that_stops_withdraws_its_state() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    assert_eq!(count(&mut cluster, leader), Ok(1));
    assert!(cluster.boards[leader].has_contact.get());

    cluster.boards[leader].flash.0.borrow_mut().power_cut_after = Some(0);
    assert_eq!(count(&mut cluster, leader), Err(CommandError::Stopped));
    assert!(!cluster.boards[leader].has_contact.get());
}

/// An attacker passes all frames on to one follower, but ever later. That follower never misses a heartbeat.
#[test]
fn follower_whose_frames_are_delayed_shows_no_old_state() {
    let founders = Membership::Founder(&[1, 2, 3]);
    let configs = [1, 2, 3].map(|id| Config::new(7, id).insecure());
    let timeout = configs[0].timeouts(Phy::UDP, 3).contact();
    let mut memories = configs.each_ref().map(|config| {
        let rng = &mut Entropy::new(config.id.get());
        (Memory::<Ledger, 3, false, 2048>::new(config, Phy::UDP, rng, founders, radio::instant(0)), config)
    });
    let mut members = memories.each_mut().map(|(memory, config)| {
        memory.start(config, founders, Nor::<4, 4096>::new(8, 1), 0..8 * 4096).expect("it starts")
    });

    let attack_at = radio::instant(2_000_000);
    let mut victim = 0;
    let mut inboxes: [VecDeque<(quorate::Instant, Vec<u8>)>; 3] = Default::default();
    // When the last frame that the victim has received was sent.
    let mut heard_at = radio::instant(0);
    for now in (0..20_000_000).step_by(2_000).map(radio::instant) {
        if now == attack_at {
            victim = members.iter().position(|member| !member.machine().accepts_calls()).expect("a follower");
            assert!(members[victim].state().is_some());
        }

        for (at, member) in members.iter_mut().enumerate() {
            let delay = if at == victim { now.since(attack_at) / 2 } else { Duration::ZERO };
            let due = inboxes[at].partition_point(|(sent_at, _)| sent_at.after(delay) <= now);
            for (sent_at, mut frame) in inboxes[at].drain(..due) {
                member.receive(now, &mut frame);
                if at == victim {
                    heard_at = sent_at;
                }
            }

            while member.poll(now).expect("it runs") {}
            if let Some(transmission) = member.link().transmit(now, 127) {
                for inbox in &mut inboxes {
                    inbox.push_back((now, transmission.frame().to_vec()));
                }
                transmission.sent(now);
            }
        }

        assert!(members[victim].state().is_none() || now.since(heard_at) < timeout, "at {now:?}");
    }
    assert!(members[victim].machine().status().leader.is_some());
}

/// Runs voters with a key on a channel without loss, and sends a command now and then. Returns how long it
/// has taken until a board lost its state.
fn time_until_a_state_is_lost<const NODES: usize>(
    seed: u64,
    sleep_interval: Option<Duration>,
    commands: u32,
    pause: Duration,
) -> Option<Duration> {
    let conditions = Conditions { processing: Duration::from_millis(3), ..Conditions::default() };
    let mut cluster = Cluster::<Ledger, NODES>::new(conditions, seed, |config| {
        config.key = Some(Key::new([7; 32]));
        config.sleep_interval = sleep_interval;
    });
    cluster.boot_all();
    cluster.world.run_for(2 * cluster.timeouts().contact());

    (0..commands).find_map(|number| {
        cluster.spawn(0, async |handle| assert!(handle.command((1, 0)).await.is_ok()));
        let has_lost_state = || cluster.boards.iter().any(|board| !board.has_contact.get());
        cluster.world.run_until(pause, has_lost_state).map(|took| number * pause + took)
    })
}

#[test]
fn slow_boards_keep_their_state_on_a_channel_without_loss() {
    for seed in 0..3 {
        assert_eq!(time_until_a_state_is_lost::<3>(seed, None, 2, 8 * SECOND), None, "seed {seed}");
        assert_eq!(time_until_a_state_is_lost::<5>(seed, None, 2, 8 * SECOND), None, "seed {seed}");
    }
}

#[test]
fn slow_boards_that_sleep_keep_their_state_on_a_channel_without_loss() {
    for seed in 0..3 {
        let sleep = Some(SECOND / 2);
        assert_eq!(time_until_a_state_is_lost::<5>(seed, sleep, 2, 60 * SECOND), None, "seed {seed}");
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn slow_boards_keep_their_state_for_an_idle_hour() {
    assert_eq!(time_until_a_state_is_lost::<3>(3, None, 1, 3_600 * SECOND), None);
    assert_eq!(time_until_a_state_is_lost::<5>(3, None, 1, 3_600 * SECOND), None);
}
