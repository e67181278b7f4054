//! The locks of a [`Sequencer`](super::Sequencer): its lock table, who may use which session, and how much of
//! the table one client may take.
//!
//! The guards of one process share a session, and call it with a [`LockBatch`]. The first release has a
//! session for each guard, and calls it with a [`LockCall`]. Both kinds compete for the same locks.

mod batch;
mod options;
mod shared;

pub use batch::{BatchReply, CapacityChange, LockBatch, LockStep, News};
pub use options::GuardOptions;

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::{Delivery, LockCall, LockName, MAX_NAME_BYTES, owner_of};
use crate::codec::{BufferFull, Malformed, Sink};
use crate::lock_service::lease_holder::{Action, Input};
use crate::lock_service::{
    Adjustable, Capacity, Command, Limit, Limited, LockTable, Notification, Reply, SessionId, Token, Wait,
};
use crate::{Application, EntryMeta};
use shared::{SharedSessions, Usage};

/// The limit of the first release on sessions, locks and waiters. It applies until the first [`LockBatch`] or
/// [`CapacityChange`].
const FIRST_LIMIT: usize = 4096;
/// The sessions that all clients together may have under [`FIRST_LIMIT`]. The others are reserved for nodes.
const FIRST_CLIENT_SESSIONS: usize = FIRST_LIMIT / 4 * 3;
/// A node that has less than this fraction of a limit may exceed the limit, so clients cannot lock it out.
const RESERVE_DIVISOR: usize = 100;
/// Precedes the shared sessions in a snapshot. No snapshot of a lock table begins with this byte.
const SHARED_TAG: u8 = 0;

/// The lock table of a [`Sequencer`](super::Sequencer).
pub type GuardTable =
    LockTable<Adjustable, FIRST_LIMIT, FIRST_LIMIT, FIRST_LIMIT, MAX_NAME_BYTES, GuardOptions>;

#[derive(Debug, Default)]
pub(super) struct Locks {
    pub(super) table: GuardTable,
    shared: SharedSessions,
    /// What the host has to learn of the present entry.
    deliveries: VecDeque<Delivery>,
}

impl Locks {
    pub(super) fn tick(&mut self, entry: EntryMeta) {
        self.deliveries.clear();
        self.table.tick(entry);
        self.route_notifications();
    }

    /// Applies the call of a session with one lock.
    pub(super) fn apply_call(&mut self, entry: EntryMeta, call: &LockCall) -> Reply {
        let is_callers_session = |session| self.table.client(session) == Some(call.holder);
        // Rule replica.renewal.grant: A renewal with a token succeeds only while the holder still has that
        // grant.
        let has_grant = call.token.is_none_or(|token| self.is_held(call.holder, &call.name, token));

        let command = match call.action {
            Action::Open(_, ttl) => Command::Open { client: call.holder, ttl },
            // Rule replica.locks.single: Such a session has at most one lock, so the limit on a client's
            // sessions also limits its locks.
            Action::Acquire(session) if self.table.names_of(session).any(|other| *other != call.name) => {
                return Reply::Full(Limit::Locks);
            }
            Action::Acquire(session) if is_callers_session(session) => Command::AcquireWith {
                options: GuardOptions::new(call.max_holders),
                session,
                name: call.name.clone(),
                wait: call.timeout.map_or(Wait::No, |_| Wait::Unlimited),
            },
            Action::Renew(session) if is_callers_session(session) && has_grant => Command::Renew { session },
            Action::Close(session) if is_callers_session(session) => Command::Close { session },
            Action::Close(_) => return Reply::Closed,
            Action::Acquire(_) | Action::Renew(_) => return Reply::SessionExpired,
        };

        let sessions = self.sessions_of(call.holder);
        let usage = Usage { held: sessions.saturating_sub(1), waiting: 0 };
        self.apply(entry, self.capacity_for(call.is_of_client, sessions, usage), &command)
    }

    /// Applies the calls of shared sessions that share an entry. The first call has the index of `entry`.
    pub(super) fn apply_batches(&mut self, entry: &mut EntryMeta, batches: &[LockBatch]) -> Vec<BatchReply> {
        let mut replies = Vec::with_capacity(batches.len());
        for batch in batches {
            // The index becomes the ID of a new session, or the token of a waiter that gets a closed one's
            // lock.
            // Rule replica.batch.index: Each call in an entry has an index of its own.
            if !replies.is_empty() {
                entry.index = entry.index.next();
            }
            replies.push(self.apply_batch(entry, batch));
        }
        replies
    }

    /// Applies the call of a shared session. Each step takes the next index after that of `entry`.
    fn apply_batch(&mut self, entry: &mut EntryMeta, batch: &LockBatch) -> BatchReply {
        self.adjust(CapacityChange::default());
        let is_callers_session =
            |session| self.shared.get(session).is_some_and(|shared| shared.holder == batch.holder);

        let (session, lease) = match batch.action {
            Action::Open(_, ttl) => {
                let sessions = self.sessions_of(batch.holder);
                let capacity = self.capacity_for(batch.is_of_client, sessions, Usage::default());
                let reply = self.apply(*entry, capacity, &Command::Open { client: batch.holder, ttl });
                let Reply::Opened { session } = reply else { return BatchReply::only(reply) };

                let is_first = self.shared.on_opened(entry.index, session, batch.holder);
                // The session may have come and gone, and nobody would release what this copy acquires.
                // Rule replica.batch.first: Only the first copy of a session's first batch acquires locks.
                if !is_first {
                    return BatchReply::only(reply);
                }
                (session, reply)
            }
            Action::Renew(session) if is_callers_session(session) => {
                let reply = self.apply(*entry, self.table.capacity(), &Command::Renew { session });
                if reply != Reply::Renewed {
                    return BatchReply::only(reply);
                }
                (session, reply)
            }
            Action::Close(session) if is_callers_session(session) => {
                let news = self.news(batch.holder, session, batch.seen).unwrap_or_default();
                let closed = self.apply(*entry, self.table.capacity(), &Command::Close { session });
                return BatchReply { news, ..BatchReply::only(closed) };
            }
            Action::Close(_) => return BatchReply::only(Reply::Closed),
            Action::Acquire(_) | Action::Renew(_) => return BatchReply::only(Reply::SessionExpired),
        };

        let Some(shared) = self.shared.get_mut(session) else { return BatchReply::only(lease) };
        shared.acknowledge(batch.seen);
        let news = shared.news_after(batch.seen);
        // A renewal is the only way in which a holder learns of a break.
        // Rule replica.batch.news: A renewal is confirmed only together with all news before it.
        if news.items.len() == LockBatch::MAX_STEPS {
            return BatchReply { lease: None, news, steps: Vec::new() };
        }

        // Rule replica.batch.order: The steps of a late or repeated batch have no effect.
        let is_latest = batch.sequence > shared.sequence;
        shared.sequence = shared.sequence.max(batch.sequence);
        let steps = batch.steps.iter().take(if is_latest { LockBatch::MAX_STEPS } else { 0 }).map(|step| {
            entry.index = entry.index.next();
            self.apply_step(*entry, batch, session, step)
        });
        BatchReply { lease: Some(lease), news, steps: steps.collect() }
    }

    fn apply_step(
        &mut self,
        entry: EntryMeta,
        batch: &LockBatch,
        session: SessionId,
        step: &LockStep,
    ) -> Reply {
        let capacity = self.capacity_for(batch.is_of_client, 0, self.shared.usage_of(owner_of(batch.holder)));
        let command = match step.clone() {
            LockStep::Acquire { name, max_holders, waits } => {
                let wait = if waits { Wait::Unlimited } else { Wait::No };
                Command::AcquireWith { options: GuardOptions::new(max_holders), session, name, wait }
            }
            LockStep::Release(name) => match self.table.grant(session, &name) {
                Some(grant) => Command::Release { session, token: grant.token, name },
                None => Command::Cancel { session, name },
            },
        };

        let before = self.table.totals();
        let reply = self.apply(entry, capacity, &command);
        let after = self.table.totals();
        if after.waiters == before.waiters {
            // No lock has passed to a waiter, so the change is this session's. That saves two searches.
            self.shared.add_held(session, after.locks.wrapping_sub(before.locks).cast_signed() as isize);
        } else {
            self.recount(session);
        }
        reply
    }

    /// Takes a lock from its holders, at the request of an operator. Returns false if the lock is free.
    pub(super) fn break_lock(&mut self, entry: &mut EntryMeta, name: &LockName) -> bool {
        let grants =
            Vec::from_iter(self.table.holders(name).iter().map(|grant| (grant.session, grant.token)));
        if grants.iter().all(|(session, _)| self.shared.get(*session).is_none()) {
            return self.table.revoke(*entry, name);
        }

        // The tick of this entry may have made one of the grants.
        entry.index = entry.index.next();
        for (session, token) in grants {
            let command = if self.shared.get(session).is_some() {
                // Rule replica.batch.break: A shared session learns of a break, and keeps its other locks.
                self.add_news(session, name.clone(), Reply::NotHeld);
                Command::Release { session, name: name.clone(), token }
            } else {
                Command::Close { session }
            };
            self.apply(*entry, self.table.capacity(), &command);
            self.recount(session);
        }
        true
    }

    /// Changes the limits. Those that no entry has set before get their defaults.
    pub(super) fn adjust(&mut self, change: CapacityChange) {
        self.table.set_capacity(change.applied_to(self.shared_capacity()));
    }

    /// The limits under which the next batch is applied.
    pub(super) fn shared_capacity(&self) -> Capacity {
        if self.table.is_adjusted() { self.table.capacity() } else { Capacity::DEFAULT }
    }

    /// The limits for the next request of an owner that has this many `sessions`, and this `usage`. A limit
    /// is zero if the owner has its share, so the table refuses new rows and still answers repetitions.
    fn capacity_for(&self, is_of_client: bool, sessions: usize, usage: Usage) -> Capacity {
        let limits = self.table.capacity();
        if !self.table.is_adjusted() {
            // A client may open a session while it has fewer sessions than are free.
            let free_sessions = FIRST_CLIENT_SESSIONS.saturating_sub(self.table.totals().sessions as usize);
            // Rule replica.locks.share.first: One client cannot take the table of the first release.
            let has_share = !is_of_client || free_sessions > sessions;
            return Capacity { sessions: if has_share { limits.sessions } else { 0 }, ..limits };
        }

        let limit_for = |limit: usize, used: usize| {
            // Rule replica.locks.share: One client cannot take more than half of the table.
            if is_of_client && used >= limit.div_ceil(2) {
                return 0;
            }
            // Rule replica.locks.reserve: Clients cannot keep a node from its first locks.
            let is_reserved = !is_of_client && used < limit / RESERVE_DIVISOR;
            if is_reserved { usize::MAX } else { limit }
        };
        Capacity {
            sessions: limit_for(limits.sessions, sessions),
            locks: limit_for(limits.locks, usage.held),
            waiters: limit_for(limits.waiters, usage.waiting),
        }
    }

    /// The number of sessions that the owner of `holder` has.
    fn sessions_of(&self, holder: u64) -> usize {
        let serial_bits = u64::from(u32::MAX);
        self.table.sessions_of(holder & !serial_bits..=holder | serial_bits)
    }

    fn apply(
        &mut self,
        entry: EntryMeta,
        capacity: Capacity,
        command: &Command<MAX_NAME_BYTES, GuardOptions>,
    ) -> Reply {
        let reply = self.table.apply_within(capacity, entry, command);
        self.route_notifications();
        reply
    }

    /// Turns the notifications of the table into news for shared sessions, and into deliveries.
    fn route_notifications(&mut self) {
        while let Some(notification) = self.table.next_notification() {
            let Some((session, Input::Notified(reply))) = Input::from_notification(&notification) else {
                continue;
            };
            if self.shared.get(session).is_none() {
                self.deliveries.push_back(Delivery::WaitEnded(session, reply));
            } else if let Notification::Granted { name, .. } = notification {
                self.add_news(session, name, reply);
                self.recount(session);
            } else if reply == Reply::SessionExpired {
                self.deliveries.extend(self.shared.on_ended(session).map(Delivery::LockNews));
            }
        }
    }

    fn add_news(&mut self, session: SessionId, name: LockName, change: Reply) {
        if let Some(shared) = self.shared.get_mut(session) {
            shared.add_news(name, change);
            self.deliveries.push_back(Delivery::LockNews(shared.holder));
        }
    }

    fn recount(&mut self, session: SessionId) {
        let (held, waiting) = self.table.requests_of(session);
        self.shared.set_usage(session, Usage { held, waiting });
    }

    pub(super) fn next_delivery(&mut self) -> Option<Delivery> {
        self.deliveries.pop_front()
    }

    /// The news of a holder's shared session after the first `seen`. `None` unless the session is open.
    pub(super) fn news(&self, holder: u64, session: SessionId, seen: u64) -> Option<News> {
        self.shared
            .get(session)
            .filter(|shared| shared.holder == holder)
            .map(|shared| shared.news_after(seen))
    }

    pub(super) fn is_held(&self, holder: u64, name: &LockName, token: Token) -> bool {
        let grant = self.table.session(holder).and_then(|session| self.table.grant(session, name));
        grant.is_some_and(|grant| grant.token == token)
    }

    /// Writes the part of a snapshot that precedes the table.
    pub(super) fn write_sessions(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        if !self.table.is_adjusted() {
            return Ok(());
        }
        sink.put(&[SHARED_TAG])?;
        self.shared.encode(sink)
    }

    pub(super) fn load_snapshot(&mut self, mut bytes: &[u8]) -> Result<(), Malformed> {
        self.deliveries.clear();
        self.shared = SharedSessions::default();
        if let [SHARED_TAG, rest @ ..] = bytes {
            bytes = rest;
            self.shared = SharedSessions::decode(&mut bytes)?;
        }
        self.table.load_snapshot(bytes)
    }
}

#[cfg(test)]
mod tests;
