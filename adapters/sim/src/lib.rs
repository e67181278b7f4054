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
//! - With the feature `workloads`, the module of that name has a workload for each engine of `quorate`.
//!
//! [`Coverage`] counts each [`Fault`] and each rare path of a workload, so that a test can require all of
//! them. Disks that lose synced writes ([`DiskFaults::loses_synced_writes`]) show that the invariants detect
//! a real error.
#![forbid(unsafe_code)]
#![cfg_attr(not(feature = "workloads"), allow(dead_code, reason = "the workloads use more of the world"))]

pub mod explore;
#[cfg(feature = "workloads")]
pub mod workloads;

#[cfg(feature = "workloads")]
mod checks;
mod world;

pub use world::coverage::{Coverage, Fault};
pub use world::disk_store::Disk;
pub use world::faults::{DiskFaults, Faults, MicrosRange, NetworkFaults, PartsPerMillion, ProcessFault};
pub use world::rng::SimRng;
pub use world::script::Script;
pub use world::simulation::{Outcome, Simulation};
pub use world::workload::{
    At, BrokenInvariant, Check, SubmitResult, TraceItem, Workload, WorkloadContext, ensure,
};
pub use world::{Report, Violation, World};
