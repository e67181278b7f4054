//! A workload for each engine of `quorate`, under the name of the engine. [`MACHINES`] lists them.
//!
//! Without the default feature `full`, there are only [`RAFT`], [`LOCK`] and [`COMMIT`], which have fuzz
//! targets of their own.
#![cfg_attr(not(feature = "full"), allow(unused, reason = "the other workloads share these modules"))]

#[cfg(feature = "full")]
pub mod cluster;
#[cfg(feature = "full")]
pub mod counters;
#[cfg(feature = "full")]
pub mod election;
pub mod lock_service;
#[cfg(feature = "full")]
pub mod mutex;
#[cfg(all(feature = "full", not(target_family = "wasm")))]
pub mod operator;
#[cfg(feature = "full")]
pub mod paxos;
pub mod raft;
#[cfg(feature = "full")]
pub mod saga;
#[cfg(all(feature = "full", not(target_family = "wasm")))]
pub mod shards;
#[cfg(feature = "full")]
pub mod stores;
#[cfg(feature = "full")]
pub mod swim;
#[cfg(feature = "full")]
pub mod three_phase;
pub mod two_phase;
pub mod views;

mod checks;
mod corner;
mod machine;
#[cfg(all(feature = "full", not(target_family = "wasm")))]
mod replica;
#[cfg(all(feature = "full", not(target_family = "wasm")))]
mod services;
#[cfg(all(feature = "full", not(target_family = "wasm")))]
mod xa;

pub use checks::replicated::Checked;
pub use corner::Corner;
pub use machine::SimulatedMachine;

use quorate_sim::{Fault, Simulation, explore};

use quorate::textbook::election::{Bully, Ring};

/// Raft alone.
pub const RAFT: SimulatedMachine =
    SimulatedMachine::new("raft", "Raft alone: proposals, reads, snapshots", |run| {
        let leases = run.leases();
        run.workload(|seed| raft::Proposals::new(seed).with_leases(leases))
    })
    .prepared(|run| run.with_slowness().with_leases())
    .explored(explore::search::<raft::Machine, raft::Proposals>);

/// The lock service.
pub const LOCK: SimulatedMachine =
    SimulatedMachine::new("lock", "Lock service: clients with sessions", |run| {
        run.workload(lock_service::Clients::new)
    })
    .prepared(Simulation::with_slowness);

/// Two-phase commit.
pub const COMMIT: SimulatedMachine =
    SimulatedMachine::new("commit", "Two-phase commit between nodes", |run| {
        run.workload(two_phase::Transfers::new)
    })
    .explored(explore::search::<two_phase::Machine, two_phase::Transactions>);

/// The protocols of this repository. `quorate-sim`, the fuzz targets, the tests and the checks
/// run each of them. A new protocol needs its module above and one line here.
#[cfg(feature = "full")]
pub const MACHINES: &[SimulatedMachine] = &[
    RAFT,
    SimulatedMachine::new("members", "Raft with members that join and leave", |run| {
        let run = run.with_more_nodes(raft::members::SPARE_NODES).with_slowness().with_leases();
        let leases = run.leases();
        run.workload(|seed| raft::members::Operators::new(seed, leases))
    })
    .explored(explore::search::<raft::members::Machine, Checked<raft::members::Operators>>),
    SimulatedMachine::new("small", "The machine of a board, to the end of narrow numbers", |run| {
        run.workload(raft::small::Clients::new)
    }),
    LOCK,
    SimulatedMachine::new("saga", "Sagas: customers, workers and services", |run| {
        run.workload(saga::Clients::new)
    }),
    SimulatedMachine::new("cluster", "A cluster whose operator is a fault", |run| {
        run.workload(cluster::Site::new)
    })
    .prepared(Simulation::for_operator),
    #[cfg(not(target_family = "wasm"))]
    SimulatedMachine::new("replica", "Whole nodes, with a state in memory or on disk", replica::run)
        .prepared(replica::prepare)
        .without(replica::NOT_OF_REPLICAS),
    #[cfg(not(target_family = "wasm"))]
    SimulatedMachine::new("xa", "Whole nodes that commit to several databases", xa::run)
        .prepared(Simulation::for_replicas)
        .without(replica::NOT_OF_REPLICAS),
    #[cfg(not(target_family = "wasm"))]
    SimulatedMachine::new(
        "services",
        "Whole nodes of registers, a mutex, a fleet or a counter",
        services::run,
    )
    .prepared(Simulation::for_replicas)
    .only_with(&[Fault::Dropped, Fault::Split, Fault::Crash]),
    #[cfg(not(target_family = "wasm"))]
    SimulatedMachine::new("shards", "Hosts that move the replicas of shards", shards::run)
        .prepared(shards::prepare)
        .only_with(&[Fault::Dropped, Fault::Split, Fault::Crash]),
    COMMIT,
    SimulatedMachine::new("register", "Registers without a leader", |run| {
        run.workload(paxos::register::Clients::new)
    })
    .explored(explore::search::<paxos::register::ExploredMachine, paxos::register::Changes>),
    SimulatedMachine::new("multi-paxos", "Multi-Paxos: a replicated log", |run| {
        run.workload::<quorate::textbook::multi_paxos::MultiPaxos<u64, paxos::log::Space>, _>(
            paxos::log::Clients::new,
        )
    }),
    SimulatedMachine::new("swim", "Members of a fleet that watch each other", |run| {
        run.workload(swim::Observer::new)
    })
    .without(ONE_WRITE_PER_START),
    SimulatedMachine::new("counters", "Counters, a quota and a set without agreement", |run| {
        run.workload(counters::Clients::new)
    })
    .without(ONE_WRITE_AT_A_TIME),
    SimulatedMachine::new("stores", "Counters whose stores are lost, and whose actors retire", stores::run)
        .without(ONE_WRITE_AT_A_TIME),
    SimulatedMachine::new("register-commit", "Atomic commit in registers", |run| {
        run.workload(paxos::commit::Applications::new)
    })
    // The workload of "register" checks what acceptors keep.
    .without(&[Fault::RecordsLost]),
    SimulatedMachine::new("mutex", "Mutual exclusion without a server", |run| {
        run.workload(mutex::Clients::new)
    })
    .without(ONE_WRITE_PER_START),
    SimulatedMachine::new("three-phase", "Three-phase commit, which partitions split", |run| {
        run.workload(three_phase::Transactions::new)
    })
    .explored(explore::search::<three_phase::Machine, three_phase::Transactions>)
    .known_to_violate(three_phase::SAME_DECISION),
    SimulatedMachine::new("bully", "Elections by the bully algorithm, which partitions split", |run| {
        run.workload::<election::Machine<Bully>, _>(election::Observers::new)
    })
    .without(NO_WRITES)
    .known_to_violate(election::ONE_LEADER),
    SimulatedMachine::new("ring", "Elections on a ring, which partitions split", |run| {
        run.workload::<election::Machine<Ring>, _>(election::Observers::new)
    })
    .without(NO_WRITES)
    .known_to_violate(election::ONE_LEADER),
];

/// Faults that need several writes in progress.
const ONE_WRITE_AT_A_TIME: &[Fault] = &[Fault::SyncBatched, Fault::SyncsOverlapped, Fault::TornTail];
/// Faults that need several writes in progress, or many writes.
const ONE_WRITE_PER_START: &[Fault] = &[
    Fault::SyncBatched,
    Fault::SyncsOverlapped,
    Fault::TornTail,
    Fault::SyncFailed,
    Fault::CrashBeforeWrite,
    Fault::CrashBeforeDurable,
    Fault::CrashBeforeReceipt,
];
/// Faults that need a write.
const NO_WRITES: &[Fault] = &[
    Fault::SyncBatched,
    Fault::SyncsOverlapped,
    Fault::TornTail,
    Fault::SyncFailed,
    Fault::CrashBeforeWrite,
    Fault::CrashBeforeDurable,
    Fault::CrashBeforeReceipt,
    Fault::RecordsLost,
    Fault::ReceiptDelayed,
];

#[cfg(feature = "full")]
impl SimulatedMachine {
    /// The entry of [`MACHINES`] with this name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<&'static Self> {
        MACHINES.iter().find(|machine| machine.name == name)
    }
}
