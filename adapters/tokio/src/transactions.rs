//! Two-phase commit between the resources of several nodes.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use quorate::two_phase::coordinator::{AbortReason, Outcome, Reason, Request};
use quorate::two_phase::resource::{Call, Calls};
use quorate::two_phase::{self, ByRole, Config, Transaction};
use quorate::{ClusterId, NodeId, Position, SnapshotId, TxId, space::Heap};
use quorate_driver::sync::lock;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use crate::{Error, ErrorKind, Handle, Node, RequestError, Resource, ResourceError, Security, StopReason};

/// Pause after a commit or an abort that has failed, and between two searches for orphans.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A transaction is reported when that many searches in a row have found it prepared.
const SEARCHES_IN_DOUBT: u32 = 40;

type Machine<W> = two_phase::Node<Write<W>, Heap<32, 1024>>;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Write<W>(W);

impl<W: Clone + std::fmt::Debug + Serialize + serde::de::DeserializeOwned + 'static> quorate::Command
    for Write<W>
{
}

/// One of up to 32 nodes that change their [`Resource`]s together or not at all. Each coordinates its own
/// transactions, up to 1,024 at once. `examples/transfers.rs` moves money between PostgreSQL and SQLite.
///
/// **A prepared transaction keeps its locks while its coordinator is down.** So a node has to come back, with
/// its directory. If that is lost or an old copy, the transactions that it lacks stay prepared.
/// [`quorate::two_phase`] has the guarantees. Dropping the value stops the node as in a crash.
#[derive(Debug)]
pub struct Transactions<R: Resource> {
    node: Node<Machine<R::Write>>,
    addresses: Vec<String>,
}

/// The settings of one node of [`Transactions`].
#[derive(Debug)]
#[must_use = "a builder does nothing until it is started"]
pub struct TransactionsBuilder<R> {
    address: String,
    directory: PathBuf,
    resource: R,
    addresses: Vec<String>,
    name: String,
    timeout: Duration,
    security: Option<Arc<dyn Security>>,
}

impl<R: Resource> TransactionsBuilder<R> {
    /// Lists all nodes, this one included. The list never changes its order or its length, and is the same on
    /// all nodes.
    pub fn cluster(self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { addresses: addresses.into_iter().map(Into::into).collect(), ..self }
    }

    /// Names this cluster. A node refuses the peers and the directories of another name, so give each cluster
    /// its own.
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// The time for a call to the resource, and for all votes. The default is 5 s.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Encrypts the connections, for example with `Tls::open(directory)`. **Without it, anyone who can
    /// connect can take part.**
    pub fn security(self, security: Arc<dyn Security>) -> Self {
        Self { security: Some(security), ..self }
    }

    /// Starts the node, which then completes the transactions of its last run. A new cluster works once all
    /// nodes have met.
    ///
    /// # Errors
    /// The list lacks this node, or the port or the directory cannot be used.
    pub async fn start(self) -> Result<Transactions<R>, Error> {
        let Self { address, directory, resource, addresses, name, timeout, security } = self;
        let peers: Vec<_> = (1..).map(NodeId::new).zip(addresses.iter().cloned()).collect();
        let (id, ids) =
            (id_of(&addresses, &address, ErrorKind::Setup)?, Vec::from_iter(peers.iter().map(|(id, _)| *id)));
        let config = Config {
            vote_timeout: timeout,
            allows_one_phase: false,
            has_resources: true,
            ..Config::new(id, &ids)
        };
        let worker = Arc::new(Worker { resource, calls: Mutex::default(), changed: Notify::new(), timeout });
        let observer = Arc::clone(&worker);
        let cluster = SnapshotId::of(Position::ORIGIN, format!("{name}/{}", ids.len()).as_bytes()).digest;
        let builder =
            Node::<Machine<R::Write>>::builder(ClusterId::new(cluster), id, config).observe(move |event| {
                if let ByRole::Participant(event) = event {
                    lock(&observer.calls).on_event(&event);
                    observer.changed.notify_one();
                }
            });
        let builder =
            security.into_iter().fold(builder.peers(peers).listen(address), crate::Builder::security);
        let node = builder.start_in(directory, crate::DiskStorage::options_for(64 << 20)).await?;
        let handle = node.handle().clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = handle.stopped() => {}
                _ = async { tokio::join!(worker.call_resource(&handle), worker.find_orphans(&handle)) } => {}
            }
        });
        Ok(Transactions { node, addresses })
    }
}

impl<R: Resource> Transactions<R> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its log in `directory`.
    pub fn at(
        address: impl Into<String>,
        directory: impl Into<PathBuf>,
        resource: R,
    ) -> TransactionsBuilder<R> {
        let (address, directory, name) = (address.into(), directory.into(), String::new());
        let (addresses, timeout) = (vec![address.clone()], Duration::from_secs(5));
        TransactionsBuilder { address, directory, resource, addresses, name, timeout, security: None }
    }

    /// Makes the resource at each address apply its write, or none of them. Returns once the decision to
    /// commit is durable. The resources apply it right after that.
    ///
    /// # Errors
    /// A resource has refused, or a node has not voted in time: nothing has changed. Or this node has
    /// stopped.
    pub async fn transact(
        &self,
        writes: impl IntoIterator<Item = (impl AsRef<str>, R::Write)>,
    ) -> Result<(), Error> {
        let part =
            |(at, write): (&str, _)| Ok((id_of(&self.addresses, at, ErrorKind::Refused)?, Write(write)));
        let parts: Result<Vec<_>, Error> =
            writes.into_iter().map(|(at, write)| part((at.as_ref(), write))).collect();
        let transaction =
            Transaction::of(parts?).map_err(|invalid| Error::new(ErrorKind::Refused, invalid))?;
        let aborted =
            |reason| Err(Error::new(ErrorKind::Aborted, format!("the transaction was aborted: {reason}")));
        match self.node.handle().request(ByRole::Coordinator(Request::Begin(transaction))).await {
            Ok(Some(Outcome::Committed)) => Ok(()),
            Ok(Some(Outcome::Aborted(AbortReason::VotedAbort(node)))) => aborted(format!(
                "the resource at {} has refused or failed",
                self.addresses[node.get() as usize - 1]
            )),
            Ok(_) => {
                aborted("not all nodes have voted in time; check that they and their resources run".into())
            }
            Err(RequestError::Refused(ByRole::Coordinator(refusal))) => {
                let kind =
                    if refusal.reason == Reason::Busy { ErrorKind::Unavailable } else { ErrorKind::Refused };
                Err(Error::new(kind, refusal.reason))
            }
            Err(RequestError::Stopped(reason)) => Err(Error::from(reason).in_doubt()),
            Err(error) => Err(Error::new(ErrorKind::Stopped, error)),
        }
    }

    /// Stops the node. Its next start completes the transactions in progress.
    ///
    /// # Errors
    /// The node had stopped before, for this reason.
    pub async fn shutdown(&self) -> Result<(), Error> {
        self.node.handle().shutdown().await;
        self.stopped().await
    }

    /// Waits until the node has stopped.
    ///
    /// # Errors
    /// It was not shut down: its disk has failed, or has lost its data.
    pub async fn stopped(&self) -> Result<(), Error> {
        match self.node.handle().stopped().await {
            StopReason::Shutdown => Ok(()),
            reason => Err(reason.into()),
        }
    }
}

fn id_of(addresses: &[String], address: &str, kind: ErrorKind) -> Result<NodeId, Error> {
    let id = (1..).zip(addresses).find_map(|(id, listed)| (listed == address).then_some(NodeId::new(id)));
    id.ok_or_else(|| {
        Error::new(kind, format!("{address} is not in `cluster`, which has {}", addresses.join(", ")))
    })
}

struct Worker<R: Resource> {
    resource: R,
    calls: Mutex<Calls<Write<R::Write>>>,
    changed: Notify,
    timeout: Duration,
}

impl<R: Resource> Worker<R> {
    async fn call_resource(self: &Arc<Self>, node: &Handle<Machine<R::Write>>) {
        let mut running = JoinSet::new();
        loop {
            for (tx, call) in std::iter::from_fn(|| lock(&self.calls).next_call()) {
                running.spawn(Arc::clone(self).call(tx, call));
            }
            let (tx, is_ok) = tokio::select! {
                () = self.changed.notified() => continue,
                Some(Ok(ended)) = running.join_next() => ended,
            };
            let Some(request) = lock(&self.calls).on_result(tx, is_ok) else { continue };
            // After any other error, the vote may be in the log.
            if let Err(RequestError::Refused(_)) = node.request(ByRole::Participant(request)).await {
                lock(&self.calls).on_refusal(request);
            }
        }
    }

    async fn call(self: Arc<Self>, tx: TxId, call: Call<Write<R::Write>>) -> (TxId, bool) {
        let result = match &call {
            Call::Prepare(Write(write)) => self.limit(async { self.resource.prepare(tx, write).await }).await,
            Call::Commit => self.limit(async { self.resource.commit(tx).await }).await,
            Call::Abort => self.limit(async { self.resource.abort(tx).await }).await,
        };
        match (&result, call) {
            (Ok(()), _) => {}
            (Err(error), Call::Prepare(_)) => debug!(%tx, "the resource votes to abort: {error}"),
            (Err(error), call) => {
                warn!(code = "Q208", %tx, ?call, "the resource cannot apply a decision; trying again: {error}");
                sleep(RETRY_DELAY).await;
            }
        }
        (tx, result.is_ok())
    }

    async fn find_orphans(&self, node: &Handle<Machine<R::Write>>) {
        let mut searches = BTreeMap::<TxId, u32>::new();
        loop {
            match self.limit(async { self.resource.prepared().await }).await {
                Ok(prepared) => {
                    let count = |tx| (tx, searches.get(&tx).map_or(1, |count| count.saturating_add(1)));
                    searches = prepared.into_iter().map(count).collect();
                    for (&tx, &count) in &searches {
                        self.on_prepared(node, tx, count).await;
                    }
                }
                Err(error) => {
                    warn!(code = "Q208", "the resource cannot list its prepared transactions: {error}")
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn on_prepared(&self, node: &Handle<Machine<R::Write>>, tx: TxId, searches: u32) {
        if searches == SEARCHES_IN_DOUBT {
            warn!(
                code = "Q209", %tx,
                "a transaction stays prepared: start its coordinator; if the log of that node is lost or an old \
                 copy, commit or abort it in the database, as the other databases have"
            );
        }
        let Some(inquiry) = lock(&self.calls).on_prepared(tx) else { return };
        // The next search repeats it.
        let _ = node.request(ByRole::Participant(inquiry)).await;
    }

    async fn limit<T>(
        &self,
        call: impl Future<Output = Result<T, ResourceError>>,
    ) -> Result<T, ResourceError> {
        let ended = timeout(self.timeout, AssertUnwindSafe(call).catch_unwind()).await;
        ended.map_err(|_| format!("no answer within {:?}", self.timeout))?.map_err(|_| "it panicked")?
    }
}
