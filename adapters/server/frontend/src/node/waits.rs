//! The table of all tasks that wait for an event on this node, such as a new list element, a lock grant or a
//! saga step.
//!
//! A node that loads a snapshot misses the notifications of the entries that the snapshot covers. A
//! notification is therefore only a hint: a woken task queries the state again, unless the event itself gives
//! the final result. A task also queries periodically, which detects if this node is cut off from the
//! cluster.

use crate::sync::Mutex;
use quorate::Instant;
use quorate::lock_service::{Name, SessionId, Token};
use quorate_kv::keyspace::Blob;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Time after which a task queries the state again without a notification.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// What a task waits for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    /// A change of the status of the cluster.
    Cluster,
    /// A change of the users, or the end of the server.
    Connections,
    /// The end of a reservation.
    Reservations,
    /// A change of the holders of a lock.
    Holders(Name),
    /// New elements in the collection under a key.
    Key(Blob, Reader),
    /// A saga step that becomes ready in a queue.
    Queue(Blob),
    /// The end of a session's wait for a lock. The name is `None` only in the bounds of a range.
    Grant(SessionId, Option<Name>),
}

impl Topic {
    /// All `Holders` topics. In the order of the variants, they lie between `Reservations` and the first
    /// `Key`.
    pub(super) fn all_holders() -> impl RangeBounds<Self> {
        (Bound::Excluded(Self::Reservations), Bound::Excluded(Self::Key("".into(), Reader::Taker)))
    }

    pub(super) fn grants_of(session: SessionId) -> Range<Self> {
        Self::Grant(session, None)..Self::Grant(SessionId::new(session.get().saturating_add(1)), None)
    }

    /// Returns true if only one waiting task can consume each new element or step, so that one wake-up
    /// suffices.
    const fn is_exclusive(&self) -> bool {
        matches!(self, Self::Queue(_) | Self::Key(_, Reader::Taker | Reader::MemberTaker))
    }
}

/// How a client gets the elements of a key for which it waits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reader {
    /// Each element of a list goes to one client.
    Taker,
    /// Each member of a sorted set goes to one client.
    MemberTaker,
    /// Each entry goes to all clients.
    Observer,
}

/// The latest information about a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitEvent {
    /// The state may have changed.
    Changed,
    /// The session was granted the lock, for this wait or an earlier one.
    Granted(Token),
    /// The session has ended. Its ID is never used again, so this is final.
    SessionEnded,
    /// The queued request has timed out, or its attempt was abandoned.
    TimedOut,
}

/// The waits of a node. Each wait belongs to a connection, so their number is bounded. Clones share the
/// table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waits(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    topics: BTreeMap<Topic, Waiters>,
    /// The number of subscriptions and of notified ranges so far.
    count: u64,
}

/// The waiters of one topic, in the order of their subscriptions.
type Waiters = BTreeMap<u64, Arc<Mutex<Waiter>>>;

#[derive(Debug, Default)]
struct Waiter {
    waker: Option<Waker>,
    /// The event that the task has not taken yet.
    event: Option<WaitEvent>,
    /// The count of the table when the task was woken as the single consumer of an exclusive topic. `None`
    /// once the task waits again.
    chosen_at: Option<u64>,
    /// The task has received an event other than a grant.
    was_interrupted: bool,
    since: Instant,
}

impl Waiter {
    fn notify(&mut self, event: WaitEvent) {
        self.event = Some(event);
        if !matches!(event, WaitEvent::Granted(_)) {
            self.was_interrupted = true;
        }

        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }
}

impl Waits {
    pub(crate) fn subscribe(&self, topic: Topic) -> Subscription {
        self.subscribe_at(topic, Instant::default())
    }

    /// Subscribes, and notes the time for [`oldest_lock_wait`](Self::oldest_lock_wait).
    pub(crate) fn subscribe_at(&self, topic: Topic, since: Instant) -> Subscription {
        let Table { topics, count } = &mut *self.0.lock();
        let waiter = Arc::new(Mutex::new(Waiter { since, ..Waiter::default() }));

        *count += 1;
        topics.entry(topic.clone()).or_default().insert(*count, Arc::clone(&waiter));
        Subscription { waits: self.clone(), topic, number: *count, waiter }
    }

    /// Wakes the longest-waiting task of a topic that has not been woken already.
    pub(super) fn notify_one(&self, topic: &Topic) {
        let table = self.0.lock();
        if let Some(waiters) = table.topics.get(topic) {
            notify_first(waiters, table.count);
        }
    }

    pub(crate) fn notify_all(&self, topic: &Topic, event: WaitEvent) {
        let table = self.0.lock();
        if let Some(waiters) = table.topics.get(topic) {
            notify_each(waiters, event);
        }
    }

    /// Notifies the waiters of all topics in a range. For a topic whose elements go to a single consumer,
    /// only one task is woken.
    pub(super) fn notify_range(&self, topics: impl RangeBounds<Topic>, event: WaitEvent) {
        let mut table = self.0.lock();
        table.count += 1;
        for (topic, waiters) in table.topics.range(topics) {
            if topic.is_exclusive() {
                notify_first(waiters, table.count);
            } else {
                notify_each(waiters, event);
            }
        }
    }

    /// Makes all tasks query the state again.
    pub(super) fn notify_everyone(&self) {
        let table = self.0.lock();
        for waiters in table.topics.values() {
            notify_each(waiters, WaitEvent::Changed);
        }
    }

    /// The start of the longest current wait for a lock.
    pub(crate) fn oldest_lock_wait(&self) -> Option<Instant> {
        let table = self.0.lock();
        let waits = table.topics.range(Topic::Grant(SessionId::new(0), None)..);
        waits.flat_map(|(_, waiters)| waiters.values()).map(|waiter| waiter.lock().since).min()
    }
}

fn notify_each(waiters: &Waiters, event: WaitEvent) {
    for waiter in waiters.values() {
        waiter.lock().notify(event);
    }
}

/// Wakes the first waiter that has not been woken already. If all waiters have been woken, notifies the first
/// waiter again.
fn notify_first(waiters: &Waiters, count: u64) {
    let asleep = waiters.values().find(|waiter| waiter.lock().chosen_at.is_none());
    let chosen = asleep.or_else(|| waiters.values().next());
    if let Some(mut waiter) = chosen.map(|waiter| waiter.lock()) {
        waiter.chosen_at.get_or_insert(count);
        waiter.notify(WaitEvent::Changed);
    }
}

/// A task's registration for the events of one topic.
///
/// A push of several elements wakes only one task. When that task drops its subscription, the next task is
/// woken to look for the remaining elements.
#[derive(Debug)]
pub(crate) struct Subscription {
    waits: Waits,
    topic: Topic,
    number: u64,
    waiter: Arc<Mutex<Waiter>>,
}

impl Subscription {
    /// Waits until a notification has arrived since the previous call, or since the subscription. Returns the
    /// latest one.
    pub(crate) fn notified(&self) -> impl Future<Output = WaitEvent> + Unpin {
        poll_fn(|context| self.poll_notified(context))
    }

    /// Returns the pending notification, if any. Always registers the task's waker for the next notification.
    pub(crate) fn poll_notified(&self, context: &mut Context<'_>) -> Poll<WaitEvent> {
        let mut waiter = self.waiter.lock();
        if !waiter.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            waiter.waker = Some(context.waker().clone());
        }

        match waiter.event.take() {
            Some(event) => Poll::Ready(event),
            None => {
                waiter.chosen_at = None;
                Poll::Pending
            }
        }
    }

    /// A number that orders the notifications of exclusive topics. `None` if this task was not woken for one.
    pub(crate) fn chosen_at(&self) -> Option<u64> {
        self.waiter.lock().chosen_at
    }

    /// Returns true if an event other than a grant has arrived, so the session's wait for the lock may have
    /// ended. A later grant may then be a tentative grant for a different acquire attempt, and the client
    /// must not receive its token.
    pub(crate) fn was_interrupted(&self) -> bool {
        self.waiter.lock().was_interrupted
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let Table { topics, count } = &mut *self.waits.0.lock();
        let Some(waiters) = topics.get_mut(&self.topic) else { return };

        waiters.remove(&self.number);
        if waiters.is_empty() {
            topics.remove(&self.topic);
        } else if self.chosen_at().is_some() {
            // Only this task was woken for the new elements, and it may not have consumed them all.
            notify_first(waiters, *count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn first_waiter_is_notified_first_and_passes_the_notification_on() {
        let waits = Waits::default();
        let topic = Topic::Queue("q".into());
        let [first, second] = [(); 2].map(|()| waits.subscribe(topic.clone()));
        let is_notified = |wait: &Subscription| wait.notified().now_or_never().is_some();

        for _ in 0..2 {
            waits.notify_one(&topic);
            assert_eq!([&first, &second, &first].map(is_notified), [true, false, false]);
        }

        waits.notify_one(&topic);
        drop(first);
        assert!(is_notified(&second));

        drop(second);
        assert!(waits.0.lock().topics.is_empty());
    }
}
