//! Loads a backup, and bootstraps a new cluster from it.

use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::time::Duration;

use quorate::raft::Record;
use quorate::{
    Application, Batch, DurableMachine, Instant, NodeId, Position, Replicated, SnapshotId, Space, StoredState,
};

use super::recovery::load_snapshot;
use super::successor::{Body, FirstNode, Predecessor, Target, check_version};
use super::{BackupHeader, BlockReader, Layout, explain};
use crate::error::Error;
use crate::storage::StorageError;

impl<A: Application + 'static, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Layout<Replicated<A, S, SESSIONS, REPLIES>>
{
    /// Writes the only node of a new cluster, and returns its ID. Reads the `blocks` after the header of
    /// `file`, but not [the end of the file](BlockReader::finish).
    ///
    /// # Errors
    /// The backup is damaged, the clock or the release is behind it, or the directory cannot be written.
    pub fn restore(
        &self,
        file: &Path,
        header: &BackupHeader,
        blocks: &mut BlockReader<impl Read>,
        target: Target<'_>,
    ) -> Result<NodeId, Error> {
        self.restore_and_inspect(file, header, blocks, target, |_| ()).map(|(id, ())| id)
    }

    /// As [`restore`](Self::restore), and also returns what `inspect` finds in the machine.
    ///
    /// # Errors
    /// As `restore`.
    #[doc(hidden)]
    pub fn restore_and_inspect<T>(
        &self,
        file: &Path,
        header: &BackupHeader,
        blocks: &mut BlockReader<impl Read>,
        target: Target<'_>,
        inspect: impl FnOnce(&Replicated<A, S, SESSIONS, REPLIES>) -> T,
    ) -> Result<(NodeId, T), Error> {
        let explain = |error| explain(file, error);
        let mut log = self.read_head(header, blocks).map_err(explain)?;
        let finding = inspect(&log);
        (self.doubt_decisions_after)(&mut log, header.last.index);

        let old = Predecessor {
            cluster: header.cluster,
            highest_node: log.members().iter().map(|member| member.id).fold(header.highest_node, NodeId::max),
            version: header.version,
            level: header.level().ok_or_else(|| explain(io::Error::other("it has an unknown format")))?,
            last_index: header.last.index,
            written_at: Duration::from_secs(header.created),
        };
        let first_node = FirstNode::new(&old, target)?;

        let mut copy_body = |to: &mut dyn Write| self.copy_body(blocks, to).map(drop).map_err(explain);
        let body: Option<Body<'_>> = if self.has_body {
            Some(Box::new(|to| copy_body(to).map_err(io::Error::other)))
        } else {
            copy_body(&mut io::sink())?;
            None
        };
        Ok((first_node.write(self, log, body)?, finding))
    }

    /// Reads the same blocks as [`restore`](Self::restore), and writes nothing. Returns the machine, and the
    /// size of the body in bytes.
    ///
    /// # Errors
    /// The backup is truncated or damaged, or has a later version.
    pub fn check_backup(
        &self,
        header: &BackupHeader,
        blocks: &mut BlockReader<impl Read>,
    ) -> io::Result<(Replicated<A, S, SESSIONS, REPLIES>, u64)> {
        let log = self.read_head(header, blocks)?;
        let body_bytes = self.copy_body(blocks, &mut io::sink())?;
        Ok((log, body_bytes))
    }

    pub(crate) fn read_head(
        &self,
        header: &BackupHeader,
        blocks: &mut BlockReader<impl Read>,
    ) -> io::Result<Replicated<A, S, SESSIONS, REPLIES>> {
        // The head of a later version would look damaged.
        check_version(header.version, A::VERSION)?;

        let mut head = Vec::new();
        blocks.copy_state(self.max_head_bytes, &mut head)?;
        self.load_head(header.last, head).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    fn copy_body(&self, blocks: &mut BlockReader<impl Read>, to: &mut dyn Write) -> io::Result<u64> {
        blocks.copy_state(if self.has_body { u64::MAX } else { 0 }, to)
    }

    /// Restores the machine as if its storage contained just a snapshot up to the entry `last`, and the
    /// checkpoint that refers to that snapshot.
    fn load_head(
        &self,
        last: Position,
        head: Vec<u8>,
    ) -> Result<Replicated<A, S, SESSIONS, REPLIES>, StorageError> {
        let snapshot = SnapshotId::new(last, head.len() as u64);
        let checkpoint = Record::Checkpoint {
            owner: (self.settings)().raft.owner(),
            term: last.term,
            vote: None,
            snapshot: Some(snapshot),
            entries: Batch::empty(),
        };
        let mut record = Vec::new();
        Replicated::<A, S, SESSIONS, REPLIES>::encode_record(&checkpoint, &mut record)
            .map_err(StorageError::new)?;

        let stored =
            StoredState { records: std::iter::once(&*record), snapshots: &[(snapshot, snapshot.size_bytes)] };
        let mut log = Replicated::restore(&(self.settings)(), 1, Instant::default(), stored)
            .map_err(StorageError::new)?;
        load_snapshot(&mut log, |_| Ok(head))?;
        Ok(log)
    }
}
