//! A replicated store: one node of a cluster.

mod facts;
mod node;

pub use node::ReplicaConfig;

use crate::admission::{Admission, REQUEST_TIMEOUT};
use crate::backup::FrozenGroup;
use crate::channels::Channels;
use crate::group_admission::{GroupAdmission, TRANSACTIONS_BYTES, weight};
use crate::machine::{Group, MAX_TRANSACTIONS, Machine};
use crate::observation::DiskStatus;
use crate::observed_node::{NodeCounters, ObservedNode};
use crate::placement::{Placement, group_index};
use crate::sagas::ReadyQueues;
use crate::store::{HeuristicOutcome, InDoubt, Store, TransactionOutcome, Unavailable};
use crate::upgrade::Release;
use crate::waiters::{self, Waiters};
use futures_util::future::{BoxFuture, FutureExt, try_join_all};
use node::RunningNode;
use quorate::cluster::{self, DiskState, Operation};
use quorate::lock_service;
use quorate::raft::{Member, Status};
use quorate::replicated::Replicated;
use quorate::transaction::{self, Failure, Outcome, Reason, Request};
use quorate::{ClusterId, GroupId, Index, NodeId, Timestamp, TxId, saga};
use quorate_kv::keyspace::{Blob, Command, OperationReply, Query, Reply, Transaction, WriteSet};
use quorate_kv::service::{self, LockCommand, LockTable, Pipeline, SagaCommand, SagaQueryReply, Service};
use quorate_tokio::{Handle, Histogram, RequestError, StartError, StopReason};
use std::fmt;
use std::sync::{Arc, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// One node of a replicated store, under one ID. Dropping it stops the node as a crash would.
///
/// A replica may begin without an ID. It [ends](Self::ended) if its node gives up its data, so a server never sees the
/// state go back. Its [`successor`](Self::successor) then waits for the next ID.
pub struct Replica {
    node: Arc<RunningNode>,
    status: watch::Receiver<cluster::Status>,
    /// The first ID that this replica has seen.
    member: OnceLock<(ClusterId, NodeId)>,
    placement: Placement,
    /// Indexed by group.
    admission: Vec<GroupAdmission>,
    transactions: Admission,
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
        let groups = config.cluster.groups;
        Ok(Self::new(Arc::new(RunningNode::start(config, release).await?), groups))
    }

    /// The replica for the next ID of this node.
    #[must_use]
    pub fn successor(&self) -> Self {
        Self::new(Arc::clone(&self.node), self.placement.count())
    }

    /// A replica with the groups of its cluster, or with `expected_groups` while it has none.
    fn new(node: Arc<RunningNode>, expected_groups: u64) -> Self {
        let status = node.handle().status();
        let groups = Some(status.borrow().groups).filter(|groups| *groups > 0).unwrap_or(expected_groups);
        Self {
            node,
            status,
            member: OnceLock::new(),
            placement: Placement::new(groups),
            admission: (0..groups).map(|_| GroupAdmission::default()).collect(),
            transactions: Admission::new(MAX_TRANSACTIONS, TRANSACTIONS_BYTES),
        }
    }

    /// Waits until the node has an ID, and returns it.
    ///
    /// # Errors
    /// The replica has ended.
    pub async fn joined(&self) -> Result<NodeId, Unavailable> {
        let mut status = self.status.clone();
        let joined = status.wait_for(|status| self.id(status) != Err(Unavailable::NotMember)).await;
        self.id(&*joined.map_err(|_| Unavailable::Stopped)?)
    }

    /// Waits until the node has stopped, and returns the reason; or until it needs a [`successor`](Self::successor).
    pub async fn ended(&self) -> Option<StopReason> {
        let mut status = self.status.clone();
        let runs = status.wait_for(|status| self.id(status) == Err(Unavailable::Stopped)).await.is_ok();
        if runs { None } else { Some(self.handle().stopped().await) }
    }

    /// Transfers the leadership of all groups to other nodes, as far as that is possible within six election timeouts.
    /// Call it before the clients of a node that stops are disconnected.
    pub async fn resign(&self) {
        self.handle().hand_over().await;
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

    pub(crate) fn handle(&self) -> &Handle<Machine> {
        self.node.handle()
    }

    /// The ID of this replica, if the node has it in this status.
    fn id(&self, status: &cluster::Status) -> Result<NodeId, Unavailable> {
        let is_own =
            |member| status.groups == self.placement.count() && *self.member.get_or_init(|| member) == member;
        match status.member {
            Some(member @ (_, id)) if is_own(member) => Ok(id),
            None if self.member.get().is_none() => Err(Unavailable::NotMember),
            Some(_) | None => Err(Unavailable::Stopped),
        }
    }

    fn admission(&self, group: GroupId) -> &GroupAdmission {
        &self.admission[group_index(group)]
    }

    fn waiters(&self, group: GroupId) -> &Arc<Waiters> {
        &self.node.listeners.waiters[group_index(group)]
    }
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
        let version = (self.node.release.version_of)(&request);
        if self.id(&self.status.borrow()).is_err() || version > self.status.borrow().version {
            self.prepare_for(version).await?;
        }
        let permit = admission.acquire(weight(&request)).await?;
        let submitted = self.handle().submit(request).await?;
        Ok(permit.wait_for(submitted.outcome()))
    }

    /// Waits for a cluster that begins at this moment, and makes it use a version.
    fn prepare_for(&self, version: u8) -> BoxFuture<'_, Result<(), Unavailable>> {
        Box::pin(async move {
            tokio::time::timeout(REQUEST_TIMEOUT, self.joined())
                .await
                .map_err(|_| Unavailable::NotMember)??;
            if version > self.status.borrow().version { self.use_version(version).await } else { Ok(()) }
        })
    }

    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        let seen = self.handle().inspect(read).await;
        // Afterwards: an ID that has ended does not return, so the machine was that of this replica.
        self.id(&self.status.borrow())?;
        seen.map_err(Unavailable::from)
    }

    /// Like [`inspect`](Self::inspect), for what a node without an ID has none of.
    async fn inspect_or_default<T: Default + Send + 'static>(
        &self,
        read: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        match self.inspect(read).await {
            Err(Unavailable::NotMember) => Ok(T::default()),
            seen => seen,
        }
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
        let admissions = self.admission.iter().flat_map(|group| [&group.commands, &group.priority]);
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
            ended = self.waiters(group).acquire(&table, command) => ended,
            _ = self.ended() => Err(Unavailable::Stopped),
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
        Arc::clone(self.waiters(group))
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
        Arc::clone(&self.node.listeners.ready_queues)
    }

    fn channels(&self) -> Arc<Channels> {
        Arc::clone(&self.node.listeners.channels)
    }

    async fn status(&self) -> Result<Vec<(GroupId, Status)>, Unavailable> {
        let status = |(group, machine): (GroupId, &Group)| (group, Replicated::status(machine));
        self.inspect_or_default(move |machine| machine.groups().iter().map(status).collect()).await
    }

    async fn members(&self) -> Result<Vec<(GroupId, Vec<Member>)>, Unavailable> {
        let members = |(group, machine): (GroupId, &Group)| (group, machine.applied_members().to_vec());
        self.inspect_or_default(move |machine| machine.groups().iter().map(members).collect()).await
    }

    fn cluster(&self) -> cluster::Status {
        self.status.borrow().clone()
    }

    fn refuses_data(&self) -> bool {
        self.status.borrow().refuses_data
    }

    async fn operate(&self, operation: Operation) -> Result<(), cluster::Reason> {
        self.handle().operate(operation).await
    }

    async fn finish_upgrade(&self) -> Result<(), Unavailable> {
        self.use_version(self.node.release.version).await
    }

    async fn observe(&self) -> Result<ObservedNode, Unavailable> {
        let metrics = self.handle().metrics();
        let mut commits = self.transactions.times();
        for group in &self.admission {
            commits += group.commands.times();
            commits += group.priority.times();
        }
        let counters = NodeCounters {
            driver: metrics.read(),
            syncs: metrics.sync_timer.finished.read(),
            sync_running_for: metrics.sync_timer.running_for(),
            commits,
            leader_changes: self.node.listeners.leader_changes.read(),
            expired_sessions: self.node.listeners.expired_sessions.read(),
        };
        let waits = self.placement.groups().map(|group| self.waiters(group).longest_wait());
        let longest_wait = waits.max().unwrap_or_default();
        let mut observed = self.inspect_or_default(ObservedNode::of).await?;
        let round_trips = self.node.round_trips.lock().unwrap_or_else(PoisonError::into_inner);
        for peer in &mut observed.peers {
            peer.round_trips =
                round_trips.get(&NodeId::new(peer.node)).map(Histogram::read).unwrap_or_default();
        }
        Ok(ObservedNode { longest_wait, counters, ..observed })
    }

    async fn silent_nodes(&self) -> Result<Vec<(NodeId, Duration)>, Unavailable> {
        self.inspect_or_default(|machine| machine.groups().silent_peers().collect()).await
    }

    fn is_connected(&self, node: NodeId) -> bool {
        self.handle().is_connected(node)
    }

    fn disk(&self) -> Option<DiskStatus> {
        let cluster::DiskSpace { total_bytes, free_bytes, .. } = (*self.node.disk.borrow())?;
        Some(DiskStatus {
            total_bytes,
            free_bytes,
            almost_full: self.status.borrow().disk != DiskState::Ample,
        })
    }

    async fn transfer_leaderships(&self, to: NodeId) {
        self.handle().transfer_leaderships(to).await;
    }

    async fn freeze(&self) -> Result<Option<Vec<FrozenGroup>>, Unavailable> {
        self.freeze_groups().await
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
        self.inspect_or_default(read).await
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

impl From<StopReason> for Unavailable {
    fn from(reason: StopReason) -> Self {
        if matches!(reason, StopReason::NotMember) { Self::NotMember } else { Self::Stopped }
    }
}

impl From<RequestError<Machine>> for Unavailable {
    fn from(error: RequestError<Machine>) -> Self {
        let refusal = match error {
            RequestError::Refused(refusal) => refusal,
            RequestError::NotTaken { reason, .. } => return reason.into(),
            _ => return Self::Stopped,
        };
        assert!(
            refusal.reason == Reason::Busy,
            "parsing checks all limits, so the machine refuses only for lack of capacity: {:?}",
            refusal.reason
        );
        Self::Busy
    }
}
