//! Lock table: commands, queries, time and invariants.

use super::deadlock::MAX_CYCLE;
use super::enlarged::Limited;
use super::holders::Holder;
use super::lease::Sessions;
use super::notifications::{Notifications, SessionEnd};
use super::options::{OptionsStorage, max_holders};
use super::query::{HeldLock, Lease, Query, QueryReply, Revision, Totals};
use super::queues::{LockQueues, Waiter, saturating_u32, time_out_waits};
use super::requests::Requests;
use super::snapshot::{decode_rows, encode_rows};
use super::space::{Adjusted, TableSpace};
use super::{Capacity, Command, Limit, Name, NoOptions, Notification, Owner, Reply, SessionId, Ttl, Wait};
use crate::base::rows::Rows;
use crate::codec::{BufferFull, Malformed, Sink, VERSION, decode, encode};
use crate::{Application, EntryMeta, LimitsHash, Timestamp};
use core::ops::RangeInclusive;

mod adjusted;
mod billing;
#[cfg(feature = "alloc")]
mod copies;

/// The first byte of a snapshot that has the capacity of its table.
const ADJUSTED_VERSION: u8 = 2;

/// Replicated state of a lock service: sessions with leases, the locks that they hold, and the wait queues.
///
/// Without parameters, the table is on the heap, and has 4,096 sessions, locks and waiters: see `HostSpace`.
/// That default needs the feature `alloc`.
///
/// Any other table has at most `SESSIONS` open sessions, `LOCKS` locks that are held, and `WAITERS` waiting
/// requests. A replica refuses a log that was written with other numbers, and [`Enlarged`](super::Enlarged)
/// raises them. Names have at most `NAME` bytes, which is the same on every replica.
///
/// `S` selects inline or heap storage, and may differ between replicas. `T` stores the
/// [`LockOptions`](super::LockOptions) of requests; by default, requests have none.
///
/// ```
/// # #[cfg(feature = "alloc")] {
/// use core::time::Duration;
/// use quorate::lock_service::{Command, Name, Notification, Reply, LockTable, Token, Ttl, Wait};
/// use quorate::{Application, CommandIndex, EntryMeta, Timestamp};
///
/// let mut table = <LockTable>::default();
/// let mut entry = 0;
/// let mut apply = |seconds: u64, command| {
///     entry += 1;
///     let now = EntryMeta::new(CommandIndex::new(entry), Timestamp::from_micros(seconds * 1_000_000));
///     table.tick(now);
///     (table.apply(now, &command), table.next_notification())
/// };
/// let mut open = |client| {
///     let ttl = Ttl::new(Duration::from_secs(10)).expect("within the limits");
///     match apply(0, Command::Open { client, ttl }) {
///         (Reply::Opened { session }, None) => session,
///         other => panic!("the table is not full: {other:?}"),
///     }
/// };
/// let ann = open(7);
/// let bob = open(8);
///
/// let name = Name::new("printer").expect("short enough");
/// let acquire = |session| Command::Acquire { session, name: name.clone(), wait: Wait::Unlimited };
/// let granted = Reply::Granted { token: Token::new(3) };
/// assert_eq!(apply(1, acquire(ann)).0, granted);
/// assert_eq!(apply(1, acquire(ann)).0, granted, "a repeated command returns the same token");
/// assert_eq!(apply(1, acquire(bob)).0, Reply::Queued { ahead: 0 });
///
/// // Ann does not renew for ten seconds. The entry that expires her session also grants the lock to Bob.
/// assert_eq!(apply(9, Command::Renew { session: bob }).0, Reply::Renewed);
/// let (late, notification) = apply(10, Command::Release { session: ann, name, token: Token::new(3) });
/// assert_eq!(late, Reply::NotHeld);
/// assert_eq!(notification, Some(Notification::Expired { session: ann }));
/// let granted = table.next_notification();
/// assert!(matches!(granted, Some(Notification::Granted { session, .. }) if session == bob));
/// # }
/// ```
#[derive(Debug)]
pub struct LockTable<
    #[cfg(feature = "alloc")] S: TableSpace = super::HostSpace,
    #[cfg(not(feature = "alloc"))] S: TableSpace,
    const SESSIONS: usize = 16,
    const LOCKS: usize = 16,
    const WAITERS: usize = 16,
    const NAME: usize = 64,
    T: OptionsStorage = NoOptions,
> {
    sessions: Sessions<S, SESSIONS>,
    queues: LockQueues<S, LOCKS, WAITERS, NAME, T>,
    /// No lease and no request expires before this time. The value is only a lower bound: a renewal does not
    /// update it, which saves a search. `tick` recomputes the value once that time has passed. The value is
    /// part of the snapshot, so that all replicas tick alike.
    next_deadline: Option<Timestamp>,
    notifications: Notifications<S, SESSIONS, WAITERS, NAME>,
}

impl<
    S: TableSpace,
    const SESSIONS: usize,
    const LOCKS: usize,
    const WAITERS: usize,
    const NAME: usize,
    T: OptionsStorage,
> LockTable<S, SESSIONS, LOCKS, WAITERS, NAME, T>
{
    /// Holder of a lock, or the first one of a shared lock; `None` if it is free.
    pub fn owner(&self, name: &Name<NAME>) -> Option<Owner> {
        self.queues.owner(name)
    }

    /// Sessions that hold a lock, in the order of their grants.
    pub fn holders(&self, name: &Name<NAME>) -> Requests<'_, Holder<NAME, T>> {
        Requests::new(&self.queues.holders.rows, self.queues.holders.of(name))
    }

    /// Sessions that wait for a lock, in the order in which they will get it.
    pub fn waiters(&self, name: &Name<NAME>) -> Requests<'_, Waiter<NAME, T>> {
        Requests::new(&self.queues.waiters, self.queues.waiters_of(name))
    }

    /// The holders and the waiters of all locks, by name.
    pub fn requests(&self) -> (Requests<'_, Holder<NAME, T>>, Requests<'_, Waiter<NAME, T>>) {
        let (holders, waiters) = (&self.queues.holders.rows, &self.queues.waiters);
        (Requests::new(holders, 0..holders.count()), Requests::new(waiters, 0..waiters.count()))
    }

    /// The grant of a lock to a session.
    pub fn grant(&self, session: SessionId, name: &Name<NAME>) -> Option<&Holder<NAME, T>> {
        self.queues.holders.find(name, session).map(|(_, holder)| holder)
    }

    /// The wait of a session for a lock.
    pub fn wait(&self, session: SessionId, name: &Name<NAME>) -> Option<&Waiter<NAME, T>> {
        self.queues.find_wait(name, session).map(|(_, waiter)| waiter)
    }

    /// The names of the locks that a session holds, and then of those for which it waits.
    pub fn names_of(&self, session: SessionId) -> impl Iterator<Item = &Name<NAME>> {
        let held = self.queues.holders.of_session(session).map(|holder| &holder.name);
        held.chain(self.queues.waits_of(session).map(|waiter| &waiter.name))
    }

    /// The number of locks that a session holds, and the number for which it waits.
    pub fn requests_of(&self, session: SessionId) -> (usize, usize) {
        (self.queues.holders.count_of(session), self.queues.count_waits_of(session))
    }

    /// The number of sessions that these clients have open, and can renew.
    pub fn sessions_of(&self, clients: RangeInclusive<u64>) -> usize {
        self.sessions.count_of_clients(clients)
    }

    /// The open sessions, in ascending order, with their leases at this time.
    pub fn leases(&self, now: Timestamp) -> impl Iterator<Item = (SessionId, Lease)> {
        self.leases_from(SessionId::NONE, now)
    }

    /// The [leases](Self::leases) from the session `first` on.
    pub fn leases_from(&self, first: SessionId, now: Timestamp) -> impl Iterator<Item = (SessionId, Lease)> {
        self.sessions.leases_from(first, now)
    }

    /// Takes one lock from its holders, at the request of an operator, and passes it on without a delay.
    /// Returns false if no session held the lock before this entry.
    ///
    /// The sessions of the holders can no longer be renewed, so their clients learn of the loss. Their waits
    /// end, and they acquire nothing more. They keep their other locks until they release them, or their
    /// leases expire.
    ///
    /// The first release cannot load a snapshot that has such a session.
    pub fn break_lock(&mut self, now: EntryMeta, name: &Name<NAME>) -> bool {
        let Self { sessions, queues, notifications, .. } = self;

        let was_held = queues.holders.remove_earlier_grants(now, name, |session| {
            sessions.end_renewals(session);
            time_out_waits(&mut queues.waiters, now, session);
        });

        if was_held {
            queues.on_holders_left(name);
            notifications.on_changed::<T>(now.index, name);
            queues.expire_and_grant(now, &|session| sessions.contains(session), notifications);
        }
        was_held
    }

    /// Ends the sessions that hold a lock, at the request of an operator. Returns false if the lock is free.
    ///
    /// The next entry is due at once, and passes the lock on without a delay. The sessions expire in that
    /// entry, with all their locks. If a session may have several, use [`break_lock`](Self::break_lock).
    pub fn revoke(&mut self, now: EntryMeta, name: &Name<NAME>) -> bool {
        self.queues.holders.end_delays(name);
        let holders = self.queues.holders.of(name);
        for holder in self.queues.holders.rows.range(holders.clone()) {
            self.sessions.expire_now(now, holder.session);
            // Rule lock.gradual.revoke: A revoked session is not renewed while it waits for its turn to end.
            if self.is_adjusted() {
                self.sessions.end_renewals(holder.session);
            }
        }
        let is_held = !holders.is_empty();

        self.schedule_tick(self.earliest_deadline().unwrap_or(now.time));
        is_held
    }

    /// Names of the locks that are held, from `first` on.
    pub fn names(&self, first: &[u8]) -> impl Iterator<Item = &Name<NAME>> {
        let start = self.queues.holders.rows.bisect(|holder| *holder.name < *first);
        self.queues.first_holders(start).map(|holder| &holder.name)
    }

    /// Returns the current revision of a lock, if its holders have changed since the revision `seen`.
    pub fn observe(&self, name: &Name<NAME>, seen: Revision) -> Option<Revision> {
        let changed_by = self.holders(name).iter().map(|holder| holder.changed_by).max();
        let current = changed_by.map_or(seen.free_after(), Revision::held);
        (seen < current).then_some(current)
    }

    /// The waits that cause [`Reply::Deadlock`]. The first wait blocks the request, and each further wait
    /// blocks the one before it. The last one waits for the session of the request.
    pub fn cycle(
        &self,
        session: SessionId,
        name: &Name<NAME>,
        options: &T,
    ) -> heapless::Vec<&Waiter<NAME, T>, MAX_CYCLE> {
        self.queues.cycle(session, name, max_holders(Some(options)))
    }

    /// The session that a client has open.
    pub fn session(&self, client: u64) -> Option<SessionId> {
        self.sessions.of_client(client)
    }

    /// The number with which a client opened a session.
    pub fn client(&self, session: SessionId) -> Option<u64> {
        self.sessions.client(session)
    }

    /// The first [`PAGE_LEN`](super::PAGE_LEN) locks whose names come after `after`, or the first of all.
    pub fn locks(&self, after: Option<&Name<NAME>>) -> heapless::Vec<HeldLock<NAME>, { super::PAGE_LEN }> {
        self.queues.page(after)
    }

    /// Number of sessions, locks and waiters.
    pub fn totals(&self) -> Totals {
        Totals {
            sessions: saturating_u32(self.sessions.rows.count()),
            locks: saturating_u32(self.queues.holders.rows.count()),
            waiters: saturating_u32(self.queues.waiters.count()),
        }
    }

    /// The number that the limit for locks applies to: holders, and waiters for shared locks.
    pub fn used_locks(&self) -> usize {
        self.queues.used_holder_slots()
    }

    /// Checks all invariants. This looks at each row, so the table itself checks only restored snapshots.
    /// The simulator and the tests call it after each entry.
    ///
    /// # Errors
    /// The rule that is broken.
    pub fn check_invariants(&self) -> Result<(), &'static str> {
        self.sessions.check_invariants()?;
        self.queues.check_invariants(|session| self.sessions.contains(session))?;

        // An adjusted table pauses between its steps.
        let is_late = self.earliest_deadline().is_some_and(|earliest| {
            self.next_deadline.is_none_or(|scheduled| scheduled > earliest && !self.is_adjusted())
        });
        if is_late {
            return Err("the next deadline is not after the first expiry");
        }
        Ok(())
    }

    fn open(&mut self, now: EntryMeta, client: u64, ttl: Ttl, capacity: Capacity) -> Reply {
        let Some((session, expires_at)) = self.sessions.open(now, client, ttl, capacity.sessions) else {
            return Reply::Full(Limit::Sessions);
        };
        self.schedule_tick(expires_at);
        Reply::Opened { session }
    }

    /// Ends a session, and passes its locks to the next waiters.
    fn close(&mut self, now: EntryMeta, session: SessionId) -> Reply {
        if !self.sessions.contains(session) {
            return Reply::Closed;
        }

        if self.is_adjusted() && self.closes_gradually(now, session) {
            self.sessions.end_later(now, SessionEnd::Closed(session));
            self.schedule_tick(now.time);
            return Reply::Closed;
        }

        self.queues.waive_delays(session);
        // Rule lock.once: An entry does not grant a lock twice, since both grants would have the same token.
        if self.queues.was_granted(session, now.index) {
            // `tick` granted a lock to the session in this entry. Passing it on at once would give the next
            // holder the same token. The lease therefore expires now, and the next entry, which is due at
            // once, passes the lock on.
            self.sessions.expire_now(now, session);
            self.schedule_tick(now.time);
        } else {
            self.sessions.close(session);
            self.notifications.on_session_ended(now.index, SessionEnd::Closed(session));
            self.queues.on_session_ended(session);
            self.queues.expire_and_grant(now, &|id| id != session, &mut self.notifications);
        }
        Reply::Closed
    }

    fn acquire(
        &mut self,
        now: EntryMeta,
        session: SessionId,
        name: &Name<NAME>,
        wait: Wait,
        options: Option<&T>,
        capacity: Capacity,
    ) -> Reply {
        if !self.sessions.is_renewable(session) {
            return Reply::SessionExpired;
        }

        let reply = self.queues.acquire(now, session, name, wait, options, capacity);
        if let Wait::AtMost(timeout) = wait
            && let Reply::Queued { .. } = reply
        {
            self.schedule_tick(now.time.after(timeout));
        }
        reply
    }

    fn capacity_at(&self, version: u8) -> Capacity {
        self.queues.holders.adjusted.map_or_else(|| Self::capacity_in(version), Adjusted::get)
    }

    fn schedule_tick(&mut self, time: Timestamp) {
        self.next_deadline = Some(self.next_deadline.map_or(time, |scheduled| scheduled.min(time)));
    }

    fn earliest_deadline(&self) -> Option<Timestamp> {
        self.sessions.deadline().into_iter().chain(self.queues.deadline()).min()
    }
}

impl<
    S: TableSpace,
    const SESSIONS: usize,
    const LOCKS: usize,
    const WAITERS: usize,
    const NAME: usize,
    T: OptionsStorage,
> Application for LockTable<S, SESSIONS, LOCKS, WAITERS, NAME, T>
{
    /// Snapshots are not checked by decoding them again, because a microcontroller has no memory for a second
    /// table. Tests cover the encoding instead.
    const CHECKS_SNAPSHOTS: bool = false;
    const USES_WALL_TIME: bool = false;
    const VERSION: u8 = if S::RAISED_LIMIT.is_some() { 2 } else { 1 };

    type Command = Command<NAME, T>;
    type Reply = Reply;
    type Query = Query<NAME>;
    type QueryReply = QueryReply<NAME>;
    type Notification = Notification<NAME>;

    fn tick(&mut self, now: EntryMeta) {
        if self.next_deadline.is_none_or(|deadline| deadline > now.time) {
            return;
        }

        if self.is_adjusted() {
            return self.expire_gradually(now);
        }

        let Self { sessions, queues, notifications, .. } = self;
        // Rule lock.expired: All expired sessions end before any lock is granted, so that none of them gets a
        // lock.
        sessions.expire(now, |session| {
            notifications.on_session_ended(now.index, SessionEnd::Expired(session));
            queues.on_session_ended(session);
        });
        queues.expire_and_grant(now, &|session| sessions.contains(session), notifications);

        self.next_deadline = self.earliest_deadline();
    }

    fn apply(&mut self, now: EntryMeta, command: &Command<NAME, T>) -> Reply {
        // Rule lock.limits.wrapped: The version of an application around the table raises no limit.
        let version = 1;
        self.apply_within(self.capacity_at(version), now, command)
    }

    fn apply_as_root(&mut self, now: EntryMeta, command: &Command<NAME, T>) -> Reply {
        self.apply_within(self.capacity_at(now.version), now, command)
    }

    fn next_notification(&mut self) -> Option<Notification<NAME>> {
        self.notifications.next::<T>()
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.next_deadline
    }

    fn query(&self, now: Timestamp, query: &Query<NAME>) -> QueryReply<NAME> {
        match query {
            Query::Owner { name } => QueryReply::Owner(self.owner(name)),
            Query::Session { session } => QueryReply::Session(self.sessions.lease(now, *session)),
            Query::Status { session, name } => QueryReply::Status(self.queues.status(*session, name)),
            Query::Locks { after } => QueryReply::Locks(self.locks(after.as_ref())),
            Query::Totals => QueryReply::Totals(self.totals()),
        }
    }

    /// The snapshot has this form. Items are written in their order in memory, so equal states have equal
    /// bytes.
    ///
    /// ```text
    /// version u8 | the capacity, in version 2 | next deadline or none
    /// | sessions | holders | waiters      each a count and its items, as postcard
    /// | whether any request has options | if so, those of each holder and waiter
    /// ```
    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        match self.queues.holders.adjusted {
            Some(adjusted) => encode(&(ADJUSTED_VERSION, adjusted.get(), self.next_deadline), sink)?,
            None => encode(&(VERSION, self.next_deadline), sink)?,
        }
        encode_rows(&self.sessions.rows, sink)?;
        encode_rows(&self.queues.holders.rows, sink)?;
        encode_rows(&self.queues.waiters, sink)?;
        self.queues.encode_options(sink)
    }

    fn load_snapshot(&mut self, mut bytes: &[u8]) -> Result<(), Malformed> {
        self.notifications.clear();
        let input = &mut bytes;
        self.queues.holders.adjusted = match decode(input)? {
            VERSION => None,
            ADJUSTED_VERSION if S::Adjusted::IS_POSSIBLE => S::Adjusted::new(decode(input)?),
            version => return Err(Malformed::Version(version)),
        };

        self.next_deadline = decode(input)?;
        decode_rows(input, &mut self.sessions.rows)?;
        decode_rows(input, &mut self.queues.holders.rows)?;
        decode_rows(input, &mut self.queues.waiters)?;
        self.queues.decode_options(input)?;
        if !input.is_empty() {
            return Err(Malformed::Trailing);
        }

        self.check_invariants().map_err(|_| Malformed::Content)
    }

    /// The version implies the raised limits of the default table.
    fn limits(_: u8) -> LimitsHash {
        Self::capacity_in(1).hash()
    }
}

impl<
    S: TableSpace,
    const SESSIONS: usize,
    const LOCKS: usize,
    const WAITERS: usize,
    const NAME: usize,
    T: OptionsStorage,
> Limited for LockTable<S, SESSIONS, LOCKS, WAITERS, NAME, T>
{
    const CAPACITY: Capacity = match S::RAISED_LIMIT {
        Some(limit) => Capacity { sessions: limit, locks: limit, waiters: limit },
        None => Capacity { sessions: SESSIONS, locks: LOCKS, waiters: WAITERS },
    };
    const VERSION_BESIDE_STATE: u8 = <Self as Application>::VERSION;

    fn capacity_in(version: u8) -> Capacity {
        // Rule lock.limits.replay: A log of version 1 is applied under the limits of version 1.
        if version < <Self as Application>::VERSION {
            return Capacity { sessions: SESSIONS, locks: LOCKS, waiters: WAITERS };
        }
        Self::CAPACITY
    }

    #[inline(always)]
    fn apply_within(&mut self, capacity: Capacity, now: EntryMeta, command: &Command<NAME, T>) -> Reply {
        let reply = match *command {
            Command::Open { client, ttl } => self.open(now, client, ttl, capacity),
            Command::Renew { session } => {
                let is_renewed = self.sessions.renew(now, session);
                if is_renewed { Reply::Renewed } else { Reply::SessionExpired }
            }
            Command::Close { session } => self.close(now, session),
            Command::Acquire { session, ref name, wait } => {
                self.acquire(now, session, name, wait, None, capacity)
            }
            Command::AcquireWith { ref options, session, ref name, wait } => {
                self.acquire(now, session, name, wait, Some(options), capacity)
            }
            Command::Update { ref options, session, ref name, token } => {
                self.queues.update(now, session, name, token, options, &mut self.notifications)
            }
            Command::Release { session, ref name, token } => {
                self.queues.release(now, session, name, token, &mut self.notifications)
            }
            Command::Cancel { session, ref name } => {
                self.queues.cancel(now, session, name, &mut self.notifications)
            }
            Command::Abandon { session, ref name, attempt } => {
                self.queues.abandon(now, session, name, attempt, &mut self.notifications)
            }
        };

        if let Reply::Granted { .. } | Reply::Released | Reply::Updated = reply
            && let Some(name) = command.name()
        {
            self.notifications.on_changed::<T>(now.index, name);
        }
        reply
    }
}

impl<
    S: TableSpace,
    const SESSIONS: usize,
    const LOCKS: usize,
    const WAITERS: usize,
    const NAME: usize,
    T: OptionsStorage,
> Default for LockTable<S, SESSIONS, LOCKS, WAITERS, NAME, T>
{
    fn default() -> Self {
        Self {
            sessions: Sessions::default(),
            queues: LockQueues::default(),
            next_deadline: None,
            notifications: Notifications::default(),
        }
    }
}
