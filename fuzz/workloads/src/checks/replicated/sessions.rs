//! Model of the client sessions of a replicated application (thesis 6.3).

use quorate::Index;
use quorate::replicated::{Sequence, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// An open session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Session {
    pub(crate) client_id: u64,
    last_used: Index,
    acknowledged: u64,
    /// Number of the last command that was executed or acknowledged.
    pub(crate) last: u64,
}

/// The open sessions, and what became of all sessions and commands.
#[derive(Debug, Default)]
pub(crate) struct SessionModel<const SESSIONS: usize, const REPLIES: usize> {
    pub(crate) open: BTreeMap<SessionId, Session>,
    /// The client of each session that was ever opened.
    pub(super) clients: BTreeMap<SessionId, u64>,
    /// The entry that executed each command.
    pub(super) executed: BTreeMap<(SessionId, Sequence), Index>,
    /// Commands that were acknowledged already, or too far ahead.
    pub(super) out_of_order: BTreeSet<(SessionId, Sequence)>,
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
        self.clients.insert(id, client_id);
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
        if !(session.acknowledged + 1..=session.acknowledged + REPLIES as u64).contains(&sequence.get()) {
            self.out_of_order.insert((id, sequence));
            return false;
        }
        let is_next = sequence.get() == session.last + 1;
        if is_next {
            session.last += 1;
            self.executed.insert((id, sequence), index);
        }
        is_next
    }
}
