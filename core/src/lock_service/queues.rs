//! Wait queues, and the operations on locks.

use super::attempt::{attempt_of, repeat_wait};
use super::holders::{Holder, Holders};
use super::notifications::{Notifications, SessionEnd};
use super::options::{LockOptions, OptionsStorage, account_of, has_options, max_holders};
use super::query::{HeldLock, LockStatus, Owner, PAGE_LEN};
use super::snapshot::SnapshotRow;
use super::space::TableSpace;
use super::{Capacity, Grant, Limit, Name, NoOptions, Notification, Reply, SessionId, Token, Wait};
use crate::base::rows::{Column, Positions, Row, Rows};
use crate::codec::{BufferFull, Malformed, Sink, decode, decode_numbers, encode, encode_numbers};
use crate::{CommandIndex, EntryMeta, Timestamp};
use core::borrow::Borrow;
use core::cmp::Ordering;
use core::ops::{Range, RangeInclusive};

const SESSION: Column = Column(0);
const DEADLINE: Column = Column(1);
/// The session, if it does nothing else while it waits.
pub(super) const BLOCKED_SESSION: Column = Column(2);
/// The account or zero, if the wait has reserved the capacity to hold a shared lock. For any other wait with
/// an account, that account plus [`EXCLUSIVE`].
const ACCOUNT: Column = Column(3);
/// Above all accounts.
const EXCLUSIVE: u64 = 1 << 32;

/// Session that waits for a lock.
#[derive(Clone, Debug)]
pub struct Waiter<const NAME: usize = 64, T = NoOptions> {
    /// The lock that the session waits for.
    pub name: Name<NAME>,
    /// An open session. It waits for each lock at most once.
    pub session: SessionId,
    /// Start of the wait. Zero if it is not known: snapshots store this time only for requests with options.
    pub since: Timestamp,
    /// Options of the request; `None` for a plain exclusive lock.
    pub options: Option<T>,
    /// The entry that queued the request, or [`UPGRADE`].
    pub(super) queued_by: CommandIndex,
    deadline: Option<Timestamp>,
}

/// Queue position of an upgrade: a holder that waits to exclude other holders. An upgrade goes ahead of all
/// other waiters, which have to wait until that holder releases the lock anyway.
const UPGRADE: CommandIndex = CommandIndex::new(0);

impl<const NAME: usize, T: OptionsStorage> Waiter<NAME, T> {
    /// Sort key: by lock, then in the order of the requests.
    pub(super) fn queue_position(&self) -> (&Name<NAME>, CommandIndex) {
        (&self.name, self.queued_by)
    }

    pub(super) fn max_holders(&self) -> u32 {
        max_holders(self.options.as_ref())
    }

    /// Returns true if the session does nothing else while it waits.
    fn blocks_session(&self) -> bool {
        self.options.as_ref().is_some_and(detects_deadlock)
    }

    pub(super) fn is_upgrade(&self) -> bool {
        self.queued_by == UPGRADE
    }
}

impl<const NAME: usize, T: OptionsStorage> Row for Waiter<NAME, T> {
    fn key(&self, column: Column) -> Option<u64> {
        match column {
            SESSION => Some(self.session.get()),
            DEADLINE => self.deadline.map(Timestamp::as_micros),
            BLOCKED_SESSION => self.blocks_session().then_some(self.session.get()),
            ACCOUNT if self.max_holders() > 1 => account_of(self.options.as_ref()).or(Some(0)),
            ACCOUNT => account_of(self.options.as_ref()).map(|account| account + EXCLUSIVE),
            Column(_) => None,
        }
    }

    fn compare(&self, other: &Self) -> Ordering {
        self.name.cmp(&other.name)
    }
}

impl<const NAME: usize, T: OptionsStorage> SnapshotRow for Waiter<NAME, T> {
    fn encode(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(&self.name, sink)?;
        encode_numbers(&[self.queued_by.get(), self.session.get()], sink)?;
        encode(&self.deadline, sink)
    }

    fn decode(input: &mut &[u8]) -> Result<Self, Malformed> {
        let name = decode(input)?;
        let [queued_by, session] = decode_numbers(input)?;
        let queued_by = CommandIndex::new(queued_by);
        let session = SessionId::new(session);
        let deadline = decode(input)?;
        Ok(Self { name, session, since: Timestamp::default(), options: None, queued_by, deadline })
    }
}

/// Locks that are held, and the sessions that wait for them, both sorted by name.
///
/// Invariants: All sessions in the table are open. A lock with waiters is held, and its first waiter
/// conflicts with its holders. A session waits for a lock at most once. A holder waits for its own lock only
/// to upgrade it.
#[derive(Debug)]
pub(super) struct LockQueues<
    S: TableSpace,
    const LOCKS: usize,
    const WAITERS: usize,
    const NAME: usize,
    T: OptionsStorage,
> {
    pub(super) holders: Holders<S, LOCKS, NAME, T>,
    pub(super) waiters: S::Rows<Waiter<NAME, T>, WAITERS>,
}

impl<S: TableSpace, const LOCKS: usize, const WAITERS: usize, const NAME: usize, T: OptionsStorage>
    LockQueues<S, LOCKS, WAITERS, NAME, T>
{
    /// Grants the lock to an open session, or queues the request. A holder that now tolerates fewer other
    /// holders upgrades, and gets a new token.
    pub(super) fn acquire(
        &mut self,
        now: EntryMeta,
        session: SessionId,
        name: &Name<NAME>,
        wait: Wait,
        options: Option<&T>,
        capacity: Capacity,
    ) -> Reply {
        let limit = max_holders(options);
        let holders = self.holders.of(name);
        self.holders.repeat_grant(holders.clone(), session, attempt_of(options));

        let queue = self.waiters_of(name);
        if let Some(position) = self.waiters.find(SESSION, session.get(), queue.clone()) {
            self.waiters.update(position, |waiter| repeat_wait(&mut waiter.options, attempt_of(options)));
            return Reply::Queued { ahead: saturating_u32(position - queue.start) };
        }

        let existing_grant = self.holders.find_among(holders.clone(), session).map(|(_, holder)| holder);
        // Rule lock.repeat: A repeated request, also a late one, never weakens the lock.
        if let Some(holder) = existing_grant.filter(|holder| holder.max_holders() <= limit) {
            return Reply::Granted { token: holder.token };
        }

        let is_upgrade = existing_grant.is_some();
        // If shared requests could overtake an exclusive one, a stream of them would starve it.
        // Rule lock.fifo: A request waits behind earlier ones, even if the holders tolerate it.
        let is_next = queue.is_empty() || is_upgrade;
        if is_next && self.holders.admits(holders.clone(), session, limit) {
            if !is_upgrade && self.used_holder_slots() >= capacity.locks {
                return Reply::Full(Limit::Locks);
            }
            let granted = self.holders.grant(now, holders, name.clone(), session, options.cloned());
            return granted.map_or(Reply::Full(Limit::Locks), |token| Reply::Granted { token });
        }

        let deadline = match wait {
            Wait::No => return Reply::Held,
            Wait::AtMost(timeout) => Some(now.time.after(timeout)),
            Wait::Unlimited => None,
        };
        // Rule lock.upgrade: A second upgrade is refused, because the two holders would wait for each other's
        // release forever.
        if is_upgrade && self.first_waiter(name).is_some_and(|(_, waiter)| waiter.is_upgrade()) {
            return Reply::Deadlock;
        }
        if options.is_some_and(detects_deadlock) && !self.cycle(session, name, limit).is_empty() {
            return Reply::Deadlock;
        }
        // One release can admit many shared waiters at once, and those grants must not fail.
        // Rule lock.capacity: A session that waits for a shared lock has reserved the capacity to hold it.
        if limit > 1 && self.used_holder_slots() >= capacity.locks {
            return Reply::Full(Limit::Locks);
        }
        if self.waiters.count() >= capacity.waiters {
            return Reply::Full(Limit::Waiters);
        }

        let ahead = if is_upgrade { 0 } else { queue.len() };
        let waiter = Waiter {
            name: name.clone(),
            session,
            since: now.time,
            options: options.cloned(),
            queued_by: if is_upgrade { UPGRADE } else { now.index },
            deadline,
        };
        let queued = self.waiters.insert_at(queue.start + ahead, waiter);
        queued.map_or(Reply::Full(Limit::Waiters), |()| Reply::Queued { ahead: saturating_u32(ahead) })
    }

    /// Releases a lock, which passes to the next waiters.
    pub(super) fn release<const SESSIONS: usize>(
        &mut self,
        now: EntryMeta,
        session: SessionId,
        name: &Name<NAME>,
        token: Token,
        notifications: &mut Notifications<S, SESSIONS, WAITERS, NAME>,
    ) -> Reply {
        let Some(position) = self.find_grant(now, session, name, token) else { return Reply::NotHeld };
        self.holders.remove(now, position);
        self.grant_next(now, name, notifications);
        Reply::Released
    }

    /// Changes the options of a grant: the session tolerates more holders, or has another value.
    pub(super) fn update<const SESSIONS: usize>(
        &mut self,
        now: EntryMeta,
        session: SessionId,
        name: &Name<NAME>,
        token: Token,
        options: &T,
        notifications: &mut Notifications<S, SESSIONS, WAITERS, NAME>,
    ) -> Reply {
        let Some(position) = self.find_grant(now, session, name, token) else { return Reply::NotHeld };
        self.holders.update(now, position, options);
        self.grant_next(now, name, notifications);
        Reply::Updated
    }

    /// Position of the holder with this token.
    fn find_grant(
        &self,
        now: EntryMeta,
        session: SessionId,
        name: &Name<NAME>,
        token: Token,
    ) -> Option<usize> {
        // No client can have received a token that was issued in the current entry, so such a token can only
        // be a guess. Releasing that grant now would give the next holder the same token.
        // Rule lock.release: A grant is not released in the entry that made it.
        let is_from_earlier_entry = token.entry() < now.index;
        let (position, holder) = self.holders.find(name, session)?;
        (holder.token == token && is_from_earlier_entry).then_some(position)
    }

    pub(super) fn cancel<const SESSIONS: usize>(
        &mut self,
        now: EntryMeta,
        session: SessionId,
        name: &Name<NAME>,
        notifications: &mut Notifications<S, SESSIONS, WAITERS, NAME>,
    ) -> Reply {
        if let Some((position, _)) = self.find_wait(name, session) {
            let _ = self.waiters.remove_at(position);
            notifications.on_wait_ended(now.index, Notification::Cancelled { session, name: name.clone() });
            // Rule lock.cancel: The waiters behind a cancelled request are granted the lock if they can share
            // it with the holders.
            self.grant_next(now, name, notifications);
        }

        // If the session holds the lock, the reply returns its token. No attempt may abandon the grant after
        // that.
        self.holders.repeat_grant(self.holders.of(name), session, None);
        let existing_grant = self.holders.find(name, session);
        existing_grant.map_or(Reply::Cancelled, |(_, holder)| Reply::Granted { token: holder.token })
    }

    /// Ends the wait and releases the grant that belong to an attempt.
    pub(super) fn abandon<const SESSIONS: usize>(
        &mut self,
        now: EntryMeta,
        session: SessionId,
        name: &Name<NAME>,
        id: u64,
        notifications: &mut Notifications<S, SESSIONS, WAITERS, NAME>,
    ) -> Reply {
        // Rule lock.attempt: An attempt abandons only a wait or a grant that still belongs to it.
        let matching_attempt =
            |options: &Option<T>| attempt_of(options.as_ref()).filter(|attempt| attempt.id == id);

        if let Some((position, waiter)) = self.find_wait(name, session)
            && matching_attempt(&waiter.options).is_some()
        {
            let _ = self.waiters.remove_at(position);
            notifications.on_wait_ended(now.index, Notification::TimedOut { session, name: name.clone() });
            self.grant_next(now, name, notifications);
        }

        let existing_grant = self
            .holders
            .find(name, session)
            .map(|(_, holder)| (holder.token, matching_attempt(&holder.options)));
        match existing_grant {
            Some((token, Some(attempt))) if attempt.grant != Grant::Final => {
                let reply = self.release(now, session, name, token, notifications);
                // The release fails if this entry has granted the lock.
                if reply == Reply::Released { reply } else { Reply::Granted { token } }
            }
            Some(_) | None => Reply::Cancelled,
        }
    }

    /// Grants a lock to the waiters at the front of its queue, until a waiter conflicts with the holders.
    fn grant_next<const SESSIONS: usize>(
        &mut self,
        now: EntryMeta,
        name: &Name<NAME>,
        notifications: &mut Notifications<S, SESSIONS, WAITERS, NAME>,
    ) {
        // Terminates: each turn removes a waiter.
        while let Some((position, next)) = self.first_waiter(name)
            && let holders = self.holders.of(name)
            && self.holders.admits(holders.clone(), next.session, next.max_holders())
        {
            let Some(Waiter { name, session, options, .. }) = self.waiters.remove_at(position) else { break };
            let token = self.holders.grant(now, holders, name.clone(), session, options);
            notifications.on_granted::<T>(now.index, name, session, token);
        }
    }

    /// Selects the locks and the requests of a session for the next call of `expire_and_grant`.
    pub(super) fn on_session_ended(&mut self, session: SessionId) {
        self.holders.on_session_ended(session);
        self.waiters.mark_keys(SESSION, session.get()..=session.get());
    }

    /// Removes one wait or lock of a session that ends. Returns false if it has none left. The next call of
    /// `expire_and_grant` passes the lock on.
    pub(super) fn take_from<const SESSIONS: usize>(
        &mut self,
        now: EntryMeta,
        end: SessionEnd,
        notifications: &mut Notifications<S, SESSIONS, WAITERS, NAME>,
    ) -> bool {
        let wait = self.waiters.find(SESSION, end.session().get(), 0..self.waiters.count());
        if let Some(waiter) = wait.and_then(|position| self.waiters.remove_at(position)) {
            mark_queue(&mut self.waiters, &waiter.name);
            return true;
        }

        let Some(name) = self.holders.take_from(now, end) else { return false };
        notifications.on_changed::<T>(now.index, &name);
        self.on_holders_left(&name);
        true
    }

    /// Selects the queue of a lock that has lost holders for the next call of `expire_and_grant`.
    pub(super) fn on_holders_left(&mut self, name: &Name<NAME>) {
        mark_queue(&mut self.waiters, name);
    }

    /// Removes the locks and requests of ended sessions, and requests that timed out. Grants the locks that
    /// became free to their first waiters.
    pub(super) fn expire_and_grant<const SESSIONS: usize>(
        &mut self,
        now: EntryMeta,
        is_open: &dyn Fn(SessionId) -> bool,
        notifications: &mut Notifications<S, SESSIONS, WAITERS, NAME>,
    ) {
        let Self { holders, waiters } = self;
        holders.expire(now, is_open, |name| {
            notifications.on_changed::<T>(now.index, name);
            mark_queue(waiters, name);
        });
        waiters.mark_keys(DEADLINE, 0..=now.time.as_micros());
        waiters.mark_firsts();

        // The most recent lock for which a waiter could not be admitted. The later waiters for that lock stay
        // queued, so that they do not overtake the blocked waiter.
        let mut blocked_lock = None;
        waiters.sweep(|waiters, position| {
            let Some(waiter) = waiters.at(position) else { return };
            let is_open = is_open(waiter.session);
            let has_timed_out = waiter.deadline.is_some_and(|deadline| deadline <= now.time);
            if is_open && !has_timed_out {
                if blocked_lock.as_ref() == Some(&waiter.name) {
                    return;
                }
                if !holders.admits(holders.of(&waiter.name), waiter.session, waiter.max_holders()) {
                    blocked_lock = Some(waiter.name.clone());
                    return;
                }
            }

            let removed = waiters.remove_at(position).filter(|_| is_open);
            let Some(Waiter { name, session, options, .. }) = removed else { return };
            if has_timed_out {
                notifications.on_wait_ended(now.index, Notification::TimedOut { session, name });
            } else {
                let token = holders.grant(now, holders.of(&name), name.clone(), session, options);
                notifications.on_granted::<T>(now.index, name, session, token);
            }
        });
    }

    /// Prepares to close a session: its locks will be available without a delay.
    pub(super) fn waive_delays(&mut self, session: SessionId) {
        if has_options::<T>() {
            self.holders.waive_delays(session);
        }
    }

    /// Earliest timeout of a request, or end of a delay.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        let timeout = self.waiters.min_key(DEADLINE).map(Timestamp::from_micros);
        let delay_end = if has_options::<T>() { self.holders.deadline() } else { None };
        timeout.into_iter().chain(delay_end).min()
    }

    pub(super) fn was_granted(&self, session: SessionId, entry: CommandIndex) -> bool {
        self.holders.of_session(session).any(|holder| holder.token.entry() == entry)
    }

    pub(super) fn count_waits_of(&self, session: SessionId) -> usize {
        self.waiters.count_keys(SESSION, session.get()..=session.get())
    }

    /// The waits of a session, by name.
    pub(super) fn waits_of(&self, session: SessionId) -> impl Iterator<Item = &Waiter<NAME, T>> {
        self.waiters.find_all(SESSION, session.get()).filter_map(|position| self.waiters.at(position))
    }

    pub(super) fn owner(&self, name: &Name<NAME>) -> Option<Owner> {
        let first = self.holders.rows.range(self.holders.of(name)).next()?;
        Some(Owner { session: first.session, token: first.token })
    }

    pub(super) fn status(&self, session: SessionId, name: &Name<NAME>) -> LockStatus {
        let queue = self.waiters_of(name);
        match (self.waiters.find(SESSION, session.get(), queue.clone()), self.holders.find(name, session)) {
            (Some(position), _) => LockStatus::Waiting { ahead: saturating_u32(position - queue.start) },
            (None, Some((_, holder))) => LockStatus::Held(holder.token),
            (None, None) => LockStatus::NotRequested,
        }
    }

    /// The first holder of each lock, from this position on.
    pub(super) fn first_holders(&self, position: usize) -> impl Iterator<Item = &Holder<NAME, T>> {
        let holders = &self.holders.rows;
        let mut last_name = None;
        // Only a lock with options has several holders.
        holders.range(position..holders.count()).filter(move |holder| {
            !has_options::<T>() || last_name.replace(&holder.name) != Some(&holder.name)
        })
    }

    pub(super) fn page(&self, after: Option<&Name<NAME>>) -> heapless::Vec<HeldLock<NAME>, PAGE_LEN> {
        let first = after.map_or(0, |after| self.holders.rows.bisect(|holder| holder.name <= *after));
        let page =
            self.first_holders(first).take(PAGE_LEN).map(|Holder { name, session, token, .. }| HeldLock {
                name: name.clone(),
                owner: Owner { session: *session, token: *token },
                waiters: saturating_u32(self.waiters_of(name).len()),
            });
        page.collect()
    }

    /// Encodes whether any request has options, and if so, those of each holder and waiter.
    pub(super) fn encode_options(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        let any_options = self.holders.rows.all().any(|holder| holder.options.is_some())
            || self.waiters.all().any(|waiter| waiter.options.is_some());
        encode(&any_options, sink)?;
        if !any_options {
            return Ok(());
        }

        for holder in self.holders.rows.all() {
            encode(&holder.options.as_ref().map(|options| (holder.changed_by, holder.since, options)), sink)?;
        }
        for waiter in self.waiters.all() {
            encode(&waiter.options.as_ref().map(|options| (waiter.since, options)), sink)?;
        }
        Ok(())
    }

    /// Decodes what `encode_options` has written into the holders and waiters, which must be decoded already.
    pub(super) fn decode_options(&mut self, input: &mut &[u8]) -> Result<(), Malformed> {
        let any_options: bool = decode(input)?;
        if !any_options {
            return Ok(());
        }
        if !has_options::<T>() {
            return Err(Malformed::Content);
        }

        for position in 0..self.holders.rows.count() {
            if let Some((changed_by, since, options)) = decode(input)? {
                self.holders.rows.update(position, |holder| {
                    holder.changed_by = changed_by;
                    holder.since = since;
                    holder.options = Some(options);
                });
            }
        }
        for position in 0..self.waiters.count() {
            if let Some((since, options)) = decode(input)? {
                self.waiters.update(position, |waiter| {
                    waiter.since = since;
                    waiter.options = Some(options);
                });
            }
        }
        Ok(())
    }

    /// The positions of the waiters for a lock.
    pub(super) fn waiters_of(&self, name: &Name<NAME>) -> Range<usize> {
        self.waiters.bisect(|waiter| waiter.name < *name)..self.waiters.bisect(|waiter| waiter.name <= *name)
    }

    pub(super) fn first_waiter(&self, name: &Name<NAME>) -> Option<(usize, &Waiter<NAME, T>)> {
        self.waiters.search(|waiter| waiter.name.cmp(name))
    }

    pub(super) fn find_wait(
        &self,
        name: &Name<NAME>,
        session: SessionId,
    ) -> Option<(usize, &Waiter<NAME, T>)> {
        let position = self.waiters.find(SESSION, session.get(), self.waiters_of(name))?;
        Some((position, self.waiters.at(position)?))
    }

    /// Number of holders, plus the sessions that wait for a shared lock. Those waiters count because they may
    /// all be granted at once.
    pub(super) fn used_holder_slots(&self) -> usize {
        self.holders.rows.count() + self.waiters.count_keys(ACCOUNT, 0..=EXCLUSIVE - 1)
    }

    pub(super) fn count_billed_waits(&self, accounts: RangeInclusive<u64>) -> usize {
        let exclusive = accounts.start() + EXCLUSIVE..=accounts.end() + EXCLUSIVE;
        self.waiters.count_keys(ACCOUNT, accounts) + self.waiters.count_keys(ACCOUNT, exclusive)
    }

    pub(super) fn count_shared_or_billed_waits(&self) -> usize {
        self.waiters.count_keys(ACCOUNT, 0..=u64::MAX)
    }
}

impl<S: TableSpace, const LOCKS: usize, const WAITERS: usize, const NAME: usize, T: OptionsStorage> Default
    for LockQueues<S, LOCKS, WAITERS, NAME, T>
{
    fn default() -> Self {
        Self { holders: Holders::default(), waiters: S::Rows::default() }
    }
}

/// Makes the waits of a session time out in the next call of `expire_and_grant`.
pub(super) fn time_out_waits<const NAME: usize, T: OptionsStorage>(
    waiters: &mut impl Rows<Waiter<NAME, T>>,
    now: EntryMeta,
    session: SessionId,
) {
    waiters.mark_keys(SESSION, session.get()..=session.get());
    waiters.sweep(|waiters, position| {
        waiters.update(position, |waiter| {
            if waiter.session == session {
                waiter.deadline = Some(now.time);
            }
        });
    });
}

fn mark_queue<const NAME: usize, T: OptionsStorage>(
    waiters: &mut impl Rows<Waiter<NAME, T>>,
    name: &Name<NAME>,
) {
    waiters.mark(waiters.bisect(|waiter| waiter.name < *name));
}

fn detects_deadlock<T: OptionsStorage>(options: &T) -> bool {
    Borrow::<LockOptions>::borrow(options).detect_deadlock
}

/// Converts a length for use in a reply.
pub(super) fn saturating_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
