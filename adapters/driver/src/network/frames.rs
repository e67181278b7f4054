//! Frames in a stream. Each follows its length, a little-endian `u32`.

use std::{fmt, io};

use quorate::cluster::Cluster;
use quorate::codec::{self, Malformed};
use quorate::{DurableMachine, Input, Instant, Machine, NodeId};

use crate::network::local_node::LocalNode;

/// Size of the length before each frame.
pub const LENGTH_BYTES: usize = 4;

/// Bytes read from a connection at once.
pub const READ_BYTES: usize = 64 << 10;

/// Complete frames from one peer.
pub trait FrameBatch {
    /// The address ID of the peer, as the handshake identified it.
    fn from(&self) -> NodeId;

    /// The frames, each after its length.
    fn frames(&self) -> &[u8];

    /// Closes the connection, because one of the frames is malformed.
    fn reject(&self, malformed: Malformed);
}

/// End of the stream from a peer.
#[derive(Debug)]
pub enum ReceiveEnd {
    /// The peer or this node closed the connection.
    Closed,
    /// The peer announced a frame of this length, which is zero or over the limit.
    BadLength(usize),
    /// The machine could not decode a frame.
    Malformed(Malformed),
    /// Reading failed.
    Io(io::Error),
}

impl fmt::Display for ReceiveEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed => f.write_str("the connection was closed"),
            Self::BadLength(length) => write!(f, "the peer announced a frame of {length} bytes"),
            Self::Malformed(malformed) => write!(f, "malformed frame: {malformed}"),
            Self::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => Self::Closed.fmt(f),
            Self::Io(error) => write!(f, "{error}"),
        }
    }
}

/// Returns the length of the complete frames at the start of `bytes`.
///
/// # Errors
/// The length of a frame is zero or over `limit`. Returns that length.
pub fn complete_frame_bytes(bytes: &[u8], limit: usize) -> Result<usize, usize> {
    let mut rest = bytes;
    while let Some((len, behind)) = split_length(rest) {
        if len == 0 || len > limit {
            return Err(len);
        }
        match behind.get(len..) {
            Some(next) => rest = next,
            None => break,
        }
    }
    Ok(bytes.len() - rest.len())
}

/// Decodes the frames of a batch in place and passes them to the machine, up to the first malformed one.
pub(crate) fn deliver_frames<M: DurableMachine>(
    machine: &mut Cluster<M>,
    now: Instant,
    local: &LocalNode,
    batch: &impl FrameBatch,
) -> Result<(), Malformed> {
    let (mut rest, header) = (batch.frames(), local.frame_header(local.address_id));
    // Bounded by the bytes of the batch.
    while let Some((frame, behind)) = split_frame(rest) {
        let (from, body) = codec::decode_frame(frame, header.cluster, header.to)?;
        if from != batch.from() {
            // Each connection belongs to the node that completed its handshake.
            return Err(Malformed::Recipient(from));
        }
        let message = Cluster::<M>::decode_message(body)
            .inspect_err(|_| machine.handle_undecodable(now, from, body))?;
        local.metrics.frames_in.add(1);
        machine.handle(now, Input::Message { from, message });
        rest = behind;
    }
    Ok(())
}

/// Splits the first of some complete frames from the others.
pub(crate) fn split_frame(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = split_length(bytes)?;
    rest.split_at_checked(len)
}

fn split_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (len, rest) = bytes.split_first_chunk::<LENGTH_BYTES>()?;
    // A length that does not fit into `usize` exceeds every limit.
    Some((usize::try_from(u32::from_le_bytes(*len)).unwrap_or(usize::MAX), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_frame_waits_for_more_bytes() {
        let stream = [2, 0, 0, 0, 7, 8, 3, 0, 0, 0, 9];
        for cut in 0..stream.len() {
            assert_eq!(
                complete_frame_bytes(&stream[..cut], 10),
                Ok(if cut < 6 { 0 } else { 6 }),
                "cut at {cut}"
            );
        }
        assert_eq!(split_frame(&stream), Some((&[7, 8][..], &stream[6..])));
    }

    #[test]
    fn zero_and_oversized_lengths_are_rejected() {
        assert_eq!(complete_frame_bytes(&[11, 0, 0, 0], 10), Err(11));
        assert_eq!(complete_frame_bytes(&[0, 0, 0, 0], 10), Err(0));
        assert_eq!(
            complete_frame_bytes(&[1, 0, 0, 0, 5, 0xFF, 0xFF, 0xFF, 0xFF], 10),
            Err(u32::MAX as usize)
        );
    }
}
