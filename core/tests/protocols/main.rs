//! The tests of all protocols, as one program, so that their driver and their machines are compiled once.

#[cfg(feature = "alloc")]
#[path = "../../examples/cluster/mod.rs"]
mod blocking_cluster;
#[path = "../support/driver.rs"]
mod driver;
#[cfg(feature = "alloc")]
#[path = "../support/sum.rs"]
mod sum;

mod calls;
mod docs;
mod small;

#[cfg(feature = "alloc")]
mod balancer;
#[cfg(feature = "alloc")]
mod client_addresses;
#[cfg(feature = "alloc")]
mod cluster;
#[cfg(feature = "alloc")]
mod crdt;
#[cfg(feature = "alloc")]
mod deferral;
#[cfg(feature = "alloc")]
mod encodings;
#[cfg(feature = "alloc")]
mod exactly_once;
#[cfg(feature = "alloc")]
mod golden;
#[cfg(feature = "alloc")]
mod key_locks;
#[cfg(feature = "alloc")]
mod lock_service;
#[cfg(feature = "alloc")]
mod own_loop;
#[cfg(feature = "alloc")]
mod paxos;
#[cfg(feature = "alloc")]
mod placement;
#[cfg(feature = "alloc")]
mod properties;
#[cfg(feature = "alloc")]
mod raft_basics;
#[cfg(feature = "alloc")]
mod raft_properties;
#[cfg(feature = "alloc")]
mod raft_restore;
#[cfg(feature = "alloc")]
mod raft_scenarios;
#[cfg(feature = "alloc")]
mod raft_state;
#[cfg(feature = "alloc")]
mod replicated;
#[cfg(feature = "alloc")]
mod restores;
#[cfg(feature = "alloc")]
mod retirement;
#[cfg(feature = "alloc")]
mod saga;
#[cfg(feature = "alloc")]
mod settings;
#[cfg(feature = "alloc")]
mod shards;
#[cfg(feature = "alloc")]
mod swim;
#[cfg(feature = "alloc")]
mod two_phase;
#[cfg(feature = "alloc")]
mod worlds;
#[cfg(feature = "alloc")]
mod xa;
