//! A lock that the process of a node holds: a [`LeaseHolder`], connected to [`Replicated`].

use super::lease_holder::{Action, Call, Input, LeaseHolder, Reason, Status};
use super::{HasLocks, Name, Token, Ttl, Wait};
use crate::replicated::{self, Event, Failure, Outcome, Request, Ticket};
use crate::{Instant, Replicated, Space, Submit};
use core::time::Duration;

/// One request for a lock, in your own loop: it waits for the lock, renews the lease, reports a loss, and
/// releases the lock. The node is a [`Replicated`] lock table, or a state [`WithLocks`](super::WithLocks).
///
/// In each turn, show the lock all events of the node with [`on_event`](Self::on_event), and then call
/// [`poll`](Self::poll). Take the next turn by the lock's [`deadline`](Self::deadline). Any number of locks
/// can share a node. Drop them when that node stops, since its next start uses the same tickets again.
///
/// **`now` has to be from a clock that also runs while the host is suspended**, and that is at most 1 %
/// slower than the cluster's. Ask for the [`token`](Self::token) before each piece of work, and send it
/// along.
///
/// ```
/// # #[cfg(feature = "alloc")] {
/// use core::time::Duration;
/// use quorate::driver::{BlockingDriver, MemoryStore};
/// use quorate::lock_service::{Lock, LockChange, LockTable, Name, Ttl, lease_holder::Reason};
/// use quorate::replicated::Settings;
/// use quorate::{Instant, NodeId, Replicated, space::Heap};
///
/// let id = NodeId::new(1);
/// let mut now = Instant::default();
/// let settings = Settings::new(id, &[id]);
/// let store = MemoryStore::default();
/// let mut node = BlockingDriver::<Replicated<LockTable, Heap>>::start(&settings, store, 7, now)?;
///
/// let name = Name::new("printer").expect("short enough");
/// let ttl = Ttl::new(Duration::from_secs(2)).expect("within the limits");
/// let mut lock = Lock::new(now, name, ttl);
/// let mut changes = Vec::new();
/// while let Some(deadline) = lock.deadline() {
///     now = node.deadline().map_or(deadline, |other| other.min(deadline)).max(now);
///     while let Some(event) = node.next_event(now, |_to, _bytes| {})? {
///         lock.on_event(now, &event);
///     }
///     changes.extend(lock.poll(now, &mut node));
///
///     // The lock is still held after five leases.
///     if now.since(Instant::default()) > Duration::from_secs(10) && lock.token(now).is_some() {
///         lock.release(now);
///     }
/// }
/// assert!(matches!(changes[..], [LockChange::Acquired(_), LockChange::Ended(Reason::Released)]));
/// # }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Lock<const NAME: usize = 64> {
    name: Name<NAME>,
    ttl: Ttl,
    wait: Wait,
    /// The number with which the node has accepted an `Open` of the holder.
    client: Option<u64>,
    holder: LeaseHolder,
    phase: Phase,
    /// The latest `Open`, `Renew` or `Close`, while it has no outcome. It supersedes all earlier ones.
    session_call: Option<(Ticket, Call)>,
    /// The latest `Acquire`, while it has no outcome.
    acquire_call: Option<(Ticket, Call)>,
}

/// What the owner knows of its lock. The holder may be further on, until the next `poll`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Waiting,
    Holding,
    /// The owner has released the lock, or has learned of its loss.
    Closing,
    Ended,
}

/// A change of a [`Lock`]. Each is reported at most once, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockChange {
    /// The lock is held, with this fencing token.
    Acquired(Token),
    /// The lock is no longer held, although it was not released: stop the work.
    Lost(Reason),
    /// The request has ended, and its session is closed or left to expire. To ask again, make a new `Lock`.
    Ended(Reason),
}

impl<const NAME: usize> Lock<NAME> {
    /// Asks for a lock with a lease of `ttl`, and waits for it however long that takes, also through outages.
    pub const fn new(now: Instant, name: Name<NAME>, ttl: Ttl) -> Self {
        Self {
            name,
            ttl,
            wait: Wait::Unlimited,
            client: None,
            holder: new_holder(now, ttl),
            phase: Phase::Waiting,
            session_call: None,
            acquire_call: None,
        }
    }

    /// Limits the wait in the queue, after which the request ends as [`Denied`](Reason::Denied). Such a
    /// request also ends if the cluster does not answer for a whole lease.
    #[must_use]
    pub const fn with_wait(mut self, wait: Wait) -> Self {
        self.wait = wait;
        self
    }

    /// Releases the lock, or withdraws the request for it. Keep polling until the request has
    /// [ended](LockChange::Ended): the successor of a dropped lock waits until its lease has expired.
    pub fn release(&mut self, now: Instant) {
        self.holder.release(now);
        if self.phase != Phase::Ended {
            self.phase = Phase::Closing;
        }
    }

    /// Takes note of an event of the node. Events that do not concern this lock have no effect.
    pub fn on_event<A: HasLocks<NAME>>(&mut self, now: Instant, event: &Event<A>) {
        if let Event::RequestCompleted { ticket, outcome } = event {
            self.on_outcome(now, *ticket, outcome);
        } else if let Event::Notification(notification) = event
            && let Some(notification) = A::lock_notification(notification)
            && let Some((session, input)) = Input::from_notification(notification)
            // Rule lock.client.session: A notification counts only for the session that it names.
            && self.holder.session() == Some(session)
        {
            self.holder.handle(now, input);
        } else if let Event::SnapshotLoaded { .. } = event {
            // Rule lock.client.snapshot: A waiter asks again after a snapshot, which may cover its grant.
            self.holder.handle(now, Input::NotificationsMissed);
        }
    }

    /// Makes the requests that are due, and returns the next change of the lock. `node` is the machine or its
    /// driver.
    pub fn poll<A: HasLocks<NAME>, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        &mut self,
        now: Instant,
        node: &mut impl Submit<Machine = Replicated<A, S, SESSIONS, REPLIES>>,
    ) -> Option<LockChange> {
        // Terminates: each call is due once, and a refused one is repeated only after a pause.
        while let Some(mut call) = self.holder.poll(now) {
            if let Action::Open(client, _) = &mut call.action {
                // Rule lock.client.number: Each lock has a session of its own, on whichever node it is.
                *client = self.client.unwrap_or(node.as_machine().unique_number());
            }

            let command = A::lock_command(call.command(&self.name, self.wait));
            match node.submit(now, Request::Command(command)) {
                Ok(ticket) => self.on_accepted(ticket, call),
                Err(refusal) => self.on_refused(now, call, refusal.reason),
            }
        }

        let change = self.due_change()?;
        match change {
            LockChange::Acquired(_) => self.phase = Phase::Holding,
            LockChange::Lost(_) => self.phase = Phase::Closing,
            LockChange::Ended(reason) if self.keeps_waiting(reason) => {
                self.become_new_waiter(now);
                return None;
            }
            LockChange::Ended(_) => self.phase = Phase::Ended,
        }
        Some(change)
    }

    /// The time of the next [`poll`](Self::poll), which may have passed. `None` once the request has ended.
    pub fn deadline(&self) -> Option<Instant> {
        if self.due_change().is_some() { Some(Instant::default()) } else { self.holder.deadline() }
    }

    /// The fencing token, if the lock is certainly held at `now`. Unlike the last change, the answer is also
    /// right in a process that has just been suspended.
    pub const fn token(&self, now: Instant) -> Option<Token> {
        let Status::Held { token, .. } = self.holder.status() else { return None };
        // Rule lock.client.token: A lock whose lease has expired has no token, even before the next poll.
        if self.remaining(now).is_zero() {
            return None;
        }
        Some(token)
    }

    /// How long the lock is certainly held without a further renewal. Zero before it is
    /// [acquired](LockChange::Acquired).
    pub const fn remaining(&self, now: Instant) -> Duration {
        if let Phase::Holding = self.phase { self.holder.status().remaining(now) } else { Duration::ZERO }
    }

    const fn on_accepted(&mut self, ticket: Ticket, call: Call) {
        match call.action {
            Action::Open(client, _) => {
                self.client = Some(client);
                self.session_call = Some((ticket, call));
            }
            Action::Renew(_) | Action::Close(_) => self.session_call = Some((ticket, call)),
            Action::Acquire(_) => self.acquire_call = Some((ticket, call)),
        }
    }

    fn on_refused(&mut self, now: Instant, call: Call, reason: replicated::Reason) {
        self.holder.handle(now, Input::Refused(call));

        let is_transient = matches!(reason, replicated::Reason::Busy | replicated::Reason::SnapshotPending);
        if !is_transient {
            self.holder.give_up(now);
        }
    }

    fn on_outcome<A: HasLocks<NAME>>(&mut self, now: Instant, ticket: Ticket, outcome: &Outcome<A>) {
        // Rule lock.client.ticket: Only the reply to the lock's own request confirms its lease or its grant.
        let is_completed = |(pending, _): &mut (Ticket, Call)| *pending == ticket;
        let completed =
            self.session_call.take_if(is_completed).or_else(|| self.acquire_call.take_if(is_completed));
        let Some((_, call)) = completed else { return };

        let input = match outcome {
            Outcome::Applied { reply, .. } => {
                A::lock_reply(reply.clone()).map_or(Input::InDoubt(call), |reply| Input::Replied(call, reply))
            }
            Outcome::Failed(Failure::TooLarge) => Input::Refused(call),
            Outcome::Failed(_) | Outcome::Queried(_) | Outcome::MembersChanged => Input::InDoubt(call),
        };
        self.holder.handle(now, input);
    }

    /// Returns true if an outage has ended the session of a request that waits without a limit.
    const fn keeps_waiting(&self, reason: Reason) -> bool {
        let is_outage = matches!(reason, Reason::Unavailable | Reason::Lapsed | Reason::SessionEnded);
        is_outage && matches!((self.phase, self.wait), (Phase::Waiting, Wait::Unlimited))
    }

    /// Joins the queue again, in a new session.
    const fn become_new_waiter(&mut self, now: Instant) {
        self.client = None;
        self.holder = new_holder(now, self.ttl);
        self.session_call = None;
        self.acquire_call = None;
    }

    /// The first change that the holder has made, and that the owner does not know.
    fn due_change(&self) -> Option<LockChange> {
        let status = self.holder.status();
        match (self.phase, status) {
            (Phase::Waiting, Status::Held { token, .. }) => Some(LockChange::Acquired(token)),
            (Phase::Holding, _) => status.reason().map(LockChange::Lost),
            (Phase::Waiting | Phase::Closing, Status::Closed(reason) | Status::Abandoned(reason)) => {
                Some(LockChange::Ended(reason))
            }
            (Phase::Waiting | Phase::Closing | Phase::Ended, _) => None,
        }
    }
}

/// A holder that tries for one lease to open its session. The lock puts the client number into its calls.
const fn new_holder(now: Instant, ttl: Ttl) -> LeaseHolder {
    LeaseHolder::new(now, 0, ttl, ttl.duration())
}
