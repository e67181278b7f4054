//! Lets a caller wait until each watch has seen its put.

use tokio::sync::Semaphore;

use crate::Result;

/// The watches of one client. Each of them sees the puts of all callers.
pub const WATCHES: u32 = 100;

/// For each caller, the events of its key that the watches have seen.
pub struct Watchers(Vec<Semaphore>);

impl Watchers {
    pub const PREFIX: &str = "watched/";

    pub fn new(callers: usize) -> Self {
        Self(Vec::from_iter((0..callers).map(|_| Semaphore::new(0))))
    }

    pub fn key_of(caller: usize) -> String {
        format!("{}{caller}", Self::PREFIX)
    }

    pub fn on_event(&self, key: &str) -> Result {
        let caller: usize = key.trim_start_matches(Self::PREFIX).parse()?;
        self.0[caller].add_permits(1);
        Ok(())
    }

    /// Runs a watch as a task. If the watch fails, so does each caller, who would otherwise wait for ever.
    pub fn spawn(&'static self, watch: impl Future<Output = Result> + Send + 'static) {
        tokio::spawn(async {
            if let Err(error) = watch.await {
                eprintln!("a watch has failed: {error}");
            }
            for events in &self.0 {
                events.close();
            }
        });
    }

    pub async fn seen_by_all(&self, caller: usize) -> Result {
        self.0[caller].acquire_many(WATCHES).await.map_err(|_| "a watch has ended")?.forget();
        Ok(())
    }
}
