//! Requests whose time runs out, because their node is cut off or the disks hang.

use super::expiry::open;
use crate::stage::{Played, Scenario};
use futures_util::future::try_join_all;
use std::time::Duration;

/// A write that has timed out does not take effect after the next request of its connection.
pub(super) async fn hanging_disks(scenario: Scenario) -> Played {
    let (client, millis) = (scenario.connect(), 5_200 + scenario.below(2_000));
    client.call("MSET $k 0 $l 0; GET $k; GET $l", "OK; 0; 0").await?;
    for node in scenario.nodes() {
        scenario.act(move |context| context.fill_disk(node, Duration::from_millis(millis)));
    }
    let write = scenario.choose(&["INCR $k", "INCR $k", "APPEND $k 1", "MSET $k 1 $l 1"]);
    let outcome = client.call(write, "*|-CLUSTERDOWN|-TRYAGAIN").await?;
    let value = client.call("GET $k", if outcome.matches("-TRYAGAIN") { "0" } else { "*" }).await?;
    scenario.sleep(3_000).await;
    scenario.retry("GET $k", value.to_string()).await.map(drop)
}

/// A node without a majority answers no read, and sends its waiters away.
pub(super) async fn minority(scenario: Scenario) -> Played {
    if scenario.nodes().len() < 2 {
        return Ok(());
    }
    let (holder, session, waiter) = (open(&scenario).await?, open(&scenario).await?, scenario.connect());
    let (node, acquire) = (waiter.node, format!("LOCK.ACQUIRE {session} $l"));
    waiter.call(format!("SET $k 1; LOCK.ACQUIRE {holder} $l"), "OK; #").await?;
    waiter.send(scenario.choose(&[&*acquire, "BLPOP $q 0", "XREAD BLOCK 0 STREAMS $s 0"]));
    waiter.expect_silence(scenario.slack()).await?;
    scenario.cut_off(Some(node));
    scenario.sleep(scenario.slack()).await;
    let reads = format!(
        "GET $k; MGET $k $m; WATCH $k; KEYS $k; GETRANGE $k 0 0; LOCK.LIST; LOCK.OBSERVE $l 0; SAGA.GET $s; \
         SAGA.LIST; SAGA.CLAIM $q W 9; LOCK.RENEW {holder}; ACL DELUSER $u; BLPOP $q 0.1"
    );
    let readers = reads.split(';').map(|read| {
        let client = scenario.connect_to(node);
        client.send(read);
        client
    });
    let refusals = readers.chain([waiter]).map(async |client| {
        let reply = client.receive(16_000).await;
        let is_refused = reply.as_ref().is_some_and(|reply| reply.matches("-CLUSTERDOWN|-TRYAGAIN|closed"));
        scenario.ensure(is_refused, "a minority refuses in time", format_args!("{reply:?}"))
    });
    try_join_all(Vec::from_iter(refusals)).await?;
    // A transaction begins before the node knows the users, so its commands do not run by themselves.
    scenario.act(move |context| context.restart(node, Duration::from_millis(1)));
    scenario.sleep(100).await;
    let client = scenario.connect_to(node);
    let reply = client.call("MULTI", "OK|-CLUSTERDOWN").await?;
    scenario.ensure(reply.matches("OK"), "nothing is refused without need", reply)?;
    scenario.cut_off(None);
    client.call("DEL $k; DISCARD; GET $k", "QUEUED; OK; 1").await.map(drop)
}
