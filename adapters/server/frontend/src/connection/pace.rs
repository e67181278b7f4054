//! Rate limiting: limits the processor time that a tenant's connections use on the node's thread. Clients
//! that are not logged in (guests) share one limit.

use super::Connection;
use crate::node::Meter;
use futures_util::future::{BoxFuture, FutureExt};
use std::task::Context;
use std::time::Duration;

/// Estimated time of one read or write of a socket. Each byte adds a nanosecond.
const TRANSFER: Duration = Duration::from_micros(5);
/// The first requests of a connection, up to this number, are exempt from the rate limit for clients that are
/// not logged in. This is enough to log in.
const FREE_REQUESTS: u64 = 4;

/// The state of a connection's rate limiting.
#[derive(Default)]
pub(super) struct Pace {
    /// The wait for the rate limiter, if the connection is throttled. The future completes when the
    /// connection may do its next piece of work.
    turn: Option<BoxFuture<'static, ()>>,
    /// The thread's processor time at the start of the poll, or at the last charge. Time after this reading
    /// has not been charged to the rate limiter yet. `None` if the connection is not rate-limited.
    charged_to: Option<Duration>,
    /// The number of requests that the connection has decoded.
    pub(super) requests: u64,
}

impl Connection {
    /// Returns true if the rate limit lets the connection work now: decode a request, take pub/sub messages,
    /// or encode replies. `has_waiting_replies` is true if replies are ready to be encoded.
    ///
    /// A throttled connection with work to do queues for a turn at the rate limiter. A turn is valid only for
    /// the call that returns true.
    pub(super) fn has_turn(&mut self, has_waiting_replies: bool, context: &mut Context<'_>) -> bool {
        if self.pace.turn.is_none() {
            let exhausted_meter = self.meter().filter(|meter| meter.is_exhausted()).cloned();
            let Some(meter) = exhausted_meter else { return true };

            let is_exempt = self.state.caller().is_none() && self.pace.requests < FREE_REQUESTS;
            let has_input = !self.input.is_starved && self.input.requests.len() > 0;
            let has_output = has_waiting_replies || self.can_take_messages();
            if is_exempt || (!has_input && !has_output) {
                return true;
            }

            let can_start_request = self.step.is_none() && self.next.is_none() && self.output.has_capacity();
            if has_output || can_start_request {
                self.pace.turn = Some(async move { meter.turn().await }.boxed());
            }
        }

        let Some(turn) = &mut self.pace.turn else { return false };
        let is_ready = turn.poll_unpin(context).is_ready();
        if is_ready {
            self.pace.turn = None;
        }
        is_ready
    }

    /// Reads the thread's processor time, so that the next charge counts from now.
    pub(super) fn start_stopwatch(&mut self) {
        self.pace.charged_to = self.meter().map(|_| self.server.node.host.processor_time());
    }

    /// Charges the processor time that this poll has used since the last charge.
    pub(super) fn charge_stopwatch(&mut self) {
        let previous_reading = self.pace.charged_to;
        self.start_stopwatch();
        if let Some(previous_reading) = previous_reading
            && let Some(current_reading) = self.pace.charged_to
            && let Some(meter) = self.meter()
        {
            meter.charge(current_reading.saturating_sub(previous_reading));
        }
    }

    pub(super) fn charge_transfer(&self, bytes: usize) {
        if let Some(meter) = self.meter() {
            meter.charge(TRANSFER + Duration::from_nanos(bytes as u64));
        }
    }

    /// The rate limiter of the connection's tenant, or the shared limiter of clients that are not logged in.
    /// `None` for an administrator.
    fn meter(&self) -> Option<&Meter> {
        let guests = || self.state.caller().is_none().then_some(&self.servers.guests);
        self.server.node.tenant.as_ref().map(|tenant| &tenant.meter).or_else(guests)
    }
}
