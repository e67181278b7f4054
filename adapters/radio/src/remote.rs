//! Clients that are not voters. They send requests to any node by radio, and retry until they get a reply.
//!
//! A request is a number and a command. A reply repeats the number and adds the node to try next and the
//! outcome:
//!
//! ```text
//! request: number | command            MessageKind::Request; numbers are varints that grow
//! reply:   number | next | 0 | reply   MessageKind::Reply: the command was applied; `next` is 0, or 1 and a node ID
//!          number | next | 1           the node is busy, or the outcome is unknown: retry
//!          number | next | 2           the command is malformed or too long, and has no effect
//!          number | next | 3           the command was applied, but its reply is too long
//! ```
//!
//! Frames get lost, so a [`Client`] retries, and after some retries tries another node. Every node accepts
//! requests. The leader replies soonest, so replies name it. A node caches the last reply to each client
//! ([`ReplyCache`]), so a retry causes no second log entry. A command that was sent to two nodes may be
//! applied twice. The commands of a lock table tolerate that. Other applications need a session of
//! `quorate::replicated`.
//!
//! [`LockClient`] is a client of the lock table, and [`Fence`] checks fencing tokens at the protected resource.

mod client;
mod fence;
mod lock_client;
mod reply_cache;
mod serve;

pub use client::{Client, RetryPolicy};
pub use fence::{Fence, FenceDecision};
pub use lock_client::{LockClient, LockEvent};
pub use reply_cache::ReplyCache;

use quorate::codec::{self, BufferFull, Malformed, Sink};
use serde::{Serialize, de::DeserializeOwned};

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestOutcome<R> {
    /// The command was applied.
    Replied(R),
    /// The node is busy, or the outcome of the command is unknown.
    Unknown,
    /// The command is malformed, or too long for the [`ReplyCache`] or the log. A retry fails again.
    Invalid,
    /// The command was applied, but its reply is too long for the [`ReplyCache`].
    ReplyTooLong,
}

impl<R: Serialize + DeserializeOwned> RequestOutcome<R> {
    /// Encodes the outcome without the request's number.
    ///
    /// # Errors
    /// The sink is full.
    pub fn put(&self, sink: &mut impl Sink) -> Result<(), BufferFull> {
        match self {
            Self::Replied(reply) => {
                sink.put(&[0])?;
                codec::encode(reply, sink)
            }
            Self::Unknown => sink.put(&[1]),
            Self::Invalid => sink.put(&[2]),
            Self::ReplyTooLong => sink.put(&[3]),
        }
    }

    /// Decodes an outcome that takes up all of `bytes`.
    ///
    /// # Errors
    /// The bytes are malformed.
    pub fn take(bytes: &[u8]) -> Result<Self, Malformed> {
        match bytes.split_first() {
            Some((0, reply)) => codec::decode_exact(reply).map(Self::Replied),
            Some((1, [])) => Ok(Self::Unknown),
            Some((2, [])) => Ok(Self::Invalid),
            Some((3, [])) => Ok(Self::ReplyTooLong),
            _ => Err(Malformed::Content),
        }
    }
}

#[cfg(test)]
mod tests;
