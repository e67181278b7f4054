//! A client gets the lock after a wait, and loses radio contact for half of its lease. It must keep the lock.

use super::CLIENT_IDS;
use embassy_futures::join::join;
use embassy_futures::select::select;
use embassy_time::Timer;
use quorate_embassy::{Lock, Locks};
use quorate_radio_sim::{Cluster, Conditions};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const TTL_MILLIS: u64 = 12_000;
const TTL: Duration = Duration::from_millis(TTL_MILLIS);

/// Returns the invariant that did not hold. The seed decides the length of the wait, and the start of the
/// outage.
pub(super) fn run<const NODES: usize>(seed: u64) -> Result<(), &'static str> {
    let mut cluster = Cluster::<Locks, NODES, true>::new(Conditions::default(), seed, |_| {});
    let [first, waiter] = CLIENT_IDS.map(|id| cluster.add(id, None));
    let [wait_millis, start_millis] =
        [TTL_MILLIS, TTL_MILLIS / 2].map(|max| 1 + cluster.world.rng.below(max));
    cluster.boot_all();
    hold(&mut cluster, first, wait_millis)?;
    let is_held = hold(&mut cluster, waiter, 2 * TTL_MILLIS)?;
    // A renewal may be due at the grant.
    cluster.world.run_for(TTL / 12 + Duration::from_millis(start_millis));
    cluster.world.set_jammed(waiter, true);
    cluster.world.run_for(TTL / 2);
    cluster.world.set_jammed(waiter, false);
    cluster.world.run_for(TTL / 4);
    is_held.get().then_some(()).ok_or("an outage of half a lease has cost the lock")
}

/// Waits until a board has the lock. The result is true while the board holds it.
fn hold<const NODES: usize>(
    cluster: &mut Cluster<Locks, NODES, true>,
    at: usize,
    millis: u64,
) -> Result<Rc<Cell<bool>>, &'static str> {
    let is_held = Rc::new(Cell::new(false));
    let shared = is_held.clone();
    cluster.spawn(at, async move |handle| {
        let lock = Lock::new(handle, "pump", TTL);
        let turn = async {
            let guard = lock.acquire().await;
            shared.set(true);
            select(Timer::after_millis(millis), guard.lost()).await;
            shared.set(false);
        };
        let _ = join(lock.run(), turn).await;
    });
    cluster.world.run_until(2 * TTL, || is_held.get()).ok_or("a client does not get a free lock")?;
    Ok(is_held)
}
