//! Encodes a copy of the state as the blocks of a backup.

use std::fmt;
use std::io::{self, BufWriter, Write};
use std::sync::mpsc::sync_channel;

use bytes::Bytes;
use futures_channel::mpsc;
use futures_util::stream::{self, BoxStream, StreamExt};
use quorate::FrozenSnapshot;

use super::{BLOCK_BYTES, BackupHeader};
use crate::storage::body::Body;
use crate::storage::compression::write_snapshot;

/// The most blocks that wait for an operator's connection.
const QUEUED_BLOCKS: usize = 64;

/// The blocks of a backup. The backup is complete if the stream ends without an error.
#[doc(hidden)]
pub type BlockStream = BoxStream<'static, io::Result<Bytes>>;

/// Receives the blocks of a backup.
pub(crate) type BlockSink<'s> = dyn FnMut(&[u8]) -> io::Result<()> + 's;

/// A copy of the state that has not been encoded yet.
#[doc(hidden)]
pub struct Backup {
    header: BackupHeader,
    head: Body,
    body: Body,
}

impl Backup {
    /// The backup of a machine that contains the whole state.
    #[must_use]
    pub fn new(header: BackupHeader, snapshot: FrozenSnapshot) -> Self {
        let head = move |to: &mut dyn Write| write_snapshot(&*snapshot, to);
        Self { header, head: Box::new(head), body: Box::new(|_| Ok(())) }
    }

    /// The backup of a machine whose application keeps its state elsewhere.
    pub(crate) fn with_body(header: BackupHeader, head: FrozenSnapshot, body: Body) -> Self {
        Self { body, ..Self::new(header, head) }
    }

    /// Returns a job that encodes the backup, and the stream of its blocks. The job needs a thread of its
    /// own, because it blocks until the stream is polled. Dropping the stream ends the job.
    pub fn into_stream(self) -> (impl FnOnce() + Send, BlockStream) {
        // `Ok(None)` follows the last block.
        let (sender, blocks) = mpsc::unbounded();
        // One item for each queued block. The job blocks while this channel is full.
        let (enqueue, queued) = sync_channel(QUEUED_BLOCKS);

        let job = move || {
            let result = self.encode(&mut |block| {
                enqueue.send(()).map_err(io::Error::other)?;
                sender.unbounded_send(Ok(Some(Bytes::copy_from_slice(block)))).map_err(io::Error::other)
            });
            let _ = sender.unbounded_send(result.map(|()| None));
        };

        let stream = stream::try_unfold((blocks, queued), |(mut blocks, queued)| async move {
            let block = blocks.next().await.ok_or_else(|| io::Error::other("the application panicked"))??;
            let _ = queued.try_recv();
            Ok(block.map(|block| (block, (blocks, queued))))
        });
        (job, stream.boxed())
    }

    pub(crate) fn encode(self, sink: &mut BlockSink<'_>) -> io::Result<()> {
        sink(&serde_json::to_vec(&self.header)?)?;
        write_state(sink, self.head)?;
        write_state(sink, self.body)
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Backup").field(&self.header).finish()
    }
}

/// Passes on the bytes that `write` produces as a series of blocks, followed by an empty block.
pub(crate) fn write_state(
    sink: &mut BlockSink<'_>,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut blocks = BufWriter::with_capacity(BLOCK_BYTES, Blocks(sink));
    write(&mut blocks)?;

    let Blocks(sink) = blocks.into_inner().map_err(io::IntoInnerError::into_error)?;
    sink(&[])
}

/// Turns each write into one block.
struct Blocks<'b, 's>(&'b mut BlockSink<'s>);

impl Write for Blocks<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // An empty write appends no block, because an empty block marks the end of a state.
        let Some(block) = bytes.chunks(BLOCK_BYTES).next() else { return Ok(0) };
        (self.0)(block)?;
        Ok(block.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt;
    use quorate::cluster::Status;

    use super::*;
    use crate::backup::BlockReader;

    struct Ones;

    impl quorate::Snapshot for Ones {
        fn write(&self, sink: &mut dyn quorate::codec::Sink) -> Result<(), quorate::codec::BufferFull> {
            sink.put(&vec![1; BLOCK_BYTES + 9])
        }
    }

    fn stream_to_file(body: Body) -> io::Result<Vec<u8>> {
        let mut status = Status::default();
        status.member = Some(Default::default());
        let header = BackupHeader::new("Seats", &status, Default::default(), Default::default());
        let backup = Backup::with_body(header.expect("a member"), Box::new(Ones), body);
        let (job, blocks) = backup.into_stream();
        std::thread::spawn(job);

        let framed = blocks.map_ok(|block| [&(block.len() as u32).to_le_bytes()[..], &block].concat());
        pollster::block_on(framed.try_concat())
    }

    fn read(file: &[u8]) -> io::Result<[Vec<u8>; 2]> {
        let mut blocks = BlockReader::new(file);
        blocks.read_header()?;
        let mut states = [Vec::new(), Vec::new()];
        for state in &mut states {
            blocks.copy_state(u64::MAX, state)?;
        }
        blocks.finish().map(|()| states)
    }

    #[test]
    fn only_a_complete_backup_is_read_back() {
        let mut file = stream_to_file(Box::new(|to| to.write_all(&vec![2; BLOCK_BYTES]))).expect("valid");
        assert_eq!(read(&file).expect("valid"), [vec![1; BLOCK_BYTES + 9], vec![2; BLOCK_BYTES]]);

        for length in [0, 3, 40, BLOCK_BYTES, file.len() - 1] {
            assert!(read(&file[..length]).is_err(), "{length} bytes");
        }
        file.push(0);
        assert!(read(&file).is_err());
    }

    #[test]
    fn stream_fails_if_the_application_fails_or_panics() {
        assert!(stream_to_file(Box::new(|_| Err(io::Error::other("no")))).is_err());
        assert!(stream_to_file(Box::new(|_| std::panic::resume_unwind(Box::new(())))).is_err());
    }
}
