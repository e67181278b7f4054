//! A counter and a quota through crashes, and then through empty disks and old copies.

use super::{Call, Engine, Path, SECOND, Simulated, World, address_of, succeeds};
use crate::{BrokenInvariant, Check, ensure};
use quorate_driver::MemoryDisk;
use quorate_driver::doors::{Quota, SharedCounter};
use quorate_driver::replica::Error;
use std::cell::Cell;
use std::rc::Rc;

impl<E: Engine> World<E> {
    /// A copy of each disk.
    fn back_up(&self) -> Vec<MemoryDisk> {
        self.disks.iter().map(|disk| disk.borrow().copy()).collect()
    }

    /// Restarts a host with less data. The host `away` may be cut off for a while.
    fn lose_data(self: &Rc<Self>, at: usize, copy: &MemoryDisk, away: usize) -> Check {
        let is_empty = self.below(2) == 0;
        self.reach(if is_empty { Path::Emptied } else { Path::PutBack });
        self.cut_off(away, self.now() + self.choose(&[0, SECOND / 2, 2 * SECOND]));
        self.restart_with(at, if is_empty { MemoryDisk::default() } else { copy.copy() })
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
            let value = self.door(at).value().await;
            ensure(value == Ok(expected), "each change counts once", || {
                format!("n{} has {value:?}, not {expected}", at + 1)
            })?;
        }
        Ok(())
    }

    async fn count(&self, at: usize) -> Result<i64, BrokenInvariant> {
        let amount = self.choose(&[-1, 2, 3]);
        let added = self.tasks.within(3 * SECOND / 2, self.door(at).add(amount)).await;
        ensure(added == Some(Ok(())), "a node counts without its peers", || format!("{added:?}"))
            .map(|()| amount.into())
    }
}

impl Engine for Counting {
    type Door = SharedCounter<Simulated>;
    const SURVIVES_LOSS: bool = false;

    fn start(world: &World<Self>, at: usize) -> Call<Result<Self::Door, Error>> {
        world.listed(at, Self::Door::at).start()
    }

    async fn client(world: &World<Self>, _: usize, door: Self::Door) -> Check {
        while !world.is_calm() {
            world.engine.attempted.update(|count| count + 1);
            let is_added = door.add(1).await.is_ok();
            world.engine.acknowledged.update(|count| count + i64::from(is_added));
            world.tasks.sleep(1 + world.below(SECOND / 2)).await;
        }
        Ok(())
    }

    async fn trials(world: &Rc<World<Self>>) -> Check {
        world.tasks.sleep(10 * SECOND).await;
        let possible = world.engine.acknowledged.get()..=world.engine.attempted.get();
        let mut sum = succeeds("a node has a value", world.door(0).value().await)?;
        ensure(possible.contains(&sum), "each change counts once", || {
            format!("{sum} is not in {possible:?}")
        })?;
        let copies = world.back_up();
        for _ in 0..6 {
            // One host keeps its data, and any number of others lose them together.
            let keeper = world.any_host();
            for at in world.all().filter(|at| *at != keeper && world.below(4) > 0) {
                world.lose_data(at, &copies[at], world.choose(&[at, keeper, keeper]))?;
            }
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
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct Spending {
    /// The amounts that may have been added, less those that were spent.
    left: Cell<u64>,
}

impl World<Spending> {
    async fn add(&self, door: &Quota<Simulated>, amount: u32) -> Result<(), Error> {
        self.engine.left.update(|left| left + u64::from(amount));
        door.add(amount).await
    }

    async fn spend_all(&self, door: &Quota<Simulated>) -> Check {
        while door.spend(1).await == Ok(true) {
            ensure(self.engine.left.get() > 0, "the quota is never overspent", String::new)?;
            self.engine.left.update(|left| left - 1);
        }
        Ok(())
    }

    async fn has_part(&self, at: usize, expected: u64) -> Check {
        let part = self.door(at).available().await;
        ensure(part == Ok(expected), "a part reaches its node", || {
            format!("n{} has {part:?}, not {expected}", at + 1)
        })
    }
}

impl Engine for Spending {
    type Door = Quota<Simulated>;
    const SURVIVES_LOSS: bool = false;

    fn start(world: &World<Self>, at: usize) -> Call<Result<Self::Door, Error>> {
        world.listed(at, Self::Door::at).start()
    }

    async fn client(world: &World<Self>, _: usize, door: Self::Door) -> Check {
        while !world.is_calm() {
            match world.below(3) {
                0 => drop(world.add(&door, 3).await),
                1 => drop(door.transfer(&address_of(world.any_host()).to_string(), 1).await),
                _ => world.spend_all(&door).await?,
            }
            world.tasks.sleep(1 + world.below(SECOND / 2)).await;
        }
        Ok(())
    }

    async fn trials(world: &Rc<World<Self>>) -> Check {
        world.tasks.sleep(10 * SECOND).await;
        for at in world.all() {
            world.spend_all(&world.door(at)).await?;
        }
        world.tasks.sleep(2 * SECOND).await;
        let (rest, last) = (world.door(0).remaining().await, world.all().len() - 1);
        ensure(rest == Ok(0), "a restart strands no part", || format!("{rest:?}"))?;
        world.engine.left.set(0);
        for _ in (0..2).filter(|_| last > 0) {
            succeeds("a quota grows", world.add(&world.door(0), 5).await)?;
            succeeds("a peer is known", world.door(0).transfer(&address_of(last).to_string(), 5).await)?;
            world.eventually(10, async || world.has_part(last, 5).await).await?;
            let copies = world.back_up();
            world.spend_all(&world.door(last)).await?;
            succeeds("a node shuts down", world.door(last).shutdown().await)?;
            world.lose_data(last, &copies[last], world.any_host())?;
            world.spend_all(&world.door(last)).await?;
            world.tasks.sleep(7 * SECOND).await;
            succeeds("a node reclaims", world.door(last).reclaim().await)?;
            world.has_part(last, 0).await?;
        }
        Ok(())
    }
}
