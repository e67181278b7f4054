//! A lock service with three nodes in one process, without an async runtime. Two clients compete for a lock,
//! and the leader is killed while one of them holds it.
//!
//! `cargo run -p quorate-threads --example three_nodes`

use std::error::Error;
use std::net::TcpListener;
use std::thread::sleep;
use std::time::{Duration, Instant};

use quorate::lock_service::{Command, LockTable, Name, Reply, SessionId, Token, Ttl, Wait};
use quorate::raft::Role;
use quorate::replicated::{Outcome, Request, Settings};
use quorate::space::Heap;
use quorate::{ClusterId, NodeId, Replicated};
use quorate_threads::MemoryDisk;
use quorate_threads::node::{Handle, Node};

type LockService = Replicated<LockTable, Heap<3, 1024>>;

const IDS: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];

fn main() -> Result<(), Box<dyn Error>> {
    let (mut listeners, mut addresses, mut nodes) = (Vec::new(), Vec::new(), Vec::new());
    for id in IDS {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        addresses.push((id, listener.local_addr()?.to_string()));
        listeners.push(listener);
    }
    let disks = IDS.map(|_| MemoryDisk::default());
    let start = |id: NodeId| -> Result<_, Box<dyn Error>> {
        let at = id.get() as usize - 1;
        let node = Node::<LockService>::builder(ClusterId::new(1), id, Settings::new(id, &IDS));
        Ok(node.peers(addresses.clone()).listener(listeners[at].try_clone()?).start(disks[at].open())?)
    };
    for id in IDS {
        nodes.push(start(id)?);
    }
    println!("three nodes run, {} is the leader", leader(&nodes)?);

    let any = nodes[0].handle().clone();
    let (alice, bob) = (open(&any, 1)?, open(&any, 2)?);
    let first = acquire(&any, alice)?.ok_or("the lock is free")?;
    println!("alice holds the lock `printer` with token {}", first.get());
    assert_eq!(acquire(&any, bob)?, None);
    println!("bob cannot acquire the lock");

    let (killed, when) = (leader(&nodes)?, Instant::now());
    let at = nodes.iter().position(|node| node.handle().id() == killed).ok_or("the leader runs")?;
    nodes.remove(at).kill();
    println!("{killed} is killed");
    let survivor = nodes[0].handle().clone();
    let release = Command::Release { session: alice, name: printer()?, token: first };
    assert_eq!(request(&survivor, release)?, Reply::Released);
    println!(
        "{} is the leader, and alice has released the lock after {} ms",
        leader(&nodes)?,
        when.elapsed().as_millis()
    );
    let second = acquire(&survivor, bob)?.ok_or("the lock is free")?;
    assert!(second > first);
    println!("bob holds the lock `printer` with token {}", second.get());

    nodes.push(start(killed)?);
    let returned = nodes[2].handle();
    assert_eq!(acquire(returned, alice)?, None);
    println!("{killed} has restarted and knows that bob holds the lock");
    for node in nodes {
        let id = node.handle().id();
        println!("{id} has stopped: {}", node.shutdown());
    }
    Ok(())
}

fn printer() -> Result<Name, Box<dyn Error>> {
    Ok(Name::new("printer").ok_or("too long")?)
}

fn open(handle: &Handle<LockService>, client: u64) -> Result<SessionId, Box<dyn Error>> {
    match request(
        handle,
        Command::Open { client, ttl: Ttl::new(Duration::from_secs(60)).ok_or("too long")? },
    )? {
        Reply::Opened { session } => Ok(session),
        other => Err(format!("no session: {other:?}").into()),
    }
}

/// Acquires the lock and returns its token. Returns `None` if another session holds it.
fn acquire(handle: &Handle<LockService>, session: SessionId) -> Result<Option<Token>, Box<dyn Error>> {
    match request(handle, Command::Acquire { session, name: printer()?, wait: Wait::No })? {
        Reply::Granted { token } => Ok(Some(token)),
        Reply::Held => Ok(None),
        other => Err(format!("unexpected reply: {other:?}").into()),
    }
}

/// Repeats a command until a leader replies. The commands of this example are idempotent.
fn request(handle: &Handle<LockService>, command: Command) -> Result<Reply, Box<dyn Error>> {
    for _ in 0..100 {
        match handle.request(Request::Command(command.clone()))? {
            Outcome::Applied { reply, .. } => return Ok(reply),
            Outcome::Failed(_) => {}
            other => return Err(format!("no reply: {other:?}").into()),
        }
    }
    Err("no leader replied".into())
}

fn leader(nodes: &[Node<LockService>]) -> Result<NodeId, Box<dyn Error>> {
    for _ in 0..2000 {
        for node in nodes {
            let status = node.handle().inspect(Replicated::status)?;
            if status.role == Role::Leader {
                return Ok(status.id);
            }
        }
        sleep(Duration::from_millis(5));
    }
    Err("no leader was elected".into())
}
