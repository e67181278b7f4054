//! The interface between the server and its state.

use crate::backup::FrozenGroup;
use crate::channels::Channels;
use crate::observation::DiskStatus;
use crate::observed_node::ObservedNode;
use crate::placement::Placement;
use crate::sagas::ReadyQueues;
use crate::waiters::Waiters;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use quorate::cluster::{self, Operation};
use quorate::lock_service;
use quorate::raft::{Member, Status};
use quorate::{GroupId, NodeId, Timestamp, TxId, TxTimestamp, saga};
use quorate_kv::keyspace::{AbortReason, Blob, Command, OperationReply, Query, Reply, WriteSet};
use quorate_kv::service::{LockCommand, LockTable, Pipeline, SagaCommand, SagaQueryReply};
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

/// Reply to a write that adds data while [`Store::refuses_data`]. Redis clients know its first word.
pub(crate) const DISKS_FULL: &str = "OOM disks are almost full, so writes that add data are refused; nothing was changed; \
                                     delete keys, or free space on the disks that `quorate status` names";

/// Groups that each hold a keyspace, a lock table and a saga table, replicated or in memory.
///
/// Queries are linearizable: a query sees each command and transaction whose reply came before the query was
/// sent, and no writes of an undecided transaction.
pub trait Store: Send + Sync + 'static {
    /// The groups, and the one of each key and lock.
    fn placement(&self) -> &Placement;

    /// Submits a command to a group. If the node is at capacity, the command queues first. The returned
    /// future resolves to the reply once the command is durable and applied. While a transaction locks its keys,
    /// later commands on other keys can overtake it.
    fn command(
        &self,
        group: GroupId,
        command: Command,
    ) -> impl Future<
        Output = Result<impl Future<Output = Result<Reply, Unavailable>> + Send + use<Self>, Unavailable>,
    > + Send;

    /// Like [`command`](Self::command), but the commands of one pipeline and group take effect in the order of submission. The
    /// default suits a store in which no command waits.
    fn pipelined_command(
        &self,
        group: GroupId,
        pipeline: Pipeline,
        command: Command,
    ) -> impl Future<Output = Result<BoxFuture<'static, Result<Reply, Unavailable>>, Unavailable>> + Send
    {
        let _ = pipeline;
        async move { Ok(self.command(group, command).await?.boxed()) }
    }

    /// Waits until the commands of this node that ended with [`Unavailable::Unconfirmed`] have taken effect, or never will. A
    /// transaction over several groups may remain in doubt.
    fn settle(&self) -> impl Future<Output = Result<(), Unavailable>> + Send {
        std::future::ready(Ok(()))
    }

    /// Executes a transaction over several groups, with one write set each. It commits in all groups or in
    /// none, and is visible to others as a whole.
    fn transact(
        &self,
        parts: Vec<(GroupId, WriteSet)>,
    ) -> impl Future<Output = Result<TransactionOutcome, Unavailable>> + Send;

    /// Queries the keyspace of a group; linearizable.
    fn query(
        &self,
        group: GroupId,
        query: Query,
    ) -> impl Future<Output = Result<OperationReply, Unavailable>> + Send;

    /// Executes several queries of a group; linearizable. None of them sees an older state than the one before it.
    fn query_batch(
        &self,
        group: GroupId,
        queries: Vec<Query>,
    ) -> impl Future<Output = Result<Vec<OperationReply>, Unavailable>> + Send {
        stream::iter(queries).then(move |query| self.query(group, query)).try_collect()
    }

    /// Queries the keyspace of a group as this node has applied it, without contacting other nodes. The
    /// result may be stale.
    fn query_local(
        &self,
        group: GroupId,
        query: Query,
    ) -> impl Future<Output = Result<OperationReply, Unavailable>> + Send;

    /// Executes a command of the lock table of a group. An acquire command returns as soon as it is queued:
    /// use [`acquire`](Self::acquire) to wait for the lock.
    fn lock_command(
        &self,
        group: GroupId,
        command: LockCommand,
    ) -> impl Future<Output = Result<lock_service::Reply, Unavailable>> + Send;

    /// Executes an acquire command, and waits until the lock is granted or the wait ends. Returns [`Granted`],
    /// [`Held`] if the wait timed out or was cancelled, or the reason for a refusal. If the future is dropped,
    /// the session stays in the wait queue.
    ///
    /// [`Granted`]: lock_service::Reply::Granted
    /// [`Held`]: lock_service::Reply::Held
    fn acquire(
        &self,
        group: GroupId,
        command: LockCommand,
    ) -> impl Future<Output = Result<lock_service::Reply, Unavailable>> + Send;

    /// Queries the lock table of a group; linearizable.
    fn lock_query(
        &self,
        group: GroupId,
        query: lock_service::Query,
    ) -> impl Future<Output = Result<lock_service::QueryReply, Unavailable>> + Send;

    /// Reads the lock table of a group and an estimate of cluster time; linearizable.
    fn read_locks<T: Send + 'static>(
        &self,
        group: GroupId,
        read: impl FnOnce(&LockTable, Timestamp) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Unavailable>> + Send;

    /// The clients of this node that wait for locks of a group, or observe them.
    fn lock_waiters(&self, group: GroupId) -> Arc<Waiters>;

    /// Submits a command to the saga table of a group, like [`command`](Self::command). Such commands take effect in the order
    /// of submission.
    fn saga_command(
        &self,
        group: GroupId,
        command: Box<SagaCommand>,
    ) -> impl Future<
        Output = Result<
            impl Future<Output = Result<saga::Reply<Blob>, Unavailable>> + Send + use<Self>,
            Unavailable,
        >,
    > + Send;

    /// Queries the saga table of a group; linearizable.
    fn saga_query(
        &self,
        group: GroupId,
        query: saga::Query<Blob>,
    ) -> impl Future<Output = Result<SagaQueryReply, Unavailable>> + Send;

    /// The clients of this node that wait for steps. The store notifies them.
    fn ready_queues(&self) -> Arc<ReadyQueues>;

    /// The clients of this node that subscribe to channels. The store delivers the messages to them.
    fn channels(&self) -> Arc<Channels>;

    /// Raft status of this node in each group, without contacting other nodes.
    fn status(&self) -> impl Future<Output = Result<Vec<(GroupId, Status)>, Unavailable>> + Send;

    /// Members of each group after the changes that this node has applied. The groups keep these changes, even if nodes fail.
    fn members(&self) -> impl Future<Output = Result<Vec<(GroupId, Vec<Member>)>, Unavailable>> + Send {
        std::future::ready(Ok(Vec::new()))
    }

    /// The cluster as this node sees it.
    fn cluster(&self) -> cluster::Status;

    /// Returns true while the disks of the cluster have no room for more data. Reads, deletes and renewals of locks go on:
    /// the space that is left suffices for them, since snapshots replace the log again and again.
    fn refuses_data(&self) -> bool {
        self.cluster().refuses_data
    }

    /// Changes the members.
    fn operate(&self, operation: Operation) -> impl Future<Output = Result<(), cluster::Reason>> + Send {
        let _ = operation;
        std::future::ready(Err(cluster::Reason::Fixed))
    }

    /// Nodes that leave messages unanswered, and for how long.
    fn silent_nodes(&self) -> impl Future<Output = Result<Vec<(NodeId, Duration)>, Unavailable>> + Send {
        std::future::ready(Ok(Vec::new()))
    }

    /// Returns true while this node has a connection to another one.
    fn is_connected(&self, node: NodeId) -> bool {
        let _ = node;
        true
    }

    /// The disk of this node, if it has one and has measured it.
    fn disk(&self) -> Option<DiskStatus> {
        None
    }

    /// Begins to transfer the leadership of all groups that this node leads to another node.
    fn transfer_leaderships(&self, to: NodeId) -> impl Future<Output = ()> + Send {
        let _ = to;
        std::future::ready(())
    }

    /// Copies the state of all groups at one moment, with everything that was acknowledged before the call. Returns
    /// `None` unless this node leads all groups.
    fn freeze(&self) -> impl Future<Output = Result<Option<Vec<FrozenGroup>>, Unavailable>> + Send {
        std::future::ready(Ok(None))
    }

    /// Makes the cluster use the latest version of the commands, so that earlier releases can no longer read its data.
    fn finish_upgrade(&self) -> impl Future<Output = Result<(), Unavailable>> + Send {
        std::future::ready(Ok(()))
    }

    /// The groups and peers of this node and its counters, without contacting other nodes.
    fn observe(&self) -> impl Future<Output = Result<ObservedNode, Unavailable>> + Send {
        std::future::ready(Ok(ObservedNode::default()))
    }

    /// In-doubt transactions on this node, without contacting other nodes.
    fn in_doubt(&self) -> impl Future<Output = Result<Vec<InDoubt>, Unavailable>> + Send;

    /// Commits or aborts an in-doubt transaction in one group without its commit group, a heuristic decision.
    /// If the commit group decides otherwise, the transaction takes effect in part.
    fn decide_heuristically(
        &self,
        group: GroupId,
        tx: TxId,
        commit: bool,
    ) -> impl Future<Output = Result<HeuristicOutcome, Unavailable>> + Send;
}

/// Outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionOutcome {
    /// All write sets were applied; the results of each, in the order of the write sets.
    Committed(Vec<Vec<OperationReply>>),
    /// No write set was applied, for this reason.
    Aborted(AbortReason),
}

/// A transaction that a group has prepared and whose outcome it does not know yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InDoubt {
    /// The transaction.
    pub tx: TxId,
    /// Wound-wait timestamp; the lower one has priority.
    pub timestamp: TxTimestamp,
    /// The prepared group.
    pub group: GroupId,
    /// The group that records the decision.
    pub commit_group: GroupId,
    /// Time since the group prepared it.
    pub in_doubt_for: Duration,
    /// Heuristic decision of an operator, until the actual decision arrives: true if it committed.
    pub heuristic_commit: Option<bool>,
}

/// Result of a heuristic decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeuristicOutcome {
    /// The transaction was committed or aborted as requested.
    Decided,
    /// The transaction is not in doubt in this group; nothing was changed.
    NotInDoubt,
}

/// A request that got no reply from the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unavailable {
    /// The node is at capacity. The request had no effect.
    Busy,
    /// The transaction was aborted: it did not get its locks in time. It had no effect.
    Aborted,
    /// A group has no room for a change of the users or settings of the cluster. The request had no effect.
    KeyspaceFull,
    /// Other clients changed the same keys in each attempt. The request had no effect.
    Conflict,
    /// This member runs a release that cannot read the command. The request had no effect.
    Outdated(NodeId),
    /// No quorum confirmed the request in time. A command may still take effect, once.
    Unconfirmed,
    /// The node has no ID yet. The request had no effect.
    NotMember,
    /// The node is stopping, or has given up its data. A command may still take effect, once.
    Stopped,
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Outdated(node) => {
                return write!(
                    f,
                    "ERR node {} runs an earlier release, or was not reached yet; upgrade it before you use what is new in \
                     this one; nothing was changed",
                    node.get()
                );
            }
            Self::Busy => "TRYAGAIN too many commands in flight on this node; nothing was changed, try again",
            Self::Aborted => {
                "TRYAGAIN transaction timed out while it waited for locked keys or for a group without a quorum; nothing \
                 was changed, try again"
            },
            Self::KeyspaceFull => {
                "OOM the keyspace is full, so the cluster cannot store this change; nothing was changed; delete keys, or let \
                 some expire, and try again"
            }
            Self::Conflict => "TRYAGAIN other clients changed the same keys all the time; nothing was changed, try again",
            Self::Unconfirmed => {
                "CLUSTERDOWN no quorum confirmed the request in time; a write may still take effect"
            }
            Self::NotMember => {
                "CLUSTERDOWN this node is not a member of a cluster yet; nothing was changed; `quorate status` says what it \
                 waits for"
            }
            Self::Stopped => {
                "CLUSTERDOWN this node is stopping; a write may still take effect; use another node"
            }
        })
    }
}

impl std::error::Error for Unavailable {}
