//! Deterministic simulation testing and fuzzing, for replicated state machines and for protocols.
//!
//! **To test a [`State`]**, call [`check`] in a test, or [`fuzz`] in a target of cargo-fuzz. They find
//! nondeterminism, panics and broken invariants. `check` draws commands through [`Arbitrary`], and also runs
//! them on simulated clusters with crashes, partitions and disk faults:
//!
//! ```
//! use quorate_sim::{EntryMeta, State};
//!
//! #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
//! struct Greatest(u32);
//!
//! impl State for Greatest {
//!     type Command = u32;
//!     type Reply = u32;
//!
//!     fn apply(&mut self, _: EntryMeta, number: &u32) -> u32 {
//!         self.0 = self.0.max(*number);
//!         self.0
//!     }
//! }
//!
//! quorate_sim::check::<Greatest>();
//! ```
//!
//! [`check_schema`] fails when a changed type would misread stored data.
//!
//! **To test a protocol**, write a [`Workload`] for its [`DurableMachine`](quorate::DurableMachine): the
//! requests of the clients, and the invariants. A [`World`] simulates the network, the disks and the clocks
//! of its nodes, and passes each message and record through the codec. The same seed gives the same run in
//! every build.
//!
//! - [`simulate`] searches the first steps exhaustively, injects the [`Faults`] of many seeds, and reports
//!   their coverage.
//! - [`Script`] runs one schedule step by step, for bugs that random seeds rarely find.
//! - [`explore`] is a model checker: it visits all schedules of a small cluster.
//!
//! **To test whole nodes** of any service, with their real event loops and logs, write a [`nodes::Program`].
//!
//! **A failure is shrunk**, and printed with its cause and a regression test. An [HTML page](report::Page)
//! below `target/` draws it.
//!
//! # Features
//!
//! | features | the crate has |
//! |---|---|
//! | none | [`fuzz`], [`fuzz_with`] and [`check_schema`]; a fuzz target builds much faster this way |
//! | `world` | also [`World`], [`Script`], [`explore`] and the reports |
//! | `simulator` (default) | everything |
#![forbid(unsafe_code)]
#![cfg_attr(not(feature = "simulator"), allow(unused, reason = "the simulator shares these modules"))]

#[cfg(feature = "world")]
pub mod explore;
#[cfg(all(feature = "simulator", not(target_family = "wasm")))]
pub mod nodes;
#[cfg(feature = "world")]
pub mod report;

mod base;
mod checks;
#[cfg(feature = "world")]
mod trace;
#[cfg(feature = "world")]
mod world;

#[cfg(not(target_family = "wasm"))]
#[doc(no_inline)]
pub use arbitrary;
#[cfg(all(feature = "simulator", not(target_family = "wasm")))]
#[doc(no_inline)]
pub use quickcheck::{Arbitrary, Gen};
#[doc(no_inline)]
pub use quorate::{EntryMeta, State};

pub use base::invariant::{BrokenInvariant, Check, ensure};
#[cfg(feature = "simulator")]
pub use checks::protocol::simulate;
#[cfg(all(feature = "simulator", not(target_family = "wasm")))]
pub use checks::state::runs::{
    FromGen, check, check_corpus, check_corpus_with, check_with, replay, replay_in,
};
#[cfg(not(target_family = "wasm"))]
pub use checks::{
    application::Checkable,
    schema::check_schema,
    state::fuzzing::{FromBytes, fuzz, fuzz_with},
    state::{Checker, ClaimResult, Failure, Technique},
};
#[cfg(feature = "world")]
pub use {
    checks::availability::Availability,
    trace::{Happening, NodeView, TRACE_VERSION, TraceEvent, read_trace, write_trace},
    world::aim::Deviation,
    world::coverage::{Coverage, Fault},
    world::disk_store::Disk,
    world::driver::{node_id, node_index},
    world::exceptions::excused,
    world::faults::{DiskFaults, Faults, MicrosRange, NetworkFaults, PartsPerMillion, ProcessFault},
    world::health::Health,
    world::rng::SimRng,
    world::script::Script,
    world::simulation::{Leases, Outcome, Simulation},
    world::workload::{At, SubmitResult, TraceItem, Workload, WorkloadContext},
    world::{Report, Violation, World},
};

/// Further items for the workloads and the playground of this repository. They may change in any release.
#[cfg(feature = "world")]
#[doc(hidden)]
pub mod internals {
    pub use crate::base::overflow::warn_unless_checked;
    pub use crate::base::text::as_test;
    pub use crate::report::page::html;
    pub use crate::trace::{Recorder, Trace, Value, hash_snapshot};
    pub use crate::world::turn::Turn;
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
