//! The lock sessions of a node or a client. Each has one task, which makes the calls of its [`Guards`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::future::pending;
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use quorate::ClusterId;
use quorate::exactly_once::sequencer::{BatchReply, LockBatch, LockCall, News};
use quorate::lock_service::lease_holder::{self, Action, Input, LeaseHolder, Reason};
use quorate::lock_service::{Reply, SessionId, Ttl};

use super::guards::{Guards, Mode, Name, Output, Slot, Status, lock_name};
use crate::error::{Error, ErrorKind};
use crate::replica::api::client::{Access, unexpected_answer};
use crate::replica::types::call::{Answer, LockRequest, NewsRequest};
use crate::sync::{Monitor, lock};

/// The shared sessions, by the microseconds of their lease, oldest first. A lease has several sessions only
/// while several guards are about one lock.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<u64, Vec<Arc<Session>>>>);

pub(super) struct Session {
    pub(super) holder: u64,
    ttl: Ttl,
    state: Monitor<State>,
    /// At the first level, the session's only request.
    single: Option<(Name, Mode, Slot)>,
    /// The cluster that served a remote client when the session began.
    began_in: Option<ClusterId>,
    /// The cluster that has opened the session.
    pub(super) cluster: OnceLock<ClusterId>,
    /// The reason why the session has had to give up.
    pub(super) end: OnceLock<Error>,
}

struct State {
    guards: Guards,
    /// A guard has come or gone since the task last ran.
    has_requests: bool,
}

/// The place of a guard in a session.
pub(super) struct Seat {
    pub(super) session: Arc<Session>,
    pub(super) slot: Slot,
    /// The session was opened for an earlier guard.
    pub(super) has_joined: bool,
}

/// The task of a session. If it is dropped early, the guards learn that their node has stopped.
struct Task {
    access: Arc<Access>,
    session: Arc<Session>,
}

/// The reason why the task of a session has woken.
enum Wakeup {
    Reply(BatchReply),
    Failed {
        is_in_doubt: bool,
    },
    Closed(lease_holder::Call, Option<BatchReply>),
    Lease(Input),
    Polled(News),
    /// A deadline has passed, or a guard has come or gone.
    Due,
}

impl Access {
    /// Adds a request to a session with this lease, and opens one if none accepts it.
    pub(super) fn seat(self: &Arc<Self>, name: &Name, mode: Mode, ttl: Ttl, is_shared: bool) -> Seat {
        let now = self.tasks.now();
        let mut by_lease = lock(&self.sessions.0);

        let sessions = by_lease.get(&ttl.into()).map_or(&[][..], Vec::as_slice);
        let accepts = |session: &Arc<Session>| session.read(|guards| guards.accepts(now, name));
        // The guards of one lock fill the sessions in their order, so a bisection finds a free one. All other
        // guards gather in the oldest session, where they share commits.
        let later = || sessions.get(sessions.partition_point(|session| !accepts(session)));
        if let Some(session) =
            sessions.first().filter(|oldest| accepts(oldest)).or_else(later).map(Arc::clone)
        {
            drop(by_lease);
            let join = |guards: &mut Guards| guards.accepts(now, name).then(|| guards.acquire(name, mode));
            if let Some(slot) = session.change(join) {
                return Seat { session, slot, has_joined: true };
            }
            by_lease = lock(&self.sessions.0);
        }

        let holder = self.new_holder();
        let mut guards = Guards::new(holder, LeaseHolder::new(now, holder, ttl, self.timeout), is_shared);
        let slot = guards.acquire(name, mode);
        let session = Arc::new(Session {
            holder,
            ttl,
            state: Monitor::new(State { guards, has_requests: false }),
            single: (!is_shared).then(|| (Arc::clone(name), mode, Arc::clone(&slot))),
            began_in: self.port.remote_cluster(),
            cluster: OnceLock::new(),
            end: OnceLock::new(),
        });
        if is_shared {
            by_lease.entry(ttl.into()).or_default().push(Arc::clone(&session));
        }
        drop(by_lease);

        self.tasks.spawn(Box::pin(Task { access: Arc::clone(self), session: Arc::clone(&session) }.run()));
        Seat { session, slot, has_joined: false }
    }
}

impl Session {
    pub(super) fn read<T>(&self, read: impl FnOnce(&Guards) -> T) -> T {
        self.state.read(|state| read(&state.guards))
    }

    pub(super) const fn is_shared(&self) -> bool {
        self.single.is_none()
    }

    pub(super) fn has_ended_by_restore(&self) -> bool {
        self.end.get().is_some_and(|error| error.kind() == ErrorKind::Restored)
    }

    /// Adds or releases a request, and wakes the task.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Guards) -> T) -> T {
        self.state.update(|state| {
            state.has_requests = true;
            change(&mut state.guards)
        })
    }

    /// Notes why the session has to give up, and returns the input that ends it.
    fn end_with(&self, error: Error) -> Wakeup {
        self.end.get_or_init(|| error.certain());
        Wakeup::Lease(Input::Notified(Reply::SessionExpired))
    }
}

impl Task {
    /// Runs the session until it has finished.
    async fn run(self) {
        let Self { access, session } = &self;
        let mut calls = FuturesUnordered::new();
        let mut wakeup = Wakeup::Due;
        // The pauses of this process before the present lease, and the end of that lease.
        let mut paused_before = access.tasks.paused();
        let mut lease_end = None;
        let mut is_listed = true;

        loop {
            // This task and the guards read the clock under one lock. Otherwise the task could renew a lease
            // that a guard has already seen expire.
            let deadline = self.step(|guards| {
                let now = access.tasks.now();
                match wakeup {
                    Wakeup::Reply(reply) => guards.on_reply(now, reply),
                    Wakeup::Failed { is_in_doubt } => guards.on_failed(now, is_in_doubt),
                    Wakeup::Closed(call, reply) => guards.on_closed(now, call, reply),
                    Wakeup::Lease(input) => guards.on_lease(now, input),
                    Wakeup::Polled(news) => guards.on_polled(news),
                    Wakeup::Due => {}
                }
                while let Some(output) = guards.poll(now) {
                    calls.push(self.perform(output, guards.lease().retry_delay()));
                }

                let end = Some(now.after(guards.lease().session_remaining(now)));
                if guards.lease().status().reason() == Some(Reason::Lapsed) {
                    let paused = access.tasks.paused() - paused_before;
                    session.end.get_or_init(|| Error::lease_lapsed(session.ttl.duration(), paused));
                } else if std::mem::replace(&mut lease_end, end) != end {
                    paused_before = access.tasks.paused();
                }
                guards.deadline()
            });

            let Some(deadline) = deadline else { return };
            if is_listed && session.read(|guards| guards.lease().status().reason().is_some()) {
                is_listed = false;
                self.unlist();
            }

            let answer =
                async { if let Some(answer) = calls.next().await { answer } else { pending().await } };
            let request = session.state.until(|state| state.has_requests.then_some(Wakeup::Due));
            let event = async {
                match select(pin!(self.until_replaced()), select(pin!(answer), pin!(request))).await {
                    Either::Left((end, _)) => end,
                    Either::Right((event, _)) => event.factor_first().0,
                }
            };
            wakeup = access.tasks.until(deadline, event).await.unwrap_or(Wakeup::Due);
        }
    }

    /// Changes the guards, and then shows them their new states.
    fn step<T>(&self, step: impl FnOnce(&mut Guards) -> T) -> T {
        let (result, changes, ended_releases) =
            self.session.state.update(|State { guards, has_requests }| {
                *has_requests = false;
                let result = step(guards);
                (result, std::mem::take(&mut guards.changes), std::mem::take(&mut guards.ended_releases))
            });

        for (slot, new) in changes {
            slot.update(|status| *status = new);
        }
        if ended_releases > 0 {
            self.access.releases.update(|count| *count -= ended_releases);
        }
        result
    }

    fn perform(&self, output: Output, retry_delay: Duration) -> BoxFuture<'_, Wakeup> {
        match output {
            Output::Batch(batch) => self.send_batch(batch).boxed(),
            Output::Close(call, batch) => self.close(call, batch).boxed(),
            Output::Poll { session, seen } => self.poll_news(session, seen, retry_delay).boxed(),
        }
    }

    async fn send_batch(&self, batch: LockBatch) -> Wakeup {
        match self.call(batch).await {
            Ok(reply) => Wakeup::Reply(reply),
            Err(error) => {
                let is_in_doubt = error.may_have_taken_effect();
                if is_final(&error) && self.session.end.get().is_none() {
                    self.session.end.get_or_init(|| error.certain());
                    let ended = Input::Notified(Reply::SessionExpired);
                    self.step(|guards| guards.on_lease(self.access.tasks.now(), ended));
                }
                Wakeup::Failed { is_in_doubt }
            }
        }
    }

    /// A `Close` is repeated after any error, until its lease has expired.
    async fn close(&self, call: lease_holder::Call, batch: LockBatch) -> Wakeup {
        Wakeup::Closed(call, self.call(batch).await.ok())
    }

    /// Waits at a node until the session has news, or for half a timeout.
    async fn poll_news(&self, id: SessionId, seen: u64, retry_delay: Duration) -> Wakeup {
        let Self { access, session } = self;
        let cluster = *session.cluster.get().expect("a cluster has opened the session");
        let request = match self.single_call(Action::Acquire(id)) {
            Some(call) => LockRequest::Single(Box::new(call)),
            None => {
                let timeout = access.timeout / 2;
                LockRequest::News(NewsRequest { holder: session.holder, session: id, cluster, seen, timeout })
            }
        };

        match (access.port.lock(request).await, &session.single) {
            (Ok(Answer::Lock(_, ended @ Reply::SessionExpired)), _) => Wakeup::Lease(Input::Notified(ended)),
            (Ok(Answer::Lock(_, reply)), Some((name, ..))) => {
                Wakeup::Polled(News { first: seen, items: vec![(lock_name(name), reply)] })
            }
            (Ok(Answer::LockNews(news)), None) => Wakeup::Polled(news),
            (Err(error), _) if is_final(&error) => session.end_with(error),
            (Ok(_) | Err(_), _) => {
                access.tasks.sleep(retry_delay).await;
                Wakeup::Polled(News::default())
            }
        }
    }

    async fn call(&self, batch: LockBatch) -> Result<BatchReply, Error> {
        let request = match self.single_call(batch.action) {
            Some(call) => LockRequest::Single(Box::new(call)),
            None => LockRequest::Batch(Box::new(LockBatch {
                cluster: self.session.cluster.get().copied(),
                ..batch
            })),
        };

        let (cluster, reply) = match self.access.port.lock(request).await? {
            Answer::Locks(cluster, reply) => (cluster, *reply),
            Answer::Lock(cluster, reply) => (cluster, BatchReply::only(reply)),
            _ => return Err(unexpected_answer().in_doubt()),
        };
        self.session.cluster.get_or_init(|| cluster);
        Ok(reply)
    }

    /// The call for an action at the first level. `None` if the session is shared.
    fn single_call(&self, action: Action) -> Option<LockCall> {
        let (name, mode, slot) = self.session.single.as_ref()?;
        Some(LockCall {
            holder: self.session.holder,
            action,
            name: lock_name(name),
            max_holders: mode.max_holders,
            cluster: self.session.cluster.get().copied(),
            token: slot.read(|status| if let Status::Held(token) = *status { Some(token) } else { None }),
            timeout: mode.waits.then_some(self.access.timeout / 2),
            is_of_client: false,
        })
    }

    /// Waits until the client follows a restored cluster, and then ends the session. Without this wait, the
    /// session would notice the restore only at its next renewal, which may be hours away. A session that is
    /// not open yet ends too: the successor may have inherited its first call, and would answer a repetition
    /// with a token of the old cluster. Never returns if the session has ended already.
    async fn until_replaced(&self) -> Wakeup {
        let Self { access, session } = self;
        let cluster = session.began_in.or(session.cluster.get().copied());
        let Some(cluster) = cluster.filter(|_| session.end.get().is_none()) else {
            return pending().await;
        };

        access.port.replaced(cluster).await;
        session.end_with(Error::new(ErrorKind::Restored, "its cluster was restored: take the lock again"))
    }

    /// Removes the session from those that new guards may join.
    fn unlist(&self) {
        let mut by_lease = lock(&self.access.sessions.0);
        if let Entry::Occupied(mut sessions) = by_lease.entry(self.session.ttl.into()) {
            sessions.get_mut().retain(|other| !Arc::ptr_eq(other, &self.session));
            if sessions.get().is_empty() {
                sessions.remove();
            }
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.unlist();
        self.step(Guards::finish);
    }
}

/// Returns true if no repetition of a call can succeed.
fn is_final(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::LockLost | ErrorKind::Outdated)
}
