//! Frames from a peer.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Instant;

use quorate::NodeId;
use quorate::codec::Malformed;
use quorate_driver::frames::{FrameBatch, LENGTH_BYTES, READ_BYTES, ReceiveEnd, complete_frame_bytes};
use quorate_driver::sync::Arc;
use quorate_driver::{Metrics, Sender};

/// Complete frames from one peer.
#[derive(Debug)]
pub(crate) struct ReceivedFrames {
    pub(crate) from: NodeId,
    pub(crate) frames: Vec<u8>,
    /// `None` for a peer in this process.
    pub(crate) connection: Option<Arc<Connection>>,
}

impl FrameBatch for ReceivedFrames {
    fn from(&self) -> NodeId {
        self.from
    }

    fn frames(&self) -> &[u8] {
        &self.frames
    }

    fn reject(&self, malformed: Malformed) {
        if let Some(connection) = &self.connection {
            connection.malformed.get_or_init(|| malformed);
            connection.close();
        }
    }
}

/// A connection that any thread can close.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) stream: TcpStream,
    closed: AtomicBool,
    /// Reads fail after this time, until the handshake is complete.
    deadline: Mutex<Option<Instant>>,
    /// The first frame that the machine has rejected.
    pub(crate) malformed: OnceLock<Malformed>,
}

impl Connection {
    pub(crate) const fn new(stream: TcpStream, deadline: Instant) -> Self {
        Self {
            stream,
            closed: AtomicBool::new(false),
            deadline: Mutex::new(Some(deadline)),
            malformed: OnceLock::new(),
        }
    }

    pub(crate) fn on_handshake(&self) -> io::Result<()> {
        *self.deadline.lock().unwrap_or_else(PoisonError::into_inner) = None;
        self.stream.set_read_timeout(None)
    }

    /// Closes the connection, and ends all reads and writes on it.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        // Fails if the connection is already closed.
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    fn is_open(&self) -> bool {
        !self.closed.load(Ordering::Acquire)
    }
}

/// The bytes of a connection, encrypted or not.
pub(crate) trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

/// The bytes of a connection as they are.
pub(crate) struct Socket(pub(crate) Arc<Connection>);

impl Read for Socket {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        // A read timeout alone would start again with each byte of a slow peer.
        if let Some(deadline) = *self.0.deadline.lock().unwrap_or_else(PoisonError::into_inner) {
            let left = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero());
            self.0.stream.set_read_timeout(Some(left.ok_or(ErrorKind::TimedOut)?))?;
        }
        (&self.0.stream).read(bytes)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&self.0.stream).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Passes frames to the machine until the connection ends.
pub(crate) fn receive(
    stream: &mut dyn Stream,
    connection: &Arc<Connection>,
    from: NodeId,
    limit: usize,
    sender: &Sender<ReceivedFrames>,
    metrics: &Metrics,
) -> ReceiveEnd {
    let mut buffer = vec![0; READ_BYTES];
    let mut filled = 0;
    // Bounded by the connection.
    loop {
        match stream.read(&mut buffer[filled..]) {
            Ok(0) => return ReceiveEnd::Closed,
            Ok(read) => {
                metrics.bytes_in.add(read);
                filled += read;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return ReceiveEnd::Io(error),
        }
        let complete = match complete_frame_bytes(&buffer[..filled], limit) {
            Ok(complete) => complete,
            Err(length) => {
                metrics.malformed_length.add(1);
                return ReceiveEnd::BadLength(length);
            }
        };
        if complete > 0 {
            let batch = ReceivedFrames {
                from,
                frames: buffer[..complete].to_vec(),
                connection: Some(Arc::clone(connection)),
            };
            // A replaced connection stops waiting, so a peer that keeps dialling does not pile up threads.
            if sender.send_while(batch, || connection.is_open()).is_err() {
                return ReceiveEnd::Closed;
            }
            buffer.copy_within(complete..filled, 0);
            filled -= complete;
            buffer.truncate(filled.max(READ_BYTES));
            buffer.shrink_to(READ_BYTES);
        }
        if filled == buffer.len() {
            // The frame is longer than the buffer and within the limit.
            buffer.resize((2 * filled).min(limit + LENGTH_BYTES), 0);
        }
    }
}
