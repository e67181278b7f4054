//! Callers that take turns, and give up their wait at any moment.

use super::{Call, Engine, Path, SECOND, Simulated, World, succeeds};
use futures_util::future::try_join_all;
use quorate_node::replica::Error;
use quorate_node::services::Mutex;
use quorate_sim::nodes::Harness;
use quorate_sim::{Check, ensure};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

#[derive(Default)]
pub(super) struct Clients {
    /// Each holder has a clone, which a crash drops.
    resource: Rc<()>,
}

impl World<Clients> {
    async fn take_turn(&self, service: &Mutex<Simulated>) -> Check {
        self.hold(succeeds("a caller gets the mutex", service.lock().await)?).await
    }

    async fn hold<G>(&self, _guard: G) -> Check {
        let resource = Rc::clone(&self.engine.resource);
        ensure(Rc::strong_count(&resource) == 2, "one guard holds the mutex", String::new)?;
        self.tasks.sleep(self.below(SECOND / 50)).await;
        Ok(())
    }
}

impl Engine for Clients {
    type Service = Mutex<Simulated>;
    const SURVIVES_LOSS: bool = false;

    async fn start(world: &World<Self>, at: usize) -> Result<Self::Service, Error> {
        world.listed(at, Self::Service::at)?.start().await
    }

    fn shutdown(service: &Self::Service) -> Call<Result<(), Error>> {
        service.shutdown()
    }

    async fn client(world: &World<Self>, at: usize, service: Self::Service) -> Check {
        let caller = async || {
            while !world.is_liveness_phase() {
                let wait = world.below(world.choose(&[SECOND / 100, SECOND]));
                match world.tasks.within(wait, service.lock()).await {
                    None => world.reach(Path::Cancelled),
                    Some(Err(_)) if world.may_stop(at) => {}
                    Some(Err(error))
                        if error.kind().is_transient() && world.host(at).process.has_lost_directory => {}
                    Some(guard) => world.hold(succeeds("a caller gets the mutex", guard)?).await?,
                }
                world.tasks.sleep(1 + world.below(SECOND / 4)).await;
            }
            Ok(())
        };
        try_join_all([caller(), caller()]).await.map(drop)
    }

    async fn check_progress(world: &Rc<World<Self>>) -> Check {
        try_join_all(world.all().map(async |at| world.take_turn(&world.service(at)).await)).await?;
        world.tasks.sleep(2 * SECOND).await;
        let (service, last, served, began) =
            (world.service(0), world.all().len() - 1, Cell::new(0), world.now());
        try_join_all((0..8).map(async |caller| {
            world.take_turn(&service).await?;
            ensure(served.replace(caller + 1) == caller, "callers are served in their order", String::new)
        }))
        .await?;
        ensure(world.now() < began + SECOND / 2, "a dropped guard releases at once", String::new)?;
        if last == 0 {
            return Ok(());
        }
        world.try_lost_voter(last, |service| service.lock()).await?;
        let guard = succeeds("a wait ends", service.lock_within(Duration::from_secs(3)).await)?;
        let silent = succeeds("a node lists its peers", service.silent_nodes().await)?;
        ensure(guard.is_none() && silent.len() == 1, "a silent node blocks the mutex", || {
            format!("{silent:?}")
        })?;
        succeeds("a silent node can be declared gone", service.declare_gone(&silent[0]).await)?;
        world.take_turn(&service).await?;
        let guard = succeeds("a caller gets the mutex", service.lock().await)?;
        let guard = (world.below(2) == 0).then_some(guard);
        let is_clean = world.shut_down(0).await?;
        ensure(is_clean == guard.is_none(), "a shutdown fails under a guard", String::new)
    }
}
