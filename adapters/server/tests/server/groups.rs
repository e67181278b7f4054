//! Tests of requests and lock sessions that span groups.

use crate::support::{TestClient, TestServer, serve};
use quorate::lock_service;
use quorate::raft::Status;
use quorate::{GroupId, Timestamp, TxId, saga};
use quorate_kv::keyspace::{Blob, Command, OperationReply, Query, Reply, WriteSet};
use quorate_kv::service::{LockCommand, LockTable, SagaCommand, SagaQueryReply};
use quorate_server::{
    Channels, HeuristicOutcome, InDoubt, MemoryStore, Placement, ReadyQueues, Store, TransactionOutcome,
    Unavailable, Waiters,
};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const GROUPS: u64 = 4;

async fn start_server_with_four_groups() -> (TestServer, Arc<MemoryStore>, TestClient) {
    let store = Arc::new(MemoryStore::with_groups(GROUPS).with_frozen_clock());
    let served = serve(Arc::clone(&store), 100).await;
    let client = TestClient::connect(&served).await;
    (served, store, client)
}

/// Names with this prefix, one in each group.
fn name_in_each_group(prefix: &str) -> Vec<String> {
    let placement = Placement::new(GROUPS);
    let name = |group| {
        let mut names = (0..).map(|number| format!("{prefix}{number}"));
        names.find(|name| placement.group(name.as_bytes()) == group).expect("there are enough names")
    };
    placement.groups().map(name).collect()
}

/// Last applied index of each group.
async fn log_ends(store: &MemoryStore) -> Vec<u64> {
    let groups = store.status().await.expect("it runs");
    groups.iter().map(|(_, status)| status.last.get()).collect()
}

#[tokio::test]
async fn multi_key_commands_span_groups() {
    let (_served, _, mut client) = start_server_with_four_groups().await;
    let keys = name_in_each_group("k");
    for (key, value) in keys.iter().zip(1..) {
        client.assert_replies(&[(&format!("SET {key} {value}"), "OK")]).await;
    }
    let [a, b, c, d] = &keys[..] else { panic!("four groups") };
    let all = keys.join(" ");
    client
        .assert_replies(&[
            (&format!("MGET {d} none {b} {a} {b}"), "[\"4\" nil \"2\" \"1\" \"2\"]"),
            (&format!("EXISTS {all} {a} none"), "5"),
            ("DBSIZE", "4"),
            (&format!("DEL {a} {c} none {a}"), "2"),
            (&format!("MGET {all}"), "[nil \"2\" nil \"4\"]"),
        ])
        .await;
}

#[tokio::test]
async fn multi_group_transaction_returns_tokens_of_held_locks() {
    let (_served, _, mut client) = start_server_with_four_groups().await;
    let (keys, mut expected) = (name_in_each_group("k"), Vec::new());
    for key in &keys {
        client.assert_replies(&[(&format!("SET {key} mine NX"), "OK")]).await;
        expected.extend([client.request(&format!("FENCE {key} mine")).await, "nil".to_owned()]);
    }
    client.assert_replies(&[("MULTI", "OK")]).await;
    for key in &keys {
        client
            .assert_replies(&[
                (&format!("FENCE {key} mine"), "QUEUED"),
                (&format!("FENCE {key} other"), "QUEUED"),
            ])
            .await;
    }
    assert_eq!(client.request("EXEC").await, format!("[{}]", expected.join(" ")));
}

#[tokio::test]
async fn multi_group_exec_is_atomic_and_replies_in_order() {
    let (_served, _, mut client) = start_server_with_four_groups().await;
    let keys = name_in_each_group("k");
    let [a, b, c, d] = &keys[..] else { panic!("four groups") };
    client.assert_replies(&[("MULTI", "OK")]).await;
    for step in [
        format!("SET {a} 1"),
        "PING".into(),
        format!("INCR {a}"),
        format!("INCRBY {b} 7"),
        format!("MGET {a} {b} {c}"),
    ] {
        client.assert_replies(&[(&step, "QUEUED")]).await;
    }
    client.assert_replies(&[("EXEC", "[OK PONG 2 7 [\"2\" \"7\" nil]]")]).await;
    client
        .assert_replies(&[
            ("MULTI", "OK"),
            (&format!("SET {c} v"), "QUEUED"),
            (&format!("INCR {c}"), "QUEUED"),
            (&format!("INCR {d}"), "QUEUED"),
            ("EXEC", "[OK ERR value is not an integer or out of range 1]"),
        ])
        .await;
}

#[tokio::test]
async fn changed_watch_in_any_group_aborts_the_transaction() {
    let (served, _, mut client) = start_server_with_four_groups().await;
    let mut other = TestClient::connect(&served).await;
    let keys = name_in_each_group("k");
    let [a, b, c, _] = &keys[..] else { panic!("four groups") };
    let (watch, set_a, set_b) = (format!("WATCH {a} {c}"), format!("SET {a} 1"), format!("SET {b} 1"));
    let transaction = [(watch.as_str(), "OK"), ("MULTI", "OK"), (&set_a, "QUEUED"), (&set_b, "QUEUED")];
    client.assert_replies(&transaction).await;
    other.assert_replies(&[(&format!("SET {c} 1"), "OK")]).await;
    client.assert_replies(&[("EXEC", "nil"), (&format!("MGET {a} {b}"), "[nil nil]")]).await;
    client.assert_replies(&transaction).await;
    client.assert_replies(&[("EXEC", "[OK OK]"), (&watch, "OK"), ("MULTI", "OK"), ("EXEC", "[]")]).await;
    client.assert_replies(&[(&watch, "OK")]).await;
    other.assert_replies(&[(&format!("DEL {c}"), "1")]).await;
    client.assert_replies(&[("MULTI", "OK"), ("EXEC", "nil")]).await;
}

#[tokio::test]
async fn multi_group_lock_script_is_all_or_nothing() {
    let (_served, _, mut client) = start_server_with_four_groups().await;
    let keys = name_in_each_group("lock");
    let (create, extend, release) = (
        "EVALSHA 96da70f7716f27d278a5218544df37fd8b0a5e4c",
        "EVALSHA aed6f382e410db8ba7926d4e5e9aab410bf2a78a",
        "EVALSHA e4612211c9f8f51c257e26e056b0a654b3187242",
    );
    let (all, some) = (keys.join(" "), keys[..2].join(" "));
    client
        .assert_replies(&[
            (&format!("SET {} other PX 60000", keys[2]), "OK"),
            (&format!("{create} 4 {all} mine 100000"), "0"),
            (&format!("EXISTS {some}"), "0"),
            (&format!("DEL {}", keys[2]), "1"),
            (&format!("{create} 4 {all} mine 100000"), "4"),
            (&format!("{extend} 4 {all} mine 50000"), "4"),
            (&format!("TTL {}", keys[3]), "50"),
            (&format!("SET {} other KEEPTTL", keys[3]), "OK"),
            (&format!("{extend} 4 {all} mine 90000"), "0"),
            (&format!("TTL {}", keys[0]), "50"),
            (&format!("{release} 4 {all} mine"), "3"),
        ])
        .await;
}

#[tokio::test]
async fn script_spanning_groups_is_refused_inside_multi() {
    let (_served, _, mut client) = start_server_with_four_groups().await;
    let keys = name_in_each_group("lock");
    let create = "EVALSHA 96da70f7716f27d278a5218544df37fd8b0a5e4c";
    let aborted = "EXECABORT Transaction discarded because of previous errors.";
    client
        .assert_replies(&[
            ("MULTI", "OK"),
            (
                &format!("{create} 2 {} {} mine 100000", keys[0], keys[1]),
                "ERR keys of this script are in several groups, which is not supported inside MULTI: run it by itself, \
                 or give its keys the same {tag}",
            ),
            ("EXEC", aborted),
            // Each script has keys of one group, so the transaction may contain both.
            ("MULTI", "OK"),
            (&format!("{create} 1 {} mine 100000", keys[0]), "QUEUED"),
            (&format!("{create} 1 {} mine 100000", keys[1]), "QUEUED"),
            (&format!("{create} 1 {} other 100000", keys[1]), "QUEUED"),
            ("EXEC", "[1 1 0]"),
        ])
        .await;
}

#[tokio::test]
async fn single_group_requests_touch_no_other_group() {
    let (_served, store, mut client) = start_server_with_four_groups().await;
    let before = log_ends(&store).await;
    let group = Placement::new(GROUPS).group(b"{one}");
    client
        .assert_replies(&[
            ("SET {one}a 1", "OK"),
            ("MGET {one}a {one}b", "[\"1\" nil]"),
            ("WATCH {one}b", "OK"),
            ("MULTI", "OK"),
            ("INCR {one}a", "QUEUED"),
            ("EXEC", "[2]"),
        ])
        .await;
    for ((was, is), number) in before.iter().zip(log_ends(&store).await).zip(0..) {
        assert_eq!(*was != is, GroupId::new(number) == group, "group {number}: {was} and {is}");
    }
}

/// Connects and opens a session with this TTL.
async fn open_session(served: &TestServer, number: u64, millis: u64) -> (TestClient, String) {
    let mut client = TestClient::connect(served).await;
    let session = client.request(&format!("LOCK.OPEN {number} {millis}")).await;
    (client, session)
}

#[tokio::test]
async fn session_holds_locks_in_all_groups_and_expires_as_a_whole() {
    let store = Arc::new(MemoryStore::with_groups(GROUPS).with_frozen_clock());
    // The second server has an empty cache of subsessions, like another node.
    let (one, two) = (serve(Arc::clone(&store), 100).await, serve(Arc::clone(&store), 100).await);
    let (mut ann, session) = open_session(&one, 7, 10_000).await;
    let (mut bob, other) = open_session(&two, 8, 1_000_000).await;
    let mut tokens = Vec::new();
    for name in name_in_each_group("x") {
        let token = ann.request(&format!("LOCK.ACQUIRE {session} {name} 0")).await;
        assert!(token.parse::<u64>().is_ok(), "{token}");
        bob.assert_replies(&[(&format!("LOCK.ACQUIRE {session} {name} 0"), &token)]).await;
        bob.assert_replies(&[(&format!("LOCK.ACQUIRE {other} {name} 0"), "nil")]).await;
        tokens.push((name, token));
    }
    // Renewals through the second server keep the locks acquired through the first.
    for _ in 0..3 {
        store.advance_clock(Duration::from_secs(6));
        bob.assert_replies(&[(&format!("LOCK.RENEW {session}"), "OK")]).await;
    }
    store.advance_clock(Duration::from_secs(6));
    bob.assert_replies(&[("LOCK.OPEN 7 10000", &session)]).await;
    store.advance_clock(Duration::from_secs(6));
    for (name, token) in &tokens {
        ann.assert_replies(&[(&format!("LOCK.ACQUIRE {session} {name} 0"), token)]).await;
    }
    let (name, token) = tokens.pop().expect("four");
    bob.assert_replies(&[(&format!("LOCK.RELEASE {session} {name} {token}"), "1")]).await;
    ann.assert_replies(&[(&format!("LOCK.RELEASE {session} {name} {token}"), "0")]).await;
    store.advance_clock(Duration::from_secs(10));
    let reply = ann.request(&format!("LOCK.RENEW {session}")).await;
    assert!(reply.starts_with("NOSESSION"), "{reply}");
    for (name, token) in &tokens {
        let next = bob.request(&format!("LOCK.ACQUIRE {other} {name} 0")).await;
        assert!(next.parse::<u64>().expect("a token") > token.parse::<u64>().expect("a token"));
    }
}

#[tokio::test]
async fn reopened_session_gets_the_new_ttl_in_all_groups() {
    let (served, store, _) = start_server_with_four_groups().await;
    let (mut ann, session) = open_session(&served, 7, 1_000).await;
    for name in name_in_each_group("x") {
        ann.request(&format!("LOCK.ACQUIRE {session} {name} 0")).await;
    }
    ann.assert_replies(&[("LOCK.OPEN 7 60000", &session)]).await;
    store.advance_clock(Duration::from_secs(50));
    ann.assert_replies(&[(&format!("LOCK.RENEW {session}"), "OK"), ("LOCK.OPEN 7 1000", &session)]).await;
    store.advance_clock(Duration::from_secs(62));
    // The number belongs to a new session without locks.
    let another = ann.request("LOCK.OPEN 7 1000").await;
    assert_ne!(another, session);
    let (mut bob, other) = open_session(&served, 8, 1_000).await;
    for name in name_in_each_group("x") {
        let token = bob.request(&format!("LOCK.ACQUIRE {other} {name} 0")).await;
        assert!(token.parse::<u64>().is_ok(), "{token}");
    }
}

#[tokio::test]
async fn closed_session_releases_locks_in_all_groups() {
    let store = Arc::new(MemoryStore::with_groups(GROUPS).with_frozen_clock());
    let (one, two) = (serve(Arc::clone(&store), 100).await, serve(Arc::clone(&store), 100).await);
    let (mut ann, session) = open_session(&one, 7, 1_000_000).await;
    let (mut bob, other) = open_session(&two, 8, 1_000_000).await;
    for name in name_in_each_group("x") {
        ann.request(&format!("LOCK.ACQUIRE {session} {name} 0")).await;
    }
    bob.assert_replies(&[(&format!("LOCK.CLOSE {session}"), "OK"), (&format!("LOCK.CLOSE {session}"), "OK")])
        .await;
    for name in name_in_each_group("x") {
        let token = bob.request(&format!("LOCK.ACQUIRE {other} {name} 0")).await;
        assert!(token.parse::<u64>().is_ok(), "{token}");
        let reply = ann.request(&format!("LOCK.ACQUIRE {session} {name} 0")).await;
        assert!(reply.starts_with("NOSESSION"), "{reply}");
    }
}

#[tokio::test]
async fn session_expired_in_one_group_expires_everywhere() {
    for ended in 0..GROUPS {
        let store = Arc::new(MemoryStore::with_groups(GROUPS).with_frozen_clock());
        let served = serve(Arc::clone(&store), 100).await;
        let (mut ann, session) = open_session(&served, 7, 1_000_000).await;
        let (mut bob, other) = open_session(&served, 8, 3_000_000).await;
        for name in name_in_each_group("x") {
            ann.request(&format!("LOCK.ACQUIRE {session} {name} 0")).await;
        }
        // Expires the subsession, as if it had not been renewed.
        let name =
            quorate::lock_service::Name::new(&name_in_each_group("x")[ended as usize]).expect("short enough");
        let owner = store.lock_query(GroupId::new(ended), quorate::lock_service::Query::Owner { name }).await;
        let Ok(quorate::lock_service::QueryReply::Owner(Some(owner))) = owner else {
            panic!("it is held: {owner:?}")
        };
        let close = LockCommand::Close { session: owner.session };
        store.lock_command(GroupId::new(ended), close).await.expect("it runs");
        let reply = ann.request(&format!("LOCK.RENEW {session}")).await;
        assert!(reply.starts_with("NOSESSION"), "{reply}");
        store.advance_clock(Duration::from_secs(1_000));
        for name in name_in_each_group("x") {
            let token = bob.request(&format!("LOCK.ACQUIRE {other} {name} 0")).await;
            assert!(token.parse::<u64>().is_ok(), "{token}");
        }
    }
}

#[tokio::test]
async fn reserved_lock_names_are_refused() {
    let (served, _, _) = start_server_with_four_groups().await;
    let (mut ann, session) = open_session(&served, 7, 10_000).await;
    ann.send_parts(&["LOCK.ACQUIRE", &session, "\0quorate:branch:x"]).await;
    assert_eq!(ann.next_reply().await, "ERR lock names that begin with \\0quorate:branch: are reserved");
}

/// A store that calls a function once, just before a subsession is registered.
struct HookedStore<F> {
    store: Arc<MemoryStore>,
    before: Mutex<Option<F>>,
}

impl<F: Future<Output = ()> + Send + 'static> Store for HookedStore<F> {
    fn placement(&self) -> &Placement {
        self.store.placement()
    }

    async fn lock_command(
        &self,
        group: GroupId,
        command: LockCommand,
    ) -> Result<lock_service::Reply, Unavailable> {
        if matches!(&command, LockCommand::Acquire { .. }) {
            let before = self.before.lock().expect("no test panicked here").take();
            if let Some(before) = before {
                before.await;
            }
        }
        self.store.lock_command(group, command).await
    }

    async fn acquire(
        &self,
        group: GroupId,
        command: LockCommand,
    ) -> Result<lock_service::Reply, Unavailable> {
        self.store.acquire(group, command).await
    }

    async fn lock_query(
        &self,
        group: GroupId,
        query: lock_service::Query,
    ) -> Result<lock_service::QueryReply, Unavailable> {
        self.store.lock_query(group, query).await
    }

    async fn read_locks<T: Send + 'static>(
        &self,
        group: GroupId,
        read: impl FnOnce(&LockTable, Timestamp) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        self.store.read_locks(group, read).await
    }

    fn lock_waiters(&self, group: GroupId) -> Arc<Waiters> {
        self.store.lock_waiters(group)
    }

    async fn saga_command(
        &self,
        group: GroupId,
        command: Box<SagaCommand>,
    ) -> Result<impl Future<Output = Result<saga::Reply<Blob>, Unavailable>> + use<F>, Unavailable> {
        self.store.saga_command(group, command).await
    }

    async fn saga_query(
        &self,
        group: GroupId,
        query: saga::Query<Blob>,
    ) -> Result<SagaQueryReply, Unavailable> {
        self.store.saga_query(group, query).await
    }

    fn channels(&self) -> Arc<Channels> {
        self.store.channels()
    }

    fn ready_queues(&self) -> Arc<ReadyQueues> {
        self.store.ready_queues()
    }

    async fn command(
        &self,
        group: GroupId,
        command: Command,
    ) -> Result<impl Future<Output = Result<Reply, Unavailable>> + use<F>, Unavailable> {
        let reply = self.store.command(group, command).await?.await;
        Ok(std::future::ready(reply))
    }

    async fn transact(&self, parts: Vec<(GroupId, WriteSet)>) -> Result<TransactionOutcome, Unavailable> {
        self.store.transact(parts).await
    }

    async fn query(&self, group: GroupId, query: Query) -> Result<OperationReply, Unavailable> {
        self.store.query(group, query).await
    }

    async fn query_local(&self, group: GroupId, query: Query) -> Result<OperationReply, Unavailable> {
        self.store.query_local(group, query).await
    }

    async fn status(&self) -> Result<Vec<(GroupId, Status)>, Unavailable> {
        self.store.status().await
    }

    fn cluster(&self) -> quorate::cluster::Status {
        self.store.cluster()
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubt>, Unavailable> {
        self.store.in_doubt().await
    }

    async fn decide_heuristically(
        &self,
        group: GroupId,
        tx: TxId,
        commit: bool,
    ) -> Result<HeuristicOutcome, Unavailable> {
        self.store.decide_heuristically(group, tx, commit).await
    }
}

#[tokio::test]
async fn renewal_during_acquire_extends_the_new_lock() {
    assert_lease_covers_new_lock("LOCK.RENEW SESSION", "OK", 9).await;
    assert_lease_covers_new_lock("LOCK.OPEN 7 100000", "SESSION", 99).await;
}

/// Sends a request while a subsession is being opened, and checks that the lock lasts as long as it demands.
async fn assert_lease_covers_new_lock(request: &str, reply: &str, seconds: u64) {
    let store = Arc::new(MemoryStore::with_groups(GROUPS).with_frozen_clock());
    let two = serve(Arc::clone(&store), 100).await;
    let (mut bob, other) = open_session(&two, 8, 1_000_000).await;
    for name in name_in_each_group("x") {
        let (mut ann, session) = open_session(&two, 7, 10_000).await;
        let [request, reply] = [request, reply].map(|words| words.replace("SESSION", &session));
        let single = Arc::clone(&store);
        let mut renewing = TestClient::connect(&two).await;
        let before = async move {
            single.advance_clock(Duration::from_secs(6));
            renewing.assert_replies(&[(&request, &reply)]).await;
        };
        let hooked = Arc::new(HookedStore { store: Arc::clone(&store), before: Mutex::new(Some(before)) });
        let one = serve(Arc::clone(&hooked), 100).await;
        let token =
            TestClient::connect(&one).await.request(&format!("LOCK.ACQUIRE {session} {name} 0")).await;
        assert!(token.parse::<u64>().is_ok(), "{token}");
        // The primary group needs no subsession, so the request was not sent.
        let sent = hooked.before.lock().expect("no test panicked here").is_none();
        store.advance_clock(Duration::from_secs(if sent { seconds } else { 9 }));
        bob.assert_replies(&[(&format!("LOCK.ACQUIRE {other} {name} 0"), "nil")]).await;
        ann.assert_replies(&[(&format!("LOCK.CLOSE {session}"), "OK")]).await;
    }
}
