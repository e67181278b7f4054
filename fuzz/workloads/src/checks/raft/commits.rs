//! Checks of committed entries: they are the same on all nodes, and never change.

use super::history::{History, log_offset};
use quorate::Index;
use quorate_sim::{At, BrokenInvariant, Check, ensure, node_index};

impl History {
    /// A node reports that its log is committed up to `commit`.
    pub(super) fn on_commit(&mut self, at: At, commit: Index) -> Check {
        self.take_commit(at.node, commit)?;
        let before = std::mem::replace(&mut self.reported_commits[node_index(at.node)], commit);
        let log = &self.disks[node_index(at.node)].written;
        let (first, known) = (before.max(log.snapshot()).next(), self.committed());
        ensure(first <= known.next(), "a snapshot contains committed entries only", || {
            format!("{} continues after {first}, {known} is the last that was committed", at.node)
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
                None => self.committed.push(found),
            }
        }
        Ok(())
    }
}
