//! Pub/sub: messages have one order, and a subscriber gets none twice, and none from before its subscription.
//! Between two nodes, "before" also has to hold by their clocks.

use quorate::NodeId;
use quorate_sim::{Check, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of an event, and the time of day at its node.
pub(super) type Moment = (u64, Duration);

#[derive(Debug, Default)]
pub(super) struct Messages {
    /// The event at which the publisher of each message got its reply.
    pub(super) published_at: BTreeMap<u64, Moment>,
    /// The time of day at each node, in its last step.
    pub(super) clocks: BTreeMap<NodeId, Duration>,
    /// Pairs of messages that a subscriber got in this order.
    order: BTreeSet<(u64, u64)>,
}

impl Messages {
    pub(super) fn moment(&self, event: u64, node: NodeId) -> Moment {
        (event, self.clocks.get(&node).copied().unwrap_or_default())
    }

    /// A client that subscribed at an event gets a message, after others.
    pub(super) fn on_delivered(&mut self, message: u64, subscribed_at: Moment, earlier: &[u64]) -> Check {
        let is_new = self
            .published_at
            .get(&message)
            .is_none_or(|at| at.0 > subscribed_at.0 || at.1 >= subscribed_at.1);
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
