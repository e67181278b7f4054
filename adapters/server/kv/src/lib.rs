//! The replicated application of the quorate server, without I/O.
//!
//! - [`keyspace`]: keys with values, expiry and revisions, as an [`Application`](quorate::Application) of a
//!   replicated log.
//! - [`service`]: the keyspace with a lock table and a saga table beside it, which is what the server
//!   replicates.
//! - [`account`]: the shares of tenants in these tables.
//! - [`digest`]: digests of the state, by which replicas are compared.
//! - [`numbering`]: the numbers that clients get for sessions and claims, which differ between clusters.
//!
//! The limits of the Redis frontend, such as the size of a value, are in [`keyspace::limits`].
#![no_std]
#![forbid(unsafe_code)]
#![cfg_attr(
    not(test),
    deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)
)]

extern crate alloc;
#[cfg(test)]
extern crate std;

pub mod account;
pub mod digest;
pub mod keyspace;
pub mod numbering;
pub mod service;
mod version;

pub use account::Account;
pub use version::VERSION;
