//! Runs a node and its frontend, and moves the bytes of clients.

mod host;
pub(crate) mod node;
pub(crate) mod operators;
pub(crate) mod server;
mod socket;
pub(crate) mod tls;
