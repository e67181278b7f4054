//! The client of one lock: [`LeaseHolder`] opens a session, acquires the lock, renews the lease, and closes
//! the session.
//!
//! # Guarantees
//!
//! - While [`Status::remaining`] is not zero, the lock table has not passed the lock on, unless somebody else
//!   has closed the session. A lease that has expired on the holder's clock stays lost.
//! - The owner may [release](LeaseHolder::release) in any state. The holder then closes its session, even if
//!   it has not learned the session's ID yet.
//! - Each state times out unless the cluster renews the lease, so all retries are bounded.
//!
//! # Assumptions
//!
//! - `now` is from a clock that **also runs while the host is suspended**, and that is at most 1 % slower
//!   than the cluster's. Timers may be late.
//! - A command whose outcome is unknown takes effect before the holder's later commands, or never. If this
//!   does not hold, a late `Open` can leave an empty session behind until its lease expires.
//!
//! # States
//!
//! ```text
//!   Opening ---Opened---> Waiting ---Granted---> Holding
//!      |                     |                      |        downwards: released, refused by the table,
//!      v                     v                      |        or out of time
//!   Finding ---Opened---> Closing <-----------------+
//!      |                     |
//!      +------> Ended <------+   closed, never opened, or no reply for a whole lease
//! ```

use super::{Command, Limit, Name, Notification, Reply, SessionId, Token, Ttl, Wait};
use crate::Instant;
use core::time::Duration;

/// The holder gives up a hundredth of each lease, as a margin for a local clock that is slower than the
/// cluster's.
const CLOCK_DRIFT_DIVISOR: u64 = 100;
/// A failed command is repeated after this fraction of a lease, within the limits below.
const RETRY_DIVISOR: u64 = 64;
const MIN_RETRY_MICROS: u64 = 50_000;
const MAX_RETRY_MICROS: u64 = 1_000_000;

/// One request for a lock, in a session of its own, as a machine without I/O.
///
/// The driver submits each [`Call`] from [`poll`](Self::poll) to the lock table, and reports one outcome for
/// each call to [`handle`](Self::handle). The driver may submit the calls one at a time, or concurrently.
/// [`Lock`](super::Lock) is such a driver, for the process of a node.
///
/// ```
/// # #[cfg(feature = "alloc")] {
/// use core::time::Duration;
/// use quorate::lock_service::lease_holder::{Input, LeaseHolder, Reason, Status};
/// use quorate::lock_service::{LockTable, Name, Ttl, Wait};
/// use quorate::{Application, CommandIndex, EntryMeta, Instant, Timestamp};
///
/// let mut table = <LockTable>::default();
/// let mut entries = 1..;
/// let now = Instant::default();
/// let name = Name::new("printer").expect("short enough");
/// let mut drive = |holder: &mut LeaseHolder| {
///     while let Some(call) = holder.poll(now) {
///         let index = CommandIndex::new(entries.next().expect("they do not end"));
///         let entry = EntryMeta::new(index, Timestamp::default());
///         let reply = table.apply(entry, &call.command(&name, Wait::Unlimited));
///         holder.handle(now, Input::Replied(call, reply));
///     }
///     holder.status()
/// };
/// let ttl = Ttl::new(Duration::from_secs(100)).expect("within the limits");
/// let mut holder = LeaseHolder::new(now, 7, ttl, Duration::from_secs(5));
/// assert_eq!(drive(&mut holder).remaining(now), Duration::from_secs(99));
/// holder.release(now);
/// assert_eq!(drive(&mut holder), Status::Closed(Reason::Released));
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct LeaseHolder {
    client: u64,
    ttl: Ttl,
    state: State,
    /// When the next `Open`, `Renew` or `Close` is due. `None` while such a call is in flight.
    send_at: Option<Instant>,
    /// When the state times out. While the session is in use, this is the expiry of its lease.
    expires_at: Instant,
    /// See [`renewing_rarely`](Self::renewing_rarely).
    renews_rarely: bool,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// The holder opens its session. `is_in_doubt` is true if an `Open` that failed may have taken effect.
    Opening { is_in_doubt: bool },
    /// The holder requests the lock at `acquire_at`, which is `None` while it awaits a reply or a
    /// notification.
    Waiting { session: SessionId, acquire_at: Option<Instant> },
    /// The lock was granted, and the holder renews its lease.
    Holding { session: SessionId, token: Token },
    /// The holder has to close a session that may exist, but whose ID is unknown. The holder repeats `Open`
    /// to learn the ID.
    Finding { is_in_doubt: bool, reason: Reason },
    /// The holder closes its session.
    Closing { session: SessionId, reason: Reason },
    /// The holder has finished. If `is_closed` is false, the session is left to expire.
    Ended { is_closed: bool, reason: Reason },
}

/// A command for the lock table. The driver hands the call back to the holder, together with its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The command, without the lock that it is about.
    pub action: Action,
    sent_at: Instant,
}

/// The [`Command`]s that a holder uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Action {
    /// Opens the session of the client with this number.
    Open(u64, Ttl),
    /// Acquires the lock. The driver may withhold the reply until the wait ends.
    Acquire(SessionId),
    /// Renews the lease.
    Renew(SessionId),
    /// Closes the session, which releases the lock or ends the wait.
    Close(SessionId),
}

/// An event for a holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The lock table has executed a call.
    Replied(Call, Reply),
    /// A call has failed, and will never take effect. The holder repeats it after a pause.
    Refused(Call),
    /// A call has failed, and may have taken effect. The holder repeats it after a pause.
    InDoubt(Call),
    /// The wait or the session has ended: see [`Input::from_notification`].
    Notified(Reply),
    /// Notifications may have been skipped, for example by a snapshot. A waiting holder repeats its request.
    NotificationsMissed,
}

/// The state of a holder, as its owner sees it. A lock guard on another thread needs only a copy of the
/// status and a clock to tell whether the lock is still held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The holder opens its session, or waits for the lock.
    Pending,
    /// The lock was granted.
    Held {
        /// Fencing token of the grant.
        token: Token,
        /// Expiry of the lease, unless it is renewed. This time may have passed since the holder last ran.
        valid_until: Instant,
    },
    /// The lock is not held, and the holder closes its session.
    Closing(Reason),
    /// The holder has finished, and its session does not exist.
    Closed(Reason),
    /// The holder has finished, since no reply came for a whole lease. Its session is left to expire.
    Abandoned(Reason),
}

/// Why a holder neither holds its lock nor waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// The owner has called [`LeaseHolder::release`].
    Released,
    /// Another session holds the lock. This session was not allowed to wait, or its wait has ended.
    Denied,
    /// The lock table has reached a limit.
    Full(Limit),
    /// The session was not opened in time.
    Unavailable,
    /// The lease has expired on the holder's clock, because no renewal was confirmed in time.
    Lapsed,
    /// The lock table has ended the session.
    SessionEnded,
    /// The node refuses commands, and a retry would not help.
    Refused,
}

impl LeaseHolder {
    /// Creates a holder, which tries to open its session until `open_timeout` has passed. `client` is a
    /// random number that no other holder has.
    pub const fn new(now: Instant, client: u64, ttl: Ttl, open_timeout: Duration) -> Self {
        let state = State::Opening { is_in_doubt: false };
        Self {
            client,
            ttl,
            state,
            send_at: Some(now),
            expires_at: now.after(open_timeout),
            renews_rarely: false,
        }
    }

    /// Makes the holder renew less often, to reduce the wear of a log in flash. The holder then renews after
    /// a third of the lease instead of a quarter, and after three quarters while it waits for the lock.
    ///
    /// A shorter outage may then cost the holder its position in the queue, and a grant may come with only a
    /// quarter of the lease left.
    #[must_use]
    pub const fn renewing_rarely(self) -> Self {
        Self { renews_rarely: true, ..self }
    }

    /// Releases the lock, or withdraws the request for it. Has no effect on a holder that is closing or has
    /// finished.
    pub fn release(&mut self, now: Instant) {
        let reason = if now < self.expires_at { Reason::Released } else { self.timeout_reason() };
        self.become_closing(now, reason);
    }

    /// Stops using the lock, because no further call can succeed.
    pub(super) fn give_up(&mut self, now: Instant) {
        self.become_closing(now, Reason::Refused);
    }

    /// Processes an event. Outcomes and notifications may be late, and in any order.
    pub fn handle(&mut self, now: Instant, input: Input) {
        // The owner may already have seen the lease expire, and must not find it valid again.
        // Rule holder.late: A grant or a renewal that arrives after the lease has expired does not count.
        self.check_timeout(now);

        match input {
            Input::Replied(call, Reply::Opened { session }) => self.on_opened(now, call, session),
            Input::Replied(call, Reply::Renewed) => self.on_renewed(call),
            Input::Replied(_, reply) | Input::Notified(reply) => self.on_reply(now, &reply),
            Input::Refused(call) => self.on_failed(now, call, false),
            Input::InDoubt(call) => self.on_failed(now, call, true),
            Input::NotificationsMissed => {
                if let State::Waiting { acquire_at, .. } = &mut self.state {
                    acquire_at.get_or_insert(now);
                }
            }
        }

        // The reply to a slow `Open` may confirm a lease that has already expired.
        self.check_timeout(now);
    }

    /// Returns the next call that is due. If the call opens or renews a lease, that lease is counted from
    /// `now`.
    pub fn poll(&mut self, now: Instant) -> Option<Call> {
        self.check_timeout(now);

        let take_if_due = |timer: &mut Option<Instant>| timer.take_if(|due_at| *due_at <= now).is_some();
        let is_send_due = take_if_due(&mut self.send_at);
        let action = match (&mut self.state, is_send_due) {
            (State::Opening { .. } | State::Finding { .. }, true) => Action::Open(self.client, self.ttl),
            (State::Waiting { session, .. } | State::Holding { session, .. }, true) => {
                Action::Renew(*session)
            }
            (State::Closing { session, .. }, true) => Action::Close(*session),
            (State::Waiting { session, acquire_at }, false) => {
                let is_acquire_due = take_if_due(acquire_at);
                if !is_acquire_due {
                    return None;
                }
                Action::Acquire(*session)
            }
            (State::Ended { .. }, _) | (_, false) => return None,
        };
        Some(Call { action, sent_at: now })
    }

    /// The time of the next [`poll`](Self::poll). `None` once the holder has finished, and can be dropped.
    pub fn deadline(&self) -> Option<Instant> {
        let send_or_expiry = self.send_at.map_or(self.expires_at, |due_at| due_at.min(self.expires_at));
        match self.state {
            State::Ended { .. } => None,
            State::Waiting { acquire_at, .. } => {
                Some(acquire_at.map_or(send_or_expiry, |due_at| due_at.min(send_or_expiry)))
            }
            State::Opening { .. } | State::Holding { .. } | State::Finding { .. } | State::Closing { .. } => {
                Some(send_or_expiry)
            }
        }
    }

    /// The status after the last call.
    pub const fn status(&self) -> Status {
        match self.state {
            State::Opening { .. } | State::Waiting { .. } => Status::Pending,
            State::Holding { token, .. } => Status::Held { token, valid_until: self.expires_at },
            State::Finding { reason, .. } | State::Closing { reason, .. } => Status::Closing(reason),
            State::Ended { is_closed: true, reason } => Status::Closed(reason),
            State::Ended { is_closed: false, reason } => Status::Abandoned(reason),
        }
    }

    /// How long the [session](Self::session) is certainly still open. This serves a driver that acquires
    /// several locks in the session by itself, and never answers [`Action::Acquire`].
    pub const fn session_remaining(&self, now: Instant) -> Duration {
        if self.session().is_some() { self.expires_at.since(now) } else { Duration::ZERO }
    }

    /// The pause before a failed call is repeated.
    pub fn retry_delay(&self) -> Duration {
        Duration::from_micros(self.retry_micros())
    }

    /// The session, while it waits for the lock or holds it. The holder needs the session's notifications
    /// only during that time.
    pub const fn session(&self) -> Option<SessionId> {
        match self.state {
            State::Waiting { session, .. } | State::Holding { session, .. } => Some(session),
            State::Opening { .. } | State::Finding { .. } | State::Closing { .. } | State::Ended { .. } => {
                None
            }
        }
    }

    /// Acts once the current state has timed out. A holder that requests or holds the lock starts to close
    /// its session, and a holder that is already closing gives up.
    fn check_timeout(&mut self, now: Instant) {
        if now < self.expires_at {
            return;
        }
        match self.status() {
            Status::Pending | Status::Held { .. } => self.become_closing(now, self.timeout_reason()),
            Status::Closing(reason) => self.state = State::Ended { is_closed: false, reason },
            Status::Closed(_) | Status::Abandoned(_) => {}
        }
    }

    /// Handles the reply to `Open`. The holder then requests the lock, or closes the session if it was only
    /// looking for the session's ID.
    fn on_opened(&mut self, now: Instant, call: Call, session: SessionId) {
        if let State::Opening { .. } = self.state {
            self.state = State::Waiting { session, acquire_at: Some(now) };
            self.on_renewed(call);
        } else if let State::Finding { reason, .. } = self.state {
            self.state = State::Closing { session, reason };
            self.send_at = Some(now);
        }
    }

    /// Extends the local lease after the table has confirmed `call`, and schedules the next renewal.
    fn on_renewed(&mut self, call: Call) {
        // Rule holder.closing: A late renewal does not postpone the `Close`.
        if self.session().is_none() {
            return;
        }

        let ttl = u64::from(self.ttl);
        // Rule holder.drift: The holder's clock may be slower than the cluster's.
        let margin = ttl / CLOCK_DRIFT_DIVISOR;
        // The lease is counted from the time when the call was sent. The cluster starts the lease later, so
        // the lease expires on the holder first. Counting from the reply would let the holder outlast the
        // cluster's lease.
        self.expires_at = call.sent_at.after_micros(ttl - margin);
        self.send_at = Some(call.sent_at.after_micros(self.renewal_micros() - margin));
    }

    /// The time between renewals. Once the lock is held, most of the lease is left at each renewal, so
    /// several attempts may fail.
    fn renewal_micros(&self) -> u64 {
        let ttl = u64::from(self.ttl);
        if !self.renews_rarely {
            ttl / 4
        } else if let State::Waiting { .. } = self.state {
            ttl - ttl / 4
        } else {
            ttl / 3
        }
    }

    fn retry_micros(&self) -> u64 {
        (u64::from(self.ttl) / RETRY_DIVISOR).clamp(MIN_RETRY_MICROS, MAX_RETRY_MICROS)
    }

    fn on_reply(&mut self, now: Instant, reply: &Reply) {
        match (self.state, reply) {
            (State::Waiting { session, .. }, &Reply::Granted { token }) => {
                // The interval between renewals may be shorter once the lock is held. The next renewal is
                // then due earlier by the difference.
                let waiting_interval = self.renewal_micros();
                self.state = State::Holding { session, token };
                let earlier_by_micros = waiting_interval - self.renewal_micros();
                self.send_at = self.send_at.map(|renew_at| {
                    Instant::from_micros(renew_at.as_micros().saturating_sub(earlier_by_micros))
                });
            }
            (State::Waiting { .. }, Reply::Held | Reply::Deadlock) => {
                self.become_closing(now, Reason::Denied)
            }
            (State::Opening { .. } | State::Waiting { .. }, &Reply::Full(limit)) => {
                self.become_closing(now, Reason::Full(limit));
                self.on_no_session();
            }
            (State::Finding { .. }, Reply::Full(_)) => self.on_no_session(),
            (_, Reply::SessionExpired) => self.become_closing(now, Reason::SessionEnded),
            (State::Closing { reason, .. }, Reply::Closed) => {
                self.state = State::Ended { is_closed: true, reason };
            }
            // `Queued` changes nothing, and other replies are for an earlier state.
            (_, _) => {}
        }
    }

    /// Schedules the retry of a failed call. `may_have_effect` is true if the call may have been executed
    /// despite the failure.
    fn on_failed(&mut self, now: Instant, call: Call, may_have_effect: bool) {
        let retry_at = Some(now.after_micros(self.retry_micros()));

        match (&mut self.state, call.action) {
            (State::Opening { is_in_doubt } | State::Finding { is_in_doubt, .. }, Action::Open(..)) => {
                // Rule holder.doubt: A session may exist once any `Open` was in doubt.
                *is_in_doubt |= may_have_effect;
                self.send_at = retry_at;
                if !*is_in_doubt {
                    self.on_no_session();
                }
            }
            (State::Waiting { acquire_at, .. }, Action::Acquire(_)) => *acquire_at = retry_at,
            (State::Waiting { .. } | State::Holding { .. }, Action::Renew(_))
            | (State::Closing { .. }, Action::Close(_)) => self.send_at = retry_at,
            // The call belongs to an earlier state.
            (_, _) => {}
        }
    }

    /// Finishes a holder that looks for its session, once it is certain that no `Open` has created one.
    const fn on_no_session(&mut self) {
        if let State::Finding { reason, .. } = self.state {
            self.state = State::Ended { is_closed: true, reason };
        }
    }

    /// Stops using the lock and begins to close the session, if one may exist. Does nothing if the holder is
    /// already closing or has finished.
    fn become_closing(&mut self, now: Instant, reason: Reason) {
        self.state = match self.state {
            State::Opening { is_in_doubt } => {
                // Rule holder.find: An `Open` that is in flight or in doubt may have created a session.
                let may_exist = is_in_doubt || self.send_at.is_none();
                if may_exist {
                    State::Finding { is_in_doubt, reason }
                } else {
                    State::Ended { is_closed: true, reason }
                }
            }
            State::Waiting { session, .. } | State::Holding { session, .. } => {
                self.send_at = Some(now);
                State::Closing { session, reason }
            }
            State::Finding { .. } | State::Closing { .. } | State::Ended { .. } => return,
        };

        // The holder gives up after one more lease, because the session then expires by itself.
        self.expires_at = now.after_micros(self.ttl.into());
    }

    const fn timeout_reason(&self) -> Reason {
        if self.session().is_some() { Reason::Lapsed } else { Reason::Unavailable }
    }
}

impl Call {
    /// The command of this call, for an exclusive lock.
    pub fn command<const NAME: usize, T>(self, name: &Name<NAME>, wait: Wait) -> Command<NAME, T> {
        match self.action {
            Action::Open(client, ttl) => Command::Open { client, ttl },
            Action::Acquire(session) => Command::Acquire { session, name: name.clone(), wait },
            Action::Renew(session) => Command::Renew { session },
            Action::Close(session) => Command::Close { session },
        }
    }
}

impl Input {
    /// The input for a notification, and the [session](LeaseHolder::session) of the holder that gets it.
    pub const fn from_notification<const NAME: usize>(
        notification: &Notification<NAME>,
    ) -> Option<(SessionId, Self)> {
        let (session, reply) = match *notification {
            Notification::Granted { session, token, .. } => (session, Reply::Granted { token }),
            Notification::TimedOut { session, .. } | Notification::Cancelled { session, .. } => {
                (session, Reply::Held)
            }
            Notification::Expired { session } | Notification::Closed { session } => {
                (session, Reply::SessionExpired)
            }
            Notification::Changed { .. } => return None,
        };
        Some((session, Self::Notified(reply)))
    }
}

impl Status {
    /// How long the lock is certainly still held. The owner must stop using the lock when this reaches zero.
    pub const fn remaining(self, now: Instant) -> Duration {
        if let Self::Held { valid_until, .. } = self { valid_until.since(now) } else { Duration::ZERO }
    }

    /// Why the lock is neither held nor awaited; `None` while the holder has the lock or waits for it.
    pub const fn reason(self) -> Option<Reason> {
        match self {
            Self::Pending | Self::Held { .. } => None,
            Self::Closing(reason) | Self::Closed(reason) | Self::Abandoned(reason) => Some(reason),
        }
    }
}
