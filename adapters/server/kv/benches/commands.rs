//! Cost of a `SET` in the machine of the server: three nodes in one thread, with a network and storage in
//! memory. Messages and records are encoded, as in a driver.
//!
//! `cargo bench -p quorate-kv --bench commands`
//!
//! Instructions are counted with valgrind's callgrind, if it is installed, as the difference between two runs
//! of different length. The count includes all three nodes, the network and the allocator.

mod cluster;

use cluster::{Cluster, NODES};
use quorate::raft::Config;
use quorate::replicated::{Request, Settings};
use quorate::space::Heap;
use quorate::{Input, Machine, Replicated};
use quorate_kv::keyspace::{Command, WriteOperation};
use quorate_kv::service::{self, Service};
use quorate_support::callgrind;

type Node = Replicated<Service, Heap<8, 65_536>, 64, 1024>;

const BATCH_SIZES: [u64; 3] = [1, 64, 512];

impl Cluster<Node> {
    fn new() -> Self {
        let mut cluster = Self::start(|id| {
            let mut config = Config::new(id, &NODES);
            // The first node leads, because the others wait longer before an election.
            if id != NODES[0] {
                config.election_timeout *= 2;
            }
            Settings::with_raft(config)
        });
        cluster.now = cluster.nodes[0].deadline().expect("an election is due");
        cluster.nodes[0].handle(cluster.now, Input::Wake);
        cluster.run(0);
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
                let command =
                    service::Command::Keyspace(Command::Write(operation), quorate_kv::Account::ADMIN);
                let accepted = self.nodes[0].request(self.now, Request::Command(command));
                assert!(accepted.is_ok(), "the machine has capacity");
            }
            self.run(0);
        }
        assert_eq!(self.completed - before, requested);
    }
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [run, batch_size, count] = arguments.as_slice()
        && run == "run"
    {
        let number = |text: &str| text.parse().expect("a number");
        return Cluster::new().execute(number(batch_size), number(count));
    }
    println!("{} nodes, 256-byte values; per command:", NODES.len());
    println!(" batch  instructions  messages  allocations");
    for batch_size in BATCH_SIZES {
        let count = 4096;
        let mut cluster = Cluster::new();
        cluster.execute(batch_size, count);
        let messages = cluster.messages;
        let allocated = allocation_counter::measure(|| cluster.execute(batch_size, count));
        let counted = callgrind::instructions_each(&[&batch_size.to_string()], count);
        let counted = counted.map_or("-".into(), |each| each.to_string());
        println!(
            "{batch_size:6} {counted:>13} {:>9.3} {:>12.2}",
            (cluster.messages - messages) as f64 / count as f64,
            allocated.count_total as f64 / count as f64,
        );
    }
}
