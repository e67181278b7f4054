//! Bursts of requests whose answers are large.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use quorate::{EntryMeta, State, Timestamp};
use quorate_tokio::{Client, Query, Replica, StateError};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::nodes::{Hosts, leader, ready, within};

const MIB: usize = 1 << 20;
/// A burst moves hundreds of megabytes, in a debug build and on a busy host.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Counts the tickets that it has issued. A command names the size of its ticket.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Tickets(usize);

impl State for Tickets {
    type Command = usize;
    type Reply = String;

    fn apply(&mut self, _: EntryMeta, size_bytes: &usize) -> String {
        self.0 += 1;
        " ".repeat(*size_bytes)
    }
}

/// Counts its runs, and returns a mebibyte.
#[derive(Serialize, Deserialize)]
struct Report;

static REPORTS: AtomicU64 = AtomicU64::new(0);

impl Query<Tickets> for Report {
    type Reply = String;

    fn run(self, _: &Tickets, _: Timestamp) -> Result<String, StateError> {
        REPORTS.fetch_add(1, Ordering::Relaxed);
        Ok(" ".repeat(MIB))
    }
}

async fn client(address: &str) -> Client<Tickets> {
    Client::of([address]).timeout(TIMEOUT).connect().await.expect("a node serves")
}

async fn single(hosts: &Hosts) -> Replica<Tickets> {
    ready(hosts.unlisted(0).alone().serve_query::<Report>().timeout(TIMEOUT)).await
}

async fn take(client: &Client<Tickets>, count: usize, size_bytes: usize) {
    let sizes = (0..count).map(|_| async { client.command(size_bytes).await.map(|ticket| ticket.len()) });
    for size in join_all(sizes).await {
        assert_eq!(size, Ok(size_bytes));
    }
}

async fn issued(node: &Replica<Tickets>) -> usize {
    node.read(|tickets| tickets.0).await.expect("a majority runs")
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_arrive_although_their_size_jumps() {
    let hosts = Hosts::new();
    let node = single(&hosts).await;
    let client = client(&hosts.addresses[0]).await;
    take(&client, 4000, 1).await;
    take(&client, 160, MIB).await;
    assert_eq!(issued(&node).await, 4160);
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_arrive_at_many_clients_of_a_follower() {
    let hosts = Hosts::new();
    let nodes = hosts.three_with::<Tickets>(|node| node.serve_clients().timeout(TIMEOUT)).await;
    let follower = (leader(&hosts, &nodes[0]).await + 1) % 3;
    let clients = join_all((0..40).map(|_| client(&hosts.addresses[follower]))).await;

    let local = join_all((0..40).map(|_| async { nodes[follower].command(MIB).await.map(drop) }));
    let (results, _) = tokio::join!(local, join_all(clients.iter().map(|client| take(client, 20, MIB / 4))));
    assert_eq!(results, vec![Ok(()); 40]);
    assert_eq!(issued(&nodes[follower]).await, 40 + 40 * 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn query_of_a_burst_runs_once() {
    let hosts = Hosts::new();
    let _node = single(&hosts).await;
    let client = client(&hosts.addresses[0]).await;
    take(&client, 1000, 1).await;

    let sizes = join_all((0..100).map(|_| async { client.query(Report).await.map(|report| report.len()) }));
    assert_eq!(sizes.await, vec![Ok(MIB); 100]);
    assert_eq!(REPORTS.load(Ordering::Relaxed), 100);
}

#[tokio::test]
async fn reply_that_is_too_large_fails_alone_in_its_run() {
    let hosts = Hosts::new();
    let _node = single(&hosts).await;
    let client = client(&hosts.addresses[0]).await;

    let tickets = join_all([1, 2, 9 * MIB, 3, MIB, 4].map(|size_bytes| client.command(size_bytes))).await;
    let sizes = Vec::from_iter(tickets.into_iter().map(|ticket| ticket.ok().map(|ticket| ticket.len())));
    assert_eq!(sizes, [Some(1), Some(2), None, Some(3), Some(MIB), Some(4)]);
}

/// Forwards one connection to a node. Its answers pass at 6 MB/s while `is_slow` is set.
async fn forward(listener: TcpListener, node: String, is_slow: watch::Receiver<bool>) -> std::io::Result<()> {
    let (mut from_client, mut to_client) = listener.accept().await?.0.into_split();
    let (mut from_node, mut to_node) = TcpStream::connect(node).await?.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await });

    let mut buffer = vec![0; 64 << 10];
    while let length @ 1.. = from_node.read(&mut buffer).await? {
        to_client.write_all(&buffer[..length]).await?;
        if *is_slow.borrow() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn call_for_a_lock_overtakes_unread_replies() {
    let hosts = Hosts::new();
    let node = single(&hosts).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("it is bound").to_string();
    let (slowness, is_slow) = watch::channel(false);
    tokio::spawn(forward(listener, hosts.addresses[0].clone(), is_slow));
    let client = client(&address).await;
    take(&client, 1000, 1).await;

    slowness.send_replace(true);
    let arrived = AtomicU64::new(0);
    let burst = join_all((0..100).map(|_| async {
        client.command(MIB).await.expect("the node keeps its answer");
        arrived.fetch_add(1, Ordering::Relaxed);
    }));
    let lock = async {
        // Once the node has seen a large reply, it may defer the rest of the burst until the client has read.
        within(node.wait_for(|tickets| (tickets.0 > 1000).then_some(()))).await.expect("it runs");
        let _guard = client.lock_with_ttl("report", TIMEOUT).await.expect("it is free");
        slowness.send_replace(false);
        arrived.load(Ordering::Relaxed)
    };
    let (_, arrived_before_lock) = tokio::join!(burst, lock);
    assert!(arrived_before_lock < 100, "the lock has waited for all replies");
}
