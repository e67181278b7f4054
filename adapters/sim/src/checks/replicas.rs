//! Simulates the [`Replica`](quorate_node::replica::Replica) that programs run.
//!
//! It runs on the [harness for whole nodes](crate::nodes). A probe around the application tells the history
//! about each call, and clients and scenarios compare their answers with that history.

mod aimed;
mod bad_requests;
mod clients;
mod differences;
mod laggards;
mod large_states;
mod locks;
mod nemesis;
mod path;
mod probe;
mod process;
mod programs;
mod scenarios;
mod slow_requests;
mod upgrades;

use super::application::{Checkable, Inspect};
use crate::nodes::{self, Nodes, SECOND, Setup};
use crate::world::simulation::Leases;
use crate::{Outcome, Simulation};
use path::Path;
use probe::{History, Numbered};
use process::Node;
use programs::Handle;
use quorate::CommandIndex;
use quorate::codec::encoded_bytes;
use quorate_node::replica::SnapshotCost;
use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;

/// The replicas of an application on a site.
struct Cluster<S: Checkable> {
    nodes: Nodes<Node<S>>,
    settings: Settings,
    /// The clients of the programs outside the cluster, while they are connected.
    clients: Vec<RefCell<Option<Handle<S>>>>,
    /// The commands with a key, each with the latest entry that was known before it.
    keyed: RefCell<Vec<(Numbered<S>, CommandIndex)>>,
    commands: Rc<[S::Command]>,
    inspect: Inspect<S>,
    history: RefCell<History>,
    /// What the states pretend that their snapshots cost, and the length of a long pause.
    snapshot_cost: Cell<SnapshotCost>,
    pause_micros: Cell<u64>,
}

/// What all nodes of a run are started with.
struct Settings {
    /// The list of each node includes its own address.
    lists_itself: bool,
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
    let nodes = simulation.nodes;
    let leases = simulation.leases();
    let rng = simulation.rng();
    let command_bytes = commands.iter().map(encoded_bytes).max().unwrap_or(0);
    let small_bytes = (1 << 10).max(16 * command_bytes);
    let settings = Settings {
        command_bytes,
        first_version: earliest_version + rng.below((S::VERSION - earliest_version + 1).into()) as u8,
        leases,
        lists_itself: nodes >= 3 && rng.below(3) > 0,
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
    let setup = Setup {
        paths: Path::NAMES,
        window_bytes: settings.window_bytes,
        outgoing_bytes: settings.outgoing_bytes,
        max_record_bytes: (4_000 * (64 + command_bytes)).min(80 << 20) as u32,
    };
    let cluster = Cluster {
        nodes: Nodes::new(simulation, setup),
        clients: (0..settings.programs).map(|_| RefCell::default()).collect(),
        settings,
        keyed: RefCell::default(),
        commands,
        inspect,
        history: RefCell::default(),
        snapshot_cost: Cell::new(SnapshotCost::Low),
        pause_micros: Cell::default(),
    };
    cluster.choose_snapshot_cost();
    for at in cluster.all() {
        cluster.host(at).release = cluster.settings.first_version;
    }
    cluster.history.borrow_mut().allowed_version = cluster.settings.first_version;
    if cluster.settings.first_version == S::VERSION {
        cluster.history.borrow_mut().allows_latest_level = true;
        cluster.history.borrow_mut().latest_level_after = Some(0);
    }

    let site = Rc::clone(&cluster.site);
    let mut outcome = nodes::run(cluster);
    // Only this workload reaches all paths of the hosts.
    outcome.report.paths.merge(&site.host_paths.borrow());
    outcome
}

impl<S: Checkable> Cluster<S> {
    fn reach(&self, path: Path) {
        self.paths.borrow_mut().hit(path as usize);
    }
}

impl<S: Checkable> Deref for Cluster<S> {
    type Target = Nodes<Node<S>>;

    fn deref(&self) -> &Self::Target {
        &self.nodes
    }
}
