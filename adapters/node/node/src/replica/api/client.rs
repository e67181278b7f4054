//! The requests that work alike on a node and from outside its cluster.

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use quorate::exactly_once::sequencer::owner_of;
use quorate::{CommandIndex, Rng};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::locks::{Sessions, Singletons};
use super::port::Port;
use super::query;
use crate::error::{Error, ErrorKind};
use crate::event_loop::handle::Tasks;
use crate::replica::requests::request::ReadKind;
use crate::replica::types::call::Answer;
use crate::replica::types::parcel::Parcel;
use crate::replica::{LockGuard, Query, StateMachine};
use crate::sync::Monitor;

/// The time before a singleton or a watch asks again after a failure.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The requests of a [`Client`](crate::replica::Client). A [`ReplicaHandle`](crate::replica::ReplicaHandle)
/// offers the same requests, and sends them to its local node. The requests work on any runtime. Clones share
/// a connection.
///
/// A future may be dropped at any time. Its answer is then lost, and a command may still take effect. A new
/// call starts from the beginning, so keep the future outside of a `select!` loop.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("ClientHandle")]
pub struct ClientHandle<S> {
    pub(crate) access: Arc<Access>,
    /// False for the handle that a service lends to its program, because only the service knows its commands.
    pub(crate) accepts_commands: bool,
    state: PhantomData<fn() -> S>,
}

/// The connection to the cluster and the settings, which handles, lock guards and watches share.
pub(crate) struct Access {
    pub(crate) port: Port,
    pub(crate) tasks: Arc<dyn Tasks>,
    pub(crate) timeout: Duration,
    /// The number of a lock holder has `owner` as its upper half, and the next value of `next_holder` as its
    /// lower half. Both start at random.
    owner: u32,
    next_holder: AtomicU32,
    pub(super) sessions: Sessions,
    pub(super) singletons: Monitor<Singletons>,
    /// The number of dropped guards whose locks are being released.
    pub(crate) releases: Monitor<usize>,
}

impl<S: StateMachine> ClientHandle<S> {
    pub(crate) const fn new(access: Arc<Access>) -> Self {
        Self { access, accepts_commands: true, state: PhantomData }
    }

    /// Executes a command on all nodes, exactly once, and returns its reply. The command is durable on a
    /// majority by then. A client repeats it on other nodes until the timeout.
    /// [`request`](Self::request) combines a command with a key and a guard.
    ///
    /// A command of a new [version](quorate::State::version_of) fails with [`ErrorKind::Outdated`] until
    /// [the upgrade is finished](crate::replica::ReplicaHandle::finish_upgrade).
    ///
    /// # Errors
    /// No majority has answered in time, the cluster does not use the version of the command, or this node
    /// has stopped. Or the command has more than [`MAX_COMMAND_BYTES`](crate::replica::MAX_COMMAND_BYTES), or
    /// [cannot be decoded again](quorate::codec::round_trip). Or the application has
    /// [refused](crate::replica::Refusal) it. Or it took effect, and its reply [cannot be
    /// encoded](ErrorKind::Encoding) for a client. Or the command has more than 64 levels of nesting.
    pub async fn command(&self, command: S::Command) -> Result<S::Reply, Error> {
        Ok(self.request(command).send().await?.0)
    }

    /// As [`command`](Self::command), and also returns its [index](quorate::EntryMeta::index).
    ///
    /// # Errors
    /// As [`command`](Self::command).
    pub async fn command_with_index(&self, command: S::Command) -> Result<(S::Reply, CommandIndex), Error> {
        self.request(command).send().await
    }

    /// As [`command`](Self::command), with an idempotency key of up to 128 bytes. A further command with this
    /// key, from any client or node, has no effect and returns the first reply.
    ///
    /// **The cluster keeps the key for at least a minute** of cluster time after the first execution,
    /// whatever other callers do. Within that time, the call is safe to repeat after any error or restart.
    /// Later the key is forgotten once its space is needed, and **a repetition then takes effect again**.
    /// [`command_with_key_since`](Self::command_with_key_since) fails instead.
    /// [`Limits::keys`](crate::Limits::keys) sets the time and the size of the table.
    ///
    /// A reply of up to 64 bytes is kept as long as its key. Of larger replies, a node keeps the last 32 MiB.
    ///
    /// # Errors
    /// As [`command`](Self::command), or the key was used for a command with another encoding.
    /// [`ErrorKind::Overloaded`], without an effect, if the table is full of keys that have not expired.
    /// [`ErrorKind::ReplyLost`] if the command was executed before, and only its key is left.
    pub async fn command_with_key(
        &self,
        key: impl Into<String>,
        command: S::Command,
    ) -> Result<S::Reply, Error> {
        Ok(self.request(command).key(key).send().await?.0)
    }

    /// As [`command_with_key`](Self::command_with_key), but the command never takes effect twice, however
    /// late it is repeated.
    ///
    /// Read `since` with [`index`](Self::index) before the first attempt, from the same cluster or shard.
    /// Keep it with the key, and pass it unchanged to each attempt. One index serves for many keys.
    ///
    /// # Errors
    /// As [`command_with_key`](Self::command_with_key). [`ErrorKind::Forgotten`] if the cluster does not know
    /// the key, and has forgotten keys that were used after `since`. This attempt has had no effect then, but
    /// an earlier one may have: read the state to find out.
    pub async fn command_with_key_since(
        &self,
        key: impl Into<String>,
        since: CommandIndex,
        command: S::Command,
    ) -> Result<S::Reply, Error> {
        Ok(self.request(command).key_since(key, since).send().await?.0)
    }

    /// As [`command`](Self::command), but the command is refused unless the guard still holds its lock at the
    /// command's position in the log. A holder that was paused until its lease expired therefore changes
    /// nothing.
    ///
    /// # Errors
    /// As [`command`](Self::command), or [`ErrorKind::LockLost`].
    pub async fn command_under(&self, guard: &LockGuard, command: S::Command) -> Result<S::Reply, Error> {
        Ok(self.request(command).under(guard).send().await?.0)
    }

    /// Runs a query after all commands that any node has answered before. This is linearizable.
    ///
    /// # Errors
    /// No majority has answered in time, or the query has failed. For a client also: the nodes do not
    /// [serve](crate::replica::ReplicaBuilder::serve_query) the query, it has more than 1 MiB, or its reply
    /// more than 8 MiB.
    pub async fn query<Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned>(
        &self,
        query: Q,
    ) -> Result<Q::Reply, Error> {
        Ok(self.query_with_index(query).await?.0)
    }

    /// As [`query`](Self::query), and also returns the index of the last entry that the query has seen.
    ///
    /// # Errors
    /// As [`query`](Self::query).
    pub async fn query_with_index<
        Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned,
    >(
        &self,
        query: Q,
    ) -> Result<(Q::Reply, CommandIndex), Error> {
        self.query_in_background(query).await.inspect_err(|error| self.access.port.on_returned(error))
    }

    /// A query whose error reports a restore only once it is [returned](Port::on_returned).
    pub(crate) async fn query_in_background<Q>(&self, query: Q) -> Result<(Q::Reply, CommandIndex), Error>
    where
        Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned,
    {
        match &self.access.port {
            Port::Node(node) => {
                node.read(ReadKind::Linearizable, |seen| Ok((query::run::<S, Q>(query, &seen)?, seen.index)))
                    .await?
            }
            Port::Remote(remote) => {
                let call = (Q::name(), Parcel::pack::<S, _>("the query", &query)?);
                let (index, reply) = value_of(remote.call_in_background(call).await?)?;
                Ok((reply.unpack::<S, _>("the reply to the query")?, index))
            }
        }
    }

    /// The index of an entry that includes all commands that any node has answered before.
    ///
    /// # Errors
    /// No majority has answered in time.
    pub async fn index(&self) -> Result<CommandIndex, Error> {
        self.access.port.index().await
    }
}

impl Access {
    pub(crate) fn new(port: Port, tasks: Arc<dyn Tasks>, timeout: Duration, seed: u64) -> Arc<Self> {
        let random = Rng::new(seed).next();
        Arc::new(Self {
            port,
            tasks,
            timeout,
            owner: owner_of(random),
            next_holder: AtomicU32::new(random as u32),
            sessions: Sessions::default(),
            singletons: Monitor::default(),
            releases: Monitor::default(),
        })
    }

    /// A number that no other lock holder has.
    pub(crate) fn new_holder(&self) -> u64 {
        let serial = self.next_holder.fetch_add(1, Ordering::Relaxed);
        u64::from(self.owner) << 32 | u64::from(serial)
    }

    /// Waits up to `timeout` until the locks of all dropped guards are released. A lock whose release fails
    /// expires with its lease.
    pub(crate) async fn finish_releases(&self, timeout: Duration) {
        let finished = self.releases.until(|count| (*count == 0).then_some(()));
        self.tasks.until(self.tasks.now().after(timeout), finished).await;
    }
}

pub(super) fn value_of(answer: Answer) -> Result<(CommandIndex, Parcel), Error> {
    let Answer::Value(index, parcel) = answer else { return Err(unexpected_answer()) };
    Ok((index, parcel))
}

pub(crate) fn unexpected_answer() -> Error {
    Error::new(
        ErrorKind::Outdated,
        "the answer does not fit the request: run the same release on clients and nodes",
    )
}
