//! The machines and the shards for a load that three machines cannot serve.

use super::estimate::Estimate;
use crate::cli::arguments::PlanArgs;
use serde::Serialize;
use std::time::Duration;

const REPLICAS: u32 = quorate::placement::shards::REPLICAS as u32;
const MAX_MACHINES: u32 = 15;
/// Each machine then has six replicas, so the loads stay even while the machines double.
const SHARDS_PER_MACHINE: u32 = 2;
/// The processor time of a write in a shard, relative to one cluster, because batches are smaller. Measured
/// under heavy load: see `docs/library/guides/shards.md`.
const OVERHEAD: f64 = 2.3;

#[derive(Debug, Serialize)]
pub(super) struct Sharding {
    pub(super) machines: u32,
    /// 1 if the load needs no shards.
    pub(super) shards: u32,
    state_gib_per_machine: f64,
    /// The part of the load that the shards of one machine get.
    #[serde(skip)]
    pub(super) load: PlanArgs,
    /// The estimate for a machine that leads all its shards.
    #[serde(flatten)]
    pub(super) estimate: Estimate,
}

impl Sharding {
    /// The fewest machines that serve a load, or else the most that a cluster can have.
    pub(super) fn new(load: &PlanArgs, sync_time: Duration) -> Self {
        let on = |machines| Self::on(machines, load, sync_time);
        (REPLICAS..MAX_MACHINES).map(on).find(|plan| plan.estimate.met).unwrap_or_else(|| on(MAX_MACHINES))
    }

    fn on(machines: u32, whole: &PlanArgs, sync_time: Duration) -> Self {
        let part = f64::from(REPLICAS) / f64::from(machines);
        let (shards, overhead) =
            if machines == REPLICAS { (1, 1.0) } else { (SHARDS_PER_MACHINE * machines, OVERHEAD) };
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
        Self { machines, shards, state_gib_per_machine, load, estimate }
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
machines   {machines:<15}  each has {REPLICAS}/{machines} of the load and of the state
shards     {shards:<15}  {SHARDS_PER_MACHINE} a machine; a write costs {OVERHEAD} times as much
state      {state:<15}  on one machine, as are the rows below"
        )
    }
}
