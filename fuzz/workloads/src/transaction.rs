//! Simulation of transactions between Raft groups: transfers between accounts, and the guarantees that
//! clients have.

mod accounts;
mod checks;
mod heuristics;
mod liveness;
mod operation;
mod serializability;
mod transactions;
mod workload;
mod write_history;

pub use accounts::{AccountRead, Bank, BankWriteSet, Overdrawn};
pub use workload::{Clients, Machine, Path};
