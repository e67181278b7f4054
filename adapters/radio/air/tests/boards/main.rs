//! The tasks of `quorate-embassy` on simulated boards.

#[path = "../../../tests/common/mod.rs"]
mod common;
mod flash;
mod locks;
mod membership;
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
