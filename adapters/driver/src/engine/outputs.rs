//! Carries out the outputs of a machine and its cluster.

use std::collections::HashMap;

use quorate::cluster::{Cluster, Event, Message, Reason, Status, Stop, Ticket};
use quorate::{DurableMachine, NodeId, Output, OutputOf, SnapshotRequest};
use tracing::error;

use crate::engine::companion::Companion;
use crate::engine::control::ClusterReply;
use crate::engine::reason::StopReason;
use crate::engine::request::{Driven, ReplySink, RequestError};
use crate::engine::setup::Observer;
use crate::engine::snapshots::SnapshotTasks;
use crate::engine::write_batch::WriteBatch;
use crate::monitoring::problems::{log_changes, log_problem};
use crate::network::lane::Lane;
use crate::network::link::{Dial, Peers};
use crate::network::local_node::LocalNode;
use crate::storage::thread::StorageQueue;
use crate::sync::Arc;

/// The destinations of the outputs.
pub(crate) struct Outputs<M: Driven, R, D: Dial> {
    pub(crate) local: Arc<LocalNode>,
    /// Replies of the requests in flight, bounded by `Limits::in_flight_requests`.
    pub(crate) pending: HashMap<M::Ticket, R>,
    /// Replies of the requests to the cluster. The machine bounds the operations, and a hand-over is short.
    pub(crate) pending_control: Vec<(Ticket<M::Ticket>, ClusterReply)>,
    pub(crate) observer: Observer<M>,
    pub(crate) companion: Option<Box<dyn Companion<M>>>,
    /// The latest status, and the callback for the next one.
    pub(crate) status: Status,
    pub(crate) on_status: Box<dyn FnMut(&Status) + Send>,
    pub(crate) snapshots: SnapshotTasks,
    pub(crate) write_batch: WriteBatch,
    /// Dropped before the peers, whose threads may take long to end.
    pub(crate) storage: StorageQueue,
    pub(crate) peers: Peers<D>,
}

impl<M: Driven, R: ReplySink<M>, D: Dial> Outputs<M, R, D> {
    /// Carries out an output, or buffers it until [`flush`](Self::flush). Returns the reason if the machine
    /// has stopped.
    pub(crate) fn carry_out(&mut self, output: OutputOf<'_, Cluster<M>>) -> Result<Option<Stop>, StopReason> {
        match output {
            Output::Save(write) => self.write_batch.add::<Cluster<M>>(write)?,
            Output::Send { to, message } => self.send(to, &message),
            Output::Event(event) => match Cluster::<M>::snapshot_request(&event) {
                Some(request) => self.on_snapshot_request(request, matches!(event, Event::Machine(_)))?,
                None => return Ok(self.on_event(event)),
            },
        }
        Ok(None)
    }

    /// Passes the buffered records to storage, and the buffered messages to the connections.
    pub(crate) fn flush(&mut self) {
        self.storage.submit(&mut self.write_batch, &mut self.snapshots.ready);
        self.peers.flush();
    }

    /// Ends all work for a machine that another one will replace.
    pub(crate) fn abandon(&mut self, reason: &StopReason) {
        for (_, reply) in self.pending.drain() {
            reply.send(Err(RequestError::Stopped(reason.clone())));
        }
        self.companion.iter_mut().for_each(|companion| companion.on_stop(reason));
        (self.pending_control, self.snapshots, self.write_batch, self.status) = Default::default();
        (self.on_status)(&self.status);
    }

    fn on_snapshot_request(
        &mut self,
        request: SnapshotRequest<'_>,
        is_of_machine: bool,
    ) -> Result<(), StopReason> {
        let earlier_tasks = self.snapshots.ready.len();
        self.snapshots.enqueue(request, &self.local.metrics)?;
        let Some(companion) = self.companion.as_mut().filter(|_| is_of_machine) else { return Ok(()) };
        match (request, self.snapshots.ready.get_mut(earlier_tasks)) {
            (SnapshotRequest::Write { snapshot, .. }, Some(task)) => {
                task.body = companion.body(snapshot.needs_state());
            }
            (SnapshotRequest::Load { snapshot }, _) => companion.on_load(snapshot),
            (SnapshotRequest::Write { .. } | SnapshotRequest::Read { .. }, _) => {}
        }
        Ok(())
    }

    /// Buffers a message. Drops and counts it if the node has no link to the peer.
    fn send<'m>(&self, to: NodeId, message: &Message<'m, M::Message<'m>>) {
        let LocalNode { limits, metrics, .. } = &*self.local;
        let Some(link) = self.peers.get(to) else { return metrics.dropped_unreachable.add(1) };
        let lane = if Cluster::<M>::is_urgent(message) { Lane::Urgent } else { Lane::Data };
        let encode = |buffer: &mut Vec<u8>| Cluster::<M>::encode_message(message, buffer);
        link.enqueue(lane, matches!(message, Message::Greeting(_)), limits, metrics, encode);
    }

    fn on_event(&mut self, event: Event<'_, M::Event<'_>, M::Ticket>) -> Option<Stop> {
        if let Some(companion) = self.companion.as_mut().filter(|_| !matches!(event, Event::Machine(_))) {
            companion.on_cluster_event(&event);
        }
        match event {
            Event::Machine(event) => self.on_machine_event(event),
            // Only its snapshot requests matter here.
            Event::Table(_) => {}
            Event::Dial(addresses) => self.peers.dial(&addresses),
            Event::Identity(identity) => self.storage.store_identity(identity.clone()),
            Event::Status(status) => {
                (self.on_status)(status);
                log_changes(&std::mem::replace(&mut self.status, status.clone()), status);
            }
            Event::Problem(problem) => log_problem(&problem),
            Event::Completed(ticket, result) => {
                for (_, reply) in self.pending_control.extract_if(.., |(of, _)| *of == ticket) {
                    reply(result.clone().map_err(Reason::Rejected));
                }
            }
            Event::Stopped(stop) => return Some(stop),
        }
        None
    }

    /// Passes an outcome to its client, and any other event to the observer.
    fn on_machine_event(&mut self, event: M::Event<'_>) {
        if let Some(problem) = M::problem(&event) {
            error!(code = "Q207", node = self.local.name(), "{problem}");
        }
        if let Some(companion) = &mut self.companion {
            return companion.on_event(event);
        }
        match M::outcome(event) {
            Ok((ticket, outcome)) => {
                self.local.metrics.outcomes.add(1);
                if !self.pending.remove(&ticket).is_some_and(|reply| reply.send(Ok(outcome))) {
                    self.local.metrics.unclaimed.add(1);
                }
            }
            Err(event) => (self.observer)(event),
        }
    }
}
