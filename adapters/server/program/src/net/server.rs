//! Accepts clients.
//!
//! Connections run on the thread of the node, so the only other thread that a request crosses is the thread
//! that writes the log. Connections and the node's state machine alternate in time slices, so heartbeats do
//! not wait for thousands of clients. Encrypted connections need more processor time, and run on other
//! threads.

use super::host::Program;
use super::node::{ServerNode, node_runtime};
use super::operators::{SPARE_CONNECTIONS, SPARE_TIMEOUT, Slot};
use super::{socket, tls};
use crate::monitor::Pages;
use futures_util::stream::{FuturesUnordered, select};
use futures_util::{FutureExt, StreamExt};
use quorate_frontend::{End, Frontend};
use quorate_node::http;
use quorate_node::problem::{Kind, incident};
use quorate_node::system::lengthen_queue;
use quorate_tokio::tls::Tls;
use socket2::{SockRef, TcpKeepalive};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet, unconstrained};
use tokio::time::{Instant, timeout};

/// Time after which the client connections yield, so that the machine can take a step.
const TIME_SLICE_MICROS: u64 = 1_000;
/// Default limit of client connections.
pub const MAX_CONNECTIONS: usize = 4096;
/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
/// Time between two keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of unanswered probes after which the connection is closed.
const KEEPALIVE_RETRIES: u32 = 3;
/// The system buffers about this many bytes that a client is not ready for. With its default of megabytes, a
/// client could read slowly for a minute before the node notices any progress.
#[cfg(target_os = "linux")]
const UNSENT_BYTES: u32 = 128 << 10;
/// Pause after a failed `accept`.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Minimum time between two log lines about refused clients.
const LOG_PAUSE: Duration = Duration::from_secs(10);
/// Time for clients to receive outstanding replies when the server stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves one frontend of a node to clients of the Redis protocol.
#[derive(Debug)]
pub struct Server {
    node: Arc<ServerNode>,
    frontend: Arc<Frontend>,
    max_connections: usize,
    http: Option<TcpListener>,
    tls: Option<Arc<Tls>>,
}

impl Server {
    /// A server for the current frontend of a node, with at most [`MAX_CONNECTIONS`] clients.
    #[must_use]
    pub fn new(node: Arc<ServerNode>) -> Self {
        let frontend = node.frontend();
        Self { node, frontend, max_connections: MAX_CONNECTIONS, http: None, tls: None }
    }

    /// The frontend that this server serves. Set the password on this frontend rather than on
    /// `ServerNode::frontend`: the node may replace its frontend at any time, and a new frontend has no
    /// password.
    #[must_use]
    pub fn frontend(&self) -> Arc<Frontend> {
        Arc::clone(&self.frontend)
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

    /// Serves health checks, metrics and the status page on a socket of their own.
    #[must_use]
    pub fn with_http(self, http: Option<TcpListener>) -> Self {
        Self { http, ..self }
    }

    /// Accepts and serves clients until `stop` becomes true. Clients then receive outstanding replies before
    /// they are disconnected.
    ///
    /// # Errors
    /// The socket cannot move to the thread of the node.
    pub fn spawn(mut self, listener: TcpListener, stop: watch::Receiver<bool>) -> io::Result<JoinHandle<()>> {
        // The clients of a node that has failed arrive all at once.
        lengthen_queue(&listener, self.max_connections);

        // This task ends with the task of the server, even if that task is aborted.
        let mut pages = JoinSet::new();
        if let Some(listener) = self.http.take() {
            lengthen_queue(&listener, 0);
            let node = Pages {
                frontend: self.frontend(),
                node: self.node.handle().clone(),
                clients: Arc::clone(&self.node.program.metrics),
                tls: self.tls.clone(),
                max_connections: self.max_connections,
            };
            pages.spawn(http::serve(node, listener));
        }

        let runtime =
            if self.tls.is_some() { tokio::runtime::Handle::current() } else { node_runtime().clone() };
        let _entered = runtime.enter();
        let listener = TcpListener::from_std(listener.into_std()?)?;
        Ok(runtime.spawn(unconstrained(async move {
            let _pages = pages;
            let time_slice = TimeSlice::new();
            let mut serving = pin!(self.serve(listener, stop, &time_slice));
            poll_fn(|context| {
                time_slice.begin();
                serving.as_mut().poll(context)
            })
            .await;
        })))
    }

    /// Accepts clients and polls their connections until `stop` becomes true. Then waits a limited time for
    /// the clients to receive their outstanding replies.
    async fn serve(&self, listener: TcpListener, mut stop: watch::Receiver<bool>, time_slice: &TimeSlice) {
        let frontend = self.frontend();
        let problems = frontend.problems();
        let program = &self.node.program;
        frontend.set_max_connections(self.max_connections);

        let mut clients = FuturesUnordered::new();
        let mut spares = FuturesUnordered::new();
        let is_crowded = watch::Sender::new(false);
        let mut refused = LogThrottle::default();
        let mut failed = LogThrottle::default();
        let mut stop = pin!(stop.wait_for(|stop| *stop).map(drop));
        loop {
            program.metrics.connections.store(clients.len(), Ordering::Relaxed);
            let is_full = clients.len() >= self.max_connections;
            let can_accept = !is_full || spares.len() < SPARE_CONNECTIONS;
            is_crowded.send_replace(!can_accept);

            let accepted = tokio::select! {
                biased;
                () = &mut stop => break,
                Some(_) = clients.next() => continue,
                Some(admission) = spares.next() => {
                    if let Admission::Refused = admission {
                        self.on_refused(&mut refused, clients.len());
                    }
                    continue;
                }
                accepted = listener.accept(), if can_accept => accepted,
            };

            match accepted {
                Ok((socket, from)) => {
                    let slot = is_full.then(|| Slot(is_crowded.subscribe()));
                    let tls = self.tls.clone();
                    let client = serve_client(self.frontend(), Arc::clone(program), tls, socket, from, slot);
                    let connections = if is_full { &mut spares } else { &mut clients };
                    connections.push(time_slice.run(client));
                }
                // The client closed the connection before it was accepted: no reason to pause.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if let Some(failed) = failed.log() {
                        incident!(problems, Kind::AcceptFailure, %error, failed, "cannot accept clients");
                    }
                    // Pause before the next `accept`, and poll the connected clients meanwhile.
                    let polling = clients.next().then(|_| std::future::pending::<()>());
                    let _ = timeout(RETRY_DELAY, polling).await;
                }
            }

            if time_slice.is_over() {
                tokio::task::yield_now().await;
            }
        }

        frontend.close();
        let draining = select(&mut clients, &mut spares).count();
        let drained = timeout(SHUTDOWN_TIMEOUT, draining).await;
        if drained.is_err() {
            tracing::info!(clients = clients.len(), "stopped before all clients received their replies");
        }
    }

    fn on_refused(&self, throttle: &mut LogThrottle, connected: usize) {
        self.node.program.metrics.refused_connections.add(1);
        if let Some(refused) = throttle.log() {
            incident!(
                self.frontend.problems(),
                Kind::ClientsRefused,
                refused,
                connected,
                "refused new clients: the connection limit is reached; close idle connections, or raise \
                 --connections and the limit of open files (`ulimit -n`)"
            );
        }
    }
}

/// Whether a connection has got as far as its requests.
enum Admission {
    Served,
    Refused,
}

/// The time slice that all clients share, before the other tasks of their thread run.
struct TimeSlice {
    origin: Instant,
    ends_at_micros: AtomicU64,
}

impl TimeSlice {
    fn new() -> Self {
        Self { origin: Instant::now(), ends_at_micros: AtomicU64::new(0) }
    }

    fn now_micros(&self) -> u64 {
        self.origin.elapsed().as_micros() as u64
    }

    fn begin(&self) {
        self.ends_at_micros.store(self.now_micros() + TIME_SLICE_MICROS, Ordering::Relaxed);
    }

    fn is_over(&self) -> bool {
        self.now_micros() > self.ends_at_micros.load(Ordering::Relaxed)
    }

    /// Runs a client's connection, and yields when the time slice is over. A panic ends only this connection.
    async fn run(&self, client: impl Future<Output = io::Result<End>>) -> Admission {
        let mut client = pin!(AssertUnwindSafe(client).catch_unwind());
        let ended = poll_fn(|context| {
            let polled = client.as_mut().poll(context);
            // When the time slice is over, wake this future at once. `FuturesUnordered` takes that as a
            // request to yield to the runtime. Clients that were not polled in this time slice keep their
            // places in its queue.
            if self.is_over() {
                context.waker().wake_by_ref();
            }
            polled
        });

        let ended = ended.await;
        if let Ok(ended @ (Err(_) | Ok(End::Failed | End::TimedOut))) = &ended {
            tracing::debug!(?ended, "client connection failed");
        }
        if let Ok(Err(_)) = ended { Admission::Refused } else { Admission::Served }
    }
}

/// Counts a frequent event and limits how often it is logged.
#[derive(Debug, Default)]
struct LogThrottle {
    count: u64,
    logged: Option<Instant>,
}

impl LogThrottle {
    /// Counts one event. If enough time has passed for another log line, returns the number of events since
    /// the last line.
    fn log(&mut self) -> Option<u64> {
        self.count += 1;
        if self.logged.is_some_and(|logged| logged.elapsed() < LOG_PAUSE) {
            return None;
        }

        self.logged = Some(Instant::now());
        Some(std::mem::take(&mut self.count))
    }
}

/// Serves one client until its connection ends. In a spare `slot`, only an operator is served. A TLS
/// connection runs in a separate task.
async fn serve_client(
    frontend: Arc<Frontend>,
    program: Arc<Program>,
    tls: Option<Arc<Tls>>,
    mut socket: TcpStream,
    address: SocketAddr,
    slot: Option<Slot>,
) -> io::Result<End> {
    socket.set_nodelay(true)?;
    // Without keepalive, the connection of a client that lost power would stay open and count towards the
    // limit.
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_RETRIES);
    SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
    // An error is ignored, because some sandboxes lack this option.
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES);

    let Some(tls) = tls else {
        if let Some(mut slot) = slot {
            slot.admit(&mut socket).await?;
        }
        let connection = frontend.connect(program.time(), Some(address), None);
        return Ok(socket::serve(socket, connection, &program).await);
    };

    // A `JoinSet` aborts its task when this future is dropped.
    let mut task = JoinSet::new();
    task.spawn(async move {
        let (stream, certificate) = match slot {
            None => tls::accept_client(&tls, socket).await?,
            Some(mut slot) => {
                slot.unless_silent(socket.peek(&mut [0])).await?;
                let (mut stream, certificate) =
                    timeout(SPARE_TIMEOUT, tls::accept_client(&tls, socket)).await??;
                slot.admit(&mut stream).await?;
                (stream, certificate)
            }
        };
        let connection = frontend.connect(program.time(), Some(address), certificate);
        Ok(socket::serve(stream, connection, &program).await)
    });
    task.join_next().await.unwrap_or(Ok(Ok(End::Closed)))?
}

#[cfg(test)]
mod tests {
    use super::{LOG_PAUSE, LogThrottle};

    #[tokio::test(start_paused = true)]
    async fn repeated_events_are_counted_between_log_lines() {
        let mut refused = LogThrottle::default();
        assert_eq!([refused.log(), refused.log(), refused.log()], [Some(1), None, None]);
        tokio::time::advance(LOG_PAUSE).await;
        assert_eq!([refused.log(), refused.log()], [Some(3), None]);
    }
}
