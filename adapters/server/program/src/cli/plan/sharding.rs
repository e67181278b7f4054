//! The hosts and the shards for a load that three hosts cannot serve.

use super::estimate::Estimate;
use crate::cli::arguments::PlanArgs;
use bytesize::GIB;
use serde::Serialize;
use std::time::Duration;

const REPLICAS: u32 = quorate::placement::shards::REPLICAS as u32;
/// A cluster has up to 15 hosts.
const MAX_SHARDS: u32 = 15 / REPLICAS;
/// The processor time of a write in a shard, relative to one cluster, because batches are smaller. Measured
/// with two shards under heavy load: see `docs/library/guides/shards.md`.
const OVERHEAD: f64 = 1.4;

#[derive(Debug, Serialize)]
pub(super) struct Sharding {
    pub(super) hosts: u32,
    /// 1 if the load needs no shards.
    pub(super) shards: u32,
    state_gib_per_host: f64,
    /// The part of the load that the shard of one host gets.
    #[serde(skip)]
    pub(super) load: PlanArgs,
    /// The estimate for a host that leads its shard.
    #[serde(flatten)]
    pub(super) estimate: Estimate,
}

impl Sharding {
    /// The fewest hosts that serve a load, or else the most that a cluster can have. Each shard gets three
    /// hosts of its own, because further shards would only make the batches smaller.
    pub(super) fn new(load: &PlanArgs, sync_time: Duration) -> Self {
        let with = |shards| Self::with(shards, load, sync_time);
        (1..MAX_SHARDS).map(with).find(|plan| plan.estimate.met).unwrap_or_else(|| with(MAX_SHARDS))
    }

    fn with(shards: u32, whole: &PlanArgs, sync_time: Duration) -> Self {
        let part = 1.0 / f64::from(shards);
        let overhead = if shards == 1 { 1.0 } else { OVERHEAD };
        let load = PlanArgs {
            rate: whole.rate * part,
            write_time: whole.write_time.mul_f64(overhead),
            ..whole.clone()
        };
        let state_gib_per_host = whole.state_bytes as f64 / GIB as f64 * part;

        let mut estimate = Estimate::new(&load, sync_time);
        if estimate.cores_per_node > whole.cores {
            estimate.problems.push(format!("use hosts with {} cores", estimate.cores_per_node));
        }
        if state_gib_per_host > whole.host_bytes as f64 / GIB as f64 {
            estimate.problems.push(format!("use hosts that hold {} GiB", state_gib_per_host.ceil()));
        }
        estimate.met = estimate.problems.is_empty();
        Self { hosts: REPLICAS * shards, shards, state_gib_per_host, load, estimate }
    }

    /// The first rows of the table.
    pub(super) fn explain(&self) -> String {
        let Self { hosts, shards, .. } = self;
        if *shards == 1 {
            return "hosts      3                do not shard: one `Replica` cluster is enough".into();
        }

        let state = format!("{:.1} GiB", self.state_gib_per_host);
        format!(
            "\
hosts      {hosts:<15}  each has 1/{shards} of the load and of the state
shards     {shards:<15}  one for {REPLICAS} hosts; a write costs {OVERHEAD} times as much
state      {state:<15}  on one host, as are the rows below"
        )
    }
}
