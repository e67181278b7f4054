//! The service for any machine: it passes requests on unchanged, and returns their outcomes.

mod error;

pub use error::{RequestError, RequestResult};

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_channel::oneshot;
use futures_util::FutureExt;
use quorate::cluster::{self, Cluster, Config, Configure, Reason, Refusal, Request, Settings, Ticket};
use quorate::{ClusterId, Instant, Machine, NodeId};

use crate::event_loop::handle::reply;
use crate::event_loop::{Builder, Handle, Node, Runtime};
use crate::limits::Limits;
use crate::monitoring::Metrics;
use crate::node::{Driven, Event, Reply, Service, Setup, StopReason};

/// Receives the events of a machine that are neither outcomes nor requests for snapshots.
type Observer<M> = Box<dyn FnMut(<M as Machine>::Event<'_>) + Send>;

/// The service that passes requests to the machine `M` unchanged.
#[derive(derive_more::Debug)]
#[debug("Bare({} pending)", self.pending.len())]
pub struct Bare<M: Driven> {
    /// The callers of the requests in flight. Bounded by `Limits::in_flight_requests`.
    pending: HashMap<M::Ticket, Reply<RequestResult<M>>>,
    observer: Observer<M>,
    metrics: Arc<Metrics>,
}

impl<M: Driven> Bare<M> {
    pub(crate) fn new(metrics: Arc<Metrics>) -> Self {
        Self { pending: HashMap::new(), observer: Box::new(|_| {}), metrics }
    }
}

impl<M: Driven> Service for Bare<M> {
    type Machine = M;
    type Request = (M::Request, Reply<RequestResult<M>>);
    type Job = Infallible;

    fn capacity(&self, limits: &Limits) -> usize {
        limits.in_flight_requests.saturating_sub(self.pending.len())
    }

    fn on_request(&mut self, now: Instant, (request, reply): Self::Request, machine: &mut Cluster<M>) {
        if !reply.is_waiting() {
            self.metrics.abandoned.add(1);
            return;
        }

        self.metrics.requests.add(1);
        if let Some(cause) = machine.status().lost_directory() {
            self.metrics.refused.add(1);
            reply.answer(Err(RequestError::LostDirectory { request, cause: cause.into() }));
            return;
        }

        // A request without an immediate outcome is answered later, by `on_event`.
        let result = match machine.request(now, Request::Machine(request)) {
            Ok(Ticket::Machine(ticket)) => match M::immediate_outcome(&ticket) {
                Some(outcome) => Ok(outcome),
                None => {
                    let previous_reply = self.pending.insert(ticket, reply);
                    assert!(
                        previous_reply.is_none(),
                        "the machine gave {ticket:?} to two requests in flight"
                    );
                    return;
                }
            },
            Err(Refusal::Machine(refusal)) => Err(RequestError::Refused(refusal)),
            Err(Refusal::Cluster(quorate::Refusal { request: Request::Machine(request), reason })) => {
                match reason {
                    Reason::Version(version) => Err(RequestError::Version { request, version }),
                    _ => Err(RequestError::NotTaken { request, reason: StopReason::NotMember }),
                }
            }
            Ok(_) | Err(Refusal::Cluster(_)) => unreachable!("the request was for the machine"),
        };

        if result.is_ok() {
            self.metrics.outcomes.add(1);
        } else {
            self.metrics.refused.add(1);
        }
        reply.answer(result);
    }

    fn refuse((request, reply): Self::Request, reason: &StopReason) {
        reply.answer(Err(RequestError::NotTaken { request, reason: reason.clone() }));
    }

    fn on_event(&mut self, event: Event<'_, M>) {
        let cluster::Event::Machine(event) = event else { return };
        match M::outcome(event) {
            Ok((ticket, outcome)) => {
                self.metrics.outcomes.add(1);
                let is_delivered = match self.pending.remove(&ticket) {
                    Some(reply) => reply.answer(Ok(outcome)),
                    None => false,
                };
                if !is_delivered {
                    self.metrics.unclaimed.add(1);
                }
            }
            Err(event) => (self.observer)(event),
        }
    }

    fn on_stop(&mut self, reason: &StopReason, _: bool) {
        for (_, reply) in self.pending.drain() {
            reply.answer(Err(RequestError::Stopped(reason.clone())));
        }
    }

    fn is_idle(&self) -> bool {
        self.pending.values().all(|reply| !reply.is_waiting())
    }
}

impl<M: Driven, R: Runtime> Node<Bare<M>, R> {
    /// Configures a node with a fixed ID, and with the `settings` of its machine. The machine's
    /// [`Membership`](quorate::Membership) decides which peers the node accepts, and what happens if the node
    /// loses its data.
    pub fn builder(cluster: ClusterId, id: NodeId, settings: M::Settings) -> Builder<Bare<M>, R> {
        Builder::new(Settings::fixed(cluster, id, [].into(), settings))
    }

    /// Configures a node of a cluster that manages its members. The node joins a cluster
    /// according to `config`. A node that loses its data receives a new ID, and a copy of the data from its
    /// peers. The ID and the voters in `settings` are ignored. The node starts at once, and refuses requests
    /// until it has [joined](Handle::joined).
    pub fn managed(config: Config, settings: M::Settings) -> Builder<Bare<M>, R>
    where
        M::Settings: Configure,
    {
        Builder::new(Settings::managed(config, settings))
    }
}

impl<M: Driven, R: Runtime> Builder<Bare<M>, R> {
    /// Configures a node from the complete settings of its cluster. [`Node::builder`] and [`Node::managed`]
    /// are shortcuts for the usual settings.
    pub fn new(settings: Settings<M>) -> Self {
        let setup = Setup::new(settings);
        let service = Bare::new(Arc::clone(&setup.metrics));
        Self::with_service(setup, service)
    }

    /// Sets a callback for events other than outcomes. The callback blocks the node, so it must return
    /// quickly.
    pub fn observe(mut self, observer: impl FnMut(M::Event<'_>) + Send + 'static) -> Self {
        self.service.observer = Box::new(observer);
        self
    }
}

impl<M: Driven> Handle<Bare<M>> {
    /// Sends a request and waits for its outcome. Also waits while the inbox of the node is full.
    ///
    /// The future may be dropped at any time. If the machine has not received the request by then, the
    /// request has no effect. If the machine has received it, the request continues, and its outcome is
    /// discarded.
    ///
    /// # Errors
    /// The machine refused the request, or the node stopped.
    pub async fn request(&self, request: M::Request) -> RequestResult<M> {
        self.submit(request).await?.await
    }

    /// Sends a request without waiting for its outcome, so that many can be in flight. Waits while the inbox
    /// is full. The machine handles the requests of a task in the order of these calls.
    ///
    /// # Errors
    /// The node stopped. Returns the request.
    pub async fn submit(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        let (reply, outcome) = reply();
        match self.0.inbox.request((request, reply)).await {
            Ok(()) => Ok(PendingOutcome(outcome)),
            Err((request, _)) => Err(RequestError::NotTaken { request, reason: self.stopped().await }),
        }
    }

    /// Sends a request without waiting at all.
    ///
    /// # Errors
    /// The inbox is full, or the node stopped. Returns the request.
    pub fn try_request(&self, request: M::Request) -> Result<PendingOutcome<M>, RequestError<M>> {
        let (reply, outcome) = reply();
        match self.0.inbox.try_request((request, reply)) {
            Ok(()) => Ok(PendingOutcome(outcome)),
            Err((request, _)) if !self.0.inbox.is_closed() => Err(RequestError::Full(request)),
            Err((request, _)) => {
                let reason = self.stop_reason().unwrap_or(StopReason::Killed);
                Err(RequestError::NotTaken { request, reason })
            }
        }
    }
}

/// The future of the outcome of a request in flight.
///
/// If the future is dropped before the machine has received the request, the request has no effect. If the
/// future is dropped later, the request continues.
#[derive(derive_more::Debug)]
#[debug("PendingOutcome")]
#[must_use = "dropping it discards the outcome, and may cancel the request"]
pub struct PendingOutcome<M: Driven>(oneshot::Receiver<RequestResult<M>>);

impl<M: Driven> Future for PendingOutcome<M> {
    type Output = RequestResult<M>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = match ready!(self.0.poll_unpin(context)) {
            Ok(result) => result,
            // The node answers every request, so only a panic drops a reply.
            Err(oneshot::Canceled) => {
                let reason = StopReason::Panicked("the machine has panicked in this request".into());
                Err(RequestError::Stopped(reason))
            }
        };
        Poll::Ready(result)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use quorate::space::Heap;
    use quorate::{EntryMeta, Replicated, State, WallTime, replicated};

    use super::*;
    use crate::node::{Action, RawNode, Work};
    use crate::storage::{MemoryDisk, Storage};

    thread_local! {
        static NOW: Cell<Instant> = Cell::default();
    }

    /// Each command takes a millisecond.
    #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
    struct Slow;

    impl State for Slow {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, (): &()) {
            NOW.set(NOW.get().after(Duration::from_millis(1)));
        }
    }

    /// Returns the milliseconds that the step has taken.
    fn step(node: &mut RawNode<Bare<Replicated<Slow, Heap>>>) -> u128 {
        let start = NOW.get().after(Duration::from_millis(10));
        NOW.set(start);
        node.set_time(start, WallTime::default());
        node.step(|| NOW.get());
        while let Some(action) = node.poll() {
            if let Action::Run(_, job) = action {
                node.on_done(job.run());
            }
        }
        NOW.get().since(start).as_millis()
    }

    #[test]
    fn step_ends_after_two_milliseconds_of_commands() {
        let id = NodeId::new(1);
        let peers = [(id, "a:1".into())].into();
        let machine = replicated::Settings::new(id, &[id]);
        let setup = Setup::new(Settings::fixed(ClusterId::new(1), id, peers, machine));
        let service = Bare::new(Arc::default());
        let mut storage = MemoryDisk::default().open();
        let contents = storage.load().expect("it is empty");
        let mut node =
            RawNode::new(setup, service, (Box::new(storage), contents), 1, NOW.get()).expect("it is new");
        for _ in 0..100 {
            step(&mut node);
        }

        let (replies, _outcomes): (Vec<_>, Vec<_>) = (0..10).map(|_| reply()).unzip();
        for reply in replies {
            node.request((replicated::Request::Command(()), reply));
        }

        let busy_steps: Vec<_> = (0..100).map(|_| step(&mut node)).filter(|millis| *millis > 0).collect();
        assert_eq!(busy_steps, [2; 5]);
    }
}
