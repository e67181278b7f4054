//! Many groups on each of three nodes.
#![cfg(feature = "alloc")]

mod bytes;
#[path = "../support/driver.rs"]
mod driver;
mod isolation;
mod preferred_leaders;
mod quiescence;
mod raft_only;
mod restore;
#[path = "../support/sum.rs"]
mod sum;
mod support;
