//! Compression of large states. A compressed snapshot is an LZ4 frame.

use std::io::{self, Read, Write};

use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use quorate::codec::{BufferFull, Sink};
use quorate::{Snapshot, SnapshotId};

use super::StorageError;

/// The first bytes of an LZ4 frame. An uncompressed state starts with its version, which is a smaller number.
const MAGIC: [u8; 4] = 0x184D_2204_u32.to_le_bytes();

/// Passes the bytes of a snapshot to a writer, and keeps its error.
struct WriteSink<'w>(&'w mut dyn Write, Option<io::Error>);

impl Sink for WriteSink<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), BufferFull> {
        self.0.write_all(bytes).map_err(|error| {
            self.1 = Some(error);
            BufferFull
        })
    }
}

/// Encodes a state into a writer.
pub(crate) fn write_snapshot(state: &dyn Snapshot, to: &mut dyn Write) -> io::Result<()> {
    let mut sink = WriteSink(to, None);
    state.write(&mut sink).map_err(|full| sink.1.unwrap_or_else(|| io::Error::other(full)))
}

pub(crate) fn frame_info() -> FrameInfo {
    FrameInfo::new().block_mode(BlockMode::Independent).block_size(BlockSize::Max256KB)
}

/// Encodes and compresses a state, without holding all its uncompressed bytes in memory.
///
/// # Errors
/// The state cannot be encoded.
pub(crate) fn compress(state: &dyn Snapshot) -> Result<Vec<u8>, BufferFull> {
    let mut frame = FrameEncoder::with_frame_info(frame_info(), Vec::new());
    write_snapshot(state, &mut frame).map_err(|_| BufferFull)?;
    frame.finish().map_err(|_| BufferFull)
}

/// Verifies the stored bytes of a snapshot, and decompresses them if they are compressed.
///
/// # Errors
/// The bytes are not those of this snapshot, or the frame is invalid.
pub(crate) fn unpack(snapshot_id: SnapshotId, stored: Vec<u8>) -> Result<Vec<u8>, StorageError> {
    // Damaged bytes may still decode, and the node would then continue with a different state than its peers.
    // Rule storage.snapshot.digest: A snapshot is loaded only if its bytes match its ID.
    if !snapshot_id.matches(&stored) {
        return Err(StorageError::damaged(format!(
            "the snapshot of group {} at {} does not match its digest: replace this node with a new one",
            snapshot_id.group.get(),
            snapshot_id.last_included
        )));
    }
    decompress(stored)
}

/// Decompresses a snapshot that is an LZ4 frame. Returns any other snapshot unchanged.
fn decompress(snapshot: Vec<u8>) -> Result<Vec<u8>, StorageError> {
    if !snapshot.starts_with(&MAGIC) {
        return Ok(snapshot);
    }

    let mut state = Vec::new();
    match FrameDecoder::new(&*snapshot).read_to_end(&mut state) {
        Ok(_) => Ok(state),
        Err(error) => Err(StorageError::new(format!("a snapshot cannot be decompressed: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct State(Vec<u8>);

    impl Snapshot for State {
        fn write(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
            self.0.chunks(1000).try_for_each(|chunk| sink.put(chunk))
        }
    }

    #[test]
    fn snapshot_with_other_bytes_than_its_id_is_damaged() {
        let snapshot_id = SnapshotId::of(quorate::Position::ORIGIN, b"ab");
        assert_eq!(unpack(snapshot_id, b"ab".to_vec()).expect("these are its bytes"), b"ab");
        assert!(unpack(snapshot_id, b"ba".to_vec()).is_err_and(|error| error.is_damaged()));
    }

    #[test]
    fn compressed_state_is_smaller_and_the_same_after_decompression() {
        let state: Vec<u8> =
            std::iter::once(1).chain((0..1_000_000_u32).map(|at| (at / 1000) as u8)).collect();
        let compressed = compress(&State(state.clone())).expect("a vector is never full");
        assert!(compressed.len() < state.len() / 50, "{}", compressed.len());
        assert_eq!(decompress(compressed.clone()).expect("it is valid"), state);
        assert_eq!(decompress(state.clone()).expect("it is not compressed"), state);
        assert!(decompress(compressed[..compressed.len() / 2].to_vec()).is_err());
    }
}
