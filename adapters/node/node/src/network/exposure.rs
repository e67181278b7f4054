//! Finds out whether other hosts can reach a node.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};

/// The function `bind` of some runtime.
pub(crate) type Bind = fn(&str) -> std::io::Result<Option<TcpListener>>;

/// Returns the first of the `addresses` of a node that is not on loopback. This may block to look up a name.
pub(crate) fn exposed(addresses: impl IntoIterator<Item = String>, bind: Bind) -> Option<String> {
    let mut doubtful =
        addresses.into_iter().filter(|address| !address.parse().is_ok_and(is_loopback)).peekable();
    doubtful.peek()?;

    // The addresses of a simulated runtime lead nowhere, and its names are not those of the system.
    let is_simulated = matches!(bind("127.0.0.1:0"), Ok(None));
    if is_simulated {
        return None;
    }

    doubtful.find(|address| match address.to_socket_addrs() {
        Ok(mut resolved) => !resolved.all(is_loopback),
        // An unknown name may lead anywhere later. A malformed address is refused when it is bound.
        Err(error) => error.kind() != ErrorKind::InvalidInput,
    })
}

/// The address of a listener. One that has no address counts as listening everywhere.
pub(crate) fn address_of(listener: &TcpListener) -> String {
    listener.local_addr().map_or_else(|_| "0.0.0.0:0".into(), |address| address.to_string())
}

pub(crate) fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    const REAL: Bind = |address| TcpListener::bind(address).map(Some);

    #[test]
    fn only_loopback_is_private() {
        for address in ["127.0.0.1:1", "127.8.9.10:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "localhost:1"] {
            assert_eq!(exposed([address.into()], REAL), None);
        }
        // The system reads `0` as `0.0.0.0`.
        for address in ["0.0.0.0:1", "0:1", "[::]:1", "192.0.2.1:1", "[::ffff:192.0.2.1]:1", "[fe80::1]:1"] {
            assert_eq!(exposed(["127.0.0.1:1".into(), address.into()], REAL).as_deref(), Some(address));
        }
    }

    #[test]
    fn simulated_runtime_exposes_nothing() {
        assert_eq!(exposed(["0.0.0.0:1".into(), "node-1:1".into()], |_| Ok(None)), None);
    }
}
