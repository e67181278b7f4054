//! The parts that both the simulator and a fuzz target need.

pub(crate) mod call;
#[cfg(not(target_family = "wasm"))]
pub(crate) mod directory;
pub(crate) mod invariant;
pub(crate) mod laws;
pub(crate) mod overflow;
pub(crate) mod panics;
pub(crate) mod text;
pub(crate) mod value;
pub(crate) mod watchdog;
