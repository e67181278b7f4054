//! Elections with a full log.
//!
//! Each leader begins with an entry of its own term, and any number of leaders in a row may fail before they
//! commit it. No reserve is large enough for that. So the last place of the log takes only a
//! [placeholder](Content::Placeholder), which the next leader can use again:
//!
//! 1. A leader without room for an empty entry appends a placeholder. It replaces one at the end of its log.
//! 2. A placeholder on a majority commits the entries before it, and not itself.
//! 3. When those are compacted, the leader appends the empty entry, which commits the placeholder too.
//!
//! A committed placeholder is thus followed by another entry on every later leader, and is never replaced.
//! `docs/protocols/reference/raft.md` has the whole argument.

use super::role::RoleState;
use super::{Content, Entry, Raft};
use crate::{Command, Index, Space};

impl<C: Command, S: Space> Raft<C, S> {
    /// Returns true if the log has space for the empty entry with which a leader begins, or resumes.
    pub(super) fn has_space_for_noop(&self) -> bool {
        self.has_space_for_entry(&Entry { term: self.term, content: Content::Noop })
    }

    /// Returns true if this node could append the first entry of a leader. Otherwise its log ends with a
    /// committed placeholder, and it lacks the entry that committed it. Or it was written with a larger
    /// window.
    pub(super) fn has_space_to_lead(&self) -> bool {
        if self.log.ends_with_placeholder() {
            self.known_commit() < self.log.last().index
        } else {
            // Rule raft.width.leader: A node without an index for its first entry does not stand.
            self.has_indexes(1) && self.log.len() < S::WINDOW
        }
    }

    /// Returns the first entry of a new leader, for which the log has space afterwards.
    pub(super) fn make_space_to_lead(&mut self) -> Content<C> {
        if self.has_space_for_noop() {
            return Content::Noop;
        }
        // Rule raft.placeholder.replaced: A new leader with a full log replaces the placeholder at its end.
        if self.log.ends_with_placeholder() {
            self.log.truncate(self.log.last().index.prev().unwrap_or_default());
        }
        Content::Placeholder
    }

    /// The index up to which the log is committed when a quorum has the leader's own entry at `agreed`.
    pub(super) fn committed_by(&self, agreed: Index) -> Index {
        let is_placeholder = |entry: &Entry<C>| matches!(entry.content, Content::Placeholder);
        // Rule raft.placeholder.uncommitted: A placeholder is not committed by counting replicas.
        if self.leader_first_index() == Some(agreed) && self.log.entry(agreed).is_some_and(is_placeholder) {
            return agreed.prev().unwrap_or_default();
        }
        agreed
    }

    /// Appends the empty entry after a leader's placeholder, if the log has space for it now.
    pub(super) fn follow_placeholder(&mut self) {
        let is_leader = matches!(self.state, RoleState::Leader(_));
        // Rule raft.placeholder.followed: A leader commits its placeholder with an empty entry.
        if is_leader && self.log.ends_with_placeholder() && self.has_space_for_noop() {
            self.append_entry(Content::Noop);
        }
    }
}
