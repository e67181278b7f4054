//! Checks the results of proposals and reads.

use super::workload::{COMPACTION_TIMER, Machine, Path, Proposals};
use quorate::raft::{Content, Event, ReadTicket, Role};
use quorate::{Index, Position};
use quorate_sim::{At, Check, WorkloadContext, ensure, node_index};
use std::time::Duration;

impl Proposals {
    pub(super) fn on_committed(
        &mut self,
        at: At,
        event: &Event<'_, u64, Vec<u8>>,
        context: &mut WorkloadContext<Machine>,
    ) -> Check {
        let Event::Committed { first_index, entries } = event else { return Ok(()) };
        let mut index = *first_index;
        entries.try_for_each(|entry| {
            self.applied.apply(at.node, index, entry)?;
            self.complete_proposals(at, Position { term: entry.term, index }, entry.content.clone())?;
            index = index.next();
            Ok(())
        })?;
        if (first_index.get()..index.get()).any(|index| index.is_multiple_of(self.snapshot_every)) {
            // All nodes choose the same entries, so a new leader often has the snapshot that the old one was
            // sending.
            let applied = self.applied.applied(at.node).get();
            let last_included = Index::new(applied - applied % self.snapshot_every);
            context.submit(at.node, 0, self.applied.compaction(last_included));
        }
        Ok(())
    }

    pub(super) fn on_snapshot_loaded(&mut self, at: At, last_included: Position, state: &[u8]) -> Check {
        let is_restored = self.applied.applied(at.node) == Index::default();
        self.hit(if is_restored { Path::RestoredSnapshot } else { Path::Installed });

        let pending = &mut self.pending[node_index(at.node)];
        pending.proposals.retain(|(position, _)| position.index > last_included.index);
        self.applied.load(at.node, last_included, state)
    }

    /// Repeats snapshot requests that were lost.
    pub(super) fn compact(&self, context: &mut WorkloadContext<Machine>) {
        for &node in &self.nodes {
            let interval = if self.pending[node_index(node)].is_full { 0 } else { self.snapshot_every };
            if self.applied.applied(node).get() > self.history.snapshot(node).get() + interval {
                context.submit(node, 0, self.compaction(node));
            }
        }
        context.set_timer(Duration::from_millis(200), COMPACTION_TIMER);
    }

    /// An entry was applied, which completes the proposals at its index.
    fn complete_proposals(&mut self, at: At, applied: Position, content: Content<u64>) -> Check {
        while let Some(&(position, payload)) = self.pending[node_index(at.node)].proposals.front() {
            if position.index > applied.index {
                break;
            }
            self.pending[node_index(at.node)].proposals.pop_front();
            if position == applied {
                self.completed += 1;
                let same = matches!(content, Content::Command(command) if command == payload);
                ensure(same, "a committed proposal has its original content", || {
                    format!("{} proposed {payload} at {applied}, but applied {content:?}", at.node)
                })?;
            } else {
                self.hit(Path::ProposalLost);
            }
        }
        Ok(())
    }

    pub(super) fn on_readable(&mut self, at: At, through: ReadTicket) -> Check {
        let from = self.applied.applied(at.node);
        if self.pending[node_index(at.node)].role != Some(Role::Leader) {
            self.hit(Path::FollowerRead);
        }
        while let Some(&(ticket, committed)) = self.pending[node_index(at.node)].reads.front() {
            if ticket > through {
                break;
            }
            self.pending[node_index(at.node)].reads.pop_front();
            ensure(from >= committed, "a read sees all entries committed before it", || {
                format!("{} serves a read from {from}, {committed} was committed before", at.node)
            })?;
        }
        // A search merges states that differ in the rounds only, and it visits the stale read itself.
        if !self.is_explored
            && let Some(path) = self.rounds.on_readable(at, through, self.leases.drift_percent.is_some())?
        {
            self.hit(path);
        }
        Ok(())
    }
}
