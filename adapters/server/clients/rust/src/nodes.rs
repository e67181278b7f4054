//! Sends requests to one node of a cluster, and fails over to the next node if that node fails.

use crate::clock;
use crate::error::{Error, NodeErrors, is_full, is_login_refused};
use crate::resolver::{FAST_LOOKUP, Resolver};
use crate::runtime::Runtime;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, Cmd, ConnectionAddr, ConnectionInfo, RedisError, RedisResult, RetryMethod,
    Value,
};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Time limit for a new connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two pings of a node.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Pause after all nodes have failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of connections that are kept for later requests.
const MAX_IDLE: usize = 8;

/// The nodes of a cluster. `current` is the index of the node that receives requests.
pub(crate) struct Nodes {
    clients: Vec<Client>,
    resolver: Resolver,
    current: watch::Sender<usize>,
    /// No node has answered yet.
    is_connecting: bool,
    /// Connections without a request, each with the index of its node.
    idle: Mutex<Vec<(usize, MultiplexedConnection)>>,
    /// Tracks the open sessions: each session holds a receiver of this channel until the session is closed.
    pub(crate) sessions: watch::Sender<()>,
    /// Runs the sessions and the connections.
    pub(crate) runtime: Runtime,
}

impl Nodes {
    /// Connects to the first node that answers a ping. If no node answers and a DNS lookup is still running,
    /// waits for the lookups and tries once more.
    pub(crate) async fn connect(clients: Vec<Client>) -> Result<Self, Error> {
        let nodes = Self {
            clients,
            resolver: Resolver::default(),
            current: watch::Sender::new(0),
            is_connecting: true,
            idle: Mutex::default(),
            sessions: watch::Sender::new(()),
            runtime: Runtime::for_caller(),
        };

        let mut lookups = JoinSet::new();
        for node_index in 0..nodes.clients.len() {
            let resolver = nodes.resolver.clone();
            let name = nodes.address(node_index).to_string();
            lookups.spawn(async move { resolver.look_up(&name).await });
        }
        let mut lookups = std::pin::pin!(lookups.join_all());
        let is_lookup_slow = timeout(FAST_LOOKUP, &mut lookups).await.is_err();

        let ping = || nodes.request_once(CONNECT_TIMEOUT, || redis::cmd("PING"));
        match ping().await {
            Err(Error::Unavailable(_)) if is_lookup_slow => {
                lookups.await;
                ping().await?
            }
            reply => reply?,
        };
        Ok(Self { is_connecting: false, ..nodes })
    }

    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.clients.len()).unwrap_or(u32::MAX - 1)
    }

    /// Sends a request until a node replies or `deadline` has passed. Several nodes may execute the request,
    /// so it must be idempotent.
    pub(crate) async fn request(
        &self,
        deadline: Duration,
        node_timeout: Duration,
        command: impl Fn() -> Cmd,
    ) -> Result<Value, Error> {
        let mut last_error = Error::no_reply();
        loop {
            let result = tokio::select! {
                result = self.request_once(node_timeout, &command) => result,
                () = clock::sleep_until(deadline) => return Err(last_error),
            };
            match result {
                Err(error @ Error::Unavailable(_)) => last_error = error,
                result => return result,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Sends a request to each node until one replies, and waits up to `node_timeout` for each.
    pub(crate) async fn request_once(
        &self,
        node_timeout: Duration,
        command: impl Fn() -> Cmd,
    ) -> Result<Value, Error> {
        let mut current = self.current.subscribe();
        let mut errors = Vec::new();
        let mut node_index = *current.borrow();

        while errors.len() < self.clients.len() {
            let is_current = *current.borrow() == node_index;
            let value = tokio::select! {
                value = timeout(node_timeout, self.send(node_index, command())) => value,
                // Another request has failed at this node and switched to the next node. Follow that switch.
                Ok(next) = current.wait_for(|current| *current != node_index), if is_current => {
                    node_index = *next;
                    continue;
                }
                error = self.ping_until_failure(node_index), if !is_current => Ok(Err(error)),
            };

            let error = match value.unwrap_or_else(|_| Err(timed_out())) {
                Ok(value) => return Ok(value),
                // The address now belongs to another cluster. The other nodes may still have the session.
                Err(error) if error.code() == Some("WRONGCLUSTER") => error,
                Err(error) if is_full(&error) => error,
                Err(error) if matches!(error.retry_method(), RetryMethod::NoRetry) => {
                    return Err(Error::refused(&error));
                }
                Err(error) => error,
            };

            // Later requests try the other nodes, because a new password reaches them one by one.
            if is_login_refused(&error) && self.is_connecting {
                return Err(Error::Unavailable(NodeErrors::new(&[(self.address(node_index), error)])));
            }

            // A node that is merely at capacity remains the current node, because it still serves the
            // requests that it has accepted, such as waits for locks.
            let is_busy = error.code() == Some("TRYAGAIN");
            if !is_busy {
                self.idle().retain(|(node, _)| *node != node_index);
                self.fail_over_from(node_index);
            }
            errors.push((self.address(node_index), error));

            let next = (node_index + 1) % self.clients.len();
            node_index = if is_busy || !is_current { next } else { *current.borrow() };
        }

        Err(Error::Unavailable(NodeErrors::new(&errors)))
    }

    /// Pings a node until a ping fails, and returns the error. Lease renewals detect only a failure of the
    /// current node. A request that waits at another node relies on these pings to detect a failure.
    async fn ping_until_failure(&self, node_index: usize) -> RedisError {
        loop {
            match timeout(CONNECT_TIMEOUT, self.send(node_index, redis::cmd("PING"))).await {
                Ok(Ok(_)) => tokio::time::sleep(PING_INTERVAL).await,
                Ok(Err(error)) => return error,
                Err(_) => return timed_out(),
            }
        }
    }

    /// Sends a command to one node, over an idle connection or a new one. After a successful reply, the
    /// connection returns to the pool of idle connections.
    async fn send(&self, node_index: usize, command: Cmd) -> RedisResult<Value> {
        // If this future is dropped before the reply, its connection is closed, which cancels a wait for a
        // lock.
        let mut connection = match self.take_idle(node_index) {
            Some(connection) => connection,
            None => self.open(node_index).await?,
        };
        let value = command.query_async(&mut connection).await?;

        let mut idle = self.idle();
        if idle.len() < MAX_IDLE {
            idle.push((node_index, connection));
        }
        Ok(value)
    }

    /// Opens a connection on the client's runtime, because a renewal may use it later.
    async fn open(&self, node_index: usize) -> RedisResult<MultiplexedConnection> {
        let node = self.clients[node_index].get_connection_info().clone();
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_dns_resolver(self.resolver.clone())
            .set_response_timeout(None);

        let mut opening = JoinSet::new();
        let open =
            async { timeout(CONNECT_TIMEOUT, handshake(node, config)).await.map_err(|_| timed_out())? };
        opening.spawn_on(open, &self.runtime.handle);
        opening.join_next().await.expect("it has a task").map_err(io::Error::from)?
    }

    /// Selects the next node, unless another request has already failed over from the node `node_index`.
    fn fail_over_from(&self, node_index: usize) {
        let next = (node_index + 1) % self.clients.len();
        self.current.send_if_modified(|current| {
            let must_switch = *current == node_index && next != node_index;
            if must_switch {
                *current = next;
            }
            must_switch
        });
    }

    fn address(&self, node_index: usize) -> &ConnectionAddr {
        self.clients[node_index].get_connection_info().addr()
    }

    fn take_idle(&self, node_index: usize) -> Option<MultiplexedConnection> {
        let mut idle = self.idle();
        let position = idle.iter().position(|(node, _)| *node == node_index)?;
        Some(idle.swap_remove(position).1)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(usize, MultiplexedConnection)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Nodes {
    /// Lists only the addresses, because the URLs may contain passwords.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries((0..self.clients.len()).map(|node_index| self.address(node_index))).finish()
    }
}

/// Connects to a node, and waits for its first reply. A full node sends one error and disconnects. The
/// `redis` crate would lose that error in its own handshake, which waits for several replies.
async fn handshake(
    node: ConnectionInfo,
    config: AsyncConnectionConfig,
) -> RedisResult<MultiplexedConnection> {
    let settings = node.redis_settings().clone().set_skip_set_lib_name();
    let client = Client::open(node.set_redis_settings(settings))?;
    let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;

    let mut greeting = redis::cmd("CLIENT");
    greeting.arg("SETINFO").arg("LIB-NAME").arg(env!("CARGO_PKG_NAME"));
    // Other error replies are ignored, because the user may lack the permission for this command.
    match connection.send_packed_command(&greeting).await?.extract_error() {
        Err(error) if is_full(&error) => Err(error),
        Ok(_) | Err(_) => Ok(connection),
    }
}

fn timed_out() -> RedisError {
    io::Error::from(io::ErrorKind::TimedOut).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// A node with the same reply to all requests, except for a handshake without a login.
    async fn node(reply: &'static str) -> Client {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("redis://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut buffer = [0; 1024];
                    while let Ok(read @ 1..) = socket.read(&mut buffer).await {
                        let received = String::from_utf8_lossy(&buffer[..read]);
                        let is_handshake = received.contains("SETINFO") && !received.contains("AUTH");
                        let reply = if is_handshake { "+OK\r\n" } else { reply };
                        let replies = reply.repeat(received.matches('*').count());
                        socket.write_all(replies.as_bytes()).await.expect("it listens");
                    }
                });
            }
        });
        Client::open(url).expect("a URL")
    }

    #[tokio::test]
    async fn node_of_another_cluster_is_left_for_the_next() {
        let nodes = vec![node(":7\r\n").await, node("-WRONGCLUSTER not here\r\n").await];
        let nodes = Nodes::connect(nodes).await.expect("one answers");
        nodes.fail_over_from(0);
        let reply = nodes.request_once(Duration::MAX, || redis::cmd("LOCK.RENEW")).await;
        assert_eq!(reply.expect("one answers"), Value::Int(7));
        assert_eq!(*nodes.current.borrow(), 0);
    }

    #[tokio::test]
    async fn refused_login_ends_only_the_first_search_for_a_node() {
        let serving = node(":7\r\n").await;
        let address = node("-WRONGPASS no\r\n").await.get_connection_info().addr().to_string();
        let refusing = Client::open(format!("redis://:word@{address}")).expect("a URL");
        assert!(Nodes::connect(vec![refusing.clone(), serving.clone()]).await.is_err());

        let nodes = Nodes::connect(vec![serving, refusing]).await.expect("one answers");
        nodes.fail_over_from(0);
        let reply = nodes.request_once(Duration::MAX, || redis::cmd("LOCK.OBSERVE")).await;
        assert_eq!(reply.expect("one answers"), Value::Int(7));
    }

    #[tokio::test]
    async fn full_node_is_left_for_the_next() {
        let full = node("-ERR max number of clients reached\r\n").await;
        let login = format!("redis://:word@{}", full.get_connection_info().addr());
        let nodes = vec![full, Client::open(login).expect("a URL"), node(":7\r\n").await];
        assert_eq!(*Nodes::connect(nodes).await.expect("one answers").current.borrow(), 2);
    }

    #[tokio::test]
    async fn node_at_capacity_stays_in_use_and_others_get_its_request() {
        let nodes = vec![node("-TRYAGAIN busy\r\n").await, node("").await, node(":7\r\n").await];
        let nodes = Nodes::connect(nodes).await.expect("one answers");
        // The node that hangs gets a wait without limit.
        let reply = nodes.request_once(Duration::MAX, || redis::cmd("LOCK.ACQUIRE")).await;
        assert_eq!(reply.expect("one answers"), Value::Int(7));
        assert_eq!(*nodes.current.borrow(), 0);
    }
}
