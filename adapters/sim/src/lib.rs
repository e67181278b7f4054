//! Simulates a cluster of any [`DurableMachine`](quorate::DurableMachine) and checks its invariants at every
//! step.
//!
//! A [`World`] contains the nodes of a cluster, their network, disks and clocks. A seed determines the faults
//! and the whole run: the same seed gives the same run, byte for byte, in every build. The world uses a
//! machine only through the traits that drivers use, and every message and record passes through its codec.
//!
//! - A [`Workload`] describes one protocol: the requests of the clients, and the invariants.
//! - [`World`] runs it under the random [`Faults`] of a seed.
//! - [`Script`] runs one schedule step by step, for bugs that random seeds rarely find.
//! - [`MACHINES`] lists the protocols of this repository.
//!
//! [`Coverage`] counts each [`Fault`] and each rare path of a workload, so that a test can require all of
//! them. Disks that lose synced writes ([`DiskFaults::loses_synced_writes`]) show that the invariants detect
//! a real error.
#![forbid(unsafe_code)]

pub mod bank;
pub mod cluster;
pub mod commit;
pub mod counters;
pub mod election;
pub mod explore;
pub mod groups;
pub mod lock;
pub mod log;
pub mod members;
pub mod mutex;
pub mod raft;
pub mod register;
pub mod register_commit;
pub mod saga;
pub mod sessions;
pub mod swim;
pub mod three_phase;

mod clock;
mod coverage;
mod disk;
mod disk_store;
mod driver;
mod event_queue;
mod faults;
mod machine;
mod nemesis;
mod network;
mod node;
mod process;
mod replicated;
mod rng;
mod script;
mod timeouts;
mod trace;
mod workload;
mod world;

pub use coverage::{Coverage, Fault};
pub use disk_store::Disk;
pub use faults::{DiskFaults, Faults, MicrosRange, NetworkFaults, PartsPerMillion, ProcessFault};
use machine::machine;
pub use machine::{Outcome, SimulatedMachine, Simulation};
pub use rng::SimRng;
pub use script::Script;
pub use workload::{At, BrokenInvariant, Check, SubmitResult, TraceItem, Workload, WorkloadContext, ensure};
pub use world::{Report, Violation, World};

use quorate::election::{Bully, Ring};

/// The protocols of this repository. `quorate-sim`, the fuzz targets `<name>_world`, the tests and the checks
/// run each of them. A new protocol needs its module above and one line here.
pub const MACHINES: &[SimulatedMachine] = &[
    machine("raft", "Raft alone: proposals, reads, snapshots", |run| {
        run.with_slowness().workload(raft::Proposals::new)
    })
    .explored(explore::search::<raft::Machine, raft::Proposals>),
    machine("members", "Raft with members that join and leave", |run| {
        run.with_more_nodes(members::SPARE_NODES).with_slowness().workload(members::Operators::new)
    })
    .explored(explore::search::<members::Machine, members::Operators>),
    machine("lock", "Lock service: clients with sessions", |run| {
        run.with_slowness().workload(lock::Clients::new)
    }),
    machine("sessions", "Lock sessions that span groups", |run| run.workload(sessions::Clients::new)),
    machine("saga", "Sagas: customers, workers and services", |run| run.workload(saga::Clients::new)),
    machine("bank", "Transactions between Raft groups", |run| run.workload(bank::Clients::new)),
    machine("groups", "Many Raft groups on each node", |run| {
        run.with_slowness().workload(groups::BurstClients::new)
    }),
    machine("cluster", "A cluster of one group, whose operator is a fault", |run| {
        run.for_operator().workload(cluster::Site::<cluster::OneGroup>::new)
    })
    .explored(explore::search_bootstrap),
    machine("cluster-groups", "The same with several groups", |run| {
        run.for_operator().workload(cluster::Site::<cluster::ManyGroups>::new)
    }),
    machine("commit", "Two-phase commit between nodes", |run| run.workload(commit::Transfers::new))
        .explored(explore::search::<commit::Machine, commit::Transactions>),
    machine("register", "Registers without a leader", |run| run.workload(register::Clients::new))
        .explored(explore::search::<register::ExploredMachine, register::Changes>),
    machine("multi-paxos", "Multi-Paxos: a replicated log", |run| {
        run.workload::<quorate::paxos::MultiPaxos<u64, log::Space>, _>(log::Clients::new)
    }),
    machine("swim", "Members of a fleet that watch each other", |run| run.workload(swim::Observer::new))
        .without(ONE_WRITE_PER_START),
    machine("counters", "Counters, a quota and a set without agreement", |run| {
        run.workload(counters::Clients::new)
    })
    .without(ONE_WRITE_AT_A_TIME),
    machine("register-commit", "Atomic commit in registers", |run| {
        run.workload(register_commit::Applications::new)
    })
    // The workload of "register" checks what acceptors keep.
    .without(&[Fault::RecordsLost]),
    machine("mutex", "Mutual exclusion without a server", |run| run.workload(mutex::Clients::new))
        .without(ONE_WRITE_PER_START),
    machine("three-phase", "Three-phase commit, which partitions split", |run| {
        run.workload(three_phase::Transactions::new)
    })
    .explored(explore::search::<three_phase::Machine, three_phase::Transactions>)
    .known_to_violate(three_phase::SAME_DECISION),
    machine("bully", "Elections by the bully algorithm, which partitions split", |run| {
        run.workload::<election::Machine<Bully>, _>(election::Observers::new)
    })
    .without(NO_WRITES)
    .known_to_violate(election::ONE_LEADER),
    machine("ring", "Elections on a ring, which partitions split", |run| {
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
