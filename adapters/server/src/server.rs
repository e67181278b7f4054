//! Accepts clients and runs one task for each.

use crate::admission::Admission;
use crate::connection::{Connection, SMALL_BYTES};
use crate::http;
use crate::leader_monitor;
use crate::lock_groups::StoreGroups;
use crate::metrics::ClientMetrics;
use crate::scripts::{Interpreters, ScriptCache};
use crate::store::Store;
use crate::users::{Client, ClientList, Users};
use quorate_kv::lock_sessions::{LockSessions, SubsessionCache};
use quorate_tokio::Stream;
use quorate_tokio::tls::Tls;
use socket2::{SockRef, TcpKeepalive};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Default limit of client connections.
pub const MAX_CONNECTIONS: usize = 4096;
/// Silence after which TCP asks if a client is still there, and the pause before it asks again.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Unanswered questions after which the connection ends.
const KEEPALIVE_RETRIES: u32 = 3;
/// Maximum number of large requests that clients send at the same time, and of large replies that they receive. Each
/// takes up to two or four MiB.
const MAX_LARGE: usize = 64;
/// Maximum size of the pipelines whose clients do not read yet.
const BACKLOGS_BYTES: usize = 128 << 20;
/// Pause after a failed `accept`, and time limit for the error to a refused client.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum time between two log lines about refused clients.
const LOG_PAUSE: Duration = Duration::from_secs(10);
/// Time for clients to receive outstanding replies when the server stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a store to clients of the Redis protocol.
#[derive(Debug)]
pub struct Server<S> {
    pub(crate) store: Arc<S>,
    pub(crate) scripts: Arc<ScriptCache>,
    pub(crate) interpreters: Interpreters,
    /// A permit for each backup.
    pub(crate) backups: Arc<Semaphore>,
    /// Random number of this server, by which clients recognize it at several addresses.
    pub(crate) run_id: u64,
    /// The numbers that [`unique_number`](Self::unique_number) has returned.
    numbers: AtomicU64,
    pub(crate) metrics: ClientMetrics,
    pub(crate) max_connections: usize,
    /// Time after which a silent client is disconnected.
    pub(crate) idle_timeout: Option<Duration>,
    pub(crate) large_requests: Admission,
    pub(crate) large_replies: Admission,
    /// A permit for each [`SMALL_BYTES`] of the pipelines whose clients do not read yet.
    pub(crate) backlogs: Semaphore,
    subsessions: Mutex<SubsessionCache>,
    http: Option<TcpListener>,
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) users: Arc<Users>,
    pub(crate) clients: ClientList,
}

impl<S: Store> Server<S> {
    /// A server of `store` with at most [`MAX_CONNECTIONS`] clients.
    #[must_use]
    pub fn new(store: Arc<S>) -> Self {
        let interpreters = Interpreters::new(store.placement().groups().count());
        Self {
            store,
            scripts: Arc::default(),
            interpreters,
            backups: Arc::new(Semaphore::new(1)),
            run_id: RandomState::new().build_hasher().finish(),
            numbers: AtomicU64::new(0),
            metrics: ClientMetrics::default(),
            max_connections: MAX_CONNECTIONS,
            idle_timeout: None,
            large_requests: Admission::new(MAX_LARGE, 0),
            large_replies: Admission::new(MAX_LARGE, 0),
            backlogs: Semaphore::new(BACKLOGS_BYTES / SMALL_BYTES),
            subsessions: Mutex::default(),
            http: None,
            tls: None,
            users: Arc::default(),
            clients: ClientList::default(),
        }
    }

    /// Sets the limit of client connections.
    #[must_use]
    pub fn with_max_connections(self, max_connections: usize) -> Self {
        Self { max_connections, ..self }
    }

    /// Encrypts the connections of clients.
    #[must_use]
    pub fn with_tls(self, tls: Option<Arc<Tls>>) -> Self {
        Self { tls, ..self }
    }

    /// Checks the logins of clients with these users.
    #[must_use]
    pub fn with_users(self, users: Arc<Users>) -> Self {
        Self { users, ..self }
    }

    /// Disconnects clients that have been silent for this long.
    #[must_use]
    pub fn with_idle_timeout(self, idle_timeout: Option<Duration>) -> Self {
        Self { idle_timeout, ..self }
    }

    /// Serves health checks and metrics on a socket of their own.
    #[must_use]
    pub fn with_http(self, listener: Option<TcpListener>) -> Self {
        Self { http: listener, ..self }
    }

    /// Returns a number for an attempt or a pipeline. Other servers are unlikely to use the same one.
    pub(crate) fn unique_number(&self) -> u64 {
        self.run_id.wrapping_add(self.numbers.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn lock_sessions(&self) -> LockSessions<StoreGroups<'_, S>> {
        LockSessions::new(StoreGroups { store: &*self.store, subsessions: &self.subsessions })
    }

    /// Serves one client over any stream until either end closes it or `stop` becomes true.
    ///
    /// # Errors
    /// The stream failed.
    #[doc(hidden)]
    pub async fn serve_stream(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        id: i64,
        stop: watch::Receiver<bool>,
    ) -> io::Result<()> {
        Connection::new(self, stream, Client::new(id, None, None)).run(stop).await
    }

    /// Accepts and serves clients until `stop` becomes true. Clients then receive outstanding replies before
    /// they are disconnected.
    pub async fn serve(mut self, listener: TcpListener, mut stop: watch::Receiver<bool>) {
        let http = self.http.take();
        let server = Arc::new(self);
        let mut clients = JoinSet::new();
        // A set of one, so that it ends with this future, also if that is dropped.
        let (mut background, watched) = (JoinSet::new(), Arc::clone(&server));
        background.spawn(async move {
            tokio::join!(watched.users.follow(&*watched.store), leader_monitor::watch(&*watched.store));
        });
        if let Some(http) = http {
            let server = Arc::clone(&server);
            background.spawn(async move { http::serve(&server, http).await });
        }
        let mut id = 0;
        let (mut refused, mut failed) = (Repeated::default(), Repeated::default());
        loop {
            server.metrics.connections.store(clients.len(), Ordering::Relaxed);
            let accepted = tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => break,
                Some(_) = clients.join_next() => continue,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((socket, _)) if clients.len() >= server.max_connections => {
                    server.metrics.refused_connections.add(1);
                    if let Some(refused) = refused.log() {
                        tracing::warn!(
                            code = "Q501",
                            refused,
                            connected = clients.len(),
                            "refused new clients: the connection limit is reached; close idle connections, or raise \
                             --connections and the limit of open files (`ulimit -n`)"
                        );
                    }
                    // A client that waits for a TLS handshake could not read the error.
                    if server.tls.is_none() {
                        reject_client(socket).await;
                    }
                }
                Ok((socket, from)) => {
                    id += 1;
                    let (front, stop) = (Arc::clone(&server), stop.clone());
                    clients.spawn(async move {
                        if let Err(error) = serve_client(&front, socket, (id, from), stop).await {
                            tracing::debug!(%from, %error, "client connection failed");
                        }
                    });
                }
                // The client closed the connection before it was accepted: no reason to pause.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if let Some(failed) = failed.log() {
                        tracing::warn!(code = "Q303", %error, failed, "cannot accept clients; retrying");
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        background.abort_all();
        let drained = async { while clients.join_next().await.is_some() {} };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, drained).await.is_err() {
            tracing::info!(clients = clients.len(), "stopped before all clients received their replies");
        }
    }
}

impl Server<crate::Replica> {
    /// Runs [`serve`](Self::serve) in a task. Programs and tests share the code that is compiled for this function.
    pub fn spawn(self, listener: TcpListener, stop: watch::Receiver<bool>) -> tokio::task::JoinHandle<()> {
        tokio::spawn(self.serve(listener, stop))
    }
}

/// Counts a frequent event and limits how often it is logged.
#[derive(Debug, Default)]
struct Repeated {
    count: u64,
    logged: Option<Instant>,
}

impl Repeated {
    /// Counts one event. Returns the number since the last log line if another line is due.
    fn log(&mut self) -> Option<u64> {
        self.count += 1;
        if self.logged.is_some_and(|logged| logged.elapsed() < LOG_PAUSE) {
            return None;
        }
        self.logged = Some(Instant::now());
        Some(std::mem::take(&mut self.count))
    }
}

async fn serve_client<S: Store>(
    server: &Server<S>,
    socket: TcpStream,
    (id, address): (i64, SocketAddr),
    stop: watch::Receiver<bool>,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    // Otherwise the connection of a client that lost its power stays open, and counts towards the limit.
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_RETRIES);
    SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
    let (stream, role): (Box<dyn Stream>, _) = match &server.tls {
        Some(tls) => crate::tls::accept_client(tls, socket).await?,
        None => (Box::new(socket), None),
    };
    let client = Client::new(id, Some(address), role);
    Connection::new(server, stream, client).run(stop).await
}

/// Sends an error and closes the connection.
async fn reject_client(mut socket: TcpStream) {
    let written = socket.write_all(b"-ERR max number of clients reached\r\n");
    let _ = tokio::time::timeout(RETRY_DELAY, written).await;
}

#[cfg(test)]
mod tests {
    use super::{LOG_PAUSE, Repeated};

    #[tokio::test(start_paused = true)]
    async fn repeated_events_are_counted_between_log_lines() {
        let mut refused = Repeated::default();
        assert_eq!([refused.log(), refused.log(), refused.log()], [Some(1), None, None]);
        tokio::time::advance(LOG_PAUSE).await;
        assert_eq!([refused.log(), refused.log()], [Some(3), None]);
    }
}
