//! Connects a participant to its replica and to its resource. The loops run on the event loop of the node,
//! and end with that event loop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{AbortHandle, Abortable, BoxFuture, join};
use quorate::two_phase::xa::{Call, Coordinator, Decision, Failure, Participant};
use quorate::{Instant, TxId};

use super::permits::Permits;
use super::resource::failure_of;
use super::{Resource, ResourceError};
use crate::replica::{ReplicaHandle, StateService, stamped};
use crate::sync::Monitor;

/// The interval at which the worker reads the coordinator even without a change. Also the pause after a
/// request that has failed.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// The pause between two calls to [`Resource::health`].
const HEALTH_PAUSE: Duration = Duration::from_secs(1);

type Spawner = fn(BoxFuture<'static, ()>);
/// Checks whether the coordinator has reached the state that a caller waits for. Returns true while the
/// caller is still waiting.
type Waiter = Box<dyn FnMut(&Coordinator) -> bool + Send>;

#[derive(Debug)]
pub(super) struct Worker {
    pub(super) handle: ReplicaHandle<Coordinator>,
    pub(super) node: crate::event_loop::Handle<StateService>,
    pub(super) timeout: Duration,
    pub(super) participant: Monitor<Participant>,
    /// A shutdown waits until all permits are free.
    pub(super) permits: Permits,
    /// The latest result of [`Resource::health`], or `None` until the first call has ended.
    pub(super) resource_health: Monitor<Option<Result<(), Failure>>>,
    /// One waiter for each future of a caller. Each read of the coordinator for the participant also runs all
    /// waiters.
    waiters: Monitor<Vec<Waiter>>,
    /// The prepares in progress, which the participant limits.
    prepares: Monitor<BTreeMap<TxId, AbortHandle>>,
}

impl Worker {
    pub(super) fn new(
        handle: ReplicaHandle<Coordinator>,
        node: crate::event_loop::Handle<StateService>,
        participant: Participant,
        limit: u32,
        timeout: Duration,
    ) -> Self {
        Self {
            handle,
            node,
            timeout,
            participant: Monitor::new(participant),
            permits: Permits::new(limit as usize),
            resource_health: Monitor::default(),
            waiters: Monitor::default(),
            prepares: Monitor::default(),
        }
    }

    /// Spawns the background loops of the worker on the node. They end when the node stops.
    pub(super) fn start<T: Resource>(self: &Arc<Self>, resource: Arc<T>, spawn: Spawner) {
        let tasks = self.node.tasks();
        tasks.spawn(Box::pin(Arc::clone(self).follow_changes()));
        tasks.spawn(Box::pin(Arc::clone(self).follow_time()));
        tasks.spawn(Box::pin(Arc::clone(self).follow_health(Arc::clone(&resource), spawn)));
        tasks.spawn(Box::pin(Arc::clone(self).send_commands()));
        tasks.spawn(Box::pin(Arc::clone(self).make_calls(resource, spawn)));
    }

    /// Passes the coordinator to the participant and the waiters after each change of the replicated state.
    async fn follow_changes(self: Arc<Self>) {
        loop {
            let this = Arc::clone(&self);
            let observe = move |coordinator: &Coordinator| {
                this.observe(coordinator);
                // Returning `None` makes `wait_for` call this closure again after the next change.
                None::<()>
            };
            // The wait fails while the node gets a new ID, and is repeated after a pause.
            let _ = self.handle.wait_for(observe).await;
            self.node.tasks().sleep(TICK).await;
        }
    }

    /// Updates the participant once per `TICK`, so that its timeouts advance.
    async fn follow_time(self: Arc<Self>) {
        loop {
            let tasks = self.node.tasks();
            // Each iteration takes one `TICK`: a slow refresh is cancelled, and a fast one is followed by a
            // sleep.
            join(tasks.until(self.after(TICK), self.refresh()), tasks.sleep(TICK)).await;

            // This wakes `make_calls`, so the resource is called on time even while the replica has no state
            // to refresh from.
            self.participant.update(|_| ());
            self.publish_problems();
        }
    }

    /// Checks the health of the resource regularly. Probes only read the result, so they put no load on the
    /// database.
    async fn follow_health<T: Resource>(self: Arc<Self>, resource: Arc<T>, spawn: Spawner) {
        loop {
            self.node.wait_for_list().await;

            let resource = Arc::clone(&resource);
            let health = self.run(spawn, async move { resource.health().await }).await;
            self.resource_health.update(|latest| *latest = Some(health));
            self.publish_problems();
            self.node.tasks().sleep(HEALTH_PAUSE).await;
        }
    }

    /// Sends the commands of the participant to the coordinator, one at a time. Pauses after a command that
    /// has failed or was rejected.
    async fn send_commands(self: Arc<Self>) {
        loop {
            let command = self.participant.until(|participant| participant.command(self.node.now())).await;
            let reply = self.handle.command(command).await;
            if !matches!(reply, Ok(Ok(_))) {
                self.node.tasks().sleep(TICK).await;
            }
            self.refresh().await;
        }
    }

    /// Starts each call to the resource as soon as the participant asks for it.
    async fn make_calls<T: Resource>(self: Arc<Self>, resource: Arc<T>, spawn: Spawner) {
        loop {
            self.node.wait_for_list().await;

            let next_calls = |participant: &mut Participant| {
                Some(participant.calls(self.node.now())).filter(|calls| !calls.is_empty())
            };
            for call in self.participant.until(next_calls).await {
                self.begin_call(Arc::clone(&resource), call, spawn);
            }
        }
    }

    /// Starts one call to the resource in the background, and passes its result to the participant later.
    /// `Call::Cancel` instead drops a prepare that is in progress.
    fn begin_call<T: Resource>(self: &Arc<Self>, resource: Arc<T>, call: Call, spawn: Spawner) {
        let this = Arc::clone(self);
        let tasks = self.node.tasks();
        match call {
            Call::Prepare(tx, write) => {
                let (abort_handle, registration) = AbortHandle::new_pair();
                self.prepares.update(|prepares| prepares.insert(tx, abort_handle));
                let abortable = Abortable::new(prepare(resource, tx, write), registration);
                let prepare = async { abortable.await.unwrap_or_else(|_| Err("it was cancelled".into())) };
                tasks.spawn(Box::pin(async move {
                    let result = this.run(spawn, prepare).await;
                    this.prepares.update(|prepares| prepares.remove(&tx));
                    this.participant.update(|participant| participant.on_result(this.node.now(), tx, result));
                }));
            }
            Call::Cancel(tx) => {
                if let Some(abort_handle) = self.prepares.update(|prepares| prepares.remove(&tx)) {
                    abort_handle.abort();
                }
            }
            Call::End(tx, decision) => tasks.spawn(Box::pin(async move {
                let result = this.run(spawn, end(resource, tx, decision)).await;
                this.participant.update(|participant| participant.on_result(this.node.now(), tx, result));
            })),
            Call::List => tasks.spawn(Box::pin(async move {
                let list = async move { resource.prepared().await.map(BTreeSet::from_iter) };
                let listed = this.run(spawn, list).await;
                this.participant.update(|participant| participant.on_listing(this.node.now(), listed));
            })),
        }
    }

    /// Runs a call to the resource with `spawn`, so that the call cannot block the node. Returns the result
    /// of the call, or a failure if the call times out, panics or cannot be started.
    async fn run<T: Send + 'static>(
        &self,
        spawn: Spawner,
        call: impl Future<Output = Result<T, ResourceError>> + Send + 'static,
    ) -> Result<T, Failure> {
        let (sender, result) = oneshot::channel();
        let node = self.node.clone();
        let timeout = self.timeout;
        let level = self.handle.level();
        spawn(Box::pin(async move {
            let ended = node.tasks().until(node.now().after(timeout), call).await;
            let result =
                ended.unwrap_or_else(|| Err(format!("it has not answered within {timeout:?}").into()));
            let _ = sender.send(result.map_err(|error| failure_of(&*error, level)));
        }));

        result
            .await
            .unwrap_or_else(|_| Err(Failure::new("the call has panicked, or has found no thread", None)))
    }

    /// Waits until `find` returns a value for this node's copy of the coordinator. Returns `None` at the
    /// deadline, or if the node has stopped.
    pub(super) async fn wait<T: Send + 'static>(
        self: &Arc<Self>,
        deadline: Instant,
        find: impl Fn(&Coordinator) -> Option<T> + Send + Sync + 'static,
    ) -> Option<T> {
        if self.node.0.inbox.is_closed() {
            return None;
        }

        let find = Arc::new(find);
        let find_now = Arc::clone(&find);
        let (sender, receiver) = oneshot::channel();
        let mut sender = Some(sender);
        // The waiter runs after each change of the coordinator. It returns true to stay registered, which it
        // does until it has found a value or the caller has left.
        let waiter = move |coordinator: &Coordinator| {
            let Some(value) = find(coordinator) else {
                return sender.as_ref().is_some_and(|sender| !sender.is_canceled());
            };
            if let Some(sender) = sender.take() {
                let _ = sender.send(value);
            }
            false
        };
        self.waiters.update(|waiters| waiters.push(Box::new(waiter)));

        // The value may exist already, and the waiter first runs when the coordinator is next read. So `find`
        // is also tried once now.
        let value = async {
            match self.handle.read_stale(move |coordinator| find_now(coordinator)).await {
                Ok(Some(value)) => Some(value),
                Ok(None) | Err(_) => receiver.await.ok(),
            }
        };
        self.node.tasks().until(deadline, value).await.flatten()
    }

    /// Waits until a condition holds for the participant. Returns false at the deadline, or if the node has
    /// stopped.
    pub(super) async fn wait_for_participant(
        &self,
        deadline: Instant,
        holds: impl Fn(&Participant) -> bool,
    ) -> bool {
        let reached = self.participant.until(|participant| holds(participant).then_some(()));
        self.node.tasks().until(deadline, reached).await.is_some()
    }

    /// Reads this node's copy of the coordinator now, and passes it to the participant and the waiters.
    pub(super) async fn refresh(self: &Arc<Self>) {
        let this = Arc::clone(self);
        // An error is ignored, because the next tick repeats the read.
        let _ = self.handle.read_stale(move |coordinator| this.observe(coordinator)).await;
    }

    /// Passes the coordinator to the participant and to each waiter. Removes the waiters that have finished.
    fn observe(&self, coordinator: &Coordinator) {
        let member = self.node.member();
        self.participant.update(|participant| participant.observe(self.node.now(), member, coordinator));
        self.waiters.update(|waiters| waiters.retain_mut(|is_still_waiting| is_still_waiting(coordinator)));
    }

    pub(super) fn after(&self, span: Duration) -> Instant {
        self.node.now().after(span)
    }
}

/// Decodes a write, and asks the resource to prepare it.
async fn prepare<T: Resource>(resource: Arc<T>, tx: TxId, write: Bytes) -> Result<(), ResourceError> {
    let decoding_error =
        "it cannot decode the write: run the same release on all nodes, with one type of writes";
    let write = stamped::decode(&write).ok_or(decoding_error)?;
    resource.prepare(tx, &write).await
}

async fn end<T: Resource>(resource: Arc<T>, tx: TxId, decision: Decision) -> Result<(), ResourceError> {
    match decision {
        Decision::Commit => resource.commit(tx).await,
        Decision::Abort => resource.abort(tx).await,
    }
}
