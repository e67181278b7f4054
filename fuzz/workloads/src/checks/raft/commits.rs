//! Checks of committed entries: they are the same on all nodes, never change, and are on the disks of a
//! majority.

use super::history::{History, log_offset, node_index};
use quorate::{Index, Position, Term};
use quorate_sim::{At, BrokenInvariant, Check, ensure};

impl History {
    /// A node in `term` reports that its log is committed up to `commit`.
    pub(super) fn on_commit(&mut self, at: At, commit: Index, term: Term) -> Check {
        let before = std::mem::replace(&mut self.reported_commits[node_index(at.node)], commit);
        let log = &self.disks[node_index(at.node)].written;
        let (first, known) = (before.max(log.snapshot()).next(), self.committed());
        ensure(first <= known.next(), "a snapshot contains committed entries only", || {
            format!("{} goes on after {first}, {known} is the last that was committed", at.node)
        })?;
        for index in (first.get()..=commit.get()).map(Index::new) {
            let missing = || {
                BrokenInvariant::new("committed entries are in the log", format!("{} lacks {index}", at.node))
            };
            let found = log.entry(index).ok_or_else(missing)?;
            match log_offset(index).and_then(|place| self.committed.get(place)) {
                Some(&known) => ensure(known == found, "committed entries never change", || {
                    format!(
                        "{} commits another entry at {index} of {}, not {}",
                        at.node, found.term, known.term
                    )
                })?,
                None => {
                    self.committed.push(found);
                    self.commit_terms.push(term);
                }
            }
        }
        // This entry and those before it were committed in this term or earlier. The terms stay sorted.
        let later = self.commit_terms[..commit.get() as usize].iter_mut().rev();
        later.take_while(|known| **known > term).for_each(|known| *known = term);
        self.check_quorum(at, commit)
    }

    fn check_quorum(&self, at: At, commit: Index) -> Check {
        let Some(found) = log_offset(commit).and_then(|place| self.committed.get(place)) else {
            return Ok(());
        };
        // The simulator knows which configuration counts only after the leader's step.
        if self.first_members.is_some() {
            return Ok(());
        }
        let last = Position { term: found.term, index: commit };
        let holders = self.disks.iter().filter(|disk| disk.durable.covers(last)).count();
        ensure(holders * 2 > self.voters, "committed entries are on the disks of a majority", || {
            format!("{} commits {last}, which is on {holders} of {} disks", at.node, self.voters)
        })
    }
}
