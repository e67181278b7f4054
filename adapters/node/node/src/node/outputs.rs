//! Carries out the outputs of a machine and its cluster.

use std::sync::Arc;

use quorate::cluster::{Cluster, Event, IdentityFile, Message, Reason, Stop, TABLE_GROUP, Ticket};
use quorate::{
    DurableMachine, GroupId, HostedMachine, Lane, Machine, NodeId, Output, Position, Snapshot,
    SnapshotRequest, WallTime,
};

use super::reason::StopReason;
use super::reply::Reply;
use super::service::{self, Service};
use super::snapshots::ChunkRead;
use super::store::{Store, Task};
use crate::backup::start_at_clock;
use crate::monitoring::{Metrics, StatusLog};
use crate::network::Network;
use crate::network::lane::Route;
use crate::problem::{Kind, incident};

type TicketOf<S> = Ticket<<<S as Service>::Machine as Machine>::Ticket>;
type MessageOf<'m, S> = <Cluster<<S as Service>::Machine> as Machine>::Message<'m>;
/// The caller of a request to the cluster, if there is one.
type Completion = Option<Reply<Result<(), Reason>>>;

/// The destinations of the outputs.
pub(super) struct Outputs<S: Service> {
    pub(super) service: S,
    pub(super) network: Network,
    pub(super) store: Store,
    pub(super) metrics: Arc<Metrics>,
    pub(super) wall_time: WallTime,
    /// The view of the node has changed, and has to be published again.
    pub(super) has_changed: bool,
    /// The requests to the cluster that have not completed. The list stays short, because the machine limits
    /// the number of operations, and a hand-over ends quickly.
    pending: Vec<(TicketOf<S>, Completion)>,
    status_log: StatusLog,
}

impl<S: Service> Outputs<S> {
    pub(super) fn new(service: S, network: Network, store: Store, metrics: Arc<Metrics>) -> Self {
        Self {
            service,
            network,
            store,
            metrics,
            wall_time: WallTime::UNIX_EPOCH,
            has_changed: false,
            pending: Vec::new(),
            status_log: StatusLog::default(),
        }
    }

    pub(super) fn await_completion(&mut self, ticket: TicketOf<S>, reply: Completion) {
        self.pending.push((ticket, reply));
    }

    pub(super) fn is_handing_over(&self) -> bool {
        self.pending.iter().any(|(ticket, _)| *ticket == Ticket::HandOver)
    }

    pub(super) fn has_operation(&self) -> bool {
        self.pending.iter().any(|(ticket, _)| *ticket != Ticket::HandOver)
    }

    /// Returns false while the machine has to wait for the application.
    pub(super) fn has_capacity(&mut self) -> bool {
        self.service.state().is_none_or(|state| state.has_capacity())
    }

    /// Carries out all outputs of the machine. An error is the reason why the node has to stop.
    pub(super) fn drain(&mut self, machine: &mut Cluster<S::Machine>) -> Result<(), StopReason> {
        while let Some(request) = self.drain_to_snapshot_request(machine)? {
            self.on_snapshot_request(request, machine)?;
        }
        Ok(())
    }

    /// Carries out the outputs that borrow from the machine, and returns the first snapshot request.
    fn drain_to_snapshot_request(
        &mut self,
        machine: &mut Cluster<S::Machine>,
    ) -> Result<Option<SnapshotRequest>, StopReason> {
        while let Some(output) = machine.poll() {
            match output {
                Output::Save(write) => self.store.writes.add::<Cluster<S::Machine>>(write)?,
                Output::Send { to, message } => self.send(to, &message),
                Output::Snapshot(request) => return Ok(Some(request)),
                Output::Event(event) => {
                    // The service gets the event even if the node stops because of it.
                    let handled = self.on_event(&event);
                    self.service.on_event(event);
                    if let Some(state) = self.service.state() {
                        state.check()?;
                    }
                    if let Some(reason) = handled? {
                        let is_final = false;
                        self.on_stop(&reason, is_final);
                    }
                }
            }
        }
        Ok(None)
    }

    /// Encodes a message, and passes it to the network. With open membership, the addresses of the nodes that
    /// the message names are sent along.
    fn send(&mut self, to: NodeId, message: &MessageOf<'_, S>) {
        let encode = |buffer: &mut Vec<u8>| Cluster::<S::Machine>::encode_message(message, buffer);

        if self.network.local.is_open {
            let mut named = Vec::new();
            Cluster::<S::Machine>::for_each_named_node(message, |node| named.push(node));
            self.network.send_on_demand(to, &named, encode);
        } else {
            let route = Self::route(message);
            // A follower confirms the reads of its leader, so these would wait for its write in place too.
            if matches!(route, Route::Reply(Lane::Urgent)) {
                self.store.short_writes.on_request();
            }
            self.network.send(to, route, encode);
        }
    }

    fn route(message: &MessageOf<'_, S>) -> Route {
        if matches!(message, Message::Greeting(_)) {
            Route::Greeting
        } else if !Cluster::<S::Machine>::is_urgent(message) {
            Route::Dialled(Lane::Data)
        } else if let Some(lane) = Cluster::<S::Machine>::request_lane(message) {
            Route::Reply(lane)
        } else {
            Route::Dialled(Lane::Urgent)
        }
    }

    /// Handles the parts of an event that concern the storage, the network or the log output. Returns
    /// `Ok(Some(reason))` if the machine has stopped, and the node will restore a new machine. Returns an
    /// error if the whole node has to stop.
    fn on_event(&mut self, event: &service::Event<'_, S::Machine>) -> Result<Option<StopReason>, StopReason> {
        match event {
            Event::Machine(event) => {
                if let Some(problem) = S::Machine::problem(event) {
                    let node = self.network.local.name();
                    incident!(self.metrics.problems, Kind::SnapshotRefused, node, "{problem}");
                }
            }
            // The status has each problem too.
            Event::Table(_) | Event::Problem(_) => {}
            Event::Dial(addresses) => self.network.dial(addresses),
            Event::Identity(identity) => self.store.add(Task::StoreIdentity((*identity).clone())),
            Event::Status(status) => {
                self.status_log.on_status(status, &self.metrics.problems);
                self.has_changed = true;
            }
            Event::Completed(ticket, result) => {
                for (_, reply) in self.pending.extract_if(.., |(pending, _)| pending == ticket) {
                    if let Some(reply) = reply {
                        reply.answer(result.clone().map_err(Reason::Rejected));
                    }
                }
            }
            Event::Stopped(stop) => return self.prepare_next_machine(stop.clone()).map(Some),
        }
        Ok(None)
    }

    /// Starts to write, read or load a snapshot, or to read log entries, as the machine requests.
    fn on_snapshot_request(
        &mut self,
        request: SnapshotRequest,
        machine: &Cluster<S::Machine>,
    ) -> Result<(), StopReason> {
        let is_for_service = request.group() != TABLE_GROUP;
        let has_capacity = self.has_capacity();
        let snapshots = &mut self.store.snapshots;
        let task = match request {
            SnapshotRequest::Write { group, last_included } => {
                let snapshot = machine.snapshot_to_write(group, last_included);
                self.begin_snapshot(
                    group,
                    last_included,
                    snapshot.expect("the machine has just requested it"),
                )?
            }
            SnapshotRequest::Read { to, snapshot, offset, len } => {
                let read = ChunkRead { to, snapshot, offset, len };
                let has_begun = snapshots.begin_read(read);
                has_begun.then_some(Task::Read(read))
            }
            SnapshotRequest::ReadEntries { group, first } => {
                let has_begun = snapshots.begin_read(ChunkRead::entries(group, first));
                has_begun.then_some(Task::ReadEntries(group, first))
            }
            // The request is dropped, and the machine repeats it later.
            // Loaded snapshots do not pile up behind a slow application.
            SnapshotRequest::Load { .. } if is_for_service && !has_capacity => None,
            SnapshotRequest::Load { snapshot } => {
                let has_begun = snapshots.begin_read(ChunkRead::load(snapshot));
                has_begun.then_some(Task::Load(snapshot))
            }
        };

        if let Some(task) = task {
            self.store.add(task);
        }
        Ok(())
    }

    /// Starts to write a snapshot. Returns the task for the storage, if it can begin now.
    fn begin_snapshot(
        &mut self,
        group: GroupId,
        last_included: Position,
        snapshot: &dyn Snapshot,
    ) -> Result<Option<Task>, StopReason> {
        let snapshots = &mut self.store.snapshots;
        let has_body = S::HAS_STATE && group != TABLE_GROUP;

        // The *body* is the application's state outside the machine. It is not copied while another
        // snapshot is being written, because this request then has to wait. The copy would end up in
        // a later snapshot, which would lack the entries applied in between.
        if has_body
            && !snapshots.is_writing()
            && let Some(state) = self.service.state()
        {
            state.copy_body(snapshot.needs_state());
        }
        Ok(snapshots.begin_write(group, last_included, snapshot, has_body)?)
    }

    /// Handles a machine that has stopped, by queueing a reload of the storage for a new machine. Returns the
    /// reason with which the requests in flight fail. Returns an error if no new machine can follow, so that
    /// the node has to stop.
    fn prepare_next_machine(&mut self, stop: Stop) -> Result<StopReason, StopReason> {
        let (reason, new_identity) = match stop {
            Stop::Rejected(rejection) => return Err(StopReason::Rejected(rejection)),
            Stop::Lost(loss) if self.network.local.has_fixed_peers() => {
                return Err(StopReason::DataLost(loss));
            }
            Stop::Lost(loss) => (StopReason::DataLost(loss), None),
            // An identity with founders comes from an operator's `init`.
            Stop::Restart(IdentityFile::Member(first))
                if !first.founders.is_empty() && S::WRITE_EMPTY_STATE.is_some() =>
            {
                let first = start_at_clock(first, self.wall_time.as_unix());
                (StopReason::NotMember, Some(IdentityFile::Member(first)))
            }
            Stop::Restart(new_identity) => (StopReason::NotMember, Some(new_identity)),
        };

        self.store.discard_writes();
        self.store.finish_with(Task::Reload(new_identity, S::WRITE_EMPTY_STATE));
        Ok(reason)
    }

    /// Fails all requests to a machine that has stopped. Another machine follows, unless the stop `is_final`.
    pub(super) fn on_stop(&mut self, reason: &StopReason, is_final: bool) {
        self.service.on_stop(reason, is_final);
        self.pending = Vec::new();
        self.status_log = StatusLog::default();
        self.has_changed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;
    use crate::network::handshake::LocalNode;
    use crate::network::{ClientConnections, ConnectionId};
    use crate::node::snapshots::tests::Empty;
    use crate::storage::{MemoryDisk, StoredBody};
    use quorate::cluster::{Config, DiskSpace, Members};
    use quorate::codec::Malformed;
    use quorate::{GroupId, Instant, Membership, Position};

    /// The part of a snapshot that comes before the body.
    struct Head;

    impl Snapshot for Head {
        fn write(&self, sink: &mut dyn quorate::codec::Sink) -> Result<(), quorate::codec::BufferFull> {
            Empty.write(sink)
        }

        fn freeze(&self) -> Option<Box<dyn Snapshot + Send>> {
            Some(Box::new(Empty))
        }
    }

    /// Counts the copies of its state.
    struct Copies(usize);

    impl Service for Copies {
        type Machine = quorate::Raft<u32, quorate::space::Heap>;
        type Request = ();
        type Job = std::convert::Infallible;

        const HAS_STATE: bool = true;

        fn on_request(&mut self, _: Instant, (): (), _: &mut Cluster<Self::Machine>) {}
        fn refuse((): (), _: &StopReason) {}
        fn on_event(&mut self, _: service::Event<'_, Self::Machine>) {}
        fn on_stop(&mut self, _: &StopReason, _: bool) {}

        fn state(&mut self) -> Option<&mut dyn service::ExternalState<Self::Machine>> {
            Some(self)
        }
    }

    impl<M: service::Driven> service::ExternalState<M> for Copies {
        fn copy_body(&mut self, _: bool) {
            self.0 += 1;
        }

        fn serves_clients(&self) -> bool {
            false
        }
        fn on_client(&mut self, _: Instant, _: ConnectionId, _: &[u8]) -> Result<(), Malformed> {
            Ok(())
        }
        fn write_to_clients(&mut self, _: ClientConnections<'_>) {}
        fn check(&self) -> Result<(), StopReason> {
            Ok(())
        }
        fn on_checked(&mut self, _: Instant, _: Box<dyn std::any::Any + Send>) {}
        fn has_capacity(&self) -> bool {
            true
        }
        fn on_body(&mut self, _: StoredBody) {}
        fn check_loaded(&self, _: &Cluster<M>) -> Result<(), StopReason> {
            Ok(())
        }
        fn on_light_load(&mut self, _: Instant, _: &DiskSpace) {}
        fn state_bytes(&self) -> Option<u64> {
            None
        }
    }

    #[test]
    fn state_is_not_copied_for_a_snapshot_that_waits_for_another_one() {
        let local = LocalNode::new(&Members::Managed(Config::new("a:1")), Membership::Voters, 0);
        let network = Network::new(local, Limits::default(), Arc::default(), None, 1);
        let store = Store::new(Box::new(MemoryDisk::default().open()), Arc::default(), Instant::default());
        let mut outputs = Outputs::new(Copies(0), network, store, Arc::default());

        for group in [1, 2].map(GroupId::new) {
            outputs.begin_snapshot(group, Position::ORIGIN, &Head).expect("it is short");
            assert_eq!(outputs.service.0, 1);
        }
    }
}
