//! Replies and messages on their way to a client, and the permits for large ones.

use super::End;
use crate::node::REQUEST_TIMEOUT;
use crate::resp::{Protocol, Value};
use crate::sync::{Permit, Semaphore, Timers};
use bytes::{Buf, BytesMut};
use futures_util::future::{BoxFuture, FutureExt};
use quorate_kv::keyspace::limits::BATCH_REPLY_BYTES;
use std::collections::VecDeque;
use std::task::{Context, Poll};

/// Maximum size of a request or reply that needs no permit. Encoding also pauses while this many bytes are
/// unsent.
pub(super) const SMALL_BYTES: usize = 64 * 1024;

/// A connection's claim on the permit for one large request or reply. All connections share these permits.
#[derive(Default)]
pub(super) enum LargePermit {
    #[default]
    None,
    Queued(BoxFuture<'static, Option<Permit>>),
    Held(#[expect(dead_code, reason = "dropping the permit releases it")] Permit),
}

impl LargePermit {
    /// Polls for the permit, and joins the queue for it on the first call. Returns true once the connection
    /// holds the permit. Fails if the connection has waited too long.
    pub(super) fn acquire(
        &mut self,
        permits: &Semaphore,
        timers: &Timers,
        context: &mut Context<'_>,
    ) -> Result<bool, End> {
        if let Self::None = self {
            let permits = permits.clone();
            let timers = timers.clone();
            let acquisition = async move { timers.timeout(REQUEST_TIMEOUT, permits.acquire(1)).await };
            *self = Self::Queued(acquisition.boxed());
        }

        if let Self::Queued(acquisition) = self {
            let Poll::Ready(permit) = acquisition.poll_unpin(context) else { return Ok(false) };
            *self = permit.map_or(Self::None, Self::Held);
        }

        if let Self::Held(_) = self { Ok(true) } else { Err(End::Overloaded) }
    }
}

/// The replies and messages that have not been sent to a client yet.
#[derive(Default)]
pub(super) struct Output {
    /// The replies and pub/sub messages that are not encoded yet.
    values: VecDeque<Waiting>,
    /// Total size of the waiting values whose origin is [`Origin::Copy`].
    copied_bytes: usize,
    /// One permit for each [`SMALL_BYTES`] by which `copied_bytes` exceeds `BATCH_REPLY_BYTES`.
    copy_permits: Vec<Permit>,
    bytes: BytesMut,
    /// The socket has accepted only a part of the bytes. Nothing more is encoded until all of them are sent.
    is_congested: bool,
    large_reply: LargePermit,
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
    /// The bytes were allocated for this client.
    Copy,
    /// The bytes are shared with the keyspace, or with other subscribers.
    Shared,
}

impl Output {
    pub(super) fn push(&mut self, value: Value, protocol: Protocol, origin: Origin) {
        let weight = value.weight();
        if origin == Origin::Copy {
            self.copied_bytes += weight;
        }
        self.values.push_back(Waiting { value, protocol, weight, origin });
    }

    pub(super) fn permit_large_reply(&mut self, permit: Permit) {
        self.large_reply = LargePermit::Held(permit);
    }

    /// Acquires or releases permits to match the size of the waiting values. Fails if too few permits are
    /// free.
    pub(super) fn reserve(&mut self, permits: &Semaphore) -> Result<(), End> {
        let needed = self.copied_bytes.saturating_sub(BATCH_REPLY_BYTES) / SMALL_BYTES;
        self.copy_permits.truncate(needed);
        while self.copy_permits.len() < needed {
            let permit = permits.try_acquire(1).ok_or(End::Overloaded)?;
            self.copy_permits.push(permit);
        }
        Ok(())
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
    pub(super) fn encode(
        &mut self,
        permits: &Semaphore,
        timers: &Timers,
        context: &mut Context<'_>,
    ) -> Result<bool, End> {
        let waiting_before = self.values.len();
        while self.accepts_bytes()
            && let Some(Waiting { value, protocol, weight, origin }) = self.values.front()
        {
            if *weight > SMALL_BYTES {
                let has_permit = self.large_reply.acquire(permits, timers, context)?;
                if !has_permit {
                    break;
                }
            }

            value.encode(*protocol, &mut self.bytes);
            if *origin == Origin::Copy {
                self.copied_bytes -= *weight;
            }
            self.values.pop_front();
        }
        Ok(self.values.len() < waiting_before)
    }

    pub(super) fn on_sent(&mut self, count: usize) {
        self.bytes.advance(count);
        self.is_congested = !self.bytes.is_empty();

        // Once a large reply is sent, its buffer is freed together with its permit.
        if !self.is_congested && matches!(self.large_reply, LargePermit::Held(_)) {
            self.large_reply = LargePermit::None;
            self.bytes = BytesMut::new();
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.bytes.len() + self.values.iter().map(|waiting| waiting.weight).sum::<usize>()
    }
}
