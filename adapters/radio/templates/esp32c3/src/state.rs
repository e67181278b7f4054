//! The stored types. This file names no chip, so that build.rs can check them.

/// The state of the cluster.
pub type Station = quorate_embassy::Locks;
