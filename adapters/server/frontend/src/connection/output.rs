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

/// Largest request and reply that need no permit. Encoding pauses while this much is unsent.
pub(super) const SMALL_BYTES: usize = 64 * 1024;

/// The permit for one large request or reply, of those that all connections share.
#[derive(Default)]
pub(super) enum Share {
    #[default]
    None,
    Queued(BoxFuture<'static, Option<Permit>>),
    Held(#[expect(dead_code, reason = "it returns when it is dropped")] Permit),
}

impl Share {
    /// Returns true if the connection has the permit. Fails if it has waited too long.
    pub(super) fn acquire(
        &mut self,
        permits: &Semaphore,
        timers: &Timers,
        context: &mut Context<'_>,
    ) -> Result<bool, End> {
        if let Self::None = self {
            let (permits, timers) = (permits.clone(), timers.clone());
            *self = Self::Queued(
                async move { timers.timeout(REQUEST_TIMEOUT, permits.acquire(1)).await }.boxed(),
            );
        }
        if let Self::Queued(permit) = self {
            let Poll::Ready(permit) = permit.poll_unpin(context) else { return Ok(false) };
            *self = permit.map_or(Self::None, Self::Held);
        }
        if let Self::Held(_) = self { Ok(true) } else { Err(End::Overloaded) }
    }
}

/// The values that a client has not got yet.
#[derive(Default)]
pub(super) struct Output {
    /// The replies to the requests that were in flight, or one inbox of messages.
    values: VecDeque<Waiting>,
    /// Size of those that are copies, and a permit for each [`SMALL_BYTES`] beyond one batch of queries.
    copied_bytes: usize,
    copies: Vec<Permit>,
    bytes: BytesMut,
    /// The client has taken only a part of the bytes. No more are added until it has all.
    is_congested: bool,
    large_reply: Share,
}

/// A value that is not encoded yet.
struct Waiting {
    value: Value,
    protocol: Protocol,
    weight: usize,
    origin: Origin,
}

/// Where the bytes of a value are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// They were made for this client.
    Copy,
    /// The keyspace or other subscribers have them, too.
    Shared,
}

impl Output {
    pub(super) fn push(&mut self, value: Value, protocol: Protocol, origin: Origin) {
        let weight = value.weight();
        self.copied_bytes += if origin == Origin::Copy { weight } else { 0 };
        self.values.push_back(Waiting { value, protocol, weight, origin });
    }

    /// Takes the permit for the next large reply.
    pub(super) fn permit_large_reply(&mut self, permit: Permit) {
        self.large_reply = Share::Held(permit);
    }

    /// Takes or returns permits for the values that wait. Fails if other connections have all.
    pub(super) fn reserve(&mut self, permits: &Semaphore) -> Result<(), End> {
        let needed = self.copied_bytes.saturating_sub(BATCH_REPLY_BYTES) / SMALL_BYTES;
        self.copies.truncate(needed);
        self.copies.extend((self.copies.len()..needed).map_while(|_| permits.try_acquire(1)));
        if self.copies.len() == needed { Ok(()) } else { Err(End::Overloaded) }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty() && self.bytes.is_empty()
    }

    /// Returns true if the connection may make further replies.
    pub(super) fn has_room(&self) -> bool {
        self.values.is_empty() && self.takes_bytes()
    }

    /// Returns true if values wait, and the client is ready for them.
    pub(super) fn can_encode(&self) -> bool {
        !self.values.is_empty() && self.takes_bytes()
    }

    fn takes_bytes(&self) -> bool {
        !self.is_congested && self.bytes.len() < SMALL_BYTES
    }

    /// Encodes values as far as there is room. Returns true if it has encoded any.
    pub(super) fn encode(
        &mut self,
        permits: &Semaphore,
        timers: &Timers,
        context: &mut Context<'_>,
    ) -> Result<bool, End> {
        let count = self.values.len();
        while let Some(Waiting { value, protocol, weight, origin }) =
            self.values.front().filter(|_| self.takes_bytes())
        {
            if *weight > SMALL_BYTES && !self.large_reply.acquire(permits, timers, context)? {
                break;
            }
            value.encode(*protocol, &mut self.bytes);
            self.copied_bytes -= if *origin == Origin::Copy { *weight } else { 0 };
            self.values.pop_front();
        }
        Ok(self.values.len() < count)
    }

    pub(super) fn on_sent(&mut self, count: usize) {
        self.bytes.advance(count);
        self.is_congested = !self.bytes.is_empty();
        if !self.is_congested && matches!(self.large_reply, Share::Held(_)) {
            (self.large_reply, self.bytes) = Default::default();
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.bytes.len() + self.values.iter().map(|waiting| waiting.weight).sum::<usize>()
    }
}
