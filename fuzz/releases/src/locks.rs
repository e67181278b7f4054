//! The locks beside the state of any replica. They also mark what its snapshot has, and what its log has.

use std::path::Path;
use std::time::Duration;

use quorate_node::backup::{LoggedEntry, Selection};
use quorate_node::replica::offline;
use quorate_tokio::{ClientHandle, StateMachine};
use serde::{Deserialize, Serialize};

use crate::{DAY, Result};

/// The setting `snapshot_entries` of a first run. A second run takes no snapshot.
pub const SNAPSHOT_ENTRIES: usize = 16;

const IN_SNAPSHOT: &str = "held in the snapshot";
const IN_LOG: &str = "held in the log";

/// The locks that are never released.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct HeldLocks {
    names: Vec<String>,
    highest_token: u64,
}

impl HeldLocks {
    /// Takes a lock, and adds entries until a snapshot has replaced all earlier ones.
    pub async fn end_first_run<S: StateMachine>(&mut self, client: &ClientHandle<S>) -> Result {
        self.hold(client, IN_SNAPSHOT).await?;
        // Without commands, a snapshot waits for some seconds, and an earlier one may still be waiting.
        for _ in 0..3 * SNAPSHOT_ENTRIES {
            self.check_token(client).await?;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Takes a lock, and uses the other modes.
    pub async fn begin_second_run<S: StateMachine>(&mut self, client: &ClientHandle<S>) -> Result {
        self.hold(client, IN_LOG).await?;
        client.lock_shared("shared").await?.release().await?;
        client.semaphore("semaphore", 2).await?.release().await?;
        self.check_token(client).await
    }

    /// Checks that the locks are still held, and that the next token is greater than all earlier ones.
    pub async fn check<S: StateMachine>(&mut self, client: &ClientHandle<S>) -> Result {
        for name in &self.names {
            assert!(client.try_lock(name).await?.is_none(), "the lock '{name}' is free");
        }
        self.check_token(client).await
    }

    async fn check_token<S: StateMachine>(&mut self, client: &ClientHandle<S>) -> Result {
        let guard = client.lock_with_ttl("free", DAY).await?;
        assert!(guard.token() > self.highest_token, "{guard:?} after {}", self.highest_token);
        self.highest_token = guard.token();
        Ok(guard.release().await?)
    }

    async fn hold<S: StateMachine>(&mut self, client: &ClientHandle<S>, name: &str) -> Result {
        std::mem::forget(client.lock_with_ttl(name, DAY).await?);
        self.names.push(name.into());
        Ok(())
    }
}

/// The entries after the snapshot of a replica that has stopped. Checks that the first run is in the
/// snapshot, and that the second run is not.
pub fn log_after_snapshot(directory: &Path) -> Result<Vec<LoggedEntry>> {
    let inspection = offline::inspect(directory, Selection::Last(u64::MAX))?;
    assert_eq!(inspection.damage, [""; 0]);
    let entries = inspection.log.ok_or("the log cannot be read")?.entries;

    let mut markers = entries.iter().filter(|entry| entry.content.contains("held in the"));
    assert!(markers.next().is_some_and(|first| first.content.contains(IN_LOG)), "{entries:?}");
    Ok(entries)
}
