//! A request with a key and a guard.

use quorate_tokio::{ClientHandle, ErrorKind, LockGuard};

use crate::clients::client;
use crate::nodes::{Hosts, List, leader, numbers, within};

#[tokio::test]
async fn request_has_a_key_a_guard_and_its_index() {
    let hosts = Hosts::new();
    let nodes = hosts.three_with::<List>(|node| node.serve_clients()).await;
    let follower = &nodes[(leader(&hosts, &nodes[0]).await + 1) % 3];
    let client = client::<List>(&hosts.addresses[..3]).await;
    let handles: [&ClientHandle<List>; 2] = [follower, &client];

    for (number, handle) in (0..).zip(handles) {
        let guard = handle.lock("report").await.expect("it is free");
        let key = format!("order-{number}");
        let (reply, index) = handle.request(number).key(&key).under(&guard).await.expect("it is held");
        assert_eq!(reply, index.get());

        for other in handles {
            assert_eq!(other.request(number).under(&guard).key(&key).await, Ok((reply, index)));
        }
    }
    assert_eq!(numbers(follower).await, [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn lost_lock_fails_a_new_key_and_no_repetition() {
    let hosts = Hosts::new();
    let nodes = hosts.three::<List>().await;
    let send = async |number: u32, guard: &LockGuard| {
        within(nodes[1].request(number).key(number.to_string()).under(guard).send()).await
    };
    let stale = nodes[0].lock("report").await.expect("it is free");
    let first = send(1, &stale).await.expect("it is held");

    for member in nodes[0].status().members {
        nodes[0].node().set_cut(member.id, true);
    }
    let next = within(nodes[1].lock("report")).await.expect("the lease expires");
    assert_eq!(send(1, &stale).await, Ok(first));
    let lost = send(2, &stale).await.expect_err("the lock has passed on");
    assert_eq!((lost.kind(), lost.may_have_taken_effect()), (ErrorKind::LockLost, false));

    send(2, &next).await.expect("the key is unused");
    assert_eq!(numbers(&nodes[1]).await, [1, 2]);
}
