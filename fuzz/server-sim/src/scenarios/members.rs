//! An operator changes the members while clients work.

use super::{expiry, waiters};
use crate::stage::{Played, Scenario};
use futures_util::future::try_join3;

/// A node is demoted and promoted, or removed. Leases and waits continue meanwhile.
pub(super) async fn change(scenario: Scenario) -> Played {
    if !scenario.are_all_nodes_up() || scenario.nodes().len() < 3 {
        return Ok(());
    }
    let (node, is_removed) = (scenario.choose(&scenario.nodes()), scenario.one_in(3));
    if is_removed {
        scenario.dismiss(node);
    }
    let changes = if is_removed {
        &[("REMOVE", "removed")][..]
    } else {
        &[("DEMOTE", "learner"), ("PROMOTE", "member")]
    };
    let operator = async {
        for (command, state) in changes {
            scenario.sleep(scenario.below(300)).await;
            let (client, row) = (scenario.connect(), format!("\"id\":{},\"state\":\"{state}\"", node.get()));
            client.call(format!("QUORATE.{command} {}", node.get()), "OK").await?;
            while !client.call("QUORATE.NODES", "*").await?.to_string().contains(&row) {
                scenario.sleep(300).await;
            }
        }
        Ok(())
    };
    try_join3(operator, expiry::lease(scenario.clone()), waiters::race(scenario.clone())).await.map(drop)
}
