//! The tests of all protocols, as one program, so that their driver and their machines are compiled once.
//!
//! `calls` and `small` are apart because they also run without `alloc`, and `worlds` replaces the allocator.
#![cfg(feature = "alloc")]

#[path = "../support/driver.rs"]
mod driver;
#[path = "../support/sum.rs"]
mod sum;

mod balancer;
mod client_addresses;
mod cluster;
mod crdt;
mod deferral;
mod encodings;
mod exactly_once;
mod golden;
mod key_locks;
mod lock_service;
mod own_loop;
mod paxos;
mod placement;
mod properties;
mod raft_basics;
mod raft_properties;
mod raft_restore;
mod raft_scenarios;
mod raft_state;
mod replicated;
mod restores;
mod retirement;
mod saga;
mod shards;
mod swim;
mod two_phase;
mod xa;
