//! One node with sagas that are done, undone, timed out and unfinished, and a backup.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_tokio::replica::Builder;
use quorate_tokio::sagas::{self, Decision, Failure, Queue, Saga, SagaStatus};
use quorate_tokio::{Sagas, Tokio};
use serde::{Deserialize, Serialize};

use crate::locks::{HeldLocks, SNAPSHOT_ENTRIES, log_after_snapshot};
use crate::{DAY, Result, Site, TIMEOUT};

/// Each action returns its fencing token. The seat 0 does not exist.
const SEATS: Queue<u8, u64> = Queue::new("seats").lease(DAY);
/// The writer has no worker for this queue.
const CARS: Queue<u8, u64> = Queue::new("cars").lease(DAY);

#[derive(Default, Serialize, Deserialize)]
struct Acknowledged {
    sagas: BTreeMap<String, Progress>,
    locks: HeldLocks,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Progress {
    status: String,
    has_timed_out: bool,
    tokens: Vec<u64>,
    errors: Vec<Option<Vec<u8>>>,
}

pub async fn write(site: &Site) -> Result {
    let mut acknowledged = Acknowledged::default();

    let node = ready(builder(site).snapshot_entries(SNAPSHOT_ENTRIES).init()?).await?;
    acknowledged.write_sagas(&node, "snapshot").await?;
    acknowledged.locks.end_first_run(&node).await?;
    node.shutdown().await?;

    let node = ready(builder(site)).await?;
    acknowledged.locks.begin_second_run(&node).await?;
    acknowledged.write_sagas(&node, "log").await?;
    node.backup(site.backup(), None).await?;
    site.pack(&acknowledged)
}

pub async fn check(site: &Site) -> Result {
    log_after_snapshot(&site.data(0))?;
    let mut acknowledged: Acknowledged = site.acknowledged()?;
    for _ in 0..2 {
        acknowledged.check(ready(builder(site)).await?).await?;
    }

    site.lose_disks(1)?;
    let mut acknowledged: Acknowledged = site.acknowledged()?;
    let node = ready(builder(site).restore(site.backup(), None)?).await?;
    let unfinished = acknowledged.unfinished();
    assert_eq!(node.in_doubt().await?, unfinished);
    for name in &unfinished {
        assert!(node.resolve(name, Decision::Commit).await?);
    }
    acknowledged.check(node).await
}

impl Acknowledged {
    async fn write_sagas(&mut self, node: &Sagas, part: &str) -> Result {
        work(node, SEATS);

        let unfinished = format!("unfinished in the {part}");
        node.start(&unfinished, trip().step(CARS, 2)).await?;
        while progress(node, &unfinished).await?.tokens.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.sagas.insert(unfinished.clone(), progress(node, &unfinished).await?);

        let late = trip().step(CARS, 3).timeout(Duration::from_secs(1));
        for (end, saga) in
            [("done", trip().pivot(SEATS, 2)), ("undone", trip().step(SEATS, 0)), ("late", late)]
        {
            let name = format!("{end} in the {part}");
            node.start(&name, saga).await?;
            node.ended(&name).await?;
            self.sagas.insert(name.clone(), progress(node, &name).await?);
        }
        Ok(())
    }

    /// Checks the sagas and the locks, completes the unfinished sagas, and stops the node.
    async fn check(&mut self, node: Sagas) -> Result {
        // A repeated start changes nothing.
        node.start("done in the snapshot", trip().pivot(SEATS, 2)).await?;
        for (name, acknowledged) in &self.sagas {
            assert_eq!(progress(&node, name).await?, *acknowledged, "{name}");
        }
        self.locks.check(&node).await?;

        let highest_token = self.sagas.values().flat_map(|saga| &saga.tokens).copied().max();
        work(&node, CARS);
        for name in self.unfinished() {
            let ended = node.ended(&name).await?;
            assert_eq!(ended.status, SagaStatus::Done);
            assert!(ended.results(CARS)?.pop() > highest_token);
            self.sagas.insert(name.clone(), progress(&node, &name).await?);
        }
        Ok(node.shutdown().await?)
    }

    fn unfinished(&self) -> Vec<String> {
        let has_ended = |saga: &Progress| matches!(&*saga.status, "Done" | "Undone");
        self.sagas.iter().filter(|(_, saga)| !has_ended(saga)).map(|(name, _)| name.clone()).collect()
    }
}

/// The first step of each saga.
fn trip() -> Saga {
    Saga::default().keep(DAY).step(SEATS, 1)
}

fn work(node: &Sagas, queue: Queue<u8, u64>) {
    let action = async |task: sagas::Task<u8>| match task.payload {
        0 => Err(Failure::Final("there is no such seat".into())),
        _ => Ok(task.token),
    };
    tokio::spawn(node.work(queue, action, async |_, _| Ok(())));
}

async fn progress(node: &Sagas, name: &str) -> Result<Progress> {
    let saga = node.progress(name).await?.ok_or_else(|| format!("the saga '{name}' is missing"))?;
    Ok(Progress {
        status: format!("{:?}", saga.status),
        has_timed_out: saga.has_timed_out,
        tokens: [saga.results(SEATS)?, saga.results(CARS)?].concat(),
        errors: saga.steps.iter().map(|step| step.error.as_deref().map(Vec::from)).collect(),
    })
}

fn builder(site: &Site) -> Builder<sagas::Sagas<Tokio>> {
    Sagas::at(site.address(0), site.data(0)).timeout(TIMEOUT)
}

async fn ready(builder: Builder<sagas::Sagas<Tokio>>) -> Result<Sagas> {
    let node = builder.start().await?;
    node.ready().await?;
    Ok(node)
}
