//! Two-phase commit between the databases of several nodes, on any runtime.
//!
//! ```text
//!  Transactions --Begin--> Replica<Coordinator> <--reports-- Participant --calls--> Resource
//!        ^                        |                              ^
//!        +------- outcomes -------+-------- each change ---------+
//! ```
//!
//! [`quorate::two_phase::xa`] makes all decisions. This module passes on commands, calls and results.

mod admin;
mod check;
#[cfg(feature = "prometheus")]
mod metrics;
mod permits;
mod requests;
mod resource;
mod worker;

pub use crate::replica::Refusal;
pub use check::check_resource;
pub use resource::{Resource, ResourceError};

use std::borrow::{Borrow, BorrowMut};
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use quorate::two_phase::xa::{self, Coordinator, Decision, MAX_BRANCHES, Participant};
use quorate::{CommandIndex, TxId};

use crate::admin::Verdict;
use crate::error::Error;
use crate::replica::{self, Replica, ReplicaKind, ReplicaLaunch, ReplicaRuntime, ReplicaSettings, Status};
use crate::start::{self, NodeKind};
use requests::Draft;
use worker::Worker;

/// A runtime that can run futures which may block: the calls to a [`Resource`], and the tasks of
/// [`Shards`](crate::shards::Shards).
pub trait Spawn: ReplicaRuntime {
    /// Runs a future beside the node, or drops it if that is not possible now.
    fn spawn_call(call: BoxFuture<'static, ()>);
}

/// One of up to 15 nodes that change their [`Resource`]s atomically: either all resources apply a
/// transaction, or none does.
///
/// The nodes are [replicas](Replica) of one coordinator. With three or more nodes, a transaction is decided
/// even if any one node fails, and a node that loses its disk recovers from its peers.
/// [`quorate::two_phase::xa`] lists the guarantees.
///
/// Clones refer to the same node, which stops as in a crash when the last one is dropped.
///
/// # Cancel safety
///
/// Each future may be dropped at any time, as in `select!`, and leaves no transaction unfinished.
///
/// - [`transact`](Self::transact) and [`begin`](Self::begin) lose the ID and the outcome. **The transaction
///   may still commit, and a new call without a key begins a second one.** Use a key, or keep the future.
/// - [`resolve`](Self::resolve) and [`resolve_here`](Self::resolve_here) may still take effect, and can be
///   repeated. A [`shutdown`](Self::shutdown) continues once it was polled.
/// - [`remove`](Self::remove) may leave the member in place. Its resource then accepts no transactions for
///   six times the timeout.
/// - All others only wait or read, and lose nothing but their progress.
#[derive_where::derive_where(Clone)]
#[derive(derive_more::Debug)]
#[debug("Transactions({})", self.worker.node.id())]
#[must_use = "dropping the node stops it as in a crash"]
pub struct Transactions<T, R> {
    replica: Replica<Coordinator, R>,
    worker: Arc<Worker>,
    resource: PhantomData<fn() -> T>,
}

/// The settings of one node of [`Transactions`]: the settings of a replica, plus `max_transactions` and
/// `keep_outcomes`. The setting `timeout` also limits each call to the resource. Two nodes in `cluster` are
/// enough to bootstrap a cluster.
pub type Builder<T, R> = start::Builder<Transactions<T, R>>;

/// The settings that [`Transactions`] has besides those of all nodes.
#[doc(hidden)]
#[derive(Debug)]
pub struct TransactionSettings<T> {
    replica: ReplicaSettings,
    resource: Arc<T>,
    limits: xa::Limits,
}

/// The settings of [`Transactions`].
impl<T: Resource, R: Spawn> Builder<T, R> {
    /// Limits the number of prepared transactions in this node's resource, and the number of requests that
    /// this node has in progress. Further transactions wait in the order of their arrival. The database has
    /// to allow at least this many prepared transactions. The default is 100, and the maximum is 4,096.
    pub fn max_transactions(mut self, count: u32) -> Self {
        self.own.limits.branches = count.clamp(1, MAX_BRANCHES as u32);
        self
    }

    /// Sets how many finished transactions with a key the cluster remembers. The cluster remembers the same
    /// number of transactions without a key. **Once a key is forgotten, its writes can commit again.** The
    /// default is 65,536. The cluster uses the largest setting among its nodes, and each node stores the
    /// outcomes in memory.
    pub fn keep_outcomes(mut self, count: u32) -> Self {
        self.own.limits.outcomes = count.max(1);
        self
    }
}

impl<T: Resource, R: Spawn> NodeKind for Transactions<T, R> {
    type Runtime = R;
    type Settings = TransactionSettings<T>;

    fn launch(builder: Builder<T, R>) -> BoxFuture<'static, Result<Self, Error>> {
        let Builder { settings, own: TransactionSettings { replica, resource, limits } } = builder;
        Box::pin(async move {
            let timeout = settings.timeout;
            let participant = Participant::new(settings.address.clone(), R::seed(), limits, timeout);
            let launch = ReplicaLaunch::new(settings, replica);
            let (replica, worker) = Replica::<Coordinator, R>::launch_extended(launch, |handle, node| {
                Worker::new(handle.clone(), node.clone(), participant, limits.branches, timeout)
            })
            .await?;

            worker.start(resource, R::spawn_call);
            Ok(Self { replica: replica.without_commands(), worker, resource: PhantomData })
        })
    }
}

impl<T: Resource, R: Spawn> ReplicaKind for Transactions<T, R> {
    type State = Coordinator;

    fn on_recovery(coordinator: &mut Coordinator, committed: CommandIndex) {
        coordinator.doubt_decisions_after(committed);
    }
}

impl<T> Borrow<ReplicaSettings> for TransactionSettings<T> {
    fn borrow(&self) -> &ReplicaSettings {
        &self.replica
    }
}

impl<T> BorrowMut<ReplicaSettings> for TransactionSettings<T> {
    fn borrow_mut(&mut self) -> &mut ReplicaSettings {
        &mut self.replica
    }
}

impl<T: Resource, R: Spawn> Transactions<T, R> {
    /// Configures the node that the other nodes reach at `address`, as `host:port`, with its log in
    /// `directory`. Transactions refer to the node's `resource` by that address. End with
    /// [`start`](start::Builder::start). The started node completes any transactions that are unfinished in
    /// its resource.
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>, resource: T) -> Builder<T, R> {
        let replica = ReplicaSettings::of::<Self>();
        let limits = xa::Limits { branches: 100, outcomes: 1 << 16 };
        let settings = TransactionSettings { replica, resource: Arc::new(resource), limits };
        Builder::new(Some(replica::doubts::TRANSACTIONS), address, directory, settings)
    }

    /// Runs a transaction. `writes` pairs the address of each resource with its write. Either all resources
    /// apply their writes, or none does.
    ///
    /// Returns when all resources have applied the transaction, or one second after the decision at the
    /// latest. A resource that is down applies the transaction when it is back. To be sure that all resources
    /// have applied it, use [`begin`](Self::begin) and [`applied`](Self::applied).
    ///
    /// # Errors
    /// Those of [`begin`](Self::begin) and [`decided`](Self::decided), and
    /// [`Mixed`](replica::ErrorKind::Mixed).
    pub fn transact(
        &self,
        writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
    ) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        let draft = Draft::new(None, writes);
        Box::pin(async move { worker.transact(draft?).await })
    }

    /// Like [`transact`](Self::transact), with an idempotency key of up to 128 bytes. The writes commit at
    /// most once for a key, so the call is safe to repeat, on any node and after any error. A repeated call
    /// waits for the earlier transaction with this key. It begins a new transaction only if the earlier
    /// transaction was aborted.
    ///
    /// The cluster forgets a key after many later ones, and **a repetition then commits again**.
    /// [`transact_with_key_since`](Self::transact_with_key_since) fails instead.
    ///
    /// # Errors
    /// The errors of [`transact`](Self::transact), or the key was used with other addresses or writes. Even
    /// if an error reports that this call had no effect, an earlier call with the key may have committed.
    pub fn transact_with_key(
        &self,
        key: impl Into<String>,
        writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
    ) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        let draft = Draft::new(Some(key.into()), writes);
        Box::pin(async move { worker.transact(draft?).await })
    }

    /// Like [`transact_with_key`](Self::transact_with_key), but the writes never commit twice, however late
    /// the call is repeated.
    ///
    /// Get `since` from [`mark`](Self::mark) before the first attempt. Keep it with the key, and pass it
    /// unchanged to each attempt.
    ///
    /// # Errors
    /// The errors of [`transact_with_key`](Self::transact_with_key) and of [`mark`](Self::mark).
    /// [`Forgotten`](replica::ErrorKind::Forgotten) if the cluster knows neither the key nor the mark. This
    /// attempt has had no effect then, but an earlier one may have committed: look at the databases.
    pub fn transact_with_key_since(
        &self,
        key: impl Into<String>,
        since: CommandIndex,
        writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
    ) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        let draft = Draft::new(Some(key.into()), writes);
        Box::pin(async move { worker.transact(draft?.since(since)).await })
    }

    /// Returns a mark for [`transact_with_key_since`](Self::transact_with_key_since). The cluster forgets the
    /// mark before any key that is first used after this call. The call costs one entry in the log, and one
    /// mark serves for many keys.
    ///
    /// # Errors
    /// No majority has answered in time, or this node has stopped.
    /// [`Outdated`](replica::ErrorKind::Outdated) if an upgrade of the library is not finished.
    pub fn mark(&self) -> BoxFuture<'static, Result<CommandIndex, Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.mark().await })
    }

    /// Begins a transaction, with or without a [key](Self::transact_with_key). Returns the ID of the
    /// transaction once the transaction is in the log. The transaction runs to its end whether or not a
    /// caller waits for it.
    ///
    /// # Errors
    /// The call fails if an address belongs to no member or is listed twice, or if the writes exceed 64 KiB
    /// each or 1 MiB together. It also fails if a resource is down or busy for the whole timeout, if no
    /// majority answers in time, or if this node stops.
    pub fn begin(
        &self,
        key: Option<&str>,
        writes: impl IntoIterator<Item = (impl AsRef<str>, T::Write)>,
    ) -> BoxFuture<'static, Result<TxId, Error>> {
        let worker = self.worker();
        let draft = Draft::new(key.map(Into::into), writes);
        Box::pin(async move { worker.begin(draft?).await })
    }

    /// Waits until a transaction has committed, for at most twice the timeout. The transaction may have begun
    /// on any node.
    ///
    /// # Errors
    /// [`Aborted`](replica::ErrorKind::Aborted) if the transaction was aborted. That error includes the
    /// message of the resource, and its [`Error::refusal`]. After any other error, the transaction [may have
    /// taken effect](Error::may_have_taken_effect).
    pub fn decided(&self, tx: TxId) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.decided(tx).await })
    }

    /// Waits until a transaction is [`decided`](Self::decided), and then waits up to the timeout until all
    /// its resources have applied it. After a successful return, each read of those databases sees the
    /// transaction.
    ///
    /// # Errors
    /// The errors of [`decided`](Self::decided), or a resource has not applied the transaction in time, or
    /// has [lost](replica::ErrorKind::Mixed) it. If the node of a resource was down at the time of the
    /// decision, a lost transaction looks like a committed one.
    pub fn applied(&self, tx: TxId) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move {
            worker.decided(tx).await?;
            worker.applied(tx, worker.timeout).await
        })
    }

    /// Reads the current state of a transaction. The read is linearizable. `None` does not mean that the
    /// transaction was aborted: the cluster may have forgotten the transaction, or the transaction may still
    /// begin.
    ///
    /// # Errors
    /// No majority has answered in time, or this node has stopped.
    pub fn outcome(&self, tx: TxId) -> BoxFuture<'static, Result<Option<xa::Status>, Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.outcome(move |_| Some(tx)).await })
    }

    /// Reads the [`outcome`](Self::outcome) of the latest transaction with a key. An abort need not be final
    /// for the key: a repeated call that has failed with an unknown outcome may still begin another
    /// transaction.
    ///
    /// # Errors
    /// As [`outcome`](Self::outcome).
    pub fn outcome_of_key(
        &self,
        key: impl Into<String>,
    ) -> BoxFuture<'static, Result<Option<xa::Status>, Error>> {
        let worker = self.worker();
        let key = key.into();
        Box::pin(async move { worker.outcome(move |coordinator| coordinator.find(&key)).await })
    }

    /// Lists the transactions of all resources that wait for an operator or take longer than the timeout,
    /// oldest first. Without a majority, the list has only the transactions that are known to this node or to
    /// its resource.
    ///
    /// After a start, the call waits until this node has a copy of the coordinator, and has compared its
    /// resource with that copy. So it waits without a limit while a restored cluster lacks its majority. A
    /// transaction that only another database knows is listed once that database's node has reported it. A
    /// node that has [`stopped`](Self::stopped) lists only what it has seen unfinished.
    pub fn in_doubt(&self) -> BoxFuture<'static, Vec<xa::Status>> {
        let worker = self.worker();
        Box::pin(async move { worker.in_doubt().await })
    }

    /// Decides a transaction that is [in doubt](Self::in_doubt), for all its resources. **Look at the
    /// databases first.** Commit the transaction if any database has committed it, and abort it if none has.
    ///
    /// If the transaction already has this decision, the call only makes the cluster stop waiting for
    /// resources that have lost the transaction or have left the cluster.
    ///
    /// # Errors
    /// The transaction is unknown or already has the opposite decision, a commit is requested although a vote
    /// is missing, or no majority has answered.
    pub fn resolve(&self, tx: TxId, decision: Decision) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.resolve(tx, decision).await })
    }

    /// Commits or aborts a prepared transaction in this node's resource only, to free its locks while there
    /// is no majority. **The cluster may have made the opposite decision.** In that case, the cluster lists
    /// the transaction as mixed, provided that a majority is back before this node restarts.
    ///
    /// # Errors
    /// The resource has not prepared the transaction, this node has already learned of the opposite decision,
    /// or the resource has not applied the decision in time.
    pub fn resolve_here(&self, tx: TxId, decision: Decision) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.resolve_here(tx, decision).await })
    }

    /// Waits without a limit until this node has joined, reaches a majority, and its resource accepts
    /// transactions.
    ///
    /// # Errors
    /// The node has stopped.
    pub fn ready(&self) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.ready().await })
    }

    /// The members and their leader, as this node sees them.
    #[must_use]
    pub fn status(&self) -> Status {
        self.worker.handle.status()
    }

    /// Checks three things: that the [replica is healthy](replica::ReplicaHandle::health), that this node's
    /// resource answers and [can prepare](Resource::health), and that no transaction waits for an operator.
    ///
    /// # Errors
    /// One of these checks fails. The error gives the reasons.
    pub fn health(&self) -> BoxFuture<'static, Result<Verdict, Error>> {
        let worker = self.worker();
        Box::pin(async move { worker.health().await })
    }

    /// Raises the cluster to the level of this release, as
    /// [that of a replica](crate::replica::ReplicaHandle::finish_upgrade).
    ///
    /// # Errors
    /// A member is down or runs an earlier release, or no majority has answered in time.
    pub fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), Error>> {
        let handle = self.worker().handle.clone();
        Box::pin(async move { handle.finish_upgrade().await })
    }

    /// Removes the member at an address from the cluster. This needs a majority. The call first waits up to
    /// twice the timeout for the member's resource to finish its transactions. Transactions that are still
    /// unfinished then are listed as [in doubt](Self::in_doubt).
    ///
    /// # Errors
    /// As [`replica::ReplicaHandle::remove`].
    pub fn remove(&self, address: &str) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        let address = address.to_owned();
        Box::pin(async move { worker.remove(address).await })
    }

    /// Refuses further transactions, finishes those of this node and of its resource, and shuts the replica
    /// down. A transaction is left for the next start if it takes more than twice the timeout, or if there is
    /// no majority.
    ///
    /// # Errors
    /// As [`Replica::shutdown`].
    pub fn shutdown(&self) -> BoxFuture<'static, Result<(), Error>> {
        let worker = self.worker();
        Box::pin(async move {
            // The shutdown runs as a background task of the node. If it ran in the caller's future, the
            // caller could drop it halfway. The node would then keep running, but refuse all transactions.
            let task_worker = Arc::clone(&worker);
            worker.node.tasks().spawn(Box::pin(async move {
                task_worker.finish_transactions().await;
                let _ = task_worker.handle.shutdown().await;
            }));
            replica::unless_shut_down(worker.node.stopped().await)
        })
    }

    /// Waits until the node has stopped.
    ///
    /// # Errors
    /// As [`Replica::stopped`].
    pub fn stopped(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.replica.stopped()
    }

    /// The underlying replica, for managing roles, backups and locks. It refuses commands.
    pub const fn replica(&self) -> &Replica<Coordinator, R> {
        &self.replica
    }

    /// The handle with which this node sends its own commands, for simulations.
    #[doc(hidden)]
    pub fn coordinator(&self) -> &replica::ReplicaHandle<Coordinator> {
        &self.worker.handle
    }

    fn worker(&self) -> Arc<Worker> {
        Arc::clone(&self.worker)
    }
}
