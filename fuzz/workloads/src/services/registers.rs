//! Clients that count in a register, and compete for its lock.

use super::{Call, Engine, Path, SECOND, Simulated, World, succeeds};
use quorate_node::replica::Error;
use quorate_node::services::{RegisterGuard, Registers};
use quorate_sim::nodes::{Delay, Harness};
use quorate_sim::{Check, ensure};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

type Service = Registers<u64, Simulated>;

const TTL: Duration = Duration::from_millis(600);
const FOR_EVER: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Clients {
    /// The greatest value that a client has seen, and the increments that may have taken effect.
    seen: Cell<u64>,
    possible: Cell<u64>,
    last_token: Cell<u64>,
    /// By token. Those of a node that has crashed stay.
    guards: RefCell<BTreeMap<u64, RegisterGuard>>,
}

impl World<Clients> {
    /// Returns whether the increment has succeeded.
    async fn increment(&self, service: &Service) -> bool {
        let (Clients { seen, possible, .. }, before) = (&self.engine, self.engine.seen.get());
        possible.update(|count| count + 1);
        let result = service.update(0, |value| Some(value + 1)).await;
        match &result {
            Ok(value) => {
                let is_between = Some(before) < *value && *value <= Some(possible.get());
                self.expect(ensure(is_between, "each change counts once", || {
                    format!("{value:?} after {before}")
                }));
                seen.update(|seen| seen.max(value.unwrap_or_default()));
            }
            Err(error) => possible.update(|count| count - u64::from(!error.may_have_taken_effect())),
        }
        result.is_ok()
    }

    async fn hold(&self, guard: RegisterGuard) -> Check {
        let (Clients { last_token, guards, .. }, token, lost) = (&self.engine, guard.token(), guard.lost());
        let is_alone = guards.borrow().values().all(|other| other.remaining().is_zero());
        ensure(is_alone, "one guard has a lease", || format!("{token} beside {guards:?}"))?;
        ensure(last_token.replace(token) < token, "tokens rise", || token.to_string())?;
        guards.borrow_mut().insert(token, guard);
        if self.tasks.within(self.below(self.choose(&[SECOND / 10, 2 * SECOND])), lost).await.is_some() {
            self.reach(Path::LeaseExpired);
        }
        guards.borrow_mut().remove(&token);
        Ok(())
    }

    async fn try_locks(&self) -> Check {
        let [one, other] = [(); 2].map(|()| self.service(self.any_host()));
        self.hold(succeeds("a lock is taken over", one.lock(0, TTL).await)?).await?;
        let guard = succeeds("a free lock is granted", one.lock(1, TTL).await)?;
        let second = succeeds("a wait ends", other.lock_within(1, FOR_EVER, 4 * TTL).await)?;
        ensure(
            second.is_none() && !guard.remaining().is_zero(),
            "a healthy holder keeps its lock",
            String::new,
        )?;
        succeeds("a lock is released", guard.release().await)?;
        // Each of these would block the next one, if it left the lock behind.
        for _ in 0..4 {
            self.tasks.within(self.below(SECOND / 200), one.lock(1, FOR_EVER)).await;
            drop(succeeds("a released lock is granted", other.lock(1, FOR_EVER).await)?);
        }
        Ok(())
    }

    /// A waiter may count from the moment at which a request has arrived, so the holder counts from before.
    async fn try_slow_answers(&self) -> Check {
        let (micros, until) = (10_000, self.now() + SECOND);
        self.host(0).far = Delay { micros, until };
        let guard = succeeds("a free lock is granted", self.service(0).lock(3, TTL).await)?;
        while self.now() < until {
            let is_short = guard.remaining() < TTL - Duration::from_micros(micros);
            ensure(is_short, "a lease counts from its request", || format!("{:?}", guard.remaining()))?;
            self.tasks.sleep(micros / 2).await;
        }
        Ok(())
    }

    /// The first host is cut off, shuts down or crashes, and the second one wants its lock.
    async fn try_abandoned_lock(self: &Rc<Self>) -> Check {
        let (holder, kind) = (self.service(0), self.below(4));
        let mut lock = Box::pin(holder.lock(2, if kind == 0 { 10 * TTL } else { FOR_EVER }));
        let invariant = match kind {
            0 => {
                let _guard = succeeds("a free lock is granted", lock.await)?;
                self.stop(0);
                "short waits add up to the lease of a failed holder"
            }
            1 => {
                drop(succeeds("a free lock is granted", lock.await)?);
                self.retire(0).await?;
                "a shutdown releases the locks of dropped guards"
            }
            _ => {
                let guard =
                    self.tasks.within(self.below(self.choose(&[SECOND / 500, SECOND / 50])), &mut lock).await;
                self.isolate(0, self.now() + 12 * SECOND);
                drop((guard, lock));
                "a lock without a guard is released after an outage"
            }
        };
        drop(holder);
        self.start(0)?;
        self.eventually(60, async || {
            let guard = self.service(1).lock_within(2, TTL, 2 * TTL).await;
            ensure(matches!(guard, Ok(Some(_))), invariant, || format!("{guard:?}"))
        })
        .await?;
        self.tasks.sleep(20 * SECOND).await;
        Ok(())
    }

    /// The last host lists one more address than the others.
    fn try_other_list(self: &Rc<Self>, last: usize) -> Check {
        let list = self
            .all()
            .map(|at| super::address_of(at).to_string())
            .chain([format!("10.0.0.{}:7001", last + 1)]);
        let started =
            self.start_with(last, async { self.listed(last, Service::at)?.cluster(list).start().await });
        ensure(started.is_err(), "a voter does not start with another list", String::new)
    }
}

impl Engine for Clients {
    type Service = Service;
    const SURVIVES_LOSS: bool = false;

    async fn start(world: &World<Self>, at: usize) -> Result<Service, Error> {
        world
            .listed(at, Service::at)?
            .timeout(Duration::from_millis(if world.is_liveness_phase() { 5_000 } else { 1_000 }))
            .start()
            .await
    }

    fn shutdown(service: &Service) -> Call<Result<(), Error>> {
        service.shutdown()
    }

    async fn client(world: &World<Self>, _: usize, service: Service) -> Check {
        while !world.is_liveness_phase() {
            world.increment(&service).await;
            match service.lock_within(0, TTL, Duration::from_micros(world.below(2 * SECOND))).await {
                Ok(Some(guard)) => world.hold(guard).await?,
                Ok(None) => world.reach(Path::Cancelled),
                Err(_) => world.tasks.sleep(SECOND / 100).await,
            }
        }
        Ok(())
    }

    async fn check_progress(world: &Rc<World<Self>>) -> Check {
        let serves = async |at| {
            ensure(world.increment(&world.service(at)).await, "a majority serves", || format!("n{}", at + 1))
        };
        world.tasks.sleep(10 * SECOND).await;
        for at in world.all() {
            world.eventually(20, async || serves(at).await).await?;
        }
        world.try_locks().await?;
        let last = world.all().len() - 1;
        if last >= 1 {
            world.try_slow_answers().await?;
            world.try_abandoned_lock().await?;
        }
        world.try_other_list(last)?;
        if last >= 2 {
            world.try_lost_voter(last, |service| service.get(0)).await?;
            serves(0).await?;
        }
        Ok(())
    }
}
