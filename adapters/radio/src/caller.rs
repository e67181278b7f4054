//! Requests of a board, one at a time, which it repeats until it has a response.
//!
//! ```text
//!  board                               leader
//!    | -- hello, n ----------------------> |   writes nothing, and answers only if it has room
//!    | <--------- invitation, n, index --- |
//!    | -- command, n + 1, index ---------> |   one entry in the log
//!    | <-------------- response, n + 1 --- |
//! ```
//!
//! The number and the index make the command a [`Call`], which takes effect once. The leader drops a call
//! whose index is too old, and the caller cannot tell that from a lost response. So a busy leader delays its
//! invitations: a command that was never sent is known to have had no effect. A board that has the log to
//! itself takes the index for its next command from the last response.

use crate::config::Timing;
use crate::frame::FrameHeader;
use crate::request::{Packet, put_call, put_request};
use crate::{CommandError, FRAME_BYTES, MessageKind, Request, Response};
use quorate::codec::{self, Malformed};
use quorate::replicated::Call;
use quorate::{Application, Index, Instant, NodeId, Rng};

/// Requests of other boards that may postpone one attempt.
const MAX_OVERHEARD: u8 = 128;
/// A round trip covers a short request. Waits double with each such length.
const ROUND_TRIP_BYTES: usize = 48;

/// The pending request of a board, and when to repeat it. Times are microseconds.
pub(crate) struct Caller<A: Application> {
    call: Call,
    /// The index of the call is recent.
    is_invited: bool,
    /// The last reply on the channel during this request was for another board.
    is_passed_over: bool,
    /// Requests of other boards since the last attempt.
    overheard: u8,
    attempts: u32,
    /// The next attempt. After a response, the end of the invitation, or of the pause for other boards.
    retry_at: u64,
    expires_at: u64,
    round_trip: u64,
    timeout: u64,
    rng: Rng,
    request: Option<Request<A::Command>>,
    response: Option<Response<A::Reply>>,
}

impl<A: Application> Caller<A> {
    pub(crate) const fn new(id: NodeId, incarnation: u32, timing: &Timing, seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        // Rule radio.client.erased: An erased board does not get the replies of its former self. An
        // incarnation still has more numbers than its flash has writes.
        let number = (incarnation as u64) << 32 | rng.next() >> 33;
        Self {
            call: Call { client: id.get(), number, since: Index::new(0) },
            is_invited: false,
            is_passed_over: false,
            overheard: 0,
            attempts: 0,
            retry_at: 0,
            expires_at: 0,
            round_trip: timing.round_trip,
            timeout: timing.request_timeout,
            rng,
            request: None,
            response: None,
        }
    }

    /// A call with a number that no request uses, for a board that has made none yet.
    pub(crate) const fn spare_call(&self) -> Call {
        self.call
    }

    pub(crate) fn request(&mut self, now: Instant, request: Request<A::Command>) {
        let (now, was_pending) = (now.as_micros(), self.request.replace(request).is_some());
        // Rule radio.client.recent: A command uses the index of a response only right after it.
        self.is_invited &= !was_pending && now < self.retry_at;
        if self.is_invited || was_pending {
            self.retry_at = now;
        }
        self.call.number += 1;
        (self.attempts, self.expires_at) = (0, now + self.timeout);
        (self.response, self.is_passed_over) = (None, false);
        // Rule radio.upgrade.delay: A member that was off when the call began prevents the upgrade.
        if A::VERSION > 1 && matches!(self.request, Some(Request::FinishUpgrade)) {
            (self.is_invited, self.retry_at) = (false, now + self.timeout / 2);
            self.expires_at = self.retry_at + self.timeout;
        }
    }

    /// Encodes the next attempt, if one is due. Returns whether one was.
    pub(crate) fn poll(&mut self, now: Instant, packet: &mut Packet) -> bool {
        let (Some(request), now) = (&self.request, now.as_micros()) else { return false };
        if self.expires_at <= now {
            // Rule radio.client.busy: Only a command that was never sent is known to have had no effect.
            let is_refused = !self.is_invited && self.is_passed_over;
            return self.fail(if is_refused { CommandError::Busy } else { CommandError::TimedOut });
        }
        if now < self.retry_at {
            return false;
        }
        put_call(&self.call, packet);
        if (self.is_invited || !self.needs_leader()) && put_request::<A>(request, packet).is_err() {
            return self.fail(CommandError::Invalid);
        }
        // The wait grows slowly, since most attempts fail by chance. Boards that began together do not stay
        // so.
        let round_trips = 1 + u32::from(self.is_invited) + self.attempts / 4;
        let wait = self.round_trip * u64::from(round_trips << (packet.len() / ROUND_TRIP_BYTES));
        self.retry_at = now + wait + self.rng.below(wait / 4);
        (self.attempts, self.overheard) = (self.attempts + 1, 0);
        true
    }

    /// Takes in the call of a response, and the rest of its packet. Returns whether it was awaited.
    pub(crate) fn on_response(&mut self, now: Instant, call: &Call, rest: &[u8]) -> Result<bool, Malformed> {
        // Rule radio.client.number: A response to an earlier request does not answer this one.
        if call.number != self.call.number || self.request.is_none() {
            return Ok(false);
        }
        if !rest.is_empty() {
            self.response = Some(codec::decode_exact(rest)?);
            let is_write = self.needs_leader();
            // Rule radio.client.turns: A board that shares the log with others waits for its next turn.
            self.is_invited &= is_write && call.since == self.call.since.next();
            self.retry_at = if is_write { now.as_micros() + 2 * self.round_trip } else { 0 };
            self.request = None;
        } else if !self.is_invited {
            // Rule radio.client.hello: A late answer to a hello does not renew the index of a sent command.
            self.call.number += 1;
            (self.is_invited, self.attempts, self.retry_at) = (true, 0, 0);
            // The invitation may have come just before the timeout, so the command gets a timeout of its own.
            self.expires_at = now.as_micros() + self.timeout;
        } else if call.since < self.call.since {
            return Ok(false);
        }
        self.call.since = call.since;
        Ok(true)
    }

    /// Takes note of a frame on the channel, for whichever board.
    pub(crate) fn on_overheard(&mut self, header: &FrameHeader, bytes: usize) {
        if header.kind == MessageKind::Reply {
            // A board that cannot open its replies has the wrong key, and no busy leader.
            self.is_passed_over = !header.to.contains(NodeId::new(self.call.client));
        }
        let is_waiting = self.request.is_some() && !self.is_invited;
        // Rule radio.client.crowd: Each request postpones the waiting clients by about a round trip, so that
        // a crowd sends no more than one in that time.
        if header.kind == MessageKind::Request && is_waiting && self.overheard < MAX_OVERHEARD {
            self.overheard += 1;
            self.retry_at +=
                self.rng.below(self.round_trip * (2 << (bytes.min(FRAME_BYTES) / ROUND_TRIP_BYTES)));
        }
    }

    /// Ends the request. Returns false, for the attempt that it replaces.
    fn fail(&mut self, error: CommandError) -> bool {
        (self.request, self.response, self.is_invited) = (None, Some(Response::Failed(error)), false);
        false
    }

    pub(crate) const fn take_response(&mut self) -> Option<Response<A::Reply>> {
        self.response.take()
    }

    pub(crate) const fn is_invited(&self) -> bool {
        self.is_invited
    }

    /// Returns false if any member can answer the pending request.
    pub(crate) const fn needs_leader(&self) -> bool {
        !matches!(self.request, Some(Request::LastNotification))
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.request.as_ref().map(|_| Instant::from_micros(self.retry_at.min(self.expires_at)))
    }
}
