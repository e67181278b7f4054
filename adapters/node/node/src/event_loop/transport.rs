//! The connections that a program supplies in place of the TCP connections of its runtime.
//!
//! The event loop polls them itself, so no [`Io`](super::Io) knows of them. The crate of a runtime converts
//! its own kind of stream to a [`RawConnection`].

use std::any::Any;
use std::io::{self, ErrorKind};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};

use crate::node::reason::panic_message;

/// A stream of bytes in both directions. Dropping it closes it.
#[allow(clippy::missing_errors_doc, reason = "they are those of the stream")]
pub trait RawConnection: Send {
    /// Reads some bytes, and returns their number. Zero means that the other end has closed the connection.
    fn poll_read(&mut self, context: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>>;

    /// Writes some bytes, and returns their number.
    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>>;

    /// Sends the written bytes that the stream has buffered.
    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>>;
}

type Opened = io::Result<Box<dyn RawConnection>>;
pub(crate) type Dial = Arc<dyn Fn(String) -> BoxFuture<'static, Opened> + Send + Sync>;

/// The transport of a program, without the types of its streams.
#[derive(derive_more::Debug)]
#[debug("RawTransport")]
pub struct RawTransport {
    /// `None` for a client, and after the end of the stream.
    pub incoming: Option<BoxStream<'static, Opened>>,
    /// Opens a connection to the node with this address.
    pub dial: Dial,
    /// The program has stated that only trusted programs get a connection.
    pub authenticates_peers: bool,
}

/// One connection of a transport.
pub(super) enum Channel {
    Dialling(BoxFuture<'static, Opened>),
    Open { connection: Box<dyn RawConnection>, needs_flush: bool },
    Failed,
}

impl RawTransport {
    /// A transport that accepts no connection.
    #[must_use]
    pub fn outgoing(dial: Dial) -> Self {
        Self { incoming: None, dial, authenticates_peers: false }
    }

    /// Reports the end of the incoming connections as one error. The node keeps its open connections.
    pub(super) fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Channel>> {
        let Some(incoming) = &mut self.incoming else { return Poll::Pending };
        let Some(opened) = ready!(incoming.poll_next_unpin(context)) else {
            self.incoming = None;
            let message = "the incoming connections of the transport have ended: keep that stream open for \
                           as long as the node runs";
            return Poll::Ready(Err(io::Error::other(message)));
        };
        Poll::Ready(opened.map(Channel::open))
    }

    /// A panic fails only this attempt. Otherwise one `unwrap` would stop all nodes when one of them is down.
    pub(super) fn connect(&self, address: String) -> Channel {
        let dial = Arc::clone(&self.dial);
        let attempt = AssertUnwindSafe(async move { dial(address).await }).catch_unwind();
        let explain = |panic: Box<dyn Any + Send>| {
            Err(io::Error::other(format!("the function that dials has panicked: {}", panic_message(&*panic))))
        };
        Channel::Dialling(attempt.map(move |result| result.unwrap_or_else(explain)).boxed())
    }
}

impl Channel {
    fn open(connection: Box<dyn RawConnection>) -> Self {
        Self::Open { connection, needs_flush: false }
    }

    pub(super) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let (connection, _) = ready!(self.poll_open(context))?;
        connection.poll_read(context, into)
    }

    pub(super) fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let (connection, needs_flush) = ready!(self.poll_open(context))?;
        *needs_flush = true;
        connection.poll_write(context, bytes)
    }

    /// Starts or continues a flush, if bytes were written since the last one.
    pub(super) fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self::Open { connection, needs_flush: needs_flush @ true } = self else {
            return Poll::Ready(Ok(()));
        };
        let flushed = ready!(connection.poll_flush(context));
        *needs_flush = false;
        Poll::Ready(flushed)
    }

    fn poll_open(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(&mut dyn RawConnection, &mut bool)>> {
        if let Self::Dialling(attempt) = self {
            let connection = ready!(attempt.poll_unpin(context)).inspect_err(|_| *self = Self::Failed)?;
            *self = Self::open(connection);
            // If a write has completed the attempt, no read waits for the reply yet.
            context.waker().wake_by_ref();
        }

        Poll::Ready(match self {
            Self::Open { connection, needs_flush } => Ok((&mut **connection, needs_flush)),
            Self::Dialling(_) | Self::Failed => Err(ErrorKind::NotConnected.into()),
        })
    }
}
