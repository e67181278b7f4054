//! Claims about the blocking replica. The tests of `quorate-tokio` cover what both share.

use std::net::TcpListener;
use std::time::Duration;

use pollster::block_on;
use quorate::{EntryMeta, State};
use quorate_threads::sagas::{Queue, Saga, Task};
use quorate_threads::tls::Authority;
use quorate_threads::{Change, Client, Locks, MemoryDisk, Replay, Replica, Sagas, redb};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Text(String);

impl State for Text {
    type Command = String;
    type Reply = usize;

    fn apply(&mut self, _: EntryMeta, more: &String) -> usize {
        self.0 += more;
        self.0.len()
    }
}

#[test]
fn blocking_nodes_and_one_on_tokio_share_a_cluster_with_tls() {
    let root = TempDir::new().expect("a directory");
    let issue = |name| {
        Authority::open(root.path().join(name), "text")
            .and_then(|one| one.issue_node("127.0.0.1"))
            .expect("a host")
    };
    let (ours, theirs) = (issue("ours"), issue("theirs"));
    let listeners = [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let addresses =
        listeners.each_ref().map(|listener| listener.local_addr().expect("an address").to_string());
    let listener = |at: usize| listeners[at].try_clone().expect("a socket");
    let node = |at: usize| {
        Replica::<Text>::at(&addresses[at], root.path().join(at.to_string()))
            .cluster(&addresses[..3])
            .listener(listener(at))
    };
    drop(node(0).init().expect("it is empty"));
    let [one, two] = [0, 1].map(|at| node(at).tls(&ours).timeout(TIMEOUT).start().expect("it starts"));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let three =
        quorate_tokio::Replica::<Text>::at(&addresses[2], root.path().join("2")).cluster(&addresses[..3]);
    let three =
        runtime.block_on(three.listener(listener(2)).tls(&ours).timeout(TIMEOUT).start()).expect("it starts");

    two.ready().and(runtime.block_on(three.ready())).expect("they join");

    let mut changes = two.changes();
    assert_eq!(one.command("x".repeat(500_000)), Ok(500_000));
    assert!(changes.any(|change| matches!(change, Change::Applied { reply: 500_000, .. })));
    one.shutdown().expect("it ran");
    assert_eq!(runtime.block_on(three.command("y".into())), Ok(500_001));
    assert_eq!(two.read(|text| text.0.len()), Ok(500_001));

    let stranger = node(3).tls(theirs).timeout(Duration::from_millis(200)).start().expect("it starts");
    assert!(
        (0..300).any(|_| stranger.health().is_err_and(|error| error.to_string().contains("not in ca.crt")))
    );
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn cluster_with_tls_survives_a_restart_and_is_restored_from_its_backup() {
    let root = TempDir::new().expect("a directory");
    let (file, key) = (root.path().join("backup"), Some(&[7; 32]));
    let authority = Authority::open(root.path().join("authority"), "text").expect("there is space");
    let certificates = authority.issue_node("127.0.0.1").expect("a host");
    let listeners = [(); 6].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let addresses = listeners.each_ref().map(|one| one.local_addr().expect("an address").to_string());
    let node = |at: usize| {
        Replica::<Text>::at(&addresses[at], root.path().join(at.to_string()))
            .listener(listeners[at].try_clone().expect("a socket"))
            .tls(&certificates)
            .timeout(TIMEOUT)
    };
    drop(node(0).init().expect("it is empty"));
    // The second backup replaces the first one.
    for (more, length) in [("a", 1), ("b", 2)] {
        let nodes = [0, 1, 2].map(|at| node(at).cluster(&addresses[..3]).start().expect("it starts"));
        nodes.iter().for_each(|node| node.ready().expect("it runs"));
        assert_eq!(nodes[0].command(more.into()), Ok(length));
        nodes[1].backup(&file, key).expect("there is space");
        nodes.into_iter().for_each(|node| node.shutdown().expect("it ran"));
    }

    let _first = node(3).restore(&file, key).expect("it is intact").start().expect("it starts");
    let joined = [4, 5].map(|at| node(at).cluster([&addresses[3]]).start().expect("it starts"));
    for node in &joined {
        node.ready().expect("it runs");
        assert_eq!(node.read(|text| text.0.clone()), Ok("ab".into()));
    }
}

#[test]
fn timeout_names_a_refused_connection() {
    let root = TempDir::new().expect("a directory");
    let node = Replica::<Text>::at("127.0.0.1:0", root.path()).cluster(["127.0.0.1:1"]);
    let node = node.timeout(Duration::from_millis(200)).start().expect("it starts");
    let mut errors = (0..300).map(|_| node.read(|_| ()).expect_err("it is alone").to_string());
    let error = errors.find(|error| error.contains("127.0.0.1:1: ")).expect("it names the peer");
    assert!(error.contains("refused") && error.contains("start a node there"), "{error}");
}

#[test]
fn timeout_names_a_missing_init() {
    let root = TempDir::new().expect("a directory");
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let addresses = listeners.each_ref().map(|one| one.local_addr().expect("an address").to_string());
    let [node, _other] = [0, 1].map(|at| {
        let builder = Replica::<Text>::at(&addresses[at], root.path().join(at.to_string()));
        let builder = builder.cluster(&addresses).listener(listeners[at].try_clone().expect("a socket"));
        builder.timeout(Duration::from_millis(200)).start().expect("it starts")
    });

    let mut errors = (0..300).map(|_| node.read(|_| ()).expect_err("it has no cluster").to_string());
    let error = errors.find(|error| error.contains("`quorate init")).expect("it names the command");
    assert!(error.contains("`Builder::init`"), "{error}");
}

#[test]
fn wrong_address_of_a_node_is_refused_with_advice() {
    let root = TempDir::new().expect("a directory");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = listener.local_addr().expect("an address").to_string();

    for (address, advice) in [
        (&*taken, "stop the process that has this port"),
        ("192.0.2.1:7501", "an address of this host"),
        ("no-such-host.invalid:7501", "an address of this host"),
    ] {
        let error =
            Replica::<Text>::at(address, root.path()).insecure().start().expect_err("it cannot listen");
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[test]
fn client_states_an_error_of_several_nodes_once() {
    let connect =
        || Client::<Text>::of(["127.0.0.1:1", "127.0.0.1:2"]).timeout(Duration::from_secs(1)).connect();
    let mut errors = (0..60).map(|_| connect().expect_err("no node runs").to_string());
    let error = errors.find(|error| error.contains(":1") && error.contains(":2")).expect("it tries both");
    assert_eq!(error.matches("start a node there").count(), 1, "{error}");
}

#[test]
fn client_with_a_wrong_address_gets_advice() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let silent_address = silent.local_addr().expect("an address").to_string();

    for (address, advice) in [
        ("127.0.0.1:1", "start a node there"),
        ("http://127.0.0.1:1", "write it as HOST:PORT"),
        ("no-such-host.invalid:7501", "correct the host name"),
        (&*silent_address, "check its address"),
    ] {
        let connect = || Client::<Text>::of([address]).timeout(Duration::from_millis(200)).connect();
        let has_advice = (0..100).any(|_| connect().is_err_and(|error| error.to_string().contains(advice)));
        assert!(has_advice, "{:?}", connect());
    }
}

#[test]
fn threads_take_a_lock_in_turn() {
    let root = TempDir::new().expect("a directory");
    let locks =
        Replica::<Locks>::at("127.0.0.1:0", root.path()).alone().timeout(TIMEOUT).start().expect("it starts");
    let tokens = std::sync::Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let guard = locks.lock("printer").expect("it runs");
                tokens.try_lock().expect("no other thread has the lock").push(guard.token());
                assert!(locks.try_lock("printer").expect("it runs").is_none());
            });
        }
    });
    assert!(tokens.into_inner().expect("no panic").is_sorted_by(|one, next| one < next));
}

#[test]
fn shutdown_releases_the_lock_of_a_dropped_guard() {
    let root = TempDir::new().expect("a directory");
    // Without the wait, the release and the shutdown race.
    for _ in 0..5 {
        let locks = Replica::<Locks>::at("127.0.0.1:0", root.path()).alone().timeout(TIMEOUT).start();
        let locks = locks.expect("it starts");
        drop(locks.try_lock("printer").expect("it runs").expect("the last run has released it"));
        locks.shutdown().expect("it ran");
    }
}

#[test]
fn job_that_ends_normally_frees_its_lock() {
    fn client(node: &Replica<Locks>) -> Client<Locks> {
        let address = node.node().address().expect("it listens").to_string();
        Client::of([address]).timeout(TIMEOUT).connect().expect("it serves")
    }
    let jobs: [fn(Replica<Locks>); 5] = [
        |node| {
            drop(node.lock("job").expect("it is free"));
            // Unlike the replica, its node does not wait for releases.
            node.node().shutdown();
        },
        |node| drop(client(&node).lock("job").expect("it is free")),
        |node| drop(block_on(node.handle().lock("job")).expect("it is free")),
        |node| drop(block_on(client(&node).handle().lock("job")).expect("it is free")),
        |node| {
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
            runtime.block_on(async { drop(node.lock("job").expect("it is free")) });
        },
    ];

    for (number, job) in jobs.into_iter().enumerate() {
        let root = TempDir::new().expect("a directory");
        let start = || {
            let builder = Replica::<Locks>::at("127.0.0.1:0", root.path()).alone().serve_clients();
            builder.timeout(TIMEOUT).start().expect("it starts")
        };

        // The node stops as in a crash when the job drops it.
        let replica = start();
        let node = replica.node().clone();
        job(replica);
        node.stopped();

        assert!(start().try_lock("job").expect("it runs").is_some(), "job {number}");
    }
}

#[test]
fn guard_that_is_dropped_on_the_thread_of_its_node_does_not_deadlock() {
    let root = TempDir::new().expect("a directory");
    let locks = Replica::<Locks>::at("127.0.0.1:0", root.path()).alone().timeout(TIMEOUT).start();
    let locks = locks.expect("it starts");
    let guard = locks.lock("job").expect("it is free");

    let node = locks.node().clone();
    let (sender, result) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(node.inspect(|_| drop(guard)).is_ok()));
    assert_eq!(result.recv_timeout(TIMEOUT), Ok(true));

    // This guard outlives its node.
    let _next = locks.lock("job").expect("it was released");
    locks.shutdown().expect("it ran");
}

#[test]
fn blocking_client_finds_its_node_by_name_and_repeats_a_command_by_its_key() {
    let root = TempDir::new().expect("a directory");
    let node =
        Replica::<Text>::at("127.0.0.1:0", root.path()).alone().serve_clients().timeout(TIMEOUT).start();
    let node = node.expect("it starts");
    let name = format!("localhost:{}", node.node().address().expect("it listens").port());
    for _ in 0..2 {
        let client = Client::<Text>::of([&name]).timeout(TIMEOUT).connect().expect("it serves");
        assert_eq!(client.command_with_key("first", "abc".into()), Ok(3));
        let guard = client.lock("report").expect("it is free");
        assert_eq!(client.command_under(&guard, String::new()), Ok(3));
        let (reply, index) = client.request("abc".into()).key("first").under(&guard).send().expect("it runs");
        assert_eq!(reply, 3);
        assert!(index < client.index().expect("it runs"), "it is the index of the first execution");
    }
}

#[test]
fn views_of_a_state_in_redb_block() -> redb::Result<()> {
    const LAST: redb::Table<(), u8> = redb::Table::new("last");
    struct Register;

    impl redb::RedbState for Register {
        type Command = u8;
        type Reply = quorate::CommandIndex;

        fn apply(write: &redb::Transaction, entry: EntryMeta, value: &u8) -> redb::Result<Self::Reply> {
            write.insert(LAST, &(), value).map(|()| entry.index)
        }
    }

    let root = TempDir::new()?;
    let node =
        Replica::<redb::Redb<Register>>::at("127.0.0.1:0", root.path()).alone().timeout(TIMEOUT).start()?;
    let first = node.view_at_least(node.command(1)?)?;
    node.command(2)?;
    assert_eq!((first.get(LAST, &())?, node.view()?.get(LAST, &())?), (Some(1), Some(2)));
    Ok(node.shutdown()?)
}

#[test]
fn node_is_replayed_and_its_backup_is_restored_to_a_storage() -> Result<(), quorate_threads::StateError> {
    let root = TempDir::new()?;
    let at = |name| Replica::<Text>::at("127.0.0.1:0", root.path().join(name)).timeout(TIMEOUT);
    let old = at("old").alone().start()?;
    old.command("milk".into())?;
    old.backup(root.path().join("backup"), None)?;
    old.shutdown()?;

    let mut replay = Replay::<Text>::open(root.path().join("old"))?;
    let mut replies = Vec::new();
    while let Some(step) = replay.next()? {
        replies.extend(step.reply);
    }
    assert_eq!((replies, &*replay.state().0), (vec![Ok(4)], "milk"));

    let new =
        at("new").storage(MemoryDisk::default().open()).restore(root.path().join("backup"), None)?.start()?;
    assert_eq!(new.command("y".into()), Ok(5));
    Ok(new.shutdown()?)
}

#[test]
fn saga_worker_keeps_its_lease_while_its_handler_blocks() {
    const LEASE: Duration = Duration::from_secs(2);
    const SQUARES: Queue<u32, u32> = Queue::new("squares").lease(LEASE);
    let root = TempDir::new().expect("a directory");
    let sagas = Sagas::at("127.0.0.1:0", root.path()).alone().timeout(TIMEOUT).start().expect("it starts");
    // Without renewals, each answer would be stale, and the saga would time out.
    let square = |task: Task<u32>| async move {
        std::thread::sleep(LEASE * 3 / 2);
        Ok(task.payload.pow(2))
    };
    let node = sagas.clone();
    let worker = std::thread::spawn(move || node.work(SQUARES, square, |_, _| async { Ok(()) }));
    sagas.start("seven", Saga::default().step(SQUARES, 7).timeout(TIMEOUT)).expect("it starts");
    assert_eq!(sagas.ended("seven").and_then(|saga| saga.results(SQUARES)), Ok(vec![49]));
    sagas.shutdown().expect("it runs");
    assert_eq!(worker.join().expect("no panic"), Ok(()));
}
