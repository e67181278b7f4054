//! A lock session, which a task of its own renews.

use crate::clock;
use crate::error::Error;
use crate::nodes::{Nodes, Reply};
use crate::request::Request;
use quorate::lock_service::LocalLease;
use redis::{Value, cmd};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Shortest and longest time limit for one node before the next is used.
const NODE_TIMEOUT_RANGE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));
/// Time limit for closing a session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Extra time for the reply to `LOCK.ACQUIRE` after the end of the wait.
const REPLY_GRACE: Duration = Duration::from_secs(2);
/// Pause before a lock is requested again after the wait was cancelled too early, and between failed
/// renewals.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// What this client knows about the lease of a session.
#[derive(Clone, Debug)]
struct Lease {
    local: LocalLease,
    /// Why it was lost, or why the last attempt to renew it failed.
    error: Option<Error>,
}

/// An open session. Its task closes it when this is dropped.
#[derive(Debug)]
pub(crate) struct Session {
    nodes: Arc<Nodes>,
    id: u64,
    lease: watch::Receiver<Lease>,
    keeper: JoinHandle<Result<(), Error>>,
}

impl Session {
    /// Opens a session.
    pub(crate) async fn open(nodes: &Arc<Nodes>, ttl: Duration, deadline: Duration) -> Result<Self, Error> {
        // Integers of the protocol are signed.
        let client = RandomState::new().build_hasher().finish() >> 1;
        let ttl_millis = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let open = || cmd("LOCK.OPEN").arg(client).arg(ttl_millis).take();
        let reply = nodes.request(deadline, node_timeout(ttl, nodes.count()), open).await?;
        let id = number(&reply.value)?;
        let (sender, lease) = watch::channel(Lease { local: confirmed(&reply, ttl), error: None });
        let keeper = tokio::spawn(keep(Arc::clone(nodes), id, ttl, sender));
        Ok(Self { nodes: Arc::clone(nodes), id, lease, keeper })
    }

    /// Waits for a lock until `deadline`. Returns its fencing token. Fails with [`Error::Expired`] if the
    /// session may have ended.
    pub(crate) async fn acquire(&self, request: &Request, deadline: Duration) -> Result<u64, Error> {
        let left = || deadline.saturating_sub(clock::now());
        loop {
            // Each node has time to reply, also if one hangs until the end of the wait.
            let acquire = self.nodes.request(
                deadline.saturating_add(REPLY_GRACE * self.nodes.count()),
                left().saturating_add(REPLY_GRACE),
                || request.command(self.id, left()),
            );
            let reply = tokio::select! {
                reply = acquire => reply?,
                _ = self.jeopardy(Duration::ZERO) => return Err(Error::Expired),
            };
            match reply.value {
                // Rule client.late: A grant is refused if this program was paused until after its lease
                // before it read it.
                _ if self.remaining().is_zero() => return Err(Error::Expired),
                Value::Nil if left().is_zero() => return Err(Error::NotAcquired),
                // Somebody has cancelled the wait, or its time was over earlier at the node than here.
                Value::Nil => tokio::time::sleep(RETRY_DELAY).await,
                token => return number(&token),
            }
        }
    }

    /// Replaces the value of a lock that the session holds.
    pub(crate) async fn set_value(&self, name: &str, token: u64, value: &str) -> Result<(), Error> {
        let update = || cmd("LOCK.UPDATE").arg(self.id).arg(name).arg(token).arg("VALUE").arg(value).take();
        let lease_end = self.lease.borrow().local.ends_at();
        let reply = self.nodes.request(lease_end, NODE_TIMEOUT_RANGE.1, update).await?;
        if number(&reply.value)? == 1 { Ok(()) } else { Err(Error::Expired) }
    }

    /// Time for which the session surely exists if it is not renewed.
    pub(crate) fn remaining(&self) -> Duration {
        self.lease.borrow().local.remaining(clock::now())
    }

    /// Waits until less than `margin` of the lease is left. Returns why it was not renewed.
    pub(crate) async fn jeopardy(&self, margin: Duration) -> Error {
        let mut lease = self.lease.clone();
        loop {
            let Lease { local, error } = lease.borrow_and_update().clone();
            let at = local.ends_at().saturating_sub(margin);
            if at <= clock::now() {
                return error.unwrap_or_else(Error::no_reply);
            }
            tokio::select! {
                () = clock::sleep_until(at) => (),
                Ok(()) = lease.changed() => (),
            }
        }
    }

    /// Closes the session, which releases its locks. Fails if it has ended before, or if no node answers.
    pub(crate) async fn close(self) -> Result<(), Error> {
        let Self { lease, keeper, .. } = self;
        drop(lease);
        keeper.await.unwrap_or(Err(Error::Expired))
    }
}

/// Renews a session until it ends or nobody needs it any more, and closes it.
async fn keep(nodes: Arc<Nodes>, id: u64, ttl: Duration, lease: watch::Sender<Lease>) -> Result<(), Error> {
    let _open = nodes.sessions.subscribe();
    let lost = tokio::select! {
        error = renew_until_lost(&nodes, id, ttl, &lease) => Err(error),
        () = lease.closed() => Ok(()),
    };
    if let Err(error) = &lost {
        lease.send_replace(Lease { local: LocalLease::LOST, error: Some(error.clone()) });
    }
    // If the session exists although the lease is over here, others get its locks at once.
    let node_timeout = CLOSE_TIMEOUT / (nodes.count() + 1);
    let close =
        nodes.request(clock::now() + CLOSE_TIMEOUT, node_timeout, || cmd("LOCK.CLOSE").arg(id).take());
    let closed = close.await;
    lost.and(closed.map(|_| ()))
}

/// Renews a session after each quarter of its lease. Returns when it may have expired.
async fn renew_until_lost(nodes: &Nodes, id: u64, ttl: Duration, lease: &watch::Sender<Lease>) -> Error {
    let node_timeout = node_timeout(ttl, nodes.count());
    loop {
        let local = lease.borrow().local;
        clock::sleep_until(local.renew_at()).await;
        let renewal = tokio::select! {
            renewal = nodes.request_once(node_timeout, || cmd("LOCK.RENEW").arg(id).take()) => renewal,
            () = clock::sleep_until(local.ends_at()) => return lease.borrow().error.clone().unwrap_or_else(Error::no_reply),
        };
        match renewal {
            Ok(reply) => _ = lease.send_replace(Lease { local: confirmed(&reply, ttl), error: None }),
            Err(error @ Error::Unavailable(_)) => {
                lease.send_modify(|lease| lease.error = Some(error));
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) => return error,
        }
    }
}

/// The lease that a renewal has acknowledged.
fn confirmed(renewal: &Reply, ttl: Duration) -> LocalLease {
    // Rule client.lease: The lease runs from the time when its renewal was sent. The cluster's begins later.
    let begins_at = renewal.sent_at;
    LocalLease::confirmed(ttl, begins_at)
}

/// Time limit for one node. Even if a minority hangs, a session is renewed in the second quarter of its
/// lease. The other half is for a holder that needs time to stop.
fn node_timeout(ttl: Duration, node_count: u32) -> Duration {
    let majority = node_count / 2 + 1;
    (ttl / 4 / majority).clamp(NODE_TIMEOUT_RANGE.0, NODE_TIMEOUT_RANGE.1)
}

fn number(value: &Value) -> Result<u64, Error> {
    redis::from_redis_value_ref(value).map_err(|_| Error::unexpected(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    const TTL: Duration = Duration::from_millis(1500);

    /// A node that replies to the request `last` after a delay, and to nothing more. Returns the time of that
    /// request.
    async fn serve(listener: TcpListener, last: &str, delay: Duration, reply: &str) -> (TcpStream, Duration) {
        let (mut socket, _) = listener.accept().await.expect("somebody connects");
        let mut buffer = [0; 1024];
        loop {
            let read = socket.read(&mut buffer).await.expect("a request");
            let received = String::from_utf8_lossy(&buffer[..read]);
            if received.contains(last) {
                let received_at = clock::now();
                tokio::time::sleep(delay).await;
                socket.write_all(reply.as_bytes()).await.expect("it listens");
                return (socket, received_at);
            }
            let replies = ":7\r\n".repeat(received.matches('*').count());
            socket.write_all(replies.as_bytes()).await.expect("it listens");
        }
    }

    async fn listen() -> (TcpListener, redis::Client) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("redis://{}", listener.local_addr().expect("an address"));
        (listener, redis::Client::open(url).expect("a URL"))
    }

    async fn open(nodes: Vec<redis::Client>, ttl: Duration) -> Session {
        let nodes = Nodes::connect(nodes).await.expect("one answers");
        Session::open(&Arc::new(nodes), ttl, clock::now() + TTL).await.expect("one answers")
    }

    /// A session at a node that replies to one renewal. Returns the time at which the node received it.
    async fn renewed(delay: Duration, renewal: &'static str) -> (Session, TcpStream, Duration) {
        let (listener, client) = listen().await;
        let node = tokio::spawn(serve(listener, "LOCK.RENEW", delay, renewal));
        let session = open(vec![client], TTL).await;
        let (socket, received_at) = node.await.expect("no panic");
        (session, socket, received_at)
    }

    #[tokio::test]
    async fn lease_runs_from_sending_of_acknowledged_renewal() {
        let (session, _socket, received_at) = renewed(Duration::from_millis(200), "+OK\r\n").await;
        let mut lease = session.lease.clone();
        lease.changed().await.expect("it is renewed");
        let ends_at = lease.borrow().local.ends_at();
        assert!(ends_at > received_at && ends_at <= received_at + TTL, "{ends_at:?}, {received_at:?}");
        let error = session.jeopardy(Duration::ZERO).await;
        assert!(matches!(error, Error::Unavailable(_)) && clock::now() >= ends_at, "{error}");
    }

    #[tokio::test]
    async fn unknown_session_loses_the_lease_at_once() {
        let (session, _socket, received_at) = renewed(Duration::ZERO, "-NOSESSION ended\r\n").await;
        assert_eq!(session.jeopardy(Duration::ZERO).await, Error::Expired);
        assert!(clock::now() < received_at + TTL && session.remaining().is_zero());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn grant_that_is_read_after_the_lease_is_refused() {
        let ttl = Duration::from_millis(100);
        // Several attempts, because the reply and the end of the lease are noticed in a random order.
        for _ in 0..10 {
            let (listener, client) = listen().await;
            tokio::spawn(serve(listener, "LOCK.RENEW", Duration::ZERO, ""));
            let (session, request) = (open(vec![client], ttl).await, Request::exclusive("x"));
            let acquire = async {
                let acquired = session.acquire(&request, clock::now() + TTL).await;
                assert!(acquired == Err(Error::Expired) || !session.remaining().is_zero(), "{acquired:?}");
            };
            tokio::join!(acquire, async { std::thread::sleep(ttl) });
        }
    }

    #[tokio::test]
    async fn session_is_renewed_in_half_of_its_lease_if_a_node_hangs() {
        let ((hanging, first), (listener, second)) = (listen().await, listen().await);
        let _hanging = tokio::spawn(serve(hanging, "LOCK.RENEW", Duration::ZERO, ""));
        tokio::spawn(serve(listener, "none", Duration::ZERO, ""));
        let session = open(vec![first, second.clone(), second], 8 * TTL).await;
        let mut lease = session.lease.clone();
        tokio::select! {
            biased;
            error = session.jeopardy(4 * TTL) => panic!("{error}"),
            renewed = lease.changed() => renewed.expect("it is renewed"),
        }
    }

    #[tokio::test]
    async fn short_wait_goes_on_at_another_node_if_one_hangs() {
        let ((hanging, first), (listener, second)) = (listen().await, listen().await);
        let _hanging = tokio::spawn(serve(hanging, "LOCK.ACQUIRE", Duration::ZERO, ""));
        tokio::spawn(serve(listener, "none", Duration::ZERO, ""));
        let session = open(vec![first, second], Duration::from_secs(60)).await;
        assert_eq!(session.acquire(&Request::exclusive("x"), clock::now()).await, Ok(7));
    }

    #[tokio::test]
    async fn session_is_closed_at_another_node_if_one_hangs() {
        let ((hanging, first), (listener, second)) = (listen().await, listen().await);
        // Its connection is open as long as this handle exists.
        let _hanging = tokio::spawn(serve(hanging, "LOCK.CLOSE", Duration::ZERO, ""));
        tokio::spawn(serve(listener, "none", Duration::ZERO, ""));
        assert_eq!(open(vec![first, second], Duration::from_secs(15)).await.close().await, Ok(()));
    }
}
