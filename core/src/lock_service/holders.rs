//! Sessions that hold locks.

use super::attempt::repeat_grant;
use super::notifications::SessionEnd;
use super::options::{LockOptions, OptionsStorage, account_of, has_options, max_holders};
use super::space::TableSpace;
use super::{Attempt, Name, NoOptions, SessionId, Token, Ttl};
use crate::base::rows::{Column, Positions, Row, Rows};
use crate::codec::{BufferFull, Malformed, Sink, decode, decode_numbers, encode, encode_numbers};
use crate::{CommandIndex, EntryMeta, Timestamp};
use core::borrow::Borrow;
use core::cmp::Ordering;
use core::ops::{Range, RangeInclusive};

/// The open session of a holder.
const SESSION: Column = Column(0);
/// The end of the delay of a holder whose session has expired.
const DELAY: Column = Column(1);
/// The number of permits, for a holder of a semaphore.
const PERMITS: Column = Column(2);
const ACCOUNT: Column = Column(3);

/// Session that holds a lock.
#[derive(Clone, Debug)]
pub struct Holder<const NAME: usize = 64, T = NoOptions> {
    /// A shared lock has several holders with the same name.
    pub name: Name<NAME>,
    /// The session that holds the lock. It is [`SessionId::NONE`] if that session has expired and the lock is
    /// unavailable until its [delay](LockOptions::delay) is over.
    pub session: SessionId,
    /// Fencing token of the grant.
    pub token: Token,
    /// Time of the grant, or of the expiry. Zero if it is not known: snapshots store this time only for
    /// requests with options.
    pub since: Timestamp,
    /// Options of the request; `None` for a plain exclusive lock.
    pub options: Option<T>,
    /// Index of an entry that changed the holders of the lock. The maximum of this field over all holders of
    /// a lock is the index of the lock's latest change.
    pub(super) changed_by: CommandIndex,
}

impl<const NAME: usize, T: OptionsStorage> Holder<NAME, T> {
    pub(super) fn max_holders(&self) -> u32 {
        max_holders(self.options.as_ref())
    }

    /// Returns true if the session has expired, and the delay of the lock is not over.
    pub(super) fn is_delayed(&self) -> bool {
        self.session == SessionId::NONE && self.delay().is_some()
    }

    fn delay(&self) -> Option<Ttl> {
        self.options.as_ref().and_then(|options| Borrow::<LockOptions>::borrow(options).delay)
    }

    /// Begins the delay of a holder whose session has expired. Returns false if there is none to begin.
    fn begin_delay(&mut self, now: EntryMeta) -> bool {
        let begins = self.session != SessionId::NONE && self.delay().is_some();
        if begins {
            self.session = SessionId::NONE;
            self.since = now.time;
            self.changed_by = now.index;
        }
        begins
    }

    /// End of the delay after the expiry of the session.
    fn available_at(&self) -> Timestamp {
        self.delay().map_or(Timestamp::default(), |delay| self.since.after(delay.duration()))
    }
}

impl<const NAME: usize, T: OptionsStorage> Row for Holder<NAME, T> {
    fn key(&self, column: Column) -> Option<u64> {
        match column {
            SESSION => (!self.is_delayed()).then_some(self.session.get()),
            DELAY => (self.session == SessionId::NONE).then(|| self.available_at().as_micros()),
            PERMITS => (2..u32::MAX).contains(&self.max_holders()).then(|| self.max_holders().into()),
            ACCOUNT => account_of(self.options.as_ref()),
            Column(_) => None,
        }
    }

    fn compare(&self, other: &Self) -> Ordering {
        self.name.cmp(&other.name)
    }
}

impl<const NAME: usize, T> super::snapshot::SnapshotRow for Holder<NAME, T>
where
    T: OptionsStorage,
{
    fn encode(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        encode(&self.name, sink)?;
        encode_numbers(&[self.session.get(), self.token.get()], sink)
    }

    fn decode(input: &mut &[u8]) -> Result<Self, Malformed> {
        let name = decode(input)?;
        let [session, token] = decode_numbers(input)?;
        let token = Token::new(token);
        Ok(Self {
            name,
            session: SessionId::new(session),
            token,
            since: Timestamp::default(),
            options: None,
            changed_by: token.entry(),
        })
    }
}

/// All holders, sorted by the names of their locks. A free lock has none.
#[derive(Debug)]
pub(super) struct Holders<S: TableSpace, const N: usize, const NAME: usize, T: OptionsStorage> {
    pub(super) rows: S::Rows<Holder<NAME, T>, N>,
    /// The capacity of the whole table, once an entry has set it.
    pub(super) adjusted: Option<S::Adjusted>,
}

impl<S: TableSpace, const N: usize, const NAME: usize, T: OptionsStorage> Holders<S, N, NAME, T> {
    /// The positions of the holders of a lock. For a free lock, the range is empty, and lies where a holder
    /// would be.
    pub(super) fn of(&self, name: &Name<NAME>) -> Range<usize> {
        holders_of(&self.rows, name)
    }

    /// Finds the grant of a lock to a session, with its position.
    pub(super) fn find(&self, name: &Name<NAME>, session: SessionId) -> Option<(usize, &Holder<NAME, T>)> {
        self.find_among(self.of(name), session)
    }

    /// As [`find`](Self::find), among the `holders` of one lock.
    pub(super) fn find_among(
        &self,
        holders: Range<usize>,
        session: SessionId,
    ) -> Option<(usize, &Holder<NAME, T>)> {
        let position = self.rows.find(SESSION, session.get(), holders)?;
        Some((position, self.rows.at(position)?))
    }

    /// The grants of a session, by name.
    pub(super) fn of_session(&self, session: SessionId) -> impl Iterator<Item = &Holder<NAME, T>> {
        self.rows.find_all(SESSION, session.get()).filter_map(|position| self.rows.at(position))
    }

    /// Returns true if the session can hold a lock together with its `holders`. The resulting number of
    /// holders must not exceed `max_holders`, nor the limit of any other holder.
    pub(super) fn admits(&self, holders: Range<usize>, session: SessionId, max_holders: u32) -> bool {
        if self.rows.find(SESSION, session.get(), holders.clone()).is_some() {
            // The others tolerate this session already.
            return holders.len() <= max_holders as usize;
        }
        if holders.is_empty() || !has_options::<T>() {
            return holders.is_empty();
        }

        // All holders tolerate their present number, so only one with exactly that limit objects.
        let is_exclusive = self.rows.at(holders.start).is_some_and(|first| first.max_holders() == 1);
        let has_no_permit = self.rows.find(PERMITS, holders.len() as u64, holders.clone()).is_some();
        // Rule lock.holders: Each holder tolerates the number of holders.
        holders.len() < max_holders as usize && !is_exclusive && !has_no_permit
    }

    pub(super) fn count_of(&self, session: SessionId) -> usize {
        self.rows.count_keys(SESSION, session.get()..=session.get())
    }

    pub(super) fn count_billed(&self, accounts: RangeInclusive<u64>) -> usize {
        self.rows.count_keys(ACCOUNT, accounts)
    }

    /// Takes one lock from a session that ends, and returns its name. If the session has expired, a lock with
    /// a delay stays unavailable.
    pub(super) fn take_from(&mut self, now: EntryMeta, end: SessionEnd) -> Option<Name<NAME>> {
        let position = self.rows.find(SESSION, end.session().get(), 0..self.rows.count())?;
        let name = self.rows.at(position)?.name.clone();

        let is_delayed = matches!(end, SessionEnd::Expired(_))
            && self.rows.update(position, |holder| holder.begin_delay(now))?;
        if !is_delayed {
            self.remove(now, position);
        }
        Some(name)
    }

    /// Grants a lock with these `holders` to a session, replacing an earlier grant to that session. All
    /// grants go through here. Returns `None` if the table is full.
    pub(super) fn grant(
        &mut self,
        now: EntryMeta,
        holders: Range<usize>,
        name: Name<NAME>,
        session: SessionId,
        mut options: Option<T>,
    ) -> Option<Token> {
        let mut position = holders.end;
        if has_options::<T>()
            && let Some((earlier, _)) = self.find_among(holders, session)
        {
            let _ = self.rows.remove_at(earlier);
            position -= 1;
            // Rule lock.attempt.upgrade: No attempt releases a lock that the session held before.
            repeat_grant(&mut options, None);
        }

        let token = Token::granted_by(now.index);
        let holder = Holder { name, session, token, since: now.time, options, changed_by: now.index };
        self.rows.insert_at(position, holder).ok().map(|()| token)
    }

    /// Notes that a request may return the token of the session's grant again. Does nothing unless the
    /// session holds the lock.
    pub(super) fn repeat_grant(
        &mut self,
        holders: Range<usize>,
        session: SessionId,
        attempt: Option<Attempt>,
    ) {
        if has_options::<T>()
            && let Some((position, _)) = self.find_among(holders, session)
        {
            self.rows.update(position, |holder| repeat_grant(&mut holder.options, attempt));
        }
    }

    pub(super) fn remove(&mut self, now: EntryMeta, position: usize) {
        let removed = self.rows.remove_at(position);
        // Only a lock with options can have other holders.
        if has_options::<T>()
            && let Some(Holder { name, .. }) = removed
        {
            // Rule lock.observe: Observers of a shared lock notice that one of its holders has left.
            record_change(&mut self.rows, now, &name, self.adjusted.is_some());
        }
    }

    /// Removes the holders of a lock that an earlier entry has granted, and reports their sessions.
    pub(super) fn remove_earlier_grants(
        &mut self,
        now: EntryMeta,
        name: &Name<NAME>,
        mut on_removed: impl FnMut(SessionId),
    ) -> bool {
        // Rule lock.break.once: A grant is not broken in the entry that made it, since the next holder would
        // get the same token.
        let is_earlier = |holder: &Holder<NAME, T>| holder.token.entry() < now.index;

        let count = self.rows.count();
        for position in self.of(name).rev() {
            if let Some(holder) = self.rows.at(position).filter(|holder| is_earlier(holder)) {
                on_removed(holder.session);
                let _ = self.rows.remove_at(position);
            }
        }

        let has_removed = self.rows.count() < count;
        if has_removed && has_options::<T>() {
            record_change(&mut self.rows, now, name, self.adjusted.is_some());
        }
        has_removed
    }

    /// Changes the options of a holder. The number of holders that it tolerates never shrinks.
    pub(super) fn update(&mut self, now: EntryMeta, position: usize, new: &T) {
        self.rows.update(position, |holder| {
            holder.changed_by = now.index;
            if holder.options.is_none() {
                holder.since = now.time;
            }

            let old_max_holders = holder.max_holders();
            let options: &mut LockOptions = holder.options.get_or_insert_with(|| new.clone()).borrow_mut();
            let new: &LockOptions = new.borrow();
            // Rule lock.update: A holder cannot lower its limit, because other sessions may already share the
            // lock.
            if old_max_holders < new.max_holders.get() {
                options.max_holders = new.max_holders;
            }
            if new.value.is_some() {
                options.value.clone_from(&new.value);
            }
            options.delay = new.delay.or(options.delay);
            options.attempt = None;
        });
    }

    /// Selects the holders of a session that has ended for the next call of `expire`.
    pub(super) fn on_session_ended(&mut self, session: SessionId) {
        self.rows.mark_keys(SESSION, session.get()..=session.get());
    }

    /// Removes the holders whose session has ended. A holder with a delay stays until the delay is over.
    /// Calls `on_changed` for each change.
    pub(super) fn expire(
        &mut self,
        now: EntryMeta,
        is_open: &dyn Fn(SessionId) -> bool,
        mut on_changed: impl FnMut(&Name<NAME>),
    ) {
        self.rows.mark_keys(DELAY, 0..=now.time.as_micros());
        // The last lock whose holders have recorded this entry.
        let mut recorded = None;

        self.rows.sweep(|rows, position| {
            if rows.at(position).is_none_or(|holder| is_open(holder.session)) {
                return;
            }
            if has_options::<T>() {
                rows.update(position, |holder| {
                    if holder.begin_delay(now) {
                        on_changed(&holder.name);
                    }
                });
            }

            // The expired holder may still have requests on their way to a resource that cannot check tokens.
            // Rule lock.delay: A lock is not available before its delay is over.
            if rows.at(position).is_some_and(|holder| holder.available_at() > now.time) {
                return;
            }

            let Some(Holder { name, token, .. }) = rows.remove_at(position) else { return };
            assert!(token.entry() < now.index, "an entry grants a lock once");
            on_changed(&name);
            if has_options::<T>() && recorded.as_ref() != Some(&name) {
                record_change(rows, now, &name, self.adjusted.is_some());
                recorded = Some(name);
            }
        });
    }

    /// Removes the delays of a session that is closed.
    pub(super) fn waive_delays(&mut self, session: SessionId) {
        self.on_session_ended(session);
        self.rows.sweep(|rows, position| {
            rows.update(position, |holder| {
                if let Some(options) = holder.options.as_mut().filter(|_| holder.session == session) {
                    let options: &mut LockOptions = options.borrow_mut();
                    options.delay = None;
                }
            });
        });
    }

    /// Removes the delays from the holders of a lock, including delays that have begun.
    pub(super) fn end_delays(&mut self, name: &Name<NAME>) {
        for position in self.of(name) {
            self.rows.update(position, |holder| {
                if let Some(options) = &mut holder.options {
                    let options: &mut LockOptions = options.borrow_mut();
                    // The invariants require a delay for a holder without a session. Such a holder gets the
                    // shortest delay, counted from time zero, so that the delay is in effect over.
                    options.delay = (holder.session == SessionId::NONE).then_some(Ttl::MIN);
                    holder.since = Timestamp::default();
                }
            });
        }
    }

    /// Earliest end of a delay.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.rows.min_key(DELAY).map(Timestamp::from_micros)
    }
}

fn holders_of<const NAME: usize, T: OptionsStorage>(
    rows: &impl Rows<Holder<NAME, T>>,
    name: &Name<NAME>,
) -> Range<usize> {
    let first = rows.bisect(|holder| holder.name < *name);
    let is_holder = |position| rows.at(position).is_some_and(|holder| holder.name == *name);

    // Most locks have at most one holder, which saves the second search.
    if has_options::<T>() && is_holder(first + 1) {
        first..rows.bisect(|holder| holder.name <= *name)
    } else {
        first..first + usize::from(is_holder(first))
    }
}

/// The revision of a lock is the greatest `changed_by` of its holders. When a holder is removed, a remaining
/// holder therefore has to record this entry. All of them do so until the table `is_adjusted`, because its
/// snapshots have to equal those of the first release.
fn record_change<const NAME: usize, T: OptionsStorage>(
    rows: &mut impl Rows<Holder<NAME, T>>,
    now: EntryMeta,
    name: &Name<NAME>,
    is_adjusted: bool,
) {
    for position in holders_of(rows, name).take(if is_adjusted { 1 } else { usize::MAX }) {
        rows.update(position, |holder| holder.changed_by = now.index);
    }
}

impl<S: TableSpace, const N: usize, const NAME: usize, T: OptionsStorage> Default for Holders<S, N, NAME, T> {
    fn default() -> Self {
        Self { rows: S::Rows::default(), adjusted: None }
    }
}
