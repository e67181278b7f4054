//! One of three Raft nodes on UDP, in a loop that blocks. `docs/core/tutorial.md` explains it.
//!
//! ```text
//! cargo run -p quorate-disk --example udp -- 1 init
//! cargo run -p quorate-disk --example udp -- 1
//! ```

use quorate::driver::BlockingDriver;
use quorate::raft::{Config, Request};
use quorate::{ClusterId, Instant, NodeId, Raft, fixed_space};
use quorate_disk::DiskStore;
use std::hash::{BuildHasher, RandomState};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

type Adder = Raft<u64, fixed_space! { nodes: 3, log_entries: 64, chunk_bytes: 1_024 }, u64>;

const CLUSTER: ClusterId = ClusterId::new(7);
const IDS: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];

fn address(id: NodeId) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7600 + id.get() as u16))
}

fn main() {
    if let Err(error) = run() {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

fn run() -> Result<(), Box<dyn std::error::Error>> {
    let argument = std::env::args().nth(1).unwrap_or_default();
    let id = IDS.into_iter().find(|id| id.get().to_string() == argument).ok_or("name a node: 1, 2 or 3")?;
    let directory = format!("node-{argument}");
    if std::env::args().nth(2).is_some_and(|command| command == "init") {
        DiskStore::create(directory, CLUSTER, id)?;
        return Ok(());
    }

    let socket = UdpSocket::bind(address(id))?;
    let started = std::time::Instant::now();
    let now = || Instant::default().after(started.elapsed());

    // Entries and chunks of snapshots have to fit into a datagram.
    let config = Config { append_bytes: 1_024, ..Config::new(id, &IDS) };
    let store = DiskStore::open(directory, CLUSTER, id)?;
    let mut node = BlockingDriver::<Adder, _>::start(&config, store, RandomState::new().hash_one(id), now())?;
    let mut sum = 0;
    let mut propose_at = now();
    let mut datagram = [0; 1_500];

    loop {
        let earlier_sum = sum;
        // Raft repeats a message that could not be sent.
        let send = |to, bytes: &[u8]| drop(socket.send_to(bytes, address(to)));
        node.step(now(), send, |event| event.apply_to(&mut sum, |sum, _, number| *sum += number))?;
        if sum / 50 > earlier_sum / 50 {
            println!("{:?}: the sum is {sum}", node.machine().status().role);
        }

        if node.machine().is_compaction_due() {
            let request = Request::Compact { last_included: node.machine().applied(), state: sum };
            node.request(now(), request).map_err(|refusal| refusal.reason)?;
        }
        if propose_at <= now() {
            // Only the leader accepts a command.
            let _ = node.request(now(), Request::Propose(1));
            propose_at = now().after(Duration::from_millis(20));
        }

        // Wait for a message or the next deadline. A socket refuses a timeout of zero.
        let wake_at = node.deadline().map_or(propose_at, |deadline| deadline.min(propose_at));
        socket.set_read_timeout(Some(wake_at.since(now()).max(Duration::from_micros(1))))?;
        socket.set_nonblocking(false)?;

        // Drain the socket, so that all messages share the next sync. The limit lets timers run in a flood.
        for _ in 0..1_000 {
            let Ok((len, sender)) = socket.recv_from(&mut datagram) else { break };
            socket.set_nonblocking(true)?;

            let Some(from) = IDS.into_iter().find(|id| address(*id) == sender) else { continue };
            if let Err(error) = node.receive(now(), from, &datagram[..len]) {
                eprintln!("dropped a datagram from {sender}, {} in all: {error}", node.malformed_messages());
            }
        }
    }
}
