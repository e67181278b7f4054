//! Clients that reach their cluster only through a load balancer.

use std::cell::Cell;
use std::net::TcpListener;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_tokio::tls::{Authority, Role};
use quorate_tokio::{Client, Replica};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::nodes::{Hosts, List, TIMEOUT, numbers, ready, within};

const CLOSED_CONNECTIONS: usize = 50;
const MAX_PAUSE: Duration = Duration::from_secs(2);
const COMMAND_INTERVAL: Duration = Duration::from_millis(10);
/// The text "127.0.0.1".
const LOOPBACK_IN_HEX: &str = "3132372E302E302E31";

/// The load balancer of a cluster. It also is a firewall at the addresses that the nodes advertise.
struct Haproxy {
    process: Child,
    root: TempDir,
    public: String,
    control: String,
    advertised: Vec<String>,
    listening: Vec<String>,
}

impl Haproxy {
    fn start(node_count: usize) -> Self {
        let mut addresses = free_addresses(2 + 2 * node_count);
        let listening = addresses.split_off(2 + node_count);
        let advertised = addresses.split_off(2);
        let [public, control] = addresses.try_into().expect("two are left");

        let mut config = format!(
            "global
                maxconn 200
                stats socket ipv4@{control} level admin
            defaults
                mode tcp
                timeout connect 1s
                timeout client 1m
                timeout server 1m
            listen nodes
                bind {public}
                option redispatch 1\n"
        );
        for (at, address) in listening.iter().enumerate() {
            config += &format!("server node{at} {address} check\n");
        }
        // Only the hello of a node names an address. Any other connection gets no answer.
        for (at, (outer, inner)) in advertised.iter().zip(&listening).enumerate() {
            config += &format!(
                "listen firewall{at}
                    bind {outer}
                    retries 0
                    tcp-request inspect-delay 1m
                    tcp-request content accept if {{ req.payload(0,0),hex -m sub {LOOPBACK_IN_HEX} }}
                    tcp-request content reject if WAIT_END
                    server node {inner}\n"
            );
        }

        let root = TempDir::new().expect("a directory");
        let file = root.path().join("haproxy.cfg");
        std::fs::write(&file, config).expect("there is space");
        let process = Command::new("haproxy").args(["-q", "-f"]).arg(file).spawn().expect("needs haproxy");
        Self { process, root, public, control, advertised, listening }
    }

    async fn start_node(&self, at: usize, initializes: bool) -> Replica<List> {
        let node = Replica::at(&self.advertised[at], self.root.path().join(at.to_string()));
        let node = node.listen(&self.listening[at]).cluster(&self.advertised).serve_clients();
        let node = ready(if initializes { node.init().expect("it is empty") } else { node }).await;
        self.order(&format!("set server nodes/node{at} health up")).await;
        node
    }

    async fn close_connections(&self) {
        let orders = (0..self.listening.len()).map(|at| format!("shutdown sessions server nodes/node{at}"));
        self.order(&Vec::from_iter(orders).join(";")).await;
    }

    /// The number of connections that the public address has accepted.
    async fn connection_count(&self) -> usize {
        const TOTAL_COLUMN: usize = 7;
        let table = self.order("show stat").await;
        let row = table.lines().find(|row| row.starts_with("nodes,FRONTEND")).expect("a row");
        row.split(',').nth(TOTAL_COLUMN).and_then(|total| total.parse().ok()).expect("a number")
    }

    async fn order(&self, line: &str) -> String {
        let mut socket = TcpStream::connect(&self.control).await.expect("it runs");
        socket.write_all(format!("{line}\n").as_bytes()).await.expect("it reads");

        let mut reply = String::new();
        socket.read_to_string(&mut reply).await.expect("it replies");
        reply
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn free_addresses(count: usize) -> Vec<String> {
    let sockets = Vec::from_iter((0..count).map(|_| TcpListener::bind("127.0.0.1:0").expect("a port")));
    sockets.iter().map(|socket| socket.local_addr().expect("an address").to_string()).collect()
}

/// The commands that a client has completed.
#[derive(Default)]
struct Progress {
    count: Cell<u32>,
    longest_pause: Cell<Duration>,
}

impl Progress {
    fn record(&self, pause: Duration) {
        self.count.set(self.count.get() + 1);
        self.longest_pause.set(self.longest_pause.get().max(pause));
    }

    async fn await_commands(&self, count: u32) {
        let goal = self.count.get() + count;
        while self.count.get() < goal {
            sleep(COMMAND_INTERVAL).await;
        }
    }
}

async fn assert_client_outlasts_faults(node_count: usize) {
    let haproxy = Haproxy::start(node_count);
    let mut nodes = join_all((0..node_count).map(|at| haproxy.start_node(at, at == 0))).await;
    let direct = Client::<List>::of(&haproxy.advertised).timeout(MAX_PAUSE).connect().await;
    assert!(direct.is_err(), "the firewall keeps clients out");

    let client = Client::<List>::of([&haproxy.public]).connect().await.expect("a node serves");
    let guard = client.lock("report").await.expect("it is free");
    let progress = Progress::default();
    let is_over = Cell::new(false);

    let work = async {
        while !is_over.get() {
            let began = Instant::now();
            client.command_under(&guard, progress.count.get()).await.expect("the lock is held");
            progress.record(began.elapsed());
            sleep(COMMAND_INTERVAL).await;
        }
    };
    let faults = async {
        for _ in 0..CLOSED_CONNECTIONS {
            haproxy.close_connections().await;
            progress.await_commands(10).await;
        }
        let closing_pause = progress.longest_pause.take();

        for at in 0..node_count {
            nodes.remove(0).shutdown().await.expect("it ran");
            progress.await_commands(50).await;
            nodes.push(haproxy.start_node(at, false).await);
        }
        is_over.set(true);
        closing_pause
    };
    let ((), closing_pause) = tokio::join!(work, faults);

    let restart_pause = progress.longest_pause.get();
    let commands = progress.count.get();
    let connections = haproxy.connection_count().await;
    println!(
        "{node_count} nodes: {commands} commands on {connections} connections; longest pause \
         {closing_pause:.0?} after a closed connection, {restart_pause:.0?} in the rolling restart"
    );
    assert!(connections > CLOSED_CONNECTIONS);
    assert!(closing_pause.max(restart_pause) < MAX_PAUSE);
    assert!(!guard.remaining().is_zero());
    assert_eq!(numbers(&nodes[0]).await, Vec::from_iter(0..commands));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs haproxy, and measures time: .ci/release runs it"]
async fn haproxy_and_restarts_cost_no_lock_and_no_command() {
    for node_count in [3, 5] {
        assert_client_outlasts_faults(node_count).await;
    }
}

#[tokio::test]
async fn certificate_has_to_name_the_host_that_the_client_dials() {
    let hosts = Hosts::new();
    let authority = Authority::open(hosts.root.path().join("authority"), "list").expect("it is new");
    let client_files = authority.issue_client("worker").expect("a valid name");

    for (at, other_name) in ["balancer.example", "localhost"].into_iter().enumerate() {
        let names = vec!["127.0.0.1".into(), other_name.into()];
        let files = authority.issue(other_name, names, Role::Node, 365).expect("valid hosts");
        let _node = ready(hosts.unlisted::<List>(at).alone().serve_clients().tls(files)).await;

        let public = hosts.addresses[at].replace("127.0.0.1", "localhost");
        let client = within(Client::<List>::of([public]).tls(&client_files).timeout(TIMEOUT).connect()).await;
        assert_eq!(client.is_ok(), other_name == "localhost", "{client:?}");
    }
}
