//! The clients of this node, for logs and `CLIENT LIST`.

use quorate_kv::keyspace::Blob;
use quorate_tokio::tls::Role;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// The other end of a connection.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) id: i64,
    pub(crate) address: Option<SocketAddr>,
    /// The owner of its certificate.
    pub(crate) role: Option<Role>,
    name: Mutex<Option<Blob>>,
}

impl Client {
    pub(crate) const fn new(id: i64, address: Option<SocketAddr>, role: Option<Role>) -> Self {
        Self { id, address, role, name: Mutex::new(None) }
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.address.map_or(Ipv4Addr::UNSPECIFIED.into(), |address| address.ip())
    }

    /// The name that it has given itself.
    pub(crate) fn name(&self) -> Option<Blob> {
        self.name.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn rename(&self, name: Option<Blob>) {
        *self.name.lock().unwrap_or_else(PoisonError::into_inner) = name;
    }

    /// As in the `CLIENT LIST` of Redis.
    pub(crate) fn describe(&self) -> String {
        let address = self.address.map_or_else(|| "-".to_owned(), |address| address.to_string());
        format!("id={} addr={address}", self.id)
    }
}

/// The connected clients. Job libraries find their workers among them by their names.
#[derive(Debug, Default)]
pub(crate) struct ClientList(Mutex<Vec<Weak<Client>>>);

impl ClientList {
    /// Adds a client, which is in the list until it is dropped.
    pub(crate) fn add(&self, client: Client) -> Arc<Client> {
        let client = Arc::new(client);
        let mut clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        clients.retain(|client| client.strong_count() > 0);
        clients.push(Arc::downgrade(&client));
        client
    }

    /// A line for each client.
    pub(crate) fn describe(&self) -> String {
        let clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let describe = |client: Arc<Client>| {
            let name =
                client.name().map_or_else(String::new, |name| String::from_utf8_lossy(&name).into_owned());
            format!("{} name={name}\n", client.describe())
        };
        clients.iter().filter_map(Weak::upgrade).map(describe).collect()
    }
}
