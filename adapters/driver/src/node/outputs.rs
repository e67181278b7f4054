//! Carries out the outputs of a machine and its cluster.

use std::sync::Arc;

use quorate::cluster::{Cluster, Event, Message, Reason, Status, Stop, Ticket};
use quorate::{DurableMachine, Machine, Output, OutputOf, SnapshotRequest};
use tracing::error;

use super::reason::StopReason;
use super::reply::Reply;
use super::service::{self, Service};
use super::snapshots::ChunkRead;
use super::store::{Store, Task};
use crate::monitoring::Metrics;
use crate::monitoring::problems::{log_changes, log_problem};
use crate::network::Network;
use crate::network::lane::Lane;

type TicketOf<S> = Ticket<<<S as Service>::Machine as Machine>::Ticket>;
type Completion = Option<Reply<Result<(), Reason>>>;

/// The destinations of the outputs.
pub(super) struct Outputs<S: Service> {
    pub(super) service: S,
    pub(super) network: Network,
    pub(super) store: Store,
    pub(super) metrics: Arc<Metrics>,
    /// The view of the node has to be shown again.
    pub(super) has_changed: bool,
    /// The requests to the cluster. The machine bounds the operations, and a hand-over is short.
    pending: Vec<(TicketOf<S>, Completion)>,
    /// The last status that was logged. Only differences from it are logged next.
    logged: Status,
}

impl<S: Service> Outputs<S> {
    pub(super) fn new(service: S, network: Network, store: Store, metrics: Arc<Metrics>) -> Self {
        Self {
            service,
            network,
            store,
            metrics,
            has_changed: false,
            pending: Vec::new(),
            logged: Status::default(),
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

    pub(super) fn carry_out(&mut self, output: OutputOf<'_, Cluster<S::Machine>>) -> Result<(), StopReason> {
        match output {
            Output::Save(write) => self.store.writes.add::<Cluster<S::Machine>>(write)?,
            Output::Send { to, message } => {
                let lane = if Cluster::<S::Machine>::is_urgent(&message) { Lane::Urgent } else { Lane::Data };
                let encode = |buffer: &mut Vec<u8>| Cluster::<S::Machine>::encode_message(&message, buffer);
                if self.network.local.is_open {
                    let mut named = Vec::new();
                    Cluster::<S::Machine>::for_each_named_node(&message, |node| named.push(node));
                    self.network.send_on_demand(to, &named, encode);
                } else {
                    self.network.send(to, lane, matches!(message, Message::Greeting(_)), encode);
                }
            }
            Output::Event(event) => {
                let handled = self.on_event(&event);
                self.service.on_event(event);
                handled?.into_iter().for_each(|reason| self.on_stop(&reason, false));
            }
        }
        Ok(())
    }

    /// Returns the reason if the machine has ended, and another one follows.
    fn on_event(&mut self, event: &service::Event<'_, S::Machine>) -> Result<Option<StopReason>, StopReason> {
        if let Some(request) = Cluster::<S::Machine>::snapshot_request(event) {
            self.on_snapshot_request(request, matches!(event, Event::Machine(_)))?;
        }
        match event {
            Event::Machine(event) => {
                if let Some(problem) = S::Machine::problem(event) {
                    error!(code = "Q207", node = self.network.local.name(), "{problem}");
                }
            }
            Event::Table(_) => {}
            Event::Dial(addresses) => self.network.dial(addresses),
            Event::Identity(identity) => self.store.add(Task::StoreIdentity((*identity).clone())),
            Event::Status(status) => {
                log_changes(&std::mem::replace(&mut self.logged, (*status).clone()), status);
                self.has_changed = true;
            }
            Event::Problem(problem) => log_problem(problem),
            Event::Completed(ticket, result) => {
                for (_, reply) in self.pending.extract_if(.., |(of, _)| of == ticket) {
                    reply.map(|reply| reply.answer(result.clone().map_err(Reason::Rejected)));
                }
            }
            Event::Stopped(stop) => return self.prepare_next_machine(stop.clone()).map(Some),
        }
        Ok(None)
    }

    fn on_snapshot_request(
        &mut self,
        request: SnapshotRequest<'_>,
        is_of_service: bool,
    ) -> Result<(), StopReason> {
        let snapshots = &mut self.store.snapshots;
        let task = match request {
            SnapshotRequest::Write { group, last_included, snapshot } => {
                let has_body = is_of_service && S::HAS_STATE;
                // Rule node.snapshot.body: Only a snapshot that begins now gets a body. The copy for one that
                // has to wait would end up in a later snapshot, which would lack entries.
                if has_body && !snapshots.is_writing() {
                    self.service.copy_body(snapshot.needs_state());
                }
                snapshots.begin_write((group, last_included), snapshot, has_body)?
            }
            SnapshotRequest::Read { to, snapshot: of, offset, len } => {
                let read = ChunkRead { to, of, offset, len };
                snapshots.begin_read(read).then_some(Task::Read(read))
            }
            SnapshotRequest::ReadEntries { group, first } => snapshots
                .begin_read(ChunkRead::entries(group, first))
                .then_some(Task::ReadEntries(group, first)),
            // Rule node.load.room: Snapshots do not pile up behind a slow application.
            SnapshotRequest::Load { .. } if is_of_service && !self.service.has_room() => None,
            SnapshotRequest::Load { snapshot } => {
                snapshots.begin_read(ChunkRead::load(snapshot)).then_some(Task::Load(snapshot))
            }
        };
        task.into_iter().for_each(|task| self.store.add(task));
        Ok(())
    }

    /// Returns why the machine has ended. Fails if the node ends with it.
    fn prepare_next_machine(&mut self, stop: Stop) -> Result<StopReason, StopReason> {
        let (reason, file) = match stop {
            Stop::Rejected(rejection) => return Err(StopReason::Rejected(rejection)),
            Stop::Lost(loss) if self.network.local.has_fixed_peers() => {
                return Err(StopReason::DataLost(loss));
            }
            Stop::Lost(loss) => (StopReason::DataLost(loss), None),
            Stop::Restart(file) => (StopReason::NotMember, Some(file)),
        };
        self.store.finish_with(Task::Reload(file), false);
        Ok(reason)
    }

    /// Ends all requests to a machine that has ended.
    pub(super) fn on_stop(&mut self, reason: &StopReason, is_final: bool) {
        self.service.on_stop(reason, is_final);
        (self.pending, self.logged, self.has_changed) = (Vec::new(), Status::default(), true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Limits;
    use crate::network::handshake::LocalNode;
    use crate::node::snapshots::tests::Empty;
    use crate::storage::MemoryDisk;
    use quorate::cluster::{Config, Members, Start};
    use quorate::{GroupId, Instant, Membership, Position};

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

        fn copy_body(&mut self, _: bool) {
            self.0 += 1;
        }
    }

    #[test]
    fn state_is_not_copied_for_a_snapshot_that_waits_for_another_one() {
        let local = LocalNode::new(&Members::Managed(Config::new("a:1", Start::Wait)), Membership::Voters, 0);
        let network = Network::new(local, Limits::default(), Arc::default(), None, 1);
        let store = Store::new(Box::new(MemoryDisk::default().open()), Arc::default(), Instant::default());
        let mut outputs = Outputs::new(Copies(0), network, store, Arc::default());
        for group in [1, 2].map(GroupId::new) {
            let request = SnapshotRequest::Write { group, last_included: Position::ORIGIN, snapshot: &Empty };
            outputs.on_snapshot_request(request, true).expect("it is short");
            assert_eq!(outputs.service.0, 1);
        }
    }
}
