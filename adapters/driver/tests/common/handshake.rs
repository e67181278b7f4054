//! The handshake as a test sends it, byte by byte.

/// Handshake version.
pub const VERSION: u8 = quorate_driver::handshake::VERSION;

/// Length of a greeting: what the node remembers of its peer, the key of its cluster, its membership, and two addresses.
pub const GREETING_BYTES: usize = 2 * 8 + 1 + 2 * 256;

/// Length of an introduction: an incarnation, a greeting, and the lane.
pub const INTRODUCTION_BYTES: usize = 8 + GREETING_BYTES + 1;

/// The lane of entries, and that of heartbeats.
pub const DATA: u8 = 0;
pub const URGENT: u8 = 1;

/// The membership of a node that votes.
pub const JOINED: u8 = 1;

/// The membership that a node sends to one that it does not know.
pub const RECEIVER_UNKNOWN: u8 = 4;

/// Greets from a peer that has joined, remembers nothing of the node, and has no key and no addresses.
pub fn greeting() -> [u8; GREETING_BYTES] {
    let mut bytes = [0; GREETING_BYTES];
    bytes[16] = JOINED;
    bytes
}

/// Introduces a peer in its first incarnation.
pub fn introduction(lane: u8) -> [u8; INTRODUCTION_BYTES] {
    let mut bytes = [0; INTRODUCTION_BYTES];
    bytes[4] = 1;
    bytes[8..][..GREETING_BYTES].copy_from_slice(&greeting());
    bytes[INTRODUCTION_BYTES - 1] = lane;
    bytes
}

/// Returns true if the sender of an introduction has joined.
pub fn has_joined(introduction: &[u8; INTRODUCTION_BYTES]) -> bool {
    introduction[8 + 16] == JOINED
}
