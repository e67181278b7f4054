//! Sessions and their leases.

use super::notifications::SessionEnd;
use super::query::Lease;
use super::snapshot::SnapshotRow;
use super::space::TableSpace;
use super::{SessionId, Ttl};
use crate::base::rows::{Column, Positions, Row, Rows};
use crate::codec::{BufferFull, Malformed, Sink, decode_numbers, encode_numbers};
use crate::{EntryMeta, Timestamp};
use core::cmp::Ordering;
use core::ops::RangeInclusive;
use core::time::Duration;

/// The lease duration of a session that cannot be renewed, because it has lost a lock to an operator or has
/// begun to expire.
const BROKEN: u64 = 0;
/// The lease duration of a session that was closed, and still has locks to pass on.
const CLOSED: u64 = 1;

/// The client whose `Open` finds the session.
const CLIENT: Column = Column(0);
const EXPIRY: Column = Column(1);

/// Session, which expires at `expires_at` unless it is renewed.
#[derive(Clone, Debug)]
pub(super) struct Session {
    id: SessionId,
    client: u64,
    /// A [`Ttl`], [`BROKEN`] or [`CLOSED`].
    ttl_micros: u64,
    expires_at: Timestamp,
}

impl Session {
    const fn is_renewable(&self) -> bool {
        self.ttl_micros > CLOSED
    }

    fn lease(&self, now: Timestamp) -> Lease {
        let ttl = Duration::from_micros(self.ttl_micros);
        Lease { client: self.client, remaining: self.expires_at.since(now), ttl }
    }
}

impl Row for Session {
    fn key(&self, column: Column) -> Option<u64> {
        match column {
            CLIENT => self.is_renewable().then_some(self.client),
            EXPIRY => Some(self.expires_at.as_micros()),
            Column(_) => None,
        }
    }

    fn compare(&self, other: &Self) -> Ordering {
        self.id.cmp(&other.id)
    }
}

impl SnapshotRow for Session {
    fn encode(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode_numbers(&[self.id.get(), self.client, self.ttl_micros, self.expires_at.as_micros()], sink)
    }

    fn decode(input: &mut &[u8]) -> Result<Self, Malformed> {
        let [id, client, ttl_micros, expires_at] = decode_numbers(input)?;
        if ttl_micros > CLOSED && Ttl::try_from(ttl_micros).is_err() {
            return Err(Malformed::Content);
        }
        let expires_at = Timestamp::from_micros(expires_at);
        Ok(Self { id: SessionId::new(id), client, ttl_micros, expires_at })
    }
}

/// All open sessions, sorted by ID: the order in which they were opened.
#[derive(Debug)]
pub(super) struct Sessions<S: TableSpace, const N: usize> {
    pub(super) rows: S::Rows<Session, N>,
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
        if let Some(position) = self.find_client(client) {
            // A repeated `Open` may have a different duration. The client may rely on the old or the new
            // duration, so the session keeps the later expiry.
            self.rows.update(position, |session| {
                session.ttl_micros = ttl.into();
                session.expires_at = session.expires_at.max(expires_at);
            });
            return self.rows.at(position).map(|session| (session.id, session.expires_at));
        }

        let count = self.rows.count();
        if count >= capacity {
            return None;
        }
        let id = SessionId::opened_by(now.index);
        self.rows.insert_at(count, Session { id, client, ttl_micros: ttl.into(), expires_at }).ok()?;
        Some((id, expires_at))
    }

    /// Renews a lease. Returns whether the session exists, and can be renewed.
    pub(super) fn renew(&mut self, now: EntryMeta, id: SessionId) -> bool {
        let Some((position, session)) = self.find(id) else { return false };
        // A renewal is the only way in which a holder learns of a break. If it succeeded, the holder would
        // work beside its successor for ever.
        // Rule lock.break.renew: A session that has lost a lock to an operator is never renewed.
        if !session.is_renewable() {
            return false;
        }

        let expires_at = session.expires_at.max(now.time.after(Duration::from_micros(session.ttl_micros)));
        self.rows.update(position, |session| session.expires_at = expires_at);
        true
    }

    /// Forbids all further renewals of a session. Its current lease is unchanged.
    pub(super) fn end_renewals(&mut self, id: SessionId) {
        if let Some((position, _)) = self.find(id).filter(|(_, session)| session.is_renewable()) {
            self.rows.update(position, |session| session.ttl_micros = BROKEN);
        }
    }

    /// Makes a session due to end, after all that are overdue already. It cannot be renewed any more.
    pub(super) fn end_later(&mut self, now: EntryMeta, end: SessionEnd) {
        let (id, ttl_micros) = match end {
            SessionEnd::Expired(id) => (id, BROKEN),
            SessionEnd::Closed(id) => (id, CLOSED),
        };
        if let Some((position, _)) = self.find(id) {
            self.rows.update(position, |session| {
                session.ttl_micros = ttl_micros;
                session.expires_at = now.time;
            });
        }
    }

    /// The session that has been due to end for the longest time.
    pub(super) fn next_end(&self, now: EntryMeta) -> Option<SessionEnd> {
        let earliest = self.deadline().filter(|deadline| *deadline <= now.time)?;
        let session = self.rows.at(self.rows.find(EXPIRY, earliest.as_micros(), 0..self.rows.count())?)?;
        let is_closed = session.ttl_micros == CLOSED;
        Some(if is_closed { SessionEnd::Closed(session.id) } else { SessionEnd::Expired(session.id) })
    }

    /// Makes the lease of a session expire now. The session stays until the next call of `expire`.
    pub(super) fn expire_now(&mut self, now: EntryMeta, id: SessionId) {
        if let Some((position, _)) = self.find(id) {
            self.rows.update(position, |session| session.expires_at = session.expires_at.min(now.time));
        }
    }

    pub(super) fn close(&mut self, id: SessionId) {
        if let Some((position, _)) = self.find(id) {
            let _ = self.rows.remove_at(position);
        }
    }

    /// Removes the sessions whose lease has expired, and reports each.
    pub(super) fn expire(&mut self, now: EntryMeta, mut on_expired: impl FnMut(SessionId)) {
        self.rows.mark_keys(EXPIRY, 0..=now.time.as_micros());
        self.rows.sweep(|rows, position| {
            if let Some(session) = rows.at(position).filter(|session| session.expires_at <= now.time) {
                on_expired(session.id);
                let _ = rows.remove_at(position);
            }
        });
    }

    /// Earliest expiry of a lease.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.rows.min_key(EXPIRY).map(Timestamp::from_micros)
    }

    pub(super) fn contains(&self, id: SessionId) -> bool {
        self.find(id).is_some()
    }

    pub(super) fn is_renewable(&self, id: SessionId) -> bool {
        self.find(id).is_some_and(|(_, session)| session.is_renewable())
    }

    pub(super) fn of_client(&self, client: u64) -> Option<SessionId> {
        self.rows.at(self.find_client(client)?).map(|session| session.id)
    }

    pub(super) fn count_of_clients(&self, clients: RangeInclusive<u64>) -> usize {
        self.rows.count_keys(CLIENT, clients)
    }

    pub(super) fn client(&self, id: SessionId) -> Option<u64> {
        self.find(id).map(|(_, session)| session.client)
    }

    pub(super) fn lease(&self, now: Timestamp, id: SessionId) -> Option<Lease> {
        self.find(id).map(|(_, session)| session.lease(now))
    }

    pub(super) fn leases_from(
        &self,
        first: SessionId,
        now: Timestamp,
    ) -> impl Iterator<Item = (SessionId, Lease)> {
        let positions = self.rows.bisect(|session| session.id < first)..self.rows.count();
        self.rows.range(positions).map(move |session| (session.id, session.lease(now)))
    }

    /// Checks the invariants, also for restored snapshots. The error names the broken rule.
    pub(super) fn check_invariants(&self) -> Result<(), &'static str> {
        if !self.rows.all().is_sorted_by(|left, right| left.id < right.id) {
            return Err("sessions are sorted by ID, without duplicates");
        }
        if self.contains(SessionId::NONE) {
            return Err("no session has the ID that stands for none");
        }

        for (position, session) in self.rows.all().enumerate() {
            if self.rows.find(CLIENT, session.client, 0..position).is_some() {
                return Err("a client has one session");
            }
        }
        Ok(())
    }

    fn find(&self, id: SessionId) -> Option<(usize, &Session)> {
        self.rows.search(|session| session.id.cmp(&id))
    }

    fn find_client(&self, client: u64) -> Option<usize> {
        self.rows.find(CLIENT, client, 0..self.rows.count())
    }
}

impl<S: TableSpace, const N: usize> Default for Sessions<S, N> {
    fn default() -> Self {
        Self { rows: S::Rows::default() }
    }
}
