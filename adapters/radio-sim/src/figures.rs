//! Measures times, airtime, the share of a receiver and the wear of flash.

use crate::{Cluster, Conditions, Ledger};
use embassy_futures::select::select;
use embassy_time::Timer;
use quorate::Bounded;
use quorate::lock_service::{Command, SessionId};
use quorate_embassy::{Handle, Lock, Locks};
use std::time::Duration;

/// The figures of one run.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    /// From the first power-on to a leader that a majority follows.
    pub first_leader: Duration,
    /// From the first `acquire` of a client to its grant, in a running cluster.
    pub lock: Duration,
    /// The same for a follower.
    pub follower_lock: Duration,
    /// From the failure of the leader to a new one that a majority follows.
    pub failover: Duration,
    /// The airtime of all boards in an idle second.
    pub idle_airtime: Duration,
    /// The airtime that a command of the leader adds.
    pub command_airtime: Duration,
    /// The time in an idle second for which a follower's receiver is powered.
    pub receiver: Duration,
}

/// Measures `VOTERS` voters. Returns `None` if they do not get a leader or grant no lock.
#[must_use]
pub fn measure<const VOTERS: usize>(
    loss: f64,
    sleep_interval: Option<Duration>,
    seed: u64,
) -> Option<Figures> {
    const COMMANDS: u32 = 20;
    const IDLE_SECONDS: u32 = 20;
    let conditions = Conditions { loss, ..Conditions::default() };
    let mut cluster =
        Cluster::<Locks, VOTERS>::new(conditions, seed, |config| config.sleep_interval = sleep_interval);
    let client = cluster.add(31, None);
    cluster.boot_all();
    let (_, first_leader) = cluster.wait_for_leader()?;
    cluster.world.run_for(Duration::from_secs(4));

    let follower = (cluster.wait_for_leader()?.0 + 1) % VOTERS;
    let (airtime, powered) = (total_airtime(&cluster), cluster.world.channel.borrow().powered(follower));
    cluster.world.run_for(Duration::from_secs(IDLE_SECONDS.into()));
    let idle_airtime = (total_airtime(&cluster) - airtime) / IDLE_SECONDS;
    let receiver = (cluster.world.channel.borrow().powered(follower) - powered) / IDLE_SECONDS;

    let mut time_lock = |board, name| {
        let (_, took) = cluster.call(board, async move |handle| hold(handle, name, 60, async {}).await)?;
        let pause = Duration::from_millis(1_000 + cluster.world.rng.below(1_000));
        cluster.world.run_for(pause);
        Some(took)
    };
    let (lock, follower_lock) = (time_lock(client, "pump")?, time_lock(follower, "valve")?);

    let (leader, _) = cluster.wait_for_leader()?;
    let renew = async |handle: &Handle<Locks>, times| {
        for _ in 0..times {
            let _ = handle.command(Command::Renew { session: SessionId::new(3) }).await;
            Timer::after_millis(200).await;
        }
    };
    cluster.call(leader, async move |handle| renew(handle, 1).await)?;
    let airtime = total_airtime(&cluster);
    let (_, took) = cluster.call(leader, async move |handle| renew(handle, COMMANDS).await)?;
    let command_airtime = (total_airtime(&cluster) - airtime)
        .saturating_sub(idle_airtime.mul_f64(took.as_secs_f64()))
        / COMMANDS;

    let pause = Duration::from_millis(2_000 + cluster.world.rng.below(1_000));
    cluster.world.run_for(pause);
    let (leader, _) = cluster.wait_for_leader()?;
    cluster.power_off(leader);
    let (_, failover) = cluster.wait_for_leader()?;
    Some(Figures { first_leader, lock, follower_lock, failover, idle_airtime, command_airtime, receiver })
}

fn total_airtime<const VOTERS: usize>(cluster: &Cluster<Locks, VOTERS>) -> Duration {
    Duration::from_micros(cluster.world.channel.borrow().medium.counters().airtime_micros)
}

async fn hold(handle: &Handle<Locks>, name: &str, seconds: u64, work: impl Future<Output = ()>) {
    let lock = Lock::new(handle, name, Duration::from_secs(seconds));
    let holding = async {
        let guard = lock.acquire().await;
        assert!(select(work, guard.lost()).await.is_first(), "the lock is kept");
    };
    select(lock.run(), holding).await;
}

/// Bytes of flash that a voter erases in a minute, with a command each minute and a timer that never ends.
#[must_use]
pub fn wear_with_timer(minutes: u64) -> f64 {
    wear::<Ledger>(minutes, (1, 600), |_| {})
}

/// The same with a lock that is held all the time, and awaited by another board if `is_awaited`.
#[must_use]
pub fn wear_with_lock(minutes: u64, lease_seconds: u64, is_awaited: bool) -> f64 {
    wear::<Locks>(minutes, Command::Renew { session: SessionId::new(1) }, |cluster| {
        for board in 1..=1 + usize::from(is_awaited) {
            cluster.spawn(board, async move |handle| {
                hold(handle, "pump", lease_seconds, std::future::pending()).await
            });
        }
    })
}

fn wear<A: Bounded>(minutes: u64, command: A::Command, start: impl FnOnce(&mut Cluster<A, 3>)) -> f64 {
    // Fewer heartbeats only make the run shorter.
    let mut cluster = Cluster::new(Conditions::default(), 1, |config| {
        config.sleep_interval = Some(Duration::from_millis(500))
    });
    cluster.boot_all();
    cluster.wait_for_leader();
    start(&mut cluster);
    cluster.spawn(0, async move |handle| {
        let mut minute = embassy_time::Ticker::every(embassy_time::Duration::from_secs(60));
        loop {
            let _ = handle.command(command.clone()).await;
            minute.next().await;
        }
    });
    let erases = |cluster: &Cluster<A, 3>| {
        cluster.boards.iter().map(|board| board.flash.0.borrow().erases.iter().sum::<u32>()).max()
    };
    let before = erases(&cluster);
    cluster.world.run_for(Duration::from_secs(60 * minutes));
    f64::from(erases(&cluster).unwrap_or(0) - before.unwrap_or(0)) * 4096.0 / minutes as f64
}

/// The years that a region lasts at 10,000 cycles.
#[must_use]
pub fn years(region_bytes: u32, bytes_per_minute: f64) -> f64 {
    f64::from(region_bytes) * 10_000.0 / bytes_per_minute / (365.25 * 24.0 * 60.0)
}
