//! Clients are sent to all nodes that can serve them, and to no other.

use crate::stage::{Played, Reply, Scenario};
use quorate::NodeId;
use std::time::Duration;

/// Time in which all nodes notice that one of them has fallen behind: two seconds, a look and a greeting.
const NOTICE_MILLIS: u64 = 3_000;

/// The disk of a node completes no write for a while. The node still answers its peers.
pub(super) async fn stuck_disk(scenario: Scenario) -> Played {
    let all = scenario.nodes();
    if !scenario.are_all_nodes_up() || all.len() < 3 {
        return Ok(());
    }
    scenario.sleep(scenario.slack()).await;
    scenario.require_service()?;
    check_routes(&scenario, &all).await?;

    let (stuck, millis) = (scenario.choose(&all), 2 * NOTICE_MILLIS + 4 * scenario.slack());
    let (others, ends_at) =
        (Vec::from_iter(all.iter().copied().filter(|node| *node != stuck)), scenario.now() + millis);
    scenario.act(move |context| context.fill_disk(stuck, Duration::from_millis(millis)));
    scenario.sleep(1).await;
    let writer = scenario.connect_to(scenario.choose(&others));
    writer.send("SET $key value");
    // The write may need an election.
    if !writer.receive(NOTICE_MILLIS).await.is_some_and(|reply| reply.matches("OK")) {
        return Ok(());
    }
    scenario.sleep(NOTICE_MILLIS + scenario.slack()).await;
    check_routes(&scenario, &others).await?;

    scenario.sleep(ends_at.saturating_sub(scenario.now()) + NOTICE_MILLIS + scenario.slack()).await;
    check_routes(&scenario, &all).await
}

/// A client that asks while the nodes come back is not left with the address of a single one.
pub(super) async fn restarts(scenario: Scenario) -> Played {
    scenario.require_service()?;
    if !scenario.are_all_nodes_up() || scenario.nodes().len() < 3 {
        return Ok(());
    }
    for node in scenario.nodes() {
        let delay = Duration::from_millis(1 + scenario.below(200));
        scenario.act(move |context| context.restart(node, delay));
    }
    scenario.sleep(250).await;
    let sent_at = scenario.now();
    let slots = scenario.connect().call("CLUSTER SLOTS", "*").await?;
    if slots.items().len() < 2 { scenario.ensure_elapsed(sent_at, 2_000, scenario.now()) } else { Ok(()) }
}

/// Checks that each node names exactly these nodes, in each way.
async fn check_routes(scenario: &Scenario, serving: &[NodeId]) -> Played {
    let named = |reply: Reply| {
        let text = reply.to_string();
        let has_port = |node: &NodeId| {
            text.split(|letter: char| !letter.is_ascii_digit())
                .any(|number| number.parse() == Ok(6378 + node.get()))
        };
        Vec::from_iter(scenario.nodes().into_iter().filter(has_port))
    };
    for node in scenario.nodes() {
        let (client, is_serving) = (scenario.connect_to(node), serving.contains(&node));
        let owners = named(
            client.call(scenario.choose(&["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES"]), "*").await?,
        );
        let master = named(client.call("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", "*").await?);
        let mut watched = named(client.call("SENTINEL REPLICAS mymaster", "*").await?);
        watched.extend(&master);
        watched.sort();
        let is_master =
            client.call("ROLE", "*").await?.items().first().is_some_and(|role| role.matches("master"));
        scenario.ensure(
            owners == serving
                && watched == serving
                && is_master == is_serving
                && (master == [node]) == is_serving,
            "clients are sent to the nodes that can serve them",
            format_args!("{serving:?} can, and {node} says otherwise"),
        )?;
    }
    Ok(())
}
