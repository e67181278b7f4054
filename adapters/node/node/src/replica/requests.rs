//! The requests of handles and clients, from their arrival until the log has ordered them, and the callers
//! that wait for a lock or for events.
//!
//! The inputs are requests, the outcomes of the log, and events. The outputs are proposals to the log,
//! answers to callers, and the callers that continue to wait in [another part](Output).

mod calls;
mod clients;
mod history;
mod lock_waits;
mod queue;
pub(super) mod request;

pub(crate) use clients::ClientAccess;

use std::collections::{BTreeMap, VecDeque};

use quorate::cluster::{Cluster, Level, Problem, Reason};
use quorate::codec::Malformed;
use quorate::exactly_once::sequencer::{self, Disposition, Sequencer, Verdict};
use quorate::lock_service::{self, SessionId};
use quorate::replicated::{Failure, Outcome, Ticket};
use quorate::{CommandIndex, Event, Instant};

use super::applier::state_type::StateType;
use super::applier::waiter::Waiters;
use super::applier::worker::{Frozen, Handler, Reader};
use super::health::NodeView;
use super::types::END_OF_TIME;
use super::types::call::{Answer, LockRequest, check_key};
use super::types::log::CommandLog;
use crate::error::{Error, ErrorKind};
use crate::limits::Limits;
use crate::network::{ClientConnections, ConnectionId};
use crate::node::{Reply, earliest};
use calls::Calls;
use clients::Clients;
use history::History;
use lock_waits::LockWaits;
use queue::{Admitted, Batch, Queue};
use request::{ReadKind, Request};
use std::time::Duration;

/// The most callers that wait at a node. Further ones are refused.
pub(super) const MAX_WAITERS: usize = 1 << 16;
/// The longest key of a watch.
const MAX_WATCHED_BYTES: usize = 1024;

pub(super) struct Requests {
    queue: Queue,
    clients: Clients,
    calls: Calls,
    lock_waits: LockWaits,
    history: History,
    outputs: VecDeque<Output>,
}

/// Callers that now wait for the application.
pub(super) enum Output {
    /// The log has accepted a run, whose first command has this index.
    Commands(CommandIndex, Waiters),
    /// The reads may run after the entries that the log has delivered.
    Reads(Vec<Reader>, Waiters),
    Backup(Reply<Result<Frozen, Error>>),
}

impl Requests {
    pub(super) fn new(
        state_type: StateType,
        access: ClientAccess,
        queries: BTreeMap<&'static str, Handler>,
        limits: &Limits,
    ) -> Self {
        Self {
            queue: Queue::new(limits.keys),
            clients: Clients::new(access, limits.client_bytes, state_type.pack_reply),
            calls: Calls::new(state_type, queries),
            lock_waits: LockWaits::default(),
            history: History::new(limits.event_bytes, state_type.release),
            outputs: VecDeque::new(),
        }
    }

    /// Accepts a request of a handle or of a client.
    pub(super) fn on_request(&mut self, node: NodeView<'_>, mut request: Request) {
        if let Err(error) = self.check(node, &request) {
            return request.fail(error);
        }

        let capacity = MAX_WAITERS - self.waiters(node);
        if request.count() > capacity {
            self.accept(node, request.split_to(capacity));
            return request.fail(Error::overloaded());
        }
        self.accept(node, request);
    }

    fn accept(&mut self, node: NodeView<'_>, request: Request) {
        match request {
            Request::Lock(LockRequest::News(request), reply) => self.lock_waits.poll(node, request, reply),
            Request::Commands(..)
            | Request::Lock(..)
            | Request::BreakLock(..)
            | Request::SetLimits(..)
            | Request::Reads(ReadKind::Linearizable, ..) => {
                self.queue.push(node.now, request);
            }
            Request::Reads(ReadKind::Local, reads, callers) => {
                self.outputs.push_back(Output::Reads(reads, Waiters::new(node.now, callers)));
            }
            Request::Watch { key, after, timeout, reply } => {
                self.history.watch(key, after, node.now.after(timeout.min(node.health.timeout)), reply);
            }
            Request::Freeze(reply) => self.outputs.push_back(Output::Backup(reply)),
        }
    }

    fn check(&self, node: NodeView<'_>, request: &Request) -> Result<(), Error> {
        let lacks_space = self.queue.is_full() && !matches!(request, Request::Lock(..));
        if self.waiters(node) >= MAX_WAITERS || lacks_space {
            return Err(Error::overloaded());
        }

        // The leader could commit a write, but this node would never apply it.
        if let Some(Problem::LostDirectory(cause)) = node.health.report.status.problems.first()
            && request.is_write()
        {
            return Err(Error::new(ErrorKind::Unavailable, cause));
        }

        // A client may have learned the level from another node.
        // A node stores no new kind of entry before it has recorded the level of that kind.
        if matches!(request, Request::Lock(LockRequest::Batch(_), _) | Request::SetLimits(..))
            && node.log.level < Level::SHARED_SESSIONS
        {
            return Err(Error::new(
                ErrorKind::Unavailable,
                "this node has yet to learn of the finished upgrade",
            ));
        }

        // A lock is valid only in the cluster that has granted it.
        if let Some(granting_cluster) = request.granting_cluster()
            && granting_cluster != node.log.cluster.ok_or_else(|| node.unavailable())?
        {
            return Err(Error::lock_lost(
                "another cluster or shard has granted it, or this one before its restore",
            ));
        }

        let is_blocked = if let Request::Watch { key, .. } = request {
            check_key(key, MAX_WATCHED_BYTES)?;
            node.applier.difference().is_some()
        } else {
            // Services act on what they read, and another cluster may serve in place of this one.
            matches!(request, Request::Reads(ReadKind::Local, ..)) && node.log.awaits_list
        };
        if is_blocked { Err(node.obstacle()) } else { Ok(()) }
    }

    /// Handles the message of a client. An error closes its connection.
    pub(super) fn on_message(
        &mut self,
        node: NodeView<'_>,
        client: ConnectionId,
        message: &[u8],
    ) -> Result<(), Malformed> {
        let call = self.clients.read(node, self.waiters(node), client, message)?;
        for request in call.map(|call| self.calls.requests(call)).unwrap_or_default() {
            self.on_request(node, request);
        }
        Ok(())
    }

    /// Handles the log's outcome for a pending batch.
    pub(super) fn on_outcome(&mut self, node: NodeView<'_>, ticket: Ticket, outcome: Outcome<Sequencer>) {
        let Some(batch) = self.queue.remove_pending(ticket) else { return };
        self.queue.retry();

        match outcome {
            Outcome::Applied {
                reply: reply @ (sequencer::Reply::Runs(_) | sequencer::Reply::Commands(_)),
                ..
            } => {
                self.on_verdicts(node, batch, reply.into_verdicts());
            }
            Outcome::Applied { .. } | Outcome::Queried(()) => {
                for (offset, admitted) in batch.requests.into_iter().enumerate() {
                    self.complete(node, admitted, offset, &outcome);
                }
            }
            Outcome::Failed(Failure::TooLarge) => batch.fail(&node.unavailable()),
            Outcome::Failed(_) | Outcome::MembersChanged => batch.fail_in_doubt(&node.unavailable()),
        }
    }

    /// Passes on the request at `offset` in a batch that has succeeded.
    fn complete(
        &mut self,
        node: NodeView<'_>,
        admitted: Admitted,
        offset: usize,
        outcome: &Outcome<Sequencer>,
    ) {
        use Outcome::{Applied, Queried};
        use sequencer::Reply;

        let Admitted { arrived_at, request } = admitted;
        match (request, outcome) {
            (
                Request::Lock(LockRequest::Single(call), reply),
                Applied { reply: Reply::Lock(outcome), .. },
            ) => {
                self.lock_waits.on_outcome(node, &call, outcome.clone(), reply);
            }
            (Request::Lock(LockRequest::Batch(_), reply), Applied { reply: Reply::Locks(outcomes), .. })
                if offset < outcomes.len() =>
            {
                let cluster = node.log.cluster.expect("only the log of a member has outcomes");
                reply.answer(Ok(Answer::Locks(cluster, Box::new(outcomes[offset].clone()))));
            }
            (Request::SetLimits(_, reply), Applied { reply: Reply::LockCapacity, .. }) => {
                reply.answer(Ok(()));
            }
            (Request::BreakLock(_, reply), Applied { reply: Reply::BreakLock(was_held), .. }) => {
                reply.answer(Ok(*was_held));
            }
            (Request::Reads(_, reads, callers), Queried(())) => {
                self.outputs.push_back(Output::Reads(reads, Waiters::new(arrived_at, callers)));
            }
            (Request::Commands(run, callers), Queried(())) if run.version > node.log.active_version() => {
                callers.fail(&Reason::Version(run.version).into());
            }
            (request @ Request::Commands(..), Queried(())) => {
                self.queue.resume(Admitted { arrived_at, request });
            }
            // Only a faulty peer can make the log reply to another operation than this node has submitted.
            (request, _) => request.fail(node.unavailable().in_doubt()),
        }
    }

    /// Divides the runs of a batch among the log's verdicts.
    fn on_verdicts(&mut self, node: NodeView<'_>, batch: Batch, verdicts: Vec<Verdict>) {
        let mut verdicts = verdicts.into_iter();
        for Admitted { arrived_at, request } in batch.requests {
            let Request::Commands(_, callers) = request else {
                request.fail(node.unavailable().in_doubt());
                continue;
            };
            node.health.publisher.on_committed(callers.count(), node.now.since(arrived_at));

            let mut waiters = Waiters::new(arrived_at, callers);
            while waiters.count() > 0 {
                // Only a faulty peer can make the log judge other commands than this node has submitted.
                let Some(verdict) =
                    verdicts.next().filter(|verdict| (1..=waiters.count()).contains(&verdict.count))
                else {
                    waiters.fail(&node.unavailable().in_doubt());
                    break;
                };
                self.on_disposition(verdict.disposition, waiters.split_to(verdict.count));
            }
        }
    }

    /// Handles the log's disposition of commands. The callers of accepted commands wait for the application.
    /// A duplicate gets the cached reply, and anything else fails the callers.
    fn on_disposition(&mut self, disposition: Disposition, waiters: Waiters) {
        let error = match disposition {
            Disposition::Accepted(first) => return self.outputs.push_back(Output::Commands(first, waiters)),
            Disposition::Repeated(first) => {
                let reads = (0..waiters.count()).map(|_| self.calls.cached_reply(first)).collect();
                let waiters = Waiters { is_repetition: true, ..waiters };
                return self.outputs.push_back(Output::Reads(reads, waiters));
            }
            Disposition::Conflict => Error::new(
                ErrorKind::Refused,
                "the key was used for another command: give each command its own key",
            ),
            Disposition::Unknown => Error::forgotten(),
            Disposition::KeysFull => Error::new(
                ErrorKind::Overloaded,
                "the table of idempotency keys is full: retry when some have expired, or raise \
                 `limits.keys.table_bytes`",
            ),
            Disposition::LockLost => Error::lock_lost("the log has refused the command"),
        };
        waiters.fail(&error);
    }

    pub(super) fn on_wait_ended(&mut self, session: SessionId, outcome: lock_service::Reply) {
        self.lock_waits.on_ended(session, outcome);
    }

    pub(super) fn on_lock_news(&mut self, holder: u64) {
        self.lock_waits.on_news(holder);
    }

    /// A snapshot may have skipped the grant of a lock, so all waiting holders have to ask again.
    pub(super) fn on_snapshot_loaded(&mut self) {
        self.lock_waits.expire(END_OF_TIME);
    }

    /// Handles the end of a job, as [`History::on_applied`].
    pub(super) fn on_applied(
        &mut self,
        applied: CommandIndex,
        events: Vec<(CommandIndex, Event)>,
        gap: Option<CommandIndex>,
    ) {
        self.calls.on_job_done();
        self.clients.on_job_done();
        self.history.on_applied(applied, events, gap);
    }

    /// Asks for another step, because an obstacle for the queued requests may be gone.
    pub(super) const fn retry(&mut self) {
        self.queue.retry();
    }

    /// Submits the queued requests in their order, as far as the log and the application keep up.
    pub(super) fn submit(&mut self, node: NodeView<'_>, machine: &mut Cluster<CommandLog>) {
        self.queue.submit(node, machine);
    }

    pub(super) fn end_step(&mut self, node: NodeView<'_>, machine: &Cluster<CommandLog>) {
        if let Some(log) = machine.machine() {
            self.lock_waits.answer_polls(log.application());
        }
        self.history.end_step();
        self.history.set_held(node.applier.gate.hides_state());
    }

    /// Sends answers and heartbeats to the clients. While the node `is_paused`, they should use a peer.
    pub(super) fn flush(
        &mut self,
        node: NodeView<'_>,
        is_paused: bool,
        mut connections: ClientConnections<'_>,
    ) {
        self.clients.flush(node, is_paused, &mut connections);
    }

    pub(super) fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Times out the waits for locks, and the watches.
    pub(super) fn expire(&mut self, node: NodeView<'_>) {
        if node.log.is_stopping {
            self.queue.fail_late_pending(node);
        }
        self.lock_waits.expire(node.now);
        self.expire_watches(node, node.now);
    }

    /// Answers the watchers whose wait ends by the time `due`. They get an error if this node cannot serve.
    pub(super) fn expire_watches(&mut self, node: NodeView<'_>, due: Instant) {
        let error = (!node.can_serve()).then(|| node.obstacle());
        self.history.expire(due, error.as_ref());
    }

    /// Tells the watchers how far they are, because some node may lose its earlier events in a restart.
    pub(super) fn advance_watches(&mut self) {
        self.history.expire(END_OF_TIME, None);
    }

    /// Fails the requests that have not reached the log. Watchers learn how far they are.
    pub(super) fn fail_queued(&mut self, error: &Error) {
        self.queue.fail_queued(error);
        self.advance_watches();
    }

    pub(super) fn fail_queued_commands(&mut self, error: &Error) {
        self.queue.fail_queued_commands(error);
    }

    /// Ends all waits for a log that has stopped. Queued requests have had no effect, so they can wait for
    /// the next machine.
    pub(super) fn on_log_stopped(&mut self, error: &Error) {
        self.queue.fail_pending(error);
        self.lock_waits.expire(END_OF_TIME);
        self.advance_watches();
    }

    pub(super) fn deadline(&self, timeout: Duration) -> Option<Instant> {
        earliest([self.queue.deadline(timeout), self.clients.deadline()])
    }

    pub(super) fn serves_clients(&self) -> bool {
        self.clients.access != ClientAccess::None
    }

    pub(super) fn has_queued_commands(&self) -> bool {
        self.queue.has_queued_commands()
    }

    pub(super) fn has_pending(&self) -> bool {
        self.queue.has_pending()
    }

    /// Returns true while a watch or a lock session waits for an entry that any node may propose.
    pub(super) fn awaits_commits(&self) -> bool {
        self.history.has_watchers() || !self.lock_waits.is_empty()
    }

    pub(super) fn has_unsent_answers(&self) -> bool {
        self.clients.has_answers()
    }

    fn waiters(&self, node: NodeView<'_>) -> usize {
        self.queue.waiters() + node.applier.backlog.waiters()
    }

    pub(super) fn assert_invariants(&self) {
        self.queue.assert_invariants();
        assert!(self.outputs.is_empty(), "a caller moves on before the next entry is delivered");
    }
}
