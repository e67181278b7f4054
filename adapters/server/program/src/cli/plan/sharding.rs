//! The machines and the shards for a load that three machines cannot serve.

use super::estimate::Estimate;
use crate::cli::arguments::PlanArgs;
use serde::Serialize;
use std::time::Duration;

const REPLICAS: u32 = quorate::placement::shards::REPLICAS as u32;
/// A cluster has up to 15 machines.
const MAX_SHARDS: u32 = 15 / REPLICAS;
/// The processor time of a write in a shard, relative to one cluster, because batches are smaller. Measured
/// with two shards under heavy load: see `docs/library/guides/shards.md`.
const OVERHEAD: f64 = 1.4;

#[derive(Debug, Serialize)]
pub(super) struct Sharding {
    pub(super) machines: u32,
    /// 1 if the load needs no shards.
    pub(super) shards: u32,
    state_gib_per_machine: f64,
    /// The part of the load that the shard of one machine gets.
    #[serde(skip)]
    pub(super) load: PlanArgs,
    /// The estimate for a machine that leads its shard.
    #[serde(flatten)]
    pub(super) estimate: Estimate,
}

impl Sharding {
    /// The fewest machines that serve a load, or else the most that a cluster can have. Each shard gets three
    /// machines of its own, because further shards would only make the batches smaller.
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
        let state_gib_per_machine = f64::from(whole.state_gib) * part;

        let mut estimate = Estimate::new(&load, sync_time);
        if estimate.cores_per_node > whole.cores {
            estimate.problems.push(format!("use machines with {} cores", estimate.cores_per_node));
        }
        if state_gib_per_machine > f64::from(whole.machine_gib) {
            estimate.problems.push(format!("use machines that hold {} GiB", state_gib_per_machine.ceil()));
        }
        estimate.met = estimate.problems.is_empty();
        Self { machines: REPLICAS * shards, shards, state_gib_per_machine, load, estimate }
    }

    /// The first rows of the table.
    pub(super) fn explain(&self) -> String {
        let Self { machines, shards, .. } = self;
        if *shards == 1 {
            return "machines   3                do not shard: one `Replica` cluster is enough".into();
        }

        let state = format!("{:.1} GiB", self.state_gib_per_machine);
        format!(
            "\
machines   {machines:<15}  each has 1/{shards} of the load and of the state
shards     {shards:<15}  one for {REPLICAS} machines; a write costs {OVERHEAD} times as much
state      {state:<15}  on one machine, as are the rows below"
        )
    }
}
