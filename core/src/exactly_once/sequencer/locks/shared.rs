//! What the log remembers of shared sessions and their owners, beside the lock table.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::{LockBatch, News};
use crate::CommandIndex;
use crate::codec::{BufferFull, Malformed, Sink, decode, encode};
use crate::exactly_once::sequencer::{LockName, owner_of};
use crate::lock_service::{Reply, SessionId};

/// When this many owners have opened sessions, the older half of them is forgotten.
const MAX_OPENERS: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct SharedSessions {
    sessions: BTreeMap<SessionId, SharedSession>,
    /// For each owner, the serial number of its latest holder, and the entry that opened the session.
    openers: BTreeMap<u32, (u32, CommandIndex)>,
    /// The sums over the sessions of each owner that has requests.
    usage: BTreeMap<u32, Usage>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SharedSession {
    pub(super) holder: u64,
    /// The highest sequence number of its batches.
    pub(super) sequence: u64,
    usage: Usage,
    /// The number of news that the client has processed, and those that follow. No step adds a request while
    /// these fill an answer, so the session's share limits them.
    seen: u64,
    news: VecDeque<(LockName, Reply)>,
}

/// The locks that are held, and the requests that wait.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Usage {
    pub(super) held: usize,
    pub(super) waiting: usize,
}

impl SharedSessions {
    pub(super) fn get(&self, session: SessionId) -> Option<&SharedSession> {
        self.sessions.get(&session)
    }

    pub(super) fn get_mut(&mut self, session: SessionId) -> Option<&mut SharedSession> {
        self.sessions.get_mut(&session)
    }

    /// Registers a session. Returns true unless its holder, or a later one of the same owner, has opened a
    /// session before.
    pub(super) fn on_opened(&mut self, entry: CommandIndex, session: SessionId, holder: u64) -> bool {
        self.sessions.entry(session).or_insert_with(|| SharedSession { holder, ..SharedSession::default() });

        let serial = holder as u32;
        // Serial numbers start at random, so they may wrap around.
        let is_later = |(latest, _): &(u32, _)| serial.wrapping_sub(*latest).cast_signed() > 0;
        if !self.openers.get(&owner_of(holder)).is_none_or(is_later) {
            return false;
        }

        self.openers.insert(owner_of(holder), (serial, entry));
        if self.openers.len() >= MAX_OPENERS {
            let mut entries = Vec::from_iter(self.openers.values().map(|(_, entry)| *entry));
            let (_, median, _) = entries.select_nth_unstable(MAX_OPENERS / 2);
            self.openers.retain(|_, (_, entry)| entry >= median);
        }
        true
    }

    /// Forgets a session, and returns its holder if it was shared.
    pub(super) fn on_ended(&mut self, session: SessionId) -> Option<u64> {
        self.set_usage(session, Usage::default());
        self.sessions.remove(&session).map(|ended| ended.holder)
    }

    pub(super) fn usage_of(&self, owner: u32) -> Usage {
        self.usage.get(&owner).copied().unwrap_or_default()
    }

    pub(super) fn add_held(&mut self, session: SessionId, change: isize) {
        if let Some(usage) = self.get(session).map(|session| session.usage) {
            self.set_usage(session, Usage { held: usage.held.saturating_add_signed(change), ..usage });
        }
    }

    pub(super) fn set_usage(&mut self, session: SessionId, new: Usage) {
        let Some(session) = self.sessions.get_mut(&session) else { return };
        let old = core::mem::replace(&mut session.usage, new);

        let owner = owner_of(session.holder);
        let sum = self.usage.entry(owner).or_default();
        sum.held = sum.held.saturating_sub(old.held).saturating_add(new.held);
        sum.waiting = sum.waiting.saturating_sub(old.waiting).saturating_add(new.waiting);
        if *sum == Usage::default() {
            self.usage.remove(&owner);
        }
    }

    pub(super) fn encode(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(&(&self.sessions, &self.openers), sink)
    }

    pub(super) fn decode(input: &mut &[u8]) -> Result<Self, Malformed> {
        let (sessions, openers): (BTreeMap<SessionId, SharedSession>, _) = decode(input)?;

        let mut decoded = Self { openers, ..Self::default() };
        for (id, session) in sessions {
            let usage = session.usage;
            decoded.sessions.insert(id, SharedSession { usage: Usage::default(), ..session });
            decoded.set_usage(id, usage);
        }
        Ok(decoded)
    }
}

impl SharedSession {
    pub(super) fn add_news(&mut self, name: LockName, change: Reply) {
        self.news.push_back((name, change));
    }

    /// Forgets the first `seen` news of the session.
    pub(super) fn acknowledge(&mut self, seen: u64) {
        while self.seen < seen && self.news.pop_front().is_some() {
            self.seen += 1;
        }
        if self.news.is_empty() {
            self.news.shrink_to_fit();
        }
    }

    /// The news after the first `seen`, as far as an answer has space.
    pub(super) fn news_after(&self, seen: u64) -> News {
        let first = seen.max(self.seen);
        let skipped = usize::try_from(first - self.seen).unwrap_or(usize::MAX);
        News { first, items: self.news.iter().skip(skipped).take(LockBatch::MAX_STEPS).cloned().collect() }
    }
}
