//! The program on a host. It uses the service of the frontend as `quorate serve` does.

use super::{Path, World, name};
use quorate::cluster::{Identity, NodeState};
use quorate::{ClusterId, NodeId};
use quorate_frontend::{Config, Frontend, FrontendService, Frontends, Host, Job, NodeHandle, Time, Worker};
use quorate_node::replica::Error;
use quorate_node::{Node, StopReason, Storage};
use quorate_sim::nodes::{self, Program, SECOND, Simulated, address_of};
use quorate_sim::{Check, ensure};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Time for clients to receive outstanding replies in a shutdown.
const DRAIN_MICROS: u64 = 5 * SECOND;
/// The longest delay of a job.
const MAX_JOB_MICROS: u64 = 5_000;

/// One run of the program.
pub(super) struct Process {
    at: usize,
    node: Node<FrontendService, Simulated>,
    pub(super) frontends: Frontends,
    /// The frontend that gets new clients.
    listening: RefCell<Option<Arc<Frontend>>>,
    /// The number of open connections.
    pub(super) connections: Cell<usize>,
}

/// The host of all frontends of a process.
struct SimulatedHost {
    at: usize,
    node: OnceLock<NodeHandle>,
}

impl Process {
    pub(super) async fn start(world: &World, at: usize) -> Result<Rc<Self>, Error> {
        let host = Arc::new(SimulatedHost { at, node: OnceLock::new() });
        let release = world.release_of(at);
        let config = Config { release, ..Config::default() };
        let secret = std::array::from_fn(|_| world.below(256) as u8);
        let clock = world.tasks.clock();
        let service = FrontendService::new(host.clone(), config, &secret, move || time_of_day(at, clock()));
        let frontends = service.frontends();

        let mut storage = world.open_storage(at)?;
        if world.is_first_start(at) {
            let id = NodeId::new(1);
            let founders = [(id, address_of(at).to_string())].into();
            storage.init(Identity::first(ClusterId::new(world.seed), id, &founders, release.version))?;
        }

        let node = service.into_builder::<Simulated>(world.cluster_settings(at)).start(storage).await?;
        host.node.get_or_init(|| node.handle().clone()).wake();
        Ok(Rc::new(Self { at, node, frontends, listening: RefCell::default(), connections: Cell::new(0) }))
    }

    /// Accepts clients for one frontend after the other, until the node stops.
    pub(super) async fn follow_frontends(&self, world: &World) -> Check {
        let mut previous_id = None;
        while let Ok(frontend) = self.frontends.ready(self.handle()).await {
            self.listening.replace(Some(Arc::clone(&frontend)));

            if let Ok(id) = frontend.joined().await {
                let is_new = previous_id != Some(id);
                ensure(is_new, "an ID has one frontend", || format!("{} with {id}", name(self.at)))?;

                if previous_id.is_some() {
                    world.reach(Path::FrontendForNewId);
                }
                previous_id = Some(id);
            }

            frontend.ended().await;
            self.listening.take();
            frontend.close();
        }
        Ok(())
    }

    /// Hands over, waits for the connections to end, and stops the node.
    pub(super) async fn shut_down(&self) -> Result<(), Error> {
        let world = nodes::current::<World>();
        self.frontends.resign(self.handle()).await;
        self.listening.take();

        let deadline = world.now() + DRAIN_MICROS;
        while self.connections.get() > 0 && world.now() < deadline {
            world.tasks.sleep(SECOND / 100).await;
        }

        match self.handle().shutdown().await {
            StopReason::Shutdown => Ok(()),
            reason => Err(reason.into()),
        }
    }

    /// The frontend that gets new clients, or `None` while the process accepts none.
    pub(super) fn listening(&self) -> Option<Arc<Frontend>> {
        self.listening.borrow().clone()
    }

    /// The member that this node sees at the address of a host.
    pub(super) fn member_at(&self, at: usize) -> Option<NodeId> {
        let status = self.handle().status();
        let mut present = status.nodes.iter().filter(|node| node.state != NodeState::Removed);
        present.rfind(|node| node.row.node.address == address_of(at).to_string()).map(|node| node.row.id)
    }

    pub(super) const fn handle(&self) -> &NodeHandle {
        self.node.handle()
    }

    pub(super) fn time(&self, world: &World) -> Time {
        Time { now: self.handle().now(), unix: time_of_day(self.at, world.now()) }
    }
}

impl Host for SimulatedHost {
    fn wake(&self) {
        if let Some(node) = self.node.get() {
            node.wake();
        }
    }

    fn run(&self, job: Job) {
        let world = nodes::current::<World>();
        let this = Rc::clone(&world);
        world.spawn_on(self.at, async move {
            this.tasks.sleep(this.below(MAX_JOB_MICROS)).await;
            Worker::new(Duration::default).run(job);
            Ok(())
        });
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        self.node.get().is_some_and(|node| node.is_connected(peer))
    }
}

fn time_of_day(at: usize, now: u64) -> Duration {
    World::wall_time(at, now).as_unix()
}
