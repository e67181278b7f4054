//! Pub/sub: messages have one order, and a subscriber gets none twice, and none from before its subscription.

use quorate_sim::{Check, ensure};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Messages {
    /// The event at which the publisher of each message got its reply.
    pub(super) published_at: BTreeMap<u64, u64>,
    /// Pairs of messages that a subscriber got in this order.
    order: BTreeSet<(u64, u64)>,
}

impl Messages {
    /// A client that subscribed at an event gets a message, after others.
    pub(super) fn on_delivered(&mut self, message: u64, subscribed_at: u64, earlier: &[u64]) -> Check {
        let is_new = self.published_at.get(&message).is_none_or(|at| *at > subscribed_at);
        ensure(is_new, "a subscriber gets no old message", || {
            format!("message {message} was published before it subscribed")
        })?;
        let is_in_order = |before: &u64| *before != message && !self.order.contains(&(message, *before));
        ensure(earlier.iter().all(is_in_order), "messages have one order", || {
            format!("message {message} follows {earlier:?}")
        })?;
        self.order.extend(earlier.last().map(|before| (*before, message)));
        Ok(())
    }
}
