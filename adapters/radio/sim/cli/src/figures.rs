//! Measures times, airtime, the share of a receiver and the wear of flash.

use embassy_futures::select::select;
use embassy_time::Timer;
use quorate::lock_service::{Command, SessionId};
use quorate::{Application, Bounded, ClusterId};
use quorate_embassy::{Config, DutyCycle, Handle, Key, Lock, Locks};
use quorate_radio_sim::{Cluster, Conditions, Ledger, World};
use std::time::Duration;

/// The shortest lease that a link can keep, in heartbeats.
const LEASE_HEARTBEATS: u32 = 28;
/// Heartbeats do not wear the flash, so fewer of them only make a run shorter.
const WEAR_HEARTBEAT: Duration = Duration::from_millis(500);

/// The figures of one run.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    /// The time between two heartbeats.
    pub heartbeat: Duration,
    /// From the first power-on to a leader that a majority follows.
    pub first_leader: Duration,
    /// From a command of a client to its reply, in an idle cluster.
    pub command: Duration,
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

/// The settings of the templates: a key, and a cluster ID of two bytes.
pub(crate) fn configure_as_template(config: &mut Config) {
    config.cluster = ClusterId::new(5821);
    config.key = Some(Key::new([8; 32]));
}

/// Measures `VOTERS` voters with the settings of the templates, which `adjust` may change. Returns `None` if
/// the voters do not get a leader, grant no lock or fail a command.
#[must_use]
pub fn measure<const VOTERS: usize>(
    conditions: Conditions,
    seed: u64,
    adjust: impl FnOnce(&mut Config),
) -> Option<Figures> {
    const COMMANDS: u32 = 20;
    const COMMAND: <Locks as Application>::Command = Command::Renew { session: SessionId::new(3) };

    let mut cluster = Cluster::<Locks, VOTERS>::new(conditions, seed, |config| {
        configure_as_template(config);
        adjust(config);
    });
    let heartbeat = cluster.timeouts().heartbeat();
    let lease = Duration::from_secs(60).max(cluster.timeouts().shortest_lease());
    // With a duty cycle, the pause between two steps lets the budget of each board refill.
    let has_duty_cycle = cluster.boards[0].config.duty_cycle != DutyCycle::UNLIMITED;
    let pause = if has_duty_cycle { 30 * heartbeat } else { Duration::from_secs(1) };
    let rest = |world: &mut World, at_least: Duration| {
        let jitter = Duration::from_millis(world.rng.below(pause.as_millis() as u64));
        world.run_for(at_least + jitter);
    };

    let client = cluster.add(31, None);
    cluster.boot_all();
    let (_, first_leader) = cluster.wait_for_leader()?;
    cluster.world.run_for(4 * pause);

    let follower = (cluster.wait_for_leader()?.0 + 1) % VOTERS;
    let airtime = total_airtime(&cluster);
    let powered = cluster.world.channel.borrow().powered(follower);
    let idle = 20 * pause;
    cluster.world.run_for(idle);
    let idle_airtime = (total_airtime(&cluster) - airtime).div_f64(idle.as_secs_f64());
    let receiver = (cluster.world.channel.borrow().powered(follower) - powered).div_f64(idle.as_secs_f64());

    let mut time_lock = |board, name| {
        let (_, took) = cluster.call(board, async move |handle| hold(handle, name, lease, async {}).await)?;
        rest(&mut cluster.world, pause);
        Some(took)
    };
    let (lock, follower_lock) = (time_lock(client, "pump")?, time_lock(follower, "valve")?);

    let (leader, _) = cluster.wait_for_leader()?;
    let renew = async move |handle: &Handle<Locks>, times| {
        for _ in 0..times {
            let _ = handle.command(COMMAND).await;
            Timer::after_millis(pause.as_millis() as u64 / 5).await;
        }
    };
    cluster.call(leader, async move |handle| renew(handle, 1).await)?;
    let airtime = total_airtime(&cluster);
    let (_, took) = cluster.call(leader, async move |handle| renew(handle, COMMANDS).await)?;
    let command_airtime = (total_airtime(&cluster) - airtime)
        .saturating_sub(idle_airtime.mul_f64(took.as_secs_f64()))
        / COMMANDS;

    rest(&mut cluster.world, 2 * pause);
    let (leader, _) = cluster.wait_for_leader()?;
    cluster.power_off(leader);
    let (_, failover) = cluster.wait_for_leader()?;

    cluster.boot(leader);
    rest(&mut cluster.world, 4 * pause);
    let (reply, command) = cluster.call(client, async |handle| handle.command(COMMAND).await)?;
    reply.ok()?;

    Some(Figures {
        heartbeat,
        first_leader,
        command,
        lock,
        follower_lock,
        failover,
        idle_airtime,
        command_airtime,
        receiver,
    })
}

fn total_airtime<const VOTERS: usize>(cluster: &Cluster<Locks, VOTERS>) -> Duration {
    Duration::from_micros(cluster.world.channel.borrow().medium.counters().airtime_micros)
}

async fn hold(handle: &Handle<Locks>, name: &str, lease: Duration, work: impl Future<Output = ()>) {
    let lock = Lock::new(handle, name, lease);
    let holding = async {
        let guard = lock.acquire().await;
        assert!(select(work, guard.lost()).await.is_first(), "the lock is kept");
    };
    select(lock.run(), holding).await;
}

/// Bytes of flash that a voter erases in a minute, with a command each minute and a timer that never ends.
#[must_use]
pub fn wear_with_timer(minutes: u64) -> f64 {
    wear::<Ledger>(minutes, WEAR_HEARTBEAT, (1, 600), |_| {})
}

/// The same with a lock that is held all the time, and awaited by another board if `is_awaited`.
#[must_use]
pub fn wear_with_lock(minutes: u64, lease_seconds: u64, is_awaited: bool) -> f64 {
    let lease = Duration::from_secs(lease_seconds);
    let heartbeat = WEAR_HEARTBEAT.min(lease / LEASE_HEARTBEATS);
    wear::<Locks>(minutes, heartbeat, Command::Renew { session: SessionId::new(1) }, |cluster| {
        for board in 1..=1 + usize::from(is_awaited) {
            cluster
                .spawn(board, async move |handle| hold(handle, "pump", lease, std::future::pending()).await);
        }
    })
}

fn wear<A: Bounded>(
    minutes: u64,
    heartbeat: Duration,
    command: A::Command,
    start: impl FnOnce(&mut Cluster<A, 3>),
) -> f64 {
    let mut cluster = Cluster::new(Conditions::default(), 1, |config| {
        configure_as_template(config);
        config.sleep_interval = Some(heartbeat);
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
