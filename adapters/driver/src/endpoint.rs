//! A node as one value, for any runtime and any transport.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;
use quorate::NodeId;
use quorate::cluster::Status;
use quorate::codec::{self, Malformed};

use crate::frames::{FrameBatch, complete_frame_bytes, split_frame};
use crate::storage_thread::{self, Completion, MAX_COMPLETIONS};
use crate::sync::{Mutex, lock};
use crate::{
    Clock, Control, Dial, Drained, Driven, Engine, Flush, Host, Inputs, Lane, Link, LocalNode, OpenStorage,
    QueuedRequest, Receiver, ReplySink, RequestError, RequestResult, Setup, StartError, StopReason, mailbox,
    oneshot,
};

/// A node without sockets and timers: packets go in, packets come out, and it has a deadline. Only its
/// storage works on a thread of its own.
///
/// The transport carries whole packets to an address. It may lose, repeat and reorder them. The node believes
/// the sender that a packet names, so the transport has to keep strangers out. `examples/smol.rs` runs a
/// replica on smol.
///
/// ```
/// use quorate::replicated::{Outcome, Request, Settings};
/// use quorate::{ClusterId, NodeId, Replicated, cluster, lock_service, space::Heap};
/// use quorate_driver::{Endpoint, MemoryDisk, Setup};
/// use std::task::{Context, Waker};
///
/// let id = NodeId::new(1);
/// let settings = cluster::Settings::fixed(ClusterId::new(1), id, [].into(), Settings::new(id, &[id]));
/// let setup = Setup::<Replicated<lock_service::LockTable, Heap>>::new(settings);
/// let mut node = Endpoint::start(setup, Box::new(|| Ok(Box::new(MemoryDisk::default().open()))))?;
///
/// let (reply, outcome) = std::sync::mpsc::channel();
/// node.request(Request::Query(lock_service::Query::Totals), move |result| _ = reply.send(result));
/// let outcome = loop {
///     // A runtime would sleep until the waker, a packet or the deadline wakes it.
///     assert!(node.poll_transmit(&mut Context::from_waker(Waker::noop())).is_pending(), "it has no peers");
///     if let Ok(result) = outcome.try_recv() {
///         break result?;
///     }
/// };
/// assert!(matches!(outcome, Outcome::Queried(_)));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Endpoint<M: Driven> {
    state: Result<Running<M>, StopReason>,
    local: Arc<LocalNode>,
    clock: Clock,
    status: Arc<Mutex<Status>>,
    waker: Arc<AtomicWaker>,
}

struct Running<M: Driven> {
    engine: Engine<M, Reply<M>, Routes>,
    inputs: Inputs<M, Reply<M>, Received>,
    completions: Receiver<Completion>,
    links: Routes,
    /// The packets of the last step.
    outgoing: VecDeque<Packet>,
    storage: JoinHandle<()>,
}

/// Bytes for another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// The address of that node.
    pub to: String,
    /// Heartbeats and votes, which should not wait behind other packets.
    pub is_urgent: bool,
    /// At most [`Limits::outgoing_bytes`](crate::Limits::outgoing_bytes) and one frame.
    pub bytes: Vec<u8>,
}

impl<M: Driven> Endpoint<M> {
    /// Restores the node from its storage. Blocks meanwhile.
    ///
    /// # Errors
    /// Storage cannot be opened, or the machine cannot be restored from it.
    pub fn start(setup: Setup<M>, open: OpenStorage) -> Result<Self, StartError> {
        let (local, waker) = (Arc::new(setup.local_node()), Arc::new(AtomicWaker::new()));
        let ((completed, completions), (restored, machine)) =
            (mailbox(MAX_COMPLETIONS, Arc::default()), oneshot());
        let (woken, clock) = (Arc::clone(&waker), Clock::start());
        let wake = move || woken.wake();
        let host = Host { wake: Box::new(wake.clone()), now: Box::new(move || clock.now()) };
        let deliver = move |completion| {
            // Fails if the node is stopping, and needs no result.
            let _ = completed.send(completion);
            wake();
        };
        let (name, metrics) = (format!("quorate-log-{}", local.name()), Arc::clone(&local.metrics));
        let restored = |machine| drop(restored.send(machine));
        let (queue, storage) =
            storage_thread::start(name, metrics, deliver, open, setup.restorer(), restored, ())?;
        let machine = machine.wait().unwrap_or(Err(StartError::RestorePanicked))?;

        let (links, status) =
            (Routes(Arc::clone(&local), Arc::default()), Arc::new(Mutex::new(machine.status().clone())));
        let (peers, published) = ((links.clone(), Arc::default()), Arc::clone(&status));
        let on_status = move |status: &Status| lock(&published).clone_from(status);
        let engine = Engine::new((machine, queue), setup, Arc::clone(&local), peers, host, on_status);
        let running = Running {
            engine,
            inputs: Inputs::default(),
            completions,
            links,
            outgoing: VecDeque::new(),
            storage,
        };
        Ok(Self { state: Ok(running), local, clock, status, waker })
    }

    /// Takes a packet of another node. Drops and counts it if it is malformed, or too many are waiting.
    pub fn receive(&mut self, packet: Vec<u8>) {
        let (Ok(running), LocalNode { limits, metrics, address_id, .. }) = (&mut self.state, &*self.local)
        else {
            return;
        };
        metrics.bytes_in.add(packet.len());
        let is_whole = complete_frame_bytes(&packet, limits.frame_bytes) == Ok(packet.len());
        let Some((first, _)) = split_frame(&packet).filter(|_| is_whole) else {
            return metrics.malformed_length.add(1);
        };
        let header = self.local.frame_header(*address_id);
        match codec::decode_frame(first, header.cluster, header.to) {
            Ok(_) if running.inputs.frames.len() >= running.engine.budget().frames => {
                metrics.dropped_full.add(1)
            }
            Ok((from, _)) => running.inputs.frames.push(Received { from, frames: packet }),
            Err(malformed) => metrics.count_malformed(malformed),
        }
        self.waker.wake();
    }

    /// Takes a request for the machine. `reply` gets its result.
    pub fn request(&mut self, request: M::Request, reply: impl FnOnce(RequestResult<M>) + Send + 'static) {
        match &mut self.state {
            Ok(running) if running.inputs.requests.len() < running.engine.budget().requests => {
                running.inputs.requests.push(QueuedRequest { request, reply: Reply(Some(Box::new(reply))) });
            }
            Ok(_) => reply(Err(RequestError::Full(request))),
            Err(reason) => reply(Err(RequestError::NotTaken { request, reason: reason.clone() })),
        }
        self.waker.wake();
    }

    /// Takes a request for the driver or the cluster, such as [`Control::Shutdown`].
    pub fn control(&mut self, control: Control<M>) {
        if let Ok(running) = &mut self.state {
            running.inputs.control.push(control);
        }
        self.waker.wake();
    }

    /// Runs the node until it has a packet to send. Returns `None` instead if its
    /// [`deadline`](Self::deadline) has become earlier. Call it again at that time. The future may be dropped
    /// at any time.
    ///
    /// # Errors
    /// The node has stopped, and its storage is closed.
    pub async fn transmit(&mut self) -> Result<Option<Packet>, StopReason> {
        let deadline = self.deadline();
        poll_fn(|context| match self.poll_transmit(context) {
            Poll::Pending if self.deadline() < deadline => Poll::Ready(Ok(None)),
            polled => polled.map_ok(Some),
        })
        .await
    }

    /// Runs the node, and returns its next packet. Otherwise the waker is woken when it has work before its
    /// deadline.
    pub fn poll_transmit(&mut self, context: &mut Context<'_>) -> Poll<Result<Packet, StopReason>> {
        self.waker.register(context.waker());
        let running = self.state.as_mut().map_err(|reason| reason.clone())?;
        if running.outgoing.is_empty() {
            match running.step(self.clock.now()) {
                Ok(Drained::Fully) => {}
                Ok(Drained::Partially) => context.waker().wake_by_ref(),
                Err(reason) => {
                    std::mem::replace(&mut self.state, Err(reason.clone()))
                        .into_iter()
                        .for_each(|old| old.stop(&reason));
                    return Poll::Ready(Err(reason));
                }
            }
        }
        running.outgoing.pop_front().map_or(Poll::Pending, |packet| Poll::Ready(Ok(packet)))
    }

    /// The time at which the node has work without a packet or a wake-up. Each run of the node may change it.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        let deadline =
            self.state.as_ref().ok().and_then(|running| self.clock.timer(running.engine.deadline()?));
        deadline.unwrap_or_else(|| Instant::now() + Duration::from_secs(3600))
    }

    /// The cluster as this node sees it.
    #[must_use]
    pub fn status(&self) -> Status {
        lock(&self.status).clone()
    }
}

impl<M: Driven> Running<M> {
    fn step(&mut self, now: quorate::Instant) -> Result<Drained, StopReason> {
        self.completions.recv_many(&mut self.inputs.completions, MAX_COMPLETIONS);
        let drained = self.engine.step(now, &mut self.inputs)?;
        if self.completions.is_disconnected() {
            return Err(StopReason::Panicked("the storage thread panicked".into()));
        }
        let Routes(local, links) = &self.links;
        for (to, link) in lock(links).values() {
            for (lane, is_urgent) in [(Lane::Urgent, true), (Lane::Data, false)] {
                let mut bytes = Vec::new();
                if link.take_frames(lane, &mut bytes, &local.metrics) {
                    self.outgoing.push_back(Packet { to: to.clone(), is_urgent, bytes });
                }
            }
        }
        Ok(drained)
    }

    fn stop(self, reason: &StopReason) {
        self.engine.stop(reason, self.inputs.requests);
        drop(self.completions);
        // A panic also ends a thread.
        let _ = self.storage.join();
    }
}

impl<M: Driven> fmt::Debug for Endpoint<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Endpoint({})", self.local.name())
    }
}

type Callback<M> = Box<dyn FnOnce(RequestResult<M>) + Send>;

/// Calls its function exactly once.
struct Reply<M: Driven>(Option<Callback<M>>);

impl<M: Driven> ReplySink<M> for Reply<M> {
    fn is_abandoned(&self) -> bool {
        false
    }

    fn send(mut self, result: RequestResult<M>) -> bool {
        self.0.take().map(|reply| reply(result)).is_some()
    }
}

impl<M: Driven> Drop for Reply<M> {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(|reply| reply(Err(RequestError::Stopped(StopReason::Killed))));
    }
}

struct Received {
    from: NodeId,
    frames: Vec<u8>,
}

impl FrameBatch for Received {
    fn from(&self) -> NodeId {
        self.from
    }

    fn frames(&self) -> &[u8] {
        &self.frames
    }

    fn reject(&self, _: Malformed) {}
}

type Links = BTreeMap<NodeId, (String, Arc<Link<Collected>>)>;

/// The links of the node, with their addresses.
#[derive(Clone)]
struct Routes(Arc<LocalNode>, Arc<Mutex<Links>>);

impl Dial for Routes {
    type Flush = Collected;

    fn dial(&mut self, peer: NodeId, address: &str) -> Arc<Link<Collected>> {
        let link = Arc::new(Link::new(&self.0, peer, address, Collected));
        link.set_connected(true);
        lock(&self.1).insert(peer, (address.to_owned(), Arc::clone(&link)));
        link
    }

    fn hang_up(&mut self, peer: NodeId) {
        lock(&self.1).remove(&peer);
    }
}

/// The frames of a link are collected after each step.
struct Collected;

impl Flush for Collected {
    fn flush(&self, _: &Link<Self>) {}
}
