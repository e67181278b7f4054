//! Two nodes pass a lock back and forth 3,000 times, while each node in turn is down. Then a holder keeps the
//! lock for many leases, and loses it when its node is cut off.
//!
//! ```text
//! cargo run -p quorate --features alloc --example lock
//! ```

use cluster::Cluster;
use quorate::lock_service::{Lock, LockChange, LockTable, Name, Token, Ttl};
use quorate::replicated::Settings;
use quorate::{Instant, Replicated, space::Heap};
use std::time::Duration;

mod cluster;

const LEASE: Duration = Duration::from_secs(5);

/// `Replicated` owns the lock table, so it compacts the log by itself.
type Locks = Replicated<LockTable, Heap<3, 256>>;

/// A request for the printer, in the process of a node.
struct Client {
    node: usize,
    lock: Lock,
}

impl Client {
    fn new(node: usize, now: Instant) -> Self {
        let name = Name::new("printer").expect("it is short");
        let ttl = Ttl::new(LEASE).expect("it is within the limits");
        Self { node, lock: Lock::new(now, name, ttl) }
    }
}

fn main() {
    let mut cluster = Cluster::<Locks>::new(Settings::new);
    let mut last_token = Token::new(0);

    for crashed in 0..3 {
        cluster.crashed = Some(crashed);

        for _ in 0..500 {
            let mut clients = [1, 2].map(|step| Client::new((crashed + step) % 3, cluster.now));
            while clients.iter().any(|client| client.lock.deadline().is_some()) {
                for (index, change) in tick(&mut cluster, &mut clients) {
                    let LockChange::Acquired(token) = change else { continue };
                    assert!(token > last_token, "fencing tokens rise");
                    last_token = token;
                    clients[index].lock.release(cluster.now);
                }
            }
        }

        println!("node {} is down: the lock is granted with token {}", crashed + 1, last_token.get());
        cluster.restart();
    }

    let mut clients = [0, 1].map(|node| Client::new(node, cluster.now));
    let changes = run_for(10 * LEASE, &mut cluster, &mut clients);
    let [(holder, LockChange::Acquired(_))] = changes[..] else { panic!("{changes:?}") };
    println!("node {} still holds the lock after ten leases", holder + 1);

    cluster.crashed = Some(holder);
    let changes = run_for(3 * LEASE, &mut cluster, &mut clients);
    println!("it is cut off: {changes:?}");
    assert!(matches!(changes[0], (index, LockChange::Lost(_)) if index == holder));
    assert!(clients[1 - holder].lock.token(cluster.now).is_some());
}

fn run_for(
    duration: Duration,
    cluster: &mut Cluster<Locks>,
    clients: &mut [Client],
) -> Vec<(usize, LockChange)> {
    let end = cluster.now.after(duration);
    let mut changes = Vec::new();
    while cluster.now < end {
        changes.extend(tick(cluster, clients));
    }
    changes
}

/// Gives each node and each lock a turn. Returns the changes, each with the index of its client.
fn tick(cluster: &mut Cluster<Locks>, clients: &mut [Client]) -> Vec<(usize, LockChange)> {
    let mut events = Vec::new();
    cluster.tick(|node, event| events.push((node, event)));

    let mut changes = Vec::new();
    for (index, Client { node, lock }) in clients.iter_mut().enumerate() {
        for (_, event) in events.iter().filter(|(source, _)| source == node) {
            lock.on_event(cluster.now, event);
        }
        changes.extend(lock.poll(cluster.now, &mut cluster.nodes[*node]).map(|change| (index, change)));
    }

    let holders = clients.iter().filter(|client| client.lock.token(cluster.now).is_some());
    assert!(holders.count() <= 1, "the lock has one holder");
    changes
}
