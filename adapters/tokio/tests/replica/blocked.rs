//! Programs whose other tasks block the workers of their runtime.

use std::sync::OnceLock;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::{EntryMeta, State};
use quorate_tokio::{Client, ErrorKind, Locks};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

use crate::nodes::{Hosts, List, ready, within};

const TTL: Duration = Duration::from_secs(3);

pub fn runtime(workers: usize) -> Runtime {
    Builder::new_multi_thread().worker_threads(workers).enable_all().build().expect("it starts")
}

/// Runs a future as a task, as a request handler would.
pub fn in_task<T: Send + 'static>(runtime: &Runtime, future: impl Future<Output = T> + Send + 'static) -> T {
    runtime.block_on(runtime.spawn(future)).expect("it does not panic")
}

/// The nodes and a client share a runtime, and each of them holds a lock.
fn block_under_locks(workers: usize, time: Duration) {
    in_task(&runtime(workers), async move {
        let hosts = Hosts::new();
        let nodes = hosts.three_with::<Locks>(|builder| builder.serve_clients()).await;
        let client = within(Client::<Locks>::of(&hosts.addresses[..3]).connect()).await.expect("it connects");
        let mut guards = vec![client.lock_with_ttl("client", TTL).await.expect("it is free")];
        for (node, name) in nodes.iter().zip(&hosts.addresses) {
            guards.push(node.lock_with_ttl(name, TTL).await.expect("it is free"));
        }
        let sockets = || nodes.iter().map(|node| node.node().counters().connections).sum::<u64>();
        let connections = sockets();

        // The nodes leave the runtime, return, and leave again.
        for _ in 0..2 {
            std::thread::sleep(time);
            tokio::time::sleep(TTL / 4).await;
        }
        assert_eq!(
            join_all(guards.into_iter().map(|guard| guard.release())).await,
            [Ok(()), Ok(()), Ok(()), Ok(())]
        );
        assert_eq!(sockets(), connections);
    });
}

#[test]
fn blocking_call_on_the_only_worker_costs_no_lock_and_no_connection() {
    block_under_locks(1, TTL);
}

#[test]
fn blocking_call_beside_idle_workers_costs_no_lock_and_no_connection() {
    block_under_locks(4, TTL);
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn leader_that_is_blocked_for_a_minute_stays_leader() {
    let hosts = Hosts::new();
    let runtimes = [(); 3].map(|()| runtime(1));
    let start =
        |at: usize| runtimes[at].block_on(crate::nodes::init_first(at, hosts.builder::<List>(at)).start());
    let nodes = [0, 1, 2].map(|at| start(at).expect("it starts"));
    for node in &nodes {
        runtimes[0].block_on(async { within(node.ready()).await }).expect("it runs");
    }
    let leader = runtimes[0].block_on(crate::nodes::leader(&hosts, &nodes[0]));
    let guard = runtimes[leader].block_on(nodes[leader].lock("report")).expect("it is free");

    let blocked = runtimes[leader].spawn(async { std::thread::sleep(Duration::from_secs(60)) });
    let other = (leader + 1) % 3;
    while !blocked.is_finished() {
        runtimes[other].block_on(nodes[other].command(7)).expect("the leader serves");
        assert_eq!(nodes[other].status().leader.as_ref(), Some(&hosts.addresses[leader]));
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(!guard.remaining().is_zero());
}

#[test]
fn node_that_is_blocked_from_its_start_serves_and_stops_with_its_runtime() {
    let hosts = Hosts::new();
    let (program, other) = (runtime(1), runtime(1));
    let builder = hosts.unlisted::<List>(0).alone().serve_clients();
    let (report, started) = std::sync::mpsc::channel();
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    program.spawn(async move {
        report.send(builder.start().await).expect("the test waits");
        resumed.recv()
    });
    let node = started.recv().expect("it reports").expect("it starts");

    other.block_on(async {
        let client = within(Client::<List>::of(&hosts.addresses[..1]).connect()).await.expect("it connects");
        client.command(7).await.expect("the node serves");
    });
    drop(resume);
    drop(program);
    assert_eq!(other.block_on(async { within(node.closed()).await }).kind(), ErrorKind::Stopped);
}

#[tokio::test(start_paused = true)]
async fn lease_that_is_lost_in_a_pause_blames_this_process() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Locks>(0).alone()).await;
    let guard = node.lock_with_ttl("report", TTL).await.expect("it is free");
    tokio::time::advance(TTL).await;
    let error = guard.lost().await.to_string();
    assert!(error.contains("this process was paused or blocked"), "{error}");
}

static EVENTS: OnceLock<mpsc::Sender<u32>> = OnceLock::new();

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Notifier;

impl State for Notifier {
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, _: EntryMeta, number: &u32) {
        EVENTS.get().expect("it is set").blocking_send(*number).expect("the test listens");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn apply_may_call_blocking_send() {
    let (sender, mut events) = mpsc::channel(1);
    EVENTS.get_or_init(|| sender);
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<Notifier>(0).alone()).await;
    for number in 0..100 {
        node.command(number).await.expect("the node runs");
        assert_eq!(events.recv().await, Some(number));
    }
}
