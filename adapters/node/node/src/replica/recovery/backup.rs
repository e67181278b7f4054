//! Takes the backup of a replica. Its head has the sessions, keys and locks, and its body the state of the
//! application.

#[cfg(feature = "backup")]
mod file;

use crate::backup::{Backup, BackupHeader, BlockStream};
use crate::error::Error;
use crate::replica::api::node_port::NodePort;
use crate::replica::apply::applier::Frozen;
use crate::replica::service::request::Request;

const THREAD_NAME: &str = "quorate-backup";

/// Takes a backup, which a new thread encodes as fast as an operator fetches its blocks.
pub(in crate::replica) async fn stream(port: &NodePort) -> Result<BlockStream, Error> {
    let (job, blocks) = take(port).await?.into_stream();
    (port.shared.spawn_thread)(THREAD_NAME, Box::new(job)).map_err(Error::setup_from)?;
    Ok(blocks)
}

/// Copies the state, with all commands that any node has answered before.
async fn take(port: &NodePort) -> Result<Backup, Error> {
    port.catch_up().await?;
    let Frozen { last, head, body } = port.ask(Request::Freeze).await?;

    let now = port.node.wall_time().as_unix();
    let header = BackupHeader::new(&port.shared.name, &port.node.status(), last, now);
    Ok(Backup::with_body(header.ok_or_else(|| port.unavailable())?, head, body))
}
