//! Nodes and clients on a transport of their program.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt};
use quorate_node::admin::{Answer, HELLO, WELCOME};
use quorate_tokio::tls::{Authority, Role};
use quorate_tokio::{Client, ErrorKind, Fleet, Registers, Replica, ReplicaBuilder, Shards, Tokio, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::bad_input::assert_says;
use crate::nodes::{Hosts, List, init_first, kill, numbers, ready, status_where, within};
use crate::operations::greet;

/// No resolver knows these names.
const NAMES: [&str; 3] = ["a.invalid:1", "b.invalid:1", "c.invalid:1"];
const TTL: Duration = Duration::from_secs(3);

/// Sends nothing until it is flushed, and a long flush has to wait for the reader.
type Pipe = BufStream<DuplexStream>;

/// A network in memory.
#[derive(Clone, Default)]
struct Pipes(Arc<Mutex<BTreeMap<String, mpsc::UnboundedSender<io::Result<Pipe>>>>>);

impl Pipes {
    fn listen(&self, name: &str) -> impl Stream<Item = io::Result<Pipe>> + use<> {
        let (sender, mut accepted) = mpsc::unbounded_channel();
        self.0.lock().expect("no panic").insert(name.into(), sender);
        stream::poll_fn(move |context| accepted.poll_recv(context))
    }

    async fn dial(self, name: String) -> io::Result<Pipe> {
        let (near, far) = tokio::io::duplex(1024);
        let listener = self.0.lock().expect("no panic").get(&name).cloned();
        let sent = listener.and_then(|listener| listener.send(Ok(BufStream::new(far))).ok());
        sent.map(|()| BufStream::new(near)).ok_or(io::ErrorKind::ConnectionRefused.into())
    }

    fn transport(&self, name: &str) -> Transport {
        let pipes = self.clone();
        Transport::new(self.listen(name), move |name| pipes.clone().dial(name))
    }

    fn outgoing(&self) -> Transport {
        let pipes = self.clone();
        Transport::outgoing(move |name| pipes.clone().dial(name))
    }

    fn trusted(&self, hosts: &Hosts, at: usize) -> ReplicaBuilder<List, Tokio> {
        listed(hosts, at).transport(self.transport(NAMES[at]).authenticates_peers())
    }
}

fn listed(hosts: &Hosts, at: usize) -> ReplicaBuilder<List, Tokio> {
    Replica::at(NAMES[at], hosts.directory(at)).cluster(NAMES).serve_clients().timeout(crate::nodes::TIMEOUT)
}

async fn three(settings: impl Fn(usize) -> ReplicaBuilder<List, Tokio>) -> Vec<Replica<List>> {
    let mut nodes = Vec::new();
    for at in 0..3 {
        nodes.push(init_first(at, settings(at)).start().await.expect("it starts"));
    }
    for node in &nodes {
        within(node.ready()).await.expect("it runs");
        let is_active =
            |member: &&quorate_tokio::replica::Member| member.state == quorate::cluster::NodeState::Active;
        status_where(node, |status| status.members.iter().filter(is_active).count() == 3).await;
    }
    nodes
}

/// TCP sockets that belong to `runtime`.
fn sockets(listener: &std::net::TcpListener, runtime: &Handle) -> Transport {
    let _runtime = runtime.enter();
    listener.set_nonblocking(true).expect("a socket");
    let listener = TcpListener::from_std(listener.try_clone().expect("a socket")).expect("a runtime");
    let runtime = runtime.clone();
    // An accepted socket belongs to the runtime whose task accepts it.
    let (sender, mut accepted) = mpsc::channel(1);
    runtime.spawn(async move { while sender.send(listener.accept().await.map(|it| it.0)).await.is_ok() {} });
    Transport::new(stream::poll_fn(move |context| accepted.poll_recv(context)), move |address| {
        let dialled = runtime.spawn(TcpStream::connect(address));
        async { dialled.await? }
    })
}

#[tokio::test(start_paused = true)]
async fn cluster_and_client_run_on_buffered_streams_with_unknown_names() {
    let (hosts, pipes) = (Hosts::new(), Pipes::default());
    let mut nodes = three(|at| pipes.trusted(&hosts, at)).await;
    let client =
        Client::<List>::of([NAMES[0]]).transport(pipes.outgoing()).connect().await.expect("it serves");
    client.command(0).await.expect("all run");

    // The client dials the members that it has learned of, and the node catches up through small buffers.
    kill(nodes.remove(0)).await;
    for result in futures_util::future::join_all((1..1000).map(|number| client.command(number))).await {
        result.expect("a majority runs");
    }
    assert_eq!(numbers(&ready(pipes.trusted(&hosts, 0)).await).await.len(), 1000);
}

#[tokio::test(start_paused = true)]
async fn flush_that_has_to_wait_continues_without_further_writes() {
    let (hosts, pipes) = (Hosts::new(), Pipes::default());
    let node = Replica::<List>::at(NAMES[0], hosts.directory(0)).alone().serve_clients();
    let _node = ready(node.transport(pipes.transport(NAMES[0]).authenticates_peers())).await;
    let client =
        Client::<List>::of([NAMES[0]]).transport(pipes.outgoing()).connect().await.expect("it serves");

    // These requests fit into the buffer, but not into the pipe. On the paused clock, only timers take time.
    let began = tokio::time::Instant::now();
    for result in futures_util::future::join_all((0..100).map(|_| client.index())).await {
        result.expect("the node runs");
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn tls_runs_within_the_streams_and_keeps_strangers_out() {
    let (hosts, pipes) = (Hosts::new(), Pipes::default());
    let authority = Authority::open(hosts.directory(9), "list").expect("it is new");
    let nodes = three(|at| {
        let certificates = authority.issue_node(NAMES[at].trim_end_matches(":1")).expect("a host");
        listed(&hosts, at).transport(pipes.transport(NAMES[at])).tls(certificates)
    })
    .await;

    let client = || Client::<List>::of(NAMES).transport(pipes.outgoing()).timeout(TTL);
    let known = client().tls(authority.issue_client("known").expect("a name")).connect().await;
    known.expect("it has a certificate").command(7).await.expect("all run");
    assert_eq!(numbers(&nodes[2]).await, [7]);
    client().connect().await.expect_err("it has no certificate");
}

#[tokio::test(start_paused = true)]
async fn other_services_run_on_a_transport() {
    let (hosts, pipes) = (Hosts::new(), Pipes::default());
    let transport = |at: usize| pipes.transport(NAMES[at]).authenticates_peers();
    let start = |at: usize| {
        Registers::<u8>::at(NAMES[at], hosts.directory(at))
            .cluster([NAMES[0], NAMES[1]])
            .transport(transport(at))
            .start()
    };
    let registers = [start(0).await.expect("it starts"), start(1).await.expect("it starts")];
    assert_eq!(registers[0].get(1).await.expect("both run"), 0);
    drop(registers);

    let start = |at: usize| {
        Fleet::at(NAMES[at], hosts.directory(at + 2)).cluster([NAMES[0]]).transport(transport(at)).start()
    };
    let fleet = [start(0).await.expect("it starts"), start(1).await.expect("it starts")];
    within(fleet[1].joined()).await.expect("it runs");
    assert!(fleet[1].members().iter().any(|member| member.address == NAMES[0]));
}

#[tokio::test]
async fn unusable_settings_are_refused_before_any_change() {
    let (hosts, pipes) = (Hosts::new(), Pipes::default());
    let (address, data) = (&hosts.addresses[0], hosts.directory(0));
    let node = |transport| Replica::<List>::at(address, &data).alone().transport(transport);
    let trusted = || pipes.transport(address).authenticates_peers();

    let cases: [(&dyn Fn() -> _, _); 5] = [
        (&|| node(pipes.transport(address)), "`.authenticates_peers()`"),
        (&|| node(pipes.transport(address)).insecure(), "`.authenticates_peers()`"),
        (&|| node(pipes.outgoing().authenticates_peers()), "use `Transport::new`"),
        (&|| node(trusted()).listen(address), "no port of its own"),
        (&|| hosts.unlisted(0).alone().transport(trusted()), "no port of its own"),
    ];
    for (builder, advice) in cases {
        assert_says(builder().start().await, ErrorKind::Setup, advice);
        assert_says(builder().init(), ErrorKind::Setup, advice);
    }

    let registers =
        Registers::<u8>::at(address, &data).cluster([address]).transport(pipes.transport(address));
    assert_says(registers.start().await, ErrorKind::Setup, "`.authenticates_peers()`");
    let shards = Shards::<List>::at(address, &data).count(1).transport(trusted());
    assert_says(shards.start().await, ErrorKind::Setup, "remove `transport`");
    assert!(!data.exists());
}

#[tokio::test]
async fn node_on_a_loopback_address_binds_nothing_and_serves_no_operator_without_tls() {
    let (hosts, pipes) = (Hosts::new(), Pipes::default());
    // The test has bound this port.
    let address = &hosts.addresses[0];
    let node = Replica::<List>::at(address, hosts.directory(0));
    let _node =
        ready(node.transport(pipes.transport(address).authenticates_peers()).init().expect("it is new"))
            .await;

    let mut pipe = pipes.dial(address.clone()).await.expect("it listens");
    pipe.write_all(HELLO).await.expect("it is open");
    pipe.flush().await.expect("it is open");
    let mut received = Vec::new();
    within(pipe.read_to_end(&mut received)).await.expect("the node closes it");
    let answer = Answer::take(&mut received.split_off(WELCOME.len())).expect("it is valid");
    assert_says(
        answer.expect("it is whole"),
        ErrorKind::Refused,
        "has a transport of its program and no TLS",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_certificate_of_an_operator_gives_access() -> quorate_tokio::redb::Result<()> {
    let hosts = Hosts::new();
    let authority = Authority::open(hosts.directory(9), "list")?;
    let of_node = authority.issue_node("127.0.0.1")?;
    let node = Replica::<List>::at(&hosts.addresses[0], hosts.directory(0)).alone().tls(&of_node);
    let _node =
        ready(node.transport(sockets(&hosts.listeners[0], &Handle::current()).authenticates_peers())).await;

    assert_says(greet(&hosts.addresses[0], &of_node)?, ErrorKind::Refused, "not an operator's");
    let of_operator = authority.issue("ann", Vec::new(), Role::Operator("ann".into()), 1)?;
    assert_eq!(greet(&hosts.addresses[0], &of_operator)?, Ok(Answer::acceptance()));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn dial_that_fails_panics_or_hangs_is_reported_and_repeated() {
    let (hosts, pipes) = (Hosts::new(), Pipes::default());
    let (fault, faults) = tokio::sync::watch::channel("");
    let network = pipes.clone();
    let transport = Transport::new(pipes.listen(NAMES[1]), move |name| {
        let (fault, network) = (*faults.borrow(), network.clone());
        async move {
            match fault {
                "no route" => Err(io::Error::other(fault)),
                "has panicked" => panic!("a defect"),
                "did not answer in time" => std::future::pending().await,
                _ => network.dial(name).await,
            }
        }
    });
    let node = listed(&hosts, 1).transport(transport.authenticates_peers()).start().await.expect("it starts");

    for cause in ["start a node there", "no route", "has panicked", "did not answer in time"] {
        fault.send_replace(cause);
        let has_cause = |(name, error): &(String, String)| name == NAMES[0] && error.contains(cause);
        status_where(&node, |status| status.connection_errors.iter().any(has_cause)).await;
    }

    fault.send_replace("");
    let _founder = ready(init_first(0, pipes.trusted(&hosts, 0))).await;
    within(node.ready()).await.expect("it runs");
    node.command(7).await.expect("a majority runs");
}

#[tokio::test(start_paused = true)]
async fn node_outlives_an_error_and_the_end_of_its_incoming_connections() {
    let (hosts, pipes) = (Hosts::new(), Pipes::default());
    // `unfold` panics if it is polled after its end.
    let end = stream::unfold((), async |()| None);
    let failure = stream::iter([Err(io::Error::other("no descriptor"))]);
    let incoming = failure.chain(pipes.listen(NAMES[0]).take(1)).chain(end);
    let transport = Transport::new(incoming, |name| Pipes::default().dial(name)).authenticates_peers();
    let _node =
        ready(Replica::<List>::at(NAMES[0], hosts.directory(0)).alone().serve_clients().transport(transport))
            .await;

    let client =
        Client::<List>::of([NAMES[0]]).transport(pipes.outgoing()).connect().await.expect("it serves");
    tokio::time::sleep(TTL).await;
    client.command(7).await.expect("its connection is open");
}

/// Blocks the only worker of three nodes for longer than a lease. Returns true if a lock has survived.
fn keeps_lock_while_blocked(transport: impl Fn(&Hosts, usize) -> Transport + Send + Sync + 'static) -> bool {
    let runtime = crate::blocked::runtime(1);
    crate::blocked::in_task(&runtime, async move {
        let hosts = Hosts::new();
        let nodes = three(|at| {
            let node = Replica::at(&hosts.addresses[at], hosts.directory(at)).cluster(&hosts.addresses[..3]);
            node.timeout(crate::nodes::TIMEOUT).transport(transport(&hosts, at).authenticates_peers())
        })
        .await;
        let guard = nodes[1].lock_with_ttl("report", TTL).await.expect("it is free");

        std::thread::sleep(TTL + TTL / 4);
        let is_kept = !guard.remaining().is_zero();
        within(nodes[1].index()).await.expect("the cluster recovers with its runtime");
        is_kept
    })
}

#[test]
fn streams_in_memory_keep_a_lock_while_the_runtime_is_blocked() {
    let pipes = Pipes::default();
    assert!(keeps_lock_while_blocked(move |hosts, at| pipes.transport(&hosts.addresses[at])));
}

#[test]
fn sockets_of_a_second_runtime_keep_a_lock_while_the_first_is_blocked() {
    let second = crate::blocked::runtime(1);
    let handle = second.handle().clone();
    assert!(keeps_lock_while_blocked(move |hosts, at| sockets(&hosts.listeners[at], &handle)));
}

#[test]
fn sockets_of_a_blocked_runtime_lose_a_lock_and_then_recover() {
    assert!(!keeps_lock_while_blocked(|hosts, at| sockets(&hosts.listeners[at], &Handle::current())));
}
