//! One node as one value, without a thread, a socket, a clock or a call that blocks.
//!
//! ```text
//!  requests ------> Service <--> Cluster<Machine> <--> Network <--> bytes of connections
//!                      |               |                  |
//!                      |             Store                |
//!                      v               v                  v
//!  jobs:          application     log, snapshot        look-up
//! ```

mod control;
mod job;
mod outputs;
pub(crate) mod reason;
pub(crate) mod reply;
mod service;
mod setup;
mod snapshots;
mod stopping;
mod store;
mod write_batch;

pub use control::Control;
pub use job::{Done, Job, Queue, Resolver};
pub use reason::{StartError, StopReason};
pub use reply::{Caller, Reply};
pub use service::{Conditions, Driven, Event, Order, Service, Work};
pub use setup::Setup;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use quorate::cluster::{self, Cluster, DiskSpace, Fact, Reason, Refusal, Request, Status, Stop, Ticket};
use quorate::{DurableMachine, Input, Instant, Machine, NodeId, Rng, SnapshotResult, WallTime};
use tracing::warn;

use crate::limits::Limits;
use crate::monitoring::Metrics;
use crate::network::handshake::LocalNode;
use crate::network::{ClientConnections, ConnectionId, Network, NetworkAction, Sender};
use crate::storage::{Contents, Storage};
use job::{DoneKind, JobKind};
use outputs::Outputs;
use setup::restore;
use snapshots::{ChunkRead, Progress};
use stopping::Phase;
use store::{Store, Stored};

/// Time after which a step applies no further entry, so that heartbeats go out in between.
const APPLY_TIME: Duration = Duration::from_millis(2);
/// Entries that a step applies, if its clock stands still.
const MAX_APPLIED: usize = 8192;

/// A node without I/O: its machine, its connections, its storage and the [`Service`] for its callers. It
/// makes all decisions, and returns them as bytes and actions. A [`Driver`](crate::Driver) carries these out
/// on a runtime, which makes it a [`Node`](crate::Node).
///
/// Pass it all that has happened, and call [`step`](Self::step). Then write its [`unsent`](Self::unsent)
/// bytes, carry out the actions of [`poll`](Self::poll), and wait for news or its
/// [`deadline`](Self::deadline). If the node gets a new ID, it replaces its machine and its data by itself.
pub struct RawNode<S: Service> {
    machine: Cluster<S::Machine>,
    outputs: Outputs<S>,
    settings: cluster::Settings<S::Machine>,
    limits: Limits,
    resolver: Resolver,
    rng: Rng,
    now: Instant,
    phase: Phase,
    disk: Option<DiskSpace>,
}

/// Something to do for a [`RawNode`].
#[derive(Debug)]
#[must_use]
pub enum Action<J> {
    /// Open a TCP connection. Report a failure with [`RawNode::on_disconnected`].
    Connect(ConnectionId, SocketAddr),
    /// Close a connection. Its ID is not used again.
    Close(ConnectionId),
    /// Run a job where it may block, and pass its result to [`RawNode::on_done`].
    Run(Queue, J),
    /// Publish this view, in the place of the previous one.
    Show(Box<View>),
    /// The last action. The storage is closed, unless the reason says that it hangs.
    Stopped(StopReason),
}

/// The state of a node that its handles can read without a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct View {
    /// Its cluster: the members, the version and the problems.
    pub status: Status,
    /// The members that it can send to.
    pub connected: Vec<NodeId>,
    /// The latest measurement of its disk.
    pub disk: Option<DiskSpace>,
}

impl<S: Service> RawNode<S> {
    /// Restores a node from the `contents` that its `storage` has [loaded](Storage::load). `seed` must differ
    /// between starts.
    ///
    /// # Errors
    /// The machine cannot be restored, or cannot take part in its cluster.
    pub fn new(
        setup: Setup<S::Machine>,
        service: S,
        (storage, mut contents): (Box<dyn Storage>, Contents),
        seed: u64,
        now: Instant,
    ) -> Result<Self, StartError> {
        let Setup { settings, limits, security, resolver, metrics, application } = setup;
        let (local, mut rng) =
            (LocalNode::new(&settings.members, S::Machine::MEMBERSHIP, application), Rng::new(seed));
        if let Some(damage) = contents.damage.take_if(|_| local.has_fixed_peers()) {
            return Err(StartError::Storage(damage));
        }
        let machine = restore(&settings, contents, rng.next(), now).map_err(StartError::Restore)?;
        match machine.stop() {
            Some(Stop::Lost(loss)) => return Err(StartError::DataLost(*loss)),
            Some(Stop::Rejected(rejection)) => return Err(StartError::Rejected(rejection.clone())),
            Some(Stop::Restart(_)) | None => {}
        }
        let mut network = Network::new(local, limits, Arc::clone(&metrics), security, rng.next());
        network.max_clients = if service.serves_clients() { limits.clients } else { 0 };
        let outputs = Outputs::new(service, network, Store::new(storage, Arc::clone(&metrics), now), metrics);
        Ok(Self { machine, outputs, settings, limits, resolver, rng, now, phase: Phase::Running, disk: None })
    }

    /// Sets the time of the calls that follow, and the time of day. An earlier `now` has no effect. For lease
    /// reads, `now` has to be read after their requests and bytes were taken.
    pub fn set_time(&mut self, now: Instant, wall_time: WallTime) {
        self.outputs.service.set_wall_time(wall_time, &self.machine);
        self.now = self.now.max(now);
        self.outputs.network.set_time(self.now);
    }

    /// Takes a request. Pass no more than the [`capacity`](Self::capacity).
    pub fn request(&mut self, request: S::Request) {
        match self.phase.reason() {
            None => self.outputs.service.on_request(self.now, request, &mut self.machine),
            Some(reason) => S::refuse(request, &reason),
        }
    }

    /// Takes a request that is not for the service.
    pub fn control(&mut self, control: Control<S::Machine>) {
        match control {
            _ if !self.phase.has_machine() => {}
            Control::Inspect(inspect) => inspect(self.machine.machine()),
            Control::FreeStorage => self.machine.free_storage(self.now),
            Control::Operate(operation, reply) => self.ask(Request::Operation(operation), Some(reply)),
            Control::Transfer(to) => self.ask(Request::Transfer(to), None),
            Control::HandOver(reply) => self.ask(Request::HandOver, Some(reply)),
            Control::Report(fact) => self.ask(Request::Fact(fact), None),
            Control::Cut(peer, is_cut) => self.outputs.network.set_cut(self.address_id(peer), is_cut),
            Control::Shutdown => self.shut_down(),
            Control::Kill => self.stop(StopReason::Killed),
        }
    }

    /// Passes a request to the cluster.
    fn ask(
        &mut self,
        request: Request<<S::Machine as Machine>::Request>,
        reply: Option<Reply<Result<(), Reason>>>,
    ) {
        let is_hand_over = matches!(request, Request::HandOver);
        let ticket = match request {
            // The last node of a cluster to stop has nobody to wait for.
            Request::HandOver if !self.has_peer() => Ok(Ticket::Done),
            request => self.machine.request(self.now, request),
        };
        let result = match ticket {
            Ok(Ticket::Done) => Ok(()),
            Ok(ticket) => return self.outputs.await_completion(ticket, reply),
            Err(Refusal::Cluster(refusal)) if is_hand_over && refusal.reason == Reason::Busy => {
                return self.outputs.await_completion(Ticket::HandOver, reply);
            }
            Err(Refusal::Cluster(refusal)) => Err(refusal.reason),
            Err(Refusal::Machine(_)) => unreachable!("the request was for the cluster"),
        };
        reply.map(|reply| reply.answer(result));
    }

    /// Takes a connection from the listener. Call it only while the node [`can_accept`](Self::can_accept).
    pub fn on_accepted(&mut self, from: SocketAddr) -> ConnectionId {
        self.outputs.network.on_accepted(from)
    }

    /// Takes bytes of a connection. Call it only while the node [`can_receive`](Self::can_receive).
    pub fn on_received(&mut self, connection: ConnectionId, bytes: &[u8]) {
        let Self { machine, outputs: Outputs { service, network, .. }, now, .. } = self;
        network.on_received(connection, bytes, &mut |sender, bytes| {
            let from = match sender {
                Sender::Peer(from) => from,
                Sender::Client(id) => return service.on_client(*now, id, bytes),
            };
            let decoded = Cluster::<S::Machine>::decode_message(bytes);
            let message = decoded.inspect_err(|_| machine.handle_undecodable(*now, from, bytes))?;
            machine.handle(*now, Input::Message { from, message });
            Ok(())
        });
    }

    /// The socket has taken this many of the [`unsent`](Self::unsent) bytes.
    pub fn on_sent(&mut self, connection: ConnectionId, bytes: usize) {
        self.outputs.network.on_sent(connection, bytes);
    }

    /// A connection has failed or ended. [`Action::Close`] follows.
    pub fn on_disconnected(&mut self, connection: ConnectionId, error: io::Error) {
        self.outputs.network.on_error(connection, &error.into());
    }

    /// Takes the result of a job.
    pub fn on_done(&mut self, Done(done): Done<S>) {
        let Self { outputs: Outputs { service, network, store, .. }, now, .. } = self;
        let handled = match done {
            DoneKind::Log(done) => match store.on_done(*now, done) {
                Ok(stored) => self.on_stored(stored),
                Err(error) if error.is_damaged() && !network.local.has_fixed_peers() => {
                    warn!(code = "Q401", "this node has lost data: {error}");
                    self.control(Control::Report(Fact::Damage));
                    Ok(())
                }
                Err(error) => Err(StopReason::Storage(error)),
            },
            DoneKind::Snapshot(done) => match store.snapshots.on_done(*now, done) {
                Ok(Some(Progress::Task(task))) => {
                    store.add(task);
                    Ok(())
                }
                Ok(Some(Progress::Written(snapshot))) => self.on_snapshot(SnapshotResult::Written(snapshot)),
                other => other.map(drop),
            },
            DoneKind::LookUp(peer, found) => {
                network.on_looked_up(peer, found);
                Ok(())
            }
            DoneKind::Application(done) => service.on_done(*now, done),
            DoneKind::Panicked(queue, reason) => {
                match queue {
                    Queue::Log => store.on_job_panicked(),
                    Queue::Snapshot => store.snapshots.on_job_panicked(),
                    Queue::Application | Queue::LookUp => {}
                }
                Err(reason)
            }
        };
        handled.unwrap_or_else(|reason| self.stop(reason));
    }

    fn on_stored(&mut self, stored: Stored) -> Result<(), StopReason> {
        let Self { machine, outputs: Outputs { service, store, .. }, now, .. } = self;
        match stored {
            _ if !self.phase.has_machine() => {}
            Stored::Written { receipts, checkpoint_candidates: candidates, .. } => {
                receipts.into_iter().for_each(|receipt| machine.handle(*now, Input::Saved(receipt)));
                candidates.into_iter().for_each(|group| machine.checkpoint_group(*now, group));
            }
            Stored::Read(read @ ChunkRead { to, snapshot, offset, len }, bytes) => {
                let bytes = bytes.filter(|bytes| bytes.len() == len);
                store.snapshots.end_read(read, bytes.is_some());
                if let Some(bytes) = &bytes {
                    self.on_snapshot(SnapshotResult::Read { to, snapshot, offset, bytes })?;
                }
            }
            Stored::Loaded(snapshot, loaded) => {
                store.snapshots.end_read(ChunkRead::load(snapshot), loaded.is_some());
                if let Some((bytes, body)) = loaded {
                    body.into_iter().for_each(|body| service.on_body(body));
                    self.on_snapshot(SnapshotResult::Loaded { snapshot, bytes: &bytes })?;
                }
            }
            Stored::Entries { group, first, records } => {
                store.snapshots.end_read(ChunkRead::entries(group, first), !records.is_empty());
                records
                    .iter()
                    .try_for_each(|record| self.on_snapshot(SnapshotResult::Entries { group, record }))?;
            }
            Stored::Begun(begun) => store.snapshots.on_begun(*now, begun)?,
            Stored::Measured(Some(mut space)) => {
                service.on_disk_space(machine, &mut space);
                store.on_assessed(*now, &space);
                self.outputs.has_changed |= self.disk.replace(space) != Some(space);
                self.ask(Request::Fact(Fact::DiskSpace(space)), None);
            }
            Stored::Reloaded(contents) => {
                *machine =
                    restore(&self.settings, *contents, self.rng.next(), *now).map_err(StopReason::Restore)?;
            }
            Stored::Measured(None) | Stored::Postponed(_) | Stored::Nothing => {}
        }
        Ok(())
    }

    fn on_snapshot(&mut self, result: SnapshotResult<'_>) -> Result<(), StopReason> {
        self.machine.handle_snapshot_result(self.now, result).map_err(StopReason::Restore)
    }

    /// Processes all inputs since the last step, so that these share one sync and one message to each peer.
    /// Returns true if another step is due, after a look at the inputs.
    ///
    /// `read_clock` tells how long the machine has applied entries.
    pub fn step(&mut self, read_clock: impl Fn() -> Instant) -> bool {
        self.outputs.store.on_wake(self.now);
        let mut has_more = false;
        if self.phase.has_machine() {
            self.outputs.network.on_wake();
            self.outputs.service.before_poll(self.now, &mut self.machine);
            if self.machine.deadline().is_some_and(|deadline| deadline <= self.now) {
                self.machine.handle(self.now, Input::Wake);
            }
            match self.drain(read_clock) {
                Ok(is_left) => has_more = is_left,
                Err(reason) => self.stop(reason),
            }
        }
        if self.phase.has_machine() {
            let Outputs { service, network, store, .. } = &mut self.outputs;
            service.after_poll(&self.machine, Conditions { network, store });
            service.write_to_clients(ClientConnections(network));
            has_more |= service.deadline().is_some_and(|deadline| deadline <= self.now);
        }
        self.stop_if_drained();
        has_more | self.outputs.network.end_step()
    }

    /// Carries out the outputs of the machine. Returns true if it has more entries to apply.
    fn drain(&mut self, read_clock: impl Fn() -> Instant) -> Result<bool, StopReason> {
        let until = self.now.after(APPLY_TIME);
        for turn in 0..MAX_APPLIED {
            while let Some(output) = self.machine.poll() {
                self.outputs.carry_out(output)?;
            }
            if let Some(group) = self.outputs.store.snapshots.poll_abandoned(self.now) {
                self.on_snapshot(SnapshotResult::Abandoned(group))?;
            // Rule node.apply.room: The machine does not get further ahead of a slow application.
            } else if !self.outputs.service.has_room() || !self.machine.pace() {
                return Ok(false);
            // Rule node.apply.pace: A slow machine does not hold back the messages of its node.
            } else if turn > 0 && !S::HAS_STATE && read_clock() >= until {
                break;
            }
        }
        Ok(true)
    }

    /// The next action. Call it until it has none.
    pub fn poll(&mut self) -> Option<Action<Job<S>>> {
        let Outputs { service, network, store, has_changed, .. } = &mut self.outputs;
        let run = |job| Some(Job(job)).map(|job| Action::Run(job.queue(), job));
        match network.poll() {
            Some(NetworkAction::Connect(id, address)) => return Some(Action::Connect(id, address)),
            Some(NetworkAction::Close(id)) => return Some(Action::Close(id)),
            Some(NetworkAction::LookUp(peer, name)) => {
                return run(JobKind::LookUp(peer, name, Arc::clone(&self.resolver)));
            }
            None => {}
        }
        while let Some(order) = service.poll() {
            match order {
                Order::Run(job) => return run(JobKind::Application(job)),
                Order::Body(body) => {
                    store.snapshots.on_body(self.now, body).into_iter().for_each(|task| store.add(task))
                }
            }
        }
        if let Some(job) =
            store.poll().map(JobKind::Log).or_else(|| store.snapshots.poll().map(JobKind::Snapshot))
        {
            return run(job);
        }
        if std::mem::take(has_changed) | std::mem::take(&mut network.has_changed) {
            return Some(Action::Show(Box::new(self.view())));
        }
        self.poll_stopped().map(Action::Stopped)
    }

    /// The bytes to write to a connection.
    pub fn unsent(&mut self, connection: ConnectionId) -> &[u8] {
        self.outputs.network.unsent(connection)
    }

    /// The time of the next step, if no input comes before.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let Outputs { service, network, store, .. } = &self.outputs;
        let running = || [self.machine.deadline(), service.deadline(), network.deadline()];
        let running = self.phase.has_machine().then(running).unwrap_or_default();
        running.into_iter().chain([store.deadline(), self.phase_deadline()]).flatten().min()
    }

    /// The number of requests that the node can take.
    #[must_use]
    pub fn capacity(&self) -> usize {
        match self.phase {
            Phase::Running if self.is_congested() && !S::HAS_STATE => 0,
            Phase::Running => self.outputs.service.capacity(&self.limits),
            Phase::Draining { .. } | Phase::Closing { .. } | Phase::Stopped(_) => usize::MAX,
        }
    }

    /// Returns false while new connections have to wait in the queue of the listener.
    #[must_use]
    pub fn can_accept(&self) -> bool {
        self.phase.has_machine() && self.outputs.network.accepts_at().is_none()
    }

    /// Returns false while the bytes of a connection have to wait, because the storage is behind, or other
    /// clients have their turn.
    #[must_use]
    pub fn can_receive(&self, connection: ConnectionId) -> bool {
        let network = &self.outputs.network;
        (!self.is_congested() || !network.is_receiving(connection)) && network.admits_bytes(connection)
    }

    /// The present view. [`Action::Show`] reports its changes.
    #[must_use]
    pub fn view(&self) -> View {
        let has_ended = self.machine.machine().is_none() && self.machine.status().member.is_some();
        let status = if has_ended { Status::default() } else { self.machine.status().clone() };
        let id_of = |address_id| {
            let listed =
                status.nodes.iter().rfind(|node| cluster::address_id(&node.row.node.address) == address_id);
            listed.map_or(address_id, |node| node.row.id)
        };
        View {
            connected: self.outputs.network.connected_peers().map(id_of).collect(),
            disk: self.disk,
            status,
        }
    }

    /// A name for logs: the ID of the node if that is fixed, or else its address.
    #[must_use]
    pub fn name(&self) -> String {
        self.outputs.network.local.name()
    }

    /// The counters of [`Setup::metrics`], which any thread can read.
    #[must_use]
    pub const fn metrics(&self) -> &Arc<Metrics> {
        &self.outputs.metrics
    }

    fn is_congested(&self) -> bool {
        self.outputs.store.queued_bytes() >= self.limits.storage_bytes
    }

    fn has_peer(&self) -> bool {
        self.outputs.network.connected_peers().next().is_some()
    }

    /// A node with fixed members lists none, and its address IDs are the IDs.
    fn address_id(&self, peer: NodeId) -> NodeId {
        let listed = self.machine.status().nodes.iter().find(|node| node.row.id == peer);
        listed.map_or(peer, |node| cluster::address_id(&node.row.node.address))
    }
}

impl<S: Service> fmt::Debug for RawNode<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RawNode({}, {:?})", self.name(), self.phase)
    }
}
