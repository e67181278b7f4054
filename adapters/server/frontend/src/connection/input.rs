//! The requests that have arrived from a client, and the memory for them.

use super::budget::Claim;
use super::output::{FREE_BYTES, SMALL_BYTES};
use super::server::Server;
use crate::resp::{MAX_REQUEST_BYTES, Parts, RequestDecoder};
use bytes::BytesMut;
use std::task::{Context, Poll};

/// The connection always accepts this many bytes, and makes space for as many before each read.
pub(super) const READ_BYTES: usize = 16 * 1024;

/// The requests that were received and not handled yet.
#[derive(Default)]
pub(super) struct Input {
    pub(super) requests: RequestDecoder,
    /// The buffer holds no complete request.
    pub(super) is_starved: bool,
    /// The driver may append to the buffer.
    pub(super) accepts_bytes: bool,
    /// The client has closed its side of the socket.
    pub(super) has_ended: bool,
    large_request: Claim,
    /// The size of the buffer when the large request last made progress.
    progress_bytes: usize,
    /// The requests that are buffered while the client does not read.
    backlog: Claim,
}

/// What the rest of a connection needs from its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Demand {
    /// The connection starts no further request.
    Closed,
    /// The connection handles requests as they arrive.
    Requests,
    /// The client has to read first. Many clients send a whole pipeline before they do that. If the
    /// connection stopped reading too, each side would wait for the other.
    Backlog,
}

/// The server has no memory for the large request that is arriving.
#[derive(Debug)]
pub(super) struct NoSpace;

impl Input {
    /// Notes that the driver has appended bytes. An incomplete request makes progress only in steps of
    /// [`SMALL_BYTES`]. Otherwise a byte now and then would let it keep its buffer for days.
    pub(super) fn on_received(&mut self) {
        let buffered_bytes = self.requests.len();
        if !self.is_starved || buffered_bytes.abs_diff(self.progress_bytes) >= SMALL_BYTES {
            self.progress_bytes = buffered_bytes;
            self.large_request.on_progress();
        }
        self.backlog.on_progress();

        self.is_starved = false;
        self.accepts_bytes = false;
    }

    /// Discards the request that is arriving. Returns only its name.
    pub(super) fn skip(&mut self) -> Parts {
        self.is_starved = false;
        self.large_request.on_progress();
        self.requests.skip()
    }

    /// Decides whether the connection accepts further bytes, and counts the memory for them.
    pub(super) fn regulate(
        &mut self,
        demand: Demand,
        server: &Server,
        context: &mut Context<'_>,
    ) -> Result<(), NoSpace> {
        let buffered_bytes = self.requests.len();
        if buffered_bytes < SMALL_BYTES {
            self.release();
        }

        self.accepts_bytes = if self.has_ended || demand == Demand::Closed {
            self.large_request.stop_waiting();
            false
        } else if buffered_bytes < SMALL_BYTES {
            buffered_bytes < READ_BYTES || self.is_starved || demand == Demand::Backlog
        } else if self.is_starved {
            self.admit_large_request(server, context)?
        } else if demand == Demand::Backlog {
            // The buffer does not shrink until it is nearly empty.
            let needed_bytes = buffered_bytes.saturating_sub(FREE_BYTES);
            let held_bytes = self.backlog.bytes().max(needed_bytes);
            self.backlog.hold(&server.backlogs, held_bytes);
            needed_bytes < held_bytes || !server.backlogs.is_full()
        } else {
            false
        };
        Ok(())
    }

    /// Reserves the memory for the rest of a request. Returns false while the request waits for it.
    fn admit_large_request(&mut self, server: &Server, context: &mut Context<'_>) -> Result<bool, NoSpace> {
        let budget = &server.large_requests;
        let announced_bytes = self.requests.announced_bytes();

        if self.large_request.bytes() == 0 {
            match self.large_request.poll_space(budget, &server.node.timers, context) {
                Poll::Pending => return Ok(false),
                Poll::Ready(false) => return Err(NoSpace),
                // The margin is for the options that follow a large value.
                Poll::Ready(true) => self.large_request.hold(budget, announced_bytes + SMALL_BYTES),
            }
        } else if announced_bytes >= self.large_request.bytes() {
            // Requests would wait for each other if they waited while they hold memory.
            if budget.is_overdrawn() {
                return Err(NoSpace);
            }
            self.large_request.hold(budget, MAX_REQUEST_BYTES + SMALL_BYTES);
        }
        Ok(true)
    }

    fn release(&mut self) {
        let had_large_request = self.large_request.release();
        let had_backlog = self.backlog.release();
        if had_large_request || had_backlog {
            // Copying the remaining bytes to a new buffer frees the large one.
            *self.requests.buffer() = BytesMut::from(&self.requests.buffer()[..]);
        }
    }

    pub(super) const fn claims(&mut self) -> [&mut Claim; 2] {
        [&mut self.large_request, &mut self.backlog]
    }
}
