//! Three replicas that are stepped by hand. Only their applications take time.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use futures_util::FutureExt;
use quorate::cluster::{Config, Identity, Settings};
use quorate::{ClusterId, Instant, NodeId, WallTime};
use tempfile::TempDir;

use super::{List, WALK, Walk};
use crate::event_loop::Clock;
use crate::event_loop::handle::Shared;
use crate::limits::Limits;
use crate::network::ConnectionId;
use crate::node::{Action, Control, Done, Job, Queue, RawNode, Setup, StopReason, Work};
use crate::replica::api::client::Access;
use crate::replica::api::node_port::{self, NodePort};
use crate::replica::api::port::Port;
use crate::replica::applier::state_type::StateType;
use crate::replica::requests::request::Request;
use crate::replica::types::log;
use crate::replica::types::schema::NodeTypes;
use crate::replica::types::updates::{Progress, Published, Publisher};
use crate::replica::{ClientHandle, ReplicaHandle, StateService, service};
use crate::storage::{MemoryDisk, Storage};
use crate::sync::lock;

pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const SNAPSHOT_ENTRIES: u32 = 256;
/// The entries that fit in a backlog.
pub(super) const BACKLOG_ENTRIES: usize = 8;
const STEP: Duration = Duration::from_millis(10);
/// The interval at which a node greets its peers.
const GREETING_MICROS: u64 = 250_000;

thread_local! {
    /// The number of nodes that this test has started.
    static STARTS: Cell<u64> = const { Cell::new(0) };
}

pub(super) struct Nodes {
    hosts: [Host; 3],
    /// Each direction of each connection.
    links: Vec<[(usize, ConnectionId); 2]>,
    now: Instant,
    /// The time that a job of each application takes.
    pub(super) job_times: [Duration; 3],
    /// The time that each node takes to encode or hash its state, on any thread.
    pub(super) walk_times: [Duration; 3],
    /// The node whose writes to the log never end.
    pub(super) hung_log: Option<usize>,
    /// The node whose storage answers only at the moments when that node greets its peers.
    pub(super) slow_log: Option<usize>,
    /// The node that may stop.
    joiner: Option<usize>,
    pub(super) stop_reason: Option<StopReason>,
}

struct Host {
    node: RawNode<StateService>,
    /// Its timers do not work.
    handle: ReplicaHandle<List>,
    /// The job of the application, and the time at which it has begun.
    job: Option<(Job<StateService>, Instant)>,
    /// The job of a slow storage.
    log_job: Option<Job<StateService>>,
    /// The results of the jobs that are walking through the state, each with the time at which it has begun.
    walks: Vec<(Walk, Done<StateService>, Instant)>,
    disk: MemoryDisk,
    directory: Rc<TempDir>,
}

impl Nodes {
    /// Returns once the node 0 leads, and the comparisons after the start are over.
    pub(super) fn start() -> (Self, [ReplicaHandle<List>; 3]) {
        let (mut nodes, handles) = Self::bootstrap(3);
        for at in 1..3 {
            nodes.control(at, Control::Transfer(id(0)));
        }
        nodes.run_for(TIMEOUT);
        assert!(handles[0].status().is_leader);
        (nodes, handles)
    }

    /// Runs a cluster of the first `count` nodes. The others are empty, and know no peer.
    pub(super) fn bootstrap(count: usize) -> (Self, [ReplicaHandle<List>; 3]) {
        let founders = (0..count).map(|at| (id(at), address(at).to_string())).collect();
        let hosts = [0, 1, 2].map(|at| {
            let identity = (at < count).then(|| Identity::first(ClusterId::new(1), id(at), &founders, 1));
            Host::new(at, identity, Vec::new(), NodeTypes::of::<List>())
        });
        let handles = hosts.each_ref().map(|host| host.handle.clone());
        let mut nodes = Self {
            hosts,
            links: Vec::new(),
            now: Instant::default(),
            job_times: Default::default(),
            walk_times: Default::default(),
            hung_log: None,
            slow_log: None,
            joiner: None,
            stop_reason: None,
        };
        nodes.run_for(2 * TIMEOUT);
        (nodes, handles)
    }

    /// Runs the first node of a new cluster, which waits for the others of its list.
    pub(super) fn bootstrap_with_list() -> (Self, ReplicaHandle<List>) {
        let (mut nodes, _) = Self::bootstrap(0);
        let founder = [(id(0), address(0).to_string())].into();
        let identity = Identity::first(ClusterId::new(1), id(0), &founder, 1);
        let list = (0..3).map(|at| address(at).to_string()).collect();
        nodes.hosts[0] = Host::new(0, Some(identity), list, NodeTypes::of::<List>());
        nodes.run_for(TIMEOUT);
        let founder = nodes.handle(0).clone();
        (nodes, founder)
    }

    pub(super) fn handle(&self, at: usize) -> &ReplicaHandle<List> {
        &self.hosts[at].handle
    }

    /// Lets an empty node join the node 0, and claim these types.
    pub(super) fn join(&mut self, at: usize, types: NodeTypes) {
        self.hosts[at] = Host::new(at, None, vec![address(0).to_string()], types);
        self.joiner = Some(at);
    }

    /// Kills a node, and starts it again with its data.
    pub(super) fn restart(&mut self, at: usize) -> ReplicaHandle<List> {
        self.kill(at);
        let Host { disk, directory, .. } = &self.hosts[at];
        self.hosts[at] =
            Host::open(at, disk.clone(), Rc::clone(directory), Vec::new(), NodeTypes::of::<List>());
        self.hosts[at].handle.clone()
    }

    /// Starts a node that was killed with an empty disk.
    pub(super) fn replace_disk(&mut self, at: usize) -> ReplicaHandle<List> {
        self.join(at, NodeTypes::of::<List>());
        self.hosts[at].handle.clone()
    }

    pub(super) fn kill(&mut self, at: usize) {
        self.joiner = Some(at);
        self.control(at, Control::Kill);
        self.run_until(TIMEOUT, |nodes| nodes.stop_reason.is_some());
        self.stop_reason = None;
    }

    pub(super) fn directory(&self, at: usize) -> &Path {
        self.hosts[at].directory.path()
    }

    pub(super) fn control(&mut self, at: usize, control: Control<log::CommandLog>) {
        self.hosts[at].node.control(control);
    }

    pub(super) fn set_cut(&mut self, at: usize, is_cut: bool) {
        for peer in 0..3 {
            self.control(at, Control::Cut(id(peer), is_cut));
        }
    }

    /// Takes the requests that are on their way from a handle to its node.
    pub(super) fn take_requests(&self, at: usize) -> Vec<Request> {
        let inbox = &self.hosts[at].handle.port.node.0.inbox;
        let mut requests = Vec::new();
        inbox.take(Waker::noop(), &mut Vec::new(), &mut requests, usize::MAX);
        requests
    }

    pub(super) fn pass_requests(&mut self, at: usize, requests: Vec<Request>) {
        for request in requests {
            self.hosts[at].node.request(request);
        }
    }

    /// Takes the requests as runs of one.
    pub(super) fn take_single_requests(&self, at: usize) -> Vec<Request> {
        let mut singles = Vec::new();
        for mut request in self.take_requests(at) {
            while request.count() > 1 {
                singles.push(request.split_to(1));
            }
            singles.push(request);
        }
        singles
    }

    /// Gives each request of a handle a step of its own, so that no two of them share a batch.
    pub(super) fn pass_requests_singly(&mut self, at: usize) {
        for request in self.take_single_requests(at) {
            self.hosts[at].node.request(request);
            self.hosts[at].node.step(|| self.now);
        }
    }

    /// Lets a node take one step, and carries out none of its actions. Returns true if it has more work.
    pub(super) fn step_node(&mut self, at: usize) -> bool {
        self.hosts[at].node.step(|| self.now)
    }

    pub(super) fn progress(&self, at: usize) -> Progress {
        *lock(&self.hosts[at].handle.port.published.progress)
    }

    pub(super) fn counters(&self, at: usize) -> crate::Counters {
        self.hosts[at].node.metrics().read()
    }

    /// The nodes that are busy with such a walk.
    pub(super) fn walking(&self, walk: Walk) -> Vec<usize> {
        (0..3).filter(|at| self.hosts[*at].walks.iter().any(|(running, ..)| *running == walk)).collect()
    }

    #[track_caller]
    pub(super) fn run_until(&mut self, limit: Duration, mut is_done: impl FnMut(&Self) -> bool) {
        let deadline = self.now.after(limit);
        while !is_done(self) {
            assert!(self.now < deadline, "it happens in time");
            self.step();
        }
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.step();
        }
    }

    pub(super) fn complete<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let poll = |_| {
            self.step();
            future.as_mut().now_or_never()
        };
        (0..1000).find_map(poll).expect("it ends in time")
    }

    /// Returns `None` if the future needs a timer.
    pub(super) fn complete_at_once<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        let poll = |_| {
            self.step_at_once();
            future.as_mut().now_or_never()
        };
        (0..30).find_map(poll)
    }

    fn step(&mut self) {
        self.now = self.now.after(STEP);
        self.step_at_once();
    }

    fn step_at_once(&mut self) {
        for at in 0..3 {
            self.hosts[at].set_time(self.now, self.job_times[at], self.walk_times[at]);
            self.pass_requests(at, self.take_requests(at));
            while let Some(action) = self.poll(at) {
                self.carry_out(at, action);
            }
        }
        self.transmit();
    }

    fn poll(&mut self, at: usize) -> Option<Action<Job<StateService>>> {
        self.step_node(at);
        // As in the event loop, a node that stops sends its last bytes before its connections close.
        if !self.hosts[at].node.can_accept() {
            self.transmit();
        }
        self.hosts[at].node.poll()
    }

    fn transmit(&mut self) {
        for &[(from, sender), (to, receiver)] in &self.links {
            let bytes = self.hosts[from].node.unsent(sender).to_vec();
            if !bytes.is_empty() {
                self.hosts[from].node.on_sent(sender, bytes.len());
                self.hosts[to].node.on_received(receiver, &bytes);
            }
        }
    }

    fn carry_out(&mut self, at: usize, action: Action<Job<StateService>>) {
        match action {
            Action::Connect(connection, peer) => {
                let to = (0..3).find(|to| address(*to) == peer).expect("it is listed");
                if !self.hosts[to].node.can_accept() {
                    let error = std::io::ErrorKind::ConnectionRefused.into();
                    return self.hosts[at].node.on_disconnected(connection, error);
                }

                let near = (at, connection);
                let far = (to, self.hosts[to].node.on_accepted(address(at)));
                self.links.extend([[near, far], [far, near]]);
            }
            Action::Dial(..) => panic!("the node has no transport"),
            Action::Close(connection) => {
                for [_, (to, other)] in self.links.extract_if(.., |[from, _]| *from == (at, connection)) {
                    self.hosts[to].node.on_disconnected(other, std::io::ErrorKind::ConnectionReset.into());
                }
                self.links.retain(|[_, to]| *to != (at, connection));
            }
            Action::Run(Queue::Application, job) if !self.job_times[at].is_zero() => {
                self.hosts[at].job = Some((job, self.now));
            }
            Action::Run(Queue::Log, _) if self.hung_log == Some(at) => {}
            Action::Run(Queue::Log, job) if self.slow_log == Some(at) => self.hosts[at].log_job = Some(job),
            Action::Run(_, job) => {
                WALK.set(None);
                let done = job.run();
                match WALK.get().filter(|_| !self.walk_times[at].is_zero()) {
                    Some(walk) => self.hosts[at].walks.push((walk, done, self.now)),
                    None => self.hosts[at].node.on_done(done),
                }
            }
            Action::Show(_) => {}
            Action::Stopped(reason) if self.joiner == Some(at) => self.stop_reason = Some(reason),
            Action::Stopped(reason) => panic!("{reason}"),
        }
    }
}

impl Host {
    fn new(at: usize, identity: Option<Identity>, list: Vec<String>, types: NodeTypes) -> Self {
        let disk = MemoryDisk::default();
        if let Some(identity) = identity {
            disk.open().init(identity).expect("it is empty");
        }
        Self::open(at, disk, Rc::new(tempfile::tempdir().expect("a directory")), list, types)
    }

    fn open(
        at: usize,
        disk: MemoryDisk,
        directory: Rc<TempDir>,
        list: Vec<String>,
        types: NodeTypes,
    ) -> Self {
        let config = Config { list, ..Config::new(address(at).to_string()) };
        let mut machine = log::settings(Duration::from_millis(300), false);
        machine.snapshot_entries = SNAPSHOT_ENTRIES as usize;
        machine.raft.trailing_entries = 0;
        machine.request_timeout = TIMEOUT;
        machine.log_bytes = 1;
        let setup = Setup::new(Settings::managed(config, machine));

        let limits = Limits { backlog_bytes: BACKLOG_ENTRIES * 128, ..setup.limits };
        let published = Arc::new(Published::new(setup.metrics.problems.clone()));
        let config = service::Config {
            state_type: StateType::of::<List>(),
            types,
            directory: quorate_disk::Anchor::new(directory.path()).expect("it exists"),
            timeout: TIMEOUT,
            has_own_storage: false,
            clients: crate::replica::requests::ClientAccess::None,
            queries: [].into(),
        };
        let service = StateService::new(config, &limits, Publisher(Arc::clone(&published)));
        let seed = STARTS.replace(STARTS.get() + 1);
        let mut storage = disk.open();
        let contents = storage.load().expect("the disk works");
        let node = RawNode::new(setup, service, (Box::new(storage), contents), seed, Instant::default())
            .expect("it is new");

        let metrics = Arc::clone(node.metrics());
        let tasks = Shared::new(node.view(), &limits, Clock::new(Instant::default), metrics, None);
        let shared = node_port::Shared {
            #[cfg(feature = "http")]
            http_port: Arc::default(),
            has_transport: false,
            spawn_thread: |_, _| Ok(()),
            name: "List".into(),
            timeout: TIMEOUT,
            version: 1,
            #[cfg(feature = "tls")]
            tls: None,
        };
        let port =
            Arc::new(NodePort { node: crate::event_loop::Handle(Arc::clone(&tasks)), published, shared });
        let client = ClientHandle::new(Access::new(Port::Node(Arc::clone(&port)), tasks, TIMEOUT, at as u64));
        Self {
            node,
            handle: ReplicaHandle { port, client },
            job: None,
            log_job: None,
            walks: Vec::new(),
            disk,
            directory,
        }
    }

    fn set_time(&mut self, now: Instant, job_time: Duration, walk_time: Duration) {
        self.node.set_time(now, WallTime::default());
        for (_, done, _) in self.walks.extract_if(.., |(_, _, began_at)| now.since(*began_at) >= walk_time) {
            self.node.on_done(done);
        }
        if let Some((job, _)) = self.job.take_if(|(_, began_at)| now.since(*began_at) >= job_time) {
            self.node.on_done(job.run());
        }
        if let Some(job) = self.log_job.take_if(|_| now.as_micros().is_multiple_of(GREETING_MICROS)) {
            self.node.on_done(job.run());
        }
    }
}

const fn id(at: usize) -> NodeId {
    NodeId::new(at as u64 + 1)
}

fn address(at: usize) -> SocketAddr {
    ([10, 0, 0, at as u8 + 1], 1).into()
}
