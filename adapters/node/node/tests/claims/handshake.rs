//! The handshake as a test sends it, byte by byte.

use quorate::{ClusterId, NodeId};

/// Handshake version.
pub const VERSION: u8 = 3;

/// Length of a hello: its head, the lane, and an address after its length.
pub const HELLO_BYTES: usize = 32 + 1 + 1 + 255;

/// Length of a reply: its head and a verdict.
pub const REPLY_BYTES: usize = 32 + 1;

/// The lane of entries, and that of heartbeats.
pub const DATA: u8 = 0;
pub const URGENT: u8 = 1;

/// The start of a hello or a reply.
pub fn head(version: u8, cluster: ClusterId, from: NodeId, to: NodeId) -> Vec<u8> {
    let numbers = [cluster.get(), from.get(), to.get()];
    [b"quorate", &[version][..], &numbers.map(u64::to_le_bytes).concat()].concat()
}

/// A hello without an address, which fixed members do not need.
pub fn hello(cluster: ClusterId, from: NodeId, to: NodeId, lane: u8) -> Vec<u8> {
    let mut bytes = head(VERSION, cluster, from, to);
    bytes.push(lane);
    bytes.resize(HELLO_BYTES, 0);
    bytes
}
