//! `Raft.tla`, which explains the variables and the actions.

mod logs;

pub use logs::{Kind, Log, Nodes};

use crate::{Specification, StepVerdict, require};
use logs::{Entry, Logs};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A node, from 1 to 63.
pub type NodeNumber = usize;
/// A term, from 1.
pub type Term = usize;
/// A number of entries.
pub type Index = usize;

/// The constants of the module.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Constants {
    /// All nodes.
    pub node: Nodes,
    /// The voters of the empty log.
    pub first_voters: Nodes,
    /// The greatest term. Only TLA+ needs that limit.
    pub max_term: Term,
}

/// An action with its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// A node stores a term and its vote, or 0.
    Vote(NodeNumber, Term, NodeNumber),
    /// A node sends its vote, or uses its own.
    Grant(NodeNumber, Term, NodeNumber),
    /// A candidate appends its first entry after so many others.
    Elect(NodeNumber, Term, Index, Kind),
    /// A leader appends an entry that changes no voter.
    Propose(NodeNumber, Term),
    /// A leader appends new voters.
    Change(NodeNumber, Term, Nodes),
    /// A leader ends a joint configuration.
    LeaveJoint(NodeNumber, Term),
    /// A leader counts a quorum for an entry.
    Count(NodeNumber, Term, Index),
    /// A leader that has stepped down keeps only so many entries.
    Withdraw(NodeNumber, Term, Index),
    /// The entries of a leader after the first index, up to the second, become durable.
    Store(NodeNumber, Term, Index, Index),
    /// The snapshot of a leader becomes durable.
    Install(NodeNumber, Term, Index),
    /// A node acknowledges entries.
    Acknowledge(NodeNumber, Term, Index),
    /// A node applies entries.
    Apply(NodeNumber, Index),
    /// A node replaces entries with its snapshot.
    Compact(NodeNumber, Index),
}

/// The variables of one node.
#[derive(Clone, Copy, Debug, Default, Hash)]
#[allow(missing_docs, reason = "the module explains them")]
pub struct NodeState {
    pub term: Term,
    pub vote: NodeNumber,
    pub log: Log,
    pub snapshot: Index,
    pub accepted: Term,
    pub applied: Index,
    pub granted: Nodes,
}

/// The variables of a term that has a leader.
#[derive(Clone, Debug, Hash)]
struct TermState {
    leader: NodeNumber,
    matched: Vec<Index>,
    commit: Index,
}

/// The state of the module.
#[derive(Clone, Debug, Hash)]
pub struct Raft {
    all: Nodes,
    nodes: Vec<NodeState>,
    terms: BTreeMap<Term, TermState>,
    logs: Logs,
    /// The longest log that any leader has committed. It contains the others.
    committed: Log,
}

impl Specification for Raft {
    const MODULE: &'static str = "Raft";
    type Constants = Constants;
    type Step = Step;

    fn new(constants: &Constants) -> Self {
        Self {
            all: constants.node,
            nodes: vec![NodeState::default(); constants.node.iter().last().unwrap_or(0) + 1],
            terms: BTreeMap::new(),
            logs: Logs::new(constants.first_voters),
            committed: Log::EMPTY,
        }
    }

    fn constants(&self) -> Constants {
        let max_term = self.nodes.iter().map(|node| node.term).fold(1, Term::max);
        Constants { node: self.all, first_voters: self.logs.last(Log::EMPTY).new, max_term }
    }

    fn take(&mut self, step: &Step) -> StepVerdict {
        let all = self.all;
        let node = |n| require(all.contains(n), "only nodes take part").map(|()| n);
        match *step {
            Step::Vote(n, t, c) => self.vote(node(n)?, t, c),
            Step::Grant(n, t, c) => self.grant(node(n)?, t, node(c)?),
            Step::Elect(c, t, k, kind) => self.elect(node(c)?, t, k, kind),
            Step::Propose(n, t) => {
                self.extend(node(n)?, t, self.logs.entry_after(self.appended(t), Kind::Plain))
            }
            Step::Change(n, t, voters) => self.change(node(n)?, t, voters),
            Step::LeaveJoint(n, t) => self.leave_joint(node(n)?, t),
            Step::Count(n, t, k) => self.count(node(n)?, t, k),
            Step::Withdraw(n, t, k) => self.withdraw(node(n)?, t, k),
            Step::Store(n, t, j, k) => self.store(node(n)?, t, j, k),
            Step::Install(n, t, k) => self.install(node(n)?, t, k),
            Step::Acknowledge(n, t, k) => self.acknowledge(node(n)?, t, k),
            Step::Apply(n, k) => self.apply(node(n)?, k),
            Step::Compact(n, k) => self.compact(node(n)?, k),
        }
    }
}

// Elections.
impl Raft {
    fn vote(&mut self, n: NodeNumber, t: Term, c: NodeNumber) -> StepVerdict {
        require(t > 0 && (c == 0 || self.all.contains(c)), "a vote names a term and a node")?;
        let node = &mut self.nodes[n];
        require(t >= node.term, "a term never decreases")?;
        require(t > node.term || node.vote == 0, "at most one vote a term")?;
        (node.term, node.vote, node.granted) = (t, c, Nodes::default());
        Ok(())
    }

    fn grant(&mut self, n: NodeNumber, t: Term, c: NodeNumber) -> StepVerdict {
        let (voter, candidate) = (self.nodes[n], self.nodes[c]);
        require((voter.term, voter.vote) == (t, c), "a vote is durable before it is sent")?;
        require(n != c || self.leader(t) != Some(c), "a node wins a term once")?;
        if candidate.term == t && (n == c || candidate.granted.contains(c)) {
            require(candidate.log >= voter.log, "a node votes only for a log that is up to date")?;
            self.nodes[c].granted = candidate.granted.with(n);
        }
        Ok(())
    }

    fn elect(&mut self, c: NodeNumber, t: Term, k: Index, kind: Kind) -> StepVerdict {
        let NodeState { term, log, granted, .. } = self.nodes[c];
        let last = self.logs.last(log);
        require(t > log.term && term == t && last.is_quorum(granted), "a leader has the votes of a quorum")?;
        require(kind != Kind::Change, "a leader begins with an empty entry")?;
        let replaces = [kind, last.kind] == [Kind::Placeholder; 2] && k == log.len - 1;
        require(k == log.len || replaces, "a new leader replaces only a placeholder")?;
        // These two are invariants. They fail only if the specification itself is unsafe.
        require(self.leader(t).is_none(), "at most one leader a term")?;
        let kept = self.logs.upto(log, k)?;
        let committed = self.terms.range(..t).map(|(_, term)| term.commit).max().unwrap_or(0);
        require(
            self.is_prefix(self.logs.upto(self.committed, committed)?, kept),
            "a leader has all committed entries",
        )?;

        self.terms.insert(t, TermState { leader: c, matched: vec![0; self.nodes.len()], commit: 0 });
        self.logs.append(kept, t, self.logs.entry_after(kept, kind));
        self.nodes[c].granted = Nodes::default();
        Ok(())
    }
}

// The leader of a term.
impl Raft {
    fn leads(&self, n: NodeNumber, t: Term) -> StepVerdict {
        require(self.leader(t) == Some(n) && self.nodes[n].term == t, "only a leader appends and counts")
    }

    fn extend(&mut self, n: NodeNumber, t: Term, entry: Entry) -> StepVerdict {
        self.leads(n, t)?;
        self.logs.append(self.appended(t), t, entry);
        Ok(())
    }

    fn has_own_commit(&self, t: Term) -> StepVerdict {
        let is_own = self.logs.upto(self.appended(t), self.commit(t))?.term == t;
        require(is_own, "a leader changes the members only after a commit in its term")
    }

    fn are_changes_committed(&self, t: Term) -> bool {
        let log = self.appended(t);
        let mut uncounted = (self.commit(t) + 1..=log.len).flat_map(|k| self.logs.upto(log, k));
        uncounted.all(|part| self.logs.last(part).kind != Kind::Change || self.is_committed(part))
    }

    fn change(&mut self, n: NodeNumber, t: Term, voters: Nodes) -> StepVerdict {
        let entry = self.logs.entry_after(self.appended(t), Kind::Change);
        self.has_own_commit(t)?;
        require(entry.is_joint() || self.are_changes_committed(t), "a change waits for the one before")?;
        self.extend(n, t, Entry { new: voters, ..entry })
    }

    fn leave_joint(&mut self, n: NodeNumber, t: Term) -> StepVerdict {
        let entry = self.logs.entry_after(self.appended(t), Kind::Change);
        require(entry.is_joint(), "only a joint configuration is left")?;
        self.has_own_commit(t)?;
        require(self.are_changes_committed(t), "a joint configuration is left only after it is committed")?;
        self.extend(n, t, Entry { old: entry.new, ..entry })
    }

    /// The entries that `Count(n, t, k)` would commit.
    ///
    /// # Errors
    /// That step is not enabled.
    pub fn committed_by(&self, n: NodeNumber, t: Term, k: Index) -> Result<Log, &'static str> {
        self.leads(n, t)?;
        let (log, matched) = (self.appended(t), &self.terms[&t].matched);
        let counted = self.logs.upto(log, k)?;
        require(counted.term == t, "a leader commits by counting only entries of its own term")?;
        let holders = self.all.iter().filter(|&m| matched[m] >= k).collect();
        require(self.logs.last(log).is_quorum(holders), "committed entries are on the disks of a quorum")?;
        self.logs.upto(log, k - Index::from(self.logs.last(counted).kind == Kind::Placeholder))
    }

    fn count(&mut self, n: NodeNumber, t: Term, k: Index) -> StepVerdict {
        let committed = self.committed_by(n, t, k)?;
        if !self.is_committed(committed) {
            // An invariant as well.
            require(self.is_prefix(self.committed, committed), "committed entries never change")?;
            self.committed = committed;
        }
        self.terms.entry(t).and_modify(|term| term.commit = term.commit.max(committed.len));
        Ok(())
    }

    fn withdraw(&mut self, n: NodeNumber, t: Term, k: Index) -> StepVerdict {
        self.leads(n, t)?;
        let NodeState { log, snapshot, applied, .. } = self.nodes[n];
        let kept = self.logs.upto(log, k)?;
        require(k < log.len && kept.term == t, "a leader withdraws only entries after its first one")?;
        require(k >= self.commit(t).max(snapshot).max(applied), "a leader withdraws no committed entry")?;
        let mut withdrawn = (k + 1..=log.len).flat_map(|i| self.logs.upto(log, i));
        require(
            withdrawn.all(|part| self.logs.last(part).kind == Kind::Plain),
            "a leader withdraws no change",
        )?;

        self.nodes[n].log = kept;
        self.terms.entry(t).and_modify(|term| term.matched[n] = k);
        Ok(())
    }
}

// Any node, and the entries of a leader.
impl Raft {
    fn set_matched(&mut self, n: NodeNumber, t: Term, k: Index) {
        if t >= self.nodes[n].term {
            self.terms.entry(t).and_modify(|term| term.matched[n] = term.matched[n].max(k));
            self.nodes[n].accepted = t;
        }
    }

    fn replace(&mut self, n: NodeNumber, t: Term, log: Log) -> StepVerdict {
        require(t >= self.nodes[n].accepted, "a node does not return to an earlier leader")?;
        self.set_matched(n, t, log.len);
        let node = &mut self.nodes[n];
        (node.log, node.granted) = (log, Nodes::default());
        if t > node.term {
            (node.term, node.vote) = (t, 0);
        }
        Ok(())
    }

    fn store(&mut self, n: NodeNumber, t: Term, j: Index, k: Index) -> StepVerdict {
        let (node, new) = (self.nodes[n], self.logs.upto(self.appended(t), k)?);
        require(j < k && !self.is_prefix(new, node.log), "only a conflict removes entries")?;
        require(
            self.is_prefix(self.logs.upto(node.log, j)?, new),
            "logs with an equal entry are equal up to it",
        )?;
        require(j >= node.snapshot.max(node.applied), "committed entries are never overwritten")?;
        self.replace(n, t, new)
    }

    fn install(&mut self, n: NodeNumber, t: Term, k: Index) -> StepVerdict {
        let new = self.logs.upto(self.appended(t), k)?;
        require(self.is_committed(new), "a snapshot contains committed entries only")?;
        require(!self.is_prefix(new, self.nodes[n].log), "a stale snapshot removes no entries")?;
        self.replace(n, t, new)?;
        self.nodes[n].snapshot = k;
        Ok(())
    }

    fn acknowledge(&mut self, n: NodeNumber, t: Term, k: Index) -> StepVerdict {
        let NodeState { term, log, .. } = self.nodes[n];
        require(term == t && self.leader(t).is_some(), "a node answers the leader of its durable term")?;
        require(k <= log.len, "an entry is durable before it is acknowledged")?;
        require(
            self.is_prefix(self.logs.upto(log, k)?, self.appended(t)),
            "an acknowledged log matches the leader's",
        )?;
        self.set_matched(n, t, k);
        Ok(())
    }

    fn apply(&mut self, n: NodeNumber, k: Index) -> StepVerdict {
        let NodeState { log, applied, .. } = self.nodes[n];
        require(k <= log.len, "an entry is durable before it is applied")?;
        require(self.is_committed(self.logs.upto(log, k)?), "only committed entries are applied")?;
        self.nodes[n].applied = applied.max(k);
        Ok(())
    }

    fn compact(&mut self, n: NodeNumber, k: Index) -> StepVerdict {
        let node = &mut self.nodes[n];
        require(node.snapshot < k && k <= node.log.len, "a snapshot advances within the log")?;
        require(k <= node.applied, "only applied entries are compacted")?;
        node.snapshot = k;
        Ok(())
    }
}

// Look-ups.
impl Raft {
    /// The variables of a node.
    ///
    /// # Panics
    /// If there is no such node.
    #[must_use]
    pub fn node(&self, n: NodeNumber) -> NodeState {
        self.nodes[n]
    }

    /// The leader of a term.
    #[must_use]
    pub fn leader(&self, t: Term) -> Option<NodeNumber> {
        self.terms.get(&t).map(|term| term.leader)
    }

    /// The log of that leader, or an empty one.
    #[must_use]
    pub fn appended(&self, t: Term) -> Log {
        self.logs.of_leader(t)
    }

    /// The index that it has committed by counting.
    #[must_use]
    pub fn commit(&self, t: Term) -> Index {
        self.terms.get(&t).map_or(0, |term| term.commit)
    }

    /// The entries of that leader that a node has stored or acknowledged in its term.
    #[must_use]
    pub fn matched(&self, t: Term, n: NodeNumber) -> Index {
        self.terms.get(&t).map_or(0, |term| term.matched[n])
    }

    /// Returns true if `whole` begins with `part`.
    #[must_use]
    pub fn is_prefix(&self, part: Log, whole: Log) -> bool {
        self.logs.upto(whole, part.len) == Ok(part)
    }

    /// The number of entries with which both logs begin.
    #[must_use]
    pub fn common_prefix(&self, one: Log, other: Log) -> Index {
        (1..=one.len.min(other.len))
            .rfind(|&k| self.logs.upto(one, k) == self.logs.upto(other, k))
            .unwrap_or(0)
    }

    /// Returns true if a leader has committed all entries of this log.
    #[must_use]
    pub fn is_committed(&self, log: Log) -> bool {
        self.is_prefix(log, self.committed)
    }
}
