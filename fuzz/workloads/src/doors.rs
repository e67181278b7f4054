//! Simulates the [doors](quorate_driver::doors) on whole nodes, with the network of the replicas. The seed
//! chooses the engine. Clients use it among faults, and then its trials check progress and its rules for lost
//! data.

mod counters;
mod fleet;
mod mutex;
mod registers;
mod runtime;

use quorate_driver::MemoryDisk;
use quorate_driver::doors::Builder;
use quorate_driver::replica::Error;
use quorate_sim::internals::{SECOND, Scratch, Site, address_of, panics};
use quorate_sim::{
    BrokenInvariant, Check, Coverage, Fault, Happening, Outcome, ProcessFault, Simulation, ensure,
};
use runtime::{Call, Simulated};
use std::cell::RefCell;
use std::ops::{Deref, Range};
use std::rc::Rc;

quorate_sim::paths! {
    /// The rare paths that the seeds should reach.
    enum Path {
        Emptied = "a node went on with an empty disk",
        PutBack = "a node went on with an old copy of its disk",
        ShutOut = "a voter that had lost data stopped",
        Cancelled = "a caller gave up its wait for a lock",
        LeaseEnded = "a lease ended under its guard",
    }
}

/// The clients and the checks of one door.
trait Engine: Default + 'static {
    type Door: Clone;
    /// The faults include the loss of data at any moment. Otherwise only the trials do.
    const SURVIVES_LOSS: bool;

    fn start(world: &World<Self>, at: usize) -> Call<Result<Self::Door, Error>>;
    /// Ends with the process of its host.
    async fn client(world: &World<Self>, at: usize, door: Self::Door) -> Check;
    /// Begins when the faults have ended, and all nodes run.
    async fn trials(world: &Rc<World<Self>>) -> Check;
}

struct World<E: Engine> {
    site: Rc<Site>,
    engine: E,
    doors: Vec<RefCell<Option<E::Door>>>,
    disks: Vec<RefCell<MemoryDisk>>,
    reached: RefCell<Coverage>,
}

pub(crate) fn run(simulation: Simulation) -> Outcome {
    let nodes = simulation.nodes();
    match simulation.seed() % 5 {
        0 => World::<registers::Clients>::run(simulation),
        1 => World::<mutex::Clients>::run(simulation),
        2 => World::<counters::Counting>::run(simulation),
        3 => World::<counters::Spending>::run(simulation),
        _ => World::<fleet::Observers>::run(simulation.with_nodes(nodes + fleet::MORE_NODES)),
    }
}

impl<E: Engine> World<E> {
    fn run(simulation: Simulation) -> Outcome {
        let nodes = simulation.nodes();
        let world = Rc::new(Self {
            site: Site::new(simulation, &Scratch::new()),
            engine: E::default(),
            doors: (0..nodes).map(|_| RefCell::default()).collect(),
            disks: (0..nodes).map(|_| RefCell::default()).collect(),
            reached: Coverage::of(Path::NAMES).into(),
        });
        let this = Rc::clone(&world);
        world.spawn(async move {
            this.cause_faults().await?;
            this.tasks
                .within(600 * SECOND, E::trials(&this))
                .await
                .unwrap_or_else(|| ensure(false, "each call ends", String::new))?;
            this.end.borrow_mut().get_or_insert(Ok(()));
            Ok(())
        });
        let result = panics::catch(|| world.site.run());
        // Tasks and sockets refer to the site.
        let _ = panics::catch(|| {
            world.tasks.abort(|_| true);
            world.all().for_each(|at| world.stop(at));
            Ok(())
        });
        world.paths.swap(&world.reached);
        world.outcome(result)
    }

    async fn cause_faults(self: &Rc<Self>) -> Check {
        let mut copies = Vec::from_iter(self.all().map(|_| MemoryDisk::default()));
        self.all().filter(|_| self.below(8) > 0).try_for_each(|at| self.start(at))?;
        while !self.is_calm() && !self.faults.processes.is_empty() {
            let (at, until) = (self.any_host(), self.calm_at.min(self.now() + self.below(4 * SECOND)));
            self.all().filter(|_| self.below(2) == 0).try_for_each(|at| self.start(at))?;
            match self.below(6) {
                0 if self.strikes(at, ProcessFault::Partition) => self.cut_off(at, until),
                1 if self.strikes(at, ProcessFault::Pause) => self.host(at).paused_until = until,
                0 | 1 => {}
                2 => copies[at] = self.disks[at].borrow().copy(),
                3 if E::SURVIVES_LOSS && !self.strikes(at, ProcessFault::DataLoss) => {}
                3 if E::SURVIVES_LOSS => {
                    self.reach(if copies[at].contents().records.is_empty() {
                        Path::Emptied
                    } else {
                        Path::PutBack
                    });
                    self.restart_with(at, copies[at].copy())?;
                }
                _ if !self.strikes(at, ProcessFault::Crash) => {}
                _ => {
                    self.hit(Fault::Crash);
                    self.host(at).is_off = self.below(2) == 0;
                    self.stop(at);
                }
            }
            self.tasks.sleep(self.delay(self.faults.interval)).await;
        }
        self.all().try_for_each(|at| self.start(at))?;
        self.tasks.sleep_until(self.calm_at).await;
        Ok(())
    }

    fn cut_off(&self, at: usize, until: u64) {
        self.hit(Fault::Split);
        for other in self.all() {
            self.host(at).cut_until[other] = until;
            self.host(other).cut_until[at] = until;
        }
    }

    /// Starts the program of a host, unless it runs.
    fn start(self: &Rc<Self>, at: usize) -> Check {
        if self.doors[at].borrow().is_none() {
            self.trace.borrow_mut().note(at, || Happening::Start);
            let door = succeeds("a node starts", runtime::start(self, at, E::start(self, at)))?;
            self.doors[at].replace(Some(door.clone()));
            let this = Rc::clone(self);
            self.tasks.spawn(Some(at), async move { this.expect(E::client(&this, at, door).await) });
        }
        Ok(())
    }

    fn stop(&self, at: usize) {
        self.tasks.abort(|owner| owner == Some(at));
        let process = std::mem::take(&mut self.host(at).process);
        drop((process, self.doors[at].take()));
        self.trace.borrow_mut().note(at, || Happening::Crash { lost: 0 });
    }

    fn restart_with(self: &Rc<Self>, at: usize, disk: MemoryDisk) -> Check {
        self.stop(at);
        self.disks[at].replace(disk);
        self.start(at)
    }

    /// Gives a voter an empty disk, or one from before a start that its peers have seen.
    async fn try_lost_voter<T>(
        self: &Rc<Self>,
        at: usize,
        request: impl Fn(E::Door) -> Call<Result<T, Error>>,
    ) -> Check {
        let copy = self.disks[at].borrow().copy();
        self.restart_with(at, copy.copy())?;
        self.tasks.sleep(5 * SECOND).await;
        self.restart_with(at, if self.below(2) == 0 { copy } else { MemoryDisk::default() })?;
        let error = request(self.door(at)).await.err();
        self.reach(Path::ShutOut);
        let has_remedy = error.as_ref().is_some_and(|error| error.to_string().contains("latest directory"));
        ensure(has_remedy, "a voter that has lost data stops", || format!("{error:?}"))
    }

    /// The settings of a host that lists all hosts.
    fn listed<D: 'static>(&self, at: usize, begin: fn(String, &'static str) -> Builder<D>) -> Builder<D> {
        let all = self.all().map(|host| address_of(host).to_string());
        begin(address_of(at).to_string(), "").cluster(all).storage(self.disks[at].borrow().open())
    }

    /// Repeats a check until it passes, for some seconds.
    async fn eventually(&self, seconds: u64, check: impl AsyncFn() -> Check) -> Check {
        let deadline = self.now() + seconds * SECOND;
        while self.now() < deadline && check().await.is_err() {
            self.tasks.sleep(SECOND / 10).await;
        }
        check().await
    }

    fn all(&self) -> Range<usize> {
        0..self.doors.len()
    }

    fn door(&self, at: usize) -> E::Door {
        self.doors[at].borrow().clone().expect("the node runs")
    }

    fn reach(&self, path: Path) {
        self.reached.borrow_mut().hit(path as usize);
    }
}

impl<E: Engine> Deref for World<E> {
    type Target = Rc<Site>;

    fn deref(&self) -> &Rc<Site> {
        &self.site
    }
}

fn succeeds<T>(invariant: &'static str, result: Result<T, Error>) -> Result<T, BrokenInvariant> {
    result.map_err(|error| BrokenInvariant { invariant, detail: error.to_string() })
}
