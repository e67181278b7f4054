//! The clients of this node, for logs and `CLIENT LIST`.

use crate::command::ClientFilter;
use crate::sync::Mutex;
use quorate_kv::keyspace::Blob;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// The owner of the certificate that a client has presented.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Certificate {
    /// A node of the cluster.
    Node,
    /// The user with this name.
    User(String),
    /// The operator with this name, who has all permissions.
    Operator(String),
}

/// The other end of a connection.
#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) id: i64,
    pub(crate) address: Option<SocketAddr>,
    pub(crate) certificate: Option<Certificate>,
    /// The client is waiting in a blocking command: for an element, a lock or a saga step.
    pub(crate) is_blocked: AtomicBool,
    /// The client has received a part of a backup, and asks for each further block with the same command.
    pub(crate) is_backing_up: AtomicBool,
    /// An administrator has ended the connection with `CLIENT KILL`.
    pub(super) is_killed: AtomicBool,
    /// The number of subscribed channels, and of subscribed patterns.
    pub(crate) subscriptions: Mutex<[usize; 2]>,
    /// The name of the logged-in user. Empty without a login.
    pub(super) user: Mutex<String>,
    name: Mutex<Option<Blob>>,
}

impl Client {
    pub(crate) fn new(id: i64, address: Option<SocketAddr>, certificate: Option<Certificate>) -> Self {
        Self { id, address, certificate, ..Self::default() }
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.address.map_or(Ipv4Addr::UNSPECIFIED.into(), |address| address.ip())
    }

    /// The name from `CLIENT SETNAME` or `HELLO`.
    pub(crate) fn name(&self) -> Option<Blob> {
        self.name.lock().clone()
    }

    pub(crate) fn rename(&self, name: Option<Blob>) {
        *self.name.lock() = name;
    }

    /// Formats the client's ID and address like `CLIENT LIST` in Redis.
    pub(crate) fn describe(&self) -> String {
        let address = self.address.map_or_else(|| "-".to_owned(), |address| address.to_string());
        format!("id={} addr={address}", self.id)
    }
}

/// The connected clients. Job queue libraries find their workers in this list by client name.
#[derive(Debug, Default)]
pub(crate) struct ClientList(Mutex<Vec<Weak<Client>>>);

impl ClientList {
    /// Adds a client, which is in the list until it is dropped.
    pub(crate) fn add(&self, client: Client) -> Arc<Client> {
        let client = Arc::new(client);
        let mut clients = self.0.lock();
        clients.retain(|client| client.strong_count() > 0);
        clients.push(Arc::downgrade(&client));
        client
    }

    /// Returns the number of connected clients, and the number of blocked clients.
    pub(crate) fn count(&self) -> (usize, usize) {
        let clients: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        let blocked = clients.iter().filter(|client| client.is_blocked.load(Ordering::Relaxed)).count();
        (clients.len(), blocked)
    }

    /// Marks the clients that match `filter` as killed, and returns how many were newly marked. The
    /// connection of a killed client closes at its next poll.
    pub(crate) fn kill(&self, filter: &ClientFilter) -> usize {
        let is_selected = |client: &Arc<Client>| match filter {
            ClientFilter::Id(id) => client.id == *id,
            ClientFilter::User(name) => client.user.lock().as_bytes() == &**name,
        };

        let clients = self.0.lock();
        let mut count = 0;
        for client in clients.iter().filter_map(Weak::upgrade).filter(is_selected) {
            let was_killed = client.is_killed.swap(true, Ordering::Relaxed);
            if !was_killed {
                count += 1;
            }
        }
        count
    }

    /// The reply to `CLIENT LIST`: one line for each client.
    pub(crate) fn describe(&self) -> String {
        let clients = self.0.lock();
        let describe = |client: Arc<Client>| {
            let name =
                client.name().map_or_else(String::new, |name| String::from_utf8_lossy(&name).into_owned());
            let [channels, patterns] = *client.subscriptions.lock();
            let user = client.user.lock();
            format!("{} name={name} sub={channels} psub={patterns} user={user}\n", client.describe())
        };
        clients.iter().filter_map(Weak::upgrade).map(describe).collect()
    }
}
