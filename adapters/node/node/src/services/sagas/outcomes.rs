//! Makes the table keep only the outcomes of ended sagas, and sets their limit.
//!
//! A stored start keeps its result, also one that a table full of ended sagas has refused. So the table
//! changes only with a command of its own, which the first release cannot read.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::cluster::Level;
use quorate::saga::Command;

use super::Table;
use crate::error::{Error, ErrorKind};
use crate::replica::ReplicaHandle;
use crate::services::refused;

const DEFAULT_MAX_BYTES: u64 = 512 << 20;

/// Remembers that this node has seen its table keep outcomes.
#[derive(Clone, Debug, Default)]
pub(super) struct Activation(Arc<AtomicBool>);

impl Activation {
    /// Returns once the table keeps outcomes. The cluster has to be at level 1.
    pub(super) async fn ensure(&self, table: &ReplicaHandle<Table>) -> Result<(), Error> {
        if self.0.load(Ordering::Relaxed) {
            return Ok(());
        }

        if table.read_stale(Table::outcome_totals).await?.is_none() {
            // This copy may be behind a limit that an operator has set.
            table.command(Command::KeepOutcomes { max_bytes: DEFAULT_MAX_BYTES, overrides: false }).await?;
        }
        self.0.store(true, Ordering::Relaxed);
        Ok(())
    }
}

pub(super) async fn set_limit(table: ReplicaHandle<Table>, max_bytes: u64) -> Result<(), Error> {
    // A node that has just started knows the level only once it has caught up.
    table.index().await?;
    if table.level() == Level::FIRST {
        return Err(refused("ended sagas have no limit of their own at level 0: call `finish_upgrade`"));
    }
    table.command(Command::KeepOutcomes { max_bytes, overrides: true }).await.map(drop)
}

/// The error for a start that the table has refused. It names the limit that is reached now.
pub(super) async fn explain_full(table: &ReplicaHandle<Table>) -> Error {
    let message = match table.read_stale(Table::outcome_totals).await {
        Ok(Some(totals)) if totals.is_full() => format!(
            "the outcomes of ended sagas have reached their limit of {} bytes: raise it with \
             `limit_outcomes`, set a shorter `keep`, or return smaller results",
            totals.max_bytes
        ),
        Ok(Some(_)) | Err(_) => {
            "the saga table is full, with 16,384 steps of running sagas: add workers, or try again later"
                .into()
        }
        Ok(None) => "the saga table is full, and at level 0 ended sagas count too: call `finish_upgrade`, \
                     add workers, or set a shorter `keep`"
            .into(),
    };
    Error::new(ErrorKind::Overloaded, message)
}
