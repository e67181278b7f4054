//! A request with a key and a guard, and the reason for its refusal.

use std::fmt;

use quorate::EntryMeta;
use quorate::cluster::Level;
use quorate_tokio::redb::{Redb, RedbState, Result, Transaction};
use quorate_tokio::{ClientHandle, Error, ErrorKind, LockGuard, Refusal};
use serde::{Deserialize, Serialize};

use crate::clients::client;
use crate::nodes::{Hosts, List, leader, numbers, ready, within};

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

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SoldOut {
    item: String,
}

impl fmt::Display for SoldOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("sold out")
    }
}

/// Refuses each order of an item.
pub struct Shop;

impl RedbState for Shop {
    type Command = String;
    type Reply = ();

    fn apply(_: &Transaction, _: EntryMeta, item: &String) -> Result<()> {
        Err(Refusal::new(&SoldOut { item: item.clone() }).into())
    }
}

/// The item in the reason of a refused order, if the caller has got the value.
fn sold_out<T>(result: Result<T, Error>) -> Option<String> {
    let error = result.err().expect("it is refused");
    assert_eq!(error, Error::new(ErrorKind::Refused, "sold out"));
    assert_eq!(error.refusal::<String>(), None, "the same bytes are no other type");
    error.refusal().map(|(_, SoldOut { item })| item)
}

#[tokio::test]
async fn refusal_has_its_type_for_each_caller_and_after_a_restart() -> Result<()> {
    let hosts = Hosts::new();
    for _ in 0..2 {
        let nodes = hosts.three_with::<Redb<Shop>>(|node| node.serve_clients()).await;
        let client = client::<Redb<Shop>>(&hosts.addresses[..3]).await;
        let handles: [&ClientHandle<_>; 4] = [&client, &nodes[0], &nodes[1], &nodes[2]];

        for handle in handles {
            assert_eq!(sold_out(handle.command("x".repeat(5_000)).await), None, "it is too large");
            // The journal stores small and large replies in different ways.
            for item in ["tea".into(), "x".repeat(100)] {
                assert_eq!(sold_out(handle.command(item.clone()).await).as_ref(), Some(&item));
                assert_eq!(sold_out(handle.request(item.clone()).key(&item).await), Some(item));
            }
        }
        for node in nodes {
            node.shutdown().await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn reason_is_stored_from_level_1_on() -> Result<()> {
    let hosts = Hosts::new();
    let builder = || hosts.unlisted::<Redb<Shop>>(0).alone();
    let order = async |node: &ClientHandle<Redb<Shop>>, item: &str| {
        sold_out(node.request(item.into()).key(item).await).is_some()
    };

    let node = ready(builder().max_level(Level::FIRST)).await;
    assert_eq!([order(&node, "tea").await, order(&node, "tea").await], [true, false]);
    node.shutdown().await?;

    let node = ready(builder()).await;
    node.finish_upgrade().await?;
    assert!(!order(&node, "tea").await, "an old entry keeps its stored result");
    assert_eq!([order(&node, "milk").await, order(&node, "milk").await], [true, true]);
    Ok(())
}
