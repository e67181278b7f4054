//! Limits the connections of a tenant to the tenant's share of the thread. All guests, the clients that are
//! not logged in, have one share together.

use super::Connection;
use crate::node::Meter;
use futures_util::future::{BoxFuture, FutureExt};
use std::task::Context;
use std::time::Duration;

/// Estimated time of one read or write of a socket. Each byte adds a nanosecond.
const TRANSFER: Duration = Duration::from_micros(5);
/// Number of requests of a new connection that do not wait for other guests. They suffice for a login.
const FREE_REQUESTS: u64 = 4;

/// The state of a connection's rate limiting.
#[derive(Default)]
pub(super) struct Pace {
    /// Completes when the connection has its turn at the meter.
    turn: Option<BoxFuture<'static, ()>>,
    /// The processor time up to which this poll is charged.
    charged_to: Option<Duration>,
    pub(super) requests: u64,
}

impl Connection {
    /// Returns true if the connection may now accept a request or messages, or encode waiting replies.
    /// `has_waiting_replies` says that such replies exist. An unused turn lapses.
    pub(super) fn has_turn(&mut self, has_waiting_replies: bool, context: &mut Context<'_>) -> bool {
        if self.pace.turn.is_none() {
            let Some(meter) = self.meter().filter(|meter| meter.is_exhausted()).cloned() else { return true };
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

    /// Begins to measure a poll.
    pub(super) fn start_stopwatch(&mut self) {
        self.pace.charged_to = self.meter().map(|_| self.server.node.host.processor_time());
    }

    /// Charges the processor time that this poll has used since the last charge.
    pub(super) fn charge_stopwatch(&mut self) {
        let earlier = self.pace.charged_to;
        self.start_stopwatch();
        if let Some(earlier) = earlier
            && let Some(now) = self.pace.charged_to
            && let Some(meter) = self.meter()
        {
            meter.charge(now.saturating_sub(earlier));
        }
    }

    pub(super) fn charge_transfer(&self, bytes: usize) {
        if let Some(meter) = self.meter() {
            meter.charge(TRANSFER + Duration::from_nanos(bytes as u64));
        }
    }

    fn meter(&self) -> Option<&Meter> {
        let guests = || self.state.caller().is_none().then_some(&self.servers.guests);
        self.server.node.tenant.as_ref().map(|tenant| &tenant.meter).or_else(guests)
    }
}
