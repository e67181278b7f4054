//! The clients that are connected to this node. Their calls are served like those of its own handles.
//!
//! A client that follows the protocol stays within the limits here, so one that exceeds them is disconnected.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use quorate::Instant;
use quorate::cluster::NodeState;
use quorate::codec::{self, Malformed};
use quorate::exactly_once::sequencer::owner_of;
use quorate::exactly_once::{self, Heartbeat, MAX_REQUESTS, Refusal, Remedy, WINDOW_BYTES};

use super::health::BUSY;
use super::{ClientAccess, Phase, StateService};
use crate::error::{Error, ErrorKind};
use crate::network::{ClientConnections, ConnectionId};
use crate::node::{Caller, Reply, StopReason};
use crate::replica::parcel::Parcel;
use crate::replica::remote::call::{Answer, Call, Response};
use crate::sync::lock;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A client with this many unread bytes gets refusals instead of answers.
const MAX_UNSENT_BYTES: usize = 8 << 20;
/// If all clients together have more unread bytes than this, those with the most are disconnected.
const MAX_TOTAL_UNSENT_BYTES: usize = 128 << 20;

type Outbox = Arc<Mutex<Vec<(Ticket, Result<Answer, Error>)>>>;

#[derive(Default)]
pub(super) struct Clients {
    connected: BTreeMap<ConnectionId, Client>,
    /// The results of the calls that have completed since the last step.
    outbox: Outbox,
    /// The total size of the requests in progress, including those of clients that have disconnected.
    request_bytes: Arc<AtomicUsize>,
    heartbeat_at: Instant,
    was_ready: bool,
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
    /// The [owner](owner_of) of the client's lock holders. The client's first lock call sets it.
    owner: Option<u32>,
    has_announcement: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Ticket {
    client: ConnectionId,
    number: u64,
    size_bytes: usize,
}

struct RemoteCaller {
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

impl Caller<Result<Answer, Error>> for RemoteCaller {
    fn is_waiting(&self) -> bool {
        self.presence.strong_count() > 0
    }

    fn answer(self: Box<Self>, result: Result<Answer, Error>) -> bool {
        lock(&self.outbox).push((self.ticket, result));
        self.is_waiting()
    }
}

impl StateService {
    /// Decodes and serves one request of a client. Fails if the client violates the protocol or exceeds its
    /// limits.
    pub(super) fn read_from_client(&mut self, id: ConnectionId, message: &[u8]) -> Result<(), Malformed> {
        let exactly_once::Request { number, id: command_id, mut call } = codec::decode_exact(message)?;
        let client = self.clients.connected.get_mut(&id).ok_or(Malformed::Content)?;

        // These limits are higher than the client's own, because the node may still work on requests that the
        // client has abandoned.
        // A client has a limited number of requests, and of bytes.
        if client.requests >= 2 * MAX_REQUESTS || client.request_bytes >= 4 * WINDOW_BYTES {
            return Err(Malformed::Content);
        }

        match &mut call {
            Call::Command(command) => command.id = command_id.map(Box::new),
            Call::Lock(call) => {
                let owner = *client.owner.get_or_insert(owner_of(call.holder));
                // All lock holders of a connection have the same owner, so a client cannot exceed its share
                // of the lock table.
                if owner != owner_of(call.holder) {
                    return Err(Malformed::Content);
                }
                call.is_of_client = true;
            }
            // A watch from a node that has crashed learns soon how far it is. Otherwise it could move on
            // with its old index until each node has restarted, and has lost the events after that index.
            Call::Events { timeout, .. } => *timeout = self.now.since(client.connected_at).min(*timeout),
            Call::Query(..) | Call::Index => {}
        }
        self.admit_call(Ticket { client: id, number, size_bytes: message.len() }, call);
        Ok(())
    }

    /// Counts a call against the limits of its client, and serves the call. Refuses the call if the node is
    /// shutting down or overloaded.
    fn admit_call(&mut self, ticket: Ticket, call: Call) {
        let Clients { connected, outbox, request_bytes, running, .. } = &mut self.clients;
        let Some(client) = connected.get_mut(&ticket.client) else { return };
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
        let reply: Reply<_> = Box::new(caller);

        // A lease would expire if its renewals were refused, so lock calls pass during overload.
        let is_lock_call = matches!(call, Call::Lock(_));
        let lacks_space = total_bytes >= self.config.client_bytes && !is_lock_call;
        // A client that may only read changes neither state nor locks.
        let is_forbidden = self.config.clients == ClientAccess::ReadOnly && call.is_write();
        // Rule replica.clients.commands: A client of a service neither votes nor decides.
        let is_internal = self.config.clients == ClientAccess::Locks && matches!(call, Call::Command(_));
        if self.phase != Phase::Running {
            reply.answer(Err(StopReason::Shutdown.into()));
        } else if is_forbidden {
            reply.answer(Err(Error::new(ErrorKind::Refused, "clients of this cluster may only read")));
        } else if is_internal {
            let message = "only the nodes of this service send commands: call its methods on a node";
            reply.answer(Err(Error::new(ErrorKind::Refused, message)));
        } else if lacks_space || !self.has_capacity_for_client(is_lock_call) {
            reply.answer(Err(Error::overloaded()));
        } else {
            self.on_call(call, reply, tracker);
        }
    }

    /// Registers new and closed connections, sends the answers to completed calls, and sends heartbeats when
    /// they are due.
    pub(super) fn flush_clients(&mut self, connections: &mut ClientConnections<'_>) {
        let changes = connections.take_changes();
        let has_changes = !changes.is_empty();
        for (id, has_connected) in changes {
            if has_connected {
                self.clients.connected.insert(id, Client { connected_at: self.now, ..Client::default() });
                let interface = Box::new(self.config.types.interface.clone());
                connections.send(id, &Response::Welcome(Answer::Interface(interface)));
                connections.send(id, &self.heartbeat());
            } else {
                self.clients.connected.remove(&id);
            }
        }

        let is_periodic = self.now >= self.clients.heartbeat_at;
        if is_periodic {
            self.clients.heartbeat_at = self.now.after(HEARTBEAT_INTERVAL);
            self.clients.report_slow_query(connections);
        }

        if is_periodic || has_changes {
            self.send_announcement(connections);
        }

        let completed = std::mem::take(&mut *lock(&self.clients.outbox));
        let has_answers = !completed.is_empty();
        for (ticket, result) in completed {
            self.answer_client(ticket, result, connections);
        }

        let is_ready = self.can_serve() && !self.sends_clients_away();
        let is_heartbeat_due = is_periodic || is_ready != self.clients.was_ready;
        self.clients.was_ready = is_ready;
        if is_heartbeat_due && !self.clients.connected.is_empty() {
            let heartbeat = self.heartbeat();
            for id in self.clients.connected.keys() {
                connections.send(*id, &heartbeat);
            }
        }

        if is_heartbeat_due || has_answers {
            self.clients.limit_unsent(connections);
        }
    }

    /// Sends the latest announcement to the clients that lack it.
    fn send_announcement(&mut self, connections: &mut ClientConnections<'_>) {
        let Clients { connected, announcement, .. } = &mut self.clients;
        let new_announcement = lock(&self.health.publisher.0.new_announcement).take();
        if new_announcement.is_some() {
            *announcement = new_announcement;
            for client in connected.values_mut() {
                client.has_announcement = false;
            }
        }

        let (Some(cluster), Some(parcel)) = (self.log.cluster, announcement) else { return };
        for (id, client) in connected.iter_mut().filter(|(_, client)| !client.has_announcement) {
            connections.send(*id, &Response::Announcement(cluster, Answer::Announcement(parcel.clone())));
            client.has_announcement = true;
        }
    }

    /// Sends the result of a call to its client. An answer that is too large to send is replaced by an error.
    fn answer_client(
        &mut self,
        ticket: Ticket,
        result: Result<Answer, Error>,
        connections: &mut ClientConnections<'_>,
    ) {
        let Ticket { client: id, number, size_bytes } = ticket;
        let Some(client) = self.clients.connected.get_mut(&id) else { return };
        client.requests -= 1;
        client.request_bytes -= size_bytes;
        let version = self.log.delivered.version;

        // A client with many unread bytes gets a short refusal instead of the answer. The client can safely
        // repeat the call, even if the call has taken effect.
        let is_behind = connections.unsent_bytes(id) >= MAX_UNSENT_BYTES;
        let result = result
            .and_then(|answer| if is_behind { Err(Error::overloaded().in_doubt()) } else { Ok(answer) });
        let is_watch = matches!(result, Ok(Answer::Events { .. }));
        let is_sent =
            connections.send(id, &Response::Reply { number, version, result: result.map_err(refusal) });
        if is_sent {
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
    fn heartbeat(&self) -> Response {
        let Some(cluster) = self.log.cluster else { return Response::NotReady(self.obstacle()) };
        let heartbeat = Heartbeat { cluster, version: self.log.delivered.version, index: self.log.committed };

        // Clients leave a node at the start of a long pause.
        let is_busy = self.sends_clients_away() && self.can_serve_locks();
        if is_busy {
            Response::Busy(heartbeat, Error::new(ErrorKind::Unavailable, BUSY))
        } else if self.can_serve() {
            let members = self.health.report.status.members.iter();
            let active = members.filter(|member| member.state == NodeState::Active);
            Response::Ready(heartbeat, active.map(|member| member.address.clone()).collect())
        } else if self.can_serve_locks() {
            Response::Stalled(heartbeat, self.obstacle())
        } else {
            Response::NotReady(self.obstacle())
        }
    }
}

impl Clients {
    pub(super) fn deadline(&self) -> Option<Instant> {
        (!self.connected.is_empty()).then_some(self.heartbeat_at)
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

    /// Disconnects the client with the most unsent bytes, repeatedly, until each client and the total are
    /// within their limits.
    fn limit_unsent(&self, connections: &mut ClientConnections<'_>) {
        let sizes = self.connected.keys().map(|id| (connections.unsent_bytes(*id), *id));
        let total_bytes: usize = sizes.clone().map(|(bytes, _)| bytes).sum();
        let Some((largest_bytes, id)) = sizes.max() else { return };

        // The node buffers a limited number of bytes for clients that do not read.
        if total_bytes > MAX_TOTAL_UNSENT_BYTES || largest_bytes > 3 * MAX_UNSENT_BYTES {
            connections.close(id);
            self.limit_unsent(connections);
        }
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
}
