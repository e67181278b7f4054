//! Checks that requests end in time, and do not time out early.

use quorate::{Instant, NodeId};
use quorate_sim::{At, Check, ensure, node_index};
use std::fmt::Debug;
use std::time::Duration;

/// A longer gap between two steps of a node may be a pause, and counts as this long.
const LONGEST_STEP: Duration = Duration::from_millis(100);

/// The time for which a node has run. It never exceeds the time on the node's clock, and a pause adds little.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RunningTime {
    total: Duration,
    last_step: Instant,
}

impl RunningTime {
    /// Counts a step of the node, and returns the time up to it.
    pub(crate) fn advance(&mut self, at: At) -> Duration {
        if let Some(clock) = at.clock {
            self.total += clock.since(self.last_step).min(LONGEST_STEP);
            self.last_step = clock;
        }
        self.total
    }
}

#[derive(Debug)]
struct PendingRequest<K> {
    key: K,
    /// The clock and the running time of the node when it accepted the request.
    accepted_at: Option<Instant>,
    running_time: Duration,
}

/// The pending requests of all nodes, oldest first.
#[derive(Debug)]
pub(crate) struct Timeouts<K> {
    nodes: Vec<(RunningTime, Vec<PendingRequest<K>>)>,
}

impl<K> Default for Timeouts<K> {
    fn default() -> Self {
        Self { nodes: Vec::new() }
    }
}

impl<K: Debug + PartialEq> Timeouts<K> {
    fn node(&mut self, node: NodeId) -> &mut (RunningTime, Vec<PendingRequest<K>>) {
        if self.nodes.len() <= node_index(node) {
            self.nodes.resize_with(node_index(node) + 1, Default::default);
        }
        &mut self.nodes[node_index(node)]
    }

    pub(crate) fn on_accepted(&mut self, at: At, key: K) {
        let (time, pending) = self.node(at.node);
        pending.push(PendingRequest { key, accepted_at: at.clock, running_time: time.advance(at) });
    }

    /// A request ended. If it timed out, it must have waited for `timeout`.
    pub(crate) fn on_ended(&mut self, at: At, key: &K, timeout: Option<Duration>) -> Check {
        let (_, pending) = self.node(at.node);
        let request = pending.iter().position(|request| request.key == *key).map(|at| pending.remove(at));
        let (Some(accepted_at), Some(now), Some(timeout)) =
            (request.and_then(|request| request.accepted_at), at.clock, timeout)
        else {
            return Ok(());
        };
        ensure(now.since(accepted_at) >= timeout, "no request times out early", || {
            format!("{key:?} of {} ends after {:?} of {timeout:?}", at.node, now.since(accepted_at))
        })
    }

    /// A machine with this deadline has no more outputs. Unless it waits to be woken, no request is older
    /// than `limit`.
    pub(crate) fn after_step(&mut self, at: At, deadline: Option<Instant>, limit: Duration) -> Check {
        let (time, pending) = self.node(at.node);
        let now = time.advance(at);
        let (Some(oldest), Some(clock)) = (pending.first(), at.clock) else { return Ok(()) };
        let waited = now - oldest.running_time;
        let is_wake_due = deadline.is_some_and(|deadline| deadline <= clock);
        ensure(waited <= limit || is_wake_due, "each request ends in time", || {
            format!("{:?} of {} has waited for {waited:?}, more than {limit:?}", oldest.key, at.node)
        })
    }

    /// The running time for which a request has been pending.
    pub(crate) fn waited(&mut self, at: At, key: &K) -> Option<Duration> {
        let (time, pending) = self.node(at.node);
        let now = time.advance(at);
        pending.iter().find(|request| request.key == *key).map(|request| now - request.running_time)
    }

    pub(crate) fn on_crash(&mut self, node: NodeId) {
        *self.node(node) = Default::default();
    }
}

/// Checks that a machine asks to be woken within `limit`.
pub(crate) fn check_deadline(at: At, deadline: Option<Instant>, limit: Duration, timer: &str) -> Check {
    let Some(clock) = at.clock else { return Ok(()) };
    ensure(
        deadline.is_some_and(|deadline| deadline <= clock.after(limit)),
        "each timer fires in time",
        || {
            let left = deadline.map(|deadline| deadline.since(clock));
            format!("{} sleeps for {left:?}, but its {timer} is due within {limit:?}", at.node)
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(250);

    fn at(millis: u64) -> At {
        let now = Instant::from_micros(millis * 1_000);
        At { now, node: NodeId::new(1), clock: Some(now) }
    }

    #[test]
    fn early_timeout_is_detected() {
        let mut timeouts = Timeouts::default();
        ["early", "punctual"].into_iter().for_each(|key| timeouts.on_accepted(at(0), key));
        assert!(timeouts.on_ended(at(249), &"early", Some(TIMEOUT)).is_err());
        assert_eq!(timeouts.on_ended(at(250), &"punctual", Some(TIMEOUT)), Ok(()));
    }

    #[test]
    fn late_timeout_is_detected_but_a_pause_is_none() {
        let mut timeouts = Timeouts::default();
        timeouts.on_accepted(at(0), ());
        assert_eq!(timeouts.after_step(at(5_000), None, TIMEOUT), Ok(()));
        assert_eq!(timeouts.after_step(at(5_100), None, TIMEOUT), Ok(()));
        assert_eq!(timeouts.after_step(at(5_200), Some(at(5_190).now), TIMEOUT), Ok(()));
        assert!(timeouts.after_step(at(5_200), None, TIMEOUT).is_err());
    }
}
