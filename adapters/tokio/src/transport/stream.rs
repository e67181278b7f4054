//! Frames from a peer.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use quorate::NodeId;
use quorate::codec::Malformed;
use quorate_driver::Metrics;
use quorate_driver::frames::{FrameBatch, READ_BYTES, ReceiveEnd, complete_frame_bytes};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{Notify, mpsc};

/// Complete frames from one peer.
#[derive(Debug)]
pub(crate) struct ReceivedFrames {
    pub(crate) from: NodeId,
    pub(crate) frames: Bytes,
    pub(crate) connection: Arc<Connection>,
}

impl FrameBatch for ReceivedFrames {
    fn from(&self) -> NodeId {
        self.from
    }

    fn frames(&self) -> &[u8] {
        &self.frames
    }

    fn reject(&self, malformed: Malformed) {
        self.connection.malformed.get_or_init(|| malformed);
        self.connection.close();
    }
}

/// An accepted connection.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    closing: Notify,
    /// The first frame that the machine has rejected.
    malformed: OnceLock<Malformed>,
}

impl Connection {
    /// Ends the task of the connection.
    pub(crate) fn close(&self) {
        self.closing.notify_one();
    }

    pub(crate) async fn closed(&self) -> ReceiveEnd {
        self.closing.notified().await;
        self.malformed.get().map_or(ReceiveEnd::Closed, |malformed| ReceiveEnd::Malformed(*malformed))
    }
}

/// Passes frames to the machine until the connection ends.
pub(crate) async fn receive(
    stream: &mut (impl AsyncRead + Unpin),
    from: NodeId,
    connection: &Arc<Connection>,
    limit: usize,
    sender: &mpsc::Sender<ReceivedFrames>,
    metrics: &Metrics,
) -> ReceiveEnd {
    let mut buffer = BytesMut::new();
    loop {
        // Reuses the memory of frames that the machine has handled.
        buffer.reserve(READ_BYTES);
        match stream.read_buf(&mut buffer).await {
            Ok(0) => return ReceiveEnd::Closed,
            Ok(read) => metrics.bytes_in.add(read),
            Err(error) => return ReceiveEnd::Io(error),
        }
        let complete = match complete_frame_bytes(&buffer, limit) {
            Ok(0) => continue,
            Ok(complete) => complete,
            Err(length) => {
                metrics.malformed_length.add(1);
                return ReceiveEnd::BadLength(length);
            }
        };
        let frames = buffer.split_to(complete).freeze();
        let batch = ReceivedFrames { from, frames, connection: Arc::clone(connection) };
        if sender.send(batch).await.is_err() {
            return ReceiveEnd::Closed;
        }
    }
}
