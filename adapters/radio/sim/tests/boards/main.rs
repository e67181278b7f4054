//! The tasks of `quorate-embassy` on simulated boards.

mod backoff;
mod bridge;
mod clients;
mod contact;
mod encoding;
mod expiry;
mod flash;
mod locks;
mod lora;
mod lora_chip;
mod membership;
mod outputs;
mod reads;
mod register;
mod removal;
mod spares;
mod timers;
mod torn_boots;
mod unequal;
mod updates;

use embassy_futures::block_on;
use embassy_futures::select::{Either, select};
use embassy_time::Timer;
use embedded_storage::nor_flash::ReadNorFlash;
use quorate::lock_service::{Command, Name, SessionId, Ttl, Wait};
use quorate::paxos::Update;
use quorate::{Application, Bounded, EntryMeta, Index, Timestamp, codec};
use quorate_embassy::radio::Serial;
use quorate_embassy::{CommandError, DutyCycle, Error, FlashError, Lock, Locks, Membership, Phy, Radio};
use quorate_radio::{
    BoardLink, Config, JoinRefusal, Key, Memory, MessageKind, RegisterMemory, Request, Response,
};
use quorate_radio_sim::{Chip, Cluster, Conditions, Entropy, Ledger, Nor, World};
use quorate_support::radio;
use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// The leader waits 2.5 s for the old voter, and then has 3 s for the replacement.
const REPLACEMENT: Duration = Duration::from_millis(5_500);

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
fn voters_commit_on_a_network_that_is_far_slower_than_its_phy() {
    const DELAY: Duration = Duration::from_millis(350);
    let founders = Membership::Founder(&[1, 2, 3]);
    let mut memories = [1, 2, 3].map(|id| {
        let config = Config::new(7, id).insecure();
        (
            Memory::<Ledger, 3, false, 2048>::new(
                &config,
                Phy::UDP,
                &mut Entropy::new(id),
                founders,
                radio::instant(0),
            ),
            config,
        )
    });
    let mut members = memories.each_mut().map(|(memory, config)| {
        memory.start(config, founders, Chip(Rc::new(Nor::new(8, 1).into())), 0..8 * 4096).expect("it starts")
    });
    let mut frames = VecDeque::<(_, Vec<u8>)>::new();
    for now in (0..35_000_000).step_by(2_000).map(radio::instant) {
        for (_, frame) in frames.drain(..frames.partition_point(|(arrival, _)| *arrival <= now)) {
            members.iter_mut().for_each(|member| member.receive(now, &mut frame.clone()));
        }
        if now == radio::instant(30_000_000) {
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
fn board_without_a_key_is_refused_before_it_writes() {
    let founders = [1, 2, 3];
    let rng = &mut Entropy::new(1);
    let now = radio::instant(0);
    let membership = Membership::Founder(&founders);
    let mut only_second_key = Config::new(7, 1);
    only_second_key.second_key = Some(Key::new([7; 32]));

    for config in [Config::new(7, 1), only_second_key] {
        let flash = Chip(Rc::new(Nor::new(8, 1).into()));
        let mut voter = Memory::<Ledger, 3, false, 2048>::new(&config, Phy::UDP, rng, membership, now);
        let mut register = RegisterMemory::<Update<u8>, 3>::new(&config, Phy::UDP, rng, &founders, now);

        let errors = [
            voter.start(&config, membership, flash.clone(), 0..8 * 4096).err().map(|error| error.to_string()),
            register.start(&config, &founders, flash.clone(), 0..8192).err().map(|error| error.to_string()),
            quorate_radio::Client::<Ledger>::new(&config, Phy::UDP, rng, &[2])
                .err()
                .map(|error| error.to_string()),
            BoardLink::new(config.link(1, Phy::UDP, rng), 1).err().map(|error| error.to_string()),
        ];
        for error in errors {
            assert!(error.as_ref().is_some_and(|error| error.contains("set a key")), "{error:?}");
        }
        let mut bytes = vec![0; 8 * 4096];
        flash.clone().read(0, &mut bytes).expect("it has power");
        assert!(bytes.iter().all(|byte| *byte == 0xFF));
    }
}
