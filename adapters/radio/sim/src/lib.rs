//! Simulated boards that run the unchanged tasks of `quorate-embassy`, in virtual time.
//!
//! [`Firmware`] tries a state of your own, under faults and through an update. With [`Outputs`], it
//! also checks what the boards do with their pins.
//!
//! A [`World`] has a radio channel ([`Medium`]), a chip of flash for each board ([`Nor`]), and embassy's
//! clock. A [`Cluster`] runs voters and clients in it. The same seed gives the same run.

mod antenna;
mod cluster;
mod entropy;
mod firmware;
mod flash;
mod medium;
mod overflow;
mod watchdog;
mod world;

pub use antenna::{Antenna, Channel};
pub use cluster::{Cluster, Ledger, OnChange, SimulatedBoard};
pub use entropy::Entropy;
pub use firmware::{Firmware, Hardware, Outputs, Pins, Violation};
// These scenarios need a firmware of this repository's workloads. Any release may change them.
#[doc(hidden)]
pub use firmware::{interrupt_catch_up, replay_early_command};
pub use flash::{Chip, Nor, NorError, Wear};
pub use medium::{Conditions, Counters, Medium};
pub use watchdog::SimulatedWatchdog;
pub use world::World;

#[cfg(doctest)]
#[doc = include_str!("../../../../docs/boards/guides/simulated-boards.md")]
struct Guide;

#[cfg(doctest)]
#[doc = include_str!("../../../../docs/boards/guides/outputs.md")]
struct OutputsGuide;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
