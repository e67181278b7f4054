//! Clients that wait for a lock on this node.
//!
//! The lock table emits a notification on every node when a wait ends. A node that loads a snapshot misses
//! the notifications of the entries that the snapshot covers. A notification is therefore only a hint: a
//! waiter acts on the latest one, and queries the table unless it is conclusive. It also queries the table from time to
//! time, and so notices that this node is cut off from the others.
//!
//! A session waits for a lock once, for as long as the first of its requests wants. Each request ends in its own time here,
//! and asks again if the wait of the session ends before that.

use crate::subscriptions::{Subscription, Subscriptions};
use crate::waits::RECHECK_INTERVAL;
use quorate::Index;
use quorate::lock_service::{
    Attempt, LockStatus, Name, Notification, Query, QueryReply, Reply, SessionId, Token, Wait,
};
use quorate_kv::service::LockCommand;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Time in which the lock table reports that a wait has timed out.
const REPORT_TIME: Duration = Duration::from_secs(1);

/// Latest information about a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitEvent {
    /// The session was granted the lock, for this wait or an earlier one.
    Granted(Token),
    /// The session has expired. Session IDs are never reused, so this is final.
    SessionEnded,
    /// The time of the request that was queued is over, or its attempt was abandoned.
    TimedOut,
    /// The state may have changed: query the table.
    Changed,
}

/// What a waiter has been sent.
#[derive(Clone, Copy, Debug)]
struct WaitEvents {
    latest: WaitEvent,
    /// The wait may have ended without a grant. So a later grant may be the tentative one of another attempt, whose token the
    /// client must not get.
    was_interrupted: bool,
}

impl WaitEvents {
    const fn push(&mut self, event: WaitEvent) {
        self.latest = event;
        self.was_interrupted |= matches!(event, WaitEvent::TimedOut | WaitEvent::Changed);
    }
}

/// Clients of this node that wait for locks of a group, or observe them. Each belongs to a connection, so their
/// number is bounded.
#[derive(Debug, Default)]
pub struct Waiters {
    registry: Mutex<Registry>,
    observers: Subscriptions<Name>,
}

#[derive(Debug, Default)]
struct Registry {
    by_session: BTreeMap<SessionId, Vec<Waiter>>,
    last_id: u64,
}

#[derive(Debug)]
struct Waiter {
    /// Distinguishes waits of one session for the same lock.
    id: u64,
    name: Name,
    since: Instant,
    events: watch::Sender<WaitEvents>,
}

/// Access to the lock table of a group.
pub(crate) trait LockBackend {
    /// The table is unavailable.
    type Error;

    /// Executes a command. Returns its reply and the index of its log entry.
    async fn execute(&self, command: LockCommand) -> Result<(Reply, Index), Self::Error>;

    /// Queries the table; linearizable.
    async fn query(&self, query: Query) -> Result<QueryReply, Self::Error>;
}

impl Waiters {
    /// Executes an acquire command, and waits until the lock is granted or the wait ends. Returns
    /// [`Reply::Granted`], [`Reply::Held`] if the wait timed out or was cancelled, or the reason for a refusal.
    pub(crate) async fn acquire<T: LockBackend>(
        self: &Arc<Self>,
        table: &T,
        command: LockCommand,
    ) -> Result<Reply, T::Error> {
        let (LockCommand::Acquire { session, name, wait }
        | LockCommand::AcquireWith { session, name, wait, .. }) = &command
        else {
            return Ok(table.execute(command).await?.0);
        };
        let session = *session;
        let ends_at = match *wait {
            // Only queued if an earlier request of the session waits.
            Wait::No => Some(Instant::now()),
            Wait::AtMost(time) => Instant::now().checked_add(time),
            Wait::Unlimited => None,
        };
        // Each turn follows the end of an earlier wait of the session.
        loop {
            // Subscribes before the command, so that no notification is missed.
            let mut subscription = self.subscribe(session, name.clone());
            let (reply, requested_at) = table.execute(command.clone()).await?;
            let Reply::Queued { .. } = reply else { return Ok(reply) };
            let reply = loop {
                match subscription.event(ends_at.map(|end| end + REPORT_TIME)).await {
                    WaitEvent::Granted(token) if token.get() > requested_at.get() => {
                        break Some(Reply::Granted { token });
                    }
                    WaitEvent::SessionEnded => break Some(Reply::SessionExpired),
                    // Another request of the session had less time, or was abandoned.
                    WaitEvent::TimedOut if ends_at.is_none_or(|end| Instant::now() < end) => break None,
                    WaitEvent::Granted(_) | WaitEvent::TimedOut | WaitEvent::Changed => {}
                }
                if let Some(reply) = wait_result(table, session, name, requested_at).await? {
                    break Some(reply);
                }
                // Another request of the session has more time. If it is an earlier one, it ends, too: after this one has
                // failed, its client does not expect the lock.
                if ends_at.is_some_and(|end| Instant::now() >= end + REPORT_TIME) {
                    if let LockCommand::AcquireWith { options, .. } = &command
                        && let Some(Attempt { id: attempt, .. }) = options.attempt
                    {
                        table.execute(LockCommand::Abandon { session, name: name.clone(), attempt }).await?;
                    }
                    break wait_result(table, session, name, requested_at).await?.or(Some(Reply::Held));
                }
            };
            match reply {
                Some(Reply::Granted { .. }) if subscription.was_interrupted() => {}
                Some(reply) => return Ok(reply),
                None => {}
            }
        }
    }

    /// Forwards a notification of the lock table to its waiters.
    pub(crate) fn notify(&self, notice: &Notification) {
        match notice {
            Notification::Granted { session, name, token } => {
                self.send(*session, Some(name), WaitEvent::Granted(*token));
            }
            Notification::TimedOut { session, name } => {
                self.send(*session, Some(name), WaitEvent::TimedOut);
            }
            Notification::Cancelled { session, name } => {
                self.send(*session, Some(name), WaitEvent::Changed);
            }
            Notification::Expired { session } | Notification::Closed { session } => {
                self.send(*session, None, WaitEvent::SessionEnded);
            }
            Notification::Changed { name } => self.observers.notify_all(name.as_ref()),
        }
    }

    /// The time for which the longest wait has lasted.
    pub(crate) fn longest_wait(&self) -> Duration {
        let registry = self.registry();
        let oldest = registry.by_session.values().flatten().map(|waiter| waiter.since).min();
        oldest.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Subscribes to changes of the holders of a lock.
    pub(crate) fn observe(&self, name: &Name) -> Subscription<'_, Name> {
        self.observers.subscribe(name)
    }

    /// Makes all waiters and observers query the table, after notifications may have been missed.
    pub(crate) fn recheck_all(&self) {
        self.observers.notify_all(None);
        for waiter in self.registry().by_session.values().flatten() {
            waiter.events.send_modify(|events| events.push(WaitEvent::Changed));
        }
    }

    fn send(&self, session: SessionId, name: Option<&Name>, event: WaitEvent) {
        for waiter in self.registry().by_session.get(&session).into_iter().flatten() {
            if name.is_none_or(|name| waiter.name == *name) {
                waiter.events.send_modify(|events| events.push(event));
            }
        }
    }

    fn subscribe(self: &Arc<Self>, session: SessionId, name: Name) -> WaitSubscription {
        let (sender, events) =
            watch::channel(WaitEvents { latest: WaitEvent::Changed, was_interrupted: false });
        let mut registry = self.registry();
        registry.last_id += 1;
        let id = registry.last_id;
        registry.by_session.entry(session).or_default().push(Waiter {
            id,
            name,
            since: Instant::now(),
            events: sender,
        });
        WaitSubscription { waiters: Arc::clone(self), session, id, event: events }
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The result of a session's wait, or `None` while it continues.
async fn wait_result<T: LockBackend>(
    table: &T,
    session: SessionId,
    name: &Name,
    requested_at: Index,
) -> Result<Option<Reply>, T::Error> {
    match table.query(Query::Status { session, name: name.clone() }).await? {
        QueryReply::Status(LockStatus::Held(token)) if token.get() > requested_at.get() => {
            Ok(Some(Reply::Granted { token }))
        }
        QueryReply::Status(LockStatus::Waiting { .. }) => Ok(None),
        _ => match table.query(Query::Session { session }).await? {
            QueryReply::Session(None) => Ok(Some(Reply::SessionExpired)),
            _ => Ok(Some(Reply::Held)),
        },
    }
}

/// Receives the events of one wait. Dropping it does not change the wait queue.
struct WaitSubscription {
    waiters: Arc<Waiters>,
    session: SessionId,
    id: u64,
    event: watch::Receiver<WaitEvents>,
}

impl WaitSubscription {
    fn was_interrupted(&self) -> bool {
        self.event.borrow().was_interrupted
    }

    /// Waits for an event and returns the latest. Without one, returns [`WaitEvent::Changed`] after a while, and at `end`.
    async fn event(&mut self, end: Option<Instant>) -> WaitEvent {
        let recheck_at = Instant::now() + RECHECK_INTERVAL;
        let wake_at = end.map_or(recheck_at, |end| end.min(recheck_at));
        match timeout_at(wake_at, self.event.changed()).await {
            // The sender is removed only when this subscription is dropped.
            Ok(_) => self.event.borrow_and_update().latest,
            Err(_) => WaitEvent::Changed,
        }
    }
}

impl Drop for WaitSubscription {
    fn drop(&mut self) {
        let mut registry = self.waiters.registry();
        if let Some(waits) = registry.by_session.get_mut(&self.session) {
            waits.retain(|waiter| waiter.id != self.id);
            if waits.is_empty() {
                registry.by_session.remove(&self.session);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use quorate::lock_service::{Grant, Ttl};
    use quorate::{Application, EntryMeta, Timestamp};
    use quorate_kv::lock_sessions::with_attempt;
    use quorate_kv::service::LockTable;
    use std::pin::pin;
    use std::sync::atomic::{AtomicBool, Ordering};
    use tokio::time::{advance, timeout};

    /// A lock table whose notifications are forwarded by the tests, or lost.
    struct SilentTable {
        table: Mutex<(LockTable, u64)>,
        started_at: Instant,
        is_cut_off: AtomicBool,
    }

    impl SilentTable {
        fn new() -> Self {
            Self { table: Mutex::default(), started_at: Instant::now(), is_cut_off: AtomicBool::new(false) }
        }

        fn apply(&self, command: LockCommand) -> (Reply, Vec<Notification>, Index) {
            let (table, last) = &mut *self.table.lock().expect("no test panicked here");
            *last += 1;
            let time = Timestamp::default().after(self.started_at.elapsed());
            let now = EntryMeta { index: Index::new(*last), time };
            table.tick(now);
            let reply = table.apply(now, &command);
            (reply, std::iter::from_fn(|| table.next_notification()).collect(), now.index)
        }

        fn open(&self, client: u64) -> SessionId {
            match self.apply(LockCommand::Open { client, ttl: Ttl::MAX }).0 {
                Reply::Opened { session } => session,
                reply => panic!("expected a session: {reply:?}"),
            }
        }
    }

    impl LockBackend for SilentTable {
        type Error = ();

        async fn execute(&self, command: LockCommand) -> Result<(Reply, Index), ()> {
            let (reply, _, index) = self.apply(command);
            Ok((reply, index))
        }

        async fn query(&self, query: Query) -> Result<QueryReply, ()> {
            if self.is_cut_off.load(Ordering::Relaxed) {
                return Err(());
            }
            let (table, _) = &*self.table.lock().expect("no test panicked here");
            Ok(table.query(Timestamp::default(), &query))
        }
    }

    fn name() -> Name {
        Name::new("printer").expect("short enough")
    }

    fn acquire(session: SessionId) -> LockCommand {
        LockCommand::Acquire { session, name: name(), wait: Wait::Unlimited }
    }

    fn attempt(id: u64, grant: Grant, session: SessionId, wait: Wait) -> LockCommand {
        with_attempt(LockCommand::Acquire { session, name: name(), wait }, Attempt { id, grant })
    }

    fn granted(token: u64) -> Reply {
        Reply::Granted { token: Token::new(token) }
    }

    /// Sessions 1, which acquired the lock in entry 3, and 2.
    fn held() -> (SilentTable, Arc<Waiters>, SessionId, SessionId) {
        let table = SilentTable::new();
        let (ann, bob) = (table.open(1), table.open(2));
        let acquired = table.apply(LockCommand::Acquire { session: ann, name: name(), wait: Wait::No });
        assert_eq!(acquired.0, granted(3));
        (table, Arc::new(Waiters::default()), ann, bob)
    }

    fn release(session: SessionId, token: u64) -> LockCommand {
        LockCommand::Release { session, name: name(), token: Token::new(token) }
    }

    #[tokio::test(start_paused = true)]
    async fn grant_notification_ends_the_wait() {
        let (table, waits, ann, bob) = held();
        let mut waiting = pin!(waits.acquire(&table, acquire(bob)));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        let (_, notices, _) = table.apply(release(ann, 3));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        notices.iter().for_each(|notice| waits.notify(notice));
        assert_eq!(waiting.now_or_never(), Some(Ok(granted(5))));
    }

    #[tokio::test(start_paused = true)]
    async fn missed_grant_is_found_on_recheck() {
        let (table, waits, ann, bob) = held();
        let mut waiting = pin!(waits.acquire(&table, acquire(bob)));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        waits.recheck_all();
        assert_eq!(waiting.as_mut().now_or_never(), None, "the wait continues");
        table.apply(release(ann, 3));
        waits.recheck_all();
        assert_eq!(waiting.now_or_never(), Some(Ok(granted(5))));
    }

    #[tokio::test(start_paused = true)]
    async fn notification_of_earlier_wait_does_not_end_a_later_one() {
        let (table, waits, ann, bob) = held();
        table.apply(acquire(bob));
        let (_, earlier, _) = table.apply(release(ann, 3));
        table.apply(release(bob, 5));
        let again = table.apply(LockCommand::Acquire { session: ann, name: name(), wait: Wait::No });
        assert_eq!(again.0, granted(7));
        let mut waiting = pin!(waits.acquire(&table, acquire(bob)));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        earlier.iter().for_each(|notice| waits.notify(notice));
        assert_eq!(waiting.as_mut().now_or_never(), None, "the session has released that grant");
        let (_, notices, _) = table.apply(release(ann, 7));
        notices.iter().for_each(|notice| waits.notify(notice));
        assert_eq!(waiting.now_or_never(), Some(Ok(granted(9))));
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_when_session_closes_or_wait_is_cancelled() {
        for (end, reply) in [
            (LockCommand::Close { session: SessionId::new(2) }, Reply::SessionExpired),
            (LockCommand::Cancel { session: SessionId::new(2), name: name() }, Reply::Held),
        ] {
            let (table, waits, _, bob) = held();
            let mut waiting = pin!(waits.acquire(&table, acquire(bob)));
            assert_eq!(waiting.as_mut().now_or_never(), None);
            let (_, notices, _) = table.apply(end);
            notices.iter().for_each(|notice| waits.notify(notice));
            assert_eq!(waiting.now_or_never(), Some(Ok(reply)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_fails_at_a_node_that_is_cut_off() {
        let (table, waits, _, bob) = held();
        let mut waiting = pin!(waits.acquire(&table, acquire(bob)));
        assert!(timeout(Duration::from_secs(3600), waiting.as_mut()).await.is_err(), "it is connected");
        table.is_cut_off.store(true, Ordering::Relaxed);
        assert_eq!(timeout(2 * RECHECK_INTERVAL, waiting).await, Ok(Err(())));
    }

    #[tokio::test(start_paused = true)]
    async fn each_request_of_a_session_waits_for_its_own_time() {
        let second = Duration::from_secs(1);
        for (earlier, later) in [(None, Some(second)), (Some(second), None), (Some(second), Some(2 * second))]
        {
            let (table, waits, ann, bob) = held();
            let acquire = |id, limit: Option<Duration>| {
                attempt(id, Grant::Final, bob, limit.map_or(Wait::Unlimited, Wait::AtMost))
            };
            table.apply(acquire(1, earlier));
            let mut waiting = pin!(waits.acquire(&table, acquire(2, later)));
            assert_eq!(waiting.as_mut().now_or_never(), None);
            advance(second).await;
            let (_, notices, _) = table.apply(LockCommand::Renew { session: ann });
            notices.iter().for_each(|notice| waits.notify(notice));
            assert_eq!(waiting.as_mut().now_or_never(), None, "{earlier:?}, {later:?}");
            if later.is_some() {
                assert_eq!(timeout(3 * second, waiting.as_mut()).await, Ok(Ok(Reply::Held)));
                table.apply(release(ann, 3));
                let status = table.query(Query::Status { session: bob, name: name() }).await;
                assert_eq!(status, Ok(QueryReply::Status(LockStatus::NotRequested)));
            } else {
                let (_, notices, released_at) = table.apply(release(ann, 3));
                notices.iter().for_each(|notice| waits.notify(notice));
                assert_eq!(waiting.now_or_never(), Some(Ok(granted(released_at.get()))));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_ends_late_leaves_the_wait_of_a_later_one() {
        let (table, waits, ann, bob) = held();
        let second = Duration::from_secs(1);
        let mut first = pin!(waits.acquire(&table, attempt(1, Grant::Final, bob, Wait::AtMost(second))));
        assert_eq!(first.as_mut().now_or_never(), None);
        // This node hangs until its wait has timed out, and the client waits at another one.
        advance(10 * second).await;
        table.apply(attempt(2, Grant::Final, bob, Wait::Unlimited));
        assert_eq!(first.await, Ok(Reply::Held));
        let (_, notices, _) = table.apply(release(ann, 3));
        assert!(matches!(notices[0], Notification::Granted { session, .. } if session == bob), "{notices:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn request_returns_no_token_that_another_attempt_can_give_back() {
        let (table, waits, ann, bob) = held();
        let mut waiting = pin!(waits.acquire(&table, attempt(1, Grant::Final, bob, Wait::Unlimited)));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        let cancel = LockCommand::Cancel { session: bob, name: name() };
        for command in [cancel, attempt(2, Grant::Tentative, bob, Wait::Unlimited), release(ann, 3)] {
            table.apply(command).1.iter().for_each(|notice| waits.notify(notice));
        }
        assert_eq!(waiting.await, Ok(granted(7)));
        let (reply, ..) = table.apply(LockCommand::Abandon { session: bob, name: name(), attempt: 2 });
        assert_eq!(reply, Reply::Cancelled, "the session keeps the lock");
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_does_not_wait_ends_although_an_earlier_one_waits() {
        let (table, waits, _, bob) = held();
        table.apply(acquire(bob));
        let request = LockCommand::Acquire { session: bob, name: name(), wait: Wait::No };
        let reply = timeout(Duration::from_secs(3), waits.acquire(&table, request)).await;
        assert_eq!(reply, Ok(Ok(Reply::Held)));
    }

    #[tokio::test(start_paused = true)]
    async fn finished_or_dropped_wait_leaves_no_waiter() {
        let (table, waits, _, bob) = held();
        {
            let mut one = pin!(waits.acquire(&table, acquire(bob)));
            let mut other = pin!(waits.acquire(&table, acquire(bob)));
            assert_eq!((one.as_mut().now_or_never(), other.as_mut().now_or_never()), (None, None));
            assert_eq!(waits.registry().by_session.values().flatten().count(), 2);
        }
        assert!(waits.registry().by_session.is_empty());
    }
}
