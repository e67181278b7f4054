//! Clients are sent to all nodes that can serve them, and to no other.

use crate::stage::{Played, Reply, Scene};
use quorate::NodeId;
use std::time::Duration;

/// Time in which all nodes notice that one of them has fallen behind: two seconds, a look and a greeting.
const NOTICE_MILLIS: u64 = 3_000;

/// The disk of a node completes no write for a while. The node goes on answering its peers.
pub(super) async fn stuck_disk(scene: Scene) -> Played {
    let all = scene.nodes();
    if !scene.are_all_nodes_up() || all.len() < 3 {
        return Ok(());
    }
    scene.sleep(scene.slack()).await;
    scene.require_service()?;
    check_routes(&scene, &all).await?;

    let (stuck, millis) = (scene.choose(&all), 2 * NOTICE_MILLIS + 4 * scene.slack());
    let (others, ends_at) =
        (Vec::from_iter(all.iter().copied().filter(|node| *node != stuck)), scene.now() + millis);
    scene.act(move |context| context.fill_disk(stuck, Duration::from_millis(millis)));
    scene.sleep(1).await;
    let writer = scene.connect_to(scene.choose(&others));
    writer.send("SET $key value");
    // The write may need an election.
    if !writer.receive(NOTICE_MILLIS).await.is_some_and(|reply| reply.matches("OK")) {
        return Ok(());
    }
    scene.sleep(NOTICE_MILLIS + scene.slack()).await;
    check_routes(&scene, &others).await?;

    scene.sleep(ends_at.saturating_sub(scene.now()) + NOTICE_MILLIS + scene.slack()).await;
    check_routes(&scene, &all).await
}

/// A client that asks while the nodes come back is not left with the address of a single one.
pub(super) async fn restarts(scene: Scene) -> Played {
    scene.require_service()?;
    if !scene.are_all_nodes_up() || scene.nodes().len() < 3 {
        return Ok(());
    }
    for node in scene.nodes() {
        let delay = Duration::from_millis(1 + scene.below(200));
        scene.act(move |context| context.restart(node, delay));
    }
    scene.sleep(250).await;
    let sent_at = scene.now();
    let slots = scene.connect().call("CLUSTER SLOTS", "*").await?;
    if slots.items().len() < 2 { scene.ensure_elapsed(sent_at, 2_000, scene.now()) } else { Ok(()) }
}

/// Checks that each node names exactly these nodes, in each way.
async fn check_routes(scene: &Scene, serving: &[NodeId]) -> Played {
    let named = |reply: Reply| {
        let text = reply.to_string();
        let has_port = |node: &NodeId| {
            text.split(|letter: char| !letter.is_ascii_digit())
                .any(|number| number.parse() == Ok(6378 + node.get()))
        };
        Vec::from_iter(scene.nodes().into_iter().filter(has_port))
    };
    for node in scene.nodes() {
        let (client, is_serving) = (scene.connect_to(node), serving.contains(&node));
        let owners = named(
            client.call(scene.choose(&["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES"]), "*").await?,
        );
        let master = named(client.call("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", "*").await?);
        let mut watched = named(client.call("SENTINEL REPLICAS mymaster", "*").await?);
        watched.extend(&master);
        watched.sort();
        let is_master =
            client.call("ROLE", "*").await?.items().first().is_some_and(|role| role.matches("master"));
        scene.ensure(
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
