//! The guards of one lock session, as a value without I/O.
//!
//! A [`LeaseHolder`] opens, renews and closes the session. The requests of the guards travel with its calls,
//! or in renewals of their own, one [batch](LockBatch) at a time. The session closes with its last guard.
//!
//! ```text
//!   Asking ---queued---> Waiting ---granted---> Held ---broken---> Broken
//!     |  \                  |                    |                   |
//!     |   +-----------------+-------> Releasing <+-------------------+    rightwards: dropped
//!     v                                   |
//!   (none) <------------released----------+                               downwards: refused
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use quorate::Instant;
use quorate::exactly_once::sequencer::{BatchReply, LockBatch, LockName, LockStep, News};
use quorate::lock_service::lease_holder::{self, Action, Input, LeaseHolder, Reason};
use quorate::lock_service::{Limit, Reply, SessionId, Token};

use crate::sync::Monitor;

/// A name that fits a [`LockName`]. The guard and its session share the bytes.
pub(super) type Name = Arc<[u8]>;
/// Shows a guard its [`Status`], and identifies the guard within its session.
pub(super) type Slot = Arc<Monitor<Status>>;

/// What a guard asks for.
#[derive(Clone, Copy)]
pub(super) struct Mode {
    pub(super) max_holders: NonZeroU32,
    pub(super) waits: bool,
}

/// The state of a request, as its guard sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    /// The lock table has not answered yet.
    Asked,
    Waiting,
    Held(Token),
    /// Another guard has the lock, and this one does not wait.
    Denied,
    Full(Limit),
    /// An operator has taken the lock.
    Broken,
    /// The session has ended, or begun to close, before the guard was dropped.
    Lost,
    Released,
    /// The release was not confirmed, so the lock is left to expire.
    Abandoned,
}

pub(super) struct Guards {
    holder: u64,
    lease: LeaseHolder,
    /// False at the first level, where a session has one guard, whose request goes out as the poll for news.
    is_shared: bool,
    requests: BTreeMap<Name, Request>,
    /// The requests whose guards have not been dropped, and those among them that wait.
    live_count: usize,
    waiting_count: usize,
    /// The requests that the next batches carry.
    unsent: VecDeque<Name>,
    /// The call of the lease that the next batch carries.
    due_call: Option<lease_holder::Call>,
    in_flight: Option<Sent>,
    /// After a failure, requests wait until this time, or for the next call of the lease.
    retry_at: Instant,
    sequence: u64,
    /// The number of news that were processed.
    seen: u64,
    is_polling: bool,
    /// All guards have got the status [`Lost`](Status::Lost).
    is_lost: bool,
    /// The changes that the guards have yet to be shown.
    pub(super) changes: Vec<(Slot, Status)>,
    /// The number of dropped guards whose release has ended since this was last reset.
    pub(super) ended_releases: usize,
}

struct Request {
    slot: Slot,
    mode: Mode,
    stage: Stage,
    is_unsent: bool,
    /// The session has learned of a break only after the guard was dropped.
    was_broken: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Asking,
    Waiting,
    Held,
    Broken,
    Releasing,
}

/// The batch in flight. Each step has the stage in which it was sent.
struct Sent {
    call: Option<lease_holder::Call>,
    steps: Vec<(Name, Stage)>,
}

/// A call that the driver has to make. It reports the outcome to the method that is named here.
pub(super) enum Output {
    /// [`Guards::on_reply`] or [`Guards::on_failed`].
    Batch(LockBatch),
    /// [`Guards::on_closed`]. This batch does not wait for the one in flight.
    Close(lease_holder::Call, LockBatch),
    /// [`Guards::on_polled`].
    Poll { session: SessionId, seen: u64 },
}

impl Guards {
    pub(super) fn new(holder: u64, lease: LeaseHolder, is_shared: bool) -> Self {
        Self {
            holder,
            lease,
            is_shared,
            requests: BTreeMap::new(),
            live_count: 0,
            waiting_count: 0,
            unsent: VecDeque::new(),
            due_call: None,
            in_flight: None,
            retry_at: Instant::default(),
            sequence: 0,
            seen: 0,
            is_polling: false,
            is_lost: false,
            changes: Vec::new(),
            ended_releases: 0,
        }
    }

    /// Returns true if a guard for this lock can join. The table knows one request for each session and lock.
    pub(super) fn accepts(&self, now: Instant, name: &[u8]) -> bool {
        let has_lapsed = self.lease.session().is_some() && self.lease.session_remaining(now).is_zero();
        self.is_shared && !self.is_lost && !has_lapsed && !self.requests.contains_key(name)
    }

    /// Adds the first guard, or one that the session [accepts](Self::accepts).
    pub(super) fn acquire(&mut self, name: &Name, mode: Mode) -> Slot {
        let slot = Arc::new(Monitor::new(Status::Asked));
        let request = Request {
            slot: Arc::clone(&slot),
            mode,
            stage: Stage::Asking,
            is_unsent: false,
            was_broken: false,
        };
        let replaced = self.requests.insert(Arc::clone(name), request);
        assert!(replaced.is_none(), "a session has one request for a lock");

        self.live_count += 1;
        self.enqueue(name, VecDeque::push_back);
        slot
    }

    /// Releases the lock of a guard, or withdraws its request. Returns false if there is nothing to release.
    pub(super) fn release(&mut self, name: &Name, slot: &Slot) -> bool {
        if self.request_of(name, slot).is_none_or(|request| request.stage == Stage::Releasing) {
            return false;
        }

        self.set_stage(name, Stage::Releasing, None);
        self.live_count -= 1;
        self.enqueue(name, VecDeque::push_back);
        true
    }

    /// The time for which a guard certainly still holds its lock.
    pub(super) fn remaining(&self, now: Instant, name: &[u8], slot: &Slot) -> Duration {
        let is_held = self.request_of(name, slot).is_some_and(|request| request.stage == Stage::Held);
        if is_held { self.lease.session_remaining(now) } else { Duration::ZERO }
    }

    pub(super) const fn lease(&self) -> &LeaseHolder {
        &self.lease
    }

    /// Handles the answer to the batch in flight.
    pub(super) fn on_reply(&mut self, now: Instant, reply: BatchReply) {
        let Some(Sent { call, steps }) = self.in_flight.take() else { return };
        self.on_news(reply.news);

        match (call, reply.lease) {
            (Some(call), Some(lease)) => self.on_lease(now, Input::Replied(call, lease)),
            (Some(call), None) => self.due_call = Some(call),
            (None, Some(lease @ Reply::SessionExpired)) => self.on_lease(now, Input::Notified(lease)),
            (None, _) => {}
        }

        if reply.steps.len() != steps.len() {
            return self.send_again(&steps);
        }
        for ((name, sent_in), result) in steps.iter().zip(reply.steps) {
            let stage = self.requests.get(name).map(|request| request.stage);
            if *sent_in == Stage::Releasing {
                self.remove(name, Status::Released);
            } else if stage == Some(Stage::Asking) {
                self.on_result(name, &result);
            }
        }
    }

    /// Handles the failure of the batch in flight.
    pub(super) fn on_failed(&mut self, now: Instant, is_in_doubt: bool) {
        let Some(Sent { call, steps }) = self.in_flight.take() else { return };
        self.send_again(&steps);
        self.retry_at = now.after(self.lease.retry_delay());

        if let Some(call) = call {
            self.on_lease(now, if is_in_doubt { Input::InDoubt(call) } else { Input::Refused(call) });
        }
    }

    /// Handles the outcome of a `Close`. `None` if the call has failed.
    pub(super) fn on_closed(&mut self, now: Instant, call: lease_holder::Call, reply: Option<BatchReply>) {
        let Some(BatchReply { lease: Some(closed), news, .. }) = reply else {
            return self.on_lease(now, Input::InDoubt(call));
        };
        self.on_news(news);
        self.on_lease(now, Input::Replied(call, closed));
    }

    pub(super) fn on_lease(&mut self, now: Instant, input: Input) {
        self.lease.handle(now, input);
        self.check_lease();
    }

    /// Handles the end of a poll.
    pub(super) fn on_polled(&mut self, news: News) {
        self.is_polling = false;
        // These news may be later than the results of the steps in flight, whose answer has the earlier ones.
        // Rule replica.guards.order: News do not overtake the result of a request.
        if self.in_flight.as_ref().is_none_or(|sent| sent.steps.is_empty()) {
            self.on_news(news);
        }
    }

    /// Ends all requests, because the lease has finished or the node has stopped.
    pub(super) fn finish(&mut self) {
        self.is_lost = true;
        let is_closed = matches!(self.lease.status(), lease_holder::Status::Closed(_));

        for request in std::mem::take(&mut self.requests).into_values() {
            if request.stage == Stage::Releasing {
                self.ended_releases += 1;
                let status = if is_closed { Status::Released } else { Status::Abandoned };
                self.changes.push(request.end_as(status));
            } else if request.stage != Stage::Broken {
                self.changes.push((request.slot, Status::Lost));
            }
        }
        self.unsent = VecDeque::new();
    }

    /// Returns the next call that is due.
    pub(super) fn poll(&mut self, now: Instant) -> Option<Output> {
        // A larger session would pass its locks on only after the reply to its `Close`.
        if self.live_count == 0 && self.requests.len() <= LockBatch::MAX_STEPS {
            self.lease.release(now);
        }

        let mut close = None;
        while let Some(call) = self.lease.poll(now) {
            match call.action {
                Action::Open(..) | Action::Renew(_) => self.due_call = Some(call),
                Action::Close(_) => close = Some(call),
                Action::Acquire(_) => self.on_opened(),
            }
        }
        self.check_lease();

        match close {
            Some(call) => Some(Output::Close(call, self.batch(call.action, Vec::new()))),
            None => self.poll_batch(now).or_else(|| self.poll_news()),
        }
    }

    /// The time of the next [`poll`](Self::poll). `None` once the session has finished.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let awaits_retry = self.in_flight.is_none() && self.has_steps() && self.lease.session().is_some();
        self.lease
            .deadline()
            .map(|deadline| if awaits_retry { deadline.min(self.retry_at) } else { deadline })
    }

    fn poll_batch(&mut self, now: Instant) -> Option<Output> {
        if self.in_flight.is_some() {
            return None;
        }

        let call = self.due_call.take();
        let has_due_steps = self.has_steps() && self.retry_at <= now;
        let renewal = self.lease.session().filter(|_| has_due_steps).map(Action::Renew);
        let action = call.map(|call| call.action).or(renewal)?;

        let count = if self.has_steps() { self.unsent.len().min(LockBatch::MAX_STEPS) } else { 0 };
        let mut sent = Sent { call, steps: Vec::with_capacity(count) };
        let mut steps = Vec::with_capacity(count);
        for name in self.unsent.drain(..count) {
            let request = self.requests.get_mut(&name).expect("an unsent request is not removed");
            request.is_unsent = false;
            steps.push(request.step(&name));
            sent.steps.push((name, request.stage));
        }
        if self.unsent.is_empty() {
            self.unsent.shrink_to(LockBatch::MAX_STEPS);
        }

        self.in_flight = Some(sent);
        Some(Output::Batch(self.batch(action, steps)))
    }

    fn poll_news(&mut self) -> Option<Output> {
        let has_steps_in_flight = self.in_flight.as_ref().is_some_and(|sent| !sent.steps.is_empty());
        let is_needed = self.waiting_count > 0 && !self.is_polling && !has_steps_in_flight;
        let session = self.lease.session().filter(|_| is_needed)?;

        self.is_polling = true;
        Some(Output::Poll { session, seen: self.seen })
    }

    fn has_steps(&self) -> bool {
        self.is_shared && !self.is_lost && !self.unsent.is_empty()
    }

    fn batch(&mut self, action: Action, steps: Vec<LockStep>) -> LockBatch {
        self.sequence += 1;
        let Self { holder, sequence, seen, .. } = *self;
        LockBatch { holder, action, sequence, seen, steps, cluster: None, is_of_client: false }
    }

    fn on_opened(&mut self) {
        if !self.is_shared
            && let Some(name) = self.requests.keys().next().cloned()
        {
            self.set_stage(&name, Stage::Waiting, Some(Status::Waiting));
        }
    }

    /// Tells all guards once the lease has ended.
    fn check_lease(&mut self) {
        let Some(reason) = self.lease.status().reason().filter(|_| !self.is_lost) else { return };
        self.is_lost = true;
        // An `Open` that is due finds the session that has to be closed.
        self.due_call.take_if(|call| matches!(call.action, Action::Renew(_)));

        let status = if let Reason::Full(limit) = reason { Status::Full(limit) } else { Status::Lost };
        let is_live = |request: &&Request| !matches!(request.stage, Stage::Releasing | Stage::Broken);
        let live = self.requests.values().filter(is_live);
        self.changes.extend(live.map(|request| (Arc::clone(&request.slot), status)));
    }

    fn on_news(&mut self, News { first, items }: News) {
        for (number, (name, change)) in (first..).zip(items) {
            // Rule replica.guards.seen: News that arrive again have no effect on a later guard.
            if number != self.seen {
                continue;
            }

            self.seen += 1;
            let Some(request) = self.requests.get_mut(&*name) else { continue };
            match request.stage {
                Stage::Waiting | Stage::Held => self.on_result(&name, &change),
                Stage::Releasing => request.was_broken |= change == Reply::NotHeld,
                // The result of the request is later than these news.
                Stage::Asking | Stage::Broken => {}
            }
        }
    }

    /// Handles the result of a request, or its news.
    fn on_result(&mut self, name: &[u8], result: &Reply) {
        if self.is_lost {
            return;
        }

        match *result {
            Reply::Granted { token } => self.set_stage(name, Stage::Held, Some(Status::Held(token))),
            Reply::Queued { .. } => self.set_stage(name, Stage::Waiting, Some(Status::Waiting)),
            Reply::NotHeld => self.set_stage(name, Stage::Broken, Some(Status::Broken)),
            Reply::Full(limit) => self.remove(name, Status::Full(limit)),
            _ => self.remove(name, Status::Denied),
        }
    }

    fn set_stage(&mut self, name: &[u8], stage: Stage, status: Option<Status>) {
        let Some(request) = self.requests.get_mut(name) else { return };
        self.waiting_count -= usize::from(request.stage == Stage::Waiting);
        self.waiting_count += usize::from(stage == Stage::Waiting);
        request.stage = stage;
        self.changes.extend(status.map(|status| (Arc::clone(&request.slot), status)));
    }

    /// Forgets a request of which the table has nothing.
    fn remove(&mut self, name: &[u8], status: Status) {
        let Some(request) = self.requests.remove(name) else { return };
        self.waiting_count -= usize::from(request.stage == Stage::Waiting);
        if request.stage == Stage::Releasing {
            self.ended_releases += 1;
        } else {
            self.live_count -= 1;
        }
        self.changes.push(request.end_as(status));
    }

    fn send_again(&mut self, steps: &[(Name, Stage)]) {
        for (name, _) in steps.iter().rev() {
            self.enqueue(name, VecDeque::push_front);
        }
    }

    fn enqueue(&mut self, name: &Name, push: fn(&mut VecDeque<Name>, Name)) {
        if let Some(request) = self.requests.get_mut(name).filter(|request| !request.is_unsent) {
            request.is_unsent = true;
            push(&mut self.unsent, Arc::clone(name));
        }
    }

    /// The request of a guard. After a refusal, another guard may have taken the name.
    fn request_of(&self, name: &[u8], slot: &Slot) -> Option<&Request> {
        self.requests.get(name).filter(|request| Arc::ptr_eq(&request.slot, slot))
    }
}

impl Request {
    fn end_as(self, status: Status) -> (Slot, Status) {
        (self.slot, if self.was_broken { Status::Broken } else { status })
    }

    fn step(&self, name: &Name) -> LockStep {
        let name = lock_name(name);
        let Mode { max_holders, waits } = self.mode;
        if self.stage == Stage::Releasing {
            LockStep::Release(name)
        } else {
            LockStep::Acquire { name, max_holders, waits }
        }
    }
}

pub(super) fn lock_name(name: &Name) -> LockName {
    LockName::new(name).expect("the length of a name is checked first")
}

#[cfg(test)]
mod tests;
