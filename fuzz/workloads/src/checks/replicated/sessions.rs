//! Model of the sessions of a replicated application (thesis 6.3).

use quorate::Index;
use quorate::replicated::{Sequence, SessionId};
use std::collections::BTreeMap;

/// An open session.
#[derive(Clone, Copy, Debug)]
struct Session {
    client_id: u64,
    last_used: Index,
    acknowledged: u64,
    /// Number of the last command that was executed or acknowledged.
    last: u64,
}

/// The open sessions.
#[derive(Debug, Default)]
pub(super) struct SessionModel<const SESSIONS: usize, const REPLIES: usize> {
    open: BTreeMap<SessionId, Session>,
}

impl<const SESSIONS: usize, const REPLIES: usize> SessionModel<SESSIONS, REPLIES> {
    pub(super) fn open(&mut self, index: Index, client_id: u64) {
        if let Some(session) = self.open.values_mut().find(|session| session.client_id == client_id) {
            session.last_used = index;
            return;
        }
        if self.open.len() == SESSIONS {
            let oldest = self.open.values().map(|session| session.last_used).min();
            self.open.retain(|_, session| Some(session.last_used) != oldest);
        }

        let id = SessionId::new(index.get());
        self.open.insert(id, Session { client_id, last_used: index, acknowledged: 0, last: 0 });
    }

    /// Returns whether the entry at `index` executes its command.
    pub(super) fn submit(
        &mut self,
        index: Index,
        id: SessionId,
        sequence: Sequence,
        acknowledged: Sequence,
    ) -> bool {
        let Some(session) = self.open.get_mut(&id) else { return false };
        session.last_used = index;
        session.acknowledged = session.acknowledged.max(acknowledged.get());
        session.last = session.last.max(session.acknowledged);

        let has_space = sequence.get() <= session.acknowledged + REPLIES as u64;
        let is_next = has_space && sequence.get() == session.last + 1;
        if is_next {
            session.last += 1;
        }
        is_next
    }
}
