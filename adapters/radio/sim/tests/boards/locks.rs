//! The lock of a board, and its table.

use super::*;
use embassy_futures::select::{Either3, select3};
use quorate::CommandIndex;
use quorate_embassy::{Client, Handle, LockError, NoWatchdog, Region, StateOrLock, Voter, WithLocks};
use quorate_radio_sim::{Firmware, Hardware, Outputs, Pins};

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
        let Either::Second(guard) = select(lock.run(), lock.acquire()).await else {
            panic!("the lease is refused")
        };
        guard.is_held() && !observed.get()
    });
    assert!(second.is_some_and(|(is_alone, _)| is_alone));
}

#[test]
fn full_lock_table_stays_within_its_bounds() {
    // An index has 32 bits in a narrow build.
    let (mut table, mut index) = (Locks::default(), Index::new(u64::MAX).get() / 2);
    let mut apply = |command: Command<16>| {
        index += 1;
        assert!(codec::encoded_bytes(&command) <= Locks::COMMAND_BYTES);
        let reply = table
            .apply(EntryMeta::new(CommandIndex::new(index), Timestamp::from_micros(u64::MAX / 2)), &command);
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
    assert!(bytes.0 <= Locks::STATE_BYTES, "{}", bytes.0);
    // Both builds have the same bound, which only indexes of 64 bits come near.
    assert!(cfg!(quorate_narrow) || bytes.0 >= Locks::STATE_BYTES * 8 / 10, "{}", bytes.0);
}

#[test]
fn lease_that_lora_cannot_keep_is_refused_and_the_shortest_one_is_kept() {
    let limit = DutyCycle { permille: 10, period: 3_600 * SECOND };
    let mut cluster = Cluster::<Locks, 3>::new(Conditions::lora(7), 1, |config| config.duty_cycle = limit);
    cluster.boot_all();
    let (leader, _) = cluster.wait_for_leader().expect("a leader");
    let holder = (leader + 1) % 3;

    let minute = async |handle: &Handle<Locks>| Lock::new(handle, "pump", 60 * SECOND).run().await;
    let (refusal, _) = cluster.call(holder, minute).expect("it is refused");
    let LockError::LeaseTooShort { shortest_seconds } = refusal else { panic!("{refusal}") };

    let lease = Duration::from_secs(shortest_seconds);
    let is_held = Rc::new(Cell::new(false));
    let holding = is_held.clone();
    cluster.spawn(holder, async move |handle| {
        let lock = Lock::new(handle, "pump", lease);
        let hold = async {
            let guard = lock.acquire().await;
            holding.set(true);
            guard.lost().await;
            holding.set(false);
        };
        select(lock.run(), hold).await;
    });
    cluster.world.run_for(20 * lease);
    cluster.power_off(leader);
    cluster.world.run_for(20 * lease);
    assert!(is_held.get());
}

type CountedPump = WithLocks<Ledger>;

/// Boards take turns at a pump, which runs on for a second, and count their turns in a state with timers.
fn pumps(guards_output: bool) -> Firmware {
    let program = async move |board: Hardware, pins: Pins| {
        let voter = Voter::<CountedPump, 3>::new();
        let lock = Lock::new(voter.handle(), "pump", 6 * SECOND);
        let lock = if guards_output { lock.with_output(pins.travel()) } else { lock };
        let pump = async {
            loop {
                let millis = pins.pressed().await % 12_000;
                let guard = lock.acquire().await;
                pins.set(true);
                select(guard.lost(), Timer::after_millis(millis)).await;
                pins.set(false);
                drop(guard);

                assert_ne!(voter.command_state((1, 1)).await, Err(CommandError::Invalid));
            }
        };

        match select3(voter.run(board, Membership::Founder(&[1, 2, 3]), |_| {}), lock.run(), pump).await {
            Either3::First(error) | Either3::Third(error) => error,
            Either3::Second(refusal) => panic!("{refusal}"),
        }
    };

    let outputs = Outputs::new(program, |pumps| pumps.iter().sum::<u32>() <= 1);
    let command = |rng: &mut quorate::Rng| StateOrLock::State((1, rng.below(3) as u16));
    Firmware::new(&Voter::<CountedPump, 3>::new(), Region::<0, 0x8000>, command, |_| true)
        .outputs(outputs.travel(SECOND).longest_fault(12 * SECOND))
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn lock_beside_a_state_keeps_outputs_apart_only_with_a_handover() {
    assert_eq!(pumps(true).check(0..2), Ok(()));

    let violation = pumps(false).check(0..20).expect_err("two pumps run");
    assert!(violation.message.contains("break the invariant"), "{violation}");
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn lock_beside_a_state_keeps_outputs_apart_for_more_seeds() {
    assert_eq!(pumps(true).check(2..10), Ok(()));
}

#[test]
fn board_with_a_slow_watchdog_never_gets_the_lock_of_an_output() {
    let (mut cluster, leader) = started::<Locks, 3, false>();
    let acquire = async |handle: &Handle<Locks>| {
        let lock = Lock::new(handle, "pump", 60 * SECOND).with_output(embassy_time::Duration::MIN);
        let refusal = lock.run().await;
        (refusal, select(lock.acquire(), Timer::after_secs(10)).await.is_first())
    };

    // The boards of a `Cluster` have no watchdog.
    let ((refusal, is_granted), _) = cluster.call(leader, acquire).expect("it ends");
    assert!(refusal.to_string().contains("watchdog_limit"), "{refusal}");
    assert!(!is_granted);
}

#[test]
fn lease_and_travel_of_more_than_a_day_are_refused() {
    let mut world = World::new(Conditions::default(), 1);
    let (radio, watchdog) = (world.antenna(0), world.watchdog(0, SECOND));
    let refusal = Rc::new(Cell::new(None));
    let reported = refusal.clone();
    world.spawn(0, async move {
        let config = Config::new(7, 9).insecure();
        let client = Client::<Locks>::new();
        let lock = Lock::new(client.handle(), "pump", 86_400 * SECOND);
        let lock = lock.with_output(embassy_time::Duration::from_secs(1));
        if let Either::Second(error) =
            select(client.run(&config, radio, Entropy::new(1), watchdog, &[1]), lock.run()).await
        {
            reported.set(Some(error));
        }
    });

    world.run_for(SECOND);
    assert_eq!(refusal.get(), Some(LockError::LeaseTooLong));
}

#[test]
fn boards_with_equal_generators_do_not_share_a_session() {
    let (mut cluster, _) = started::<Locks, 3, false>();
    let holders = Rc::new(Cell::new(0));

    for at in [3, 4] {
        let radio = cluster.world.antenna(at);
        let holders = holders.clone();
        cluster.world.spawn(at, async move {
            let config = Config::new(7, 30 + at as u64).insecure();
            let client = Client::<Locks>::new();
            let lock = Lock::new(client.handle(), "pump", 60 * SECOND);
            let hold = async {
                let guard = lock.acquire().await;
                holders.set(holders.get() + 1);
                guard.lost().await;
            };
            select3(client.run(&config, radio, Entropy::new(1), NoWatchdog, &[1, 2, 3]), lock.run(), hold)
                .await;
        });
        cluster.world.run_for(2 * SECOND);
    }

    assert_eq!(holders.get(), 1);
}
