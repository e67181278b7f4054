//! A client outside the cluster, as one value without I/O. Its [`Session`] chooses nodes and repeats
//! requests. This file adds the connection and the encoding.

pub(super) mod request;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use super::types::call::{ANY_AGE, Answer, Call, Response};
use quorate::cluster::Level;
use quorate::exactly_once::sequencer::{Encoded, Run};
use quorate::exactly_once::{self, Cause, CommandId, CommandName, Failure, Input, Kind, Session};
use quorate::{ClusterId, Instant, Rng, WallTime, codec};
use tracing::debug;

use super::MAX_COMMAND_BYTES;
use super::types::parcel::Parcel;
use super::types::schema::Interface;
use crate::error::{Error, ErrorKind};
use crate::event_loop::Drivable;
use crate::network::clients::{ClientKind, NodeConnection};
use crate::network::error::ConnectionError;
use crate::network::race::Race;
use crate::network::{ConnectionId, NO_IP_ADDRESS, Security};
use crate::node::{Action, Queue, StopReason, Work, earliest};
use crate::sync::Monitor;
use request::{Callers, MAX_RUN, RemoteRequest};
use window::Window;

/// The time between two checks for callers that have left.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// The limit for look-ups in progress, for the IP addresses of one name, and for the nodes whose errors are
/// kept.
const MAX_ADDRESSES: usize = 16;

/// The state machine that an [`EventLoop`](crate::EventLoop) runs for a client.
#[derive(derive_more::Debug)]
#[debug("Remote({}, {} requests)", self.node, self.callers.count())]
pub struct Remote {
    session: Session<Arc<Call>, Answer, Error>,
    window: Window,
    /// The cluster that serves the session. Lock guards watch it to notice a restore.
    pub(super) cluster: Arc<Monitor<Option<ClusterId>>>,
    /// The level of the last node of that cluster that has served the session.
    pub(super) level: Arc<Monitor<Option<Level>>>,
    /// The level that the present node has reported. A node of the first release reports none.
    node_level: Option<Level>,
    /// The latest announcement of a node of that cluster.
    pub(super) announcement: Arc<Monitor<Option<Parcel>>>,
    /// The client does not connect until it gets a request.
    pub(super) is_dormant: bool,
    pub(super) kind: ClientKind,
    /// True if the transport of the program makes the connections, so that no name is looked up.
    pub(super) dials_names: bool,
    security: Option<Arc<dyn Security>>,
    application: u64,
    interface: Interface,
    timeout: Duration,
    now: Instant,
    callers: Callers,
    sweep_at: Instant,
    /// The name of the node that the client uses or tries.
    node: String,
    /// The connections to the node's IP addresses. Once the node has accepted one, no other is left.
    connections: Race<NodeConnection>,
    /// The IP address at which the last attempt was served. The next attempt prefers it.
    served_at: Option<SocketAddr>,
    rng: Rng,
    /// The number of the latest look-up or connection.
    attempt: u64,
    look_ups: usize,
    /// The seed nodes that have not refused this client permanently. Empty once any node has served the
    /// client.
    unrefused_seeds: Vec<String>,
    errors: BTreeMap<String, String>,
    actions: VecDeque<Action<LookUp>>,
}

/// A change of a [`Remote`] itself.
#[derive(Debug)]
pub enum RemoteControl {
    /// See [`Client::redirect`](super::Client::redirect).
    Redirect(ClusterId, Vec<String>),
    /// A caller has received [`ErrorKind::Restored`], so later requests go to the new cluster.
    RestoreReported,
    /// Fails all requests, and ends the event loop.
    Stop,
}

/// A DNS look-up: the number of the connection attempt, and the name to resolve.
#[derive(Debug)]
pub struct LookUp(u64, String);

impl Work for LookUp {
    type Done = (u64, io::Result<Vec<SocketAddr>>);

    fn run(self) -> Self::Done {
        (self.0, self.1.to_socket_addrs().map(|found| found.take(MAX_ADDRESSES).collect()))
    }
}

impl Remote {
    pub(super) fn new(
        now: Instant,
        seed: u64,
        interface: Interface,
        nodes: Vec<String>,
        application: u64,
        timeout: Duration,
    ) -> Self {
        let window = Window::new();
        let mut session = Session::new(now, seed, interface.release, nodes.clone(), timeout);
        session.set_window(window.requests());

        Self {
            session,
            window,
            cluster: Arc::default(),
            level: Arc::default(),
            node_level: None,
            announcement: Arc::default(),
            is_dormant: false,
            kind: ClientKind::External,
            dials_names: false,
            security: None,
            application,
            interface,
            timeout,
            now,
            callers: Callers::default(),
            sweep_at: now,
            node: String::new(),
            connections: Race::default(),
            served_at: None,
            rng: Rng::new(!seed),
            attempt: 0,
            look_ups: 0,
            unrefused_seeds: nodes,
            errors: BTreeMap::new(),
            actions: VecDeque::new(),
        }
    }

    #[cfg(feature = "tls")]
    pub(super) fn with_security(self, security: Arc<dyn Security>) -> Self {
        Self { security: Some(security), ..self }
    }

    /// Starts an attempt to reach `node`. Connects at once to an IP address, and resolves any other name
    /// first. If too many look-ups are in progress, the attempt does nothing and times out.
    fn look_up(&mut self, node: String) {
        self.attempt += 1;
        self.node.clone_from(&node);
        self.node_level = None;
        // Note a timeout in advance. If the attempt ends in another way, that result replaces the note.
        self.note_error(&ConnectionError::TimedOut);

        match node.parse() {
            _ if self.dials_names => self.begin_race(vec![NO_IP_ADDRESS]),
            Ok(address) => self.begin_race(vec![address]),
            Err(_) if self.look_ups < MAX_ADDRESSES => {
                self.look_ups += 1;
                self.actions.push_back(Action::Run(Queue::LookUp, LookUp(self.attempt, node)));
            }
            Err(_) => {}
        }
    }

    /// Starts to connect to the IP addresses of the current node.
    ///
    /// A name may lead to several nodes, some of which answer but cannot serve. So the order is random, and
    /// an address is preferred only as long as it serves.
    fn begin_race(&mut self, mut addresses: Vec<SocketAddr>) {
        let rotation = self.rng.below(addresses.len() as u64);
        addresses.rotate_left(usize::try_from(rotation).unwrap_or_default());
        self.connections = Race::new(addresses, self.served_at.take());
        self.connect_next();
    }

    /// Opens a connection to the next IP address if that is due, with TLS if that is configured.
    fn connect_next(&mut self) {
        let Some(address) = self.connections.poll(self.now) else { return };
        match self.security.as_ref().map(|security| security.connect(&self.node)).transpose() {
            Ok(encryption) => {
                self.attempt += 1;
                let connection = NodeConnection::new(self.attempt, self.application, self.kind, encryption);
                self.actions.push_back(if self.dials_names {
                    Action::Dial(connection.id, self.node.clone())
                } else {
                    Action::Connect(connection.id, address)
                });
                self.connections.add(self.now, address, connection);
            }
            Err(error) => {
                self.end_attempt();
                self.on_error(&error.into());
            }
        }
    }

    /// Closes all connections, and ignores the result of a look-up in progress.
    fn end_attempt(&mut self) {
        self.attempt += 1;
        let connections = self.connections.end();
        self.close(connections);
    }

    fn close(&mut self, connections: impl IntoIterator<Item = NodeConnection>) {
        self.actions.extend(connections.into_iter().map(|connection| Action::Close(connection.id)));
    }

    /// Closes a connection that has failed. The attempt continues with the node's other IP addresses, unless
    /// the node had accepted the connection.
    fn on_connection_error(&mut self, id: ConnectionId, error: &ConnectionError) {
        let Some(connection) = self.connections.remove(|it| it.id == id) else { return };
        let was_accepted = connection.is_accepted;
        self.close([connection]);
        if was_accepted {
            self.end_attempt();
        }

        self.on_error(error);
        let is_cut_off =
            matches!(error, ConnectionError::Io(cause) if cause.kind() == io::ErrorKind::UnexpectedEof);
        if is_cut_off && !was_accepted {
            self.note_error(
                &"the node has closed the connection: use `tls` on both, or on neither; otherwise check that \
                  the address leads to a node that runs",
            );
        }
    }

    /// Records the cause of a failure, and tells the session if no IP address is left.
    fn on_error(&mut self, error: &ConnectionError) {
        debug!(node = self.node, "lost the connection: {error}");
        self.note_error(error);
        if error.is_lasting() {
            self.on_refused();
        }

        if self.connections.is_lost() {
            self.session.handle(self.now, Input::Disconnected);
        }
    }

    /// Notes that the present node will never accept this client. If all seeds have refused a client that was
    /// never served, its requests fail at once instead of timing out.
    fn on_refused(&mut self) {
        let was_unrefused = self.unrefused_seeds.contains(&self.node);
        self.unrefused_seeds.retain(|seed| *seed != self.node);
        if was_unrefused && self.unrefused_seeds.is_empty() {
            self.fail_all(&Error::setup(format!("no node accepts this client{}", self.causes())));
        }
    }

    /// Records the latest error of the current node, for the messages of requests that fail later.
    fn note_error(&mut self, error: &dyn fmt::Display) {
        if self.errors.len() >= MAX_ADDRESSES {
            self.errors.pop_first();
        }
        self.errors.insert(self.node.clone(), error.to_string());
    }

    /// The last errors of the nodes. An error that several nodes share appears once.
    fn causes(&self) -> String {
        let mut nodes_by_error = BTreeMap::<_, Vec<_>>::new();
        for (node, error) in &self.errors {
            nodes_by_error.entry(error).or_default().push(node.as_str());
        }
        nodes_by_error.iter().map(|(error, nodes)| format!("; {}: {error}", nodes.join(", "))).collect()
    }

    /// Answers the caller of request `number`. Only a failed write can be in doubt.
    fn complete(&mut self, number: u64, result: Result<Answer, Failure<Error>>) {
        let Some((caller, is_write)) = self.callers.remove(number) else { return };
        let size_bytes = match &result {
            Ok(Answer::Value(_, parcel)) => Some(parcel.bytes.len()),
            Ok(Answer::Index(_)) | Err(Failure { cause: Cause::Refused, .. }) => Some(0),
            Ok(_) | Err(_) => None,
        };
        if let Some(size_bytes) = size_bytes {
            self.window.on_answer(size_bytes, self.callers.count());
            self.session.set_window(self.window.requests());
        }

        // This fails only if the caller has left.
        let _ = caller.send(result.map_err(|failure| {
            let error = self.explain(failure.cause, failure.error);
            if failure.is_in_doubt && is_write { error.in_doubt() } else { error.certain() }
        }));
    }

    /// Builds the error for a failed request. `refusal` is the last error that a node has returned for the
    /// request, if any.
    fn explain(&self, cause: Cause, refusal: Option<Error>) -> Error {
        let refusal = refusal.unwrap_or_else(|| Error::new(ErrorKind::Unavailable, "no node has answered"));
        match cause {
            Cause::Refused => refusal,
            Cause::TimedOut => {
                let refusal = refusal.certain();
                let is_overloaded = refusal.kind() == ErrorKind::Overloaded;
                let kind = if is_overloaded { ErrorKind::Overloaded } else { ErrorKind::Unavailable };
                let message = format!("timed out after {:?}; {refusal}{}", self.timeout, self.causes());
                Error::new(kind, message).with_source(refusal)
            }
            Cause::OtherCluster => {
                let message = format!(
                    "no address leads to the cluster of this client: start that cluster, or connect a new \
                     client to use the other one{}",
                    self.causes()
                );
                Error::new(ErrorKind::OtherCluster, message)
            }
            Cause::Slow => Error::new(
                ErrorKind::Unavailable,
                "the query was still running when its node stopped serving, so no other node gets it: ask \
                 for less at once",
            ),
            Cause::Restored => Error::new(
                ErrorKind::Restored,
                "the cluster was restored, and may lack commands that it had answered: read the state again; \
                 this client continues in the new cluster, without its locks",
            ),
            Cause::Outdated(version) => {
                let message =
                    format!("the cluster uses version {version} of the application: upgrade this client");
                Error::new(ErrorKind::Outdated, message)
            }
        }
    }

    fn fail_all(&mut self, error: &Error) {
        for number in self.callers.numbers(|_| true) {
            self.session.cancel(number);
            if let Some((caller, is_write)) = self.callers.remove(number) {
                request::fail([caller], &if is_write { error.clone().in_doubt() } else { error.clone() });
            }
        }
    }

    /// Sends a part of a call. A node of the first release gets each request in a message of its own.
    fn send(&mut self, request: exactly_once::Request<Arc<Call>>, part: Range<usize>) {
        let Some((_, connection)) = self.connections.find(|it| it.is_accepted) else { return };
        let exactly_once::Request { mut number, mut id, call } = request;

        let count = if self.node_level.is_some() { part.len() } else { 1 };
        for start in part.step_by(count) {
            connection.send(&exactly_once::Request {
                number,
                id: id.clone(),
                call: call.part(start..start + count),
            });
            number += count as u64;
            if let Some(id) = &mut id {
                id.advance(count);
            }
        }
    }
}

impl Drivable for Remote {
    type Request = RemoteRequest;
    type Control = RemoteControl;
    type Job = LookUp;

    fn set_time(&mut self, now: Instant, _: WallTime) {
        self.now = self.now.max(now);
    }

    fn capacity(&self) -> usize {
        usize::MAX
    }

    fn request(&mut self, RemoteRequest(mut call, mut callers): RemoteRequest) {
        self.is_dormant = false;

        let size_bytes = codec::encoded_bytes(&call);
        // The extra KiB is for the fields of the call around its command.
        if size_bytes > MAX_COMMAND_BYTES + (1 << 10) {
            return request::fail(
                callers,
                &Error::new(ErrorKind::Refused, "the request has more than 1 MiB: split it"),
            );
        }

        let is_write = call.is_write();
        // The session assigns the ID of a command, so the ID is removed here. Only an idempotency key is
        // passed on, with the index that its caller may have chosen.
        let kind = match &mut call {
            Call::Command(Encoded { id, .. }) | Call::Commands(Run { id, .. }) => {
                match id.take().map(|id| *id) {
                    Some(CommandId { name: CommandName::Key(key), since: ANY_AGE }) => Kind::Keyed(key),
                    Some(CommandId { name: CommandName::Key(key), since }) => Kind::KeyedSince(key, since),
                    Some(CommandId { name: CommandName::Numbered { .. }, .. }) | None => Kind::Command,
                }
            }
            Call::Lock(_) | Call::Locks(_) | Call::LockNews(_) => Kind::Urgent,
            Call::Events { .. } => Kind::LongPoll,
            Call::Query(..) | Call::Queries(..) | Call::Index => Kind::Idempotent,
        };

        let capacity = self.session.capacity(&kind);
        if callers.len() > capacity {
            let message = "this client has 4,096 requests, or 64 MiB of them: wait until some have ended";
            request::fail(callers.drain(capacity..), &Error::new(ErrorKind::Overloaded, message));
        }
        if !callers.is_empty() {
            let first = self.session.request_run(self.now, Arc::new(call), callers.len(), size_bytes, kind);
            self.callers.add(first, callers, is_write);
        }
    }

    fn refuse(RemoteRequest(_, callers): RemoteRequest, _: &StopReason) {
        request::fail(callers, &Error::client_stopped());
    }

    fn control(&mut self, control: RemoteControl) {
        match control {
            RemoteControl::Redirect(cluster, nodes) => self.session.redirect(self.now, cluster, nodes),
            RemoteControl::RestoreReported => self.session.on_restore_reported(),
            RemoteControl::Stop => self.stop(StopReason::Shutdown),
        }
    }

    fn on_done(&mut self, (attempt, found): <LookUp as Work>::Done) {
        self.look_ups -= 1;
        if attempt != self.attempt {
            return;
        }

        match found {
            Ok(found) => self.begin_race(found),
            Err(error) => self.on_error(&ConnectionError::Unresolved(error)),
        }
    }

    fn can_accept(&self) -> bool {
        false
    }

    fn on_accepted(&mut self, _: SocketAddr) -> ConnectionId {
        unreachable!("a client accepts no connection")
    }

    fn can_receive(&self, _: ConnectionId) -> bool {
        true
    }

    fn on_received(&mut self, id: ConnectionId, bytes: &[u8]) {
        let Self {
            node_level,
            session,
            errors,
            unrefused_seeds,
            node,
            now,
            announcement,
            interface,
            served_at,
            ..
        } = self;
        let Some((address, connection)) = self.connections.find(|it| it.id == id) else { return };
        let was_accepted = connection.is_accepted;
        session.handle(*now, Input::Progress);

        let mut served_level = None;
        let received = connection.receive(bytes, |message| {
            let response = codec::decode_exact(message)?;
            // A client sends nothing to a node that would misread it.
            if let Response::Welcome(Answer::Interface(of_node)) = &response {
                return interface
                    .check(of_node)
                    .map_err(|change| ConnectionError::OtherTypes(Box::new(change)));
            }
            if let Response::Welcome(Answer::Level(reported)) = response {
                *node_level = Some(reported);
            }
            if let Response::Announcement(cluster, Answer::Announcement(parcel)) = &response
                // A client ignores the announcements of other clusters.
                && session.cluster().is_none_or(|own| own == *cluster)
            {
                announcement.update(|latest| *latest = Some(parcel.clone()));
            }

            let (heartbeat, problem) = match &response {
                Response::Ready(heartbeat, _) => (Some(*heartbeat), None),
                Response::Stalled(heartbeat, error) | Response::Busy(heartbeat, error) => {
                    (Some(*heartbeat), Some(error.to_string()))
                }
                Response::NotReady(error) => (None, Some(error.to_string())),
                Response::Reply { .. }
                | Response::Answers { .. }
                | Response::Slow(_)
                | Response::Announcement(..)
                | Response::Welcome(_) => (None, None),
            };
            session.handle(*now, Input::Response(response));

            // Record why the node cannot serve this client. A heartbeat without a problem clears the record.
            let foreign_cluster = heartbeat
                .map(|heartbeat| heartbeat.cluster)
                .filter(|cluster| Some(*cluster) != session.cluster());
            if heartbeat.is_some() && foreign_cluster.is_none() {
                served_level = Some(node_level.unwrap_or(Level::FIRST));
            }
            let cluster_mismatch = foreign_cluster
                .map(|cluster| format!("it belongs to another cluster ({:016x})", cluster.get()));
            if let Some(problem) = cluster_mismatch.or(problem) {
                errors.insert(node.clone(), problem);
                *served_at = None;
            } else if heartbeat.is_some() {
                errors.remove(node);
                unrefused_seeds.clear();
                *served_at = Some(address);
            }
            Ok(())
        });
        if connection.is_accepted && !was_accepted {
            let losers = self.connections.decide(|it| it.id == id);
            self.close(losers);
        }
        if let Err(error) = received {
            self.on_connection_error(id, &error);
        }

        let cluster = self.session.cluster();
        if self.cluster.read(|published| *published != cluster) {
            self.cluster.update(|published| *published = cluster);
            // The recorded errors concern the addresses of the former cluster. The client may never try those
            // addresses again, so nothing else would clear the errors.
            self.errors.clear();
        }
        // A lock session begins once the level is known, and then has to find the cluster.
        if served_level.is_some() && self.level.read(|published| *published != served_level) {
            self.level.update(|published| *published = served_level);
        }
    }

    fn on_sent(&mut self, id: ConnectionId, bytes: usize) {
        if let Some((_, connection)) = self.connections.find(|it| it.id == id) {
            connection.stream.on_sent(bytes);
        }
    }

    fn on_disconnected(&mut self, id: ConnectionId, error: io::Error) {
        self.on_connection_error(id, &error.into());
    }

    fn step(&mut self, _: impl Fn() -> Instant) -> bool {
        if self.is_dormant {
            return false;
        }
        if self.now >= self.sweep_at {
            self.sweep_at = self.now.after(SWEEP_INTERVAL);
            for number in self.callers.numbers(request::Caller::is_canceled) {
                self.callers.remove(number);
                self.session.cancel(number);
            }
        }

        // A full run leaves before the next one is encoded.
        let mut sent_count = 0;
        while sent_count < MAX_RUN
            && let Some(action) = self.session.poll(self.now)
        {
            match action {
                exactly_once::Action::Connect(node) => self.look_up(node),
                exactly_once::Action::Disconnect => self.end_attempt(),
                exactly_once::Action::Send(request, part) => {
                    sent_count += part.len();
                    self.send(request, part);
                }
                exactly_once::Action::Complete(number, result) => self.complete(number, result),
            }
        }

        if let Some((_, connection)) = self.connections.find(|it| it.is_accepted) {
            connection.ping_if_due(self.now);
        }
        self.connect_next();
        sent_count >= MAX_RUN
    }

    fn unsent(&mut self, id: ConnectionId) -> &[u8] {
        self.connections.find(|it| it.id == id).map_or(&[], |(_, connection)| connection.stream.unsent())
    }

    fn poll(&mut self) -> Option<Action<LookUp>> {
        self.actions.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        earliest([(!self.is_dormant).then(|| self.session.deadline()), self.connections.deadline()])
    }

    fn stop(&mut self, reason: StopReason) {
        self.fail_all(&Error::client_stopped());
        self.actions.push_back(Action::Stopped(reason));
    }
}
