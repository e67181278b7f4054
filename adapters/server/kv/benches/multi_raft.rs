//! Memory, processor time and traffic of 10,000 idle groups of the server, on three nodes in one thread with
//! an in-memory network and no storage.

mod cluster;

use cluster::{Buffers, Cluster, NODES};
use quorate::multi_raft::{MultiRaft, Request, Settings};
use quorate::raft::Config;
use quorate::replicated;
use quorate::space::Heap;
use quorate::{GroupId, Input, Machine, Replicated};
use quorate_kv::keyspace::{Command, WriteOperation};
use quorate_kv::service::{self, Service};
use std::time::Duration;

type Member = Replicated<Service, Heap<8, 65_536>, 64, 1024>;
type Node = MultiRaft<Member>;

const GROUPS: u64 = 10_000;

impl Cluster<Node> {
    fn new() -> Self {
        Self::start(|id| {
            let of = |number: u64| {
                let mut config = Config::new(id, &NODES);
                // Each node leads a third of the groups, because the others wait longer before an election.
                if id != NODES[number as usize % NODES.len()] {
                    config.election_timeout *= 2;
                }
                (GroupId::new(number), replicated::Settings::with_raft(config))
            };
            Settings::new((0..GROUPS).map(of))
        })
    }

    /// Lets time pass, and returns the number of wake-ups.
    fn advance(&mut self, duration: Duration) -> u64 {
        let (end, mut wake_count) = (self.now.after(duration), 0);
        (0..NODES.len()).for_each(|at| self.run(at));
        while let Some(next) =
            self.nodes.iter().filter_map(Machine::deadline).min().filter(|&next| next <= end)
        {
            self.now = self.now.max(next);
            for at in 0..self.nodes.len() {
                if self.nodes[at].deadline().is_some_and(|deadline| deadline <= self.now) {
                    wake_count += 1;
                    self.nodes[at].handle(self.now, Input::Wake);
                    self.run(at);
                }
            }
        }
        self.now = end;
        // Only the memory of the nodes counts.
        self.buffers = Buffers::default();
        wake_count
    }

    /// Writes a key in each group.
    fn write(&mut self) {
        for number in 0..GROUPS {
            let key = b"key of thirty-two bytes, for size"[..32].into();
            let request = replicated::Request::Command(service::Command::Keyspace(
                Command::Write(WriteOperation::Add { key, delta: 1 }),
                quorate_kv::Account::ADMIN,
            ));
            let at = number as usize % NODES.len();
            let request = Request { group: GroupId::new(number), request };
            self.nodes[at].request(self.now, request).expect("there is capacity");
        }
        self.advance(Duration::from_secs(5));
    }

    fn assert_quiescent(&self) {
        let group: usize = self.nodes.iter().map(Node::quiescent_count).sum();
        assert_eq!(group, GROUPS as usize * NODES.len(), "all rest");
    }
}

/// Measures the memory that `work` leaves allocated, for each group on each node.
fn measure_memory(name: &str, work: impl FnOnce()) -> f64 {
    let each = allocation_counter::measure(work).bytes_current as f64 / (GROUPS as f64 * NODES.len() as f64);
    println!("{each:>12.0} bytes for each group on each node, {name}");
    each
}

/// Measures the cost of a period without requests.
fn measure_idle(cluster: &mut Cluster<Node>, name: &str, duration: Duration) {
    (cluster.messages, cluster.bytes) = (0, 0);
    let begin = std::time::Instant::now();
    let wake_count = cluster.advance(duration);
    let took = begin.elapsed();
    let per = |count: f64| count / duration.as_secs_f64() / NODES.len() as f64;
    println!(
        "{:>12.1} wakes, {:.1} messages, {:.0} bytes sent and {:.6} s of a processor each second on \
         each node, {name}",
        per(wake_count as f64),
        per(cluster.messages as f64),
        per(cluster.bytes as f64),
        per(took.as_secs_f64()),
    );
}

fn main() {
    println!("{GROUPS} groups on {} nodes; a machine takes {} bytes", NODES.len(), size_of::<Member>());
    let mut cluster = None;
    let new = measure_memory("new", || cluster = Some(Cluster::new()));
    let mut cluster = cluster.expect("it was made");
    let led = measure_memory("with a leader, at rest", || _ = cluster.advance(Duration::from_secs(5)));
    cluster.assert_quiescent();
    let written = measure_memory("with a key and a session", || cluster.write());
    cluster.assert_quiescent();
    println!("{:>12.0} bytes in all", new + led + written);
    assert!(new + led + written < 4_000.0, "a group that has nothing to do takes less than 4 kB");
    measure_idle(&mut cluster, "at rest", Duration::from_secs(10_000));
    cluster.assert_quiescent();
}
