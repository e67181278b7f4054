//! Connects to a name for the command line, which has no event loop.

use std::io::{Error, ErrorKind, Result};
use std::net::SocketAddr;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_node::race::{ATTEMPT_DELAY, in_order};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Connects to the first of these addresses that answers (RFC 8305). The caller limits the time.
///
/// # Errors
/// Each address has failed. The error is that of the last one.
pub async fn connect_any(addresses: &[SocketAddr]) -> Result<TcpStream> {
    first_success(addresses, TcpStream::connect).await
}

async fn first_success<T, F: Future<Output = Result<T>>>(
    addresses: &[SocketAddr],
    connect: impl Fn(SocketAddr) -> F,
) -> Result<T> {
    let mut untried = in_order(addresses.to_vec(), None);
    let mut running = FuturesUnordered::new();
    let mut last_error = Error::new(ErrorKind::NotFound, "the host name has no address");

    loop {
        running.extend(untried.pop_front().map(&connect));
        match timeout(ATTEMPT_DELAY, running.next()).await {
            Ok(Some(Ok(connection))) => return Ok(connection),
            Ok(Some(Err(error))) => last_error = error,
            Ok(None) => return Err(last_error),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each port is the number of milliseconds until its answer. Odd ports refuse.
    async fn winner(ports: &[u16]) -> Result<u16> {
        let addresses = Vec::from_iter(ports.iter().map(|port| ([10, 0, 0, 1], *port).into()));
        let connect = |address: SocketAddr| async move {
            let port = address.port();
            tokio::time::sleep(std::time::Duration::from_millis(port.into())).await;
            if port.is_multiple_of(2) { Ok(port) } else { Err(ErrorKind::ConnectionRefused.into()) }
        };
        first_success(&addresses, connect).await
    }

    #[tokio::test(start_paused = true)]
    async fn next_address_overtakes_a_silent_one_but_not_a_slow_one() -> Result<()> {
        assert_eq!(winner(&[60_000, 1, 2]).await?, 2);
        assert_eq!(winner(&[200, 2]).await?, 200);
        assert_eq!(winner(&[900, 60_000, 1]).await?, 900);
        assert_eq!(winner(&[901, 1]).await.map_err(|error| error.kind()), Err(ErrorKind::ConnectionRefused));
        Ok(())
    }
}
