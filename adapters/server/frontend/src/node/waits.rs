//! The table of all tasks that wait for an event of this node: an element, a lock, a step of a saga, a
//! change.
//!
//! A node that loads a snapshot misses the notifications of the entries that it covers. A notification is
//! therefore only a hint: the task queries the state, unless the event is conclusive. It also does so from
//! time to time, and so notices that this node is cut off from the others.

use crate::sync::Mutex;
use quorate::lock_service::{Name, SessionId, Token};
use quorate::{GroupId, Instant};
use quorate_kv::keyspace::Blob;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// Pause after which a task looks again without a notification.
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
    /// Elements of a key.
    Key(Blob, Reader),
    /// A step in a queue of sagas.
    Queue(Blob),
    /// The end of a session's wait for a lock. Only the bounds of a range have no name.
    Grant(GroupId, SessionId, Option<Name>),
}

impl Topic {
    pub(super) fn all_holders() -> impl RangeBounds<Self> {
        (Bound::Excluded(Self::Reservations), Bound::Excluded(Self::Key("".into(), Reader::Taker)))
    }

    /// All waits of a session.
    pub(super) fn grants_of(group: GroupId, session: SessionId) -> Range<Self> {
        Self::Grant(group, session, None)
            ..Self::Grant(group, SessionId::new(session.get().saturating_add(1)), None)
    }

    /// Returns true if each element goes to one task only.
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
    /// The time of the request that was queued is over, or its attempt was abandoned.
    TimedOut,
}

/// The waits of a node. Each belongs to a connection, so their number is bounded. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waits(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    /// The waiters of each topic, in the order of their subscriptions.
    topics: BTreeMap<Topic, BTreeMap<u64, Arc<Mutex<Waiter>>>>,
    count: u64,
}

#[derive(Debug, Default)]
struct Waiter {
    waker: Option<Waker>,
    /// The event that the task has not taken yet.
    event: Option<WaitEvent>,
    /// The task was notified as the only one, and has not waited since.
    is_chosen: bool,
    /// The task has got an event other than a grant.
    was_interrupted: bool,
    since: Instant,
}

impl Waiter {
    fn notify(&mut self, event: WaitEvent) {
        self.event = Some(event);
        self.was_interrupted |= !matches!(event, WaitEvent::Granted(_));
        self.waker.iter().for_each(Waker::wake_by_ref);
    }
}

impl Waits {
    pub(crate) fn subscribe(&self, topic: Topic) -> Subscription {
        self.subscribe_at(topic, Instant::default())
    }

    /// Subscribes, and notes the time for [`oldest_lock_wait`](Self::oldest_lock_wait).
    pub(crate) fn subscribe_at(&self, topic: Topic, since: Instant) -> Subscription {
        let (Table { topics, count }, waiter) =
            (&mut *self.0.lock(), Arc::new(Mutex::new(Waiter { since, ..Waiter::default() })));
        *count += 1;
        topics.entry(topic.clone()).or_default().insert(*count, Arc::clone(&waiter));
        Subscription { waits: self.clone(), topic, number: *count, waiter }
    }

    /// Wakes the first task that waits for a topic and is not awake.
    pub(super) fn notify_one(&self, topic: &Topic) {
        self.0.lock().topics.get(topic).into_iter().for_each(choose);
    }

    pub(crate) fn notify_all(&self, topic: &Topic, event: WaitEvent) {
        self.0
            .lock()
            .topics
            .get(topic)
            .into_iter()
            .flat_map(BTreeMap::values)
            .for_each(|waiter| waiter.lock().notify(event));
    }

    /// Wakes one task or all of each topic, as the topic needs it.
    pub(super) fn notify_range(&self, topics: impl RangeBounds<Topic>, event: WaitEvent) {
        for (topic, waiters) in self.0.lock().topics.range(topics) {
            if topic.is_exclusive() {
                choose(waiters)
            } else {
                waiters.values().for_each(|waiter| waiter.lock().notify(event))
            }
        }
    }

    /// Makes all tasks look again.
    pub(super) fn notify_everyone(&self) {
        self.0
            .lock()
            .topics
            .values()
            .flat_map(BTreeMap::values)
            .for_each(|waiter| waiter.lock().notify(WaitEvent::Changed));
    }

    /// The time at which the longest wait for a lock has begun.
    pub(crate) fn oldest_lock_wait(&self) -> Option<Instant> {
        let table = self.0.lock();
        let waits = table.topics.range(Topic::Grant(GroupId::default(), SessionId::new(0), None)..);
        waits.flat_map(|(_, waiters)| waiters.values()).map(|waiter| waiter.lock().since).min()
    }
}

/// Wakes the first waiter that is not awake. If all are, the first one looks again.
fn choose(waiters: &BTreeMap<u64, Arc<Mutex<Waiter>>>) {
    let asleep = waiters.values().find(|waiter| !waiter.lock().is_chosen);
    if let Some(mut waiter) = asleep.or_else(|| waiters.values().next()).map(|waiter| waiter.lock()) {
        waiter.is_chosen = true;
        waiter.notify(WaitEvent::Changed);
    }
}

/// One wait. A push of several elements wakes only one task. So when the wait of that task ends, the next
/// task is woken to look for the rest.
#[derive(Debug)]
pub(crate) struct Subscription {
    waits: Waits,
    topic: Topic,
    number: u64,
    waiter: Arc<Mutex<Waiter>>,
}

impl Subscription {
    /// Waits for a notification that follows the last one, or the subscription. Returns the latest.
    pub(crate) fn notified(&self) -> impl Future<Output = WaitEvent> + Unpin {
        poll_fn(|context| self.poll_notified(context))
    }

    /// The task is woken by the next notification, also if this returns one.
    pub(crate) fn poll_notified(&self, context: &mut Context<'_>) -> Poll<WaitEvent> {
        let mut waiter = self.waiter.lock();
        if !waiter.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            waiter.waker = Some(context.waker().clone());
        }
        waiter.is_chosen &= waiter.event.is_some();
        waiter.event.take().map_or(Poll::Pending, Poll::Ready)
    }

    /// Returns true if the wait may have ended without a grant. A later grant may then be the tentative one
    /// of another attempt, whose token the client must not get.
    pub(crate) fn was_interrupted(&self) -> bool {
        self.waiter.lock().was_interrupted
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let Table { topics, .. } = &mut *self.waits.0.lock();
        let Some(waiters) = topics.get_mut(&self.topic) else { return };
        waiters.remove(&self.number);
        if waiters.is_empty() {
            topics.remove(&self.topic);
        } else if self.waiter.lock().is_chosen {
            choose(waiters);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn first_waiter_is_notified_first_and_passes_the_notification_on() {
        let (waits, topic) = (Waits::default(), Topic::Queue("q".into()));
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
