//! Reads the addresses of nodes, so that no password travels in the clear once TLS was asked for.

use crate::Error;
use redis::{Client, ConnectionAddr};

/// A client for `HOST:PORT` or a URL.
pub(crate) fn open(address: &str) -> Result<Client, Error> {
    let url = if address.contains("://") { address.to_owned() } else { format!("redis://{address}") };
    let url = redis::parse_redis_url(&url).ok_or(Error::Address)?;

    // Other clients take options such as `?ssl=true`, which the `redis` crate ignores.
    let asks_for_tls = url.query_pairs().any(|(name, _)| name.starts_with("ssl") || name.starts_with("tls"));
    let client = Client::open(url).map_err(|_| Error::Address)?;
    if asks_for_tls && is_plain(&client) { Err(Error::Unencrypted) } else { Ok(client) }
}

/// Refuses a list in which a failover would lead from TLS to a login without it.
pub(crate) fn check_encryption(nodes: &[Client]) -> Result<(), Error> {
    let uses_tls = |node: &Client| matches!(node.get_connection_info().addr(), ConnectionAddr::TcpTls { .. });
    let reveals_password =
        |node: &Client| is_plain(node) && node.get_connection_info().redis_settings().password().is_some();

    let is_mixed = nodes.iter().any(uses_tls) && nodes.iter().any(reveals_password);
    if is_mixed { Err(Error::Unencrypted) } else { Ok(()) }
}

fn is_plain(node: &Client) -> bool {
    matches!(node.get_connection_info().addr(), ConnectionAddr::Tcp(..))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_for_tls_is_not_ignored() {
        assert_eq!(open("redis://:secret@a:1?ssl_ca_certs=ca.crt").err(), Some(Error::Unencrypted));
        assert!(open("redis://:secret@a:1?protocol=resp3").is_ok());
    }

    #[test]
    #[cfg(feature = "tls")]
    fn password_has_no_plain_address_beside_an_encrypted_one() {
        let check = |nodes: [&str; 2]| check_encryption(&nodes.map(|node| open(node).expect(node)));
        assert_eq!(check(["rediss://:secret@a:1", "redis://:secret@b:1"]), Err(Error::Unencrypted));
        assert_eq!(check([":secret@a:1", "rediss://:secret@b:1"]), Err(Error::Unencrypted));
        assert_eq!(check(["rediss://:secret@a:1", "rediss://:secret@b:1"]), Ok(()));
        assert_eq!(check(["redis://:secret@a:1", "redis://:secret@b:1"]), Ok(()));
    }
}
