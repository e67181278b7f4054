//! Sends the requests of a board, one at a time, and retries each until it has a response.
//!
//! ```text
//!  board                               leader
//!    | -- hello, n ----------------------> |   writes nothing, and answers only if it has capacity
//!    | <--------- invitation, n, index --- |
//!    | -- command, n + 1, index ---------> |   one entry in the log
//!    | <-------------- response, n + 1 --- |
//! ```
//!
//! The number and the index make the command a [`Call`], which takes effect once. The leader drops a call
//! whose index is too old, and the caller cannot distinguish that from a lost response. A busy leader
//! therefore delays its invitations: a command that was never sent is known to have had no effect. A board
//! that is the only writer of the log skips the hello, and takes the index for its next command from the last
//! response.
//!
//! Each index comes with a *stamp*, which is the time on the leader's clock. Only that leader accepts the
//! request, and only for a while. It answers a later copy with a new invitation, which is of no use to
//! somebody who has only recorded the request.

use crate::config::{Timing, upgrade_delay};
use crate::frame::FrameHeader;
use crate::request::{Head, Packet, put_request};
use crate::{CommandError, FRAME_BYTES, MessageKind, Request, Response};
use quorate::codec::{self, Malformed};
use quorate::replicated::Call;
use quorate::{Application, Index, Instant, NodeId, Rng};

/// The most requests of other boards that may postpone one attempt.
const MAX_OVERHEARD: u8 = 128;
/// The request length that the estimate of a round trip assumes. The retry delay doubles for each full
/// multiple of this length in a request.
const ROUND_TRIP_BYTES: usize = 48;

/// The pending request of a board, and when to retry it. Times are in microseconds.
pub(crate) struct Caller<A: Application> {
    head: Head,
    /// The call has a recent log index, so the request itself can be sent. Until then, the board sends a
    /// *hello*, which asks for an index. The leader's answer to a hello is an *invitation*.
    is_invited: bool,
    /// The last reply on the channel during this request was for another board.
    is_passed_over: bool,
    /// Requests of other boards since the last attempt.
    overheard: u8,
    attempts: u32,
    /// While a request is pending, the time of its next attempt. After a response, the time until which the
    /// response's index can serve as an invitation. If the board is not invited, its next request waits until
    /// this time, so that other boards get a turn.
    retry_at: u64,
    expires_at: u64,
    round_trip: u64,
    heartbeat: u64,
    timeout: u64,
    rng: Rng,
    request: Option<Request<A::Command>>,
    response: Option<Response<A::Reply>>,
}

impl<A: Application> Caller<A> {
    pub(crate) const fn new(id: NodeId, timing: &Timing, seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        // A board stores no call numbers. Each boot starts at 48 random bits, so it does not repeat the
        // number of the last call, whose reply the cluster has cached.
        let number = rng.next() >> 16;
        Self {
            head: Head {
                call: Call { client: id.get(), number, since: Index::new(0) },
                stamp: Instant::from_micros(0),
            },
            is_invited: false,
            is_passed_over: false,
            overheard: 0,
            attempts: 0,
            retry_at: 0,
            expires_at: 0,
            round_trip: timing.round_trip,
            heartbeat: timing.heartbeat,
            timeout: timing.request_timeout,
            rng,
            request: None,
            response: None,
        }
    }

    /// A head with a number that no request uses. Valid only before the first request.
    pub(crate) const fn spare_head(&self) -> Head {
        self.head
    }

    /// Starts a request, and abandons the pending one.
    pub(crate) fn request(&mut self, now: Instant, request: Request<A::Command>) {
        let now = now.as_micros();
        let was_pending = self.request.is_some();
        self.request = Some(request);

        // Only a recent index is reused. The leader drops a call with a stale one, and the command would then
        // time out in doubt.
        let is_index_recent = now < self.retry_at;
        let may_skip_hello = match self.request {
            // A read needs an invitation that was made after its start.
            Some(Request::Read { number, .. }) => number > 0,
            _ => is_index_recent,
        };
        self.is_invited &= !was_pending && may_skip_hello;
        if self.is_invited || was_pending {
            self.retry_at = now;
        }

        self.head.call.number += 1;
        self.attempts = 0;
        self.expires_at = now + self.timeout;
        self.response = None;
        self.is_passed_over = false;

        // A request to finish an upgrade delays its first attempt. By then, the leader has forgotten the
        // firmware version of each member that is silent. Such a member then prevents the upgrade.
        if A::VERSION > 1 && matches!(self.request, Some(Request::FinishUpgrade)) {
            self.is_invited = false;
            self.retry_at = now + upgrade_delay(self.timeout);
            self.expires_at = self.retry_at + self.timeout;
        }
        if matches!(self.request, Some(Request::FinishUpgradeNow)) {
            self.request = Some(Request::FinishUpgrade);
        }
    }

    /// Encodes the next attempt into `packet` if one is due, and returns whether it did.
    pub(crate) fn poll(&mut self, now: Instant, packet: &mut Packet) -> bool {
        let Some(request) = &self.request else { return false };
        let now = now.as_micros();
        if self.expires_at <= now {
            // Only a command that was never sent is known to have had no effect.
            let was_never_sent = !self.is_invited;
            let is_refused = was_never_sent && self.is_passed_over;
            self.fail(if is_refused { CommandError::Busy } else { CommandError::TimedOut });
            return false;
        }
        if now < self.retry_at {
            return false;
        }

        // A packet with only the head is a hello.
        *packet = self.head.packet();
        if self.is_invited || !self.needs_leader() {
            let encoded = put_request::<A>(request, packet);
            if encoded.is_err() {
                self.fail(CommandError::Invalid);
                return false;
            }
        }

        // The backoff grows slowly, because most attempts fail through random loss. The jitter separates
        // boards that started together.
        let first_round_trips = if self.is_invited { 2 } else { 1 };
        let round_trips: u32 = first_round_trips + self.attempts / 4;
        let doublings = packet.len() / ROUND_TRIP_BYTES;
        let wait = (self.round_trip * u64::from(round_trips << doublings)).max(self.confirmation_wait());
        self.retry_at = now + wait + self.rng.below(wait / 4);
        self.attempts += 1;
        self.overheard = 0;
        true
    }

    /// Handles a response or an invitation. `payload` is the packet after the head. An empty payload is an
    /// invitation: the leader's permission to send the command with the index in `call`. Returns false if the
    /// packet is stale.
    pub(crate) fn on_response(
        &mut self,
        now: Instant,
        Head { call, stamp }: &Head,
        payload: &[u8],
    ) -> Result<bool, Malformed> {
        let is_for_other_call = call.number != self.head.call.number;
        if is_for_other_call || self.request.is_none() {
            return Ok(false);
        }

        let is_invitation = payload.is_empty();
        if !is_invitation {
            let Ok(response) = codec::decode_exact(payload) else {
                self.fail(CommandError::Unreadable);
                return Err(Malformed::Content);
            };
            self.response = Some(response);

            if let Some(Request::Read { .. }) = self.request {
                // The next chunk reuses the invitation, so that it does not wait for another heartbeat.
                self.request = None;
                self.retry_at = 0;
                return Ok(true);
            }

            let is_write = self.needs_leader();
            // A board that shares the log with others waits for its next turn.
            self.is_invited &= is_write && call.since == self.head.call.since.next();
            self.retry_at = if is_write { now.as_micros() + 2 * self.round_trip } else { 0 };
            self.request = None;
        } else if !self.is_invited {
            // An invitation restarts the timeout, and may have waited in a buffer while this board slept. It
            // must not revive a request that has timed out.
            if self.expires_at <= now.as_micros() {
                return Ok(false);
            }

            // The command gets another number than its hello. Otherwise a late invitation could move the
            // index past an entry that has applied the command, and the command could be applied twice.
            self.head.call.number += 1;
            self.is_invited = true;
            self.attempts = 0;
            self.retry_at = now.as_micros() + self.confirmation_wait();
            // The invitation may have come just before the timeout, so the command gets a timeout of its own.
            self.expires_at = now.as_micros() + self.timeout;
        } else if call.since < self.head.call.since {
            return Ok(false);
        }

        self.head.call.since = call.since;
        self.head.stamp = *stamp;
        Ok(true)
    }

    /// Observes a frame of `bytes` bytes, whichever board it is for. Notes whether the leader is answering
    /// other boards, and backs off while other boards send requests.
    pub(crate) fn on_overheard(&mut self, header: &FrameHeader, bytes: usize) {
        if header.kind == MessageKind::Reply {
            // A reply for this board clears `is_passed_over` even if the reply cannot be decrypted. A timeout
            // is then caused by a wrong key, and must not be reported as a busy leader.
            self.is_passed_over = !header.to.contains(NodeId::new(self.head.call.client));

            // The commands of other boards soon evict the session of this one, and its command then stays in
            // doubt. So each reply to another board takes back some of the backoff. The leader invites few
            // boards at a time, which limits these retries.
            if self.is_invited && self.is_passed_over {
                self.reduce_backoff();
            }
        }

        let awaits_invitation = self.request.is_some() && !self.is_invited;
        // Each request postpones the waiting clients by about a round trip, so that all of them together send
        // about one request per round trip.
        if header.kind == MessageKind::Request && awaits_invitation && self.overheard < MAX_OVERHEARD {
            self.overheard += 1;
            // The bound is two round trips, doubled for each `ROUND_TRIP_BYTES` of the overheard frame.
            let max_delay = self.round_trip * (2 << (bytes.min(FRAME_BYTES) / ROUND_TRIP_BYTES));
            self.retry_at += self.rng.below(max_delay);
        }
    }

    /// Takes back the backoff of one attempt.
    pub(crate) const fn reduce_backoff(&mut self) {
        self.attempts = self.attempts.saturating_sub(1);
    }

    /// The pause before an attempt that the leader can answer only after its next heartbeat.
    const fn confirmation_wait(&self) -> u64 {
        let starts_read = matches!(self.request, Some(Request::Read { number: 0, .. }));
        if starts_read && self.is_invited { self.heartbeat / 2 } else { 0 }
    }

    fn fail(&mut self, error: CommandError) {
        self.request = None;
        self.response = Some(Response::Failed(error));
        self.is_invited = false;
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
