//! A whole node as one value. It has no thread, socket or clock, and none of its methods blocks.
//!
//! ```text
//!  requests ------> Service <--> Cluster<Machine> <--> Network <--> bytes of connections
//!                      |               |                  |
//!                      |             Store                |
//!                      v               v                  v
//!  jobs:     application, check   log, snapshot        look-up
//! ```

mod control;
mod job;
mod outputs;
pub(crate) mod reason;
pub(crate) mod reply;
mod service;
mod setup;
mod short_writes;
mod shrinking;
mod snapshots;
mod stopping;
mod store;
mod write_batch;

pub use control::Control;
pub use job::{Done, Job, Queue, Resolver};
pub use reason::{StartError, StopReason};
pub use reply::{Caller, Reply};
pub use service::{Conditions, Driven, Event, ExternalState, Order, Service, Work};
pub use setup::Setup;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{io, mem};

use quorate::cluster::{self, Cluster, DiskSpace, Fact, Reason, Refusal, Request, Status, Stop, Ticket};
use quorate::codec::Malformed;
use quorate::{
    DurableMachine, HostedMachine, Input, Instant, Machine, NodeId, Rng, SnapshotResult, WallTime,
};

use crate::limits::Limits;
use crate::monitoring::Metrics;
use crate::network::clients::Places;
use crate::network::handshake::LocalNode;
use crate::network::operators::Operators;
use crate::network::{ClientConnections, ConnectionId, Network, NetworkAction, Sender};
use crate::problem::{Kind, incident};
use crate::storage::{Contents, Storage};
use job::{DoneKind, JobKind};
use outputs::Outputs;
use setup::restore;
use shrinking::Shrinking;
use snapshots::{ChunkRead, Progress, SnapshotDone};
use stopping::Phase;
use store::{LogDone, Store, Stored};

/// Time after which a step applies no further entry, so that heartbeats go out in between.
const APPLY_TIME: Duration = Duration::from_millis(2);
/// Maximum number of entries that one step applies. Unlike `APPLY_TIME`, this limit works even if the clock
/// stands still.
const MAX_APPLIED: usize = 8192;

/// A node without I/O: a machine with its connections, its storage and the [`Service`] for its callers. The
/// node makes all decisions, and returns them as bytes and actions. An [`EventLoop`](crate::EventLoop)
/// carries these out on a runtime, and the result is a [`Node`](crate::Node).
///
/// Pass in all inputs that have arrived, and call [`step`](Self::step). Then write the
/// [`unsent`](Self::unsent) bytes, carry out the actions of [`poll`](Self::poll), and wait for the next input
/// or the [`deadline`](Self::deadline). When the cluster assigns a new ID to the node, the node replaces its
/// machine and its data without help from the event loop.
#[derive(derive_more::Debug)]
#[debug("RawNode({}, {:?})", self.name(), self.phase)]
pub struct RawNode<S: Service> {
    machine: Cluster<S::Machine>,
    outputs: Outputs<S>,
    settings: cluster::Settings<S::Machine>,
    limits: Limits,
    resolver: Resolver,
    rng: Rng,
    now: Instant,
    phase: Phase,
    /// A job of [`Queue::Check`] is running.
    is_checking: bool,
    shrinking: Shrinking,
    disk: Option<DiskSpace>,
}

/// Work that a [`RawNode`] asks its event loop to carry out.
#[derive(Debug)]
#[must_use]
pub enum Action<J> {
    /// Open a TCP connection. Report a failure with [`RawNode::on_disconnected`].
    Connect(ConnectionId, SocketAddr),
    /// Open a connection to this name, with the transport of the program.
    Dial(ConnectionId, String),
    /// Close a connection. The ID is never used again.
    Close(ConnectionId),
    /// Run a job on a thread that may block, and pass the result to [`RawNode::on_done`].
    Run(Queue, J),
    /// Publish this view, which replaces the previous one.
    Show(Box<View>),
    /// The node has stopped, and no action follows. The storage is closed, unless the reason reports that the
    /// storage hangs.
    Stopped(StopReason),
}

/// The state of a node that its handles can read without a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct View {
    /// The members, the version and the problems of the cluster.
    pub status: Status,
    /// The members that the node can send to.
    pub connected: Vec<NodeId>,
    /// The latest measurement of the disk.
    pub disk: Option<DiskSpace>,
}

impl<S: Service> RawNode<S> {
    /// Restores a node from the `contents` that were [loaded](Storage::load) from `storage`. `seed` must
    /// differ between starts.
    ///
    /// # Errors
    /// The machine cannot be restored, or cannot take part in its cluster.
    pub fn new(
        setup: Setup<S::Machine>,
        mut service: S,
        (storage, contents): (Box<dyn Storage>, Contents),
        seed: u64,
        now: Instant,
    ) -> Result<Self, StartError> {
        let Setup { settings, limits, security, resolver, metrics, application } = setup;
        let local = LocalNode::new(&settings.members, S::Machine::MEMBERSHIP, application);
        let mut rng = Rng::new(seed);

        // A node with fixed members cannot get a new ID, so it has no way to replace damaged data.
        if local.has_fixed_peers()
            && let Some(damage) = contents.damage
        {
            return Err(StartError::Storage(damage));
        }

        let machine =
            restore(&settings, contents, rng.next(), now, &metrics.problems).map_err(StartError::Restore)?;
        match machine.stop() {
            Some(Stop::Lost(loss)) => return Err(StartError::DataLost(*loss)),
            Some(Stop::Rejected(rejection)) => return Err(StartError::Rejected(rejection.clone())),
            // A machine that needs a new identity is replaced in the first step.
            Some(Stop::Restart(_)) | None => {}
        }

        let mut network = Network::new(local, limits, Arc::clone(&metrics), security, rng.next());
        network.max_clients =
            if service.state().is_some_and(|state| state.serves_clients()) { limits.clients } else { 0 };
        let store = Store::new(storage, Arc::clone(&metrics), now);
        let outputs = Outputs::new(service, network, store, metrics);

        Ok(Self {
            machine,
            outputs,
            settings,
            limits,
            resolver,
            rng,
            now,
            phase: Phase::Running,
            is_checking: false,
            shrinking: Shrinking::new(now),
            disk: None,
        })
    }

    /// Makes the limit of clients count those of other nodes too.
    pub(crate) fn share_client_places(&mut self, places: Places) {
        self.outputs.network.client_places = places;
    }

    /// Makes the node return [`Action::Dial`] in place of look-ups and [`Action::Connect`].
    pub(crate) const fn dial_names(&mut self) {
        self.outputs.network.dials_names = true;
    }

    pub(crate) fn serve_operators(&mut self, operators: Operators) {
        self.outputs.network.operators = Some(operators);
    }

    /// Sets the monotonic time and the time of day for the calls that follow. The monotonic time never goes
    /// back, so an earlier `now` is ignored.
    ///
    /// Read `now` after receiving the requests and bytes that you pass next. With an older time, the node
    /// could serve a read under a lease that has expired.
    pub fn set_time(&mut self, now: Instant, wall_time: WallTime) {
        self.outputs.wall_time = wall_time;
        self.machine.set_wall_time(wall_time);
        self.now = self.now.max(now);
        self.outputs.network.set_time(self.now);
    }

    /// Passes a request to the service, or refuses it if the node is stopping. Pass no more requests than
    /// the [`capacity`](Self::capacity).
    pub fn request(&mut self, request: S::Request) {
        self.outputs.store.short_writes.on_request();
        match self.phase.reason() {
            None => self.outputs.service.on_request(self.now, request, &mut self.machine),
            Some(reason) => S::refuse(request, &reason),
        }
        self.assert_invariants();
    }

    /// Handles a request to the node itself or to its cluster. Drops the request if the machine has stopped.
    pub fn control(&mut self, control: Control<S::Machine>) {
        if !self.phase.has_machine() {
            return;
        }

        match control {
            Control::Inspect(inspect) => inspect(self.machine.machine()),
            Control::FreeStorage => self.machine.free_storage(self.now),
            Control::Operate(operation, reply) => {
                self.request_cluster(Request::Operation(operation), Some(reply))
            }
            Control::Transfer(to) => self.request_cluster(Request::Transfer(to), None),
            Control::HandOver(reply) => self.request_cluster(Request::HandOver, Some(reply)),
            Control::Report(fact) => self.request_cluster(Request::Fact(fact), None),
            Control::Cut(peer, is_cut) => self.outputs.network.set_cut(self.address_id(peer), is_cut),
            Control::AnswerOperator(connection, answer) => {
                self.outputs.network.answer_operator(connection, &answer)
            }
            Control::RejectOperator(connection, cause) => {
                self.outputs.network.on_error(connection, &cause.into())
            }
            Control::Shutdown => self.shut_down(),
            Control::Kill => self.stop(StopReason::Killed),
        }
        self.assert_invariants();
    }

    /// Passes a request to the cluster. The `reply` is answered when the request completes.
    fn request_cluster(
        &mut self,
        request: Request<<S::Machine as Machine>::Request>,
        reply: Option<Reply<Result<(), Reason>>>,
    ) {
        let is_hand_over = matches!(request, Request::HandOver);
        let ticket = match request {
            // Without a connected peer, no node can take over the leadership. The hand-over then completes at
            // once, instead of waiting for its timeout.
            Request::HandOver if !self.has_connected_peer() => Ok(Ticket::Done),
            request => self.machine.request(self.now, request),
        };

        let result = match ticket {
            Ok(Ticket::Done) => Ok(()),
            Ok(ticket) => {
                self.outputs.await_completion(ticket, reply);
                return;
            }
            // A hand-over is in progress already, and its completion answers this request too.
            Err(Refusal::Cluster(refusal)) if is_hand_over && refusal.reason == Reason::Busy => {
                self.outputs.await_completion(Ticket::HandOver, reply);
                return;
            }
            Err(Refusal::Cluster(refusal)) => Err(refusal.reason),
            Err(Refusal::Machine(_)) => unreachable!("the request was for the cluster"),
        };

        if let Some(reply) = reply {
            reply.answer(result);
        }
    }

    /// Registers a connection that the listener has accepted. Call this only while the node
    /// [`can_accept`](Self::can_accept).
    pub fn on_accepted(&mut self, from: SocketAddr) -> ConnectionId {
        let connection = self.outputs.network.on_accepted(from);
        self.assert_invariants();
        connection
    }

    /// Handles bytes that a connection has received. Call this only while the node
    /// [`can_receive`](Self::can_receive).
    pub fn on_received(&mut self, connection: ConnectionId, bytes: &[u8]) {
        let Self { machine, outputs: Outputs { service, network, store, .. }, now, .. } = self;
        network.on_received(connection, bytes, &mut |sender, bytes| {
            let from = match sender {
                Sender::Peer(from) => from,
                Sender::Client(id) => {
                    store.short_writes.on_request();
                    return service.state().ok_or(Malformed::Content)?.on_client(*now, id, bytes);
                }
            };
            match Cluster::<S::Machine>::decode_message(bytes) {
                Ok(message) => {
                    machine.handle(*now, Input::Message { from, message });
                    Ok(())
                }
                Err(malformed) => {
                    machine.handle_undecodable(*now, from, bytes);
                    Err(malformed)
                }
            }
        });
        self.assert_invariants();
    }

    /// Reports that this many of the [`unsent`](Self::unsent) bytes were written to the socket.
    pub fn on_sent(&mut self, connection: ConnectionId, bytes: usize) {
        self.outputs.network.on_sent(connection, bytes);
        self.assert_invariants();
    }

    /// Reports that a connection has failed or was closed by the other end. [`Action::Close`] follows.
    pub fn on_disconnected(&mut self, connection: ConnectionId, error: io::Error) {
        self.outputs.network.on_error(connection, &error.into());
        self.assert_invariants();
    }

    /// Handles the result of a job. The node stops if the job has panicked, or has failed beyond repair.
    pub fn on_done(&mut self, Done(done): Done<S>) {
        let handled = match done {
            DoneKind::Log(done) => self.on_log_done(done),
            DoneKind::Snapshot(done) => self.on_snapshot_done(done),
            DoneKind::LookUp(peer, found) => {
                self.outputs.network.on_looked_up(peer, found);
                Ok(())
            }
            DoneKind::Application(done) => self.outputs.service.on_done(self.now, done),
            DoneKind::Check(result) => {
                self.is_checking = false;
                if let Some(state) = self.outputs.service.state() {
                    state.on_checked(self.now, result);
                }
                Ok(())
            }
            DoneKind::Panicked(queue, reason) => {
                match queue {
                    Queue::Log => self.outputs.store.on_job_panicked(),
                    Queue::Snapshot => self.outputs.store.snapshots.on_job_panicked(),
                    Queue::Check => self.is_checking = false,
                    Queue::Application | Queue::LookUp => {}
                }
                Err(reason)
            }
        };

        if let Err(reason) = handled {
            self.stop(reason);
        }
        self.assert_invariants();
    }

    /// Handles the result of a job on the storage. An error is the reason why the node has to stop.
    fn on_log_done(&mut self, done: LogDone) -> Result<(), StopReason> {
        match self.outputs.store.on_done(self.now, done) {
            Ok(stored) => self.on_stored(stored),
            // A node with managed members keeps running after damage to its storage. The node rejoins under a
            // new ID, and copies the data from its peers.
            Err(error) if error.is_damaged() && !self.outputs.network.local.has_fixed_peers() => {
                incident!(self.outputs.metrics.problems, Kind::LostData, "this node has lost data: {error}");
                self.control(Control::Report(Fact::Damage));
                Ok(())
            }
            Err(error) => Err(StopReason::Storage(error)),
        }
    }

    /// Handles the result of a job that has encoded or written a snapshot. Either queues the next task on the
    /// storage, or reports the finished snapshot to the machine.
    fn on_snapshot_done(&mut self, done: SnapshotDone) -> Result<(), StopReason> {
        match self.outputs.store.snapshots.on_done(self.now, done)? {
            Some(Progress::Task(task)) => self.outputs.store.add(task),
            Some(Progress::Written(snapshot)) => self.on_snapshot(SnapshotResult::Written(snapshot))?,
            None => {}
        }
        Ok(())
    }

    /// Passes the result of a job on the storage to the machine and the service.
    fn on_stored(&mut self, stored: Stored) -> Result<(), StopReason> {
        if !self.phase.has_machine() {
            return Ok(());
        }

        let Self { machine, outputs: Outputs { service, store, .. }, now, .. } = self;
        match stored {
            Stored::Written { receipts, checkpoint_candidates, .. } => {
                for receipt in receipts {
                    machine.handle(*now, Input::Saved(receipt));
                }
                for group in checkpoint_candidates {
                    machine.checkpoint_group(*now, group);
                }
            }
            Stored::Read(read @ ChunkRead { to, snapshot, offset, len }, bytes) => {
                // A short read is treated like a missing snapshot.
                let bytes = bytes.filter(|bytes| bytes.len() == len);
                store.snapshots.end_read(read, bytes.is_some());
                if let Some(bytes) = &bytes {
                    self.on_snapshot(SnapshotResult::Read { to, snapshot, offset, bytes })?;
                }
            }
            Stored::Loaded(snapshot, loaded) => {
                store.snapshots.end_read(ChunkRead::load(snapshot), loaded.is_some());
                if let Some((head, body)) = loaded {
                    if let (Some(state), Some(body)) = (service.state(), body) {
                        state.on_body(body);
                    }
                    self.on_snapshot(SnapshotResult::Loaded { snapshot, bytes: &head })?;
                    if let Some(state) = self.outputs.service.state() {
                        state.check_loaded(&self.machine)?;
                    }
                }
            }
            Stored::Entries { group, first, records } => {
                store.snapshots.end_read(ChunkRead::entries(group, first), !records.is_empty());
                for record in &records {
                    self.on_snapshot(SnapshotResult::Entries { group, record })?;
                }
            }
            Stored::Begun(begun) => store.snapshots.on_begun(*now, begun)?,
            Stored::Measured(Some(space)) => self.on_measured(space),
            Stored::Shrunk(step) => self.on_shrink_step(step),
            Stored::Reloaded(contents) => {
                let problems = &self.outputs.metrics.problems;
                let restored = restore(&self.settings, *contents, self.rng.next(), *now, problems);
                *machine = restored.map_err(StopReason::Restore)?;
                machine.set_wall_time(self.outputs.wall_time);
            }
            Stored::Measured(None) | Stored::Postponed(_) | Stored::Nothing => {}
        }
        Ok(())
    }

    /// Handles a new measurement of the disk. The service may correct the measurement, before the node
    /// publishes it and reports it to the cluster.
    fn on_measured(&mut self, mut space: DiskSpace) {
        self.outputs.service.on_disk_space(&self.machine, &mut space);
        self.outputs.store.schedule_measurement(self.now, &space);

        if self.disk != Some(space) {
            self.disk = Some(space);
            self.outputs.has_changed = true;
        }
        self.request_cluster(Request::Fact(Fact::DiskSpace(space)), None);
        self.shrink_if_due(&space);
    }

    fn on_snapshot(&mut self, result: SnapshotResult<'_>) -> Result<(), StopReason> {
        self.machine.handle_snapshot_result(self.now, result).map_err(StopReason::Restore)
    }

    /// Processes all inputs since the last step together, so that they share one sync and one message to each
    /// peer. Returns true if another step is due at once. Pass in any new inputs before that step.
    ///
    /// The node calls `read_clock` to limit the time for which it applies entries.
    pub fn step(&mut self, read_clock: impl Fn() -> Instant) -> bool {
        self.outputs.store.on_wake(self.now);
        let mut has_more = false;

        if self.phase.has_machine() {
            if self.is_congested() {
                self.outputs.network.on_congested();
            }
            self.outputs.network.on_wake();
            self.check_certificate();
            self.machine.set_lost_directory(self.outputs.store.lost_directory().map(String::from));
            self.outputs.service.before_poll(self.now, &mut self.machine);
            if self.machine.deadline().is_some_and(|deadline| deadline <= self.now) {
                self.machine.handle(self.now, Input::Wake);
            }
            match self.poll_machine(read_clock) {
                Ok(has_entries_left) => has_more = has_entries_left,
                Err(reason) => self.stop(reason),
            }
        }

        // The machine may have stopped in the meantime.
        if self.phase.has_machine() {
            let Outputs { service, network, store, .. } = &mut self.outputs;
            service.after_poll(&self.machine, Conditions { network, store });
            if let Some(state) = service.state() {
                state.write_to_clients(ClientConnections(network));
            }
            has_more |= service.deadline().is_some_and(|deadline| deadline <= self.now);
        }

        self.outputs.store.short_writes.end_step();
        self.stop_if_drained();
        let has_waiting_clients = self.outputs.network.end_step();
        self.assert_invariants();
        has_more || has_waiting_clients
    }

    /// An expired certificate and a refused one would otherwise show only at the next restart.
    fn check_certificate(&mut self) {
        let Some(security) = &self.outputs.network.security else { return };
        self.machine.set_refused_certificate(security.refusal());
        if let Some(expiry) = security.expiry() {
            let is_expired = self.outputs.wall_time >= expiry;
            self.request_cluster(Request::Fact(Fact::CertificateExpired(is_expired)), None);
        }
    }

    /// Carries out the outputs of the machine, and lets it apply entries one by one. Returns true if entries
    /// are left for the next step.
    fn poll_machine(&mut self, read_clock: impl Fn() -> Instant) -> Result<bool, StopReason> {
        let apply_deadline = self.now.after(APPLY_TIME);
        for applied_entries in 0..MAX_APPLIED {
            self.outputs.drain(&mut self.machine)?;
            self.machine.check().map_err(StopReason::Restore)?;

            // A group whose snapshot had to wait or has failed is told to request a new snapshot.
            if let Some(group) = self.outputs.store.snapshots.poll_abandoned(self.now) {
                self.on_snapshot(SnapshotResult::Abandoned(group))?;
                continue;
            }

            // Without this limit, the entries that wait for the application would fill the memory.
            if !self.outputs.has_capacity() {
                return Ok(false);
            }

            // `pace` allows the machine to apply one more entry in the next poll.
            let has_next_entry = self.machine.pace();
            if !has_next_entry {
                return Ok(false);
            }

            // Messages are sent only between steps. A leader that applied a long series of slow commands in
            // one step would send no heartbeat meanwhile, and its followers would start an election.
            if applied_entries > 0 && !S::HAS_STATE && read_clock() >= apply_deadline {
                break;
            }
        }
        Ok(true)
    }

    /// Returns the next action. Call this until it returns `None`.
    pub fn poll(&mut self) -> Option<Action<Job<S>>> {
        let action = self.next_action();
        self.assert_invariants();
        action
    }

    /// Returns the next action, by priority: connections, jobs, a changed view, and last the report that the
    /// node has stopped.
    fn next_action(&mut self) -> Option<Action<Job<S>>> {
        if let Some(action) = self.outputs.network.poll() {
            return Some(match action {
                NetworkAction::Connect(id, address) => Action::Connect(id, address),
                NetworkAction::Dial(id, address) => Action::Dial(id, address),
                NetworkAction::Close(id) => Action::Close(id),
                NetworkAction::LookUp(peer, name) => {
                    let job = Job(JobKind::LookUp(peer, name, Arc::clone(&self.resolver)));
                    Action::Run(job.queue(), job)
                }
            });
        }

        if let Some(job) = self.poll_job() {
            return Some(Action::Run(job.queue(), job));
        }

        let has_status_changed = mem::take(&mut self.outputs.has_changed);
        let have_peers_changed = mem::take(&mut self.outputs.network.has_changed);
        if has_status_changed || have_peers_changed {
            return Some(Action::Show(Box::new(self.view())));
        }

        self.poll_stopped().map(Action::Stopped)
    }

    /// Returns the next job of the service, the log or a snapshot, in that order.
    fn poll_job(&mut self) -> Option<Job<S>> {
        let Outputs { service, store, .. } = &mut self.outputs;
        while let Some(order) = service.poll() {
            match order {
                Order::Run(job) => return Some(Job(JobKind::Application(job))),
                Order::Check(job) => {
                    self.is_checking = true;
                    return Some(Job(JobKind::Check(job)));
                }
                Order::Body(body) => store.snapshots.on_body(self.now, body),
            }
        }

        if let Some(job) = store.poll(self.now) {
            return Some(Job(JobKind::Log(job)));
        }
        store.snapshots.poll().map(|job| Job(JobKind::Snapshot(job)))
    }

    /// Returns the bytes that wait to be written to a connection. Report each write with
    /// [`on_sent`](Self::on_sent).
    pub fn unsent(&mut self, connection: ConnectionId) -> &[u8] {
        self.outputs.network.unsent(connection)
    }

    /// The time of the next step, unless an input arrives earlier.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let Outputs { service, network, store, .. } = &self.outputs;
        let in_any_phase = earliest([store.deadline(), self.phase_deadline()]);
        if !self.phase.has_machine() {
            return in_any_phase;
        }
        earliest([in_any_phase, self.machine.deadline(), service.deadline(), network.deadline()])
    }

    /// The number of requests that the node accepts now. A node that is stopping has no limit, because it
    /// refuses each request at once.
    #[must_use]
    pub fn capacity(&self) -> usize {
        match self.phase {
            // While the storage is behind, requests stay in the inbox. A service with its own state (a
            // replica) still receives them.
            Phase::Running if self.is_congested() && !S::HAS_STATE => 0,
            Phase::Running => self.outputs.service.capacity(&self.limits),
            Phase::Draining { .. } | Phase::Closing { .. } | Phase::Stopped(_) => usize::MAX,
        }
    }

    /// Returns false while new connections have to wait in the queue of the listener.
    #[must_use]
    pub fn can_accept(&self) -> bool {
        self.phase.has_machine() && self.outputs.network.accept_resumes_at().is_none()
    }

    /// Returns false while a connection must not be read. Peers wait while the storage is behind, and a
    /// client waits while it is the turn of other clients.
    #[must_use]
    pub fn can_receive(&self, connection: ConnectionId) -> bool {
        let network = &self.outputs.network;
        let waits_for_storage =
            self.is_congested() && network.is_receiving(connection) && !network.is_new_caller(connection);
        !waits_for_storage && network.admits_bytes(connection)
    }

    /// The current view. [`Action::Show`] reports each change.
    #[must_use]
    pub fn view(&self) -> View {
        // After the machine of a member has stopped, its status still names the node's former ID. An empty
        // status is published instead.
        let is_outdated = self.machine.machine().is_none() && self.machine.status().member.is_some();
        let status = if is_outdated { Status::default() } else { self.machine.status().clone() };

        // The network names a peer by its address ID, and the view by its node ID. With fixed members, the
        // status lists no nodes, and the two IDs are equal.
        let node_id_of = |address_id| {
            let listed =
                status.nodes.iter().rfind(|node| cluster::address_id(&node.row.node.address) == address_id);
            listed.map_or(address_id, |node| node.row.id)
        };
        let connected = self.outputs.network.connected_peers().map(node_id_of).collect();

        View { status, connected, disk: self.disk }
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

    /// Returns true while so many records wait for the storage that the machine must get no more input.
    fn is_congested(&self) -> bool {
        self.outputs.store.queued_bytes() >= self.limits.storage_bytes
    }

    fn has_connected_peer(&self) -> bool {
        self.outputs.network.connected_peers().next().is_some()
    }

    /// The ID by which the network knows a peer. With fixed members, the status lists no nodes, and the
    /// address ID of a peer is its node ID.
    fn address_id(&self, peer: NodeId) -> NodeId {
        let listed = self.machine.status().nodes.iter().find(|node| node.row.id == peer);
        listed.map_or(peer, |node| cluster::address_id(&node.row.node.address))
    }

    /// Checks the invariants that only a bug in the node can break. The checks take constant time.
    ///
    /// The checks run after each input, step and poll, but not after [`stop`](Self::stop). An event loop
    /// calls `stop` while it handles a panic and while it is dropped, and could not catch a failed assertion
    /// there.
    fn assert_invariants(&self) {
        let Outputs { network, store, .. } = &self.outputs;
        network.assert_invariants();
        store.assert_invariants();

        if self.phase.has_machine() {
            assert!(store.has_storage(), "the storage stays open while the machine runs");
        } else {
            assert!(!network.has_peers(), "a stopped machine has no peers");
            assert!(!store.snapshots.is_writing(), "the snapshot of a stopped machine is cancelled");
        }
    }
}

/// The earliest of some deadlines. Each turn asks many times, and the compiler unrolls no `flatten().min()`.
#[inline]
pub(crate) fn earliest<const N: usize>(deadlines: [Option<Instant>; N]) -> Option<Instant> {
    deadlines.iter().fold(None, |earliest, next| match (earliest, *next) {
        (Some(earliest), Some(next)) => Some(next.min(earliest)),
        (earliest, next) => earliest.or(next),
    })
}
