//! The tasks of `quorate-embassy` on simulated boards.

#[path = "../../../tests/common/mod.rs"]
mod common;
mod flash;
mod register;
mod updates;

use embassy_futures::block_on;
use embassy_futures::select::{Either, select};
use embassy_time::Timer;
use quorate::lock_service::{Command, Name, SessionId, Ttl, Wait};
use quorate::{Application, Bounded, EntryMeta, Index, Timestamp, codec};
use quorate_air::{Chip, Cluster, Conditions, Ledger, Nor, World, crowd, faults, figures};
use quorate_embassy::radio::Serial;
use quorate_embassy::{CommandError, DutyCycle, Error, FlashError, Lock, Locks, Membership, Phy, Radio};
use quorate_radio::{Config, JoinRefusal, Key, Memory, MessageKind, Request, Response};
use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

fn started<A: Bounded, const NODES: usize, const CHANGES: bool>() -> (Cluster<A, NODES, CHANGES>, usize) {
    let mut cluster = Cluster::new(Conditions::default(), 1, |_| {});
    cluster.boot_all();
    let (leader, _) = cluster.wait_for_leader().expect("a leader");
    (cluster, leader)
}

fn count<const NODES: usize, const CHANGES: bool>(
    cluster: &mut Cluster<Ledger, NODES, CHANGES>,
    at: usize,
) -> Result<u32, CommandError> {
    cluster.call(at, async |handle| handle.command((1, 0)).await).expect("a command ends").0
}

fn lone_client() -> quorate_radio::Client<'static, Ledger> {
    let config = Config::new(common::CLUSTER.get(), 20, 1);
    quorate_radio::Client::new(&config, 1, Phy::IEEE_802_15_4, &[1]).expect("the settings are valid")
}

/// The frame of a request from board 31 to a founder.
fn request_frame(at: usize, packet: &[u8]) -> Vec<u8> {
    let mut link = common::link(31, 1);
    common::enqueue_at(&mut link, 0, at as u64 + 1, MessageKind::Request, packet);
    common::transmit_all(&mut link, 127).0.remove(0)
}

/// From now on, an attacker sends this frame, with pauses between the copies.
fn repeat(world: &mut World, frame: Vec<u8>, pause_millis: u64) {
    let mut antenna = world.antenna(World::INTERFERENCE);
    world.power_off(World::INTERFERENCE);
    world.spawn(World::INTERFERENCE, async move {
        loop {
            let _ = antenna.send(&frame).await;
            Timer::after_millis(pause_millis).await;
        }
    });
}

#[test]
fn invariants_hold_under_faults() {
    for seed in [0, 3, 6, 9, 12, 15] {
        assert_eq!(faults::run::<4>(0.2, seed).violation, None, "seed {seed}");
    }
}

#[test]
fn invariants_hold_in_a_crowd_under_attack() {
    for (loss, seed) in [(0.0, 0), (0.0, 1)] {
        assert_eq!(crowd::run(loss, seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn fifty_busy_clients_do_not_delay_an_election() {
    let took = crowd::fail_over(50, 0.0, 0).expect("a leader");
    assert!(took < 2 * SECOND, "{took:?}");
}

#[test]
fn client_that_lacks_the_new_key_is_not_told_of_a_busy_leader() {
    let keys = |config: &mut Config| *config = config.clone().with_keys([2; 32], Some([1; 32]));
    let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, keys);
    let client = cluster.add(20, None);
    let config = &mut cluster.boards[client].config;
    config.key = config.second_key.take();
    cluster.boot_all();
    assert_eq!(count(&mut cluster, client), Err(CommandError::TimedOut));
}

#[test]
fn forged_headers_do_not_keep_a_client_off_the_channel() {
    let mut forger = common::link(1, 1);
    (2..10).for_each(|to| assert!(common::enqueue(&mut forger, to, &[0])));
    let frame = common::transmit_all(&mut forger, 127).0.remove(0);
    let mut client = lone_client();
    client.request(common::instant(0), Request::Command((1, 0)));
    client.poll(common::instant(0));
    assert!((0..100).map(|step| common::instant(step * 5_000)).any(|now| {
        client.receive(now, &mut frame.clone());
        client.link().transmit(now, 127).is_some()
    }));
}

#[test]
fn client_that_shares_the_log_waits_for_its_next_turn() {
    for (entries_of_others, may_go_on) in [(0, true), (1, false)] {
        let (mut client, mut leader, mut now) = (lone_client(), common::link(1, 1), common::instant(0));
        client.request(now, Request::Command((1, 0)));
        let index = 6 + entries_of_others;
        for (since, response) in [(5, None), (index, Some(Response::Applied(Index::new(index), 1_u32)))] {
            client.poll(now);
            now = client.link().deadline().expect("a request");
            let sent = client.link().transmit(now, 127).expect("it is due");
            let (.., request) = common::receive(&mut leader, sent.frame()).expect("a request");
            sent.sent(now);
            // The ID has one byte, and the number of the call five.
            let mut packet = request[..6].to_vec();
            common::put_number(&mut packet, since);
            response.iter().for_each(|response| codec::encode(response, &mut packet).expect("it fits"));
            common::enqueue_at(&mut leader, 0, 20, MessageKind::Reply, &packet);
            client.receive(now, &mut common::transmit_all(&mut leader, 127).0[0]);
        }
        assert!(client.take_response().is_some());
        client.request(now, Request::Command((1, 0)));
        client.poll(now);
        assert_eq!(client.link().deadline().is_some(), may_go_on);
    }
}

#[test]
fn run_repeats() {
    let run = || format!("{:?}", faults::run::<4>(0.3, 1));
    assert_eq!(run(), run());
}

#[test]
fn command_with_seven_voters_takes_less_than_ten_milliseconds_of_air() {
    let airtime = figures::measure::<7>(0.0, None, 1).expect("a leader").command_airtime;
    assert!(airtime < Duration::from_millis(10), "{airtime:?}");
}

#[test]
fn idle_follower_listens_for_less_than_two_percent_of_the_time() {
    for loss in [0.0, 0.2] {
        let receiver = |seed| {
            let figures =
                figures::measure::<3>(loss, Some(Duration::from_millis(400)), seed).expect("a leader");
            assert!(figures.failover < 10 * SECOND, "{figures:?}");
            figures.receiver
        };
        // A single run can be lucky.
        let mean = (1..=20).map(receiver).sum::<Duration>() / 20;
        assert!(mean < SECOND / 50, "{mean:?} at a loss of {loss}");
    }
}

#[test]
fn founder_that_meets_the_others_only_while_one_sleeps_takes_part() {
    let figures = figures::measure::<3>(0.2, Some(Duration::from_millis(400)), 129).expect("a leader");
    assert!(figures.failover < 10 * SECOND, "{figures:?}");
}

#[test]
fn flash_lasts_ten_years_with_a_timer_or_a_lock() {
    assert!(figures::years(64 * 1024, figures::wear_with_timer(240)) > 10.0);
    assert!(figures::years(256 * 1024, figures::wear_with_lock(90, 60, true)) > 10.0);
}

#[test]
fn timer_ends_on_time_across_a_change_of_leader() {
    let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, |config| {
        config.sleep_interval = Some(SECOND / 5)
    });
    let timer = Rc::new(Cell::new(None));
    let observed = timer.clone();
    cluster.on_change = Rc::new(move |_, ledger: &Ledger| observed.set(ledger.timer));
    cluster.boot_all();
    let (leader, _) = cluster.wait_for_leader().expect("a leader");
    cluster.call(leader, async |handle| handle.command((1, 100)).await);
    cluster.world.run_for(90 * SECOND);
    cluster.power_off(leader);
    let rest = cluster.world.run_until(100 * SECOND, || timer.get().is_none()).expect("it ends");
    assert!((10 * SECOND..15 * SECOND).contains(&rest), "{rest:?}");
}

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
    cluster.world.run_for(3 * SECOND);
    cluster.erase(new);
    cluster.boot(new);
    cluster.world.run_for(2 * SECOND);
    assert_eq!(cluster.boards[new].error.get(), Some(Error::DataLost));
    let newer = cluster.add(5, Some(Membership::Replaces(4)));
    cluster.boot(newer);
    cluster.world.run_for(3 * SECOND);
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
    cluster.world.run_for(4 * SECOND);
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
        cluster.world.run_for(10 * SECOND);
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
        cluster.world.run_for(3 * SECOND);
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
    cluster.world.run_for(3 * SECOND);
    for (id, membership, reason) in [
        (9, Membership::Learner, "full"),
        (10, Membership::Replaces(3), "full"),
        (7, Membership::Replaces(1), "greater ID"),
        (1 << 32, Membership::Replaces(1), "32 bits"),
        (u32::MAX.into(), Membership::Replaces(1), "32 bits"),
        (13, Membership::Founder(&[1, 13, 1 << 32]), "32 bits"),
        (11, Membership::Founder(&[1, 2, 3]), "not among"),
        (12, Membership::Founder(&[1, 2, 3, 12]), "one more"),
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
fn old_copy_is_noticed_after_many_boots_alone() {
    for seed in 0..20 {
        let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), seed, |_| {});
        cluster.boot_all();
        cluster.wait_for_leader().expect("a leader");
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

#[test]
fn founder_may_be_erased_before_the_cluster_begins() {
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
fn erased_client_gets_no_reply_of_its_former_self() {
    let (mut cluster, _) = started::<Ledger, 3, false>();
    let client = cluster.add(31, None);
    cluster.boot(client);
    assert_eq!(count(&mut cluster, client), Ok(1));
    cluster.erase(client);
    cluster.boot(client);
    assert_ne!(count(&mut cluster, client), Ok(1));
}

#[test]
fn erased_board_repeats_no_nonce() {
    let mut cluster =
        Cluster::<Ledger, 3>::new(Conditions::default(), 1, |config| config.key = Some(Key::new([7; 32])));
    let [first, second] = [(); 2].map(|()| {
        cluster.erase(0);
        cluster.boot(0);
        let air = cluster.world.air.clone();
        air.borrow_mut().last_frame.clear();
        cluster.world.run_until(SECOND, || !air.borrow().last_frame.is_empty()).expect("a claim");
        // Kind, cluster, sender, receiver, incarnation and counter.
        codec::decode::<(u8, [u64; 5])>(&mut air.borrow().last_frame.as_slice()).expect("a header").1
    });
    assert!(first[3] == second[3] && first[4].abs_diff(second[4]) > 1 << 32, "{first:?} {second:?}");
}

#[test]
fn boards_whose_seed_is_their_id_draw_different_numbers() {
    let draws = (1..=64).flat_map(|id| (1..=64).map(move |boot| Config::new(7, id, id).rng(boot).next()));
    assert_eq!(draws.collect::<BTreeSet<_>>().len(), 64 * 64);
}

#[test]
fn busy_tasks_take_turns_and_let_the_board_sleep() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    for _ in 0..3 {
        cluster.spawn(leader, async |handle| {
            loop {
                let _ = handle.command((1, 0)).await;
                select(handle.command((1, 0)), Timer::after_millis(15)).await;
            }
        });
    }
    cluster.world.run_for(SECOND);
    let (_, took) =
        cluster.call(leader, async |handle| handle.command((1, 0)).await).expect("its turn comes");
    assert!(took < SECOND / 4, "{took:?}");
}

#[test]
fn cancelled_acquires_leave_places_for_others() {
    let (mut cluster, leader) = started::<Locks, 3, false>();
    let acquire = async |handle: &quorate_embassy::Handle<Locks>| {
        let lock = Lock::new(handle, "pump", 60 * SECOND);
        let tries = async {
            for _ in 0..12 {
                select(lock.acquire(), Timer::after_millis(2)).await;
                Timer::after_millis(200).await;
            }
            drop(lock.acquire().await);
        };
        select(lock.run(), tries).await;
    };
    assert!(cluster.call(leader, acquire).is_some_and(|((), took)| took < 4 * SECOND));
}

#[test]
fn guard_is_lost_once_the_cluster_has_ended_its_session() {
    let (mut cluster, leader) = started::<Locks, 3, false>();
    let hold = async |handle: &quorate_embassy::Handle<Locks>| {
        let lock = Lock::new(handle, "pump", 60 * SECOND);
        let holding = async {
            let guard = lock.acquire().await;
            let _ = handle.command(Command::Close { session: SessionId::new(guard.token().get() - 1) }).await;
            guard.lost().await;
        };
        select(holding, lock.run()).await;
    };
    assert!(cluster.call(leader, hold).is_some_and(|((), took)| took < 25 * SECOND));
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

#[test]
fn busy_channel_is_counted_and_commands_time_out() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    cluster.world.set_jammed(leader, true);
    assert_eq!(count(&mut cluster, leader), Err(CommandError::TimedOut));
    assert!(cluster.status(leader).expect("it runs").link.channel_busy > 10);
    cluster.world.set_jammed(leader, false);
    assert!(count(&mut cluster, leader).is_ok());
}

#[test]
fn cancelled_command_does_not_answer_the_next() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    let client = cluster.add(31, None);
    cluster.boot(client);
    cluster.world.run_for(SECOND);
    for (at, millis) in (1..30).flat_map(|millis| [(leader, millis), (client, millis)]) {
        let (second, _) = cluster
            .call(at, async move |handle| {
                select(handle.command((1, 0)), Timer::after_millis(millis)).await;
                handle.command((1, 0)).await
            })
            .expect("it ends");
        assert_eq!(count(&mut cluster, at), second.map(|count| count + 1), "after {millis} ms");
    }
}

#[test]
fn guard_is_lost_before_another_board_gets_the_lock() {
    let (mut cluster, _) = started::<Locks, 3, false>();
    let is_held = Rc::new(Cell::new(false));
    let (holding, observed) = (is_held.clone(), is_held.clone());
    cluster.spawn(0, async move |handle| {
        let lock = Lock::new(handle, "pump", 2 * SECOND);
        select(lock.run(), async {
            let guard = lock.acquire().await;
            holding.set(guard.is_held());
            guard.lost().await;
            holding.set(guard.is_held());
        })
        .await;
    });
    cluster.world.run_for(10 * SECOND);
    assert!(is_held.get(), "the lease renews itself");
    cluster.world.set_partition(0, 1);
    let second = cluster.call(1, async move |handle| {
        let lock = Lock::new(handle, "pump", 2 * SECOND);
        let Either::Second(guard) = select(lock.run(), lock.acquire()).await;
        guard.is_held() && !observed.get()
    });
    assert!(second.is_some_and(|(is_alone, _)| is_alone));
}

#[test]
fn cluster_works_within_a_duty_cycle_of_one_percent() {
    let limit = DutyCycle { permille: 10, period: 60 * SECOND };
    let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, |config| config.duty_cycle = limit);
    cluster.boot_all();
    let (leader, _) = cluster.wait_for_leader().expect("a leader");
    cluster.world.run_for(120 * SECOND);
    assert_eq!(count(&mut cluster, leader), Ok(1));
    let status = cluster.status(leader).expect("it runs");
    assert!(
        status.raft.term.get() == 1 && status.link.airtime_micros < cluster.world.now().as_micros() / 100
    );
}

#[test]
fn answers_to_a_recorded_hello_leave_airtime_for_entries() {
    let limit = DutyCycle { permille: 10, period: 60 * SECOND };
    let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, |config| config.duty_cycle = limit);
    cluster.boot_all();
    let (leader, _) = cluster.wait_for_leader().expect("a leader");
    repeat(&mut cluster.world, request_frame(leader, &[31, 1, 0]), 20);
    cluster.world.run_for(20 * SECOND);
    (1..=5).for_each(|number| assert_eq!(count(&mut cluster, leader), Ok(number)));
    assert_eq!(cluster.status(leader).expect("it runs").raft.term.get(), 1);
}

#[test]
fn invalid_command_uses_its_call_up() {
    let (mut cluster, leader) = started::<Ledger, 3, false>();
    // The second packet stands for the first, as later firmware decodes it.
    for packet in [&[31, 1, 0, 1, 0][..], &[31, 1, 0, 1, 0, 1, 0]] {
        cluster.world.air.borrow_mut().recording = Some(Vec::new());
        repeat(&mut cluster.world, request_frame(leader, packet), 100);
        cluster.world.run_for(SECOND);
        let frames = cluster.world.air.borrow_mut().recording.take().expect("it was set");
        let (.., response) = frames
            .iter()
            .rev()
            .find_map(|frame| common::receive(&mut common::link(31, 1), frame))
            .expect("a response");
        assert_eq!(codec::decode_exact(&response[3..]), Ok(Response::<u32>::Failed(CommandError::Invalid)));
    }
    assert_eq!(count(&mut cluster, leader), Ok(1));
}

#[test]
fn forged_headers_do_not_mute_a_client() {
    for pause_millis in [100, 12] {
        let (mut cluster, _) = started::<Ledger, 3, false>();
        let client = cluster.add(31, None);
        cluster.boot(client);
        // It announces the replies of 64 receivers.
        let mut header = vec![0x05];
        [7, 1, u64::MAX, 1, 1].into_iter().for_each(|number| common::put_number(&mut header, number));
        repeat(&mut cluster.world, header, pause_millis);
        (1..=10).for_each(|number| assert_eq!(count(&mut cluster, client), Ok(number)));
    }
}

#[test]
fn only_replies_of_its_own_cluster_tell_a_client_that_the_leader_is_busy() {
    for (id, error) in [(7, CommandError::Busy), (8, CommandError::TimedOut)] {
        let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, |_| {});
        let client = cluster.add(31, None);
        cluster.boot(client);
        repeat(&mut cluster.world, vec![0x21, id, 1, 32, 1, 1], 100);
        assert_eq!(count(&mut cluster, client), Err(error));
    }
}

#[test]
fn voters_commit_on_a_network_that_is_far_slower_than_its_phy() {
    const DELAY: Duration = Duration::from_millis(350);
    let founders = Membership::Founder(&[1, 2, 3]);
    let mut memories = [1, 2, 3].map(|id| {
        let config = Config::new(7, id, id);
        (Memory::<Ledger, 3, false, 2048>::new(&config, Phy::UDP, founders, common::instant(0)), config)
    });
    let mut members = memories.each_mut().map(|(memory, config)| {
        memory.start(config, founders, Chip(Rc::new(Nor::new(8, 1).into())), 0..8 * 4096).expect("it starts")
    });
    let mut frames = VecDeque::<(_, Vec<u8>)>::new();
    for now in (0..35_000_000).step_by(2_000).map(common::instant) {
        for (_, frame) in frames.drain(..frames.partition_point(|(arrival, _)| *arrival <= now)) {
            members.iter_mut().for_each(|member| member.receive(now, &mut frame.clone()));
        }
        if now == common::instant(30_000_000) {
            members[0].request(now, Request::Command((1, 0)));
        }
        for member in &mut members {
            while member.poll(now).expect("it runs") {}
            if let Some(transmission) = member.link().transmit(now, 127) {
                frames.push_back((now.after(DELAY), transmission.frame().to_vec()));
                transmission.sent(now);
            }
        }
    }
    assert!(matches!(members[0].take_response(), Some(Response::Applied(_, 1))));
}

#[test]
fn sleeping_relay_stays_awake_for_the_response() {
    let mut cluster = Cluster::<Ledger, 3>::new(Conditions::default(), 1, |config| {
        config.sleep_interval = Some(SECOND / 5)
    });
    let client = cluster.add(31, None);
    cluster.boot_all();
    let (leader, _) = cluster.wait_for_leader().expect("a leader");
    cluster.world.set_cut(client, leader, true);
    cluster.world.set_cut(leader, client, true);
    cluster.world.run_for(5 * SECOND);
    // The first request has to meet a follower that listens.
    assert!((0..20).any(|_| count(&mut cluster, client).is_ok()));
    assert!((0..20).all(|_| count(&mut cluster, client).is_ok()));
}

#[test]
#[cfg_attr(quorate_narrow, ignore = "it reaches the bounds with indexes of 64 bits")]
fn full_lock_table_stays_within_its_bounds() {
    let (mut table, mut index) = (Locks::default(), u64::MAX / 2);
    let mut apply = |command: Command<16>| {
        index += 1;
        assert!(codec::encoded_bytes(&command) <= Locks::COMMAND_BYTES);
        let reply =
            table.apply(EntryMeta::new(Index::new(index), Timestamp::from_micros(u64::MAX / 2)), &command);
        while table.next_notification().is_some() {}
        assert!(codec::encoded_bytes(&reply) <= Locks::REPLY_BYTES);
        SessionId::new(index)
    };
    for session in [0, 1, 2, 3, 4, 5, 6, 7]
        .map(|client| apply(Command::Open { client: u64::MAX - client, ttl: Ttl::MAX }))
    {
        for name in 0..4 {
            apply(Command::Acquire {
                session,
                name: Name::new([name; 16]).expect("it fits"),
                wait: Wait::AtMost(Duration::MAX),
            });
        }
    }
    let mut bytes = codec::ByteCounter(0);
    table.write_snapshot(&mut bytes).expect("it is counted");
    assert!((Locks::STATE_BYTES * 8 / 10..=Locks::STATE_BYTES).contains(&bytes.0), "{}", bytes.0);
}

#[test]
fn requests_and_responses_have_golden_bytes() {
    let upgrade =
        (Request::<u8>::FinishUpgrade, [Response::<u8>::Upgraded, Response::Failed(CommandError::Outdated)]);
    assert_eq!(codec::decode_exact(&[4, 4, 3, 5]), Ok(upgrade));
    let join = Request::Join { replaces: Some(quorate::NodeId::new(3)), firmware: 2 };
    let requests = [Request::Command(9_u8), Request::LastNotification, Request::IsNew, join];
    assert_eq!(codec::decode_exact(&[0, 9, 1, 2, 3, 1, 3, 2]), Ok(requests));
    let (index, invalid) = (Index::new(5), Response::Failed(CommandError::Invalid));
    let responses = [
        Response::Applied(index, 9_u8),
        Response::LastNotification(index),
        Response::Joining(Err(JoinRefusal::NoRoom)),
        invalid,
    ];
    assert_eq!(codec::decode_exact(&[0, 5, 9, 1, 5, 2, 1, 2, 3, 1]), Ok(responses));
}

/// A line that receives what it sends.
struct Loop(VecDeque<u8>);

impl embedded_io_async::ErrorType for Loop {
    type Error = std::convert::Infallible;
}

impl embedded_io_async::Read for Loop {
    async fn read(&mut self, into: &mut [u8]) -> Result<usize, Self::Error> {
        Ok(std::io::Read::read(&mut self.0, into).expect("it is in memory"))
    }
}

impl embedded_io_async::Write for Loop {
    async fn write(&mut self, bytes: &[u8]) -> Result<usize, Self::Error> {
        self.0.extend(bytes);
        Ok(bytes.len())
    }

    async fn flush(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }
}

#[test]
fn serial_line_finds_frames_after_noise() {
    fn holds(mut noise: Vec<u8>, mut frame: Vec<u8>) -> bool {
        frame.truncate(126);
        frame.push(0);
        noise.extend([1; 300]);
        let (mut line, mut buffer) = (Serial::new(Loop(noise.into()), Phy::UART_115_200), [0; 127]);
        block_on(line.send(&frame)).expect("it fits");
        std::iter::from_fn(|| block_on(line.receive(&mut buffer)).ok().map(|len| buffer[..len].to_vec()))
            .last()
            == Some(frame)
    }
    quickcheck::quickcheck(holds as fn(Vec<u8>, Vec<u8>) -> bool);
}
