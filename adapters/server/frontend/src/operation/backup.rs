//! Copies the state for a backup.

use crate::node::machine::Machine;
use crate::node::{Node, Unavailable};
use quorate::cluster::Problem;
use quorate::{Position, Snapshot};
use quorate_node::backup::{Backup, BackupHeader, is_last_resort};

/// The name of the application in the backups of the server.
pub const APPLICATION: &str = "quorate lock server";

/// Copies the state, with everything that was acknowledged before the call, unless that is the
/// [last resort](is_last_resort).
pub(crate) async fn freeze(node: &Node) -> Result<Backup, Unavailable> {
    let has_all_commits = async || node.reports().await.is_ok_and(|report| report.has_all_commits());
    if !(is_last_resort(&node.cluster()) && has_all_commits().await) {
        node.catch_up().await?;
    }
    if node.cluster().problems.iter().any(Problem::distrusts_state) {
        return Err(Unavailable::NotMember);
    }

    let copy = |machine: &Machine| {
        let last = Position { term: machine.status().term, index: machine.applied() };
        Some((last, machine.snapshot().freeze()?))
    };
    let (last, snapshot) = node.inspect(copy).await?.ok_or(Unavailable::Busy)?;

    let header = BackupHeader::new(APPLICATION, &node.cluster(), last, node.timers.unix());
    Ok(Backup::new(header.ok_or(Unavailable::NotMember)?, snapshot))
}
