//! The requests that work alike on a node and from outside its cluster.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate::client::{CommandId, CommandName};
use quorate::{ClusterId, Index, Rng};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::call::{Answer, Call, owner_of};
use super::log::Encoded;
use super::parcel::Parcel;
use super::{Error, ErrorKind, LockGuard, Query, StateMachine};
use crate::driver::handle::Tasks;
use crate::sync::Monitor;

/// The time before a singleton or a watch asks again after a failure.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The requests of a [`Client`](super::Client). Each [`ReplicaHandle`](super::ReplicaHandle) of a replica has
/// them too, and sends them to its own node. They work on any runtime. Clones share a connection.
///
/// A future may be dropped at any time. Its answer is then lost, and a command may still take effect. A new
/// call starts from the beginning, so keep the future outside of a `select!` loop.
pub struct ClientHandle<S> {
    pub(super) access: Arc<Access>,
    state: PhantomData<fn() -> S>,
}

/// What handles, guards and watches share.
pub(super) struct Access {
    pub(super) port: Arc<dyn Port>,
    pub(super) tasks: Arc<dyn Tasks>,
    pub(super) timeout: Duration,
    /// The [`VERSION`](StateMachine::VERSION) of this program.
    pub(super) release: u8,
    /// The two halves of the number of the next lock holder. Both begin at random.
    owner: u32,
    next_holder: AtomicU32,
    /// The number of dropped guards whose locks are being released.
    pub(super) releases: Monitor<usize>,
}

/// Sends calls to a cluster: to the node in this process, or over the connection of a client.
pub(super) trait Port: Send + Sync {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Answer, Error>>;

    /// Waits until calls go to a successor of this cluster.
    fn replaced(&self, cluster: ClusterId) -> BoxFuture<'_, ()>;

    /// Waits until no call can succeed any more, and returns why.
    fn closed(&self) -> BoxFuture<'_, Error>;

    /// The error for a wait that has timed out.
    fn unavailable(&self) -> Error;
}

impl<S: StateMachine> ClientHandle<S> {
    pub(super) fn new(port: Arc<dyn Port>, tasks: Arc<dyn Tasks>, timeout: Duration, seed: u64) -> Self {
        let random = Rng::new(seed).next();
        let access = Access {
            port,
            tasks,
            timeout,
            release: S::VERSION,
            owner: owner_of(random),
            next_holder: AtomicU32::new(random as u32),
            releases: Monitor::default(),
        };
        Self { access: Arc::new(access), state: PhantomData }
    }

    /// Executes a command on all nodes, exactly once, and returns its reply. A client repeats it on other
    /// nodes until its timeout.
    ///
    /// # Errors
    /// No majority has answered in time, or the cluster does not use the version of the command. Or the
    /// command has more than [`MAX_COMMAND_BYTES`](super::MAX_COMMAND_BYTES), or [cannot be decoded
    /// again](quorate::codec::round_trip). Or the application has [refused](super::Refusal) it. Or it took
    /// effect, and its reply [cannot be encoded](ErrorKind::Encoding).
    pub async fn command(&self, command: S::Command) -> Result<S::Reply, Error> {
        Ok(self.command_with_index(command).await?.0)
    }

    /// As [`command`](Self::command), and also returns the index of its entry.
    ///
    /// # Errors
    /// As [`command`](Self::command).
    pub async fn command_with_index(&self, command: S::Command) -> Result<(S::Reply, Index), Error> {
        self.execute(Encoded::new::<S>(&command)?).await
    }

    /// As [`command`](Self::command), with an idempotency key of up to 128 bytes. A further command with this
    /// key, from any client or node, has no effect and returns the first reply. So it is safe to repeat after
    /// any error or restart. The cluster remembers the last 65,536 keys, and 32 MiB of replies.
    ///
    /// # Errors
    /// As [`command`](Self::command), or the key was used for a command with another encoding.
    pub async fn command_with_key(
        &self,
        key: impl Into<String>,
        command: S::Command,
    ) -> Result<S::Reply, Error> {
        // `since` matters only for a command that is sent again. A node sends it once, and the session of a
        // client replaces this ID.
        let id = CommandId { since: Index::new(u64::MAX), name: CommandName::Key(key.into()) };
        Ok(self.execute(Encoded { id: Some(Box::new(id)), ..Encoded::new::<S>(&command)? }).await?.0)
    }

    /// As [`command`](Self::command), but the log refuses it unless the guard still has its lock at that
    /// entry. So a holder that was paused changes nothing.
    ///
    /// # Errors
    /// As [`command`](Self::command), or [`ErrorKind::LockLost`].
    pub async fn command_under(&self, guard: &LockGuard, command: S::Command) -> Result<S::Reply, Error> {
        let fence = Some(Box::new(guard.fence.clone()));
        Ok(self.execute(Encoded { fence, ..Encoded::new::<S>(&command)? }).await?.0)
    }

    /// Runs a query after all commands that any node has answered before. This is linearizable.
    ///
    /// # Errors
    /// No majority has answered in time, the nodes do not [serve](super::ReplicaBuilder::serve_query) the
    /// query, or it has failed. Or it has more than 1 MiB, or its reply more than 8 MiB.
    pub async fn query<Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned>(
        &self,
        query: Q,
    ) -> Result<Q::Reply, Error> {
        Ok(self.query_with_index(query).await?.0)
    }

    /// As [`query`](Self::query), and also returns the index of the last entry that it has seen.
    ///
    /// # Errors
    /// As [`query`](Self::query).
    pub async fn query_with_index<
        Q: Query<S, Reply: Serialize + DeserializeOwned> + Serialize + DeserializeOwned,
    >(
        &self,
        query: Q,
    ) -> Result<(Q::Reply, Index), Error> {
        let call = Call::Query(Q::name().into(), Parcel::pack::<S, _>("the query", &query)?);
        decode::<S, _>("the reply to the query", &self.access.port.call(call).await?)
    }

    /// The index of an entry that includes all commands that any node has answered before.
    ///
    /// # Errors
    /// No majority has answered in time.
    pub async fn index(&self) -> Result<Index, Error> {
        let Answer::Index(index) = self.access.port.call(Call::Index).await? else {
            return Err(unexpected_answer());
        };
        Ok(index)
    }

    async fn execute(&self, command: Encoded) -> Result<(S::Reply, Index), Error> {
        let answer = self.access.port.call(Call::Command(command)).await?;
        decode::<S, _>("its reply", &answer).map_err(Error::after_effect)
    }
}

impl Access {
    /// A number that no other lock holder has.
    pub(super) fn new_holder(&self) -> u64 {
        let serial = self.next_holder.fetch_add(1, Ordering::Relaxed);
        u64::from(self.owner) << 32 | u64::from(serial)
    }

    /// Waits until the locks of all dropped guards are released. One whose release fails ends with its lease.
    pub(super) async fn finish_releases(&self) {
        let finished = self.releases.until(|count| (*count == 0).then_some(()));
        self.tasks.until(self.tasks.now().after(self.timeout), finished).await;
    }
}

fn decode<S, T>(role: &str, answer: &Answer) -> Result<(T, Index), Error>
where
    S: StateMachine,
    T: Serialize + DeserializeOwned,
{
    let Answer::Value(index, parcel) = answer else { return Err(unexpected_answer()) };
    Ok((parcel.unpack::<S, _>(role)?, *index))
}

pub(super) fn unexpected_answer() -> Error {
    Error::new(
        ErrorKind::Outdated,
        "the answer does not fit the request: run the same release on clients and nodes",
    )
}

impl<S> Clone for ClientHandle<S> {
    fn clone(&self) -> Self {
        Self { access: Arc::clone(&self.access), state: PhantomData }
    }
}

impl<S> fmt::Debug for ClientHandle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientHandle")
    }
}
