//! The interface between a replica and its state, in memory or on disk.
//!
//! The driver runs a [`StateMachine`], and the simulator checks one. The trait has its own crate so that a
//! fuzz target compiles neither of them.

mod encoding;
#[doc(hidden)]
pub mod internals;
mod refusal;
mod state_machine;

pub use refusal::{DamagedState, Refusal};
pub use state_machine::{EncodingCheck, SnapshotCost, StateError, StateMachine, StateWriter};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
