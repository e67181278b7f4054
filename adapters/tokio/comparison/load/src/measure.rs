//! The load: callers that each run one operation after the other, and record their latencies.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use serde::Serialize;

use crate::table::KEYS;
use crate::{Put, Result};

/// The loads that this process has begun.
static LOADS: AtomicU32 = AtomicU32::new(0);

pub struct Load {
    pub operation: String,
    callers: usize,
    value: Bytes,
    duration: Duration,
    number: u32,
}

/// The input of one operation.
pub struct Call {
    pub caller: usize,
    /// Bytes that do not compress well.
    pub value: Bytes,
    load: u32,
    /// The operations that this caller has completed in this load.
    number: usize,
}

#[derive(Serialize)]
pub struct Figures {
    count: usize,
    rate: f64,
    p50_ms: f64,
    p99_ms: f64,
}

impl Load {
    pub(crate) fn parse(line: &str, callers: usize) -> Result<Self> {
        let [operation, bytes, seconds] = Vec::from_iter(line.split(' '))[..] else {
            return Err(format!("unknown request: {line}").into());
        };

        let noise = (0..bytes.parse()?).map(|at: u32| (at.wrapping_mul(2_654_435_761) >> 13) as u8);
        Ok(Self {
            operation: operation.into(),
            callers,
            value: noise.collect(),
            duration: Duration::try_from_secs_f64(seconds.parse()?)?,
            number: LOADS.fetch_add(1, Ordering::Relaxed),
        })
    }

    /// Runs each caller as a task.
    pub async fn run<F: Future<Output = Result> + Send + 'static>(
        &self,
        operation: impl Fn(Call) -> F + Copy + Send + 'static,
    ) -> Result<Figures> {
        let start = Instant::now();
        let tasks = (0..self.callers).map(|caller| tokio::spawn(self.caller(caller, start, operation)));
        Figures::new(try_join_all(tasks).await?, start)
    }

    /// Runs each caller as a thread.
    pub fn run_on_threads(&self, operation: impl Fn(Call) -> Result + Copy + Send) -> Result<Figures> {
        let start = Instant::now();
        let ended = std::thread::scope(|scope| {
            let threads = Vec::from_iter((0..self.callers).map(|caller| {
                let calls = self.caller(caller, start, move |call| std::future::ready(operation(call)));
                scope.spawn(|| calls.now_or_never().expect("a blocking caller is never pending"))
            }));
            Vec::from_iter(threads.into_iter().map(|thread| thread.join().expect("no caller panics")))
        });
        Figures::new(ended, start)
    }

    pub fn unknown(&self) -> Result<Figures> {
        Err(format!("this program has no operation '{}'", self.operation).into())
    }

    /// Returns the latencies of one caller, who completes at least one operation.
    fn caller<F: Future<Output = Result>, O: Fn(Call) -> F>(
        &self,
        caller: usize,
        start: Instant,
        operation: O,
    ) -> impl Future<Output = Result<Vec<Duration>>> + use<F, O> {
        let value = self.value.clone();
        let load = self.number;
        let end = start + self.duration;

        async move {
            let mut latencies = Vec::new();
            let mut last = Instant::now();
            while last < end || latencies.is_empty() {
                operation(Call { caller, value: value.clone(), load, number: latencies.len() }).await?;

                let now = Instant::now();
                latencies.push(now - last);
                last = now;
            }
            Ok(latencies)
        }
    }
}

impl Call {
    /// Each caller goes through all keys, and begins with its [own](Self::own_key).
    pub fn key(&self) -> u32 {
        ((self.caller + self.number) % KEYS) as u32
    }

    /// A key that has a value after any load of puts.
    pub fn own_key(&self) -> u32 {
        (self.caller % KEYS) as u32
    }

    pub fn put(self) -> Put {
        Put { key: self.key(), value: self.value }
    }

    /// A name that no other call of this process has.
    pub fn unique_name(&self) -> String {
        format!("{}:{}:{}", self.load, self.caller, self.number)
    }

    /// The name of this caller's lock, which is as long as the value.
    pub fn own_lock(&self) -> String {
        format!("{:0>1$}", self.caller, self.value.len())
    }

    /// The name of a lock for all callers, which is as long as the value.
    pub fn shared_lock(&self) -> String {
        "s".repeat(self.value.len().max(1))
    }
}

impl Figures {
    fn new(callers: Vec<Result<Vec<Duration>>>, start: Instant) -> Result<Self> {
        let seconds = start.elapsed().as_secs_f64();
        let mut latencies = callers.into_iter().collect::<Result<Vec<_>>>()?.concat();
        latencies.sort_unstable();

        let count = latencies.len();
        let [p50_ms, p99_ms] = [50, 99].map(|percent| latencies[count * percent / 100].as_secs_f64() * 1e3);
        Ok(Self { count, rate: count as f64 / seconds, p50_ms, p99_ms })
    }
}
