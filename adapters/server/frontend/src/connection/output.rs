//! Replies and messages on their way to a client, and the memory for them.

use super::budget::{Budget, Claim};
use super::server::Server;
use crate::node::{REQUEST_TIMEOUT, RequestKind, Unavailable};
use crate::resp::{Protocol, Value};
use bytes::{Buf, BytesMut};
use quorate_kv::keyspace::Blob;
use quorate_kv::keyspace::limits::BATCH_REPLY_BYTES;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};

/// Maximum size of a request that needs no budget. Encoding also pauses while this many bytes are unsent.
pub(super) const SMALL_BYTES: usize = 64 * 1024;
/// The size of the replies, and of the pipelined requests, that a connection buffers outside the budgets.
pub(super) const FREE_BYTES: usize = BATCH_REPLY_BYTES;
/// A string of this size counts once, however many replies share it. Smaller ones are not worth a look-up.
const TRACKED_BYTES: usize = 1024;

/// The replies and messages that have not been sent to a client yet.
#[derive(Default)]
pub(super) struct Output {
    /// The replies and pub/sub messages that are not encoded yet.
    values: VecDeque<Waiting>,
    copies: Copies,
    bytes: BytesMut,
    /// The length of `bytes` before the socket took some. Their memory is in use until all are sent.
    encoded_bytes: usize,
    /// The socket has accepted only a part of the bytes. Nothing more is encoded until all of them are sent.
    is_congested: bool,
    pub(super) claim: Claim,
}

/// A value that is not encoded yet.
struct Waiting {
    value: Value,
    protocol: Protocol,
    weight: usize,
    origin: Origin,
}

/// Whether a waiting value takes memory of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The bytes were allocated for this client, or may outlast their key.
    Copy,
    /// A query has returned bytes that are shared with the keyspace.
    Shared,
    /// The bytes are shared with other subscribers.
    Message,
}

/// The memory of the waiting values whose origin is [`Origin::Copy`].
#[derive(Default)]
struct Copies {
    bytes: usize,
    /// How often each large string occurs, by its address.
    occurrences: BTreeMap<usize, usize>,
}

impl Copies {
    fn add(&mut self, value: &Value, weight: usize) {
        self.bytes += weight;
        visit_large_strings(value, &mut |string| {
            let count = self.occurrences.entry(string.as_ptr().addr()).or_default();
            *count += 1;
            if *count > 1 {
                self.bytes -= string.len();
            }
        });
    }

    fn remove(&mut self, value: &Value, weight: usize) {
        visit_large_strings(value, &mut |string| {
            let address = string.as_ptr().addr();
            if let Some(count @ 2..) = self.occurrences.remove(&address) {
                self.occurrences.insert(address, count - 1);
                self.bytes += string.len();
            }
        });
        self.bytes -= weight;
    }
}

fn visit_large_strings(value: &Value, visit: &mut impl FnMut(&Blob)) {
    if let Value::Array(values) = value {
        for value in values {
            visit_large_strings(value, visit);
        }
    } else if let Value::Bulk(string) = value
        && string.len() >= TRACKED_BYTES
    {
        visit(string);
    }
}

impl Output {
    pub(super) fn push(&mut self, value: Value, protocol: Protocol, origin: Origin) {
        let weight = value.weight();
        if origin == Origin::Copy {
            self.copies.add(&value, weight);
        }
        self.values.push_back(Waiting { value, protocol, weight, origin });
    }

    /// Counts the memory of the output against the budget.
    pub(super) fn count_bytes(&mut self, budget: &Arc<Budget>) {
        match (self.copies.bytes + self.encoded_bytes).saturating_sub(FREE_BYTES) {
            0 => _ = self.claim.release(),
            bytes => self.claim.hold(budget, bytes),
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty() && self.bytes.is_empty()
    }

    /// Returns true if the connection may produce further replies.
    pub(super) fn has_capacity(&self) -> bool {
        self.values.is_empty() && self.accepts_bytes()
    }

    /// Returns true if values are waiting to be encoded, and the send buffer has space.
    pub(super) fn can_encode(&self) -> bool {
        !self.values.is_empty() && self.accepts_bytes()
    }

    fn accepts_bytes(&self) -> bool {
        !self.is_congested && self.bytes.len() < SMALL_BYTES
    }

    /// Encodes waiting values until the buffer is full. Returns true if any value was encoded.
    pub(super) fn encode(&mut self, server: &Server, context: &mut Context<'_>) -> bool {
        let waiting_before = self.values.len();
        while self.accepts_bytes()
            && let Some(Waiting { value, protocol, weight, origin }) = self.values.front_mut()
        {
            // Encoding a shared value makes a copy, which needs space. The connection queues for it only with
            // an empty buffer, because it would hold up the queue while it waits for its client.
            if *weight > FREE_BYTES && *origin != Origin::Copy {
                if !self.bytes.is_empty() {
                    break;
                }
                match self.claim.poll_space(&server.replies, &server.node.timers, context) {
                    Poll::Pending => break,
                    Poll::Ready(true) => {}
                    // A message cannot be refused, so it queues again.
                    Poll::Ready(false) if *origin == Origin::Message => {
                        context.waker().wake_by_ref();
                        break;
                    }
                    Poll::Ready(false) => {
                        *value = Unavailable::BuffersFull.into();
                        server.node.host.on_reply(RequestKind::Read, REQUEST_TIMEOUT, value);
                    }
                }
            }

            value.encode(*protocol, &mut self.bytes);
            self.encoded_bytes = self.bytes.len();
            if *origin == Origin::Copy {
                self.copies.remove(value, *weight);
            }
            self.values.pop_front();
        }
        self.values.len() < waiting_before
    }

    pub(super) fn on_sent(&mut self, count: usize) {
        self.bytes.advance(count);
        self.is_congested = !self.bytes.is_empty();
        self.claim.on_progress();

        if !self.is_congested {
            if self.encoded_bytes > FREE_BYTES {
                self.bytes = BytesMut::new();
            }
            self.encoded_bytes = 0;
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.bytes.len() + self.values.iter().map(|waiting| waiting.weight).sum::<usize>()
    }
}
