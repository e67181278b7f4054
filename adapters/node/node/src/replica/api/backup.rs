//! Takes the backup of a replica. Its head has the sessions, keys and locks, and its body the state of the
//! application.

#[cfg(feature = "backup")]
mod file;

use super::node_port::NodePort;
use crate::backup::{Backup, BackupHeader, BlockStream};
use crate::error::Error;
use crate::replica::StateMachine;
use crate::replica::applier::worker::Frozen;
use crate::replica::recovery::offline::edit_body;
use crate::replica::requests::request::Request;
use crate::storage::Body;

const THREAD_NAME: &str = "quorate-backup";

/// Lets a new thread encode a backup, as fast as an operator fetches its blocks.
pub(in crate::replica) fn stream(port: &NodePort, backup: Backup) -> Result<BlockStream, Error> {
    let (job, blocks) = backup.into_stream();
    (port.shared.spawn_thread)(THREAD_NAME, Box::new(job)).map_err(Error::setup_from)?;
    Ok(blocks)
}

/// Copies the state, with all commands that any node has answered before, unless that is the
/// [last resort](crate::backup::is_last_resort).
pub(in crate::replica) async fn take(port: &NodePort) -> Result<Backup, Error> {
    let is_last_resort =
        crate::backup::is_last_resort(&port.node.status()) && port.reports().await?.has_all_commits();
    if !is_last_resort {
        port.catch_up().await?;
    }
    describe(port, port.ask(Request::Freeze).await?)
}

/// Takes a backup without a majority. It has `state` in place of the replica's own, which is in memory.
pub(crate) async fn take_with_state<S: StateMachine>(port: &NodePort, state: S) -> Result<Backup, Error> {
    let Frozen { last, head, body: write_own } = port.ask(Request::Freeze).await?;
    let body: Body = Box::new(move |to| {
        let mut own = Vec::new();
        write_own(&mut own)?;
        edit_body(&own, |own| *own = state)?(to)
    });
    describe(port, Frozen { last, head, body })
}

fn describe(port: &NodePort, Frozen { last, head, body }: Frozen) -> Result<Backup, Error> {
    let now = port.node.wall_time().as_unix();
    let header = BackupHeader::new(&port.shared.name, &port.node.status(), last, now);
    Ok(Backup::with_body(header.ok_or_else(|| port.unavailable())?, head, body))
}
