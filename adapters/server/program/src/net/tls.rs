//! TLS for the connections of clients.

use quorate_frontend::Certificate;
use quorate_tokio::tls::{Role, Tls};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits concurrent handshakes; further clients wait. The limit is high, so that a few clients that stall
/// their handshakes cannot keep out the others.
static HANDSHAKES: Semaphore = Semaphore::const_new(1024);

/// Completes the handshake with a client. Also returns the owner of the client's certificate, if it has one.
pub(crate) async fn accept_client(
    tls: &Tls,
    socket: TcpStream,
) -> io::Result<(impl AsyncRead + AsyncWrite + Unpin + use<>, Option<Certificate>)> {
    let handshake = async {
        let _permit = HANDSHAKES.acquire().await.map_err(io::Error::other)?;
        let current = tls.current();
        let stream = TlsAcceptor::from(Arc::clone(&current.for_clients)).accept(socket).await?;

        let certificate = match current.check_client(stream.get_ref().1)? {
            Some(Role::Node) => Some(Certificate::Node),
            Some(Role::User(name)) => Some(Certificate::User(name)),
            Some(Role::Operator(name)) => Some(Certificate::Operator(name)),
            Some(Role::Authority) | None => None,
        };
        Ok((stream, certificate))
    };
    timeout(HANDSHAKE_TIMEOUT, handshake).await?
}
