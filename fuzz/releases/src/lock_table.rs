//! A replica whose full lock table has refused a request, and then got one free place.

use futures_util::future::join_all;
use quorate_tokio::{ErrorKind, LimitsChange, LockGuard, Locks, Replica};
use serde::{Deserialize, Serialize};

use crate::replica::{builder, ready};
use crate::{DAY, Result, Site};

/// The requests that are in flight together.
const ROUND: usize = 250;
/// So low a limit has no reserve for the locks of a node.
const MAX_LOCKS: u64 = 50;

#[derive(Serialize, Deserialize)]
struct Acknowledged {
    highest_token: u64,
}

pub async fn write(site: &Site) -> Result {
    let node = ready(builder::<Locks>(site).init()?).await?;
    node.set_limits(LimitsChange { locks: Some(MAX_LOCKS), ..LimitsChange::default() }).await?;

    let mut guards = Vec::new();
    let mut is_full = false;
    while !is_full {
        let names = (guards.len()..).take(ROUND).map(|number| number.to_string());
        for result in join_all(names.map(async |name| lock(&node, &name).await)).await {
            let guard = result?;
            is_full |= guard.is_none();
            guards.extend(guard);
        }
    }

    let highest_token = guards.iter().map(LockGuard::token).max().ok_or("no lock was granted")?;
    guards.pop().ok_or("no lock was granted")?.release().await?;
    site.pack(&Acknowledged { highest_token })
}

pub async fn check(site: &Site) -> Result {
    let Acknowledged { highest_token } = site.acknowledged()?;
    let node = ready(builder::<Locks>(site)).await?;

    // A replay that admitted a refused request would leave no free place. One that lost a lock would leave
    // two.
    let guard = lock(&node, "last place").await?.ok_or("the table has no free place")?;
    assert!(guard.token() > highest_token, "{guard:?} after {highest_token}");
    assert!(lock(&node, "one too many").await?.is_none());

    guard.release().await?;
    assert!(node.try_lock("0").await?.is_none());
    Ok(node.shutdown().await?)
}

/// Returns `None` if the table is full.
async fn lock(node: &Replica<Locks>, name: &str) -> Result<Option<LockGuard>> {
    match node.lock_with_ttl(name, DAY).await {
        Err(error) if error.kind() == ErrorKind::Overloaded => Ok(None),
        result => Ok(Some(result?)),
    }
}
