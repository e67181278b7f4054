//! Notifications that the application has not received yet.

use super::options::has_options;
use super::space::TableSpace;
use super::{Name, Notification, SessionId, Token};
use crate::CommandIndex;
use crate::space::List;
use core::fmt::Debug;

/// Notifications of one entry. Unread notifications of earlier entries are dropped.
///
/// The number of notifications is bounded, because each session and each wait ends only once.
#[derive(Debug)]
pub(super) struct Notifications<S: TableSpace, const SESSIONS: usize, const WAITERS: usize, const NAME: usize>
{
    entry: CommandIndex,
    session_ends: NotificationQueue<S, SessionEnd, SESSIONS>,
    wait_ends: NotificationQueue<S, Notification<NAME>, WAITERS>,
    changes: Changes<NAME>,
}

/// Locks whose holders changed.
#[derive(Debug, Default)]
enum Changes<const NAME: usize> {
    #[default]
    None,
    One(Name<NAME>),
    Several,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum SessionEnd {
    Expired(SessionId),
    Closed(SessionId),
}

impl SessionEnd {
    pub(super) const fn session(self) -> SessionId {
        let (Self::Expired(session) | Self::Closed(session)) = self;
        session
    }
}

impl<S: TableSpace, const SESSIONS: usize, const WAITERS: usize, const NAME: usize>
    Notifications<S, SESSIONS, WAITERS, NAME>
{
    pub(super) fn on_session_ended(&mut self, entry: CommandIndex, ended: SessionEnd) {
        self.begin_entry(entry);
        self.session_ends.push(ended);
    }

    pub(super) fn on_wait_ended(&mut self, entry: CommandIndex, notification: Notification<NAME>) {
        self.begin_entry(entry);
        self.wait_ends.push(notification);
    }

    /// Reports that a waiting session got the lock.
    pub(super) fn on_granted<T>(
        &mut self,
        entry: CommandIndex,
        name: Name<NAME>,
        session: SessionId,
        token: Option<Token>,
    ) {
        assert!(token.is_some(), "the holders of a lock fit into the table");
        self.on_changed::<T>(entry, &name);
        if let Some(token) = token {
            self.on_wait_ended(entry, Notification::Granted { session, name, token });
        }
    }

    /// Reports that the holders of a lock or their options changed. Tables without options have no observers,
    /// and skip this.
    pub(super) fn on_changed<T>(&mut self, entry: CommandIndex, name: &Name<NAME>) {
        if !has_options::<T>() {
            return;
        }

        self.begin_entry(entry);
        match &self.changes {
            Changes::None => self.changes = Changes::One(name.clone()),
            Changes::One(changed_name) if changed_name == name => {}
            Changes::One(_) | Changes::Several => self.changes = Changes::Several,
        }
    }

    /// Returns the next notification: first the ended sessions, then the ended waits, and last the change of
    /// holders.
    pub(super) fn next<T>(&mut self) -> Option<Notification<NAME>> {
        let ended = self.session_ends.next().map(|ended| match ended {
            SessionEnd::Expired(session) => Notification::Expired { session },
            SessionEnd::Closed(session) => Notification::Closed { session },
        });
        let ended = ended.or_else(|| self.wait_ends.next());
        // A table without options reports no changes.
        if ended.is_some() || !has_options::<T>() {
            return ended;
        }

        match core::mem::take(&mut self.changes) {
            Changes::None => None,
            Changes::One(name) => Some(Notification::Changed { name: Some(name) }),
            Changes::Several => Some(Notification::Changed { name: None }),
        }
    }

    /// The sessions that have ended in this entry, whether or not that was read.
    pub(super) fn ended_sessions(&self, entry: CommandIndex) -> impl Iterator<Item = SessionId> {
        let ends = self.session_ends.items.iter().take_while(move |_| self.entry == entry);
        ends.map(|end| end.session())
    }

    /// Drops all notifications, when a snapshot replaces the state.
    pub(super) fn clear(&mut self) {
        self.begin_entry(CommandIndex::default());
    }

    /// Drops the unread notifications if they belong to an entry other than `entry`.
    fn begin_entry(&mut self, entry: CommandIndex) {
        if self.entry != entry {
            self.entry = entry;
            self.session_ends.clear();
            self.wait_ends.clear();
            self.changes = Changes::None;
        }
    }
}

impl<S: TableSpace, const SESSIONS: usize, const WAITERS: usize, const NAME: usize> Default
    for Notifications<S, SESSIONS, WAITERS, NAME>
{
    fn default() -> Self {
        Self {
            entry: CommandIndex::default(),
            session_ends: NotificationQueue::default(),
            wait_ends: NotificationQueue::default(),
            changes: Changes::None,
        }
    }
}

/// Queue that is filled completely before it is read.
#[derive(Debug)]
struct NotificationQueue<S: TableSpace, T: Debug, const N: usize> {
    items: S::Items<T, N>,
    next_index: usize,
}

impl<S: TableSpace, T: Debug + Clone, const N: usize> NotificationQueue<S, T, N> {
    fn push(&mut self, item: T) {
        let fits = self.items.push(item).is_ok();
        assert!(fits, "each session and each wait ends once");
    }

    fn next(&mut self) -> Option<T> {
        let item = self.items.get(self.next_index)?.clone();
        self.next_index += 1;
        Some(item)
    }

    fn clear(&mut self) {
        self.items.clear();
        self.next_index = 0;
    }
}

impl<S: TableSpace, T: Debug, const N: usize> Default for NotificationQueue<S, T, N> {
    fn default() -> Self {
        Self { items: S::Items::default(), next_index: 0 }
    }
}
