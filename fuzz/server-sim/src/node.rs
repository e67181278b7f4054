//! A server as a machine. Its requests and events are what happens on the sockets of its clients.

use quorate::cluster::{self, Cluster, Config, Fact, Identity, IdentityFile};
use quorate::codec::{BufferFull, Malformed, Sink};
use quorate::{
    ClusterId, DurableMachine, GroupId, Input, Instant, Machine, NodeId, Output, OutputOf, Position,
    RecordKind, Records, RestoreError, Rng, Snapshot, SnapshotResult, StoredState,
};
use quorate_frontend::{Connection, End, Frontend, Host, Job, Release, Time, Worker, cluster_settings};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

/// The time of day at which a run begins.
pub(crate) const EPOCH: Duration = Duration::from_secs(1_800_000_000);
/// The sockets and the timer of a scenario have its number above these bits. Other clients have 0 there.
pub(crate) const SCENARIO_SHIFT: u32 = 32;
/// Longer than a client of a scenario is silent, unless it means to be.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// Bytes that a socket passes on at a time.
const READ_BYTES: usize = 16 * 1024;

pub(crate) type Inner = Cluster<quorate_frontend::Machine>;

#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) cluster: cluster::Settings<quorate_frontend::Machine>,
    pub(crate) frontend: quorate_frontend::Config,
    /// A job takes up to this time.
    pub(crate) max_job_micros: u64,
    /// The time of day at which the node starts.
    pub(crate) time_of_day: Duration,
}

impl Settings {
    /// One of the first nodes of a cluster.
    pub(crate) fn new(
        cluster: ClusterId,
        id: NodeId,
        nodes: &[NodeId],
        frontend: quorate_frontend::Config,
    ) -> Self {
        let mut config = Config::new(address(id));
        config.node.client_address = format!("localhost:{}", 6378 + id.get());
        let addresses = nodes.iter().map(|node| (*node, address(*node))).collect();
        let identity = Identity::first(cluster, id, &addresses, quorate_kv::VERSION);
        let mut cluster = cluster_settings(config, Release::THIS, quorate_frontend::LOG_BYTES);
        cluster.identity = Some(IdentityFile::Member(identity));
        Self { cluster, frontend, max_job_micros: 0, time_of_day: EPOCH }
    }
}

/// Makes the log short enough for snapshots, although a run has few entries.
pub(crate) fn shorten_log(settings: &mut cluster::Settings<quorate_frontend::Machine>) {
    settings.machine.snapshot_entries = 40;
    settings.machine.raft.trailing_entries = 8;
}

/// Moves whenever it is read, so a script has the same time on any machine.
fn stopwatch() -> Duration {
    thread_local!(static TIME: Cell<Duration> = Cell::default());
    TIME.replace(TIME.get() + Duration::from_micros(10))
}

pub(crate) fn address(node: NodeId) -> String {
    node.to_string()
}

/// Bytes that a report shows as the words of the protocol.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Bytes(pub(crate) Vec<u8>);

impl fmt::Debug for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy(&self.0[..self.0.len().min(400)]);
        let words = text.split("\r\n").filter(|line| !line.starts_with('$') || *line == "$-1");
        write!(f, "{:?}", words.collect::<Vec<_>>().join(" ").trim_end())
    }
}

/// What the client of a numbered socket does.
#[derive(Debug)]
pub(crate) enum Request {
    Connect(u64),
    Send(u64, Bytes),
    /// It stops reading, or resumes.
    Pause(u64, bool),
    /// It sends no more.
    Close(u64),
    /// Its socket fails.
    Reset(u64),
    /// The program has observed this.
    Report(Fact),
}

/// What the client of a socket sees.
#[derive(Debug)]
pub(crate) enum SocketEvent {
    Reply(Bytes),
    Closed(End),
}

#[derive(Debug)]
pub(crate) enum Event<'e> {
    Socket(u64, SocketEvent),
    /// An event for the driver.
    Cluster(<Inner as Machine>::Event<'e>),
    /// The machine had an event for the frontend, or has no more outputs.
    Internal,
}

/// A waker that only takes note.
#[derive(Default)]
struct Flag(AtomicBool);

impl Flag {
    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Adds a socket to those that have to be polled.
struct SocketWaker(u64, Arc<Program>);

impl Wake for SocketWaker {
    fn wake(self: Arc<Self>) {
        self.1.woken.lock().expect("no panic is caught").insert(self.0);
    }
}

#[derive(Default)]
struct Program {
    woken: Mutex<BTreeSet<u64>>,
    step: Arc<Flag>,
    wake_ups: AtomicU64,
    jobs: Mutex<Vec<Job>>,
}

impl Host for Program {
    fn wake(&self) {
        self.wake_ups.fetch_add(1, Ordering::Relaxed);
        self.step.wake_by_ref();
    }

    fn processor_time(&self) -> Duration {
        stopwatch() / 10
    }

    fn run(&self, job: Job) {
        self.jobs.lock().expect("no panic is caught").push(job);
    }
}

struct Socket {
    connection: Connection,
    waker: Waker,
    unread: VecDeque<u8>,
    is_paused: bool,
    is_closed: bool,
}

impl Socket {
    /// Polls the connection, and moves its bytes. Returns those for the client.
    fn poll(&mut self, time: Time) -> (Vec<u8>, Poll<End>) {
        let mut sent = Vec::new();
        loop {
            if let ended @ Poll::Ready(_) = self.connection.poll(time, &mut Context::from_waker(&self.waker))
            {
                return (sent, ended);
            }
            let count = self.connection.output().len();
            if count > 0 && !self.is_paused {
                sent.extend_from_slice(self.connection.output());
                self.connection.on_sent(count);
                continue;
            }
            match (self.connection.input(), self.unread.len().min(READ_BYTES)) {
                (Some(_), 0) if self.is_closed => self.connection.on_end_of_input(),
                (None, _) | (_, 0) => return (sent, Poll::Pending),
                (Some(input), count) => {
                    input.extend(self.unread.drain(..count));
                    self.connection.on_received(time.now);
                }
            }
        }
    }
}

/// The machine of a node, its frontend, and the sockets of its clients.
pub(crate) struct Server {
    pub(crate) cluster: Inner,
    pub(crate) frontend: Arc<Frontend>,
    /// The most bytes that a connection has ever buffered.
    pub(crate) peak_buffered_bytes: usize,
    settings: Settings,
    program: Arc<Program>,
    sockets: BTreeMap<u64, Socket>,
    /// With the time at which each ends.
    jobs: Vec<(Instant, Job)>,
    worker: Worker,
    rng: Rng,
    now: Instant,
    /// The time of day at which its clock has read zero.
    epoch: Duration,
    events: VecDeque<(u64, SocketEvent)>,
    /// The machine has no more outputs, so the frontend has its turn.
    is_drained: bool,
}

impl Server {
    /// The most bytes that a connection buffers.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.sockets.values().map(|socket| socket.connection.buffered_bytes()).max().unwrap_or(0)
    }

    /// The bytes that all connections buffer together.
    pub(crate) fn total_buffered_bytes(&self) -> usize {
        self.sockets.values().map(|socket| socket.connection.buffered_bytes()).sum()
    }

    pub(crate) fn wake_ups(&self) -> u64 {
        self.program.wake_ups.load(Ordering::Relaxed)
    }

    pub(crate) fn time(&self) -> Time {
        Time { now: self.now, unix: self.epoch + Duration::from_micros(self.now.as_micros()) }
    }

    /// Does what the program would do between two polls of the machine. Returns true if that has to be polled
    /// again.
    fn run_frontend(&mut self) -> bool {
        self.frontend.after_poll(&self.cluster);
        while self.run_jobs() | self.poll_sockets() {}
        let is_due =
            self.program.step.take() | self.frontend.deadline().is_some_and(|deadline| deadline <= self.now);
        if is_due {
            self.frontend.before_poll(self.time(), &mut self.cluster);
        }
        is_due
    }

    fn run_jobs(&mut self) -> bool {
        for job in self.program.jobs.lock().expect("no panic is caught").drain(..) {
            self.jobs.push((
                self.now.after(Duration::from_micros(self.rng.below(self.settings.max_job_micros + 1))),
                job,
            ));
        }
        self.jobs
            .extract_if(.., |(ends_at, _)| *ends_at <= self.now)
            .map(|(_, job)| self.worker.run(job))
            .count()
            > 0
    }

    fn poll_sockets(&mut self) -> bool {
        let (time, woken) =
            (self.time(), std::mem::take(&mut *self.program.woken.lock().expect("no panic is caught")));
        for id in &woken {
            let Some(socket) = self.sockets.get_mut(id) else { continue };
            let (sent, ended) = socket.poll(time);
            self.peak_buffered_bytes = self.peak_buffered_bytes.max(socket.connection.buffered_bytes());
            self.events.extend((!sent.is_empty()).then_some((*id, SocketEvent::Reply(Bytes(sent)))));
            if let Poll::Ready(end) = ended {
                self.events.push_back((*id, SocketEvent::Closed(end)));
                self.sockets.remove(id);
            }
        }
        !woken.is_empty()
    }

    fn on_input(&mut self, now: Instant) -> &mut Inner {
        (self.now, self.is_drained) = (now, false);
        self.program.step.take();
        self.frontend.before_poll(self.time(), &mut self.cluster);
        &mut self.cluster
    }

    fn socket(&mut self, id: u64) -> Result<&mut Socket, UnknownSocket> {
        let socket = self.sockets.get_mut(&id).ok_or(UnknownSocket)?;
        socket.waker.wake_by_ref();
        Ok(socket)
    }
}

/// The connection has ended, or belonged to an earlier run of the node.
#[derive(Debug)]
pub(crate) struct UnknownSocket;

impl Machine for Server {
    type Request = Request;
    type Ticket = ();
    type Refusal = UnknownSocket;
    type Message<'a> = <Inner as Machine>::Message<'a>;
    type Record<'a> = <Inner as Machine>::Record<'a>;
    type Event<'a> = Event<'a>;

    fn request(&mut self, now: Instant, request: Request) -> Result<(), UnknownSocket> {
        self.on_input(now);
        match request {
            Request::Connect(id) => {
                let address = ([127, 0, (id >> SCENARIO_SHIFT) as u8, 1], id as u16);
                let connection = self.frontend.connect(self.time(), Some(address.into()), None);
                let waker = Waker::from(Arc::new(SocketWaker(id, Arc::clone(&self.program))));
                waker.wake_by_ref();
                self.sockets.insert(
                    id,
                    Socket { connection, waker, unread: VecDeque::new(), is_paused: false, is_closed: false },
                );
            }
            Request::Send(id, Bytes(bytes)) => self.socket(id)?.unread.extend(bytes),
            Request::Pause(id, is_paused) => self.socket(id)?.is_paused = is_paused,
            Request::Close(id) => self.socket(id)?.is_closed = true,
            Request::Reset(id) => self.socket(id)?.connection.on_failure(),
            Request::Report(fact) => _ = self.cluster.request(now, cluster::Request::Fact(fact)),
        }
        Ok(())
    }

    fn handle(&mut self, now: Instant, input: Input<Self::Message<'_>>) {
        self.on_input(now).handle(now, input);
    }

    fn poll(&mut self) -> Option<OutputOf<'_, Self>> {
        if self.is_drained && self.events.is_empty() {
            self.is_drained = !self.run_frontend();
        }
        if self.is_drained || !self.events.is_empty() {
            return self.events.pop_front().map(|(id, event)| Output::Event(Event::Socket(id, event)));
        }
        Some(match self.cluster.poll() {
            Some(Output::Save(write)) => Output::Save(write),
            Some(Output::Send { to, message }) => Output::Send { to, message },
            Some(Output::Snapshot(request)) => Output::Snapshot(request),
            Some(Output::Event(cluster::Event::Machine(event))) => {
                self.frontend.on_event(event);
                Output::Event(Event::Internal)
            }
            Some(Output::Event(event)) => {
                self.frontend.on_cluster_event(&event);
                Output::Event(Event::Cluster(event))
            }
            None => {
                self.is_drained = true;
                Output::Event(Event::Internal)
            }
        })
    }

    fn deadline(&self) -> Option<Instant> {
        let jobs = self.jobs.iter().map(|(ends_at, _)| *ends_at);
        jobs.chain(self.cluster.deadline()).chain(self.frontend.deadline()).min()
    }
}

#[deny(clippy::missing_trait_methods)]
impl DurableMachine for Server {
    type Settings = Settings;

    fn unrestored(settings: &Settings, now: Instant) -> Self {
        let program = Arc::<Program>::default();
        Self {
            cluster: Inner::unrestored(&settings.cluster, now),
            // It is replaced before its first use.
            frontend: Frontend::new(program.clone(), quorate_frontend::Config::default(), &[0; 32]).into(),
            peak_buffered_bytes: 0,
            settings: settings.clone(),
            program,
            sockets: BTreeMap::new(),
            jobs: Vec::new(),
            worker: Worker::new(stopwatch),
            rng: Rng::new(0),
            now,
            epoch: settings.time_of_day - Duration::from_micros(now.as_micros()),
            events: VecDeque::new(),
            is_drained: false,
        }
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        self.rng = Rng::new(seed);
        let secret = std::array::from_fn(|_| self.rng.next() as u8);
        self.frontend = Frontend::new(self.program.clone(), self.settings.frontend, &secret).into();
        self.cluster.restore_in_place(seed, stored)?;
        self.on_input(self.now);
        Ok(())
    }

    fn encode_message(message: &Self::Message<'_>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        Inner::encode_message(message, sink)
    }

    fn decode_message(bytes: &[u8]) -> Result<Self::Message<'_>, Malformed> {
        Inner::decode_message(bytes)
    }

    fn is_urgent(message: &Self::Message<'_>) -> bool {
        Inner::is_urgent(message)
    }

    fn encode_record(record: &Self::Record<'_>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        Inner::encode_record(record, sink)
    }

    fn record_kind<'r>(record: &'r Self::Record<'_>) -> RecordKind<'r> {
        Inner::record_kind(record)
    }

    fn record_group(record: &Self::Record<'_>) -> GroupId {
        Inner::record_group(record)
    }

    fn checkpoint(&mut self, now: Instant) {
        self.on_input(now).checkpoint(now);
    }

    fn checkpoint_group(&mut self, now: Instant, group: GroupId) {
        self.on_input(now).checkpoint_group(now, group);
    }

    fn snapshot_to_write(&self, group: GroupId, last_included: Position) -> Option<&dyn Snapshot> {
        self.cluster.snapshot_to_write(group, last_included)
    }

    fn handle_snapshot_result(
        &mut self,
        now: Instant,
        result: SnapshotResult<'_>,
    ) -> Result<(), RestoreError> {
        self.on_input(now).handle_snapshot_result(now, result)
    }

    fn stored_types(version: u8) -> quorate::codec::StoredTypes {
        Inner::stored_types(version)
    }

    fn active_version(&self) -> u8 {
        self.cluster.active_version()
    }

    fn set_wall_time(&mut self, time: quorate::WallTime) {
        self.cluster.set_wall_time(time);
    }

    fn check(&self) -> Result<(), RestoreError> {
        self.cluster.check()
    }

    fn free_storage(&mut self, now: Instant) {
        self.on_input(now).free_storage(now);
    }

    fn restore(
        settings: &Settings,
        seed: u64,
        now: Instant,
        stored: StoredState<'_, impl Records>,
    ) -> Result<Self, RestoreError> {
        let mut server = Self::unrestored(settings, now);
        server.restore_in_place(seed, stored)?;
        Ok(server)
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Server({} clients)", self.sockets.len())
    }
}
