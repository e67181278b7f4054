//! The server's additions to the [`Verdict`] of a node: a read, and the space in the keyspace.

use super::Node;
use super::machine::Machine;
use quorate_kv::keyspace::limits::{COMMAND_BYTES, ITEM_BYTES, KEYS, OperationError, STATE_BYTES};
use quorate_node::admin::{Health, READ_TIMEOUT, Verdict};

impl Node {
    /// Judges this node, within [`READ_TIMEOUT`].
    pub(crate) async fn verdict(&self) -> Verdict {
        let read = async {
            self.catch_up().await?;
            self.inspect(is_keyspace_full).await
        };
        let is_full = self.timers.timeout(READ_TIMEOUT, read).await;

        let mut verdict = Verdict::of(&self.cluster());
        match is_full {
            Some(Ok(false)) => {}
            Some(Ok(true)) => verdict.add(Health::Degraded, OperationError::Full),
            Some(Err(_)) | None => verdict.fail("no majority confirmed a read within 1 s"),
        }
        verdict
    }
}

/// Returns true if the largest command may not fit. Writes fail before the last byte is used.
pub(crate) fn is_keyspace_full(machine: &Machine) -> bool {
    let largest_write_bytes = (COMMAND_BYTES + KEYS * ITEM_BYTES) as u64;
    machine.application().keyspace.stats().bytes + largest_write_bytes > STATE_BYTES
}
