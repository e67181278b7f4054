//! Checks that a quorum confirms the leader after each read was requested (thesis 6.4).
//!
//! A read without this confirmation is stale only in rare schedules. The heartbeat rounds show it in all.

use super::workload::node_index;
use crate::world::workload::{At, Check, ensure};
use quorate::raft::{Message, ReadTicket, Round};
use quorate::{NodeId, Term};
use std::collections::VecDeque;

/// Orders the heartbeat rounds of all leaders.
type TermRound = (Term, Round);

/// The heartbeat rounds, and the reads that wait for the next one.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadRounds {
    /// The latest round that each node has started or answered.
    latest: Vec<TermRound>,
    /// The pending reads of each node, with the latest round of any node at their request.
    pending: Vec<VecDeque<(ReadTicket, TermRound)>>,
}

impl ReadRounds {
    pub(super) fn of(nodes: usize) -> Self {
        Self { latest: vec![TermRound::default(); nodes], pending: vec![VecDeque::new(); nodes] }
    }

    pub(super) fn on_sent(&mut self, at: At, message: &Message<'_, u64>) {
        if let Message::AppendEntries { term, round, .. }
        | Message::AppendEntriesReply { term, round, .. }
        | Message::AppendEntriesConflict { term, round, .. }
        | Message::Heartbeat { term, round, .. }
        | Message::HeartbeatReply { term, round, .. }
        | Message::InstallSnapshot { term, round, .. }
        | Message::InstallSnapshotReply { term, round, .. } = *message
        {
            let latest = &mut self.latest[node_index(at.node)];
            *latest = (term, round).max(*latest);
        }
    }

    pub(super) fn on_read(&mut self, at: At, ticket: ReadTicket) {
        let latest = self.latest.iter().copied().max().unwrap_or_default();
        self.pending[node_index(at.node)].push_back((ticket, latest));
    }

    pub(super) fn on_readable(&mut self, at: At, through: ReadTicket) -> Check {
        let pending = &mut self.pending[node_index(at.node)];
        let count = pending.partition_point(|(ticket, _)| *ticket <= through);
        let Some((_, before)) = pending.drain(..count).next_back() else { return Ok(()) };
        let confirmations = self.latest.iter().filter(|round| **round > before).count();
        let is_confirmed = self.latest.len() == 1 || confirmations * 2 > self.latest.len();
        ensure(is_confirmed, "a quorum confirms the leader after a read is requested", || {
            format!("{} serves a read that followed {before:?}, the nodes are in {:?}", at.node, self.latest)
        })
    }

    pub(super) fn on_crash(&mut self, node: NodeId) {
        self.pending[node_index(node)].clear();
    }
}
