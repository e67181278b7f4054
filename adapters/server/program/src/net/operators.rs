//! Admits operators to a node that has all the clients that it may have.
//!
//! Each further connection takes a spare slot until its first bytes show whether it comes from an operator's
//! command. That command then needs a login like any other client.

use quorate_node::admin::HELLO;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Number of connections that a node accepts beyond its limit of clients.
pub const SPARE_CONNECTIONS: usize = 16;
/// Time in which an operator has to complete the TLS handshake, and again to send the hello.
pub(super) const SPARE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a silent connection keeps its slot while all slots are taken.
const CROWDED_TIMEOUT: Duration = Duration::from_millis(20);

/// A spare slot. The channel holds true while all slots are taken.
#[derive(Debug)]
pub(super) struct Slot(pub(super) watch::Receiver<bool>);

impl Slot {
    /// Answers the hello of an operator. Sends an error to any other client, and fails.
    pub(super) async fn admit(
        &mut self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let is_operator = self.unless_silent(receives_hello(stream)).await.unwrap_or(false);

        // Either reply fits into the send buffer of a new socket.
        let reply = if is_operator { "+PONG\r\n" } else { "-ERR max number of clients reached\r\n" };
        stream.write_all(reply.as_bytes()).await?;
        stream.flush().await?;
        if is_operator { Ok(()) } else { Err(ErrorKind::ConnectionRefused.into()) }
    }

    /// Waits for bytes from the client. Fails early if other connections need the slot.
    pub(super) async fn unless_silent<T>(
        &mut self,
        read: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let displaced = async {
            sleep(CROWDED_TIMEOUT).await;
            let _ = timeout(SPARE_TIMEOUT, self.0.wait_for(|is_crowded| *is_crowded)).await;
        };
        tokio::select! {
            biased;
            read = read => read,
            () = displaced => Err(ErrorKind::TimedOut.into()),
        }
    }
}

async fn receives_hello(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<bool> {
    // The buffer takes the whole first request of a usual client. Closing a socket with unread bytes would
    // reset the connection, and the client could miss its error.
    let mut received = Vec::with_capacity(4096);
    while received != HELLO {
        let count = stream.read_buf(&mut received).await?;
        if count == 0 || !HELLO.starts_with(&received) {
            return Ok(false);
        }
    }
    Ok(true)
}
