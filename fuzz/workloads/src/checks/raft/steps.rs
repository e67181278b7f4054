//! Translates the records, messages and statuses of nodes into steps of the specification.
//!
//! A leader appends and counts in memory, so these steps are taken when they first show. That may be after it
//! has stored a later term. Therefore a new term, and all records behind it, are *deferred* until the node
//! sends a message, has no more outputs, or crashes: by then it has written all its entries. Before its term
//! ends, a leader counts what it may have counted.

use super::history::History;
use crate::Corner;
use crate::checks::refusal;
use quorate::raft::{Campaign, Content, FollowerStatus, MembershipChange, Message};
use quorate::{Index, NodeId, Position, Term};
use quorate_sim::{Check, node_index};
use quorate_specification::raft::{Constants, Kind, Log, Raft, Step};
use quorate_specification::{Conformance, Specification};

/// The limit of a count of which no output has shown how far it went.
pub(super) const UNSEEN: Index = Index::new(u32::MAX as u64);

pub(super) fn specification(nodes: usize, voters: &[NodeId]) -> Conformance<Raft> {
    let (node, first_voters) = ((1..=nodes).collect(), voters.iter().map(|id| id.get() as usize).collect());
    Conformance::new(&Constants { node, first_voters, max_term: 0 })
}

const fn log(last: Position) -> Log {
    Log { term: last.term.get() as usize, len: last.index.get() as usize }
}

impl History {
    fn take(&mut self, step: Step) -> Check {
        self.specification.take(&step).map_err(|claim| refusal(claim, format_args!("{step:?}")))
    }

    pub(super) fn take_message<C>(&mut self, from: NodeId, to: NodeId, message: &Message<'_, C>) -> Check {
        let (n, t) = (from.get() as usize, message.term().get() as usize);
        self.take_deferred(from)?;
        match *message {
            Message::RequestVote { campaign: Campaign::Election | Campaign::Transfer, .. } => {
                self.take_own_vote(n, t)
            }
            Message::RequestVoteReply { granted: true, pre_vote: false, .. } => {
                self.take(Step::Grant(n, t, to.get() as usize))
            }
            Message::AppendEntriesReply { matched, .. } if !self.is_installing(from, matched) => {
                self.take(Step::Acknowledge(n, t, matched.get() as usize))
            }
            Message::AppendEntries { leader_commit, .. } | Message::Heartbeat { leader_commit, .. } => {
                self.take_commit(from, leader_commit)
            }
            _ => Ok(()),
        }
    }

    fn take_own_vote(&mut self, n: usize, t: usize) -> Check {
        let node = self.specification.node(n);
        if node.term == t && node.granted.contains(n) { Ok(()) } else { self.take(Step::Grant(n, t, n)) }
    }

    /// A node writes an entry that no node has written before. It has committed no more than `commit`.
    pub(super) fn take_entry<C>(
        &mut self,
        node: NodeId,
        entry: Position,
        content: &Content<C>,
        commit: Index,
    ) -> Check {
        use MembershipChange::{AddLearner, RemoveLearner};
        let (n, Log { term: t, len }) = (node.get() as usize, log(entry));
        let (kind, step) = match content {
            Content::Noop | Content::Command(_) => (Kind::Plain, Step::Propose(n, t)),
            Content::Placeholder => (Kind::Placeholder, Step::Propose(n, t)),
            Content::LeaveJoint => (Kind::Change, Step::LeaveJoint(n, t)),
            Content::Membership(change) if matches!(change.get(), AddLearner(_) | RemoveLearner(_)) => {
                (Kind::Plain, Step::Propose(n, t))
            }
            Content::Membership(_) => {
                (Kind::Change, Step::Change(n, t, self.members_at(entry).voters().collect()))
            }
        };
        if t > self.specification.node(n).term {
            self.take_deferred(node)?;
        }
        if kind == Kind::Placeholder || self.specification.leader(t).is_none() {
            self.take_own_vote(n, t)?;
            return self.take(Step::Elect(n, t, len - 1, kind));
        }
        if kind == Kind::Change {
            // The leader may have counted under the voters before this entry.
            self.count_up_to(n, commit)?;
        }
        self.take(step)
    }

    /// Lets a leader count as many of these entries as the specification allows.
    pub(super) fn count_up_to(&mut self, n: usize, commit: Index) -> Check {
        let (raft, t) = (&self.specification, self.specification.node(n).term);
        let (known, commit) = (raft.commit(t), commit.get() as usize);
        if commit <= known || raft.leader(t) != Some(n) {
            return Ok(());
        }
        let advances = |k| raft.committed_by(n, t, k).is_ok_and(|log| known < log.len && log.len <= commit);
        // Only entries of its own term count, so the search skips the others.
        let inherited = self.term_history(Term::new(t as u64)).map_or(0, |term| log(term.previous).len);
        let counted = (known.max(inherited) + 1..=raft.appended(t).len.min(commit.saturating_add(1)))
            .rfind(|&k| advances(k));
        counted.map_or(Ok(()), |k| self.take(Step::Count(n, t, k)))
    }

    /// A node shows that an entry is committed. Its commit index may be greater: a snapshot ends before it.
    pub(super) fn take_commit(&mut self, node: NodeId, index: Index) -> Check {
        let n = node.get() as usize;
        self.count_up_to(n, index)?;
        let Some(term) = self.disks[node_index(node)].written.term_at(index) else { return Ok(()) };
        let (last, t) = (log(Position { term, index }), self.specification.node(n).term);
        if !self.specification.is_committed(last) {
            self.count_up_to(n, UNSEEN)?;
        }
        if let Some(change) = self.lost_change(node, last) {
            self.take(change)?;
            self.take(Step::Count(n, t, last.len))?;
        }
        if self.specification.is_committed(last) {
            return Ok(());
        }
        if self.specification.leader(t) == Some(n) {
            // Its refusal names the rule.
            self.take(Step::Count(n, t, last.len))?;
        }
        Err(refusal(
            "a commit index follows a leader's count",
            format_args!("the commit of {index} at {node}"),
        ))
    }

    /// The change of a joint configuration under which a former leader may have counted these entries.
    ///
    /// Such a change shows in no output if the entries of the next leader replace it before it is written.
    /// Leaving the joint configuration needs only the new voters, and any other change at least the old ones.
    fn lost_change(&self, node: NodeId, entries: Log) -> Option<Step> {
        let n = node.get() as usize;
        let t = self.specification.node(n).term;
        let is_replaced = log(self.last_log(node)).term > t;
        if !is_replaced || self.specification.leader(t) != Some(n) || self.specification.is_committed(entries)
        {
            return None;
        }

        let end = Index::new(self.specification.appended(t).len as u64);
        let members = self.members_at(Position { term: Term::new(t as u64), index: end });
        let changes = [Step::LeaveJoint(n, t), Step::Change(n, t, members.reversed()?.voters().collect())];
        changes.into_iter().find(|change| {
            let mut trial = Raft::clone(&self.specification);
            trial.take(change).is_ok() && trial.committed_by(n, t, entries.len) == Ok(entries)
        })
    }

    /// A node shows the last entry that it has applied.
    pub(super) fn take_applied(&mut self, node: NodeId, applied: Index) -> Check {
        let (n, k) = (node.get() as usize, applied.get() as usize);
        if k <= self.specification.node(n).applied || self.is_installing(node, applied) {
            return Ok(());
        }
        self.take(Step::Apply(n, k))
    }

    /// Returns true if an entry is in a durable snapshot from a leader. `Install` follows with the
    /// checkpoint.
    fn is_installing(&self, node: NodeId, index: Index) -> bool {
        self.disks[node_index(node)].durable.has_received(index)
    }

    /// A leader shows which entries it believes its followers to have.
    pub(crate) fn check_followers(
        &self,
        term: Term,
        followers: impl IntoIterator<Item = FollowerStatus>,
    ) -> Check {
        let is_wrong = |it: &FollowerStatus| {
            let stored = self.specification.matched(term.get() as usize, it.id.get() as usize);
            // No record names the term in which a snapshot has arrived.
            let installed = self.specification.node(it.id.get() as usize).snapshot;
            it.matched.get() as usize > stored.max(installed) && !self.is_installing(it.id, it.matched)
        };
        followers.into_iter().find(is_wrong).map_or(Ok(()), |it| {
            Err(refusal(
                "a leader counts only acknowledgements of its term",
                format_args!("a match of {} up to {} in {term}", it.id, it.matched),
            ))
        })
    }

    /// Records have been synced.
    pub(super) fn take_synced(&mut self, node: NodeId, count: usize) -> Check {
        let at = node_index(node);
        self.disks[at].deferred += count;
        while self.disks[at].deferred > 0 && !self.disks[at].is_new_term_next() {
            self.take_durable(node)?;
        }
        Ok(())
    }

    /// A node has written all entries that it has appended in earlier terms, or never will.
    pub(super) fn take_deferred(&mut self, node: NodeId) -> Check {
        (0..self.disks[node_index(node)].deferred).try_for_each(|_| self.take_durable(node))
    }

    /// The next record is durable. The steps lead to what the disk has with it.
    fn take_durable(&mut self, node: NodeId) -> Check {
        self.disks[node_index(node)].make_next_durable();
        let (n, disk) = (node.get() as usize, &self.disks[node_index(node)].durable);
        let (t, vote) = (disk.term.get() as usize, disk.vote.map_or(0, NodeId::get) as usize);
        let (before, base, last) = (self.specification.node(n), log(disk.base), log(disk.last()));
        let is_shortened = last != before.log && self.specification.is_prefix(last, before.log);
        if is_shortened && self.specification.leader(before.term) == Some(n) {
            self.take(Step::Withdraw(n, before.term, last.len))?;
        }
        if (t, vote) != (before.term, before.vote) {
            let shown = self.specification.commit(before.term);
            self.count_up_to(n, UNSEEN)?;
            if self.specification.commit(before.term) > shown {
                Corner::CountBeforeNewTerm.reach();
            }
            self.take(Step::Vote(n, t, vote))?;
        }
        if base.len > before.snapshot {
            if self.specification.is_prefix(base, before.log) {
                self.take(Step::Apply(n, base.len))?;
                self.take(Step::Compact(n, base.len))?;
            } else {
                self.take(Step::Install(n, self.sender_of(n, base), base.len))?;
            }
        }
        let stored = self.specification.node(n).log;
        if stored == last {
            return Ok(());
        }
        let kept = self.specification.common_prefix(stored, last);
        self.take(Step::Store(n, self.sender_of(n, last), kept, last.len))
    }

    /// The first term whose leader may have sent these entries to a node. Records do not name it.
    fn sender_of(&self, n: usize, entries: Log) -> usize {
        let (raft, node) = (&self.specification, self.specification.node(n));
        let mut terms = node.accepted.max(entries.term)..=node.term;
        terms.find(|&t| raft.is_prefix(entries, raft.appended(t))).unwrap_or(entries.term)
    }
}

#[cfg(test)]
mod tests;
