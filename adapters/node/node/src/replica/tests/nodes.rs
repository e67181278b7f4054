//! Three replicas that are stepped by hand. Only their applications take time.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use futures_util::FutureExt;
use quorate::cluster::{Config, Identity, Settings};
use quorate::{ClusterId, Instant, NodeId, WallTime};

use super::{List, WALK, Walk};
use crate::event_loop::Clock;
use crate::event_loop::handle::Shared;
use crate::limits::Limits;
use crate::network::ConnectionId;
use crate::node::{Action, Control, Done, Job, Queue, RawNode, Setup, Work};
use crate::replica::api::client::Access;
use crate::replica::api::node_port::{self, NodePort};
use crate::replica::api::port::Port;
use crate::replica::api::updates::{Progress, Published, Publisher};
use crate::replica::apply::state_type::StateType;
use crate::replica::service::request::Request;
use crate::replica::{ClientHandle, ReplicaHandle, StateService, log, service};
use crate::storage::{MemoryDisk, Storage};
use crate::sync::lock;

pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const SNAPSHOT_ENTRIES: u32 = 256;
/// The entries that fit in a backlog.
pub(super) const BACKLOG_ENTRIES: usize = 8;
const STEP: Duration = Duration::from_millis(10);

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
}

struct Host {
    node: RawNode<StateService>,
    /// Its timers do not work.
    handle: ReplicaHandle<List>,
    /// The job of the application, and the time at which it has begun.
    job: Option<(Job<StateService>, Instant)>,
    /// The results of the jobs that are walking through the state, each with the time at which it has begun.
    walks: Vec<(Walk, Done<StateService>, Instant)>,
}

impl Nodes {
    /// Returns once the node 0 leads, and the comparisons after the start are over.
    pub(super) fn start() -> (Self, [ReplicaHandle<List>; 3]) {
        let hosts = [0, 1, 2].map(Host::new);
        let handles = hosts.each_ref().map(|host| host.handle.clone());
        let mut nodes = Self {
            hosts,
            links: Vec::new(),
            now: Instant::default(),
            job_times: Default::default(),
            walk_times: Default::default(),
            hung_log: None,
        };
        nodes.run_for(2 * TIMEOUT);
        for at in 1..3 {
            nodes.control(at, Control::Transfer(id(0)));
        }
        nodes.run_for(TIMEOUT);
        assert!(handles[0].status().is_leader);
        (nodes, handles)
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

    /// Gives each request of a handle a step of its own, so that no two of them share a batch.
    pub(super) fn pass_requests_singly(&mut self, at: usize) {
        for request in self.take_requests(at) {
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

    fn step(&mut self) {
        self.now = self.now.after(STEP);
        for at in 0..3 {
            self.hosts[at].set_time(self.now, self.job_times[at], self.walk_times[at]);
            self.pass_requests(at, self.take_requests(at));
            while let Some(action) = self.hosts[at].poll(self.now) {
                self.carry_out(at, action);
            }
        }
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
                let near = (at, connection);
                let far = (to, self.hosts[to].node.on_accepted(address(at)));
                self.links.extend([[near, far], [far, near]]);
            }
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
            Action::Run(_, job) => {
                WALK.set(None);
                let done = job.run();
                match WALK.get().filter(|_| !self.walk_times[at].is_zero()) {
                    Some(walk) => self.hosts[at].walks.push((walk, done, self.now)),
                    None => self.hosts[at].node.on_done(done),
                }
            }
            Action::Show(_) => {}
            Action::Stopped(reason) => panic!("{reason}"),
        }
    }
}

impl Host {
    fn new(at: usize) -> Self {
        let nodes = [0, 1, 2].map(|at| (id(at), address(at).to_string()));
        let config = Config::new(&nodes[at].1);
        let mut machine = log::settings(Duration::from_millis(300), false);
        machine.snapshot_entries = SNAPSHOT_ENTRIES as usize;
        machine.raft.trailing_entries = 0;
        machine.request_timeout = TIMEOUT;
        machine.log_bytes = 1;
        let setup = Setup::new(Settings::managed(config, machine));

        let limits = Limits { backlog_bytes: BACKLOG_ENTRIES * 128, ..setup.limits };
        let published = Arc::new(Published::new());
        let config = service::Config {
            state_type: StateType::of::<List>(),
            types: crate::replica::schema::NodeTypes::of::<List>(),
            directory: "unused".into(),
            timeout: TIMEOUT,
            clients: service::ClientAccess::None,
            client_bytes: 0,
            keys: Default::default(),
            queries: [].into(),
        };
        let service = StateService::new(config, &limits, Publisher(Arc::clone(&published)));
        let mut storage = MemoryDisk::default().open();
        storage.init(Identity::first(ClusterId::new(1), id(at), &nodes.into(), 1)).expect("it is empty");
        let contents = storage.load().expect("the disk works");
        let node = RawNode::new(setup, service, (Box::new(storage), contents), at as u64, Instant::default())
            .expect("it is new");

        let tasks = Shared::new(node.view(), &limits, Clock::new(Instant::default), Arc::default(), None);
        let shared = node_port::Shared {
            #[cfg(feature = "http")]
            http_port: Arc::default(),
            spawn_thread: |_, _| Ok(()),
            name: "List".into(),
            timeout: TIMEOUT,
            version: 1,
            #[cfg(feature = "tls")]
            tls: None,
        };
        let port =
            Arc::new(NodePort { node: crate::event_loop::Handle(Arc::clone(&tasks)), published, shared });
        let client =
            ClientHandle::new(Access::new(Port::Node(Arc::clone(&port)), tasks, TIMEOUT, 1, at as u64));
        Self { node, handle: ReplicaHandle { port, client }, job: None, walks: Vec::new() }
    }

    fn set_time(&mut self, now: Instant, job_time: Duration, walk_time: Duration) {
        self.node.set_time(now, WallTime::default());
        for (_, done, _) in self.walks.extract_if(.., |(_, _, began_at)| now.since(*began_at) >= walk_time) {
            self.node.on_done(done);
        }
        if let Some((job, _)) = self.job.take_if(|(_, began_at)| now.since(*began_at) >= job_time) {
            self.node.on_done(job.run());
        }
    }

    fn poll(&mut self, now: Instant) -> Option<Action<Job<StateService>>> {
        self.node.step(|| now);
        self.node.poll()
    }
}

const fn id(at: usize) -> NodeId {
    NodeId::new(at as u64 + 1)
}

fn address(at: usize) -> SocketAddr {
    ([10, 0, 0, at as u8 + 1], 1).into()
}
