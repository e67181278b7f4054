//! Checks that a node keeps its promises for leases, in true time and across restarts (thesis 6.4.1).
//!
//! A broken promise makes a read stale only in rare schedules. The messages show it in all.

use quorate::raft::{Campaign, Message};
use quorate::{Instant, NodeId, Term};
use quorate_sim::{At, Check, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Clone, Debug, Default)]
pub(super) struct Promises {
    /// The time at which each node got its last heartbeat. A promise starts then, or later.
    heartbeats: BTreeMap<NodeId, Instant>,
    ends: BTreeMap<NodeId, Instant>,
    /// The terms whose elections a leader has asked for.
    transfers: BTreeSet<Term>,
}

impl Promises {
    pub(super) fn on_delivered(&mut self, at: At, message: &Message<'_, u64>, term: Term) {
        if matches!(message, Message::Heartbeat { .. }) && message.term() >= term {
            self.heartbeats.insert(at.node, at.now);
        }
    }

    pub(super) fn on_sent(&mut self, at: At, message: &Message<'_, u64>) -> Check {
        match *message {
            Message::HeartbeatReply { promise_micros: micros @ 1.., .. } => {
                let end = self.heartbeats[&at.node].after(Duration::from_micros(micros.into()));
                self.ends.insert(at.node, end);
            }
            Message::RequestVote { term, campaign: Campaign::Transfer, .. } => {
                _ = self.transfers.insert(term)
            }
            Message::RequestVote { term, .. }
            | Message::RequestVoteReply { term, granted: true, pre_vote: false } => {
                let end = self.ends.get(&at.node).copied().unwrap_or_default();
                return ensure(
                    at.now >= end || self.transfers.contains(&term),
                    "a node keeps its promise",
                    || format!("{} sends {message:?}, {:?} too early", at.node, end.since(at.now)),
                );
            }
            _ => {}
        }
        Ok(())
    }
}
