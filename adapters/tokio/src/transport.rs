//! The streams of a program as the connections of its node.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::{Stream, StreamExt, TryFutureExt, TryStreamExt};
use quorate_node::{RawConnection, RawTransport};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Connections of your own, which replace the TCP connections of a node or a client. Pass it to `transport`
/// of a [node](crate::replica::Builder::transport) or a [client](crate::replica::ClientBuilder::transport).
/// [The guide](crate::guide::transports) has the rules.
///
/// ```
/// use futures_util::stream::poll_fn;
/// use quorate_tokio::{Client, Locks, Replica, Transport};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let directory = tempfile::tempdir()?;
/// let (sender, mut accepted) = tokio::sync::mpsc::channel(16);
/// let dial = move |_address| {
///     let (sender, (near, far)) = (sender.clone(), tokio::io::duplex(1 << 16));
///     async move { sender.send(Ok(far)).await.map(|()| near) }
/// };
/// let incoming = poll_fn(move |context| accepted.poll_recv(context));
///
/// // Only this process can open a pipe.
/// let pipes = Transport::new(incoming, dial.clone()).authenticates_peers();
/// let node = Replica::<Locks>::at("locks:1", directory.path()).alone().serve_clients();
/// let _node = node.transport(pipes).start().await?;
///
/// let client = Client::<Locks>::of(["locks:1"]).transport(Transport::outgoing(dial)).connect().await?;
/// assert!(!client.lock("report").await?.remaining().is_zero());
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug)]
#[debug("Transport")]
#[must_use = "a transport does nothing until a node or a client has it"]
pub struct Transport(RawTransport);

impl Transport {
    /// The transport of a node. `incoming` yields the connections that peers and clients have opened. `dial`
    /// gets the address of a peer as that peer has written it, and opens a connection to it.
    ///
    /// The node polls both in its own task, so they must not block. It drops an attempt to dial after
    /// [`connect_timeout`](crate::node::Limits::connect_timeout), and dials again after each failure. After
    /// an error of `incoming`, it accepts no connection for 100 ms.
    pub fn new<A, D, E, F>(
        incoming: impl Stream<Item = io::Result<A>> + Send + 'static,
        dial: impl Fn(String) -> F + Send + Sync + 'static,
    ) -> Self
    where
        A: AsyncRead + AsyncWrite + Send + 'static,
        D: AsyncRead + AsyncWrite + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + 'static,
        F: Future<Output = Result<D, E>> + Send + 'static,
    {
        Self(RawTransport { incoming: Some(incoming.map_ok(erase).boxed()), ..Self::outgoing(dial).0 })
    }

    /// The transport of a client, which only dials.
    pub fn outgoing<D, E, F>(dial: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        D: AsyncRead + AsyncWrite + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + 'static,
        F: Future<Output = Result<D, E>> + Send + 'static,
    {
        Self(RawTransport::outgoing(Arc::new(move |address| {
            Box::pin(dial(address).map_ok(erase).map_err(|error| to_io_error(error.into())))
        })))
    }

    /// States that only programs that you trust are at the other end of these connections, so that a node
    /// starts without `tls`. **Each of them can join the cluster, and read and change all data.** None of
    /// them is served as an operator. With `tls`, this has no effect.
    pub const fn authenticates_peers(mut self) -> Self {
        self.0.authenticates_peers = true;
        self
    }
}

#[doc(hidden)]
impl From<Transport> for RawTransport {
    fn from(transport: Transport) -> Self {
        transport.0
    }
}

struct Connection<S>(Pin<Box<S>>);

impl<S: AsyncRead + AsyncWrite + Send> RawConnection for Connection<S> {
    fn poll_read(&mut self, context: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut into = ReadBuf::new(into);
        self.0.as_mut().poll_read(context, &mut into).map_ok(|()| into.filled().len())
    }

    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.0.as_mut().poll_write(context, bytes)
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_flush(context)
    }
}

fn erase(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Box<dyn RawConnection> {
    Box::new(Connection(Box::pin(stream)))
}

/// Keeps the kind of an I/O error, on which the advice in a message depends.
fn to_io_error(error: Box<dyn Error + Send + Sync>) -> io::Error {
    error.downcast().map_or_else(io::Error::other, |error| *error)
}
