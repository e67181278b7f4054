//! A counter and a quota through crashes, and then through empty disks and old copies.

use super::{Call, Engine, SECOND, Simulated, World, address_of, succeeds};
use quorate_node::replica::Error;
use quorate_node::services::{Quota, SharedCounter};
use quorate_sim::nodes::{Disk, Harness};
use quorate_sim::{BrokenInvariant, Check, ensure};
use std::cell::Cell;
use std::rc::Rc;

impl<E: Engine> World<E> {
    /// A copy of each disk.
    fn back_up(&self) -> Vec<Disk> {
        self.all().map(|at| self.copy_disk(at)).collect()
    }
}

#[derive(Default)]
pub(super) struct Counting {
    attempted: Cell<i64>,
    acknowledged: Cell<i64>,
}

impl World<Counting> {
    async fn agree_on(&self, expected: i64) -> Check {
        for at in self.all() {
            let value = self.service(at).value().await;
            ensure(value == Ok(expected), "each change counts once", || {
                format!("n{} has {value:?}, not {expected}", at + 1)
            })?;
        }
        Ok(())
    }

    async fn count(&self, at: usize) -> Result<i64, BrokenInvariant> {
        let amount = self.choose(&[-1, 2, 3]);
        let added = self.tasks.within(3 * SECOND / 2, self.service(at).add(amount)).await;
        ensure(added == Some(Ok(())), "a node counts without its peers", || format!("{added:?}"))
            .map(|()| amount.into())
    }

    /// The last host is away, and two others restart and count until their places are used up.
    async fn try_outage(self: &Rc<Self>, mut sum: i64) -> Check {
        let away = self.all().len() - 1;
        self.stop(away);
        for round in 0..40 {
            [0, 1].into_iter().for_each(|at| self.stop(at));
            [0, 1].into_iter().try_for_each(|at| self.start(at))?;
            let added = futures_util::future::join_all([0, 1].map(|at| self.service(at).add(1))).await;
            sum += added.iter().flatten().count() as i64;
            self.eventually(10, async || {
                let values = [self.service(0).value().await, self.service(1).value().await];
                let is_right =
                    values.iter().all(|value| value.as_ref().map_or(round > 10, |value| *value == sum));
                ensure(is_right, "running nodes agree, or report a full table", || {
                    format!("{values:?}, not {sum}")
                })
            })
            .await?;
        }
        self.start(away)?;
        self.eventually(60, async || self.agree_on(sum).await).await?;
        self.tasks.sleep(10 * SECOND).await;
        succeeds("the places of an outage are freed", self.service(0).add(1).await)
    }
}

impl Engine for Counting {
    type Service = SharedCounter<Simulated>;
    const SURVIVES_LOSS: bool = false;

    async fn start(world: &World<Self>, at: usize) -> Result<Self::Service, Error> {
        world.listed(at, Self::Service::at)?.start().await
    }

    fn shutdown(service: &Self::Service) -> Call<Result<(), Error>> {
        service.shutdown()
    }

    async fn client(world: &World<Self>, _: usize, service: Self::Service) -> Check {
        while !world.is_liveness_phase() {
            world.engine.attempted.update(|count| count + 1);
            let is_added = service.add(1).await.is_ok();
            world.engine.acknowledged.update(|count| count + i64::from(is_added));
            world.tasks.sleep(1 + world.below(SECOND / 2)).await;
        }
        Ok(())
    }

    async fn check_progress(world: &Rc<World<Self>>) -> Check {
        world.tasks.sleep(10 * SECOND).await;
        let possible = world.engine.acknowledged.get()..=world.engine.attempted.get();
        let mut sum = succeeds("a node has a value", world.service(0).value().await)?;
        ensure(possible.contains(&sum), "each change counts once", || {
            format!("{sum} is not in {possible:?}")
        })?;
        let copies = world.back_up();
        for _ in 0..6 {
            // One host keeps its data, and any number of others lose them together.
            let (keeper, has_copies) = (world.any_host(), world.below(2) == 0);
            for at in world.all().filter(|at| *at != keeper && world.below(4) > 0) {
                world.lose_data(at, has_copies.then_some(&copies[at]))?;
            }
            // An old copy needs the keeper before it stops waiting.
            let away = world.choose(&[keeper, world.any_host()]);
            let longest = if has_copies && away == keeper { SECOND / 4 } else { 3 * SECOND };
            world.isolate(away, world.now() + world.below(longest));
            if world.below(2) == 0 {
                world.stop(keeper);
                world.start(keeper)?;
            }
            sum += futures_util::future::try_join_all(world.all().map(|at| world.count(at)))
                .await?
                .iter()
                .sum::<i64>();
            world.tasks.sleep(4 * SECOND).await;
            world.eventually(20, async || world.agree_on(sum).await).await?;
        }
        if world.all().len() == 3 && world.below(4) == 0 {
            world.try_outage(sum).await?;
        }
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct Spending {
    /// The amounts that may have been added, less those that were spent.
    left: Cell<u64>,
}

impl World<Spending> {
    async fn add(&self, service: &Quota<Simulated>, amount: u32) -> Result<(), Error> {
        self.engine.left.update(|left| left + u64::from(amount));
        service.add(amount).await
    }

    async fn spend_all(&self, service: &Quota<Simulated>) -> Check {
        while service.spend(1).await == Ok(true) {
            ensure(self.engine.left.get() > 0, "the quota is never overspent", String::new)?;
            self.engine.left.update(|left| left - 1);
        }
        Ok(())
    }

    /// The first host reclaims and spends a part, and then loses the store that has done so.
    async fn try_second_heir(self: &Rc<Self>) -> Check {
        let (witness, unaware) = (1, 2);
        succeeds("a quota grows", self.add(&self.service(0), 4).await)?;
        self.tasks.sleep(2 * SECOND).await;
        self.restart_with(0, Disk::default())?;
        self.tasks.sleep(10 * SECOND).await;
        let until = self.now() + 3 * SECOND;
        self.isolate(unaware, until);
        succeeds("a node reclaims", self.service(0).reclaim().await)?;
        self.has_part(0, 4).await?;
        self.spend_all(&self.service(0)).await?;
        self.tasks.sleep(2 * SECOND).await;
        [0, witness].into_iter().for_each(|at| self.stop(at));
        self.tasks.sleep_until(until + self.below(10 * SECOND)).await;
        self.restart_with(0, Disk::default())?;
        self.tasks.sleep(3 * SECOND).await;
        let added = self.service(0).add(0).await;
        drop(self.service(0).reclaim().await);
        self.spend_all(&self.service(0)).await?;
        let is_refused = added.is_err_and(|error| !error.may_have_taken_effect());
        ensure(is_refused, "a new store changes no quota before all have answered", String::new)
    }

    async fn has_part(&self, at: usize, expected: u64) -> Check {
        let part = self.service(at).available().await;
        ensure(part == Ok(expected), "a part reaches its node", || {
            format!("n{} has {part:?}, not {expected}", at + 1)
        })
    }
}

impl Engine for Spending {
    type Service = Quota<Simulated>;
    const SURVIVES_LOSS: bool = false;

    async fn start(world: &World<Self>, at: usize) -> Result<Self::Service, Error> {
        world.listed(at, Self::Service::at)?.start().await
    }

    fn shutdown(service: &Self::Service) -> Call<Result<(), Error>> {
        service.shutdown()
    }

    async fn client(world: &World<Self>, _: usize, service: Self::Service) -> Check {
        while !world.is_liveness_phase() {
            match world.below(3) {
                0 => drop(world.add(&service, 3).await),
                1 => drop(service.transfer(&address_of(world.any_host()).to_string(), 1).await),
                _ => world.spend_all(&service).await?,
            }
            world.tasks.sleep(1 + world.below(SECOND / 2)).await;
        }
        Ok(())
    }

    async fn check_progress(world: &Rc<World<Self>>) -> Check {
        world.tasks.sleep(10 * SECOND).await;
        for at in world.all() {
            world.spend_all(&world.service(at)).await?;
        }
        world.tasks.sleep(2 * SECOND).await;
        let (rest, last) = (world.service(0).remaining().await, world.all().len() - 1);
        ensure(rest == Ok(0), "a restart strands no part", || format!("{rest:?}"))?;
        world.engine.left.set(0);
        for _ in (0..2).filter(|_| last > 0) {
            succeeds("a quota grows", world.add(&world.service(0), 5).await)?;
            succeeds("a peer is known", world.service(0).transfer(&address_of(last).to_string(), 5).await)?;
            world.eventually(10, async || world.has_part(last, 5).await).await?;
            let copies = world.back_up();
            world.spend_all(&world.service(last)).await?;
            world.retire(last).await?;
            world.isolate(world.any_host(), world.now() + world.choose(&[0, SECOND / 2, 2 * SECOND]));
            world.lose_data(last, Some(&copies[last]))?;
            world.spend_all(&world.service(last)).await?;
            world.tasks.sleep(7 * SECOND).await;
            succeeds("a node reclaims", world.service(last).reclaim().await)?;
            world.has_part(last, 0).await?;
        }
        if last >= 2 {
            world.try_second_heir().await?;
        }
        Ok(())
    }
}
