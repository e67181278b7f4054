//! A state that is partitioned by key, so that more machines give more capacity.
#![allow(dead_code, reason = "no machine starts yet")]

mod admin;
mod builder;
mod client;
mod controller;
mod factory;
mod layout;
mod machine;
pub mod offline;
mod router;
mod status;
mod supervisor;

pub use client::{ShardsClient, ShardsClientBuilder};
pub use router::Router;
pub use status::{MachineStatus, MoveStatus, ShardStatus, ShardsStatus};
