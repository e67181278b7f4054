//! Encryption and authentication of connections.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use quorate_driver::Credential;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// A connection, encrypted or not.
pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for S {}

/// The result of a [`Security`].
pub type SecurityFuture<'s, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 's>>;

/// Encrypts the connections between nodes, and checks who is at the other end before a byte of the protocol is handled.
///
/// The node limits the time that this takes, and the number of accepted connections that are not ready yet.
pub trait Security: fmt::Debug + Send + Sync {
    /// Secures a connection to the node at `address`, `host:port`.
    fn connect<'s>(&'s self, socket: TcpStream, address: &'s str) -> SecurityFuture<'s, Box<dyn Stream>>;

    /// Secures an accepted connection.
    fn accept(&self, socket: TcpStream) -> SecurityFuture<'_, (Box<dyn Stream>, Box<dyn Credential>)>;
}

#[cfg(feature = "tls")]
impl Security for crate::tls::Tls {
    fn connect<'s>(&'s self, socket: TcpStream, address: &'s str) -> SecurityFuture<'s, Box<dyn Stream>> {
        Box::pin(async move {
            let (current, host) = (self.current(), crate::tls::server_name(address)?);
            let connecting =
                tokio_rustls::TlsConnector::from(Arc::clone(&current.connector)).connect(host, socket);
            let stream = connecting.await.map_err(crate::tls::explain_tls_error)?;
            current.check_node(stream.get_ref().1).map(|_| Box::new(stream) as _)
        })
    }

    fn accept(&self, socket: TcpStream) -> SecurityFuture<'_, (Box<dyn Stream>, Box<dyn Credential>)> {
        Box::pin(async move {
            let current = self.current();
            let accepting = tokio_rustls::TlsAcceptor::from(Arc::clone(&current.for_peers)).accept(socket);
            let stream = accepting.await.map_err(crate::tls::explain_tls_error)?;
            current.check_node(stream.get_ref().1).map(|credential| (Box::new(stream) as _, credential))
        })
    }
}

pub(crate) type OptionalSecurity = Option<Arc<dyn Security>>;

/// Secures a connection to `address`, if the node has a [`Security`].
pub(super) async fn connect(
    security: &OptionalSecurity,
    socket: TcpStream,
    address: &str,
) -> io::Result<Box<dyn Stream>> {
    match security {
        Some(security) => security.connect(socket, address).await,
        None => Ok(Box::new(socket)),
    }
}

/// Secures an accepted connection, if the node has a [`Security`].
pub(super) async fn accept(
    security: &OptionalSecurity,
    socket: TcpStream,
) -> io::Result<(Box<dyn Stream>, Option<Box<dyn Credential>>)> {
    match security {
        Some(security) => security.accept(socket).await.map(|(stream, peer)| (stream, Some(peer))),
        None => Ok((Box::new(socket), None)),
    }
}
