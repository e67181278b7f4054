//! Sessions that hold locks.

use super::attempt::repeat_grant;
use super::options::{LockOptions, OptionsStorage, has_options, max_holders};
use super::space::TableSpace;
use super::{Attempt, Name, NoOptions, SessionId, Token, Ttl};
use crate::codec::{BufferFull, Malformed, Sink, decode, decode_numbers, encode, encode_numbers};
use crate::space::{List, retain};
use crate::{CommandIndex, EntryMeta, Timestamp};
use core::borrow::Borrow;

/// Session that holds a lock.
#[derive(Debug)]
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

    /// End of the delay after the expiry of the session.
    fn available_at(&self) -> Timestamp {
        self.delay().map_or(Timestamp::default(), |delay| self.since.after(delay.duration()))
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
    pub(super) holders: S::Items<Holder<NAME, T>, N>,
}

impl<S: TableSpace, const N: usize, const NAME: usize, T: OptionsStorage> Holders<S, N, NAME, T> {
    /// Holders of a lock, and the position of the first one.
    pub(super) fn of(&self, name: &Name<NAME>) -> (usize, &[Holder<NAME, T>]) {
        let first = self.holders.partition_point(|holder| holder.name < *name);
        let from_first = self.holders.get(first..).unwrap_or_default();
        let count = from_first.iter().take_while(|holder| holder.name == *name).count();
        (first, from_first.get(..count).unwrap_or_default())
    }

    /// Finds the grant of a lock to a session, with its position.
    pub(super) fn find(&self, name: &Name<NAME>, session: SessionId) -> Option<(usize, &Holder<NAME, T>)> {
        let (first, holders) = self.of(name);
        let belongs_to_session = |holder: &Holder<NAME, T>| holder.session == session && !holder.is_delayed();
        let found = holders.iter().enumerate().find(|(_, holder)| belongs_to_session(holder));
        found.map(|(offset, holder)| (first + offset, holder))
    }

    /// Returns true if the session can hold the lock together with the current holders. The resulting number
    /// of holders must not exceed `max_holders`, nor the limit of any other holder.
    pub(super) fn admits(&self, name: &Name<NAME>, session: SessionId, max_holders: u32) -> bool {
        let (_, holders) = self.of(name);
        let mut other_holders = 0;
        let mut limit = max_holders;
        for holder in holders {
            if holder.session != session {
                other_holders += 1;
                // Rule lock.holders: Each holder tolerates the number of holders.
                limit = limit.min(holder.max_holders());
            }
        }
        other_holders < limit
    }

    /// Grants a lock to a session, replacing an earlier grant to that session. All grants go through here.
    /// Returns `None` if the table is full.
    pub(super) fn grant(
        &mut self,
        now: EntryMeta,
        name: Name<NAME>,
        session: SessionId,
        mut options: Option<T>,
    ) -> Option<Token> {
        if has_options::<T>()
            && let Some((position, _)) = self.find(&name, session)
        {
            let _ = self.holders.remove(position);
            // Rule lock.attempt.upgrade: No attempt releases a lock that the session held before.
            repeat_grant(&mut options, None);
        }

        let token = Token::granted_by(now.index);
        let (first, others) = self.of(&name);
        let position = first + others.len();
        let holder = Holder { name, session, token, since: now.time, options, changed_by: now.index };
        self.holders.insert(position, holder).ok().map(|()| token)
    }

    /// Notes that a request may return the token of the session's grant again. Does nothing unless the
    /// session holds the lock.
    pub(super) fn repeat_grant(&mut self, name: &Name<NAME>, session: SessionId, attempt: Option<Attempt>) {
        if has_options::<T>()
            && let Some((position, _)) = self.find(name, session)
            && let Some(holder) = self.holders.get_mut(position)
        {
            repeat_grant(&mut holder.options, attempt);
        }
    }

    pub(super) fn remove(&mut self, now: EntryMeta, position: usize) {
        let removed = self.holders.remove(position);
        // Only a lock with options can have other holders.
        if has_options::<T>()
            && let Some(Holder { name, .. }) = removed
        {
            let (first, others) = self.of(&name);
            let end = first + others.len();
            // Rule lock.observe: Observers of a shared lock notice that one of its holders has left.
            for remaining in self.holders.get_mut(first..end).unwrap_or_default() {
                remaining.changed_by = now.index;
            }
        }
    }

    /// Removes the first holder of a lock that an earlier entry has granted, and returns its session.
    pub(super) fn remove_earlier_grant(&mut self, now: EntryMeta, name: &Name<NAME>) -> Option<SessionId> {
        let (first, holders) = self.of(name);
        // Rule lock.break.once: A grant is not broken in the entry that made it, since the next holder would
        // get the same token.
        let is_earlier = |holder: &Holder<NAME, T>| holder.token.entry() < now.index;
        let offset = holders.iter().position(is_earlier)?;
        let session = holders.get(offset)?.session;
        self.remove(now, first + offset);
        Some(session)
    }

    /// Changes the options of a holder. The number of holders that it tolerates never shrinks.
    pub(super) fn update(&mut self, now: EntryMeta, position: usize, new: &T) {
        let Some(holder) = self.holders.get_mut(position) else { return };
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
    }

    /// Removes the holders whose session has ended. A holder with a delay stays until the delay is over.
    /// Calls `on_changed` for each change.
    pub(super) fn expire(
        &mut self,
        now: EntryMeta,
        is_open: &dyn Fn(SessionId) -> bool,
        mut on_changed: impl FnMut(&Name<NAME>),
    ) {
        // The expired holder may still have requests on their way to a resource that cannot check tokens.
        // Rule lock.delay: A lock is not available before its delay is over.
        let must_leave =
            |holder: &Holder<NAME, T>| !is_open(holder.session) && holder.available_at() <= now.time;

        if has_options::<T>() {
            // Starts the delays of the sessions that have just expired.
            for holder in self.holders.iter_mut().filter(|holder| !is_open(holder.session)) {
                if holder.session != SessionId::NONE && holder.delay().is_some() {
                    holder.session = SessionId::NONE;
                    holder.since = now.time;
                    holder.changed_by = now.index;
                    on_changed(&holder.name);
                }
            }

            // The revision of a lock is the greatest `changed_by` of its holders. When a holder is removed,
            // the remaining holders therefore have to record this entry.
            for lock in self.holders.chunk_by_mut(|left, right| left.name == right.name) {
                if lock.iter().any(must_leave) {
                    for holder in lock {
                        holder.changed_by = now.index;
                    }
                }
            }
        }

        retain(&mut self.holders, |holder| {
            if !must_leave(holder) {
                return true;
            }
            assert!(holder.token.entry() < now.index, "an entry grants a lock once");
            on_changed(&holder.name);
            false
        });
    }

    /// Removes the delays of a session that is closed.
    pub(super) fn waive_delays(&mut self, session: SessionId) {
        for holder in self.holders.iter_mut().filter(|holder| holder.session == session) {
            if let Some(options) = &mut holder.options {
                let options: &mut LockOptions = options.borrow_mut();
                options.delay = None;
            }
        }
    }

    /// Removes the delays from the holders of a lock, including delays that have begun. Returns those
    /// holders.
    pub(super) fn end_delays(&mut self, name: &Name<NAME>) -> &[Holder<NAME, T>] {
        for holder in self.holders.iter_mut().filter(|holder| holder.name == *name) {
            if let Some(options) = &mut holder.options {
                let options: &mut LockOptions = options.borrow_mut();
                // The invariants require a delay for a holder without a session. Such a holder gets the
                // shortest delay, counted from time zero, so that the delay is in effect over.
                options.delay = (holder.session == SessionId::NONE).then_some(Ttl::MIN);
                holder.since = Timestamp::default();
            }
        }
        self.of(name).1
    }

    /// Earliest end of a delay.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        let delayed = self.holders.iter().filter(|holder| holder.session == SessionId::NONE);
        delayed.map(Holder::available_at).min()
    }
}

impl<S: TableSpace, const N: usize, const NAME: usize, T: OptionsStorage> Default for Holders<S, N, NAME, T> {
    fn default() -> Self {
        Self { holders: S::Items::default() }
    }
}
