//! Durations, counted in buckets.

use std::array;
use std::ops::AddAssign;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use portable_atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::sync::lock;

/// Number of buckets of a [`Histogram`].
pub const BUCKETS: usize = 18;
/// Upper limit of the first bucket.
const FIRST_LIMIT_MICROS: u64 = 100;
/// Number of shards of a histogram. Threads that use different shards do not contend for a cache line.
const SHARDS: usize = 8;

/// Counts durations from any number of threads, without a lock.
#[derive(Debug, Default)]
pub struct Histogram {
    shards: [Shard; SHARDS],
}

/// The counters that some of the threads update. The alignment keeps two shards from sharing a cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Shard {
    counts: [AtomicU64; BUCKETS],
    sum_micros: AtomicU64,
}

/// The durations that a [`Histogram`] has counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Durations {
    /// Number of durations in each bucket.
    pub counts: [u64; BUCKETS],
    /// Sum of all durations.
    pub sum: Duration,
}

impl Durations {
    /// The inclusive upper limit of a bucket. It is 100 µs for the first bucket, and doubles with each
    /// further one. The last bucket has no limit.
    #[must_use]
    pub fn limit(bucket: usize) -> Option<Duration> {
        (bucket + 1 < BUCKETS).then(|| Duration::from_micros(FIRST_LIMIT_MICROS << bucket))
    }
}

impl AddAssign for Durations {
    fn add_assign(&mut self, other: Self) {
        self.counts = array::from_fn(|bucket| self.counts[bucket] + other.counts[bucket]);
        self.sum += other.sum;
    }
}

impl Histogram {
    /// Counts a duration.
    pub fn record(&self, duration: Duration) {
        self.record_many(duration, 1);
    }

    /// Counts a duration `count` times.
    pub(crate) fn record_many(&self, duration: Duration, count: u64) {
        // Threads are assigned to the shards round-robin, at their first call.
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static SHARD: usize = THREADS.fetch_add(1, Ordering::Relaxed) % SHARDS);

        // Bucket `n` holds durations up to `FIRST_LIMIT_MICROS * 2^n`, so `doublings` is a logarithm to base
        // 2, rounded up.
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let doublings = micros.div_ceil(FIRST_LIMIT_MICROS).next_power_of_two().trailing_zeros();
        let bucket = (doublings as usize).min(BUCKETS - 1);

        let shard = &self.shards[SHARD.with(|shard| *shard)];
        shard.counts[bucket].fetch_add(count, Ordering::Relaxed);
        shard.sum_micros.fetch_add(micros.saturating_mul(count), Ordering::Relaxed);
    }

    /// Returns all durations so far.
    #[must_use]
    pub fn read(&self) -> Durations {
        let mut total = Durations::default();
        for shard in &self.shards {
            total += Durations {
                counts: array::from_fn(|bucket| shard.counts[bucket].load(Ordering::Relaxed)),
                sum: Duration::from_micros(shard.sum_micros.load(Ordering::Relaxed)),
            };
        }
        total
    }
}

/// Measures an operation that one thread repeats.
#[derive(Debug, Default)]
pub struct OperationTimer {
    /// Durations of the finished operations.
    pub finished: Histogram,
    started_at: Mutex<Option<Instant>>,
}

impl OperationTimer {
    /// Runs the operation. Returns its result, and how long it took.
    pub(crate) fn time<T>(&self, operation: impl FnOnce() -> T) -> (T, Duration) {
        let started_at = Instant::now();
        *lock(&self.started_at) = Some(started_at);
        let result = operation();
        *lock(&self.started_at) = None;

        let duration = started_at.elapsed();
        self.finished.record(duration);
        (result, duration)
    }

    /// The time since the operation in progress began; zero if there is none.
    #[must_use]
    pub fn running_for(&self) -> Duration {
        let started_at = *lock(&self.started_at);
        started_at.map_or(Duration::ZERO, |started_at| started_at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_of_all_threads_are_counted_in_the_bucket_with_the_next_higher_limit() {
        let histogram = Histogram::default();
        std::thread::scope(|scope| {
            for micros in [0, 100, 101, 200, 201, 6_553_600, 6_553_601, u64::MAX / 2] {
                let histogram = &histogram;
                scope.spawn(move || histogram.record(Duration::from_micros(micros)));
            }
        });

        let Durations { counts, .. } = histogram.read();
        assert_eq!((&counts[..4], &counts[15..]), (&[2, 2, 1, 0][..], &[0, 1, 2][..]));
        assert_eq!(Durations::limit(16), Some(Duration::from_micros(6_553_600)));
        assert_eq!(Durations::limit(17), None);
    }

    #[test]
    fn operation_in_progress_is_visible() {
        let timer = OperationTimer::default();
        let (during, _) = timer.time(|| {
            std::thread::sleep(Duration::from_millis(2));
            timer.running_for()
        });
        assert!(during >= Duration::from_millis(2));
        assert_eq!((timer.running_for(), timer.finished.read().counts.iter().sum()), (Duration::ZERO, 1));
    }
}
