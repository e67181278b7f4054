//! Moves the bytes of one client between its socket and its protocol state machine, the `Connection`.

use super::host::Program;
use quorate::Instant;
use quorate_frontend::{Connection, End};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

/// Maximum number of reads and writes in one poll, after which other clients get their turn.
const MAX_TRANSFERS: usize = 3;

/// Serves a client until its connection ends.
pub(super) async fn serve(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    mut connection: Connection,
    program: &Program,
) -> End {
    let mut is_flushed = true;
    poll_fn(|context| {
        let time = program.time();
        for _ in 0..MAX_TRANSFERS {
            if let Poll::Ready(end) = connection.poll(time, context) {
                return Poll::Ready(end);
            }

            let transferred = match send(&mut socket, &mut connection, &mut is_flushed, context) {
                Poll::Ready(sent) => sent,
                Poll::Pending => ready!(receive(&mut socket, &mut connection, time.now, context)),
            };
            if transferred.is_err() {
                is_flushed = true;
                connection.on_failure();
            }
        }

        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

/// Reads from the socket, if the connection accepts input.
fn receive(
    socket: &mut (impl AsyncRead + Unpin),
    connection: &mut Connection,
    now: Instant,
    context: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    let Some(input) = connection.input() else { return Poll::Pending };
    let read_bytes = ready!(pin!(socket.read_buf(input)).poll(context))?;

    if read_bytes == 0 {
        connection.on_end_of_input();
    } else {
        connection.on_received(now);
    }
    Poll::Ready(Ok(()))
}

/// Writes the output of the connection.
///
/// The last byte is reported to the connection as sent only after the socket is flushed. Otherwise the
/// connection could end while its last reply is still in the TLS buffer.
fn send(
    socket: &mut (impl AsyncWrite + Unpin),
    connection: &mut Connection,
    is_flushed: &mut bool,
    context: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    let mut socket = Pin::new(socket);
    if *is_flushed {
        let output_bytes = connection.output().len();
        if output_bytes == 0 {
            return Poll::Pending;
        }

        let written_bytes = ready!(socket.as_mut().poll_write(context, connection.output()))?;
        if written_bytes < output_bytes {
            connection.on_sent(written_bytes);
            return Poll::Ready(if written_bytes == 0 {
                Err(io::ErrorKind::WriteZero.into())
            } else {
                Ok(())
            });
        }
        connection.on_sent(written_bytes - 1);
        *is_flushed = false;
    }

    ready!(socket.poll_flush(context))?;
    *is_flushed = true;
    // Report the last byte, unless the connection has failed meanwhile and dropped its output.
    connection.on_sent(connection.output().len().min(1));
    Poll::Ready(Ok(()))
}
