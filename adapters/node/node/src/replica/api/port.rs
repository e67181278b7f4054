//! Routes the requests of a handle to its cluster: through the local node, or over the network.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::{BoxFuture, Either, select};
use futures_util::{FutureExt, TryFutureExt};
use quorate::cluster::Level;
use quorate::{ClusterId, CommandIndex};

use super::client::unexpected_answer;
use super::node_port::NodePort;
use crate::error::{Error, ErrorKind};
use crate::event_loop::Input;
use crate::event_loop::handle::Shared;
use crate::replica::remote::request::{Caller, RemoteRequest};
use crate::replica::remote::{Remote, RemoteControl};
use crate::replica::requests::request::{ReadKind, Request};
use crate::replica::types::call::{Answer, Call, LockRequest};
use crate::sync::{Joinable, Monitor};

/// Sends the requests of handles, guards and watches.
pub(crate) enum Port {
    /// To the node in this process. Replies and queries need no encoding.
    Node(Arc<NodePort>),
    /// Over the connection of a client.
    Remote(RemotePort),
}

/// Sends requests to the event loop of a remote client. Dropping the port stops the client.
pub(crate) struct RemotePort {
    pub(crate) shared: Arc<Shared<Remote>>,
    /// The cluster that serves the client.
    pub(crate) cluster: Arc<Monitor<Option<ClusterId>>>,
    /// The level of the last node that has served the client.
    pub(crate) level: Arc<Monitor<Option<Level>>>,
}

impl Port {
    pub(crate) async fn lock(&self, call: LockRequest) -> Result<Answer, Error> {
        match self {
            Self::Node(node) => node.ask(|reply| Request::Lock(call, reply)).await,
            Self::Remote(remote) => remote.call_in_background(Call::from(call)).await,
        }
    }

    /// The level of the cluster. Waits until the node is a member, or until a node has served the client.
    pub(crate) async fn level(&self) -> Result<Level, Error> {
        match self {
            Self::Node(node) => node.level().await,
            Self::Remote(remote) => {
                // The call wakes a dormant client, and fails if no node serves it.
                let failure = async {
                    match remote.call(Call::Index).await {
                        Ok(_) => std::future::pending().await,
                        Err(error) => error,
                    }
                };
                match select(pin!(remote.level.until(|level| *level)), pin!(failure)).await {
                    Either::Left((level, _)) => Ok(level),
                    Either::Right((error, _)) => Err(error),
                }
            }
        }
    }

    /// Waits up to `timeout` for events under a key, after an entry.
    pub(crate) async fn events(
        &self,
        key: String,
        after: CommandIndex,
        timeout: Duration,
    ) -> Result<Answer, Error> {
        match self {
            Self::Node(node) => node.ask(|reply| Request::Watch { key, after, timeout, reply }).await,
            Self::Remote(remote) => remote.call_in_background(Call::Events { key, after, timeout }).await,
        }
    }

    pub(crate) async fn index(&self) -> Result<CommandIndex, Error> {
        match self {
            Self::Node(node) => node.read(ReadKind::Linearizable, |seen| seen.index).await,
            Self::Remote(remote) => match remote.call(Call::Index).await? {
                Answer::Index(index) => Ok(index),
                _ => Err(unexpected_answer()),
            },
        }
    }

    /// Notes that the program gets this error of a [background call](RemotePort::call_in_background).
    pub(crate) fn on_returned(&self, error: &Error) {
        if let Self::Remote(remote) = self {
            remote.on_returned(error);
        }
    }

    /// The cluster that serves a remote client. `None` on a node.
    pub(crate) fn remote_cluster(&self) -> Option<ClusterId> {
        match self {
            Self::Node(_) => None,
            Self::Remote(remote) => remote.cluster.read(|cluster| *cluster),
        }
    }

    /// Waits until a remote client is served by another cluster than `cluster`, as after a restore. Never
    /// returns on a node.
    pub(crate) async fn replaced(&self, cluster: ClusterId) {
        match self {
            Self::Node(_) => std::future::pending().await,
            Self::Remote(remote) => {
                remote.cluster.until(|current| (*current != Some(cluster)).then_some(())).await
            }
        }
    }

    /// Waits until no request can succeed any more, and returns the reason.
    pub(crate) async fn closed(&self) -> Error {
        match self {
            Self::Node(node) => node.stopped().await,
            Self::Remote(_) => Error::client_stopped(),
        }
    }

    /// The error for a wait that has timed out.
    pub(crate) fn unavailable(&self) -> Error {
        match self {
            Self::Node(node) => node.unavailable(),
            Self::Remote(_) => {
                Error::new(ErrorKind::Unavailable, "timed out: check that a majority of the nodes runs")
            }
        }
    }
}

impl RemotePort {
    /// Sends a command, a query or another call, and waits for an answer that the program will see.
    pub(crate) async fn call<T>(&self, call: T) -> Result<Answer, Error>
    where
        (T, Caller): Joinable<RemoteRequest>,
    {
        self.call_in_background(call).await.inspect_err(|error| self.on_returned(error))
    }

    /// Sends a call whose failure the program may never see, so that it does not report a restore.
    pub(crate) async fn call_in_background<T>(&self, call: T) -> Result<Answer, Error>
    where
        (T, Caller): Joinable<RemoteRequest>,
    {
        let (caller, result) = oneshot::channel();
        if let Err(waiting) = self.send((call, caller)) {
            waiting.await?;
        }
        result.await.unwrap_or_else(|_| Err(Error::client_stopped().in_doubt()))
    }

    fn on_returned(&self, error: &Error) {
        if error.kind() == ErrorKind::Restored {
            // The event loop takes controls before requests, and so before the next one of this caller.
            drop(self.shared.inbox.send(Input::Control(RemoteControl::RestoreReported)));
        }
    }

    /// Queues a request, or returns a future that waits for space. That wait is rare. Its future is boxed, so
    /// that it does not enlarge that of each command.
    fn send(&self, request: impl Joinable<RemoteRequest>) -> Result<(), BoxFuture<'_, Result<(), Error>>> {
        let inbox = &self.shared.inbox;
        let wait = |request| inbox.request(request).map_err(|_| Error::client_stopped()).boxed();
        inbox.try_join(request).map_err(|request| wait(request.alone()))
    }
}

impl Drop for RemotePort {
    fn drop(&mut self) {
        drop(self.shared.inbox.send(Input::Control(RemoteControl::Stop)));
    }
}
