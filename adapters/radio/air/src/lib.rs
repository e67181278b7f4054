//! Simulated boards that run the unchanged tasks of `quorate-embassy`, in virtual time.
//!
//! [`Firmware`] tries a state of your own, under faults and through an update.
//!
//! A [`World`] has a radio channel ([`Medium`]), a chip of flash for each board ([`Nor`]), and embassy's
//! clock. A [`Cluster`] runs voters and clients in it. [`faults`] checks their invariants, and [`figures`]
//! measures them. The same seed gives the same run.

mod antenna;
mod cluster;
pub mod crowd;
pub mod faults;
pub mod figures;
mod firmware;
mod flash;
mod medium;
pub mod updates;
mod world;

pub use antenna::{Air, Antenna};
pub use cluster::{Cluster, Ledger, OnChange, SimulatedBoard};
pub use firmware::{Firmware, Violation};
pub use flash::{Chip, Nor, NorError};
pub use medium::{Arrival, ChannelBusy, Conditions, Counters, Medium, Station};
pub use world::World;

#[cfg(doctest)]
#[doc = include_str!("../../../../docs/boards/guides/simulated-boards.md")]
struct Guide;
