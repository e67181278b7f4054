//! Three nodes of registers, with values and a held lock.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_tokio::Registers;
use serde::{Deserialize, Serialize};

use crate::{DAY, Result, Site, TIMEOUT};

const NODES: usize = 3;
const HELD: u16 = 1;
const FREE: u16 = 2;
/// Enough for more than one segment.
const UPDATES: usize = 80;

#[derive(Default, Serialize, Deserialize)]
struct Acknowledged {
    values: BTreeMap<u16, String>,
    highest_token: u64,
}

pub async fn write(site: &Site) -> Result {
    let nodes = start(site).await?;
    let mut acknowledged = Acknowledged::default();

    acknowledged.append(&nodes[0], 0, "first").await?;
    let _guard = nodes[0].lock(HELD, DAY).await?;
    for turn in 0..UPDATES {
        acknowledged.append(&nodes[turn % NODES], 3, "often").await?;
    }
    acknowledged.append(&nodes[2], 1_023, "last").await?;
    acknowledged.check_token(&nodes[2]).await?;
    site.pack(&acknowledged)
}

pub async fn check(site: &Site) -> Result {
    let mut acknowledged: Acknowledged = site.acknowledged()?;
    for _ in 0..2 {
        let nodes = start(site).await?;
        for (register, value) in &acknowledged.values {
            assert_eq!(nodes[1].get(*register).await?, *value);
        }
        assert!(nodes[1].lock_within(HELD, DAY, Duration::from_secs(1)).await?.is_none());

        acknowledged.check_token(&nodes[1]).await?;
        acknowledged.append(&nodes[0], 0, ", and later").await?;
        try_join_all(nodes.iter().map(|node| node.shutdown())).await?;
    }
    Ok(())
}

impl Acknowledged {
    async fn append(&mut self, node: &Registers<String>, register: u16, text: &'static str) -> Result {
        let value = node.update(register, move |value| Some(format!("{value}{text}"))).await?;
        self.values.insert(register, value.ok_or("the update had no effect")?);
        Ok(())
    }

    async fn check_token(&mut self, node: &Registers<String>) -> Result {
        let guard = node.lock(FREE, DAY).await?;
        assert!(guard.token() > self.highest_token, "{} after {}", guard.token(), self.highest_token);
        self.highest_token = guard.token();
        Ok(guard.release().await?)
    }
}

async fn start(site: &Site) -> Result<Vec<Registers<String>>> {
    let builder = |node| Registers::at(site.address(node), site.data(node)).cluster(site.addresses(NODES));
    Ok(try_join_all((0..NODES).map(|node| builder(node).timeout(TIMEOUT).start())).await?)
}
