//! The scenarios, for the runtime of the parent module.

use super::library::{Client, ClientHandle, Error, ErrorKind, Query, Replica, ReplicaBuilder};
use super::{events, wait};
use crate::states::{Account, Balance, Event, FirstRelease, InMemory, InRedb, KEY};
use std::fmt::Debug;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;

const NODES: usize = 3;
const NAME: &str = "account";
/// Long enough for a busy host.
const TIMEOUT: Duration = Duration::from_secs(60);

macro_rules! with_each_state {
    ($($scenario:ident),* $(,)?) => {$(
        mod $scenario {
            #[test]
            fn in_memory() {
                crate::run(super::$scenario::<super::InMemory>);
            }

            #[test]
            fn in_redb() {
                crate::run(super::$scenario::<super::InRedb>);
            }
        }
    )*};
}

with_each_state!(
    commands_are_seen_by_all_queries,
    lock_excludes_and_fences,
    watch_resumes_after_a_restart,
    upgrade_keeps_new_clients_and_stops_old_ones,
    client_continues_after_a_restore,
);

fn commands_are_seen_by_all_queries<S: Account>()
where
    Balance: Query<S, Reply = u64>,
{
    let cluster = Cluster::<S>::start(2);
    let mut balance = 0;
    for (writer, reader) in cluster.pairs() {
        balance += 300;
        let (reply, written_at) = wait(writer.command_with_index(3)).expect("a majority runs");
        let (seen, read_at) = wait(reader.query_with_index(Balance)).expect("a majority runs");
        assert_eq!([reply, seen], [balance; 2]);
        assert!(read_at >= written_at);

        balance += 100;
        let key = format!("deposit {balance}");
        assert_eq!(wait(writer.command_with_key(&key, 1)), Ok(balance));
        assert_eq!(wait(reader.command_with_key(&key, 1)), Ok(balance));
        assert_fails(wait(reader.command_with_key(&key, 2)), ErrorKind::Refused);
        assert_eq!(wait(writer.query(Balance)), Ok(balance));
    }
}

fn lock_excludes_and_fences<S: Account>()
where
    Balance: Query<S, Reply = u64>,
{
    let cluster = Cluster::<S>::start(2);
    for (holder, rival) in cluster.pairs() {
        let guard = wait(holder.lock("audit")).expect("it is free");
        assert!(wait(rival.try_lock("audit")).expect("a majority runs").is_none());
        let balance = wait(holder.command_under(&guard, 1)).expect("it has the lock");
        assert_eq!(wait(rival.query(Balance)), Ok(balance));

        let token = guard.token();
        wait(guard.release()).expect("it has the lock");
        let successor = wait(rival.lock("audit")).expect("it is free");
        assert!(successor.token() > token);
        wait(successor.release()).expect("it has the lock");
    }
}

fn watch_resumes_after_a_restart<S: Account>()
where
    Balance: Query<S, Reply = u64>,
{
    let mut cluster = Cluster::<S>::start(2);
    let start = wait(cluster.client.index()).expect("a majority runs");
    let mut of_client = events(cluster.client.watch::<u64>("account/", start));
    let mut of_node = events(cluster.local().watch::<u64>(KEY, start));

    let (balance, index) = wait(cluster.client.command_with_index(1)).expect("a majority runs");
    for event in [next(&mut of_client), next(&mut of_node)] {
        let event = event.expect("it is recent");
        assert_eq!((event.index, &*event.key, event.value), (index, KEY, balance));
    }

    // The watch of the client moves by itself. That of a node begins again at its last index.
    for at in 0..NODES {
        let index = wait(cluster.client.index()).expect("a majority runs");
        cluster.restart(at, 2);
        let mut of_node = events(cluster.local().watch::<u64>(KEY, index));
        let balance = wait(cluster.local().command(1));
        assert_eq!(next_value(&mut of_client), balance);
        assert_eq!(next_value(&mut of_node), balance);
    }
}

fn upgrade_keeps_new_clients_and_stops_old_ones<S: Account>()
where
    Balance: Query<S, Reply = u64>,
{
    let mut cluster = Cluster::<S>::start(1);
    let old_client = cluster.hosts.connect::<FirstRelease>();
    let start = wait(old_client.index()).expect("a majority runs");
    let mut old_watch = events(old_client.watch::<u64>(KEY, start));
    let guard = wait(cluster.client.lock("audit")).expect("it is free");

    // Version 1 stays active while both releases run.
    for (at, euros) in (0..NODES).zip(1..) {
        cluster.restart(at, 2);
        assert_eq!(wait(old_client.command(1)), Ok(euros));
        assert_eq!(next_value(&mut old_watch), Ok(euros));
        assert_eq!(wait(cluster.local().query(Balance)), Ok(euros));
    }

    wait(cluster.nodes[0].finish_upgrade()).expect("all nodes run release 2");
    assert_eq!(wait(cluster.client.command_under(&guard, 1)), Ok(400));
    assert_fails(wait(old_client.query(Balance)), ErrorKind::Outdated);
    assert_fails(wait(old_client.command(1)), ErrorKind::Outdated);
    assert_fails(next_value(&mut old_watch), ErrorKind::Outdated);
    for (reader, _) in cluster.pairs() {
        assert_eq!(wait(reader.query(Balance)), Ok(400));
    }
}

fn client_continues_after_a_restore<S: Account>()
where
    Balance: Query<S, Reply = u64>,
{
    let mut cluster = Cluster::<S>::start(2);
    let backup = cluster.hosts.root.path().join("backup");
    assert_eq!(wait(cluster.client.command(5)), Ok(500));
    wait(cluster.nodes[1].backup(&backup, None)).expect("there is space");

    // The backup lacks this command and this lock.
    let (_, lost_index) = wait(cluster.client.command_with_index(1)).expect("a majority runs");
    let old_guard = wait(cluster.client.lock("audit")).expect("it is free");
    let mut old_watch = events(cluster.client.watch::<u64>(KEY, lost_index));
    cluster.restore(backup);

    let balance = wait(cluster.client.query(Balance)).or_else(|error| {
        assert_eq!(error.kind(), ErrorKind::Restored, "{error}");
        wait(cluster.client.query(Balance))
    });
    assert_eq!(balance, Ok(500));
    assert_eq!(old_guard.remaining(), Duration::ZERO);
    assert!(wait(cluster.client.command_under(&old_guard, 1)).is_err());
    assert_fails(next_value(&mut old_watch), ErrorKind::TooOld);
    assert_fails(next_value(&mut events(cluster.local().watch::<u64>(KEY, lost_index))), ErrorKind::TooOld);

    for ((caller, watcher), balance) in cluster.pairs().into_iter().zip([600, 700]) {
        let index = wait(watcher.index()).expect("a majority runs");
        let mut watch = events(watcher.watch::<u64>(KEY, index));
        let guard = wait(caller.lock("audit")).expect("the old guard has ended");
        assert!(guard.token() > old_guard.token());
        assert_eq!(wait(caller.command_under(&guard, 1)), Ok(balance));
        assert_eq!(next_value(&mut watch), Ok(balance));
        wait(guard.release()).expect("it has the lock");
    }
}

fn next(watch: &mut impl Iterator<Item = Event>) -> Event {
    watch.next().expect("a watch never ends")
}

fn next_value(watch: &mut impl Iterator<Item = Event>) -> Result<u64, Error> {
    next(watch).map(|event| event.value)
}

#[track_caller]
fn assert_fails(result: Result<impl Debug, Error>, kind: ErrorKind) {
    assert!(result.as_ref().is_err_and(|error| error.kind() == kind), "{result:?} instead of {kind:?}");
}

/// Three nodes, and a client outside.
struct Cluster<S: Account> {
    client: Client<S>,
    nodes: Vec<Replica<S>>,
    hosts: Hosts,
}

impl<S: Account> Cluster<S>
where
    Balance: Query<S, Reply = u64>,
{
    fn start(release: u8) -> Self {
        let hosts = Hosts::new();
        let nodes = hosts.start_all(hosts.builder(0, release).init(), release);
        Self { client: hosts.connect(), nodes, hosts }
    }

    fn local(&self) -> &ClientHandle<S> {
        &self.nodes[0]
    }

    /// A node and the client, in both orders.
    fn pairs(&self) -> [(&ClientHandle<S>, &ClientHandle<S>); 2] {
        [(self.local(), &self.client), (&self.client, &self.nodes[NODES - 1])]
    }

    fn restart(&mut self, at: usize, release: u8) {
        wait(self.nodes.remove(at).shutdown()).expect("it runs");
        let node = start(self.hosts.builder(at, release).cluster(self.hosts.addresses()));
        self.nodes.insert(at, node);
    }

    /// Replaces all nodes by a new cluster at the same addresses. The client keeps running.
    fn restore(&mut self, backup: PathBuf) {
        for node in self.nodes.drain(..) {
            wait(node.shutdown()).expect("it runs");
        }
        self.hosts.generation += 1;
        self.nodes = self.hosts.start_all(self.hosts.builder(0, 2).restore(backup, None), 2);
    }
}

type Builder<S> = ReplicaBuilder<S, super::Runtime>;

fn start<S: Account>(builder: Builder<S>) -> Replica<S> {
    let node = wait(builder.start()).expect("it starts");
    wait(node.ready()).expect("it finds its cluster");
    node
}

/// The ports and the directories of the nodes.
struct Hosts {
    /// They stay bound during a restart, so that no other test gets their ports.
    listeners: [TcpListener; NODES],
    root: TempDir,
    /// Each restore uses new directories.
    generation: u32,
}

impl Hosts {
    fn new() -> Self {
        Self {
            listeners: std::array::from_fn(|_| TcpListener::bind("127.0.0.1:0").expect("a port is free")),
            root: tempfile::tempdir().expect("there is space"),
            generation: 0,
        }
    }

    fn address(&self, at: usize) -> String {
        self.listeners[at].local_addr().expect("it is bound").to_string()
    }

    fn addresses(&self) -> [String; NODES] {
        std::array::from_fn(|at| self.address(at))
    }

    fn builder<S: Account>(&self, at: usize, release: u8) -> Builder<S>
    where
        Balance: Query<S, Reply = u64>,
    {
        let directory = self.root.path().join(format!("{}-{at}", self.generation));
        Replica::<S>::at(self.address(at), directory)
            .listener(self.listeners[at].try_clone().expect("a descriptor is free"))
            .name(NAME)
            .max_version(release)
            .timeout(TIMEOUT)
            .serve_query::<Balance>()
    }

    /// Starts the first node of a new cluster, and lets the others join it.
    fn start_all<S: Account>(&self, first: Result<Builder<S>, Error>, release: u8) -> Vec<Replica<S>>
    where
        Balance: Query<S, Reply = u64>,
    {
        let mut nodes = vec![start(first.expect("its directory is empty"))];
        for at in 1..NODES {
            nodes.push(start(self.builder(at, release).cluster([self.address(0)])));
        }
        nodes
    }

    fn connect<S: Account>(&self) -> Client<S> {
        let client = Client::<S>::of(self.addresses()).name(NAME).timeout(TIMEOUT);
        wait(client.connect()).expect("the nodes serve clients")
    }
}
