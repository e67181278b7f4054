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
use quorate::exactly_once::sequencer::{LockBatch, owner_of};
use quorate::exactly_once::{self, Heartbeat, MAX_REQUESTS, Refusal, Remedy, WINDOW_BYTES};

use super::MAX_WAITERS;
use crate::error::{Error, ErrorKind};
use crate::network::{ClientConnections, ConnectionId};
use crate::node::{Caller, StopReason};
use crate::replica::applier::waiter::Executed;
use crate::replica::applier::worker::Value;
use crate::replica::health::{BUSY, NodeView, Phase};
use crate::replica::types::call::{Answer, Call, Response};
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

type PackReply = fn(Value) -> Result<Parcel, Error>;
type Outbox = Arc<Mutex<Vec<(Ticket, Completion)>>>;

enum Completion {
    Answer(Result<Answer, Error>),
    /// The reply to a command, which has yet to be encoded.
    Executed(Executed),
}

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
    completed: VecDeque<(Ticket, Completion)>,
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
    running: Arc<Mutex<Option<Ticket>>>,
    /// The value of `running` at the last heartbeat.
    running_at_heartbeat: Option<Ticket>,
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

#[derive(Clone, Copy, PartialEq, Eq)]
struct Ticket {
    client: ConnectionId,
    number: u64,
    size_bytes: usize,
    class: Class,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    /// A command or a query, whose answer may be large and is never dropped.
    Work,
    /// A call to the lock table, which nothing holds back.
    Lock,
    Other,
}

pub(super) struct RemoteCaller {
    ticket: Ticket,
    presence: Weak<()>,
    outbox: Outbox,
    request_bytes: Arc<AtomicUsize>,
}

/// Shows the node which query of a client its application is running.
pub(super) struct Tracker {
    ticket: Ticket,
    presence: Weak<()>,
    running: Arc<Mutex<Option<Ticket>>>,
}

impl Tracker {
    /// Marks the query as running. Fails if the client has left, because the client has then sent the query
    /// to another node.
    pub(super) fn begin(&self) -> Result<(), Error> {
        if self.presence.strong_count() == 0 {
            return Err(Error::new(ErrorKind::Unavailable, "the client has left"));
        }
        *lock(&self.running) = Some(self.ticket);
        Ok(())
    }
}

impl Drop for RemoteCaller {
    fn drop(&mut self) {
        self.request_bytes.fetch_sub(self.ticket.size_bytes, Ordering::Relaxed);
    }
}

impl RemoteCaller {
    pub(super) fn fail(self, error: Error) {
        self.complete(Completion::Answer(Err(error)));
    }

    fn complete(self, completion: Completion) -> bool {
        lock(&self.outbox).push((self.ticket, completion));
        self.is_present()
    }

    fn is_present(&self) -> bool {
        self.presence.strong_count() > 0
    }
}

impl Caller<Result<Answer, Error>> for RemoteCaller {
    fn is_waiting(&self) -> bool {
        self.is_present()
    }

    fn answer(self: Box<Self>, result: Result<Answer, Error>) -> bool {
        self.complete(Completion::Answer(result))
    }
}

impl Caller<Result<Executed, Error>> for RemoteCaller {
    fn is_waiting(&self) -> bool {
        self.is_present()
    }

    fn answer(self: Box<Self>, result: Result<Executed, Error>) -> bool {
        self.complete(result.map_or_else(|error| Completion::Answer(Err(error)), Completion::Executed))
    }
}

/// A call that is within the limits of its client.
pub(super) struct Accepted {
    pub(super) call: Call,
    pub(super) caller: RemoteCaller,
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

    /// Decodes one request of a client, at a node with this many `waiters`. Returns `None` if the call is
    /// refused. Fails if the client violates the protocol or exceeds its limits.
    pub(super) fn read(
        &mut self,
        node: NodeView<'_>,
        waiters: usize,
        id: ConnectionId,
        message: &[u8],
    ) -> Result<Option<Accepted>, Malformed> {
        let exactly_once::Request { number, id: command_id, mut call } = codec::decode_exact(message)?;
        let client = self.connected.get_mut(&id).ok_or(Malformed::Content)?;

        // These limits are higher than the client's own, because the node may still work on requests that the
        // client has abandoned.
        if client.requests >= 2 * MAX_REQUESTS || client.request_bytes >= 4 * WINDOW_BYTES {
            return Err(Malformed::Content);
        }
        // Refusals take memory too.
        client.requests_while_behind += usize::from(client.unsent_bytes >= MAX_UNSENT_BYTES);
        if client.requests_while_behind > 16 * MAX_REQUESTS {
            return Err(Malformed::Content);
        }

        let mut size_bytes = message.len();
        let class = match &mut call {
            Call::Command(command) => {
                command.id = command_id.map(Box::new);
                Class::Work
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
            Call::Query(..) => Class::Work,
            Call::Index => Class::Other,
        };
        Ok(self.admit(node, waiters, Ticket { client: id, number, size_bytes, class }, call))
    }

    /// Counts a call against the limits of its client. Refuses the call if the node is shutting down or
    /// overloaded.
    fn admit(&mut self, node: NodeView<'_>, waiters: usize, ticket: Ticket, call: Call) -> Option<Accepted> {
        let Clients { connected, outbox, request_bytes, working_count, running, .. } = self;
        let client = connected.get_mut(&ticket.client)?;
        let mut is_behind = false;
        if ticket.class == Class::Work {
            *working_count += usize::from(client.work == 0);
            is_behind = client.is_behind(*working_count);
            client.work += 1;
        }
        client.requests += 1;
        client.request_bytes += ticket.size_bytes;
        let total_bytes = request_bytes.fetch_add(ticket.size_bytes, Ordering::Relaxed);

        let caller = RemoteCaller {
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
        let is_forbidden = self.access == ClientAccess::ReadOnly && call.is_write();
        // Rule replica.clients.commands: A client of a service neither votes nor decides.
        let is_internal = self.access == ClientAccess::Locks && matches!(call, Call::Command(_));
        if node.phase != Phase::Running {
            caller.fail(StopReason::Shutdown.into());
        } else if is_forbidden {
            caller.fail(Error::new(ErrorKind::Refused, "clients of this cluster may only read"));
        } else if is_internal {
            let message = "only the nodes of this service send commands: call its methods on a node";
            caller.fail(Error::new(ErrorKind::Refused, message));
        } else if lacks_space || is_behind || waiters >= MAX_WAITERS - reserved {
            caller.fail(Error::overloaded());
        } else {
            return Some(Accepted { call, caller, tracker });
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

        let mut step_bytes = 0;
        while step_bytes < STEP_BYTES
            && let Some((ticket, completion)) = self.completed.pop_front()
        {
            step_bytes += self.answer(node, ticket, completion, connections);
        }
        for (ticket, completion) in new {
            if step_bytes < STEP_BYTES || ticket.class == Class::Lock {
                step_bytes += self.answer(node, ticket, completion, connections);
            } else {
                self.completed.push_back((ticket, completion));
            }
        }
        has_answers
    }

    /// Sends the result of a call to its client, and returns the size of its value.
    fn answer(
        &mut self,
        node: NodeView<'_>,
        ticket: Ticket,
        completion: Completion,
        connections: &mut ClientConnections<'_>,
    ) -> usize {
        let Ticket { client: id, size_bytes, class, .. } = ticket;
        let Some(client) = self.connected.get_mut(&id) else { return 0 };
        client.requests -= 1;
        client.request_bytes -= size_bytes;

        let result = match completion {
            Completion::Answer(result) => result,
            Completion::Executed((reply, index)) => {
                (self.pack_reply)(reply).map(|parcel| Answer::Value(index, parcel))
            }
        };
        let value_bytes = if let Ok(Answer::Value(_, parcel)) = &result { parcel.bytes.len() } else { 0 };
        if class == Class::Work {
            client.work -= 1;
            self.working_count -= usize::from(client.work == 0);
            // A refusal says nothing about the size of answers.
            if !result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Overloaded) {
                client.expected_bytes = value_bytes.max(client.expected_bytes / 2);
            }
        }

        send_result(node, ticket, result, connections);
        value_bytes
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
        if let Some(ticket) = running.filter(|ticket| self.running_at_heartbeat == Some(*ticket)) {
            connections.send(ticket.client, &Response::Slow(ticket.number));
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

    /// Returns true if the client has to read answers before it gets more work, of which `working_count`
    /// clients have some.
    const fn is_behind(&self, working_count: usize) -> bool {
        let owed_bytes = self.unsent_bytes.saturating_add(self.work.saturating_mul(self.expected_bytes));
        self.unsent_bytes >= MAX_UNSENT_BYTES || owed_bytes >= SHARED_ANSWER_BYTES / working_count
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
