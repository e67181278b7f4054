//! Tests of connections: order of replies, limits, and malformed input.

use crate::support::{TestClient, serve};
use futures_util::future::join_all;
use quorate::lock_service;
use quorate::raft::Status;
use quorate::{GroupId, NodeId, Timestamp, TxId, TxTimestamp, saga};
use quorate_kv::keyspace::{Blob, Command, OperationReply, Query, Reply, WriteOperation, WriteSet};
use quorate_kv::service::{LockCommand, LockTable, SagaCommand, SagaQueryReply};
use quorate_server::{
    Channels, FrozenGroup, HeuristicOutcome, InDoubt, MemoryStore, Placement, ReadyQueues, Server, Store,
    TransactionOutcome, Unavailable, Users, Waiters,
};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

#[tokio::test]
async fn pipelined_requests_are_answered_in_order() {
    let served = serve(Arc::new(MemoryStore::default()), 100).await;
    let mut client = TestClient::connect(&served).await;
    for number in 0..1000 {
        client.send_words(&format!("SET k {number}")).await;
        client.send_words("GET k").await;
    }
    for number in 0..1000 {
        assert_eq!(client.next_reply().await, "OK");
        assert_eq!(client.next_reply().await, format!("\"{number}\""));
    }
}

#[tokio::test]
async fn malformed_request_gets_error_and_closes_connection() {
    let served = serve(Arc::new(MemoryStore::default()), 100).await;
    let large = format!("*2\r\n$4\r\nECHO\r\n${}\r\n", 2 * 1024 * 1024);
    for (bytes, error) in [
        ("POST / HTTP/1.1\r\n", "ERR Protocol error: this is not a web server"),
        ("\0\0\0", "ERR Protocol error: expected '*', got '\\x00'"),
        ("*1\r\n*1\r\n*1\r\n", "ERR Protocol error: expected '$', got '*'"),
        ("*100000\r\n", "ERR Protocol error: invalid multibulk length, at most 32768 parts"),
        (&large, "ERR Protocol error: invalid bulk length, at most 2097152 bytes per request"),
    ] {
        let mut client = TestClient::connect(&served).await;
        client.send_words("PING").await;
        client.send_bytes(bytes.as_bytes()).await;
        assert_eq!(client.next_reply().await, "PONG", "what was whole is answered");
        assert_eq!(client.next_reply().await, error);
        assert_eq!(client.next_reply().await, "closed");
    }
}

#[tokio::test]
async fn incomplete_request_has_no_effect() {
    let served = serve(Arc::new(MemoryStore::default()), 100).await;
    let mut half = TestClient::connect(&served).await;
    half.send_bytes(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\n").await;
    drop(half);
    let mut client = TestClient::connect(&served).await;
    client.assert_replies(&[("GET k", "nil")]).await;
}

/// Sends the start of a request without a socket, so that time can be paused. Returns why the connection ends, and when.
async fn end_of_silent_client(
    server: &Server<impl Store>,
    request: &[u8],
) -> (Result<(), io::ErrorKind>, Duration) {
    let (mut client, socket) = tokio::io::duplex(request.len().max(4096));
    client.write_all(request).await.expect("it fits");
    let ((_stop, stopped), start) = (watch::channel(false), Instant::now());
    let ended = server.serve_stream(socket, 1, stopped).await;
    (ended.map_err(|error| error.kind()), start.elapsed())
}

fn server() -> Server<MemoryStore> {
    Server::new(Arc::new(MemoryStore::default()))
}

#[tokio::test(start_paused = true)]
async fn client_has_to_finish_a_request_but_may_be_idle() {
    let (timed_out, day) = (Err(io::ErrorKind::TimedOut), Duration::from_secs(86_400));
    let half = b"*1\r\n$4\r\nPI";
    assert_eq!(end_of_silent_client(&server(), half).await, (timed_out, Duration::from_secs(30)));
    let idle = server();
    assert!(tokio::time::timeout(day, end_of_silent_client(&idle, b"")).await.is_err(), "it stays");
    let limited = server().with_idle_timeout(Some(Duration::from_secs(60)));
    assert_eq!(end_of_silent_client(&limited, b"").await, (timed_out, Duration::from_secs(60)));
}

#[tokio::test(start_paused = true)]
async fn client_has_to_go_on_with_a_backup() {
    let server = Server::new(GatedStore::new(0, Ok(())));
    let ended = end_of_silent_client(&server, b"QUORATE.BACKUP\r\n");
    let ended = tokio::time::timeout(Duration::from_secs(600), ended).await;
    assert_eq!(ended, Ok((Err(io::ErrorKind::TimedOut), Duration::from_secs(60))));
}

#[tokio::test(start_paused = true)]
async fn client_that_fills_its_buffer_while_it_waits_is_disconnected() {
    let wait = b"*3\r\n$5\r\nBLPOP\r\n$1\r\nl\r\n$1\r\n0\r\n";
    let more = b"PING\r\n".repeat(10_000);
    let (ended, time) = end_of_silent_client(&server(), &[&wait[..], &more].concat()).await;
    assert_eq!((ended, time.as_secs()), (Ok(()), 30));
}

#[tokio::test(start_paused = true)]
async fn guest_is_disconnected_also_while_its_password_waits_for_its_turn() {
    let users = Arc::new(Users::default());
    users.set_password("secret").await.expect("random numbers");
    let server = server().with_users(users);
    let guesses: Vec<_> = (0..20).map(|number| format!("AUTH {number}\r\n")).collect();
    let ends = join_all(guesses.iter().map(|guess| end_of_silent_client(&server, guess.as_bytes()))).await;
    assert_eq!(ends, vec![(Ok(()), Duration::from_secs(10)); 20]);
}

#[tokio::test(start_paused = true)]
async fn guest_that_sends_without_pause_is_disconnected() {
    let users = Arc::new(Users::default());
    users.set_password("secret").await.expect("random numbers");
    let server = server().with_users(users);
    let socket = tokio::io::join(tokio::io::repeat(b'\n'), tokio::io::sink());
    let (_stop, stopped) = watch::channel(false);
    let minute = async {
        for _ in 0..60 {
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        ended = server.serve_stream(socket, 1, stopped) => ended.expect("no error"),
        () = minute => panic!("it is still connected"),
    }
}

#[tokio::test(start_paused = true)]
async fn client_can_log_in_again_after_a_reset() {
    let users = Arc::new(Users::default());
    users.set_password("secret").await.expect("random numbers");
    let (mut client, socket) = tokio::io::duplex(1000);
    let ((stop, stopped), server) = (watch::channel(false), server().with_users(users));
    let conversation = async {
        for (request, reply) in [("AUTH secret", "+OK"), ("RESET", "+RESET"), ("AUTH secret", "+OK")] {
            client.write_all(format!("{request}\r\n").as_bytes()).await.expect("it reads");
            let mut received = vec![0; reply.len() + 2];
            client.read_exact(&mut received).await.expect("it is connected");
            assert_eq!(String::from_utf8_lossy(&received).trim_end(), reply);
            tokio::time::sleep(Duration::from_secs(if reply == "+RESET" { 5 } else { 60 })).await;
        }
        stop.send_replace(true);
    };
    let (ended, ()) = tokio::join!(server.serve_stream(socket, 1, stopped), conversation);
    ended.expect("no error");
}

#[tokio::test(start_paused = true)]
async fn unfinished_large_requests_are_limited_for_all_clients_together() {
    let server = server();
    let start = [b"*2\r\n$4\r\nECHO\r\n$500000\r\n".to_vec(), vec![b'x'; 100_000]].concat();
    let ends = join_all((0..70).map(|_| end_of_silent_client(&server, &start))).await;
    let refused = ends.iter().filter(|(_, after)| *after < Duration::from_secs(30)).count();
    assert_eq!(refused, 70 - 64, "{ends:?}");
}

#[tokio::test]
async fn slow_reader_does_not_block_other_clients() {
    let served = serve(Arc::new(MemoryStore::default()), 100).await;
    let mut slow = TestClient::connect(&served).await;
    let value = "x".repeat(128 * 1024);
    slow.assert_replies(&[(&format!("SET k {value}"), "OK")]).await;
    slow.send_bytes(&b"GET k\r\n".repeat(512)).await;
    assert!(slow.next_reply().await.len() > value.len());
    let mut other = TestClient::connect(&served).await;
    other.assert_replies(&[("PING", "PONG"), ("DEL k", "1")]).await;
    // While the client does not read, the server makes no more replies than one batch has, beyond those that fit into
    // the sockets.
    let mut answered = 1;
    while answered < 512 && slow.next_reply().await.len() > value.len() {
        answered += 1;
    }
    assert!(answered < 512, "{answered} replies were made before the client read any");
}

#[tokio::test]
async fn client_can_send_a_long_pipeline_before_it_reads() {
    let served = serve(Arc::new(MemoryStore::default()), 100).await;
    let mut client = TestClient::connect(&served).await;
    // More than the sockets hold in either direction.
    let (text, count) = ("x".repeat(8_000), 5_000);
    let request = format!("*2\r\n$4\r\nECHO\r\n${}\r\n{text}\r\n", text.len());
    client.send_bytes(request.repeat(count).as_bytes()).await;
    for _ in 0..count {
        assert_eq!(client.next_reply().await.len(), text.len() + 2, "in quotes");
    }
}

#[tokio::test]
async fn client_over_the_connection_limit_is_rejected() {
    let served = serve(Arc::new(MemoryStore::default()), 1).await;
    let mut first = TestClient::connect(&served).await;
    first.assert_replies(&[("PING", "PONG")]).await;
    let mut second = TestClient::connect(&served).await;
    assert_eq!(second.next_reply().await, "ERR max number of clients reached");
    assert_eq!(second.next_reply().await, "closed");
    first.assert_replies(&[("QUIT", "OK")]).await;
    assert_eq!(first.next_reply().await, "closed");
    // The server accepts another client once it has noticed the disconnect.
    loop {
        let mut third = TestClient::connect(&served).await;
        if third.request("PING").await == "PONG" {
            break;
        }
    }
}

/// A store that records its calls and replies when the test allows it.
#[derive(Debug)]
struct GatedStore {
    calls: Mutex<Vec<String>>,
    gate: Arc<Semaphore>,
    outcome: Result<(), Unavailable>,
    placement: Placement,
    /// While this is set, the users cannot be read, and nothing is settled.
    is_cut_off: AtomicBool,
}

impl GatedStore {
    fn new(go: usize, outcome: Result<(), Unavailable>) -> Arc<Self> {
        Self::with_groups(1, go, outcome)
    }

    fn with_groups(groups: u64, go: usize, outcome: Result<(), Unavailable>) -> Arc<Self> {
        let (calls, gate) = (Mutex::default(), Arc::new(Semaphore::new(go)));
        Arc::new(Self {
            calls,
            gate,
            outcome,
            placement: Placement::new(groups),
            is_cut_off: AtomicBool::new(false),
        })
    }

    fn record(&self, what: String) {
        self.calls.lock().expect("no test panicked here").push(what);
    }

    fn reach_majority(&self) -> Result<(), Unavailable> {
        if self.is_cut_off.load(Ordering::Relaxed) { Err(Unavailable::Unconfirmed) } else { Ok(()) }
    }

    fn calls(&self) -> Vec<String> {
        self.calls.lock().expect("no test panicked here").clone()
    }
}

async fn wait_for_permit(go: &Semaphore) {
    go.acquire().await.expect("never closed").forget();
}

impl Store for GatedStore {
    fn placement(&self) -> &Placement {
        &self.placement
    }

    async fn command(
        &self,
        _: GroupId,
        command: Command,
    ) -> Result<impl Future<Output = Result<Reply, Unavailable>> + use<>, Unavailable> {
        match command {
            Command::Write(WriteOperation::Add { delta, .. }) => self.record(format!("add {delta}")),
            Command::Write(WriteOperation::CompareDelete { .. }) => self.record("release".to_owned()),
            _ => {}
        }
        let (go, outcome) = (Arc::clone(&self.gate), self.outcome);
        Ok(async move {
            wait_for_permit(&go).await;
            outcome.map(|()| Reply::Operation(OperationReply::Done))
        })
    }

    async fn transact(&self, parts: Vec<(GroupId, WriteSet)>) -> Result<TransactionOutcome, Unavailable> {
        self.record(format!("transaction of {}", parts.len()));
        wait_for_permit(&self.gate).await;
        self.outcome
            .map(|()| TransactionOutcome::Committed(vec![vec![OperationReply::Integer(1)]; parts.len()]))
    }

    async fn query(&self, _: GroupId, query: Query) -> Result<OperationReply, Unavailable> {
        self.reach_majority()?;
        // The server reads its users before it executes the first command.
        if !matches!(&query, Query::Get { key } if key.starts_with(b"quorate:users")) {
            wait_for_permit(&self.gate).await;
            self.outcome?;
        }
        Ok(OperationReply::Value(None))
    }

    async fn query_batch(&self, _: GroupId, queries: Vec<Query>) -> Result<Vec<OperationReply>, Unavailable> {
        self.record(format!("batch of {}", queries.len()));
        wait_for_permit(&self.gate).await;
        self.outcome.map(|()| vec![OperationReply::Value(None); queries.len()])
    }

    async fn settle(&self) -> Result<(), Unavailable> {
        self.record("settle".to_owned());
        self.reach_majority()
    }

    async fn query_local(&self, _: GroupId, query: Query) -> Result<OperationReply, Unavailable> {
        let is_users = matches!(&query, Query::Get { key } if key.starts_with(b"quorate:users"));
        if is_users { Ok(OperationReply::Value(None)) } else { Err(Unavailable::Stopped) }
    }

    async fn lock_command(&self, _: GroupId, _: LockCommand) -> Result<lock_service::Reply, Unavailable> {
        Err(Unavailable::Stopped)
    }

    async fn acquire(&self, _: GroupId, _: LockCommand) -> Result<lock_service::Reply, Unavailable> {
        std::future::pending().await
    }

    async fn lock_query(
        &self,
        _: GroupId,
        _: lock_service::Query,
    ) -> Result<lock_service::QueryReply, Unavailable> {
        Err(Unavailable::Stopped)
    }

    async fn read_locks<T: Send + 'static>(
        &self,
        _: GroupId,
        read: impl FnOnce(&LockTable, Timestamp) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        let permit = self.gate.try_acquire().map_err(|_| Unavailable::Unconfirmed)?;
        permit.forget();
        Ok(read(&LockTable::default(), Timestamp::default()))
    }

    fn lock_waiters(&self, _: GroupId) -> Arc<Waiters> {
        Arc::default()
    }

    async fn saga_command(
        &self,
        _: GroupId,
        _: Box<SagaCommand>,
    ) -> Result<impl Future<Output = Result<saga::Reply<Blob>, Unavailable>> + use<>, Unavailable> {
        Ok(std::future::ready(Err(Unavailable::Stopped)))
    }

    async fn saga_query(&self, _: GroupId, _: saga::Query<Blob>) -> Result<SagaQueryReply, Unavailable> {
        Err(Unavailable::Stopped)
    }

    fn channels(&self) -> Arc<Channels> {
        Arc::default()
    }

    fn ready_queues(&self) -> Arc<ReadyQueues> {
        Arc::default()
    }

    async fn status(&self) -> Result<Vec<(GroupId, Status)>, Unavailable> {
        Err(Unavailable::Stopped)
    }

    async fn freeze(&self) -> Result<Option<Vec<FrozenGroup>>, Unavailable> {
        Ok(Some(Vec::new()))
    }

    /// Two transactions in two groups each; an operator has resolved the first one in one of them.
    fn cluster(&self) -> quorate::cluster::Status {
        quorate::cluster::Status::default()
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubt>, Unavailable> {
        let (timestamp, commit_group, in_doubt_for) =
            (TxTimestamp::new(40), GroupId::new(1), Duration::from_millis(1500));
        let prepared = |number, group, heuristic_commit| {
            let (tx, group) = (TxId { coordinator: NodeId::new(2), number }, GroupId::new(group));
            InDoubt { tx, timestamp, group, commit_group, in_doubt_for, heuristic_commit }
        };
        Ok(vec![
            prepared(17, 1, None),
            prepared(17, 3, Some(false)),
            prepared(18, 0, None),
            prepared(18, 1, None),
        ])
    }

    async fn decide_heuristically(
        &self,
        group: GroupId,
        tx: TxId,
        commit: bool,
    ) -> Result<HeuristicOutcome, Unavailable> {
        self.record(format!("force {tx} in {group}: {commit}"));
        if group == GroupId::new(0) {
            return Err(Unavailable::Unconfirmed);
        }
        Ok(if group == GroupId::new(1) { HeuristicOutcome::Decided } else { HeuristicOutcome::NotInDoubt })
    }
}

#[tokio::test]
async fn pipelined_writes_never_overlap_a_read() {
    let store = GatedStore::new(0, Ok(()));
    let served = serve(Arc::clone(&store), 100).await;
    let mut client = TestClient::connect(&served).await;
    let requests = "*3\r\n$6\r\nINCRBY\r\n$1\r\nn\r\n$1\r\n1\r\n*3\r\n$6\r\nINCRBY\r\n$1\r\nn\r\n$1\r\n2\r\n\
                    *2\r\n$5\r\nFENCE\r\n$1\r\nn\r\n*3\r\n$6\r\nINCRBY\r\n$1\r\nn\r\n$1\r\n3\r\n";
    client.send_bytes(requests.as_bytes()).await;
    while store.calls().len() < 2 {
        tokio::task::yield_now().await;
    }
    assert_eq!(store.calls(), ["add 1", "add 2"]);
    store.gate.add_permits(3);
    assert_eq!((client.next_reply().await, client.next_reply().await), ("OK".into(), "OK".into()));
    while store.calls().len() < 4 {
        store.gate.add_permits(1);
        tokio::task::yield_now().await;
    }
    assert_eq!(store.calls(), ["add 1", "add 2", "batch of 1", "add 3"]);
}

/// A number for each group, so that `n` and the number form a key of that group.
fn keys_by_group(groups: u64) -> Vec<u64> {
    let placement = Placement::new(groups);
    let of = |group| {
        (0..10)
            .find(|number| placement.group(format!("n{number}").as_bytes()) == group)
            .expect("there are enough")
    };
    placement.groups().map(of).collect()
}

/// Waits until the store has this number of calls, and compares them in order.
async fn assert_calls(store: &GatedStore, all: &[&str]) {
    for _ in 0..60_000 {
        if store.calls().len() >= all.len() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // A call that does not wait would be there by now.
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(store.calls(), all);
}

#[tokio::test]
async fn writes_are_in_flight_together_only_in_one_group() {
    let store = GatedStore::with_groups(2, 0, Ok(()));
    let served = serve(Arc::clone(&store), 100).await;
    let mut client = TestClient::connect(&served).await;
    let [a, b] = keys_by_group(2)[..] else { panic!("two groups") };
    let add = |key, by| format!("*3\r\n$6\r\nINCRBY\r\n$2\r\nn{key}\r\n$1\r\n{by}\r\n");
    let release = |key| {
        let script = "$40\r\nc3f8721cbb97f72bc19e972846bd7aaf91901658";
        format!("*5\r\n$7\r\nEVALSHA\r\n{script}\r\n$1\r\n1\r\n$2\r\nn{key}\r\n$1\r\nv\r\n")
    };
    let requests = [add(a, 1), release(a), add(b, 2), release(b), add(a, 3)].concat();
    client.send_bytes(requests.as_bytes()).await;
    assert_calls(&store, &["add 1", "release"]).await;
    store.gate.add_permits(1);
    assert_calls(&store, &["add 1", "release"]).await;
    store.gate.add_permits(1);
    assert_calls(&store, &["add 1", "release", "add 2", "release"]).await;
    store.gate.add_permits(2);
    assert_calls(&store, &["add 1", "release", "add 2", "release", "add 3"]).await;
}

#[tokio::test]
async fn multi_group_transaction_is_a_pipeline_barrier() {
    let store = GatedStore::with_groups(2, 0, Ok(()));
    let served = serve(Arc::clone(&store), 100).await;
    let mut client = TestClient::connect(&served).await;
    let [a, b] = keys_by_group(2)[..] else { panic!("two groups") };
    let add = |key, by| format!("*3\r\n$6\r\nINCRBY\r\n$2\r\nn{key}\r\n$1\r\n{by}\r\n");
    let (begin, end) = ("*1\r\n$5\r\nMULTI\r\n".to_owned(), "*1\r\n$4\r\nEXEC\r\n".to_owned());
    let read = format!("*3\r\n$4\r\nMGET\r\n$2\r\nn{a}\r\n$2\r\nn{b}\r\n");
    let transaction = [begin, add(a, 2), add(b, 3), end].concat();
    let requests = [add(a, 1), transaction.clone(), transaction, add(b, 4), read.clone(), read].concat();
    client.send_bytes(requests.as_bytes()).await;
    let mut all = vec!["add 1"];
    for next in ["transaction of 2", "transaction of 2", "add 4", "transaction of 2", "transaction of 2"] {
        assert_calls(&store, &all).await;
        all.push(next);
        store.gate.add_permits(1);
    }
    assert_calls(&store, &all).await;
}

#[tokio::test]
async fn consecutive_reads_of_one_group_are_one_batch() {
    let store = GatedStore::with_groups(2, 0, Ok(()));
    let served = serve(Arc::clone(&store), 100).await;
    let mut client = TestClient::connect(&served).await;
    let [a, b] = keys_by_group(2)[..] else { panic!("two groups") };
    let requests = format!("GET n{a}\r\nFENCE n{a}\r\nGET n{b}\r\nMGET n{a} n{b}\r\nGET n{b}\r\n");
    client.send_bytes(requests.as_bytes()).await;
    let mut calls = Vec::new();
    for next in ["batch of 2", "batch of 1", "transaction of 2", "batch of 1"] {
        calls.push(next);
        assert_calls(&store, &calls).await;
        store.gate.add_permits(1);
    }
}

#[tokio::test]
async fn no_request_starts_while_an_earlier_one_may_still_take_effect() {
    let store = GatedStore::with_groups(2, 1000, Err(Unavailable::Unconfirmed));
    let served = serve(Arc::clone(&store), 100).await;
    let mut client = TestClient::connect(&served).await;
    let [a, b] = keys_by_group(2)[..] else { panic!("two groups") };
    assert!(client.request(&format!("INCRBY n{a} 1")).await.starts_with("CLUSTERDOWN"));
    store.is_cut_off.store(true, Ordering::Relaxed);
    let replies = client.pipeline(&[&format!("INCRBY n{b} 2"), "PING", &format!("GET n{a}")]).await;
    assert!(
        replies[0].starts_with("CLUSTERDOWN") && replies[1] == "PONG" && replies[2] == replies[0],
        "{replies:?}"
    );
    assert_eq!(store.calls(), ["add 1", "settle"]);
}

#[tokio::test]
async fn transaction_is_whole_or_nothing_if_the_majority_returns_in_it() {
    let requests = ["WATCH n", "MULTI", "INCRBY n 1", "INCRBY n 2", "EXEC"];
    for refused in 1..=requests.len() {
        let store = GatedStore::new(1000, Ok(()));
        store.is_cut_off.store(true, Ordering::Relaxed);
        let served = serve(Arc::clone(&store), 100).await;
        let mut client = TestClient::connect(&served).await;
        let mut replies = client.pipeline(&requests[..refused]).await;
        store.is_cut_off.store(false, Ordering::Relaxed);
        replies.extend(client.pipeline(&requests[refused..]).await);
        assert!(replies[4].starts_with("EXECABORT"), "{replies:?}");
        assert_eq!(store.calls(), [""; 0], "{replies:?}");
        client.assert_replies(&[("PING", "PONG")]).await;
    }
}

#[tokio::test]
async fn few_large_replies_of_a_connection_are_made_at_the_same_time() {
    let store = GatedStore::new(0, Ok(()));
    let served = serve(Arc::clone(&store), 100).await;
    let mut client = TestClient::connect(&served).await;
    client.send_bytes(b"LRANGE l 0 -1\r\n".repeat(20).as_slice()).await;
    store.gate.add_permits(3);
    assert_calls(&store, &["batch of 8", "batch of 8", "batch of 4"]).await;
    client.send_bytes(b"LLEN l\r\n".repeat(20).as_slice()).await;
    assert_calls(&store, &["batch of 8", "batch of 8", "batch of 4", "batch of 20"]).await;
}

#[tokio::test]
async fn in_doubt_transactions_are_listed_and_decided_per_group() {
    let store = GatedStore::new(100, Ok(()));
    let served = serve(Arc::clone(&store), 100).await;
    let mut client = TestClient::connect(&served).await;
    let prepared = |number, group, state| {
        format!(
            "[\"transaction\" \"n2.{number}\" \"group\" {group} \"timestamp\" 40 \"commit-group\" 1 \
             \"since-ms\" 1500 \"state\" {state:?}]"
        )
    };
    let all = [
        prepared(17, 1, "prepared"),
        prepared(17, 3, "forced to abort"),
        prepared(18, 0, "prepared"),
        prepared(18, 1, "prepared"),
    ];
    client
        .assert_replies(&[
            ("QUORATE.TRANSACTIONS", &format!("[{}]", all.join(" "))),
            ("QUORATE.FORCE n2.17 COMMIT", "1"),
            ("QUORATE.FORCE n2.16 abort", "0"),
            ("QUORATE.FORCE n2.17 maybe", "ERR outcome must be 'commit' or 'abort'"),
            ("QUORATE.FORCE 17 abort", "ERR '17' is not a transaction ID such as n1.17"),
            (
                "QUORATE.FORCE n2.18 commit",
                "CLUSTERDOWN no quorum confirmed the request in time; a write may still take effect (still in doubt in \
                 group 0; groups resolved: 1)",
            ),
        ])
        .await;
    assert_eq!(
        store.calls(),
        [
            "force n2.17 in g1: true",
            "force n2.17 in g3: true",
            "force n2.18 in g0: true",
            "force n2.18 in g1: true",
        ]
    );
}

#[tokio::test]
async fn unavailable_store_maps_to_redis_errors() {
    for (unavailable, error) in [
        (
            Unavailable::Busy,
            "TRYAGAIN too many commands in flight on this node; nothing was changed, try again",
        ),
        (
            Unavailable::Aborted,
            "TRYAGAIN transaction timed out while it waited for locked keys or for a group without a quorum; \
             nothing was changed, try again",
        ),
        (
            Unavailable::Conflict,
            "TRYAGAIN other clients changed the same keys all the time; nothing was changed, try again",
        ),
        (
            Unavailable::Unconfirmed,
            "CLUSTERDOWN no quorum confirmed the request in time; a write may still take effect",
        ),
        (
            Unavailable::Stopped,
            "CLUSTERDOWN this node is stopping; a write may still take effect; use another node",
        ),
    ] {
        let served = serve(GatedStore::with_groups(2, 100, Err(unavailable)), 100).await;
        let mut client = TestClient::connect(&served).await;
        let [a, b] = keys_by_group(2)[..] else { panic!("two groups") };
        client.assert_replies(&[(&format!("MGET n{a} n{b}"), error), ("DBSIZE", error)]).await;
        client
            .assert_replies(&[("SET k v", error), ("GET k", error), ("WATCH k", error), ("UNWATCH", "OK")])
            .await;
        client
            .assert_replies(&[("MULTI", "OK"), ("GET k", "QUEUED"), ("EXEC", error), ("PING", "PONG")])
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn observer_gets_an_error_when_its_node_is_cut_off() {
    let server = Server::new(GatedStore::new(3, Ok(())));
    let (mut client, socket) = tokio::io::duplex(1024);
    client.write_all(b"LOCK.OBSERVE x 1\r\n").await.expect("it fits");
    let ((_stop, stopped), start, mut reply) = (watch::channel(false), Instant::now(), Vec::new());
    tokio::select! {
        ended = server.serve_stream(socket, 1, stopped) => panic!("the client is connected: {ended:?}"),
        read = tokio::time::timeout(Duration::from_secs(60), client.read_buf(&mut reply)) => read.expect("a reply"),
    }
    .expect("it is open");
    assert!(reply.starts_with(b"-CLUSTERDOWN no quorum "), "{reply:?}");
    assert_eq!(start.elapsed().as_secs(), 15, "three reads have succeeded");
}

#[tokio::test]
async fn shutdown_delivers_pending_replies() {
    let store = GatedStore::new(0, Ok(()));
    let served = serve(Arc::clone(&store), 100).await;
    let mut client = TestClient::connect(&served).await;
    client.send_words("INCRBY n 7").await;
    while store.calls().is_empty() {
        tokio::task::yield_now().await;
    }
    served.stop.send_replace(true);
    store.gate.add_permits(2);
    assert_eq!(client.next_reply().await, "OK");
    assert_eq!(client.next_reply().await, "closed");
    served.task.await.expect("the server ends without a panic");
}
