//! Servers in this process, and a client that returns replies as text.

use quorate::cluster::{Config, Identity};
use quorate::{ClusterId, NodeId};
use quorate_server::{NodeConfig, Server, ServerNode, create_node, open_disk};
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Time limit for anything a test waits for; generous, since the machine may be busy.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a future while the clock of the runtime and its nodes stands still. The test fails if the future
/// depends on any timer, and no timeout of a node expires on a slow machine.
pub(crate) async fn without_timers<T>(future: impl Future<Output = T>) -> T {
    // A paused clock does not advance while a blocking task runs.
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    let real_timeout = tokio::task::spawn_blocking(move || ended.recv_timeout(TIMEOUT));

    tokio::time::pause();
    let output = tokio::select! {
        output = future => output,
        _ = real_timeout => panic!("the test does not end while the clock stands still"),
    };
    tokio::time::resume();
    output
}

/// A server that runs until `stop` is set.
pub(crate) struct TestServer {
    pub(crate) address: SocketAddr,
    pub(crate) stop: watch::Sender<bool>,
}

/// Serves a node to at most `connections` clients.
pub(crate) async fn serve(node: Arc<ServerNode>, connections: usize) -> TestServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let server = Server::new(node).with_max_connections(connections);
    let (stop, stopped) = watch::channel(false);
    server.spawn(listener, stopped).expect("a socket");
    TestServer { address, stop }
}

/// A directory for the files of nodes, in memory if there is space. On a disk, a sync can wait for seconds
/// behind the writes of other programs, and requests then time out.
pub(crate) fn data_directory() -> TempDir {
    const MEMORY: &str = "/dev/shm";
    /// For all tests that run at once. A container may have only 64 MiB.
    const MIN_FREE_BYTES: u64 = 2 << 30;
    let has_space =
        rustix::fs::statvfs(MEMORY).is_ok_and(|size| size.f_bavail * size.f_frsize >= MIN_FREE_BYTES);
    if has_space { TempDir::new_in(MEMORY) } else { TempDir::new() }.expect("a directory")
}

/// Starts nodes with files and sockets, each with its server.
pub(crate) async fn cluster(nodes: u64, data: &TempDir) -> Vec<(Arc<ServerNode>, TestServer)> {
    static CLUSTERS: AtomicU64 = AtomicU64::new(1);
    let cluster = ClusterId::new(CLUSTERS.fetch_add(1, Ordering::Relaxed));
    let mut listeners = Vec::new();
    for number in 1..=nodes {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        listeners.push((NodeId::new(number), address, listener));
    }
    let peers: BTreeMap<_, _> = listeners.iter().map(|(id, address, _)| (*id, address.clone())).collect();
    let mut running = Vec::new();
    for (id, address, listener) in listeners {
        let directory = data.path().join(id.to_string());
        create_node(&directory, Identity::first(cluster, id, &peers, quorate_kv::VERSION))
            .expect("a new log");
        let cluster = Config::new(address);
        let disk = open_disk(&directory).expect("it is free");
        let plan = NodeConfig::new(cluster, listener, disk);
        let node = Arc::new(ServerNode::start(plan).await.expect("a new node"));
        let served = serve(Arc::clone(&node), 100).await;
        running.push((node, served));
    }
    let leading = running.iter().map(|(node, _)| wait_for_leader(node));
    tokio::time::timeout(TIMEOUT, futures_util::future::join_all(leading)).await.expect("leaders in time");
    running
}

/// Waits until a node knows the leader, so that no request spends its timeout on the first election.
async fn wait_for_leader(node: &ServerNode) {
    while node
        .frontend()
        .raft_status()
        .await
        .is_ok_and(|status| status.and_then(|status| status.leader).is_none())
    {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A client connection.
pub(crate) struct TestClient {
    socket: TcpStream,
    buffer: Vec<u8>,
}

impl TestClient {
    pub(crate) async fn connect(served: &TestServer) -> Self {
        let socket = TcpStream::connect(served.address).await.expect("it listens");
        Self { socket, buffer: Vec::new() }
    }

    /// Waits until one session is queued for a lock.
    pub(crate) async fn wait_for_waiter(&mut self) {
        let start = Instant::now();
        // The holders of a lock are followed by the number of its waiters.
        while !self.request("LOCK.LIST").await.contains("]] 1 [") {
            assert!(start.elapsed() < TIMEOUT, "no session is queued");
        }
    }

    /// Sends a request of words separated by spaces; `''` is an empty word.
    pub(crate) async fn send_words(&mut self, line: &str) {
        let words = line.split(' ').map(|word| if word == "''" { "" } else { word });
        self.send_parts(&words.collect::<Vec<_>>()).await;
    }

    pub(crate) async fn send_parts(&mut self, parts: &[&str]) {
        let parts: String = std::iter::once(format!("*{}\r\n", parts.len()))
            .chain(parts.iter().map(|part| format!("${}\r\n{part}\r\n", part.len())))
            .collect();
        self.send_bytes(parts.as_bytes()).await;
    }

    pub(crate) async fn send_bytes(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).await.expect("the other side reads");
    }

    /// The next reply as text, or `closed`.
    pub(crate) async fn next_reply(&mut self) -> String {
        loop {
            if let Some((frame, length)) = decode(&self.buffer).expect("a reply") {
                self.buffer.drain(..length);
                return format_frame(&frame);
            }
            if !self.read().await {
                return "closed".to_owned();
            }
        }
    }

    pub(crate) async fn request(&mut self, line: &str) -> String {
        self.send_words(line).await;
        self.next_reply().await
    }

    /// Sends requests in one write, and returns their replies.
    pub(crate) async fn pipeline(&mut self, lines: &[impl AsRef<str>]) -> Vec<String> {
        let requests: String = lines.iter().flat_map(|line| [line.as_ref(), "\r\n"]).collect();
        self.send_bytes(requests.as_bytes()).await;
        let mut replies = Vec::new();
        for _ in lines {
            replies.push(self.next_reply().await);
        }
        replies
    }

    /// Sends each request and compares its reply.
    pub(crate) async fn assert_replies(&mut self, lines: &[(&str, &str)]) {
        for (line, expected) in lines {
            assert_eq!(self.request(line).await, *expected, "{line}");
        }
    }

    /// Repeats a request while the server refuses it without effect, as it may on a busy machine.
    pub(crate) async fn request_until_served(&mut self, line: &str) -> String {
        self.request_parts_until_served(&line.split(' ').collect::<Vec<_>>()).await
    }

    pub(crate) async fn request_parts_until_served(&mut self, parts: &[&str]) -> String {
        let served = async {
            loop {
                self.send_parts(parts).await;
                let reply = self.next_reply().await;
                if !reply.contains("TRYAGAIN") {
                    return reply;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, served).await.expect("the request is served in time")
    }

    async fn read(&mut self) -> bool {
        let read = self.socket.read_buf(&mut self.buffer);
        let read = tokio::time::timeout(TIMEOUT, read).await.expect("a reply in time");
        read.unwrap_or(0) > 0
    }
}

fn format_frame(frame: &OwnedFrame) -> String {
    match frame {
        OwnedFrame::SimpleString(text) => String::from_utf8_lossy(text).into_owned(),
        OwnedFrame::Error(text) => text.clone(),
        OwnedFrame::Integer(number) => number.to_string(),
        OwnedFrame::BulkString(text) => format!("{:?}", String::from_utf8_lossy(text)),
        OwnedFrame::Array(frames) => {
            format!("[{}]", frames.iter().map(format_frame).collect::<Vec<_>>().join(" "))
        }
        OwnedFrame::Null => "nil".to_owned(),
    }
}
