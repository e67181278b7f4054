//! The interface of a replica: the builder and the handles for programs, and the ports for operators.

pub(crate) mod admin;
pub(crate) mod backup;
pub(super) mod builder;
pub(crate) mod client;
pub(super) mod command;
pub(super) mod connect;
pub(super) mod handle;
pub(super) mod json;
pub(super) mod launch;
pub(crate) mod locks;
#[cfg(feature = "prometheus")]
mod metrics;
pub(crate) mod node_port;
#[cfg(feature = "http")]
mod pages;
pub(super) mod port;
pub(super) mod query;
mod recover;
pub(super) mod replica;
pub(super) mod watch;
