//! An operator changes the members while clients work.

use super::{expiry, waiters};
use crate::stage::{Played, Scene};
use futures_util::future::try_join3;

/// A node is demoted and promoted, or removed. Leases and waits go on meanwhile.
pub(super) async fn change(scene: Scene) -> Played {
    if !scene.are_all_nodes_up() || scene.nodes().len() < 3 {
        return Ok(());
    }
    let (node, is_removed) = (scene.choose(&scene.nodes()), scene.one_in(3));
    if is_removed {
        scene.dismiss(node);
    }
    let changes = if is_removed {
        &[("REMOVE", "removed")][..]
    } else {
        &[("DEMOTE", "learner"), ("PROMOTE", "member")]
    };
    let operator = async {
        for (command, state) in changes {
            scene.sleep(scene.below(300)).await;
            let (client, row) = (scene.connect(), format!("\"id\":{},\"state\":\"{state}\"", node.get()));
            client.call(format!("QUORATE.{command} {}", node.get()), "OK").await?;
            while !client.call("QUORATE.NODES", "*").await?.to_string().contains(&row) {
                scene.sleep(300).await;
            }
        }
        Ok(())
    };
    try_join3(operator, expiry::lease(scene.clone()), waiters::race(scene.clone())).await.map(drop)
}
