//! A store in memory, without replication.

use crate::channels::Channels;
use crate::placement::{Placement, group_index};
use crate::sagas::ReadyQueues;
use crate::store::{HeuristicOutcome, InDoubt, Store, TransactionOutcome, Unavailable};
use crate::waiters::{self, Waiters};
use quorate::cluster::{self, Leadership, NodeInfo, NodeState, NodeStatus, Row};
use quorate::lock_service;
use quorate::raft::{Role, Status};
use quorate::transaction::Transactional;
use quorate::{Application, ClusterId, EntryMeta, GroupId, Index, NodeId, Term, Timestamp, TxId, saga};
use quorate_kv::keyspace::{Blob, Command, OperationReply, Query, Reply, WriteSet};
use quorate_kv::service::{LockCommand, LockTable, Notification, SagaCommand, SagaQueryReply, Service};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A store in memory, without log, peers or durability, for tests of the server and of clients.
///
/// A group sees time pass only when it gets a request. Leases and waits therefore expire at the next request.
#[derive(Debug)]
pub struct MemoryStore {
    state: Mutex<StoreState>,
    /// `None` if the clock is frozen.
    started_at: Option<Instant>,
    placement: Placement,
    /// Indexed by group.
    waiters: Vec<Arc<Waiters>>,
    ready_queues: Arc<ReadyQueues>,
    channels: Arc<Channels>,
    cluster: Mutex<cluster::Status>,
}

#[derive(Debug)]
struct StoreState {
    groups: Vec<MemoryGroup>,
    transactions: u64,
    /// Sum of all [`MemoryStore::advance_clock`] calls.
    clock_offset: Duration,
}

#[derive(Debug, Default)]
struct MemoryGroup {
    service: Service,
    index: Index,
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::with_groups(1)
    }
}

impl MemoryStore {
    /// A store with `groups` groups.
    #[must_use]
    pub fn with_groups(groups: u64) -> Self {
        let all = (0..groups).map(|_| MemoryGroup::default()).collect();
        let state = StoreState { groups: all, transactions: 0, clock_offset: Duration::ZERO };
        let waiters = (0..groups).map(|_| Arc::default()).collect();
        let (state, started_at) = (Mutex::new(state), Some(Instant::now()));
        let (ready_queues, channels) = Default::default();
        let placement = Placement::new(groups);
        let member = Some((ClusterId::new(0), NodeId::new(1)));
        let cluster = Mutex::new(cluster::Status { member, groups, ..cluster::Status::default() });
        Self { state, started_at, placement, waiters, ready_queues, channels, cluster }
    }

    /// Stops the clock: time passes only by [`advance_clock`](Self::advance_clock), so that a slow test sees
    /// no early expiry.
    #[must_use]
    pub fn with_frozen_clock(self) -> Self {
        Self { started_at: None, ..self }
    }

    /// Advances the clock by `time`.
    pub fn advance_clock(&self, time: Duration) {
        self.state().clock_offset += time;
    }

    /// Makes the store refuse writes that add data, as on disks that are almost full, or accept them again.
    pub fn set_refuses_data(&self, refuses_data: bool) {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner).refuses_data = refuses_data;
    }

    /// Lists a voter with its address for clients, which may be empty. The store itself is node 1.
    pub fn list_node(&self, id: NodeId, client_address: &str) {
        let row = Row {
            id,
            node: NodeInfo { client_address: client_address.to_owned(), ..NodeInfo::default() },
            role: cluster::Role::Voter,
            leadership: Leadership::Normal,
            joining: None,
            replaces: Vec::new(),
            removal: None,
        };
        let node =
            NodeStatus { row, state: NodeState::Active, settled_groups: self.waiters.len(), is_live: true };
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner).nodes.push(node);
    }

    fn state(&self) -> MutexGuard<'_, StoreState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `call` on a group after advancing it to the current time.
    fn with_group<T>(&self, group: GroupId, call: impl FnOnce(&mut Service, EntryMeta) -> T) -> T {
        self.with_group_of(&mut self.state(), group, call)
    }

    fn with_group_of<T>(
        &self,
        state: &mut StoreState,
        group: GroupId,
        call: impl FnOnce(&mut Service, EntryMeta) -> T,
    ) -> T {
        let (elapsed, waiters) =
            (self.started_at.map_or(Duration::ZERO, |started| started.elapsed()), self.waiters(group));
        let time = Timestamp::default().after(elapsed + state.clock_offset);
        let MemoryGroup { service, index } = &mut state.groups[group_index(group)];
        // Each call gets its own index, like an entry of a log.
        *index = index.next();
        let now = EntryMeta { index: *index, time };
        service.tick(now);
        self.notify(service, waiters);
        let result = call(service, now);
        self.notify(service, waiters);
        result
    }

    fn apply_lock_command(&self, group: GroupId, command: LockCommand) -> (lock_service::Reply, Index) {
        self.with_group(group, |service, now| (service.locks.apply(now, &command), now.index))
    }

    fn notify(&self, service: &mut Service, waiters: &Waiters) {
        while let Some(notification) = service.next_notification() {
            match notification {
                Notification::Lock(notification) => waiters.notify(&notification),
                Notification::Saga(ready) => self.ready_queues.notify(&ready.queue),
                Notification::Keyspace(notification) => self.channels.notify(&notification),
                Notification::Digest(_) => {}
            }
        }
    }

    fn waiters(&self, group: GroupId) -> &Arc<Waiters> {
        &self.waiters[group_index(group)]
    }
}

impl Store for MemoryStore {
    fn placement(&self) -> &Placement {
        &self.placement
    }

    async fn command(
        &self,
        group: GroupId,
        command: Command,
    ) -> Result<impl Future<Output = Result<Reply, Unavailable>> + use<>, Unavailable> {
        let reply = self.with_group(group, |service, now| service.keyspace.apply(now, &command));
        Ok(std::future::ready(Ok(reply)))
    }

    async fn transact(&self, parts: Vec<(GroupId, WriteSet)>) -> Result<TransactionOutcome, Unavailable> {
        let mut state = self.state();
        state.transactions += 1;
        let tx = TxId { coordinator: NodeId::new(1), number: state.transactions };
        let prepared: Result<Vec<_>, _> = parts
            .iter()
            .map(|(group, part)| {
                self.with_group_of(&mut state, *group, |service, now| service.prepare(now, tx, part))
            })
            .collect();
        for (group, part) in &parts {
            self.with_group_of(&mut state, *group, |service, now| {
                service.apply_decision(now, tx, part, prepared.is_ok())
            });
        }
        Ok(prepared.map_or_else(TransactionOutcome::Aborted, TransactionOutcome::Committed))
    }

    async fn query(&self, group: GroupId, query: Query) -> Result<OperationReply, Unavailable> {
        Ok(self.with_group(group, |service, now| service.keyspace.query(now.time, &query)))
    }

    async fn query_local(&self, group: GroupId, query: Query) -> Result<OperationReply, Unavailable> {
        self.query(group, query).await
    }

    async fn lock_command(
        &self,
        group: GroupId,
        command: LockCommand,
    ) -> Result<lock_service::Reply, Unavailable> {
        Ok(self.apply_lock_command(group, command).0)
    }

    async fn acquire(
        &self,
        group: GroupId,
        command: LockCommand,
    ) -> Result<lock_service::Reply, Unavailable> {
        let Ok(reply) = self.waiters(group).acquire(&GroupLocks(self, group), command).await;
        Ok(reply)
    }

    async fn lock_query(
        &self,
        group: GroupId,
        query: lock_service::Query,
    ) -> Result<lock_service::QueryReply, Unavailable> {
        Ok(self.with_group(group, |service, now| service.locks.query(now.time, &query)))
    }

    async fn read_locks<T: Send + 'static>(
        &self,
        group: GroupId,
        read: impl FnOnce(&LockTable, Timestamp) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        Ok(self.with_group(group, |service, now| read(&service.locks, now.time)))
    }

    fn lock_waiters(&self, group: GroupId) -> Arc<Waiters> {
        Arc::clone(self.waiters(group))
    }

    async fn saga_command(
        &self,
        group: GroupId,
        command: Box<SagaCommand>,
    ) -> Result<impl Future<Output = Result<saga::Reply<Blob>, Unavailable>> + use<>, Unavailable> {
        Ok(std::future::ready(Ok(self.with_group(group, |service, now| service.sagas.apply(now, &command)))))
    }

    async fn saga_query(
        &self,
        group: GroupId,
        query: saga::Query<Blob>,
    ) -> Result<SagaQueryReply, Unavailable> {
        Ok(self.with_group(group, |service, now| service.sagas.query(now.time, &query)))
    }

    fn ready_queues(&self) -> Arc<ReadyQueues> {
        Arc::clone(&self.ready_queues)
    }

    fn channels(&self) -> Arc<Channels> {
        Arc::clone(&self.channels)
    }

    fn cluster(&self) -> cluster::Status {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn status(&self) -> Result<Vec<(GroupId, Status)>, Unavailable> {
        let (id, state) = (NodeId::new(1), self.state());
        let (term, leader) = (Term::new(1), Some(id));
        let status = state.groups.iter().zip(0..).map(|(MemoryGroup { index, .. }, group)| {
            let (commit, applied, last) = (*index, *index, *index);
            (GroupId::new(group), Status { id, role: Role::Leader, term, leader, commit, applied, last })
        });
        Ok(status.collect())
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubt>, Unavailable> {
        Ok(Vec::new())
    }

    async fn decide_heuristically(
        &self,
        _: GroupId,
        _: TxId,
        _: bool,
    ) -> Result<HeuristicOutcome, Unavailable> {
        Ok(HeuristicOutcome::NotInDoubt)
    }
}

/// The lock table of a group.
struct GroupLocks<'s>(&'s MemoryStore, GroupId);

impl waiters::LockBackend for GroupLocks<'_> {
    type Error = Infallible;

    async fn execute(&self, command: LockCommand) -> Result<(lock_service::Reply, Index), Infallible> {
        Ok(self.0.apply_lock_command(self.1, command))
    }

    async fn query(&self, query: lock_service::Query) -> Result<lock_service::QueryReply, Infallible> {
        Ok(self.0.with_group(self.1, |service, now| service.locks.query(now.time, &query)))
    }
}
