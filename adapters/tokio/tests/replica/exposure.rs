//! A node that other hosts could reach starts only with TLS, or if its program accepts the risk.

use std::net::TcpListener;

use quorate::cluster::Config;
use quorate::replicated::Settings;
use quorate::space::Heap;
use quorate::{ClusterId, NodeId, Replicated};
use quorate_tokio::node::{Node, StartError};
use quorate_tokio::tls::Authority;
use quorate_tokio::{
    ErrorKind, Fleet, MemoryDisk, Mutex, Quota, Registers, Replica, Sagas, Shards, SharedCounter,
};

use crate::bad_input::assert_says;
use crate::nodes::{Hosts, List, numbers, ready};

const ADVICE: &str = "add `.tls(..)`, or `.insecure()`";
/// No host has this address. A node with it listens on loopback, as behind a proxy.
const PUBLIC: &str = "192.0.2.1:7501";
const PRIVATE: &str = "127.0.0.1:7501";

#[tokio::test]
async fn replica_beyond_loopback_is_refused_before_any_change() {
    let hosts = Hosts::new();
    let at = |address: &str| Replica::<List>::at(address, hosts.directory(0)).alone();
    let builders: [&dyn Fn() -> _; 6] = [
        &|| at(PUBLIC),
        &|| at(PUBLIC).listen(PRIVATE),
        &|| at("0.0.0.0:0"),
        &|| at(PRIVATE).listen("[::]:0"),
        &|| at(PRIVATE).listen("[::ffff:0.0.0.0]:0"),
        &|| at(PRIVATE).listener(TcpListener::bind("0.0.0.0:0").expect("a port")),
    ];

    for builder in builders {
        assert_says(builder().start().await, ErrorKind::Setup, ADVICE);
        assert_says(builder().check(), ErrorKind::Setup, ADVICE);
        assert_says(builder().init(), ErrorKind::Setup, ADVICE);
        assert_says(builder().recover([hosts.directory(1)]), ErrorKind::Setup, ADVICE);
        assert!(!hosts.directory(0).exists());
    }
}

#[tokio::test]
async fn services_beyond_loopback_are_refused_before_any_change() {
    let hosts = Hosts::new();
    let data = hosts.directory(0);
    let shards = || Shards::<List>::at(PRIVATE, &data).listen("0.0.0.0:7501").count(2);

    let results = [
        Sagas::at(PUBLIC, &data).alone().start().await.map(drop),
        shards().cluster(&hosts.addresses).start().await.map(drop),
        shards().init().map(drop),
        Registers::<u8>::at(PUBLIC, &data).cluster([PUBLIC]).start().await.map(drop),
        Mutex::at(PUBLIC, &data).cluster([PUBLIC]).start().await.map(drop),
        Quota::at(PUBLIC, &data).cluster([PUBLIC]).start().await.map(drop),
        SharedCounter::at(PUBLIC, &data).cluster([PUBLIC]).start().await.map(drop),
        Fleet::at(PRIVATE, &data).listen("0.0.0.0:0").start().await.map(drop),
    ];
    for result in results {
        assert_says(result, ErrorKind::Setup, ADVICE);
    }
    assert!(!data.exists());
}

#[tokio::test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
async fn pages_under_the_name_of_the_host_leave_loopback_only_with_their_node() {
    let hosts = Hosts::new();
    for (at, is_public) in [(0, false), (1, true)] {
        let port =
            TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port").port();
        // The C library resolves this name to 127.0.1.1, as Debian does with the name of the host.
        let builder = hosts.unlisted::<List>(at).alone().http(format!("0x7f000101:{port}"));
        let _node = ready(if is_public { builder.insecure() } else { builder }).await;
        assert_eq!(std::net::TcpStream::connect(("127.0.0.1", port)).is_ok(), is_public);
    }
}

#[tokio::test]
async fn bare_node_beyond_loopback_has_to_be_insecure() {
    type Bare = Node<Replicated<List, Heap<1, 64>>>;
    let hosts = Hosts::new();
    let id = NodeId::new(1);
    let fixed = || Bare::builder(ClusterId::new(1), id, Settings::new(id, &[id]));
    let managed = || Bare::managed(Config::new(PUBLIC), Settings::new(id, &[]));

    for builder in [fixed().listen("0.0.0.0:0"), managed(), managed().listen(PRIVATE)] {
        let error = builder.start_in(hosts.directory(0), Default::default()).await.expect_err("it is open");
        assert!(matches!(error, StartError::Exposed { .. }), "{error}");
        assert!(!hosts.directory(0).exists());
    }
    let accepted = managed().listen("127.0.0.1:0").insecure().start(MemoryDisk::default().open());
    accepted.await.expect("it starts").kill().await;
}

#[tokio::test]
async fn tls_or_insecure_allows_an_address_beyond_loopback() {
    let hosts = Hosts::new();
    let authority = Authority::open(hosts.root.path().join("authority"), "list").expect("it is new");
    let files = authority.issue_node("192.0.2.1").expect("a host");
    let at = |at| Replica::<List>::at(PUBLIC, hosts.directory(at)).listen("127.0.0.1:0").alone();

    for builder in [at(0).tls(files), at(1).insecure()] {
        let node = ready(builder).await;
        node.command(7).await.expect("it serves");
        assert_eq!(numbers(&node).await, [7]);
    }

    let registers = Registers::<u8>::at(PUBLIC, hosts.directory(2)).cluster([PUBLIC]);
    drop(registers.listen("127.0.0.1:0").insecure().start().await.expect("it starts"));
}
