//! Nodes on threads and nodes on tokio form one cluster.

use std::net::TcpListener;

use quorate::NodeId;
use quorate_threads::MemoryDisk;

use super::adder::{Adder, Outcome, Request};
use super::managed::{self, Host, Store, wait_for_members};
use super::replicated::count;
use super::{CLUSTER, ONE, THREE, TWO, add_one, bind, node, settings, total};

const ALL: [NodeId; 3] = [ONE, TWO, THREE];

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn tokio_and_thread_nodes_form_one_cluster() {
    let [(first, first_address), (second, second_address), (third, third_address)] = [bind(), bind(), bind()];
    let addresses = [(ONE, first_address), (TWO, second_address), (THREE, third_address)];
    let runtime = tokio::runtime::Runtime::new().expect("the runtime starts");
    let on_tokio = |id: NodeId, listener: TcpListener| {
        let (addresses, settings) = (addresses.clone(), settings(id, &ALL));
        let starting = async {
            let builder = quorate_tokio::node::Node::<Adder>::builder(CLUSTER, id, settings);
            let builder = builder.peers(addresses).listener(listener);
            builder.start(quorate_tokio::MemoryDisk::default().open()).await
        };
        runtime.block_on(starting).expect("the node starts")
    };
    let (one, two) = (on_tokio(ONE, first), on_tokio(TWO, second));
    let start =
        || node(THREE, &ALL).peers(addresses.clone()).listener(third.try_clone().expect("a descriptor"));
    let disk = MemoryDisk::default();
    let three = start().start(disk.open()).expect("the node starts");
    let add_on_tokio = |node: &quorate_tokio::node::Node<Adder>| {
        runtime.block_on(node.handle().request(Request::Add(1))).expect("the node runs")
    };
    // The adder waits for all peers, so each outcome needs messages in both directions.
    for sum in 1..=20 {
        assert_eq!(add_one(three.handle()), sum);
        assert_eq!((add_on_tokio(&one), add_on_tokio(&two)), (Outcome::Added(sum), Outcome::Added(sum)));
    }
    three.kill();
    let three = start().start(disk.open()).expect("the node starts");
    assert_eq!((add_one(three.handle()), add_on_tokio(&one)), (21, Outcome::Added(21)));
    assert_eq!((total(three.handle(), ONE), total(three.handle(), TWO)), (21, 20));
    runtime.block_on(async {
        one.shutdown().await;
        two.shutdown().await;
    });
}

#[test]
fn tokio_and_thread_nodes_bootstrap_one_managed_cluster() {
    let [Host { listener, config }, second, third] = Host::listed();
    let runtime = tokio::runtime::Runtime::new().expect("the runtime starts");
    let starting = async {
        let builder = quorate_tokio::node::Node::<Store>::managed(config, managed::settings());
        builder.listener(listener).start(MemoryDisk::default().open()).await
    };
    let one = runtime.block_on(starting).expect("the node starts");
    let [two, three] = [second, third].map(|host| host.start(&MemoryDisk::default()));
    runtime.block_on(one.handle().operate(quorate::cluster::Operation::Init)).expect("no cluster exists");
    wait_for_members(two.handle(), &ALL);
    super::wait_until("the node serves", || two.handle().status().can_serve());
    assert_eq!(runtime.block_on(one.handle().joined()).expect("the node runs").1, ONE);
    // Each majority now has a node of both drivers.
    three.shutdown();
    assert!(count(two.handle()) > 0);
}
