//! Cost of a `SET` in the machine of the server: three nodes in one thread, with a network and storage in
//! memory. Messages and records are encoded, as in a driver.
//!
//! `cargo bench -p quorate-kv --bench commands`
//!
//! Instructions are counted with valgrind's callgrind, if it is installed, as the difference between two runs
//! of different length. The count includes all three nodes, the network and the allocator.

use quorate::raft::Config;
use quorate::replicated::Settings;
use quorate::space::Heap;
use quorate::transaction::{self, Event, Request, TransactionManager};
use quorate::{DurableMachine, GroupId, Input, Instant, Machine, NodeId, Output, Receipt, StoredState};
use quorate_kv::keyspace::{Command, WriteOperation};
use quorate_kv::service::{self, Service};
use std::collections::VecDeque;
use std::process;

type Node = TransactionManager<Service, Heap<8, 65_536>, 64, 1024>;

const BATCH_SIZES: [u64; 3] = [1, 64, 512];
const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
const GROUPS: u64 = 4;
/// Led by the first node.
const GROUP: GroupId = GroupId::new(0);

struct Cluster {
    nodes: Vec<Node>,
    inboxes: Vec<VecDeque<(NodeId, Vec<u8>)>>,
    /// Buffers of earlier messages, for reuse.
    buffer_pool: Vec<Vec<u8>>,
    record: Vec<u8>,
    receipts: Vec<Receipt>,
    now: Instant,
    messages: u64,
    completed: u64,
}

impl Cluster {
    fn new() -> Self {
        let now = Instant::from_micros(1);
        let node = |id: NodeId| {
            let mut config = Config::new(id, &NODES);
            // The first node leads, because the others wait longer before an election.
            if id != NODES[0] {
                config.election_timeout *= 2;
            }
            let settings = transaction::spread_leaders(GROUPS, &NODES, &Settings::with_raft(config));
            let stored = StoredState { records: std::iter::empty(), snapshots: &[] };
            Node::restore(&settings, id.get(), now, stored).expect("the settings are valid")
        };
        let mut cluster = Self {
            nodes: NODES.map(node).into(),
            inboxes: NODES.map(|_| VecDeque::new()).into(),
            buffer_pool: Vec::new(),
            record: Vec::new(),
            receipts: Vec::new(),
            now,
            messages: 0,
            completed: 0,
        };
        for _ in 0..GROUPS {
            cluster.now = cluster.nodes[0].deadline().expect("an election is due");
            cluster.nodes[0].handle(cluster.now, Input::Wake);
            cluster.run();
        }
        cluster
    }

    /// Executes `count` commands, with `batch_size` in flight at a time.
    fn execute(&mut self, batch_size: u64, count: u64) {
        let (before, mut requested) = (self.completed, 0);
        while requested < count {
            for _ in 0..batch_size {
                requested += 1;
                let operation = WriteOperation::Set {
                    key: (requested % 1000).to_le_bytes()[..].into(),
                    value: [0xA5; 256][..].into(),
                    condition: Default::default(),
                    expiry: Default::default(),
                    return_previous: false,
                };
                let command = service::Command::Keyspace(Command::Write(operation));
                let accepted = self.nodes[0].request(self.now, Request::Command { group: GROUP, command });
                assert!(accepted.is_ok(), "the machine has capacity");
            }
            self.run();
        }
        assert_eq!(self.completed - before, requested);
    }

    fn run(&mut self) {
        self.drain(0);
        while self.inboxes.iter().any(|inbox| !inbox.is_empty()) {
            for at in 0..self.nodes.len() {
                while let Some((from, bytes)) = self.inboxes[at].pop_front() {
                    self.messages += 1;
                    let message = Node::decode_message(&bytes).expect("the sender encoded it");
                    self.nodes[at].handle(self.now, Input::Message { from, message });
                    self.buffer_pool.push(bytes);
                }
                self.drain(at);
            }
        }
    }

    fn drain(&mut self, at: usize) {
        loop {
            while let Some(output) = self.nodes[at].poll() {
                match output {
                    Output::Save(write) => {
                        self.record.clear();
                        let receipt = write.commit(|record| Node::encode_record(&record, &mut self.record));
                        self.receipts.push(receipt.expect("a vector is never full"));
                    }
                    Output::Send { to, message } => {
                        let mut bytes = self.buffer_pool.pop().unwrap_or_default();
                        bytes.clear();
                        Node::encode_message(&message, &mut bytes).expect("a vector is never full");
                        self.inboxes[to.get() as usize - 1].push_back((NODES[at], bytes));
                    }
                    Output::Event(Event::Ended { .. }) => self.completed += 1,
                    Output::Event(_) => {}
                }
            }
            if self.receipts.is_empty() {
                return;
            }
            for receipt in self.receipts.drain(..) {
                self.nodes[at].handle(self.now, Input::Saved(receipt));
            }
        }
    }
}

/// Instructions of a separate process that executes `count` commands.
fn count_instructions(batch_size: u64, count: u64) -> Option<u64> {
    let valgrind = process::Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg(std::env::current_exe().ok()?)
        .args(["run", &batch_size.to_string(), &count.to_string()])
        .output()
        .ok()?;
    let stderr = String::from_utf8_lossy(&valgrind.stderr).into_owned();
    stderr.split("Collected :").nth(1)?.split_whitespace().next()?.parse().ok()
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [run, batch_size, count] = arguments.as_slice()
        && run == "run"
    {
        let number = |text: &str| text.parse().expect("a number");
        return Cluster::new().execute(number(batch_size), number(count));
    }
    println!("{} nodes, {GROUPS} groups, 256-byte values; per command:", NODES.len());
    println!(" batch  instructions  messages  allocations");
    for batch_size in BATCH_SIZES {
        let count = 4096;
        let mut cluster = Cluster::new();
        cluster.execute(batch_size, count);
        let messages = cluster.messages;
        let allocated = allocation_counter::measure(|| cluster.execute(batch_size, count));
        let counted = count_instructions(batch_size, count).zip(count_instructions(batch_size, 2 * count));
        let counted = counted.map_or("-".into(), |(few, many)| ((many - few) / count).to_string());
        println!(
            "{batch_size:6} {counted:>13} {:>9.3} {:>12.2}",
            (cluster.messages - messages) as f64 / count as f64,
            allocated.count_total as f64 / count as f64,
        );
    }
}
