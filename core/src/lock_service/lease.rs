//! Sessions and their leases.

use super::query::Lease;
use super::snapshot::SnapshotRow;
use super::space::TableSpace;
use super::{SessionId, Ttl};
use crate::codec::{BufferFull, Malformed, Sink, decode_numbers, encode_numbers};
use crate::space::{List, retain};
use crate::{EntryMeta, Timestamp};
use core::time::Duration;

/// The lease duration of a session that has lost a lock to an operator, and cannot be renewed.
const BROKEN: u64 = 0;

/// Session, which expires at `expires_at` unless it is renewed.
#[derive(Debug)]
pub(super) struct Session {
    id: SessionId,
    client: u64,
    /// A [`Ttl`], or [`BROKEN`].
    ttl_micros: u64,
    expires_at: Timestamp,
}

impl Session {
    const fn is_renewable(&self) -> bool {
        self.ttl_micros != BROKEN
    }

    /// Returns true if an `Open` of this client finds the session.
    const fn is_current_of(&self, client: u64) -> bool {
        self.client == client && self.is_renewable()
    }
}

impl SnapshotRow for Session {
    fn encode(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode_numbers(&[self.id.get(), self.client, self.ttl_micros, self.expires_at.as_micros()], sink)
    }

    fn decode(input: &mut &[u8]) -> Result<Self, Malformed> {
        let [id, client, ttl_micros, expires_at] = decode_numbers(input)?;
        if ttl_micros != BROKEN && Ttl::try_from(ttl_micros).is_err() {
            return Err(Malformed::Content);
        }
        let expires_at = Timestamp::from_micros(expires_at);
        Ok(Self { id: SessionId::new(id), client, ttl_micros, expires_at })
    }
}

/// All open sessions, sorted by ID: the order in which they were opened.
#[derive(Debug)]
pub(super) struct Sessions<S: TableSpace, const N: usize> {
    sessions: S::Items<Session, N>,
}

impl<S: TableSpace, const N: usize> Sessions<S, N> {
    /// Opens or renews the session of a client, and returns its ID and expiry. Returns `None` if the table is
    /// full.
    pub(super) fn open(
        &mut self,
        now: EntryMeta,
        client: u64,
        ttl: Ttl,
        capacity: usize,
    ) -> Option<(SessionId, Timestamp)> {
        let expires_at = now.time.after(ttl.duration());
        if let Some(session) = self.sessions.iter_mut().find(|session| session.is_current_of(client)) {
            // A repeated `Open` may have a different duration. The client may rely on the old or the new
            // duration, so the session keeps the later expiry.
            session.ttl_micros = ttl.into();
            session.expires_at = session.expires_at.max(expires_at);
            return Some((session.id, session.expires_at));
        }

        if self.sessions.len() >= capacity {
            return None;
        }
        let id = SessionId::opened_by(now.index);
        self.sessions.push(Session { id, client, ttl_micros: ttl.into(), expires_at }).ok()?;
        Some((id, expires_at))
    }

    /// Renews a lease. Returns whether the session exists, and can be renewed.
    pub(super) fn renew(&mut self, now: EntryMeta, id: SessionId) -> bool {
        let Some(session) = self.find(id).and_then(|position| self.sessions.get_mut(position)) else {
            return false;
        };
        // A renewal is the only way in which a holder learns of a break. If it succeeded, the holder would
        // work beside its successor for ever.
        // Rule lock.break.renew: A session that has lost a lock to an operator is never renewed.
        if !session.is_renewable() {
            return false;
        }

        session.expires_at =
            session.expires_at.max(now.time.after(Duration::from_micros(session.ttl_micros)));
        true
    }

    /// Forbids all further renewals of a session. Its current lease is unchanged.
    pub(super) fn end_renewals(&mut self, id: SessionId) {
        if let Some(session) = self.find(id).and_then(|position| self.sessions.get_mut(position)) {
            session.ttl_micros = BROKEN;
        }
    }

    /// Makes the lease of a session expire now. The session stays until the next call of `expire`.
    pub(super) fn expire_now(&mut self, now: EntryMeta, id: SessionId) {
        if let Some(session) = self.find(id).and_then(|position| self.sessions.get_mut(position)) {
            session.expires_at = session.expires_at.min(now.time);
        }
    }

    pub(super) fn close(&mut self, id: SessionId) {
        if let Some(position) = self.find(id) {
            let _ = self.sessions.remove(position);
        }
    }

    /// Removes the sessions whose lease has expired, and reports each.
    pub(super) fn expire(&mut self, now: EntryMeta, mut on_expired: impl FnMut(SessionId)) {
        retain(&mut self.sessions, |session| {
            let is_alive = session.expires_at > now.time;
            if !is_alive {
                on_expired(session.id);
            }
            is_alive
        });
    }

    /// Earliest expiry of a lease.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.sessions.iter().map(|session| session.expires_at).min()
    }

    pub(super) fn contains(&self, id: SessionId) -> bool {
        self.find(id).is_some()
    }

    pub(super) fn is_renewable(&self, id: SessionId) -> bool {
        self.find(id).and_then(|position| self.sessions.get(position)).is_some_and(Session::is_renewable)
    }

    pub(super) fn of_client(&self, client: u64) -> Option<SessionId> {
        self.sessions.iter().find(|session| session.is_current_of(client)).map(|session| session.id)
    }

    pub(super) fn client(&self, id: SessionId) -> Option<u64> {
        self.sessions.get(self.find(id)?).map(|session| session.client)
    }

    pub(super) fn lease(&self, now: Timestamp, id: SessionId) -> Option<Lease> {
        let session = self.sessions.get(self.find(id)?)?;
        Some(Lease {
            client: session.client,
            remaining: session.expires_at.since(now),
            ttl: Duration::from_micros(session.ttl_micros),
        })
    }

    pub(super) fn leases(&self, now: Timestamp) -> impl Iterator<Item = (SessionId, Lease)> {
        self.sessions.iter().filter_map(move |session| Some((session.id, self.lease(now, session.id)?)))
    }

    pub(super) fn sessions(&self) -> &[Session] {
        &self.sessions
    }

    pub(super) fn sessions_mut(&mut self) -> &mut S::Items<Session, N> {
        &mut self.sessions
    }

    /// Checks the invariants, also for restored snapshots. The error names the broken rule.
    pub(super) fn check_invariants(&self) -> Result<(), &'static str> {
        if !self.sessions.is_sorted_by(|left, right| left.id < right.id) {
            return Err("sessions are sorted by ID, without duplicates");
        }
        if self.contains(SessionId::NONE) {
            return Err("no session has the ID that stands for none");
        }

        // The search for duplicate clients runs on each restored snapshot, so it has to be fast. A bitmap,
        // indexed by the 11 low bits of the client's number, filters out most sessions. A session is compared
        // with the earlier ones only if its bit is already set.
        let mut seen = [0_u8; 256];
        for (position, session) in self.sessions.iter().enumerate() {
            let [low, high, ..] = session.client.to_le_bytes();
            let bit = 1 << (high % 8);
            let Some(bits) = seen.get_mut(usize::from(low)) else { continue };
            let may_be_duplicate = *bits & bit != 0;
            *bits |= bit;

            if may_be_duplicate
                && self.sessions.iter().take(position).any(|earlier| earlier.is_current_of(session.client))
            {
                return Err("a client has one session");
            }
        }
        Ok(())
    }

    fn find(&self, id: SessionId) -> Option<usize> {
        self.sessions.binary_search_by_key(&id, |session| session.id).ok()
    }
}

impl<S: TableSpace, const N: usize> Default for Sessions<S, N> {
    fn default() -> Self {
        Self { sessions: S::Items::default() }
    }
}
