//! A deterministic simulator for replicated applications and for protocols.
//!
//! **To test an application**, call [`check`] in a test, and [`fuzz`] in a target of cargo-fuzz:
//!
//! ```
//! #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
//! struct Greatest(u32);
//!
//! impl quorate::State for Greatest {
//!     type Command = u32;
//!     type Reply = u32;
//!
//!     fn apply(&mut self, _: quorate::EntryMeta, number: &u32) -> u32 {
//!         self.0 = self.0.max(*number);
//!         self.0
//!     }
//! }
//!
//! quorate_sim::check::<Greatest>().seeds(3);
//! ```
//!
//! [`check_schema`] fails when a stored type changes in a way that old data cannot follow.
//!
//! **To test a protocol**, write a [`Workload`] for its [`DurableMachine`](quorate::DurableMachine): the
//! requests of the clients, and the invariants. A [`World`] has its nodes with their network, disks and
//! clocks. It uses a machine only as drivers do, and passes each message and record through its codec. The
//! same seed gives the same run in every build.
//!
//! - [`simulate`] runs it under the random [`Faults`] of many seeds. [`Coverage`] counts what they reach.
//! - [`Script`] runs one schedule step by step, for bugs that random seeds rarely find.
//! - [`explore`] visits all schedules of a small cluster.
//!
//! **A failure explains itself.** It is shrunk, printed as a test, and drawn on a [page](report::Page) below
//! `target/`.
//!
//! With the feature `workloads`, the module of that name has a workload for each engine of `quorate`, and
//! `playground` has what the page of that name runs.
#![forbid(unsafe_code)]
#![cfg_attr(
    any(not(feature = "workloads"), target_family = "wasm"),
    allow(dead_code, unused_imports, reason = "the workloads and `check` each use more of the world")
)]

pub mod explore;
#[cfg(feature = "workloads")]
pub mod playground;
pub mod report;
#[cfg(feature = "workloads")]
pub mod workloads;

mod checks;
mod trace;
mod world;

pub use checks::availability::Availability;
#[cfg(not(target_family = "wasm"))]
pub use checks::schema::check_schema;
#[cfg(not(target_family = "wasm"))]
pub use checks::state::{Checkable, Checker, Failure, check, fuzz};
pub use report::simulate;
pub use trace::{Happening, NodeView, TRACE_VERSION, TraceEvent, read_trace, write_trace};
pub use world::coverage::{Coverage, Fault};
pub use world::disk_store::Disk;
pub use world::faults::{DiskFaults, Faults, MicrosRange, NetworkFaults, PartsPerMillion, ProcessFault};
pub use world::health::Health;
pub use world::rng::SimRng;
pub use world::script::Script;
pub use world::simulation::{Outcome, Simulation};
pub use world::workload::{
    At, BrokenInvariant, Check, SubmitResult, TraceItem, Workload, WorkloadContext, ensure,
};
pub use world::{Report, Violation, World};

#[cfg(doctest)]
#[doc = include_str!("../../../docs/checking.md")]
struct Guide;
