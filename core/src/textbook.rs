//! Protocols of the textbooks, for study and for comparison. No other module of this crate builds on them.
//!
//! These are safe in a partition:
//!
//! - [`ricart_agrawala`]: mutual exclusion without a server. One silent node blocks all others.
//! - [`multi_paxos`]: a replicated log, for comparison with [`Raft`](crate::Raft).
//! - [`paxos_commit`]: atomic commit as the value of a register.
//!
//! These fail in a partition, and must not protect data:
//!
//! - [`three_phase`]: three-phase commit.
//! - [`election`]: the bully and ring elections.

pub mod election;
pub mod multi_paxos;
pub mod paxos_commit;
pub mod ricart_agrawala;
pub mod three_phase;
