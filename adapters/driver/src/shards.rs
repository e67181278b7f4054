//! A state that is partitioned by key, so that more machines give more capacity.
#![allow(dead_code, reason = "no machine starts yet")]

mod client;
mod layout;
pub mod offline;
mod router;

pub use client::{ShardsClient, ShardsClientBuilder};
pub use router::Router;
