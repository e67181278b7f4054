//! Decides which commands of the log take effect, for a host that runs its application on another thread.
//!
//! **Guarantees.** All nodes pass the same entries on to their applications. A command that a client repeats
//! is passed on once. A command under a lock is passed on only while its holder has that grant (fencing).
//! Locks never wait for the application.
//!
//! **Assumes.** The host applies each [`Delivery`] in order, and keeps the replies that an [`Entry`] asks
//! for.
//!
//! ```text
//!  log --Operation--> Feed: Executions, lock table --Delivery--> the application
//!                       |
//!                       +--Verdict--> the node that has proposed the operation
//! ```
//!
//! **Leaves out** the meaning of the commands, which pass as bytes. So one compiled log serves all
//! applications.

mod operation;

pub use operation::{Encoded, Fence, LockCall, LockName, MAX_NAME_BYTES, Operation, Verdict, owner_of};

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;

use super::{Executions, Precedent};
use crate::codec::{BufferFull, Malformed, Sink, decode, encode};
use crate::lock_service::lease_holder::{Action, Input};
use crate::lock_service::{self, Command, LockOptions, LockTable, SessionId, Token, Wait};
use crate::space::Heap;
use crate::{Application, EntryMeta, Index, Timestamp};

/// Maximum number of lock sessions of all nodes and clients together. Each lock guard and each waiting
/// request uses one session.
const MAX_LOCK_SESSIONS: usize = 4096;

/// The sessions that all clients together may have. The remaining sessions are reserved for the nodes.
const MAX_CLIENT_SESSIONS: usize = MAX_LOCK_SESSIONS / 4 * 3;
/// At least one entry in this many is delivered to the application. A longer gap between the indexes of
/// delivered entries therefore always means that the cluster was restored.
const MAX_WITHHELD_ENTRIES: u64 = 4096;

type Locks = LockTable<
    Heap,
    MAX_LOCK_SESSIONS,
    MAX_LOCK_SESSIONS,
    MAX_LOCK_SESSIONS,
    MAX_NAME_BYTES,
    Box<LockOptions>,
>;

/// The [`Application`] in the log of a host that runs the user's application elsewhere. Its notifications
/// are the entries that the host has to apply.
#[derive(Debug, Default)]
pub struct Feed {
    /// The last entry that was passed on.
    last: EntryMeta,
    /// The value of `last` before the present entry.
    previous: EntryMeta,
    executions: Executions,
    locks: Locks,
    next: Option<Delivery>,
}

/// The next step for the application.
#[derive(Debug)]
pub enum Delivery {
    /// The next entry.
    Entry(Entry),
    /// A snapshot was loaded. If the application has not yet applied this entry, the host has to replace the
    /// application's state with the body of the snapshot.
    Snapshot(EntryMeta),
    /// The wait of a session for its lock has ended.
    WaitEnded(SessionId, lock_service::Reply),
}

/// An entry for the application. The host runs any migrations, advances the time, and then applies the
/// command, if there is one.
#[derive(Debug)]
pub struct Entry {
    /// The position, time and active version of the entry.
    pub meta: EntryMeta,
    /// The version that was active before.
    pub previous_version: u8,
    /// `None` if the entry has no command, or its command must not take effect.
    pub command: Option<Bytes>,
    /// A client may repeat the command, so the host has to keep its reply.
    pub keeps_reply: bool,
    /// Earlier entries whose replies need not be kept any more.
    pub forgotten: Vec<Index>,
    /// The digests that the host computes after the entry.
    pub comparison: Option<Comparison>,
}

/// What a replica computes digests of, after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The replica's state, and its replies since the last comparison.
    All,
    /// Only the replies since the last comparison. The state is skipped because a later comparison is
    /// waiting, or because the previous comparison has just ended.
    Replies,
}

impl Feed {
    /// The last entry that was passed on to the application.
    #[must_use]
    pub const fn last_delivered(&self) -> EntryMeta {
        self.last
    }

    /// The locks of all guards, as of the last applied entry.
    #[must_use]
    pub const fn locks(&self) -> &Locks {
        &self.locks
    }

    /// The present entry, without its operation.
    const fn bare_entry(&self) -> Entry {
        Entry {
            meta: self.last,
            previous_version: self.previous.version,
            command: None,
            keeps_reply: false,
            forgotten: Vec::new(),
            comparison: None,
        }
    }

    /// Adds a command to `entry`, unless the command is a duplicate, is too old, or has lost the lock that
    /// fences it.
    fn admit(&mut self, command: &Encoded, entry: &mut Entry) -> Verdict {
        // Rule replica.command.once: A command that a client repeats is not applied again.
        match command.id.as_ref().map_or(Precedent::None, |id| self.executions.find(id, &command.bytes)) {
            Precedent::None => {}
            Precedent::Executed(index) => return Verdict::Repeated(index),
            Precedent::Conflict => return Verdict::Conflict,
            Precedent::Unknown => return Verdict::Unknown,
        }

        // Rule replica.fence: A command under a lock takes effect only while its holder has that grant.
        if command.fence.as_ref().is_some_and(|fence| !self.is_held(fence.holder, &fence.name, fence.token)) {
            return Verdict::LockLost;
        }

        if let Some(id) = &command.id {
            entry.keeps_reply = true;
            entry.forgotten = self.executions.record(id, &command.bytes, entry.meta.index);
        }
        entry.command = Some(command.bytes.clone());
        Verdict::Accepted
    }

    /// Returns true if `holder` holds the lock `name` with this fencing token.
    fn is_held(&self, holder: u64, name: &LockName, token: Token) -> bool {
        let mut grants = self.locks.holders(name).iter();
        grants.any(|grant| grant.token == token && self.locks.client(grant.session) == Some(holder))
    }

    /// Applies the call of a lease holder to the lock table. A holder can use only its own session, and the
    /// share of sessions of each client is limited.
    fn apply_lock_call(&mut self, entry: EntryMeta, call: &LockCall) -> lock_service::Reply {
        let is_callers_session = |session| self.locks.client(session) == Some(call.holder);
        // Rule replica.renewal.grant: A renewal with a token succeeds only while the holder still has that
        // grant.
        let has_grant = call.token.is_none_or(|token| self.is_held(call.holder, &call.name, token));

        let command = match call.action {
            // Rule replica.locks.share: One client cannot take the whole lock table.
            Action::Open(..) if call.is_of_client && !self.has_share_for(call.holder) => {
                return lock_service::Reply::Full(lock_service::Limit::Sessions);
            }
            Action::Open(_, ttl) => Command::Open { client: call.holder, ttl },
            // Rule replica.locks.single: A session has at most one lock, so the limit on a client's sessions
            // also limits its locks.
            Action::Acquire(session) if self.has_other_lock(session, &call.name) => {
                return lock_service::Reply::Full(lock_service::Limit::Locks);
            }
            Action::Acquire(session) if is_callers_session(session) => Command::AcquireWith {
                options: Box::new(LockOptions { max_holders: call.max_holders, ..LockOptions::default() }),
                session,
                name: call.name.clone(),
                wait: call.timeout.map_or(Wait::No, |_| Wait::Unlimited),
            },
            Action::Renew(session) if is_callers_session(session) && has_grant => Command::Renew { session },
            Action::Close(session) if is_callers_session(session) => Command::Close { session },
            Action::Close(_) => return lock_service::Reply::Closed,
            Action::Acquire(_) | Action::Renew(_) => return lock_service::Reply::SessionExpired,
        };
        Application::apply(&mut self.locks, entry, &command)
    }

    /// Returns true if `holder` has a session already, or may open one. A client may open a session while it
    /// has fewer sessions than are free. So one client takes at most half of the free sessions (dynamic
    /// thresholds: Choudhury and Hahne, IEEE/ACM Transactions on Networking, 1998).
    fn has_share_for(&self, holder: u64) -> bool {
        let open_sessions = self.locks.totals().sessions as usize;
        let free_sessions = MAX_CLIENT_SESSIONS.saturating_sub(open_sessions);
        // If more sessions are free than open, every client is within its share, and its sessions need not be
        // counted.
        let is_surely_within_share = free_sessions > open_sessions;
        if is_surely_within_share || self.locks.session(holder).is_some() {
            return true;
        }

        let sessions = self.locks.leases(self.last.time).map(|(session, _)| session);
        let holders = sessions.filter_map(|session| self.locks.client(session));
        let owner_sessions = holders.filter(|other| owner_of(*other) == owner_of(holder)).count();
        free_sessions > owner_sessions
    }

    fn has_other_lock(&self, session: SessionId, name: &LockName) -> bool {
        let (holders, waiters) = self.locks.requests();
        holders.iter().any(|holder| holder.session == session && holder.name != *name)
            || waiters.iter().any(|waiter| waiter.session == session && waiter.name != *name)
    }

    /// Cancels the delivery of the current entry, unless `MAX_WITHHELD_ENTRIES` entries have passed since the
    /// last delivery. The application does not need the entries of lock calls. Delivering them would cost the
    /// application a commit each, and fill its backlog while it is slow.
    fn withhold_entry(&mut self) {
        let gap = self.last.index.get().saturating_sub(self.previous.index.get());
        if gap < MAX_WITHHELD_ENTRIES {
            self.last = self.previous;
            self.next = None;
        }
    }
}

impl Application for Feed {
    const CHECKS_SNAPSHOTS: bool = false;
    /// The host has checked the command of the application when it encoded it.
    const CHECKS_COMMANDS: bool = false;
    const NOTIFIES_CLIENTS: bool = false;
    /// The feed passes commands on as bytes, so it supports every version. The host rejects a version that
    /// its release does not support.
    const VERSION: u8 = u8::MAX;

    type Command = Operation;
    type Reply = Verdict;
    type Query = ();
    type QueryReply = ();
    type Notification = Delivery;

    /// Begins the delivery of an entry. If the entry has an operation, `apply` completes or withholds it.
    fn tick(&mut self, entry: EntryMeta) {
        Application::tick(&mut self.locks, entry);

        self.previous = self.last;
        self.last = entry;
        self.next = Some(Delivery::Entry(self.bare_entry()));
    }

    fn apply(&mut self, meta: EntryMeta, operation: &Operation) -> Verdict {
        let mut entry = self.bare_entry();
        let verdict = match operation {
            Operation::Compare => {
                entry.comparison = Some(Comparison::All);
                Verdict::Accepted
            }
            Operation::Command(command) => self.admit(command, &mut entry),
            Operation::Lock(call) => Verdict::Lock(self.apply_lock_call(meta, call)),
        };
        self.next = Some(Delivery::Entry(entry));

        // Rule replica.locks.apart: Locks do not pass through the application.
        if matches!(operation, Operation::Lock(_)) {
            self.withhold_entry();
        }
        verdict
    }

    fn deadline(&self) -> Option<Timestamp> {
        Application::deadline(&self.locks)
    }

    /// Returns the pending delivery, or else the next lock notification that ends a wait. Other lock
    /// notifications are discarded.
    fn next_notification(&mut self) -> Option<Delivery> {
        let wait_ended = |notification| match Input::from_notification(&notification)? {
            (session, Input::Notified(reply)) => Some(Delivery::WaitEnded(session, reply)),
            _ => None,
        };
        self.next
            .take()
            .or_else(|| core::iter::from_fn(|| self.locks.next_notification()).find_map(wait_ended))
    }

    fn query(&self, _: Timestamp, (): &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        let EntryMeta { index, time, wall_time, version } = self.last;
        encode(&(index, time, wall_time, version, &self.executions), sink)?;
        self.locks.write_snapshot(sink)
    }

    fn load_snapshot(&mut self, mut bytes: &[u8]) -> Result<(), Malformed> {
        let (index, time, wall_time, version) = decode(&mut bytes)?;
        self.executions = decode(&mut bytes)?;
        self.locks.load_snapshot(bytes)?;
        self.last = EntryMeta { index, time, wall_time, version };
        self.next = Some(Delivery::Snapshot(self.last));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::WallTime;
    use crate::lock_service::{Reply, Ttl};

    #[test]
    fn command_and_head_have_their_golden_bytes() {
        let mut feed = Feed::default();
        let mut bytes = Vec::new();
        let command = Encoded { version: 2, bytes: Bytes::from_static(b"abc"), id: None, fence: None };
        let operation = Operation::Command(command);
        encode(&operation, &mut bytes).expect("a vector is never full");
        assert_eq!(bytes, b"\x01\x02\x03abc\x00\x00");

        let wall_time = WallTime::from_unix(Duration::from_micros(9));
        let entry =
            EntryMeta { index: Index::new(300), time: Timestamp::from_micros(5), wall_time, version: 3 };
        Application::tick(&mut feed, entry);
        Application::apply(&mut feed, entry, &operation);
        bytes.clear();
        feed.write_snapshot(&mut bytes).expect("a vector is never full");
        assert_eq!(bytes, [0xac, 0x02, 5, 9, 3, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0]);
    }

    /// Applies a call of a client for the lock "a", as the entry with this index and time.
    fn call(feed: &mut Feed, at: u64, holder: u64, action: Action, token: Option<Token>) -> Reply {
        let name = LockName::new("a").expect("it is short");
        let max_holders = core::num::NonZeroU32::MIN;
        let call = LockCall {
            holder,
            action,
            name,
            max_holders,
            cluster: None,
            token,
            timeout: None,
            is_of_client: true,
        };
        let operation = Operation::Lock(Box::new(call));

        let entry = EntryMeta::new(Index::new(at), Timestamp::from_micros(at));
        Application::tick(feed, entry);
        let Verdict::Lock(reply) = Application::apply(feed, entry, &operation) else {
            panic!("it is a lock call")
        };
        reply
    }

    fn open(feed: &mut Feed, at: u64, holder: u64) -> Option<SessionId> {
        let ttl = Ttl::new(Duration::from_secs(10)).expect("it is valid");
        match call(feed, at, holder, Action::Open(holder, ttl), None) {
            Reply::Opened { session } => Some(session),
            _ => None,
        }
    }

    #[test]
    fn session_without_its_grant_is_not_renewed() {
        let mut feed = Feed::default();
        let session = open(&mut feed, 1, 9).expect("there is capacity");
        let token = Some(Token::new(3));
        assert_eq!(call(&mut feed, 2, 9, Action::Renew(session), token), Reply::SessionExpired);

        call(&mut feed, 3, 9, Action::Acquire(session), None);
        assert_eq!(call(&mut feed, 4, 9, Action::Renew(session), token), Reply::Renewed);
    }

    /// Applies a command under a grant of the lock "a", as the entry with this index and time.
    fn command_under(feed: &mut Feed, at: u64, holder: u64, token: Token) -> Verdict {
        let name = LockName::new("a").expect("it is short");
        let fence = Fence { cluster: crate::ClusterId::new(1), holder, name, token };
        let command = Encoded { version: 1, bytes: Bytes::new(), id: None, fence: Some(Box::new(fence)) };

        let entry = EntryMeta::new(Index::new(at), Timestamp::from_micros(at));
        Application::tick(feed, entry);
        Application::apply(feed, entry, &Operation::Command(command))
    }

    #[test]
    fn fenced_command_needs_its_holder_and_its_token() {
        let mut feed = Feed::default();
        let session = open(&mut feed, 1, 9).expect("there is capacity");
        call(&mut feed, 2, 9, Action::Acquire(session), None);
        let token = Token::new(2);

        assert!(matches!(command_under(&mut feed, 3, 9, token), Verdict::Accepted));
        assert!(matches!(command_under(&mut feed, 4, 8, token), Verdict::LockLost));
        assert!(matches!(command_under(&mut feed, 5, 9, Token::new(1)), Verdict::LockLost));

        call(&mut feed, 6, 9, Action::Close(session), None);
        assert!(matches!(command_under(&mut feed, 7, 9, token), Verdict::LockLost));
    }

    #[test]
    fn client_leaves_half_of_the_sessions_to_the_others() {
        let mut feed = Feed::default();
        let opened = (1..).take_while(|holder| open(&mut feed, *holder, *holder).is_some()).count();
        assert_eq!(opened, MAX_CLIENT_SESSIONS / 2);
        assert!(open(&mut feed, 9999, 1 << 32).is_some());
    }

    #[test]
    fn application_gets_a_lock_call_only_after_a_long_gap() {
        let mut feed = Feed::default();
        let is_delivered = [1, MAX_WITHHELD_ENTRIES, MAX_WITHHELD_ENTRIES + 1].map(|at| {
            open(&mut feed, at, at);
            feed.next_notification().is_some()
        });
        assert_eq!(is_delivered, [false, true, false]);
    }
}
