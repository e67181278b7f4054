//! A replicated store: one node of a cluster.

mod peers;

use crate::admission::Admission;
use crate::backup::FrozenGroup;
use crate::channels::Channels;
use crate::comparison::{Differences, MAX_DIGESTS, compare};
use crate::disk::VersionNote;
use crate::disk_monitor::DiskUsage;
use crate::events::{EventCounters, EventHandler};
use crate::group_admission::{GroupAdmission, TRANSACTIONS_BYTES, weight};
use crate::machine::{Group, MAX_TRANSACTIONS, Machine, settings};
use crate::node_list::NodeList;
use crate::observed_node::{NodeCounters, ObservedNode};
use crate::placement::{Placement, group_index};
use crate::round_trips::{self, RoundTrips};
use crate::sagas::ReadyQueues;
use crate::store::{HeuristicOutcome, InDoubt, Store, TransactionOutcome, Unavailable};
use crate::tls::Tls;
use crate::upgrade::Release;
use crate::waiters::{self, Waiters};
use futures_util::future::{BoxFuture, FutureExt, try_join_all};
use quorate::lock_service;
use quorate::raft::{Member, Status};
use quorate::replicated::Replicated;
use quorate::transaction::{self, Failure, Outcome, Reason, Request};
use quorate::{ClusterId, GroupId, Index, NodeId, Timestamp, TxId, saga};
use quorate_disk::DiskSpace;
use quorate_kv::keyspace::{Blob, Command, OperationReply, Query, Reply, Transaction, WriteSet};
use quorate_kv::service::{self, LockCommand, LockTable, Pipeline, SagaCommand, SagaQueryReply, Service};
use quorate_tokio::{
    ClusterKey, DiskStorage, Handle, Histogram, Limits, Node, RequestError, StartError, StopReason,
};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

/// Longest pause between two attempts to connect to a peer.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Time in which each peer tries to connect.
const FOUNDING_TIME: Duration = MAX_BACKOFF.saturating_mul(2);

/// Settings of a [`Replica`].
#[derive(Debug)]
pub struct ReplicaConfig {
    /// Cluster ID; peers with another one are rejected.
    pub cluster: ClusterId,
    /// ID of this node.
    pub id: NodeId,
    /// Peer addresses of all nodes, including this one.
    pub peers: BTreeMap<NodeId, String>,
    /// The running cluster that this node joins, if it was never a member before.
    pub joins: Option<ClusterKey>,
    /// Address at which this node serves clients.
    pub client_address: String,
    /// Number of groups; the same on all nodes.
    pub groups: u64,
    /// Socket for connections from peers.
    pub listener: TcpListener,
    /// Certificates for the connections to peers and from them. `None` if they are not encrypted.
    pub tls: Option<Arc<Tls>>,
    /// Data directory of this node.
    pub disk: DiskStorage,
}

/// One node of a replicated store. Dropping it stops the node as a crash would.
pub struct Replica {
    node: Node<Machine>,
    placement: Placement,
    /// Indexed by group.
    admission: Vec<GroupAdmission>,
    transactions: Admission,
    /// The time at which this node saw that a node was removed from all groups.
    removed_at: Mutex<BTreeMap<NodeId, Instant>>,
    differences: Differences,
    ready_queues: Arc<ReadyQueues>,
    channels: Arc<Channels>,
    counters: Arc<EventCounters>,
    round_trips: RoundTrips,
    /// The data directory.
    data: PathBuf,
    pub(crate) release: Release,
    /// The version of the commands that the cluster uses, as far as this node knows.
    pub(crate) version: AtomicU8,
    pub(crate) version_note: Arc<VersionNote>,
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replica({})", self.handle().id())
    }
}

impl Replica {
    /// Starts a node from its data directory.
    ///
    /// # Errors
    /// The stored state cannot be read or restored.
    pub fn start(config: ReplicaConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        // Each crate that awaits an `async fn` compiles it again, and this one contains the whole machine.
        Box::pin(Self::start_release(config, Release::THIS))
    }

    pub(crate) async fn start_release(config: ReplicaConfig, release: Release) -> Result<Self, StartError> {
        let ReplicaConfig { cluster, id, peers, joins, client_address, groups, listener, tls, disk } = config;
        let nodes: Vec<_> = peers.keys().copied().collect();
        let settings = settings(id, &nodes, joins.is_some(), groups);
        let admission: Vec<_> = (0..groups).map(|_| GroupAdmission::default()).collect();
        let (ready_queues, counters) = (Arc::<ReadyQueues>::default(), Arc::<EventCounters>::default());
        let channels = Arc::<Channels>::default();
        let (digests, received) = mpsc::channel(MAX_DIGESTS);
        let mut events = EventHandler {
            waiters: admission.iter().map(|group| Arc::clone(&group.waiters)).collect(),
            ready_queues: Arc::clone(&ready_queues),
            channels: Arc::clone(&channels),
            digests,
            counters: Arc::clone(&counters),
            leaders: BTreeMap::new(),
        };
        let node =
            Node::builder(wire_cluster_id(cluster, groups), id, settings).peers(peers).listener(listener);
        let limits = Limits { max_backoff: MAX_BACKOFF, ..Limits::default() };
        let node = node.client_address(client_address).command_version(release.version).limits(limits);
        let node = node.observe(move |event| events.handle(event));
        let node = if let Some(cluster) = joins { node.joining(cluster) } else { node };
        let node = if let Some(tls) = tls { node.security(tls) } else { node };
        let transactions = Admission::new(MAX_TRANSACTIONS, TRANSACTIONS_BYTES);
        let data = disk.directory().to_owned();
        let started = node_runtime().spawn(node.start(disk)).await;
        let node = started.map_err(|_| StartError::RestorePanicked)??;
        let differences = Differences::default();
        tokio::spawn(compare(node.handle().clone(), received, Arc::clone(&differences)));
        let round_trips = RoundTrips::default();
        tokio::spawn(round_trips::measure(node.handle().clone(), Arc::clone(&round_trips)));
        let removed_at = Mutex::default();
        let version_note = Arc::new(VersionNote::new(&data, groups));
        Ok(Self {
            node,
            placement: Placement::new(groups),
            admission,
            transactions,
            removed_at,
            differences,
            ready_queues,
            channels,
            counters,
            round_trips,
            data,
            release,
            version: AtomicU8::new(1),
            version_note,
        })
    }

    /// Transfers the leadership of all groups to other nodes, as far as that is possible within four election timeouts.
    /// Call it before the clients of a node that stops are disconnected.
    pub async fn resign(&self) {
        self.handle().hand_over().await;
    }

    /// A node of a new cluster may be an earlier one that has lost its data: gives the others time to tell it.
    pub async fn found_cluster(&self) {
        self.handle().lineage().set_founding(true);
        tokio::time::sleep(FOUNDING_TIME).await;
        self.handle().lineage().set_founding(false);
    }

    /// Stops the node after its accepted writes are durable. Pending requests fail with an error.
    pub async fn shutdown(&self) -> StopReason {
        self.handle().shutdown().await
    }

    /// Stops the node as a crash would, and waits until its storage is closed. Takes effect when the last
    /// clone of the `Arc` is dropped, so the caller stops the servers of this replica first.
    pub async fn kill(self: Arc<Self>) -> StopReason {
        let handle = self.handle().clone();
        drop(self);
        handle.stopped().await
    }

    /// Waits until the node has stopped, and returns the reason.
    pub async fn stopped(&self) -> StopReason {
        self.handle().stopped().await
    }

    /// Peers that a node with a new data directory must connect to before it votes. Empty for any other node.
    #[must_use]
    pub fn waiting_for(&self) -> Vec<NodeId> {
        self.handle().lineage().waiting_for()
    }

    pub(crate) fn handle(&self) -> &Handle<Machine> {
        self.node.handle()
    }

    fn admission(&self, group: GroupId) -> &GroupAdmission {
        &self.admission[group_index(group)]
    }
}

/// The threads of the nodes of this process. Heartbeats therefore do not wait for the requests of thousands of clients.
fn node_runtime() -> &'static Runtime {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        let threads =
            Builder::new_multi_thread().worker_threads(1).thread_name("quorate-node").enable_all().build();
        threads.expect("the system can start threads")
    });
    &RUNTIME
}

/// The cluster ID in the handshake. It includes the number of groups, so that nodes with different numbers
/// reject each other.
const fn wire_cluster_id(cluster: ClusterId, groups: u64) -> ClusterId {
    ClusterId::new(cluster.get() ^ (groups << 48))
}

impl Replica {
    async fn submit_command(
        &self,
        group: GroupId,
        command: service::Command,
    ) -> Result<impl Future<Output = Result<Outcome<Service>, Unavailable>> + use<>, Unavailable> {
        self.submit(self.admission(group).of(&command), Request::Command { group, command }).await
    }

    async fn submit_query(
        &self,
        group: GroupId,
        query: service::Query,
    ) -> Result<Outcome<Service>, Unavailable> {
        self.submit(&self.admission(group).queries, Request::Query { group, query }).await?.await
    }

    /// Applies a command to the lock table of a group. Also returns the index of its entry.
    async fn apply_lock_command(
        &self,
        group: GroupId,
        command: LockCommand,
    ) -> Result<(lock_service::Reply, Index), Unavailable> {
        match self.submit_command(group, service::Command::Lock(command)).await?.await? {
            Outcome::Applied { reply: service::Reply::Lock(reply), entry } => Ok((reply, entry.index)),
            outcome => Err(outcome_error(outcome)),
        }
    }

    /// Submits a request after admission control has granted its permits.
    async fn submit(
        &self,
        admission: &Admission,
        request: Request<Service>,
    ) -> Result<impl Future<Output = Result<Outcome<Service>, Unavailable>> + use<>, Unavailable> {
        let version = (self.release.version_of)(&request);
        if version > self.version.load(Ordering::Relaxed) {
            self.use_version(version).await?;
        }
        let permit = admission.acquire(weight(&request)).await?;
        let submitted = self.handle().submit(request).await?;
        Ok(permit.wait_for(submitted.outcome()))
    }

    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        self.handle().inspect(read).await.map_err(|_| Unavailable::Stopped)
    }
}

impl Store for Replica {
    fn placement(&self) -> &Placement {
        &self.placement
    }

    async fn command(
        &self,
        group: GroupId,
        command: Command,
    ) -> Result<impl Future<Output = Result<Reply, Unavailable>> + use<>, Unavailable> {
        Ok(self.submit_command(group, service::Command::Keyspace(command)).await?.map(keyspace_reply))
    }

    async fn pipelined_command(
        &self,
        group: GroupId,
        pipeline: Pipeline,
        command: Command,
    ) -> Result<BoxFuture<'static, Result<Reply, Unavailable>>, Unavailable> {
        let command = match self.placement.single_group() {
            // Only transactions over several groups make commands wait.
            Some(_) => service::Command::Keyspace(command),
            None => service::Command::Pipelined(pipeline, command),
        };
        Ok(self.submit_command(group, command).await?.map(keyspace_reply).boxed())
    }

    async fn settle(&self) -> Result<(), Unavailable> {
        let admissions = self.admission.iter().flat_map(|group| [&group.commands, &group.upkeep]);
        let admissions: Vec<_> = admissions.chain([&self.transactions]).collect();
        for admission in admissions {
            admission.finish_overdue().await;
        }
        // The session of this node applies its commands in order. Those before an empty one have been applied or skipped.
        let pass =
            async |group| self.command(group, Command::Transaction(Transaction::default())).await?.await;
        try_join_all(self.placement.groups().map(pass)).await.map(drop)
    }

    async fn transact(
        &self,
        write_sets: Vec<(GroupId, WriteSet)>,
    ) -> Result<TransactionOutcome, Unavailable> {
        let transact = Request::Transact { write_sets };
        match self.submit(&self.transactions, transact).await?.await? {
            Outcome::Committed { results } => Ok(TransactionOutcome::Committed(results)),
            Outcome::Aborted { reason, .. } => Ok(TransactionOutcome::Aborted(reason)),
            outcome => Err(outcome_error(outcome)),
        }
    }

    async fn query(&self, group: GroupId, query: Query) -> Result<OperationReply, Unavailable> {
        match self.submit_query(group, service::Query::Keyspace(query)).await? {
            Outcome::Queried(service::QueryReply::Keyspace(reply)) => Ok(reply),
            outcome => Err(outcome_error(outcome)),
        }
    }

    async fn query_batch(
        &self,
        group: GroupId,
        queries: Vec<Query>,
    ) -> Result<Vec<OperationReply>, Unavailable> {
        match self.submit_query(group, service::Query::Batch(queries)).await? {
            Outcome::Queried(service::QueryReply::Batch(replies)) => Ok(replies),
            outcome => Err(outcome_error(outcome)),
        }
    }

    async fn query_local(&self, group: GroupId, query: Query) -> Result<OperationReply, Unavailable> {
        let read = move |machine: &Machine| {
            let group = machine.groups().get(group)?;
            Some(group.application().application().keyspace.query_committed(group.time(), &query))
        };
        self.inspect(read).await?.ok_or(Unavailable::Stopped)
    }

    async fn lock_command(
        &self,
        group: GroupId,
        command: LockCommand,
    ) -> Result<lock_service::Reply, Unavailable> {
        Ok(self.apply_lock_command(group, command).await?.0)
    }

    async fn acquire(
        &self,
        group: GroupId,
        command: LockCommand,
    ) -> Result<lock_service::Reply, Unavailable> {
        let table = GroupLocks(self, group);
        tokio::select! {
            ended = self.admission(group).waiters.acquire(&table, command) => ended,
            _ = self.stopped() => Err(Unavailable::Stopped),
        }
    }

    async fn lock_query(
        &self,
        group: GroupId,
        query: lock_service::Query,
    ) -> Result<lock_service::QueryReply, Unavailable> {
        match self.submit_query(group, service::Query::Lock(query)).await? {
            Outcome::Queried(service::QueryReply::Lock(reply)) => Ok(*reply),
            outcome => Err(outcome_error(outcome)),
        }
    }

    async fn read_locks<T: Send + 'static>(
        &self,
        group: GroupId,
        read: impl FnOnce(&LockTable, Timestamp) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        // After a linearizable query, this node has applied all entries that were complete before it.
        self.lock_query(group, lock_service::Query::Totals).await?;
        let read = move |machine: &Machine| {
            let group = machine.groups().get(group)?;
            Some(read(&group.application().application().locks, group.time()))
        };
        self.inspect(read).await?.ok_or(Unavailable::Stopped)
    }

    fn lock_waiters(&self, group: GroupId) -> Arc<Waiters> {
        Arc::clone(&self.admission(group).waiters)
    }

    async fn saga_command(
        &self,
        group: GroupId,
        command: Box<SagaCommand>,
    ) -> Result<impl Future<Output = Result<saga::Reply<Blob>, Unavailable>> + use<>, Unavailable> {
        Ok(self.submit_command(group, service::Command::Saga(command)).await?.map(|outcome| match outcome? {
            Outcome::Applied { reply: service::Reply::Saga(reply), .. } => Ok(*reply),
            outcome => Err(outcome_error(outcome)),
        }))
    }

    async fn saga_query(
        &self,
        group: GroupId,
        query: saga::Query<Blob>,
    ) -> Result<SagaQueryReply, Unavailable> {
        match self.submit_query(group, service::Query::Saga(query)).await? {
            Outcome::Queried(service::QueryReply::Saga(reply)) => Ok(*reply),
            outcome => Err(outcome_error(outcome)),
        }
    }

    fn ready_queues(&self) -> Arc<ReadyQueues> {
        Arc::clone(&self.ready_queues)
    }

    fn channels(&self) -> Arc<Channels> {
        Arc::clone(&self.channels)
    }

    async fn status(&self) -> Result<Vec<(GroupId, Status)>, Unavailable> {
        let status = |(group, machine): (GroupId, &Group)| (group, Replicated::status(machine));
        self.inspect(move |machine| machine.groups().iter().map(status).collect()).await
    }

    async fn members(&self) -> Result<Vec<(GroupId, Vec<Member>)>, Unavailable> {
        let members = |(group, machine): (GroupId, &Group)| (group, machine.members().to_vec());
        self.inspect(move |machine| machine.groups().iter().map(members).collect()).await
    }

    async fn applied_members(&self) -> Result<Vec<(GroupId, Vec<Member>)>, Unavailable> {
        let members = |(group, machine): (GroupId, &Group)| (group, machine.applied_members().to_vec());
        self.inspect(move |machine| machine.groups().iter().map(members).collect()).await
    }

    async fn finish_upgrade(&self) -> Result<(), Unavailable> {
        self.use_version(self.release.version).await
    }

    fn version(&self) -> u8 {
        self.version.load(Ordering::Relaxed)
    }

    fn met_nodes(&self) -> BTreeMap<NodeId, String> {
        let met = self.peer_addresses().into_iter().map(|(id, addresses)| (id, addresses.peers));
        met.filter(|(_, address)| !address.is_empty()).collect()
    }

    async fn connect(&self, nodes: &NodeList) -> Result<(), Unavailable> {
        self.connect_to(nodes).await?;
        self.report_divergence().await?;
        self.follow_version().await
    }

    async fn set_members(&self, nodes: &NodeList) -> Result<(), Unavailable> {
        self.set_roles(nodes).await
    }

    async fn observe(&self) -> Result<ObservedNode, Unavailable> {
        let metrics = self.handle().metrics();
        let mut commits = self.transactions.times();
        for group in &self.admission {
            commits += group.commands.times();
            commits += group.upkeep.times();
        }
        let counters = NodeCounters {
            driver: metrics.read(),
            syncs: metrics.sync_timer.finished.read(),
            sync_running_for: metrics.sync_timer.running_for(),
            commits,
            leader_changes: self.counters.leader_changes.read(),
            expired_sessions: self.counters.expired_sessions.read(),
        };
        let waits = self.admission.iter().map(|group| group.waiters.longest_wait());
        let longest_wait = waits.max().unwrap_or_default();
        let mut observed = self.inspect(ObservedNode::of).await?;
        let round_trips = self.round_trips.lock().unwrap_or_else(PoisonError::into_inner);
        for peer in &mut observed.peers {
            peer.round_trips =
                round_trips.get(&NodeId::new(peer.node)).map(Histogram::read).unwrap_or_default();
        }
        Ok(ObservedNode { longest_wait, counters, ..observed })
    }

    fn differing_nodes(&self) -> Vec<(GroupId, NodeId)> {
        self.differences.lock().unwrap_or_else(PoisonError::into_inner).iter().copied().collect()
    }

    async fn silent_nodes(&self) -> Result<Vec<(NodeId, Duration)>, Unavailable> {
        self.inspect(|machine| machine.groups().silent_peers().collect()).await
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.handle().is_connected(node)
    }

    async fn disk_usage(&self) -> Option<DiskUsage> {
        let data = self.data.clone();
        // A disk may hang.
        let space = tokio::task::spawn_blocking(move || DiskSpace::of(&data)).await.ok()?.ok()?;
        Some(DiskUsage { space, rejected_writes: self.handle().counters().storage_full })
    }

    async fn free_storage(&self) {
        self.handle().free_storage().await;
    }

    async fn transfer_leaderships(&self, to: Option<NodeId>) -> Result<(), Unavailable> {
        let transferred = self.handle().request(Request::TransferLeaderships { to }).await;
        transferred.map(|_| ()).map_err(|_| Unavailable::Stopped)
    }

    async fn freeze(&self) -> Result<Option<Vec<FrozenGroup>>, Unavailable> {
        self.freeze_groups().await
    }

    fn cluster(&self) -> ClusterKey {
        self.handle().lineage().cluster()
    }

    fn lost_nodes(&self) -> Vec<NodeId> {
        self.handle().lineage().lost_peers()
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubt>, Unavailable> {
        let read = |machine: &Machine| {
            let entry = |transaction: transaction::InDoubt| {
                let now = machine.groups().get(transaction.group).map(Replicated::time).unwrap_or_default();
                let transaction::InDoubt {
                    tx,
                    timestamp,
                    group,
                    commit_group,
                    received_at,
                    heuristic_commit,
                } = transaction;
                InDoubt {
                    tx,
                    timestamp,
                    group,
                    commit_group,
                    in_doubt_for: now.since(received_at),
                    heuristic_commit,
                }
            };
            machine.in_doubt().map(entry).collect()
        };
        self.inspect(read).await
    }

    async fn decide_heuristically(
        &self,
        group: GroupId,
        tx: TxId,
        commit: bool,
    ) -> Result<HeuristicOutcome, Unavailable> {
        match self.handle().request(Request::DecideHeuristically { group, tx, commit }).await? {
            Outcome::HeuristicDecision(Some(_)) => Ok(HeuristicOutcome::Decided),
            Outcome::HeuristicDecision(None) => Ok(HeuristicOutcome::NotInDoubt),
            outcome => Err(outcome_error(outcome)),
        }
    }
}

/// The lock table of a group.
struct GroupLocks<'r>(&'r Replica, GroupId);

impl waiters::LockBackend for GroupLocks<'_> {
    type Error = Unavailable;

    async fn execute(&self, command: LockCommand) -> Result<(lock_service::Reply, Index), Unavailable> {
        self.0.apply_lock_command(self.1, command).await
    }

    async fn query(&self, query: lock_service::Query) -> Result<lock_service::QueryReply, Unavailable> {
        self.0.lock_query(self.1, query).await
    }
}

fn keyspace_reply(outcome: Result<Outcome<Service>, Unavailable>) -> Result<Reply, Unavailable> {
    match outcome? {
        Outcome::Applied { reply: service::Reply::Keyspace(reply), .. } => Ok(reply),
        outcome => Err(outcome_error(outcome)),
    }
}

fn outcome_error(outcome: Outcome<Service>) -> Unavailable {
    match outcome {
        Outcome::Failed(Failure::TimedOut) => Unavailable::Unconfirmed,
        Outcome::Failed(Failure::LockTimeout) => Unavailable::Aborted,
        Outcome::Failed(Failure::CapacityExceeded) => Unavailable::Busy,
        outcome => unreachable!("no outcome of this request: {outcome:?}"),
    }
}

impl From<RequestError<Machine>> for Unavailable {
    fn from(error: RequestError<Machine>) -> Self {
        let RequestError::Refused(refusal) = error else { return Self::Stopped };
        assert!(
            refusal.reason == Reason::Busy,
            "parsing checks all limits, so the machine refuses only for lack of capacity: {:?}",
            refusal.reason
        );
        Self::Busy
    }
}
