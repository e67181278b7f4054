//! Backups of a replica, and new clusters from them.
//!
//! A backup has a header and two sections: the head of a snapshot (sessions, keys and locks), and its body
//! (the state of the application).

#[cfg(feature = "backup")]
mod file;

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::mpsc::{self, UnboundedReceiver};
use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use quorate::replicated::{DetachedState, WallClock};
use quorate::{ClusterId, Position};
use serde::{Deserialize, Serialize};

use super::{check_version, write_node};
use crate::backup::{self, BlockReader, BlockSink, write_state};
use crate::error::Error;
use crate::replica::StateError;
use crate::replica::api::node_port::NodePort;
use crate::replica::apply::applier::Frozen;
use crate::replica::log::{self, CommandLog};
use crate::replica::service::request::Request;

const FORMAT: u32 = 2;
/// The limit for the head of a backup. All sessions, keys and locks together take less.
pub(crate) const MAX_HEAD_BYTES: u64 = 64 << 20;
/// The most blocks that wait for an operator's connection.
const QUEUED_BLOCKS: usize = 64;

/// The first block of a replica's backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupHeader {
    format: u32,
    /// The [name](crate::start::Builder::name) of the application.
    pub application: String,
    /// The cluster that was copied.
    pub cluster: ClusterId,
    /// Unix time in seconds.
    pub created: u64,
    /// The last entry that the state includes.
    pub last: Position,
}

impl BackupHeader {
    /// Returns `None` if the block is not the header of a replica's backup, or has another format.
    #[must_use]
    pub fn decode(block: &[u8]) -> Option<Self> {
        serde_json::from_slice::<Self>(block)
            .ok()
            .filter(|header| header.format == FORMAT && header.created <= backup::LATEST_TIME)
    }
}

/// A copy of the state that has not been encoded yet.
struct Backup {
    header: BackupHeader,
    frozen: Frozen,
}

impl Backup {
    /// Copies the state, with all commands that any node has answered before.
    async fn take(port: &NodePort) -> Result<Self, Error> {
        port.catch_up().await?;
        let frozen = port.ask(Request::Freeze).await?;

        let (cluster, _) = port.node.member().ok_or_else(|| port.unavailable())?;
        let application = port.shared.name.clone();
        let created = port.node.wall_time().as_unix().as_secs();
        Ok(Self {
            header: BackupHeader { format: FORMAT, application, cluster, created, last: frozen.last },
            frozen,
        })
    }

    fn encode(self, sink: &mut BlockSink<'_>) -> io::Result<()> {
        sink(&serde_json::to_vec(&self.header)?)?;
        write_state(sink, |to| to.write_all(&self.frozen.head))?;
        write_state(sink, self.frozen.body)
    }
}

/// Starts to encode a backup on a new thread.
fn spawn_encoder<T: Send + 'static>(
    port: &NodePort,
    encode: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> BoxFuture<'static, io::Result<T>> {
    let (sender, result) = oneshot::channel();
    let spawned = (port.shared.spawn_thread)("quorate-backup", Box::new(move || drop(sender.send(encode()))));
    async move {
        spawned?;
        result.await.map_err(|_| io::Error::other("the application panicked"))?
    }
    .boxed()
}

/// A backup that a thread encodes as fast as an operator fetches it. Dropping the stream ends the thread.
pub(crate) struct BackupStream {
    blocks: UnboundedReceiver<Bytes>,
    /// One item for each queued block. The thread blocks while this channel is full.
    queued: Receiver<()>,
    result: BoxFuture<'static, io::Result<()>>,
}

impl BackupStream {
    pub(crate) async fn start(port: &NodePort) -> Result<Self, Error> {
        let backup = Backup::take(port).await?;
        let (block_sender, blocks) = mpsc::unbounded();
        let (queued_sender, queued) = sync_channel(QUEUED_BLOCKS);

        let result = spawn_encoder(port, move || {
            backup.encode(&mut |block| {
                queued_sender.send(()).map_err(io::Error::other)?;
                block_sender.unbounded_send(Bytes::copy_from_slice(block)).map_err(io::Error::other)
            })
        });
        Ok(Self { blocks, queued, result })
    }

    /// Returns the next block with the rest of the stream, or `None` once the backup is complete.
    pub(crate) async fn next_block(mut self) -> Result<Option<(Bytes, Self)>, Error> {
        if let Some(block) = self.blocks.next().await {
            let _ = self.queued.try_recv();
            return Ok(Some((block, self)));
        }

        self.result.await.map_err(|error| Error::setup(format!("the state cannot be encoded: {error}")))?;
        Ok(None)
    }
}

/// The node that a backup becomes.
pub(crate) struct Target<'t> {
    pub(crate) address: &'t str,
    pub(crate) directory: &'t Path,
    /// The Unix time.
    pub(crate) now: Duration,
    /// The latest version that the node's program knows.
    pub(crate) release: u8,
}

/// Creates the first node of a new cluster from the blocks after the header. `explain` words their errors.
pub(crate) fn restore(
    header: &BackupHeader,
    blocks: &mut BlockReader<impl Read>,
    target: &Target<'_>,
    explain: &dyn Fn(io::Error) -> String,
) -> Result<(), StateError> {
    let log = read_head(header, blocks).map_err(explain)?;
    let version = log.application().last_delivered().version;
    check_version(version, target.release)?;

    let old_ids = log.members().iter().map(|member| member.id);
    let clock = WallClock { now: target.now, written_at: Duration::from_secs(header.created) };
    let first_index = clock.index_after(header.last.index.max(log.application().position()))?;
    let group_count = 1;
    let identity = backup::first_identity(
        old_ids,
        header.cluster.successor(first_index),
        target.address,
        group_count,
        version,
    );

    let copy_body = |to: &mut dyn Write| {
        let copied = blocks.copy_state(u64::MAX, to).map(drop);
        copied.map_err(|error| io::Error::other(explain(error)))
    };
    let state = DetachedState::new(log, clock, drop)?;
    write_node(target.directory, identity, &state, Box::new(copy_body))
}

pub(crate) fn read_head(
    header: &BackupHeader,
    blocks: &mut BlockReader<impl Read>,
) -> io::Result<CommandLog> {
    let mut head = Vec::new();
    blocks.copy_state(MAX_HEAD_BYTES, &mut head)?;
    backup::from_snapshot(&log::settings(log::ANY_TIMEOUT, false), header.last, head)
        .map_err(io::Error::other)
}
