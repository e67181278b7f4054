//! Counts the syncs, the writes to sockets and the wake-ups of three nodes. The nodes are stepped by hand,
//! so the counts repeat exactly.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::{self, Cluster};
use quorate::replicated::{self, Outcome};
use quorate::space::Heap;
use quorate::{HostedMachine, Instant, Machine, NodeId, Replicated, WallTime};
use quorate_node::{
    Action, ConnectionId, Control, Event, Job, MemoryDisk, Metrics, RawNode, Service, Setup, StopReason,
    Storage, Work,
};

use super::counter::{Command, Counter};
use super::{CLUSTER, ONE, THREE, TWO};

type Store = Replicated<Counter, Heap<3, 256, 256>>;
/// One end of a connection: the position of its node, and its ID there.
type End = (usize, ConnectionId);

const IDS: [NodeId; 3] = [ONE, TWO, THREE];
const CONCURRENT_REQUESTS: u64 = 32;

#[test]
fn concurrent_writes_share_syncs_sends_and_wake_ups() {
    for count in [1, CONCURRENT_REQUESTS] {
        let costs = Nodes::start().request(count, || replicated::Request::Command(Command::AddOne));
        assert_eq!(costs, Costs { syncs: 3, sends: 4, connections: 2, wake_ups: 4 }, "{count} requests");
    }
}

#[test]
fn concurrent_reads_share_one_exchange_with_one_follower() {
    for count in [1, CONCURRENT_REQUESTS] {
        let mut nodes = Nodes::start();
        let [first, second] = [(); 2].map(|()| nodes.request(count, || replicated::Request::Query(())));
        assert_eq!(first, Costs { syncs: 0, sends: 4, connections: 2, wake_ups: 4 }, "{count} requests");
        assert_eq!(second, Costs { syncs: 0, sends: 2, connections: 1, wake_ups: 3 }, "{count} requests");
    }
}

#[test]
fn read_during_a_write_sends_the_next_write_to_a_thread_on_all_nodes() {
    let command = || replicated::Request::Command(Command::AddOne);
    let short_jobs_of_a_write = |nodes: &mut Nodes| {
        nodes.short_jobs = 0;
        nodes.request(1, command);
        nodes.short_jobs
    };
    let mut nodes = Nodes::start();
    for _ in 0..8 {
        nodes.request(1, command);
    }
    assert_eq!(short_jobs_of_a_write(&mut nodes), 3);

    nodes.held_jobs = Some(Vec::new());
    for request in [command(), replicated::Request::Query(())] {
        nodes.nodes[0].request(request);
        nodes.settle([0].into());
    }
    for (at, job) in nodes.held_jobs.take().expect("it was set") {
        nodes.nodes[at].on_done(job.run());
    }
    nodes.settle([0, 1, 2].into());

    assert_eq!(short_jobs_of_a_write(&mut nodes), 0);
}

/// The sums over all nodes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Costs {
    syncs: u64,
    sends: u64,
    /// The connections that have carried bytes in either direction.
    connections: usize,
    /// The turns that requests or received bytes have caused.
    wake_ups: u64,
}

struct Nodes {
    nodes: [RawNode<Requests>; 3],
    other_ends: BTreeMap<End, End>,
    metrics: Arc<Metrics>,
    now: Instant,
    short_jobs: u64,
    /// If this is set, jobs wait here with the position of their node.
    held_jobs: Option<Vec<(usize, Job<Requests>)>>,
}

impl Nodes {
    /// Returns once node one leads and has a session.
    fn start() -> Self {
        let metrics = Arc::default();
        let nodes = IDS.map(|id| new_node(id, &metrics));
        let mut nodes = Self {
            nodes,
            other_ends: BTreeMap::new(),
            metrics,
            now: Instant::default(),
            short_jobs: 0,
            held_jobs: None,
        };
        nodes.run_for_seconds(2);

        for node in &mut nodes.nodes[1..] {
            node.control(Control::Transfer(ONE));
        }
        nodes.run_for_seconds(1);
        nodes.request(CONCURRENT_REQUESTS, || replicated::Request::Command(Command::AddOne));
        nodes
    }

    /// Makes node one complete `count` concurrent requests, while no time passes.
    fn request(&mut self, count: u64, request: fn() -> replicated::Request<Counter>) -> Costs {
        let outcomes = self.metrics.outcomes.read();
        for _ in 0..count {
            self.nodes[0].request(request());
        }

        let costs = self.settle([0].into());
        assert_eq!(self.metrics.outcomes.read() - outcomes, count);
        costs
    }

    fn run_for_seconds(&mut self, seconds: u32) {
        for _ in 0..100 * seconds {
            self.now = self.now.after(Duration::from_millis(10));
            for node in &mut self.nodes {
                node.set_time(self.now, WallTime::default());
            }
            self.settle([0, 1, 2].into());
        }
    }

    /// Runs the `woken` nodes, and those that receive bytes, until all are idle.
    fn settle(&mut self, mut woken: BTreeSet<usize>) -> Costs {
        let syncs = self.metrics.syncs.read();
        let mut costs = Costs::default();
        let mut used = BTreeSet::new();

        while !woken.is_empty() {
            assert!(costs.wake_ups < 1000, "the nodes become idle");
            for at in mem::take(&mut woken) {
                costs.wake_ups += 1;
                for (from, to) in self.turn(at) {
                    costs.sends += 1;
                    used.insert(from.min(to));
                    woken.insert(to.0);
                }
            }
        }
        Costs { syncs: self.metrics.syncs.read() - syncs, connections: used.len(), ..costs }
    }

    /// Steps a node until its jobs are done. Returns the sender and the receiver of each write to a socket.
    fn turn(&mut self, at: usize) -> Vec<(End, End)> {
        let mut sends = Vec::new();
        for _ in 0..1000 {
            let has_more = self.nodes[at].step(|| self.now);

            for (&from, &to) in self.other_ends.iter().filter(|(from, _)| from.0 == at) {
                let bytes = self.nodes[at].unsent(from.1).to_vec();
                if !bytes.is_empty() {
                    self.nodes[at].on_sent(from.1, bytes.len());
                    self.nodes[to.0].on_received(to.1, &bytes);
                    sends.push((from, to));
                }
            }

            match self.nodes[at].poll() {
                Some(Action::Connect(id, address)) => {
                    let peer = usize::from(address.port() - 1);
                    let accepted = (peer, self.nodes[peer].on_accepted(address));
                    self.other_ends.extend([((at, id), accepted), (accepted, (at, id))]);
                }
                Some(Action::Dial(..)) => panic!("the node has no transport"),
                Some(Action::Run(_, job)) => {
                    self.short_jobs += u64::from(job.is_short());
                    match &mut self.held_jobs {
                        Some(held) => held.push((at, job)),
                        None => self.nodes[at].on_done(job.run()),
                    }
                }
                Some(Action::Close(_) | Action::Stopped(_)) => panic!("nothing fails"),
                None if !has_more => return sends,
                Some(Action::Show(_)) | None => {}
            }
        }
        panic!("the node stays busy");
    }
}

fn new_node(id: NodeId, metrics: &Arc<Metrics>) -> RawNode<Requests> {
    let peers = IDS.map(|peer| (peer, SocketAddr::from(([10, 0, 0, 1], peer.get() as u16)).to_string()));
    let settings = cluster::Settings::fixed(CLUSTER, id, peers.into(), replicated::Settings::new(id, &IDS));
    let setup = Setup { metrics: Arc::clone(metrics), ..Setup::new(settings) };

    let mut storage = MemoryDisk::default().open();
    let contents = storage.load().expect("it is empty");
    let service = Requests(Arc::clone(metrics));
    RawNode::new(setup, service, (Box::new(storage), contents), id.get(), Instant::default())
        .expect("it is new")
}

/// Passes requests to the machine, and counts those that succeed.
struct Requests(Arc<Metrics>);

impl Service for Requests {
    type Machine = Store;
    type Request = <Store as Machine>::Request;
    type Job = Infallible;

    fn on_request(&mut self, now: Instant, request: Self::Request, machine: &mut Cluster<Store>) {
        machine.request(now, cluster::Request::Machine(request)).expect("the machine has capacity");
    }

    fn on_event(&mut self, event: Event<'_, Store>) {
        if let cluster::Event::Machine(event) = event
            && let Ok((_, Outcome::Applied { .. } | Outcome::Queried(_))) = Store::outcome(event)
        {
            self.0.outcomes.add(1);
        }
    }

    fn refuse(_: Self::Request, _: &StopReason) {}
    fn on_stop(&mut self, _: &StopReason, _: bool) {}
}
