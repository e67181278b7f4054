//! The model of a cluster under load.

use super::queueing::Queue;
use super::show::{grouped, time};
use crate::cli::arguments::PlanArgs;
use serde::Serialize;
use std::time::Duration;

/// Fraction of the time that cores may be busy. Above it, waiting times rise steeply.
const MAX_UTILIZATION: f64 = 0.8;
const MAX_CORES: u32 = 64;
/// The highest rate of writes per second that this project has measured. More cores raise the rate only up to
/// a point, because a node runs consensus on one core.
const MEASURED_WRITES: f64 = 62_000.0;
/// Common links in Mbit/s. Half of a link is left for headers, snapshots and bursts.
const LINKS: [u32; 5] = [100, 1_000, 10_000, 25_000, 100_000];

/// The hosts for a load, if it can be served. Times are in seconds.
#[derive(Debug, Serialize)]
pub(super) struct Estimate {
    pub(super) met: bool,
    /// Reasons why the load cannot be served in time, each with a remedy.
    pub(super) problems: Vec<String>,
    pub(super) nodes: u16,
    pub(super) cores_per_node: u32,
    pub(super) busy_cores: f64,
    /// Mean CPU time of a request.
    pub(super) service_time: f64,
    /// Fraction of the requests that wait for a core.
    pub(super) waiting_probability: f64,
    /// Rate at which a leader sends values, in Mbit/s.
    pub(super) sent_mbit: f64,
    /// `None` if no common link suffices.
    pub(super) link_mbit: Option<u32>,
    /// The longest sync time with which the latency target is met. Zero or negative if no disk could be fast
    /// enough.
    pub(super) longest_sync: f64,
    pub(super) mean_latency: f64,
    pub(super) requests_in_flight: f64,
    pub(super) p99: Latency,
    /// The scalability curve that was fitted to `--measured`, if that option is given.
    pub(super) measured: Option<Scaling>,
}

/// 99th percentile of the time that a write takes; of a read, if there are no writes.
#[derive(Debug, Serialize)]
pub(super) struct Latency {
    pub(super) processor: f64,
    pub(super) network: f64,
    pub(super) disk: f64,
    pub(super) total: f64,
}

/// Key figures of the scalability curve that was fitted to the user's measurements.
#[derive(Debug, Serialize)]
pub(super) struct Scaling {
    pub(super) peak_rate: f64,
    /// Number of clients at the peak rate. `None` if the rate only approaches `peak_rate` as clients are
    /// added.
    pub(super) peak_clients: Option<f64>,
    /// Number of clients that is needed to reach the planned rate. `None` if the rate cannot be reached.
    pub(super) clients: Option<f64>,
}

impl Estimate {
    /// Estimates the hardware for a load. Assumes that the leader serves all clients, which can happen after
    /// failures.
    pub(super) fn new(load: &PlanArgs, sync_time: Duration) -> Self {
        let PlanArgs { rate, writes, .. } = *load;
        let [target, network, sync, write_time, read_time] =
            [load.p99, load.round_trip, sync_time, load.write_time, load.read_time]
                .map(|time| time.as_secs_f64());
        let nodes = 2 * load.survive + 1;

        let network = if nodes > 1 { network } else { 0.0 };
        // The log syncs writes in batches. In the worst case, a write waits for the whole sync in progress,
        // and then for its own sync.
        let disk = if writes > 0.0 { 2.0 * sync } else { 0.0 };
        let service_time = writes * write_time + (1.0 - writes) * read_time;
        let busy_cores = rate * service_time;
        let queue = choose_queue(busy_cores, service_time, target - network - disk);
        let processor = queue.response_time(0.99);
        let p99 = Latency { processor, network, disk, total: processor + network + disk };
        // On average, a write waits for half of the sync in progress, and then for its own sync.
        let mean_latency = queue.mean_response_time() + network + writes * 1.5 * sync;

        // The leader sends a written value to each follower, and a value that is read to its client.
        let copies = writes * f64::from(nodes - 1) + (1.0 - writes);
        let sent_mbit = rate * copies * load.value_bytes as f64 * 8.0 / 1e6;
        let mut estimate = Self {
            met: false,
            problems: Vec::new(),
            nodes,
            cores_per_node: queue.servers(),
            busy_cores,
            service_time,
            waiting_probability: queue.waiting_probability(),
            sent_mbit,
            link_mbit: LINKS.into_iter().find(|link| sent_mbit <= f64::from(*link) / 2.0),
            longest_sync: (target - processor - network) / 2.0,
            mean_latency,
            requests_in_flight: rate * mean_latency,
            p99,
            measured: load.measured.map(|curve| {
                let (peak_rate, peak_clients) = curve.peak();
                Scaling { peak_rate, peak_clients, clients: curve.load_for(rate) }
            }),
        };

        estimate.problems = estimate.find_problems(load);
        estimate.met = estimate.problems.is_empty();
        estimate
    }

    /// Lists the reasons why the load cannot be served in time, each with a remedy.
    fn find_problems(&self, load: &PlanArgs) -> Vec<String> {
        let target = load.p99.as_secs_f64();
        let mut problems = Vec::new();

        if self.p99.total > target {
            problems.push(match self.longest_sync {
                sync if sync > 0.0 && load.writes > 0.0 => {
                    format!("use disks that sync within {}", time(sync))
                }
                _ => format!("move the nodes closer together, or allow {}", time(self.p99.total)),
            });
        }
        if self.cores_per_node > MAX_CORES {
            problems.push(format!("no node has {} cores: use several clusters", self.cores_per_node));
        }
        if self.link_mbit.is_none() {
            problems.push("no link is fast enough: use smaller values or several clusters".to_owned());
        }

        match &self.measured {
            Some(Scaling { peak_rate, clients: None, .. }) => {
                problems.push(format!(
                    "the measured peak is {}/s: use faster nodes or several clusters",
                    grouped(*peak_rate)
                ));
            }
            // Little's law: the time of a request is the number in progress divided by the rate.
            Some(Scaling { clients: Some(clients), .. }) if clients / load.rate > target => {
                problems.push(format!(
                    "the measured cluster takes {} at this rate: use faster nodes",
                    time(clients / load.rate)
                ))
            }
            None if load.rate * load.writes > MEASURED_WRITES => problems.push(format!(
                "above {} writes/s, measure your cluster, and use --measured",
                grouped(MEASURED_WRITES)
            )),
            Some(_) | None => {}
        }
        problems
    }
}

/// Chooses the number of cores, and returns the queueing model for it. Starts with the fewest cores that stay
/// within [`MAX_UTILIZATION`], and adds up to seven cores if that brings the 99th percentile within `target`.
fn choose_queue(busy_cores: f64, service_time: f64, target: f64) -> Queue {
    let fewest = (busy_cores / MAX_UTILIZATION).ceil().max(1.0) as u32;
    let queue =
        |cores| Queue::new(cores, busy_cores, service_time).expect("at most 80 % of the cores are busy");
    let enough = (fewest..fewest + 8).map(queue).find(|queue| queue.response_time(0.99) <= target);
    enough.unwrap_or_else(|| queue(fewest))
}
