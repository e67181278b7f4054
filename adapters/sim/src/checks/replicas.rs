//! Simulates the [`Replica`](quorate_driver::replica::Replica) that programs run.
//!
//! Its builder, handles, driver, node, handshakes and record log are the real ones. Only the runtime and the
//! disk are simulated. A state on disk has real files, which a crash puts back to an earlier moment.
//!
//! ```text
//!  clients, nemesis, trials      tasks of one executor, on simulated time
//!       |
//!  Replica<Probe<S>>             the probe tells the history about each call of the application
//!       |
//!  host: sockets, timer, jobs    slow, hung, failing, or cut off by a crash
//! ```

mod aimed;
mod clients;
mod laggards;
mod locks;
mod nemesis;
mod path;
mod probe;
mod process;
mod programs;
mod trials;
mod upgrades;

use super::application::{Checkable, Inspect};
use crate::nodes::directory::Scratch;
use crate::nodes::{SECOND, Site};
use crate::world::panics;
use crate::world::simulation::Leases;
use crate::{Coverage, Fault, Outcome, Simulation};
use path::Path;
use probe::{History, Numbered};
use process::Node;
use programs::Handle;
use quorate::Index;
use quorate::codec::encoded_bytes;
use std::cell::RefCell;
use std::ops::Deref;
use std::rc::Rc;

/// The replicas of an application on a site.
struct Cluster<S: Checkable> {
    site: Rc<Site>,
    settings: Settings,
    /// `None` while a host has no process.
    nodes: Vec<RefCell<Option<Node<S>>>>,
    /// The clients of the programs outside the cluster, while they are connected.
    clients: Vec<RefCell<Option<Handle<S>>>>,
    /// The commands with a key, each with the latest entry that was known before it.
    keyed: RefCell<Vec<(Numbered<S>, Index)>>,
    commands: Rc<[S::Command]>,
    inspect: Inspect<S>,
    history: RefCell<History>,
}

/// What all nodes of a run are started with.
struct Settings {
    /// The first node begins the cluster, and the others join it.
    is_initialized: bool,
    /// The release with which all hosts begin.
    first_version: u8,
    /// The size of the largest command.
    command_bytes: usize,
    timeout_micros: u64,
    election_micros: u64,
    leases: Leases,
    snapshot_entries: usize,
    log_bytes: u64,
    backlog_bytes: usize,
    event_bytes: usize,
    /// The number of programs outside the cluster, and the timeout of their clients.
    programs: usize,
    client_timeout_micros: u64,
    storage_bytes: usize,
    outgoing_bytes: usize,
    /// The bytes that a connection holds.
    window_bytes: usize,
}

/// Runs replicas whose clients choose among these commands.
pub(super) fn run<S: Checkable>(
    mut simulation: Simulation,
    commands: Rc<[S::Command]>,
    (inspect, earliest_version): (Inspect<S>, u8),
) -> Outcome {
    let (scratch, nodes, leases) = (Scratch::new(), simulation.nodes, simulation.leases());
    let rng = simulation.rng();
    let command_bytes = commands.iter().map(encoded_bytes).max().unwrap_or(0);
    let small_bytes = (1 << 10).max(16 * command_bytes);
    let settings = Settings {
        command_bytes,
        first_version: earliest_version + rng.below((S::VERSION - earliest_version + 1).into()) as u8,
        leases,
        is_initialized: nodes < 3 || rng.below(3) == 0,
        timeout_micros: rng.choose(&[SECOND, 2 * SECOND]),
        election_micros: rng.choose(&[150_000, 300_000]),
        snapshot_entries: rng.choose(&[8, 16, 48]),
        backlog_bytes: rng.choose(&[1 << 10, 4 << 10, 16 << 20]),
        event_bytes: rng.choose(&[2 << 10, 16 << 20]),
        programs: rng.choose(&[0, 1, 3]),
        client_timeout_micros: rng.choose(&[SECOND, 30 * SECOND]),
        storage_bytes: rng.choose(&[small_bytes, 64 << 20]),
        outgoing_bytes: rng.choose(&[2 * small_bytes, 8 << 20]),
        window_bytes: rng.choose(&[small_bytes, 64 << 20]),
        log_bytes: rng.choose(&[1, small_bytes as u64, 32 * small_bytes as u64, 8 << 30]),
    };
    let site = Site::new(simulation, &scratch);
    site.paths.replace(Coverage::of(Path::NAMES));
    let nodes = (0..nodes).map(|_| RefCell::default()).collect();
    let (history, clients) =
        (RefCell::default(), (0..settings.programs).map(|_| RefCell::default()).collect());
    let cluster = Rc::new(Cluster {
        site: Rc::clone(&site),
        settings,
        nodes,
        clients,
        keyed: RefCell::default(),
        commands,
        inspect,
        history,
    });

    cluster.begin();
    let result = panics::catch(|| site.run());
    // Tasks and sockets refer to the site.
    let _ = panics::catch(|| {
        site.tasks.abort(|_| true);
        cluster.nodes.iter().for_each(|node| drop(node.take()));
        cluster.clients.iter().for_each(|client| drop(client.take()));
        Ok(())
    });
    site.paths.borrow_mut().append(&site.host_paths.borrow());
    site.outcome(result)
}

impl<S: Checkable> Cluster<S> {
    fn begin(self: &Rc<Self>) {
        (0..self.hosts.len()).for_each(|at| self.host(at).release = self.settings.first_version);
        self.history.borrow_mut().allowed_version = self.settings.first_version;
        (0..self.hosts.len()).for_each(|at| self.spawn(Rc::clone(self).supervise(at)));
        self.spawn(Rc::clone(self).send_requests());
        (0..self.settings.programs).for_each(|at| self.spawn(Rc::clone(self).run_program(at)));
        self.spawn(Rc::clone(self).cause_faults());
        self.spawn(Rc::clone(self).change_releases());
        let this = Rc::clone(self);
        self.spawn(async move {
            this.tasks.sleep_until(this.calm_at).await;
            this.try_calm_cluster().await?;
            this.end.borrow_mut().get_or_insert(Ok(()));
            Ok(())
        });
    }

    fn reach(&self, path: Path) {
        self.paths.borrow_mut().hit(path as usize);
    }
}

impl<S: Checkable> Deref for Cluster<S> {
    type Target = Rc<Site>;

    fn deref(&self) -> &Rc<Site> {
        &self.site
    }
}
