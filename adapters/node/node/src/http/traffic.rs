//! The rate and the latency of requests in the last minutes, for the status page.

use crate::monitoring::Durations;
use crate::sync::lock;
use serde::Serialize;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(5);
/// Number of intervals that are kept, which covers five minutes.
const MAX_INTERVALS: usize = 60;

/// The requests of the last five minutes. It serializes as a list of intervals.
#[derive(Debug, Default, Serialize)]
pub(super) struct Traffic(Mutex<VecDeque<Interval>>);

impl Traffic {
    /// Appends a summary every few seconds, and drops the oldest ones. `requests` returns the cumulative
    /// histogram of each kind of request. Runs until the future is dropped.
    pub(super) async fn record(&self, requests: impl Fn() -> Vec<(&'static str, Durations)>) {
        loop {
            let before = requests();
            let begun_at = Instant::now();
            sleep(INTERVAL).await;

            let mut intervals = lock(&self.0);
            if intervals.len() == MAX_INTERVALS {
                intervals.pop_front();
            }
            intervals.push_back(Interval::between(&before, &requests(), begun_at.elapsed()));
        }
    }
}

/// A summary of the replies that this node sent during one interval.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Interval {
    seconds: f64,
    requests: u64,
    /// The mean time of reads, writes and transactions, in seconds. `None` if there were none.
    mean: Option<f64>,
    /// Upper bound, in seconds, of the histogram bucket with the 99th percentile of reads, writes and
    /// transactions. `None` if there were no such requests, or if the percentile is in the last bucket, which
    /// is unbounded.
    p99: Option<f64>,
}

impl Interval {
    /// Summarizes an interval from the cumulative histograms of each request kind at its start and at its
    /// end.
    fn between(before: &[(&str, Durations)], after: &[(&str, Durations)], length: Duration) -> Self {
        let mut requests = 0;
        let mut timed = Durations::default();
        for ((kind, before), (_, after)) in before.iter().zip(after) {
            let counts = std::array::from_fn(|bucket| after.counts[bucket] - before.counts[bucket]);
            requests += counts.iter().sum::<u64>();
            // Exclude waits for locks and local requests such as `PING` from the latency, because they do not
            // show how fast the cluster is.
            if !["wait", "local"].contains(kind) {
                timed += Durations { counts, sum: after.sum.saturating_sub(before.sum) };
            }
        }

        let count = timed.counts.iter().sum::<u64>();
        Self {
            seconds: length.as_secs_f64(),
            requests,
            mean: (count > 0).then(|| timed.sum.as_secs_f64() / count as f64),
            p99: p99_bucket(&timed.counts).and_then(Durations::limit).map(|limit| limit.as_secs_f64()),
        }
    }
}

/// The bucket of a histogram that contains the 99th percentile. `None` if the histogram is empty.
fn p99_bucket(counts: &[u64]) -> Option<usize> {
    let total: u64 = counts.iter().sum();
    let mut cumulative = 0;
    for (bucket, count) in counts.iter().enumerate() {
        cumulative += count;
        if cumulative > 0 && 100 * cumulative >= 99 * total {
            return Some(bucket);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitoring::Histogram;
    use std::collections::BTreeMap;

    #[test]
    fn latency_leaves_out_waits_pings_and_earlier_requests() {
        let kinds =
            BTreeMap::from(["read", "write", "wait", "local"].map(|kind| (kind, Histogram::default())));
        let read = || Vec::from_iter(kinds.iter().map(|(kind, times)| (*kind, times.read())));
        let interval = |replies: &[(u32, &str, u64)]| {
            let before = read();
            for &(count, kind, millis) in replies {
                for _ in 0..count {
                    kinds[kind].record(Duration::from_millis(millis));
                }
            }
            let Interval { requests, mean, p99, .. } = Interval::between(&before, &read(), INTERVAL);
            (requests, mean, p99)
        };
        assert_eq!(interval(&[(2, "write", 9000)]), (2, Some(9.0), None));
        assert_eq!(interval(&[(5, "wait", 1000), (5, "local", 0)]), (10, None, None));
        assert_eq!(
            interval(&[(98, "read", 1), (1, "write", 3), (1, "write", 899)]),
            (100, Some(0.01), Some(0.0032))
        );
    }
}
