//! Keeps the connections of a tenant, and those without a login, within their share of the thread.

use super::Connection;
use crate::node::Meter;
use futures_util::future::{BoxFuture, FutureExt};
use std::task::Context;
use std::time::Duration;

/// The system takes about this time for a read or a write of a socket, and a nanosecond for each byte.
const TRANSFER: Duration = Duration::from_micros(5);
/// Requests of a new connection that do not wait for other guests. They suffice for a login.
const FREE_REQUESTS: u64 = 4;

/// The state of a connection at its meter.
#[derive(Default)]
pub(super) struct Pace {
    /// The place in the queue for a turn.
    turn: Option<BoxFuture<'static, ()>>,
    /// The processor time up to which this poll is charged.
    charged_to: Option<Duration>,
    pub(super) requests: u64,
}

impl Connection {
    /// Returns true if the connection may take a request or messages now, or encode the replies with which it
    /// `is_behind`. An unused turn lapses.
    pub(super) fn has_turn(&mut self, is_behind: bool, context: &mut Context<'_>) -> bool {
        if self.pace.turn.is_none() {
            let Some(meter) = self.meter().filter(|meter| meter.is_exhausted()).cloned() else { return true };
            let is_free = self.state.caller().is_none() && self.pace.requests < FREE_REQUESTS;
            let has_input = !self.input.is_starved && self.input.requests.len() > 0;
            let has_output = is_behind || self.can_take_messages();
            if is_free || !has_input && !has_output {
                return true;
            }
            if has_output || self.step.is_none() && self.next.is_none() && self.output.has_room() {
                self.pace.turn = Some(async move { meter.turn().await }.boxed());
            }
        }
        self.pace.turn.take_if(|turn| turn.poll_unpin(context).is_ready()).is_some()
    }

    /// Begins to measure a poll.
    pub(super) fn start_stopwatch(&mut self) {
        self.pace.charged_to = self.meter().map(|_| self.server.node.host.processor_time());
    }

    /// Charges the poll so far.
    pub(super) fn charge_stopwatch(&mut self) {
        let earlier = self.pace.charged_to;
        self.start_stopwatch();
        if let (Some(earlier), Some(now), Some(meter)) = (earlier, self.pace.charged_to, self.meter()) {
            meter.charge(now.saturating_sub(earlier));
        }
    }

    pub(super) fn charge_transfer(&self, bytes: usize) {
        self.meter()
            .into_iter()
            .for_each(|meter| meter.charge(TRANSFER + Duration::from_nanos(bytes as u64)));
    }

    fn meter(&self) -> Option<&Meter> {
        let guests = || self.state.caller().is_none().then_some(&self.servers.guests);
        self.server.node.tenant.as_ref().map(|tenant| &tenant.meter).or_else(guests)
    }
}
