//! Checks that a quorum confirms the leader after each read was requested (thesis 6.4).
//!
//! A read without this confirmation is stale only in rare schedules. The heartbeat rounds show it in all.
//! A lease may replace the confirmation, but only while no later term has a leader.

use super::workload::Path;
use quorate::raft::{Message, ReadTicket, Round};
use quorate::{NodeId, Term};
use quorate_sim::{At, BrokenInvariant, ensure, node_index};
use std::collections::VecDeque;

/// Orders the heartbeat rounds of all leaders.
type TermRound = (Term, Round);

/// The heartbeat rounds, and the reads that wait for the next one.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadRounds {
    /// The latest round that each node has started or answered.
    latest: Vec<TermRound>,
    /// The round of the latest heartbeat to each node.
    asked: Vec<TermRound>,
    terms: Vec<Term>,
    /// The pending reads of each node, with the latest round of any node at their request.
    pending: Vec<VecDeque<(ReadTicket, TermRound)>>,
}

impl ReadRounds {
    pub(super) fn of(nodes: usize) -> Self {
        Self {
            latest: vec![TermRound::default(); nodes],
            asked: vec![TermRound::default(); nodes],
            terms: vec![Term::default(); nodes],
            pending: vec![VecDeque::new(); nodes],
        }
    }

    pub(super) fn on_sent(&mut self, at: At, to: NodeId, message: &Message<'_, u64>) {
        if let Message::Heartbeat { term, round, .. } = *message {
            self.asked[node_index(to)] = (term, round);
        }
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

    pub(super) fn on_term(&mut self, node: NodeId, term: Term) {
        self.terms[node_index(node)] = term;
    }

    pub(super) fn term(&self, node: NodeId) -> Term {
        self.terms[node_index(node)]
    }

    pub(super) fn on_read(&mut self, at: At, ticket: ReadTicket) {
        let latest = self.latest.iter().copied().max().unwrap_or_default();
        self.pending[node_index(at.node)].push_back((ticket, latest));
    }

    /// Returns the rare path on which these reads were confirmed, if any.
    pub(super) fn on_readable(
        &mut self,
        at: At,
        through: ReadTicket,
        has_leases: bool,
    ) -> Result<Option<Path>, BrokenInvariant> {
        let pending = &mut self.pending[node_index(at.node)];
        let count = pending.partition_point(|(ticket, _)| *ticket <= through);
        let Some((_, before)) = pending.drain(..count).next_back() else { return Ok(None) };
        let confirmations = self.latest.iter().filter(|round| **round > before).count();
        let is_confirmed = self.latest.len() == 1 || confirmations * 2 > self.latest.len();
        let detail = || {
            format!("{} serves a read that followed {before:?}, the nodes are in {:?}", at.node, self.latest)
        };
        ensure(is_confirmed || has_leases, "a quorum confirms the leader after a read is requested", detail)?;
        ensure(self.term(at.node) >= before.0, "a lease expires before another node leads", detail)?;

        if !is_confirmed {
            return Ok(Some(Path::LeaseRead));
        }
        let asked_followers = self.asked.iter().filter(|round| **round > before).count();
        Ok((asked_followers + 1 < self.asked.len()).then_some(Path::QuorumRead))
    }

    pub(super) fn on_crash(&mut self, node: NodeId) {
        self.pending[node_index(node)].clear();
    }
}
