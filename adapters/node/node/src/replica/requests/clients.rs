//! The clients that are connected to this node. Their calls are served like those of its own handles.
//!
//! A client that follows the protocol stays within the limits here, so one that exceeds them is disconnected.
//!
//! The node keeps each answer to a command or a query until its client has read it, because the work is done.
//! It limits the memory of those answers before the work, by refusing calls that the client then repeats.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate::Instant;
use quorate::cluster::{Level, NodeState};
use quorate::codec::{self, Malformed};
use quorate::exactly_once::sequencer::{Commands, LockBatch, owner_of};
use quorate::exactly_once::{self, Heartbeat, MAX_REQUESTS, Refusal, Remedy, WINDOW_BYTES};

use super::MAX_WAITERS;
use crate::error::{Error, ErrorKind};
use crate::network::{ClientConnections, ConnectionId};
use crate::node::StopReason;
use crate::replica::health::{BUSY, NodeView, Phase};
use crate::replica::types::call::{Answer, Call, Response};
use crate::replica::types::callers::{Class, Executed, Outbox, RemoteCallers, Ticket, Value, downcast};
use crate::replica::types::parcel::Parcel;
use crate::sync::lock;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// The node begins no command or query for a client with this many unread bytes, and sends it no events.
const MAX_UNSENT_BYTES: usize = 8 << 20;
/// The bytes of answers, unread or expected, that the clients with work in progress share. The journal holds
/// more, so a client that changes its node still finds its replies.
const SHARED_ANSWER_BYTES: usize = 24 << 20;
/// Answers can be much larger than expected. Beyond this total, even a client that reads is disconnected.
const MAX_TOTAL_UNSENT_BYTES: usize = 1 << 30;
/// The size that is expected of the first answers to a client.
const FIRST_ANSWER_BYTES: usize = 64 << 10;
/// A step encodes no further answer after this many bytes, so that its heartbeats are on time.
const STEP_BYTES: usize = 1 << 20;
/// Answers share a message until their values have this many bytes.
const MESSAGE_BYTES: usize = 64 << 10;

type PackReply = fn(Value) -> Result<Parcel, Error>;
/// The connection and the number of the query that the application is running.
type RunningQuery = Option<(ConnectionId, u64)>;

/// What clients outside the cluster may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientAccess {
    None,
    ReadOnly,
    /// Reads and locks, but no commands.
    Locks,
    Full,
}

pub(super) struct Clients {
    pub(super) access: ClientAccess,
    /// See [`Limits::client_bytes`](crate::Limits::client_bytes).
    max_request_bytes: usize,
    pack_reply: PackReply,
    connected: BTreeMap<ConnectionId, Client>,
    /// The results of the calls that have completed since the last step.
    outbox: Outbox,
    /// The results that earlier steps have left, oldest first. They still count as requests in progress.
    completed: VecDeque<(Ticket, VecDeque<Executed>)>,
    /// The total size of the requests in progress, including those of clients that have disconnected.
    request_bytes: Arc<AtomicUsize>,
    /// The number of clients with work in progress.
    working_count: usize,
    heartbeat_at: Instant,
    was_ready: bool,
    /// The level that the clients were told.
    level: Level,
    /// The latest [announcement](crate::replica::ReplicaHandle::announce).
    announcement: Option<Parcel>,
    /// The last query that the running job has begun.
    running: Arc<Mutex<RunningQuery>>,
    /// The value of `running` at the last heartbeat.
    running_at_heartbeat: RunningQuery,
}

#[derive(Default)]
struct Client {
    /// Each call of the client has a weak reference to this, and so notices when the client has left.
    presence: Arc<()>,
    connected_at: Instant,
    requests: usize,
    request_bytes: usize,
    /// The number of commands and queries in progress, and the size that is expected of each answer.
    work: usize,
    expected_bytes: usize,
    /// The bytes that the client had yet to read at the last check, and those that it had read.
    unsent_bytes: usize,
    sent_bytes: u64,
    /// The requests since the client has had too many unread bytes.
    requests_while_behind: usize,
    /// The last check at which the client had read more, or everything.
    read_at: Instant,
    /// The [owner](owner_of) of the client's lock holders. The client's first lock call sets it.
    owner: Option<u32>,
    has_announcement: bool,
}

/// Shows the node which query of a client its application is running.
pub(super) struct Tracker {
    ticket: Ticket,
    presence: Weak<()>,
    running: Arc<Mutex<RunningQuery>>,
}

impl Tracker {
    /// Marks the query at `offset` in the run as running. Fails if the client has left, because the client
    /// has then sent the query to another node.
    pub(super) fn begin(&self, offset: usize) -> Result<(), Error> {
        if self.presence.strong_count() == 0 {
            return Err(Error::new(ErrorKind::Unavailable, "the client has left"));
        }
        *lock(&self.running) = Some((self.ticket.client, self.ticket.number.wrapping_add(offset as u64)));
        Ok(())
    }
}

/// A call that is within the limits of its client.
pub(super) struct Accepted {
    pub(super) call: Call,
    pub(super) callers: RemoteCallers,
    pub(super) tracker: Tracker,
}

impl Clients {
    pub(super) fn new(access: ClientAccess, max_request_bytes: usize, pack_reply: PackReply) -> Self {
        Self {
            access,
            max_request_bytes,
            pack_reply,
            connected: BTreeMap::new(),
            outbox: Outbox::default(),
            completed: VecDeque::new(),
            request_bytes: Arc::default(),
            working_count: 0,
            heartbeat_at: Instant::default(),
            was_ready: false,
            level: Level::FIRST,
            announcement: None,
            running: Arc::default(),
            running_at_heartbeat: None,
        }
    }

    /// Decodes one call of a client, at a node with this many `waiters`. Returns `None` if all its requests
    /// are refused. Fails if the client violates the protocol or exceeds its limits.
    pub(super) fn read(
        &mut self,
        node: NodeView<'_>,
        waiters: usize,
        id: ConnectionId,
        message: &[u8],
    ) -> Result<Option<Accepted>, Malformed> {
        let exactly_once::Request { number, id: command_id, mut call } =
            codec::decode_exact::<exactly_once::Request<Call>>(message)?;
        let client = self.connected.get_mut(&id).ok_or(Malformed::Content)?;

        let count = call.count();
        if !(1..=Commands::MAX_COUNT.into()).contains(&count) {
            return Err(Malformed::Content);
        }

        // These limits are higher than the client's own, because the node may still work on requests that the
        // client has abandoned.
        if client.requests + count > 2 * MAX_REQUESTS || client.request_bytes >= 4 * WINDOW_BYTES {
            return Err(Malformed::Content);
        }
        // Refusals take memory too.
        if client.unsent_bytes >= MAX_UNSENT_BYTES {
            client.requests_while_behind += count;
        }
        if client.requests_while_behind > 16 * MAX_REQUESTS {
            return Err(Malformed::Content);
        }

        let mut size_bytes = message.len();
        let class = match &mut call {
            Call::Command(command) => {
                command.id = command_id.map(Box::new);
                Class::Command
            }
            Call::Commands(run) => {
                run.id = command_id.map(Box::new);
                Class::Command
            }
            Call::Lock(call) => {
                call.is_of_client = true;
                client.own(call.holder)?
            }
            Call::Locks(batch) if batch.steps.len() > LockBatch::MAX_STEPS => return Err(Malformed::Content),
            Call::Locks(batch) => {
                batch.is_of_client = true;
                // A step is much larger in memory than in its message.
                size_bytes = size_bytes.max(size_of_val(batch.steps.as_slice()));
                client.own(batch.holder)?
            }
            Call::LockNews(request) => client.own(request.holder)?,
            // A watch from a node that has crashed learns soon how far it is. Otherwise it could move on
            // with its old index until each node has restarted, and has lost the events after that index.
            Call::Events { timeout, .. } => {
                *timeout = node.now.since(client.connected_at).min(*timeout);
                Class::Other
            }
            Call::Query(..) | Call::Queries(..) => Class::Query,
            Call::Index => Class::Other,
        };
        Ok(self.admit(node, waiters, Ticket { client: id, number, count, size_bytes, class }, call))
    }

    /// Counts a call against the limits of its client. Refuses all its requests if the node is shutting down,
    /// and those for which an overloaded node has no space.
    fn admit(&mut self, node: NodeView<'_>, waiters: usize, ticket: Ticket, call: Call) -> Option<Accepted> {
        let Clients { connected, outbox, request_bytes, working_count, running, .. } = self;
        let client = connected.get_mut(&ticket.client)?;
        let mut capacity = ticket.count;
        if ticket.class.is_work() {
            *working_count += usize::from(client.work == 0);
            capacity = capacity.min(client.work_capacity(*working_count));
            client.work += ticket.count;
        }
        client.requests += ticket.count;
        client.request_bytes += ticket.size_bytes;
        let total_bytes = request_bytes.fetch_add(ticket.size_bytes, Ordering::Relaxed);

        let mut callers = RemoteCallers {
            ticket,
            presence: Arc::downgrade(&client.presence),
            outbox: Arc::clone(outbox),
            request_bytes: Arc::clone(request_bytes),
        };
        let tracker =
            Tracker { ticket, presence: Arc::downgrade(&client.presence), running: Arc::clone(running) };

        // A lease would expire if its renewals were refused, so lock calls pass during overload.
        let is_lock_call = ticket.class == Class::Lock;
        let lacks_space = total_bytes >= self.max_request_bytes && !is_lock_call;
        // The last waiters are reserved for callers in this process.
        let reserved = if is_lock_call { MAX_WAITERS / 8 } else { MAX_WAITERS / 4 };
        let capacity = capacity.min((MAX_WAITERS - reserved).saturating_sub(waiters));
        let is_forbidden = self.access == ClientAccess::ReadOnly && call.is_write();
        // Rule replica.clients.commands: A client of a service neither votes nor decides.
        let is_internal = self.access == ClientAccess::Locks && ticket.class == Class::Command;
        if node.phase != Phase::Running {
            callers.fail(&StopReason::Shutdown.into());
        } else if is_forbidden {
            callers.fail(&Error::new(ErrorKind::Refused, "clients of this cluster may only read"));
        } else if is_internal {
            let message = "only the nodes of this service send commands: call its methods on a node";
            callers.fail(&Error::new(ErrorKind::Refused, message));
        } else if lacks_space || capacity == 0 {
            callers.fail(&Error::overloaded());
        } else if capacity < ticket.count {
            let admitted = callers.split_to(capacity);
            callers.fail(&Error::overloaded());
            return Some(Accepted { call: call.part(0..capacity), callers: admitted, tracker });
        } else {
            return Some(Accepted { call, callers, tracker });
        }
        None
    }

    /// Registers new and closed connections, sends the answers to completed calls, and sends heartbeats when
    /// they are due. While the node `is_paused`, its clients should use a peer.
    pub(super) fn flush(
        &mut self,
        node: NodeView<'_>,
        is_paused: bool,
        connections: &mut ClientConnections<'_>,
    ) {
        if std::mem::replace(&mut self.level, node.log.level) != node.log.level {
            for id in self.connected.keys() {
                send_level(node, *id, connections);
            }
            // The heartbeat has the version, which an upgrade raises together with the level.
            self.heartbeat_at = node.now;
        }

        let changes = connections.take_changes();
        let has_changes = !changes.is_empty();
        for (id, has_connected) in changes {
            if has_connected {
                self.connected.insert(id, Client::new(node.now));
                send_interface(node, id, connections);
                send_level(node, id, connections);
                connections.send(id, &heartbeat(node, is_paused));
            } else if let Some(client) = self.connected.remove(&id) {
                self.working_count -= usize::from(client.work > 0);
            }
        }

        let is_periodic = node.now >= self.heartbeat_at;
        if is_periodic {
            self.heartbeat_at = node.now.after(HEARTBEAT_INTERVAL);
            self.report_slow_query(connections);
        }

        if is_periodic || has_changes {
            self.send_announcement(node, connections);
        }

        let has_answers = self.answer_all(node, connections);

        // A client that learns that it should leave does not wait for its answers.
        let is_ready = node.can_serve() && !is_paused;
        if !is_ready && self.has_answers() {
            return;
        }
        let is_heartbeat_due = is_periodic || is_ready != self.was_ready;
        self.was_ready = is_ready;
        if is_heartbeat_due && !self.connected.is_empty() {
            let heartbeat = heartbeat(node, is_paused);
            for id in self.connected.keys() {
                connections.send(*id, &heartbeat);
            }
        }

        if is_heartbeat_due || has_answers {
            self.limit_unsent(node.now, node.health.timeout, connections);
        }
    }

    /// Sends the latest announcement to the clients that lack it.
    fn send_announcement(&mut self, node: NodeView<'_>, connections: &mut ClientConnections<'_>) {
        let Clients { connected, announcement, .. } = self;
        let new_announcement = lock(&node.health.publisher.0.new_announcement).take();
        if new_announcement.is_some() {
            *announcement = new_announcement;
            for client in connected.values_mut() {
                client.has_announcement = false;
            }
        }

        let (Some(cluster), Some(parcel)) = (node.log.cluster, announcement) else { return };
        for (id, client) in connected.iter_mut().filter(|(_, client)| !client.has_announcement) {
            connections.send(*id, &Response::Announcement(cluster, Answer::Announcement(parcel.clone())));
            client.has_announcement = true;
        }
    }

    /// Sends the answers to calls for locks, and as many others as one step may. Returns true if there were
    /// any.
    fn answer_all(&mut self, node: NodeView<'_>, connections: &mut ClientConnections<'_>) -> bool {
        let new = std::mem::take(&mut *lock(&self.outbox));
        let has_answers = !new.is_empty() || self.has_answers();

        for (mut ticket, mut results) in new {
            if ticket.class == Class::Lock {
                self.answer(node, &mut ticket, &mut results, usize::MAX, connections);
            } else {
                self.completed.push_back((ticket, results));
            }
        }

        let mut step_bytes = 0;
        while step_bytes < STEP_BYTES
            && let Some((mut ticket, mut results)) = self.completed.pop_front()
        {
            step_bytes += self.answer(node, &mut ticket, &mut results, STEP_BYTES - step_bytes, connections);
            if !results.is_empty() {
                self.completed.push_front((ticket, results));
            }
        }
        has_answers
    }

    /// Sends results to their client, until their values have `max_bytes`. Returns the size of those values.
    fn answer(
        &mut self,
        node: NodeView<'_>,
        ticket: &mut Ticket,
        results: &mut VecDeque<Executed>,
        max_bytes: usize,
        connections: &mut ClientConnections<'_>,
    ) -> usize {
        let Some(client) = self.connected.get_mut(&ticket.client) else {
            results.clear();
            return 0;
        };

        let mut packed = Vec::with_capacity(results.len());
        let mut total_bytes = 0;
        while total_bytes < max_bytes
            && let Some(result) = results.pop_front()
        {
            let result = result.and_then(|(value, index)| match ticket.class {
                Class::Command => Ok(Answer::Value(index, (self.pack_reply)(value)?)),
                Class::Query | Class::Lock | Class::Other => Ok(downcast(value)),
            });
            // A refusal says nothing about the size of answers.
            let is_overloaded = result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Overloaded);
            if ticket.class.is_work() && !is_overloaded {
                client.expected_bytes = value_bytes(&result).max(client.expected_bytes / 2);
            }
            total_bytes += value_bytes(&result);
            packed.push(result);
        }

        let answered = ticket.split_to(packed.len());
        client.requests -= answered.count;
        client.request_bytes -= answered.size_bytes;
        if answered.class.is_work() {
            client.work -= answered.count;
            self.working_count -= usize::from(client.work == 0);
        }

        send_results(node, answered, packed, connections);
        total_bytes
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        if self.has_answers() {
            return Some(Instant::default());
        }
        (!self.connected.is_empty()).then_some(self.heartbeat_at)
    }

    /// Returns true if the next step has answers to send.
    pub(super) fn has_answers(&self) -> bool {
        !self.completed.is_empty()
    }

    pub(super) fn on_job_done(&self) {
        *lock(&self.running) = None;
    }

    /// Tells a client that its query is slow, if the same query was already running at the previous
    /// heartbeat.
    fn report_slow_query(&mut self, connections: &mut ClientConnections<'_>) {
        let running = *lock(&self.running);
        // A client learns which of its queries keeps the node busy.
        if let Some((client, number)) = running.filter(|_| self.running_at_heartbeat == running) {
            connections.send(client, &Response::Slow(number));
        }
        self.running_at_heartbeat = running;
    }

    /// Notes what each client has read. Then disconnects clients that hold too much memory, the largest
    /// first: those that have read nothing for a `timeout`, and in an emergency the others too.
    fn limit_unsent(&mut self, now: Instant, timeout: Duration, connections: &mut ClientConnections<'_>) {
        let mut total_bytes = 0;
        for (id, client) in &mut self.connected {
            client.on_checked(now, *id, connections);
            total_bytes += client.unsent_bytes;
        }
        if total_bytes < MAX_UNSENT_BYTES {
            return;
        }

        let is_stuck = |client: &Client| now.since(client.read_at) >= timeout;
        let mut suspects = Vec::from_iter(
            self.connected.iter().map(|(id, client)| (is_stuck(client), client.unsent_bytes, *id)),
        );
        suspects.sort_unstable();
        for (is_stuck, bytes, id) in suspects.into_iter().rev() {
            let holds_much = bytes >= MAX_UNSENT_BYTES || total_bytes > SHARED_ANSWER_BYTES;
            if (is_stuck && holds_much) || total_bytes > MAX_TOTAL_UNSENT_BYTES {
                connections.close(id);
                total_bytes -= bytes;
            }
        }
    }
}

impl Client {
    fn new(now: Instant) -> Self {
        Self { connected_at: now, read_at: now, expected_bytes: FIRST_ANSWER_BYTES, ..Self::default() }
    }

    /// Checks that all lock holders of the connection have one owner, so that the client cannot exceed its
    /// share of the lock table.
    fn own(&mut self, holder: u64) -> Result<Class, Malformed> {
        let owner = *self.owner.get_or_insert(owner_of(holder));
        if owner == owner_of(holder) { Ok(Class::Lock) } else { Err(Malformed::Content) }
    }

    /// The further commands and queries that the client may have before it has to read answers, while
    /// `working_count` clients have work.
    fn work_capacity(&self, working_count: usize) -> usize {
        let owed_bytes = self.unsent_bytes.saturating_add(self.work.saturating_mul(self.expected_bytes));
        let free_bytes = (SHARED_ANSWER_BYTES / working_count).saturating_sub(owed_bytes);
        if self.unsent_bytes >= MAX_UNSENT_BYTES {
            0
        } else {
            free_bytes.div_ceil(self.expected_bytes.max(1))
        }
    }

    fn on_checked(&mut self, now: Instant, id: ConnectionId, connections: &ClientConnections<'_>) {
        let had_read_all = self.unsent_bytes == 0;
        let sent_before = self.sent_bytes;
        self.unsent_bytes = connections.unsent_bytes(id);
        self.sent_bytes = connections.sent_bytes(id);
        if had_read_all || self.sent_bytes > sent_before {
            self.read_at = now;
        }
        if self.unsent_bytes < MAX_UNSENT_BYTES {
            self.requests_while_behind = 0;
        }
    }
}

fn send_interface(node: NodeView<'_>, id: ConnectionId, connections: &mut ClientConnections<'_>) {
    // A client of the first release has no marked fields, and would take them for a changed type.
    let version = if connections.is_of_first_release(id) { 1 } else { u8::MAX };
    let interface = Box::new(node.applier.recording.types.interface.in_version(version));
    connections.send(id, &Response::Welcome(Answer::Interface(interface)));
}

fn send_level(node: NodeView<'_>, id: ConnectionId, connections: &mut ClientConnections<'_>) {
    // A client of the first release could not decode the message.
    if !connections.is_of_first_release(id) {
        connections.send(id, &Response::Welcome(Answer::Level(node.log.level)));
    }
}

fn value_bytes(result: &Result<Answer, Error>) -> usize {
    if let Ok(Answer::Value(_, parcel)) = result { parcel.bytes.len() } else { 0 }
}

/// Sends a result for each request of a ticket. Small answers share a message, and each error has its own.
fn send_results(
    node: NodeView<'_>,
    mut ticket: Ticket,
    results: Vec<Result<Answer, Error>>,
    connections: &mut ClientConnections<'_>,
) {
    let mut results = results.into_iter();
    while results.len() > 0 {
        let sizes = results.as_slice().iter().map_while(|result| result.is_ok().then(|| value_bytes(result)));
        let totals = sizes.scan(0, |total, size_bytes| {
            *total += size_bytes;
            Some(*total)
        });
        let count = totals.take_while(|total| *total <= MESSAGE_BYTES).count();

        if count > 1 {
            let Ticket { client, number, .. } = ticket.split_to(count);
            let answers = results.by_ref().take(count).flatten().collect();
            connections
                .send(client, &Response::Answers { number, version: node.log.delivered.version, answers });
        } else if let Some(result) = results.next() {
            send_result(node, ticket.split_to(1), result, connections);
        }
    }
}

/// An answer that is too large to send is replaced by an error.
fn send_result(
    node: NodeView<'_>,
    Ticket { client: id, number, class, .. }: Ticket,
    result: Result<Answer, Error>,
    connections: &mut ClientConnections<'_>,
) {
    // One entry may wake thousands of watches. The node still has their events when they ask again.
    let is_watch = matches!(result, Ok(Answer::Events { .. }));
    let must_wait = is_watch && connections.unsent_bytes(id) >= MAX_UNSENT_BYTES;
    let result = if must_wait { Err(Error::overloaded()) } else { result };

    let result = match result.map_err(refusal) {
        Err(refusal) if connections.is_of_first_release(id) => {
            Err(Refusal { error: refusal.error.without_reason(), ..refusal })
        }
        result => result,
    };

    let version = node.log.delivered.version;
    let reply = Response::Reply { number, version, result };
    if class == Class::Lock {
        return connections.send_first(id, &reply);
    }
    if connections.send(id, &reply) {
        return;
    }

    let error = if is_watch {
        let message =
            "the events of one entry have more than 8 MiB: read the state, and watch from its index";
        Error::new(ErrorKind::TooOld, message)
    } else {
        Error::new(ErrorKind::Refused, "the answer has more than 8 MiB: ask for less at once")
    };
    let result = Err(Refusal { error, is_in_doubt: true, remedy: Remedy::None });
    connections.send(id, &Response::Reply { number, version, result });
}

/// The heartbeat for clients. It reports whether this node serves all calls, only lock calls, or none.
fn heartbeat(node: NodeView<'_>, is_paused: bool) -> Response {
    let Some(cluster) = node.log.cluster else { return Response::NotReady(node.obstacle()) };
    let heartbeat = Heartbeat { cluster, version: node.log.delivered.version, index: node.log.committed };

    let is_busy = is_paused && node.can_serve_locks();
    if is_busy {
        Response::Busy(heartbeat, Error::new(ErrorKind::Unavailable, BUSY))
    } else if node.can_serve() {
        let members = node.health.report.status.members.iter();
        let active = members.filter(|member| member.state == NodeState::Active);
        Response::Ready(heartbeat, active.map(|member| member.address.clone()).collect())
    } else if node.can_serve_locks() {
        Response::Stalled(heartbeat, node.obstacle())
    } else {
        Response::NotReady(node.obstacle())
    }
}

/// Wraps an error for a client, with the remedy that tells the client whether and where to retry.
fn refusal(error: Error) -> Refusal<Error> {
    let remedy = match error.kind() {
        ErrorKind::Overloaded => Remedy::Later,
        ErrorKind::Forgotten => Remedy::NewId,
        ErrorKind::Unavailable | ErrorKind::Stopped => Remedy::Elsewhere,
        // Another node may run another release, or may still have the reply or the events.
        ErrorKind::Outdated | ErrorKind::ReplyLost | ErrorKind::TooOld => Remedy::AnyOther,
        ErrorKind::LockLost => Remedy::Final,
        // The reason is the result of the command's only execution, so no earlier attempt is in doubt.
        ErrorKind::Refused if error.reason().is_some() => Remedy::Final,
        ErrorKind::Refused
        | ErrorKind::Aborted
        | ErrorKind::Setup
        | ErrorKind::Mixed
        | ErrorKind::Encoding
        | ErrorKind::Restored
        | ErrorKind::OtherCluster => Remedy::None,
    };
    Refusal { is_in_doubt: error.may_have_taken_effect(), error, remedy }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedy_follows_the_kind_and_not_the_message() {
        for (error, remedy) in [(Error::overloaded(), Remedy::Later), (Error::forgotten(), Remedy::NewId)] {
            assert_eq!(refusal(Error::new(error.kind(), "other words")).remedy, remedy);
            // An application may quote such an error when it refuses a command.
            assert_eq!(refusal(Error::new(ErrorKind::Refused, error)).remedy, Remedy::None);
        }
    }

    #[test]
    fn reason_of_the_application_ends_the_doubt_of_earlier_attempts() {
        let error = Error::new(ErrorKind::Refused, "no").with_reason(bytes::Bytes::new());
        let Refusal { is_in_doubt, remedy, .. } = refusal(error);
        assert_eq!((is_in_doubt, remedy), (false, Remedy::Final));
    }
}
