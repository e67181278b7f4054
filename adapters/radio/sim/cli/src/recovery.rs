//! Measures how soon a busy cluster recovers from a replacement, and from a rolling restart.

use crate::figures::configure_as_template;
use embassy_futures::select::select;
use embassy_time::Timer;
use quorate::{Bounded, Rng};
use quorate_embassy::{DutyCycle, Handle, Lock, Locks, Membership};
use quorate_radio_sim::{Cluster, Conditions, Ledger};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// A run gives up after this many heartbeats.
const TIMEOUT_HEARTBEATS: u32 = 1_000;

/// The time from the boot of a spare until it votes, while all boards compete for a lock. `None` if it does
/// not vote.
#[must_use]
pub fn replace_among_locks<const NODES: usize>(
    conditions: Conditions,
    duty_cycle: DutyCycle,
    seed: u64,
) -> Option<Duration> {
    let mut cluster = Cluster::<Locks, NODES, true>::new(conditions, seed, |config| {
        configure_as_template(config);
        config.duty_cycle = duty_cycle;
    });
    let lease = Duration::from_secs(5).max(cluster.timeouts().shortest_lease());
    replace_last_voter(&mut cluster, async move |handle| {
        let lock = Lock::new(handle, "pump", lease);
        let pump = async {
            loop {
                let _guard = lock.acquire().await;
                Timer::after_millis(300).await;
            }
        };
        select(lock.run(), pump).await;
    })
}

/// Like [`replace_among_locks`], while all boards send commands without a pause.
#[must_use]
pub fn replace_among_commands<const NODES: usize>(
    conditions: Conditions,
    duty_cycle: DutyCycle,
    seed: u64,
) -> Option<Duration> {
    let mut cluster = Cluster::<Ledger, NODES, true>::new(conditions, seed, |config| {
        configure_as_template(config);
        config.duty_cycle = duty_cycle;
    });
    replace_last_voter(&mut cluster, async |handle| {
        loop {
            let _ = handle.command((1, 0)).await;
        }
    })
}

fn replace_last_voter<A: Bounded, const NODES: usize>(
    cluster: &mut Cluster<A, NODES, true>,
    work: impl AsyncFnOnce(&Handle<A>) + Copy + 'static,
) -> Option<Duration> {
    let heartbeat = cluster.timeouts().heartbeat();
    let voters = cluster.boards.len();
    for at in 0..voters {
        cluster.boot(at);
        cluster.spawn(at, work);
    }
    cluster.world.run_for(120 * heartbeat);

    cluster.power_off(voters - 1);
    let spare = cluster.add(voters as u64 + 1, Some(Membership::Replaces(voters as u64)));
    cluster.boot(spare);
    cluster.spawn(spare, work);

    (1..=TIMEOUT_HEARTBEATS).find_map(|heartbeats| {
        cluster.world.run_for(heartbeat);
        let is_voter = cluster.status(spare).is_some_and(|status| status.is_voter);
        is_voter.then(|| heartbeats * heartbeat)
    })
}

/// Restarts all voters but one 0.4 s apart, while each sends about one command a second. Returns the time
/// from the last restart until each voter has had a reply, or `None` if one gets none.
#[must_use]
pub fn restart<const VOTERS: usize>(conditions: Conditions, seed: u64) -> Option<Duration> {
    let mut cluster = Cluster::<Ledger, VOTERS>::new(conditions, seed, configure_as_template);
    let has_reply = Rc::new([const { Cell::new(false) }; VOTERS]);
    let boot = |cluster: &mut Cluster<Ledger, VOTERS>, at: usize| {
        let mut rng = Rng::new(cluster.world.rng.next());
        let has_reply = has_reply.clone();
        cluster.boot(at);
        cluster.spawn(at, async move |handle| {
            loop {
                Timer::after_millis(200 + rng.below(1_400)).await;
                if handle.command((1, 0)).await.is_ok() {
                    has_reply[at].set(true);
                }
            }
        });
    };

    for at in 0..VOTERS {
        boot(&mut cluster, at);
    }
    cluster.world.run_for(Duration::from_secs(5));
    for at in 0..VOTERS - 1 {
        cluster.world.run_for(Duration::from_millis(400));
        boot(&mut cluster, at);
    }

    for flag in has_reply.iter() {
        flag.set(false);
    }
    let timeout = TIMEOUT_HEARTBEATS * cluster.timeouts().heartbeat();
    cluster.world.run_until(timeout, || has_reply.iter().all(Cell::get))
}
