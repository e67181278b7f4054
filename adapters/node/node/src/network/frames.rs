//! Frames in a stream. Each frame is prefixed with its length, a little-endian `u32`.

use quorate::codec::{self, BufferFull, FrameHeader};

use super::error::ConnectionError;

/// Size of the length before each frame.
pub(crate) const LENGTH_BYTES: usize = 4;

/// Removes the first frame from `bytes`, if it is complete.
pub(crate) fn take_frame<'b>(
    bytes: &mut &'b [u8],
    limit: usize,
) -> Result<Option<&'b [u8]>, ConnectionError> {
    let Some((prefix, after_prefix)) = bytes.split_first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
    // A length that does not fit into `usize` exceeds every limit.
    let length = usize::try_from(u32::from_le_bytes(*prefix)).unwrap_or(usize::MAX);
    if length == 0 || length > limit {
        return Err(ConnectionError::BadLength(length));
    }

    let Some((frame, after_frame)) = after_prefix.split_at_checked(length) else { return Ok(None) };
    *bytes = after_frame;
    Ok(Some(frame))
}

/// Appends a frame, and returns its size including the length prefix.
///
/// On failure, `bytes` stays unchanged. The error is the text that the caller appends to "dropped a message"
/// in the log.
pub(crate) fn append_frame(
    bytes: &mut Vec<u8>,
    header: FrameHeader,
    limit: usize,
    encode: impl FnOnce(&mut Vec<u8>) -> Result<(), BufferFull>,
) -> Result<usize, String> {
    // The length is known only after encoding, so zeros reserve the space for the prefix.
    let start = bytes.len();
    bytes.extend_from_slice(&[0; LENGTH_BYTES]);
    let encoded = codec::encode_frame_with(crc32fast::hash, bytes, header, encode);
    let length = bytes.len() - start - LENGTH_BYTES;

    let cause = match (encoded, u32::try_from(length)) {
        (Ok(()), Ok(prefix)) if length <= limit => {
            bytes[start..][..LENGTH_BYTES].copy_from_slice(&prefix.to_le_bytes());
            return Ok(LENGTH_BYTES + length);
        }
        (Ok(()), _) => format!(
            " of {length} bytes, since a frame has at most {limit}: raise `Limits::frame_bytes` on all \
             nodes, or lower `append_bytes` and `Space::CHUNK`"
        ),
        (Err(BufferFull), _) => ", since its `Serialize` failed".to_owned(),
    };
    bytes.truncate(start);
    Err(cause)
}
