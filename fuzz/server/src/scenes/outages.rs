//! Requests whose time runs out, because their node is cut off or the disks hang.

use super::expiry::open;
use crate::stage::{Played, Scene};
use futures_util::future::try_join_all;
use std::time::Duration;

/// A write that has timed out does not take effect after the next request of its connection.
pub(super) async fn hanging_disks(scene: Scene) -> Played {
    let (client, millis) = (scene.connect(), 5_200 + scene.below(2_000));
    client.call("MSET $k 0 $l 0; GET $k; GET $l", "OK; 0; 0").await?;
    for node in scene.nodes() {
        scene.act(move |context| context.fill_disk(node, Duration::from_millis(millis)));
    }
    let write = scene.choose(&["INCR $k", "INCR $k", "APPEND $k 1", "MSET $k 1 $l 1"]);
    let outcome = client.call(write, "*|-CLUSTERDOWN|-TRYAGAIN").await?;
    let value = client.call("GET $k", if outcome.matches("-TRYAGAIN") { "0" } else { "*" }).await?;
    scene.sleep(3_000).await;
    scene.retry("GET $k", value.to_string()).await.map(drop)
}

/// A node without a majority answers no read, and sends its waiters away.
pub(super) async fn minority(scene: Scene) -> Played {
    if scene.nodes().len() < 2 {
        return Ok(());
    }
    let (holder, session, waiter) = (open(&scene).await?, open(&scene).await?, scene.connect());
    let (node, acquire) = (waiter.node, format!("LOCK.ACQUIRE {session} $l"));
    waiter.call(format!("SET $k 1; LOCK.ACQUIRE {holder} $l"), "OK; #").await?;
    waiter.send(scene.choose(&[&*acquire, "BLPOP $q 0", "XREAD BLOCK 0 STREAMS $s 0"]));
    waiter.expect_silence(scene.slack()).await?;
    scene.cut_off(Some(node));
    scene.sleep(scene.slack()).await;
    let reads = format!(
        "GET $k; MGET $k $m; WATCH $k; KEYS $k; GETRANGE $k 0 0; LOCK.LIST; LOCK.OBSERVE $l 0; SAGA.GET $s; \
         SAGA.LIST; SAGA.CLAIM $q W 9; LOCK.RENEW {holder}; ACL DELUSER $u; BLPOP $q 0.1"
    );
    let readers = reads.split(';').map(|read| {
        let client = scene.connect_to(node);
        client.send(read);
        client
    });
    let refusals = readers.chain([waiter]).map(async |client| {
        let reply = client.receive(16_000).await;
        let is_refused = reply.as_ref().is_some_and(|reply| reply.matches("-CLUSTERDOWN|-TRYAGAIN|closed"));
        scene.ensure(is_refused, "a minority refuses in time", format_args!("{reply:?}"))
    });
    try_join_all(Vec::from_iter(refusals)).await?;
    // A transaction begins before the node knows the users, so its commands do not run by themselves.
    scene.act(move |context| context.restart(node, Duration::from_millis(1)));
    scene.sleep(100).await;
    let client = scene.connect_to(node);
    let reply = client.call("MULTI", "OK|-CLUSTERDOWN").await?;
    scene.ensure(reply.matches("OK"), "nothing is refused without need", reply)?;
    scene.cut_off(None);
    client.call("DEL $k; DISCARD; GET $k", "QUEUED; OK; 1").await.map(drop)
}
