//! The client's side: which node it uses, and what it sends again.

mod pending;

use super::addresses::{Addresses, Need};
use super::affiliation::{Affiliation, NodeChoice};
use super::{CommandId, CommandName, Heartbeat, Refusal, Remedy, Request, Response};
use crate::{ClusterId, CommandIndex, Instant, Rng};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;
use pending::{Pending, Priority, Stage};

/// The maximum number of requests of a session. The same number limits the distance between the sequence
/// numbers of its commands in flight.
pub const MAX_REQUESTS: usize = 4096;
/// A session sends no further request while this many bytes are in flight.
pub const WINDOW_BYTES: usize = 4 << 20;
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// The number of urgent requests that a full session still accepts.
const RESERVED_REQUESTS: usize = MAX_REQUESTS / 4;
/// The maximum number of further nodes on which a request is retried after [`Remedy::AnyOther`].
const MAX_OTHER_NODES: usize = 5;
/// The number of failed connections, since the last answer, after which a session probes other addresses.
const MAX_RECONNECTS: u32 = 2;
/// The session leaves a node that is silent or not ready for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which a [busy](Response::Busy) node may answer urgent requests, while the others wait.
const BUSY_TIMEOUT: Duration = Duration::from_millis(150);
/// The initial backoff before a retry. The backoff doubles, at most five times, while no request is answered.
const MIN_PAUSE_MICROS: u64 = 16_000;

/// The requests of one client, as a machine without I/O. It has one connection at a time.
///
/// ```text
///  Paused --> Connecting --Ready--> Open --silent, or a request needs another node--> Closing
///    ^           |   |               ^ |                                               ^ ^ |
///    |           |   |               | v                                               | | |
///    |           |   +--Stalled--> Stalled --has no urgent request left----------------+ | |
///    |           +--not ready, or in another cluster-------------------------------------+ |
///    +-------------------------------------------------------------------------------------+
/// ```
///
/// ```
/// use core::time::Duration;
/// use quorate::exactly_once::{Action, Heartbeat, Input, Kind, Response, Session};
/// use quorate::{ClusterId, CommandIndex, Instant};
///
/// let now = Instant::default();
/// let nodes = vec![String::from("10.0.0.1:7501")];
/// let mut session = Session::<&str, u32, ()>::new(now, 7, 1, nodes.clone(), Duration::from_secs(30));
/// let number = session.request(now, "add 5", 5, Kind::Command).expect("the session is not full");
/// assert_eq!(session.poll(now), Some(Action::Connect(nodes[0].clone())));
/// let heartbeat = Heartbeat { cluster: ClusterId::new(9), version: 1, index: CommandIndex::new(1) };
/// session.handle(now, Input::Response(Response::Ready(heartbeat, nodes)));
/// assert!(matches!(session.poll(now), Some(Action::Send(request, _)) if request.call == "add 5"));
/// session.handle(now, Input::Response(Response::Reply { number, version: 1, result: Ok(5) }));
/// assert_eq!(session.poll(now), Some(Action::Complete(number, Ok(5))));
/// ```
#[derive(Debug)]
pub struct Session<C, A, E> {
    client: u64,
    rng: Rng,
    timeout: Duration,
    /// The latest version of the application that the caller supports.
    release: u8,
    affiliation: Affiliation,
    /// The session has switched to a restored cluster, and no caller has seen a foreground request fail for
    /// that reason.
    is_restore_unreported: bool,
    addresses: Addresses,
    link: Link,
    /// The number of pauses since the last answer.
    pause_count: u32,
    /// The runs of requests, by their first numbers. A run is large. It is boxed, because each removal moves
    /// the others of its tree node.
    runs: BTreeMap<u64, Box<Pending<C, E>>>,
    /// The number of requests in all runs.
    request_count: usize,
    /// The runs that wait to be sent, in the order of sending.
    unsent: BTreeSet<(Priority, u64)>,
    /// The number of runs that wait for another node.
    deferred_count: usize,
    /// While some requests wait for another node, the session stays on the current node at most until this
    /// time.
    deferred_until: Instant,
    /// The first sequence number of each run of commands.
    sequences: BTreeSet<u64>,
    last_number: u64,
    last_sequence: u64,
    queued_bytes: usize,
    sent_bytes: usize,
    /// The number of commands and queries that await their answers, and its [limit](Self::set_window).
    sent_count: usize,
    window: usize,
    /// Bounded by the requests.
    completed: VecDeque<(u64, Result<A, Failure<E>>)>,
}

#[derive(Clone, Copy, Debug)]
enum Link {
    Paused {
        until: Instant,
    },
    Connecting {
        until: Instant,
    },
    /// `index` is the committed index that the node last reported, or `None` while the node is not ready.
    /// Before `send_at`, only the first attempts of urgent requests are sent.
    Open {
        until: Instant,
        index: Option<CommandIndex>,
        send_at: Option<Instant>,
    },
    /// The node serves only urgent requests.
    Stalled {
        until: Instant,
    },
    Closing(Departure),
}

/// Why a session leaves its connection.
#[derive(Clone, Copy, Debug)]
enum Departure {
    /// The connection was refused or closed.
    Failed,
    /// The node was silent, or not ready for too long.
    TimedOut,
    /// The node has answered, but the session needs another one.
    Declined,
}

/// How the cluster recognises a repeated request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The request may be executed several times, as a query may.
    Idempotent,
    /// A small idempotent request that must not wait for others, such as the renewal of a lease.
    Urgent,
    /// An idempotent request that is always in flight, such as that of a watch. The program may never see
    /// this request fail, so a restore of the cluster is also reported to the next ordinary request.
    LongPoll,
    /// A command that the session numbers.
    Command,
    /// A command with an idempotency key, which outlasts the session.
    Keyed(String),
    /// The same, with the [`CommandId::since`] of the first attempt by any session.
    KeyedSince(String, CommandIndex),
}

/// An event for a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input<A, E> {
    /// A message has arrived on the present connection.
    Response(Response<A, E>),
    /// A part of a message has arrived, so the node is not silent.
    Progress,
    /// The present connection has failed.
    Disconnected,
}

/// An action for the driver of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action<C, A, E> {
    /// Open a connection to this address.
    Connect(String),
    /// Close the connection, and pass on nothing more from it.
    Disconnect,
    /// Send this part of a call on the connection. The range counts the requests of the call from 0.
    Send(Request<C>, Range<usize>),
    /// The request with this number has completed.
    Complete(u64, Result<A, Failure<E>>),
}

/// Why a request has no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure<E> {
    /// The error of the last node that has refused it.
    pub error: Option<E>,
    /// What has ended the request.
    pub cause: Cause,
    /// An attempt has taken effect, or still may.
    pub is_in_doubt: bool,
}

/// What has ended a request without an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A node has refused the request.
    Refused,
    /// No node has answered the request in time.
    TimedOut,
    /// The request has timed out, and all addresses lead to nodes of an unrelated cluster.
    OtherCluster,
    /// The application was still busy with the request when the attempt ended. The request is not retried,
    /// because it would keep another node busy too.
    Slow,
    /// The cluster was restored from old data, and may lack commands that were answered. Requests go to the
    /// new cluster once that is [reported](Session::on_restore_reported).
    Restored,
    /// The cluster uses this version of the application, which the caller does not know.
    Outdated(u8),
}

impl<C: Clone, A, E: Clone> Session<C, A, E> {
    /// A session that begins with any one of `nodes`. `seed` is a random number that no other session has.
    /// `release` is the latest version of the application that the caller supports.
    pub fn new(now: Instant, seed: u64, release: u8, nodes: Vec<String>, timeout: Duration) -> Self {
        let mut rng = Rng::new(seed);
        Self {
            client: rng.next(),
            addresses: Addresses::new(now, nodes, &mut rng),
            rng,
            timeout,
            release,
            affiliation: Affiliation::default(),
            is_restore_unreported: false,
            link: Link::Paused { until: now },
            pause_count: 0,
            runs: BTreeMap::new(),
            request_count: 0,
            unsent: BTreeSet::new(),
            deferred_count: 0,
            deferred_until: now,
            sequences: BTreeSet::new(),
            last_number: 0,
            last_sequence: 0,
            queued_bytes: 0,
            sent_bytes: 0,
            sent_count: 0,
            window: MAX_REQUESTS,
            completed: VecDeque::new(),
        }
    }

    /// Accepts a call of about `size_bytes`, and returns the number of its request.
    ///
    /// # Errors
    /// Returns the call if the session already holds [`MAX_REQUESTS`] requests, or 64 MiB.
    pub fn request(&mut self, now: Instant, call: C, size_bytes: usize, kind: Kind) -> Result<u64, C> {
        if self.capacity(&kind) == 0 {
            return Err(call);
        }
        Ok(self.request_run(now, call, 1, size_bytes, kind))
    }

    /// The number of further requests of this kind that the session accepts.
    pub fn capacity(&self, kind: &Kind) -> usize {
        let is_urgent = *kind == Kind::Urgent;
        if self.queued_bytes >= MAX_QUEUED_BYTES && !is_urgent {
            return 0;
        }

        let limit = if is_urgent { MAX_REQUESTS + RESERVED_REQUESTS } else { MAX_REQUESTS };
        limit.saturating_sub(self.request_count + self.completed.len())
    }

    /// Accepts the first `count` requests of a call, which have about `size_bytes` together, and returns the
    /// number of the first. Each request has its own outcome.
    ///
    /// # Panics
    /// `count` is zero, or exceeds the [`capacity`](Self::capacity).
    pub fn request_run(&mut self, now: Instant, call: C, count: usize, size_bytes: usize, kind: Kind) -> u64 {
        assert!((1..=self.capacity(&kind)).contains(&count), "the session has space for the run");

        let priority = if kind == Kind::Urgent { Priority::Urgent } else { Priority::Normal };
        let is_background = matches!(kind, Kind::Urgent | Kind::LongPoll);
        let since = if let Kind::KeyedSince(_, since) = kind { Some(since) } else { None };
        let name = match kind {
            Kind::Idempotent | Kind::Urgent | Kind::LongPoll => None,
            Kind::Keyed(key) | Kind::KeyedSince(key, _) => Some(CommandName::Key(key)),
            Kind::Command => {
                let sequence = self.last_sequence + 1;
                self.last_sequence += count as u64;
                Some(CommandName::Numbered { client: self.client, sequence, acknowledged: 0 })
            }
        };
        let run = Pending {
            call,
            part: 0..count,
            stage: Stage::Unsent,
            priority,
            is_background,
            size_bytes,
            expires_at: now.after(self.timeout),
            name,
            since,
            is_since_fixed: since.is_some(),
            refusals: 0,
            error: None,
            is_in_doubt: false,
        };

        let first = self.last_number + 1;
        self.last_number += count as u64;
        self.request_count += count;
        self.queued_bytes += size_bytes;
        self.insert(first, run);

        // Rule client.restore.reported: Requests fail until a caller has learned of a restore.
        if self.is_restore_unreported && !is_background {
            self.fail(first, Cause::Restored);
        }
        first
    }

    /// Notes that a caller has received [`Cause::Restored`] for a request that is neither urgent nor a long
    /// poll. The failure alone tells nobody, because its caller may have left.
    pub const fn on_restore_reported(&mut self) {
        self.is_restore_unreported = false;
    }

    /// Limits the commands and queries that await their answers, to at least one. Further ones wait here, and
    /// have had no effect if they time out. Urgent requests and long polls do not count.
    pub fn set_window(&mut self, requests: usize) {
        self.window = requests.max(1);
    }

    /// The cluster that the session belongs to, once a node has served it.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.affiliation.cluster()
    }

    /// Replaces the nodes that the session began with, and binds the session to `cluster` alone.
    ///
    /// If that cluster has served the session, requests and the present connection continue. A session of
    /// another cluster leaves it at once, and reports [`Cause::Restored`] when `cluster` has answered.
    pub fn redirect(&mut self, now: Instant, cluster: ClusterId, nodes: Vec<String>) {
        if self.addresses.count() == 0 {
            self.link = Link::Paused { until: now };
        }

        // Rule client.redirect.leave: A client sends nothing further to a cluster that was replaced.
        if self.affiliation.own().is_some_and(|own| own.cluster != cluster) {
            self.addresses.on_members(Vec::new());
            if matches!(self.link, Link::Open { .. } | Link::Stalled { .. }) {
                self.link = Link::Closing(Departure::Declined);
            }
        }

        self.affiliation.name(cluster);
        self.addresses.set_seeds(nodes);
    }

    /// Ends a request without an outcome. A command may still take effect, unless it was never sent.
    pub fn cancel(&mut self, number: u64) {
        self.isolate(number);
        self.remove(number);
    }

    /// Processes an event.
    pub fn handle(&mut self, now: Instant, input: Input<A, E>) {
        if let Link::Open { until, index: Some(_), .. } = &mut self.link {
            *until = now.after(SILENCE_TIMEOUT);
        }
        if matches!(self.link, Link::Paused { .. } | Link::Closing(_)) {
            return;
        }

        match input {
            Input::Response(response) => self.on_response(now, response),
            Input::Progress => {}
            Input::Disconnected => self.link = Link::Closing(Departure::Failed),
        }
    }

    /// Returns the next action. Call it until it returns `None`.
    pub fn poll(&mut self, now: Instant) -> Option<Action<C, A, E>> {
        self.fail_expired_or_outdated(now);
        if let Some((number, result)) = self.completed.pop_front() {
            return Some(Action::Complete(number, result));
        }

        match self.link {
            Link::Paused { until } if until <= now => {
                let timeout = self.addresses.timeout(now);
                self.link = Link::Connecting { until: now.after(timeout) };
                self.addresses.connect(now).map(Action::Connect)
            }
            Link::Connecting { until } | Link::Open { until, .. } if until <= now => {
                Some(self.become_paused(now, Departure::TimedOut))
            }
            Link::Closing(departure) => Some(self.become_paused(now, departure)),
            Link::Stalled { until } if until <= now || !self.needs_stalled_node() => {
                Some(self.become_paused(now, Departure::Declined))
            }
            // A node whose application is stalled still gets the urgent requests.
            Link::Stalled { .. } => self.poll_request(None),
            // Rule client.held: The session does not leave a node at once for a request that only this node
            // refuses, because other requests still use the connection.
            Link::Open { .. }
                if self.deferred_count > 0
                    && (self.deferred_count == self.runs.len() || self.deferred_until <= now) =>
            {
                self.addresses.set_need(Need::OtherNode);
                Some(self.become_paused(now, Departure::Declined))
            }
            Link::Open { until, index, send_at } if send_at.is_none_or(|send_time| send_time <= now) => {
                self.link = Link::Open { until, index, send_at: None };
                self.poll_request(Some(index?))
            }
            // The pause after the refusal of one request does not delay the renewal of a lease.
            Link::Open { index: Some(_), .. } if self.is_next_attempt_first() => self.poll_request(None),
            Link::Paused { .. } | Link::Connecting { .. } | Link::Open { .. } => None,
        }
    }

    /// The time of the next [`poll`](Self::poll), if no input comes before.
    pub fn deadline(&self) -> Instant {
        let mut deadline = match self.link {
            Link::Paused { until } | Link::Connecting { until } | Link::Stalled { until } => until,
            Link::Open { until, send_at, .. } => send_at.map_or(until, |send_time| send_time.min(until)),
            Link::Closing(_) => Instant::default(),
        };

        if self.deferred_count > 0 && matches!(self.link, Link::Open { .. }) {
            deadline = deadline.min(self.deferred_until);
        }
        if let Some((_, oldest)) = self.runs.first_key_value() {
            deadline = deadline.min(oldest.expires_at);
        }
        deadline
    }

    fn on_response(&mut self, now: Instant, response: Response<A, E>) {
        match response {
            Response::Ready(heartbeat, members) => {
                let is_admitted = self.admit(now, heartbeat);
                if is_admitted {
                    self.on_ready(now, heartbeat.index, members);
                }
            }
            Response::Stalled(heartbeat, _) => {
                self.on_stalled(now, heartbeat, SILENCE_TIMEOUT, Need::OtherNode)
            }
            Response::Busy(heartbeat, _) => self.on_stalled(now, heartbeat, BUSY_TIMEOUT, Need::AnyNode),
            Response::NotReady(_) => match &mut self.link {
                // Keep the connection: the node may be waiting for an election, and can still answer.
                Link::Open { index, .. } => *index = None,
                link => *link = Link::Closing(Departure::Declined),
            },
            Response::Reply { number, version, result } => {
                if self.knows_version(version) {
                    match result {
                        Ok(answer) => self.on_answers(number, core::iter::once(answer)),
                        Err(refusal) => self.on_refusal(now, number, refusal),
                    }
                }
            }
            Response::Answers { number, version, answers } => {
                if self.knows_version(version) {
                    self.on_answers(number, answers.into_iter());
                }
            }
            Response::Announcement(..) | Response::Welcome(_) => {}
            Response::Slow(number) => {
                self.isolate(number);
                if let Some(request) = self.runs.get_mut(&number)
                    && request.stage == Stage::Sent
                {
                    request.stage = Stage::Slow;
                }
            }
        }
    }

    /// Notes the version of a reply, and returns true if the caller may get the reply.
    fn knows_version(&mut self, version: u8) -> bool {
        self.affiliation.on_version(version);
        // Rule client.version.reply: A caller gets no answer from a version that it does not know.
        version <= self.release
    }

    /// Handles a node that serves only urgent requests. The session stays there for at most `timeout`.
    fn on_stalled(&mut self, now: Instant, heartbeat: Heartbeat, timeout: Duration, need: Need) {
        let is_admitted = self.admit(now, heartbeat);
        if is_admitted && !matches!(self.link, Link::Stalled { .. }) {
            self.link = Link::Stalled { until: now.after(timeout) };
            self.addresses.set_need(need);
        }
    }

    /// Returns true if the session may use the node with this heartbeat. Otherwise closes the link.
    fn admit(&mut self, now: Instant, heartbeat: Heartbeat) -> bool {
        let choice = self.affiliation.on_heartbeat(now, heartbeat, self.addresses.count());
        match choice {
            NodeChoice::Use => {}
            NodeChoice::Leave => {
                self.link = Link::Closing(Departure::Declined);
                if self.affiliation.is_searching() {
                    self.addresses.set_need(Need::Original);
                }
                return false;
            }
            NodeChoice::Follow => {
                self.is_restore_unreported = true;
                // Rule client.restore.requests: No request for a cluster is repeated in its successor.
                self.fail_all(Cause::Restored);
            }
        }

        self.addresses.on_heartbeat(now);
        true
    }

    /// Opens the link to a node that has reported that it is ready, and replaces the learned addresses with
    /// `members`. `index` is a committed log index.
    fn on_ready(&mut self, now: Instant, index: CommandIndex, members: Vec<String>) {
        let send_at = if let Link::Open { send_at, .. } = self.link { send_at } else { None };
        self.link = Link::Open { until: now.after(SILENCE_TIMEOUT), index: Some(index), send_at };
        self.addresses.on_members(members);
    }

    /// Completes consecutive requests, from the number `first` on. Ignores the answer to a request that is
    /// not in flight.
    fn on_answers(&mut self, first: u64, answers: impl ExactSizeIterator<Item = A>) {
        let end = first.saturating_add(answers.len() as u64);
        self.split_at(first);
        self.split_at(end);

        let mut answered_end = first;
        for (number, answer) in (first..end).zip(answers) {
            if number >= answered_end && self.runs.get(&number).is_some_and(|run| run.is_sent()) {
                answered_end = number + self.remove(number).map_or(0, |run| run.count() as u64);
                self.pause_count = 0;
            }
            if number < answered_end {
                self.completed.push_back((number, Ok(answer)));
            }
        }
    }

    /// Fails or retries the request `number`, according to the node's refusal. Ignores the refusal of a
    /// request that is not in flight.
    fn on_refusal(&mut self, now: Instant, number: u64, Refusal { error, is_in_doubt, remedy }: Refusal<E>) {
        // Rule client.run.refusal: A refusal concerns one request, and not the others of its run.
        self.isolate(number);
        let Some(request) = self.runs.get_mut(&number).filter(|request| request.is_sent()) else { return };

        request.error = Some(error);
        // Rule client.doubt: A refusal says nothing about earlier attempts, unless the log itself has refused
        // the command.
        request.is_in_doubt = is_in_doubt || (request.is_in_doubt && remedy != Remedy::Final);
        if remedy == Remedy::AnyOther {
            request.refusals += 1;
        }

        let must_fail = match remedy {
            Remedy::Final | Remedy::None => true,
            Remedy::Later | Remedy::Elsewhere => false,
            // The limit allows one attempt more than there are nodes, so that one node is asked twice. That
            // node may have missed the result of the first attempt, because it skipped the entry by loading a
            // snapshot.
            Remedy::AnyOther => request.refusals > self.addresses.count().min(MAX_OTHER_NODES),
            // Rule client.since: A command keeps its ID once an attempt may have taken effect.
            Remedy::NewId => request.is_in_doubt || request.is_since_fixed,
        };

        if must_fail {
            self.fail(number, Cause::Refused);
        } else if request.stage == Stage::Slow {
            self.fail(number, Cause::Slow);
        } else {
            self.retry(now, number, remedy);
        }
    }

    /// Schedules another attempt at a request that a node has refused.
    fn retry(&mut self, now: Instant, number: u64, remedy: Remedy) {
        let Some(request) = self.runs.get_mut(&number) else { return };
        self.sent_bytes -= request.size_bytes;
        self.sent_count -= request.window_count();
        if remedy == Remedy::NewId {
            request.since = None;
        }

        if remedy == Remedy::AnyOther {
            request.stage = Stage::Deferred;
            if self.deferred_count == 0 {
                self.deferred_until = now.after(SILENCE_TIMEOUT);
            }
            self.deferred_count += 1;
            return;
        }

        request.stage = Stage::Unsent;
        self.unsent.insert((request.priority, number));
        match (remedy, self.link) {
            (Remedy::Elsewhere, _) | (_, Link::Stalled { .. }) => {
                self.link = Link::Closing(Departure::Declined)
            }
            (_, Link::Open { until, index, send_at: None }) => {
                self.link = Link::Open { until, index, send_at: Some(self.end_of_pause(now)) };
            }
            (_, _) => {}
        }
    }

    /// Leaves the present node, and schedules all requests for the next one.
    fn become_paused(&mut self, now: Instant, departure: Departure) -> Action<C, A, E> {
        let slow = self.runs.iter().filter(|(_, request)| request.stage == Stage::Slow);
        // A request that has kept one node busy is not carried to the next.
        for number in Vec::from_iter(slow.map(|(number, _)| *number)) {
            self.fail(number, Cause::Slow);
        }

        for (number, request) in &mut self.runs {
            // Rule client.unanswered: An attempt without a reply may have taken effect.
            request.is_in_doubt |= request.is_sent();
            request.stage = Stage::Unsent;
            self.unsent.insert((request.priority, *number));
        }

        // A probe needs no backoff, because each round includes a proven address.
        let was_probe = self.addresses.is_probe();
        self.affiliation.on_next_address();
        match departure {
            Departure::Failed if self.pause_count < MAX_RECONNECTS => self.addresses.advance_after_failure(),
            Departure::Failed | Departure::Declined => self.addresses.advance(),
            Departure::TimedOut => self.addresses.advance_after_timeout(),
        }

        let until = if was_probe { now } else { self.end_of_pause(now) };
        self.link = Link::Paused { until };
        self.sent_bytes = 0;
        self.sent_count = 0;
        self.deferred_count = 0;
        Action::Disconnect
    }

    /// Returns the end of the next backoff, and lengthens the backoff after it. The backoff is randomized, so
    /// that the clients of a failed node do not all reach the next node at once.
    fn end_of_pause(&mut self, now: Instant) -> Instant {
        let longest = MIN_PAUSE_MICROS << self.pause_count.min(5);
        self.pause_count = self.pause_count.saturating_add(1);
        now.after_micros(longest / 2 + self.rng.below(longest / 2))
    }

    /// Returns true if the session has a reason to stay on a stalled node: an urgent request, or a request
    /// that the node is still executing. Requests that wait for another node do not count.
    fn needs_stalled_node(&self) -> bool {
        let should_stay =
            |request: &Pending<C, E>| request.priority == Priority::Urgent || request.stage == Stage::Slow;
        self.runs.values().any(|request| request.stage != Stage::Deferred && should_stay(request))
    }

    /// Returns true if no node has refused the next unsent request.
    fn is_next_attempt_first(&self) -> bool {
        let next = self.unsent.first().and_then(|(_, number)| self.runs.get(number));
        next.is_some_and(|request| request.error.is_none())
    }

    /// Marks the next unsent run as sent, as far as the windows allow, and returns it. `index` is the
    /// committed index that the node has reported. Only urgent requests are sent if `index` is `None` or the
    /// send window is full.
    fn poll_request(&mut self, index: Option<CommandIndex>) -> Option<Action<C, A, E>> {
        let &(priority, number) = self.unsent.first()?;
        let mut max_count = match priority {
            Priority::Urgent => MAX_REQUESTS,
            Priority::Normal if index.is_none() || self.sent_bytes >= WINDOW_BYTES => 0,
            Priority::Normal => self.window.saturating_sub(self.sent_count),
        } as u64;

        if let Some(CommandName::Numbered { sequence, acknowledged, .. }) =
            &mut self.runs.get_mut(&number)?.name
        {
            // Rule client.acknowledge: A session acknowledges only the commands that have ended.
            *acknowledged = self.sequences.first().unwrap_or(sequence) - 1;
            max_count = max_count.min((*acknowledged + 1 + MAX_REQUESTS as u64).saturating_sub(*sequence));
        }
        if max_count == 0 {
            return None;
        }

        if let Some(rest) = self.runs.get_mut(&number)?.split_off(usize::try_from(max_count).ok()?) {
            self.insert(number + max_count, rest);
        }
        self.unsent.remove(&(priority, number));

        let run = self.runs.get_mut(&number)?;
        run.stage = Stage::Sent;
        run.since = run.since.or(index);
        self.sent_bytes += run.size_bytes;
        self.sent_count += run.window_count();

        let id = run.name.clone().zip(run.since).map(|(name, since)| CommandId { since, name });
        Some(Action::Send(Request { number, id, call: run.call.clone() }, run.part.clone()))
    }

    /// Fails the requests that have expired, or that the cluster cannot serve.
    fn fail_expired_or_outdated(&mut self, now: Instant) {
        // Rule client.version: A client sends nothing to a cluster whose version it does not know.
        if let Some(cluster) = self.affiliation.own().filter(|cluster| cluster.version > self.release) {
            self.fail_all(Cause::Outdated(cluster.version));
        }

        let are_all_addresses_unrelated =
            self.affiliation.unrelated_addresses() >= self.addresses.count().max(1);
        let cause = if are_all_addresses_unrelated { Cause::OtherCluster } else { Cause::TimedOut };
        while let Some((&number, oldest)) = self.runs.first_key_value()
            && oldest.expires_at <= now
        {
            self.fail(number, cause);
        }
    }

    fn fail_all(&mut self, cause: Cause) {
        while let Some(&number) = self.runs.keys().next() {
            self.fail(number, cause);
        }
    }

    /// Completes each request of the run at `first` with a failure. The outcome is in doubt if an earlier
    /// attempt is in doubt, or if the current attempt was sent and not refused.
    fn fail(&mut self, first: u64, cause: Cause) {
        let Some(run) = self.remove(first) else { return };
        let is_unanswered = run.is_sent() && cause != Cause::Refused;
        let is_in_doubt = run.is_in_doubt || is_unanswered;

        for number in (first..).take(run.count()) {
            self.completed.push_back((number, Err(Failure { error: run.error.clone(), cause, is_in_doubt })));
        }
    }

    /// Makes the request `number` a run of one.
    fn isolate(&mut self, number: u64) {
        self.split_at(number);
        self.split_at(number.saturating_add(1));
    }

    /// Makes the request `number` the first of a run.
    fn split_at(&mut self, number: u64) {
        if let Some((first, run)) = self.runs.range_mut(..number).next_back()
            && let Ok(count) = usize::try_from(number - first)
            && let Some(rest) = run.split_off(count)
        {
            self.insert(number, rest);
        }
    }

    /// Adds a run whose requests and bytes are counted already.
    fn insert(&mut self, first: u64, run: Pending<C, E>) {
        match run.stage {
            Stage::Unsent => {
                self.unsent.insert((run.priority, first));
            }
            Stage::Sent | Stage::Slow => {}
            Stage::Deferred => self.deferred_count += 1,
        }
        self.sequences.extend(run.sequence());
        self.runs.insert(first, Box::new(run));
    }

    fn remove(&mut self, first: u64) -> Option<Box<Pending<C, E>>> {
        let run = self.runs.remove(&first)?;

        self.request_count -= run.count();
        self.queued_bytes -= run.size_bytes;
        match run.stage {
            Stage::Unsent => {
                self.unsent.remove(&(run.priority, first));
            }
            Stage::Sent | Stage::Slow => {
                self.sent_bytes -= run.size_bytes;
                self.sent_count -= run.window_count();
            }
            Stage::Deferred => self.deferred_count -= 1,
        }
        if let Some(sequence) = run.sequence() {
            self.sequences.remove(&sequence);
        }
        Some(run)
    }
}
