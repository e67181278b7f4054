//! Simulation of two-phase commit between nodes: transfers between accounts, and reads of all accounts.

mod accounts;
mod clients;
mod durable_facts;
mod events;
mod explored;
mod locks;
mod participants;
mod path;
mod transactions;
mod workload;

pub use accounts::{AccountStep, AccountSteps};
pub use explored::Transactions;
pub use path::Path;
pub use workload::{Machine, Transfers};
