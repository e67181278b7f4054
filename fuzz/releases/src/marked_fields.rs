//! A replica whose state, commands and replies have a field of version 2. A client writes to it in runs.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use quorate_tokio::redb::{Redb, RedbState, Table, Transaction};
use quorate_tokio::{Client, EntryMeta, Replica, Since, State, StateMachine};
use serde::{Deserialize, Serialize};

use crate::locks::{HeldLocks, SNAPSHOT_ENTRIES, log_after_snapshot};
use crate::replica::{builder, ready};
use crate::{Result, Site, TIMEOUT};

/// The commands that a client sends together.
const RUN: u64 = 8;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    tenant: String,
    #[serde(with = "Since::<2>")]
    attempts: u32,
}

/// Stores a job under a number. The reply is that job.
type Command = (u64, Job);

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct JobsInMemory(BTreeMap<u64, Job>);

impl State for JobsInMemory {
    const VERSION: u8 = 2;

    type Command = Command;
    type Reply = Job;

    fn apply(&mut self, _: EntryMeta, (number, job): &Command) -> Job {
        self.0.insert(*number, job.clone());
        job.clone()
    }
}

pub struct JobsInRedb;

const JOBS: Table<u64, Job> = Table::new("jobs");

impl RedbState for JobsInRedb {
    const VERSION: u8 = 2;

    type Command = Command;
    type Reply = Job;

    fn apply(write: &Transaction, _: EntryMeta, (number, job): &Command) -> Result<Job> {
        write.insert(JOBS, number, job)?;
        Ok(job.clone())
    }
}

/// Either form of the application.
pub trait Jobs: StateMachine<Command = Command, Reply = Job> {
    fn jobs(&self) -> Result<BTreeMap<u64, Job>>;
}

impl Jobs for JobsInMemory {
    fn jobs(&self) -> Result<BTreeMap<u64, Job>> {
        Ok(self.0.clone())
    }
}

impl Jobs for Redb<JobsInRedb> {
    fn jobs(&self) -> Result<BTreeMap<u64, Job>> {
        self.view().range(JOBS, ..).collect()
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Acknowledged {
    jobs: BTreeMap<u64, Job>,
    /// The numbers of the jobs whose commands have that number as their key.
    keys: Vec<u64>,
    locks: HeldLocks,
}

pub async fn write<S: Jobs>(site: &Site) -> Result {
    let mut acknowledged = Acknowledged::default();
    let builder = || builder::<S>(site).serve_clients();

    let node = ready(builder().max_version(1).init()?).await?;
    acknowledged.write_jobs::<S>(site, 0).await?;
    node.shutdown().await?;

    let node = ready(builder().snapshot_entries(SNAPSHOT_ENTRIES)).await?;
    node.finish_upgrade().await?;
    acknowledged.write_jobs::<S>(site, 1).await?;
    acknowledged.locks.end_first_run(&node).await?;
    node.shutdown().await?;

    let node = ready(builder()).await?;
    acknowledged.locks.begin_second_run(&node).await?;
    acknowledged.write_jobs::<S>(site, 2).await?;
    node.backup(site.backup(), None).await?;
    site.pack(&acknowledged)
}

pub async fn check<S: Jobs>(site: &Site) -> Result {
    let entries = log_after_snapshot(&site.data(0))?;
    assert!(entries.iter().any(|entry| entry.commands.len() > 1), "{entries:?}");

    let acknowledged: Acknowledged = site.acknowledged()?;
    acknowledged.clone().check(ready(builder::<S>(site)).await?).await?;
    site.lose_disks(1)?;
    acknowledged.check(ready(builder::<S>(site).restore(site.backup(), None)?).await?).await
}

impl Acknowledged {
    /// Sends a run and a command with a key, from a new client.
    async fn write_jobs<S: Jobs>(&mut self, site: &Site, attempts: u32) -> Result {
        let client = Client::<S>::of(site.addresses(1)).timeout(TIMEOUT).connect().await?;
        let command = |number| (number, Job { tenant: format!("tenant {number}"), attempts });

        let first = self.jobs.len() as u64;
        let last = first + RUN;
        let mut replies = try_join_all((first..last).map(|number| client.command(command(number)))).await?;
        replies.push(client.command_with_key(last.to_string(), command(last)).await?);

        self.jobs.extend((first..).zip(replies));
        self.keys.push(last);
        Ok(())
    }

    async fn check<S: Jobs>(mut self, node: Replica<S>) -> Result {
        assert_eq!(node.read(S::jobs).await??, self.jobs);

        // Only a repetition has an index from before the start.
        let started_at = node.index().await?;
        for number in self.keys {
            let job = &self.jobs[&number];
            let (reply, index) = node.request((number, job.clone())).key(number.to_string()).await?;
            assert_eq!(reply, *job);
            assert!(index <= started_at, "the job {number} was stored again");
        }

        self.locks.check(&node).await?;
        Ok(node.shutdown().await?)
    }
}
