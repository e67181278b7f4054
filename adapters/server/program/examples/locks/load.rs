//! Clients that each acquire and release one lock after the other.

use crate::Result;
use crate::server::{Cluster, Session};
use futures_util::future::try_join_all;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

/// A name of 37 bytes, which is as long as a UUID with a short prefix.
pub fn random_name() -> String {
    let [high, low] = [(); 2].map(|()| RandomState::new().hash_one(()));
    format!("lock:{high:016x}{low:016x}")
}

/// Clients, and what they have measured so far.
pub struct Load {
    lockers: Vec<Session>,
    cycles: u64,
    time: Duration,
    /// The longest time from one request to its reply.
    pub longest_wait: Duration,
}

impl Load {
    pub async fn new(count: usize, cluster: &Cluster) -> Result<Self> {
        let lockers = try_join_all((0..count).map(|number| cluster.locker(number))).await?;
        Ok(Self { lockers, cycles: 0, time: Duration::ZERO, longest_wait: Duration::ZERO })
    }

    pub async fn run(&mut self, time: Duration) -> Result {
        let started = Instant::now();
        self.run_while(|| started.elapsed() < time).await
    }

    pub async fn run_while(&mut self, continues: impl Fn() -> bool) -> Result {
        let started = Instant::now();
        let clients = self.lockers.iter_mut().map(|locker| cycle(locker, &continues));
        for (cycles, longest_wait) in try_join_all(clients).await? {
            self.cycles += cycles;
            self.longest_wait = self.longest_wait.max(longest_wait);
        }
        self.time += started.elapsed();
        Ok(())
    }

    /// Pairs of an acquisition and a release in a second, over all runs.
    pub fn rate(&self) -> f64 {
        self.cycles as f64 / self.time.as_secs_f64()
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0} a second, longest wait {} ms", self.rate(), self.longest_wait.as_millis())
    }
}

/// Returns the number of locks that the client has released, and its longest wait.
async fn cycle(locker: &mut Session, continues: impl Fn() -> bool) -> Result<(u64, Duration)> {
    let mut cycles = 0;
    let mut longest_wait = Duration::ZERO;
    while continues() {
        let name = random_name();
        let started = Instant::now();
        let grant = locker.acquire(&name).await?;
        let granted = Instant::now();
        locker.release(&name, grant).await?;

        cycles += 1;
        longest_wait = longest_wait.max(granted - started).max(granted.elapsed());
    }
    Ok((cycles, longest_wait))
}
