//! Connections between nodes, without their sockets: handshake, frames, buffers and TLS.

pub(crate) mod admission;
pub(crate) mod backoff;
pub(crate) mod connections;
pub(crate) mod destination;
pub mod frames;
pub mod handshake;
pub(crate) mod lane;
pub(crate) mod link;
pub(crate) mod local_node;
#[cfg(all(unix, feature = "tls"))]
pub mod tls;
