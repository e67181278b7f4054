//! The requests, records and events of a [`Cluster`](super::Cluster).

use super::comparison::Digest;
use super::controller::TableEvent;
use super::health::DiskSpace;
use super::member::NodeRecord;
use super::settings::Identity;
use super::status::{Problem, Status, Stop};
use super::table::{Leadership, Proposal, Rejection, Role};
use crate::replicated::StampedOperation;
use crate::{NodeId, Timestamp, WallTime, raft};
use alloc::collections::BTreeMap;
use alloc::string::String;
use core::fmt;
use serde::{Deserialize, Serialize};

/// A request to a node.
#[derive(Clone, Debug)]
pub enum Request<R> {
    /// A request to the wrapped machine.
    Machine(R),
    /// Changes the table. The outcome of a change of members arrives when both groups have applied it, or
    /// after 30 s.
    Operation(Operation),
    /// Asks the leader to transfer its leadership to a voter, if that voter is ready. Nothing is retried:
    /// repeat the request until the voter leads.
    Transfer(NodeId),
    /// Transfers the leaderships of this node to any other voters, before a shutdown. The outcome arrives
    /// when no group with a possible next leader is left, or after six election timeouts.
    HandOver,
    /// Reports an observation. It is never refused.
    Fact(Fact),
}

/// What an operator can ask of a cluster that manages its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Operation {
    /// Removes a node. It stops once it has left both groups.
    Remove(NodeId),
    /// Makes a node a voter, a spare or a learner.
    SetRole(NodeId, Role),
    /// Makes a spare or a learner a voter, and removes another node.
    Replace {
        /// The new voter.
        spare: NodeId,
        /// The node that leaves.
        replaced: NodeId,
    },
    /// Changes a node's priority for leadership.
    SetLeadership(NodeId, Leadership),
    /// Finishes an upgrade: activates this version of the application, and the [`Level`](super::Level) of
    /// this release. All nodes have to run, and to support both. Earlier releases do not start or join from
    /// then on.
    Upgrade(u8),
    /// Makes an empty node the first voter of a new cluster. The node refuses if it has data, if it hears of
    /// a cluster, or if no majority of its seed nodes answers within ten seconds. It gives the other seed
    /// nodes two more seconds. After the outcome, the node [restarts](Stop::Restart) with its ID.
    Init,
}

/// What the application or the driver has observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fact {
    /// A measurement of the disk. Report one a few times a second while space may run out.
    DiskSpace(DiskSpace),
    /// The digest of the application's state on this node. The node compares it with the digests of the other
    /// nodes.
    ///
    /// A node that differs from a majority keeps its log and its vote. It refuses requests, and reports
    /// [`Problem::Outvoted`], until it has asked the driver to load a snapshot from a leader. That snapshot
    /// replaces the state, even if the application stores a later one itself.
    Digest(Digest),
    /// The cluster time at which a state that the application keeps outside the machine has work to do. A
    /// leader appends a tick then. Only a single [`Replicated`](crate::Replicated) on the heap acts on
    /// this fact.
    Deadline(Option<Timestamp>),
    /// As [`Deadline`](Self::Deadline), for work at a time of day.
    WallDeadline(Option<WallTime>),
    /// The store cannot read a snapshot or a part of its log.
    Damage,
    /// The application has lost the state that it stores itself, and the snapshot of this node lacks it.
    ///
    /// The node keeps its log and its vote. It applies no entry, confirms no read and writes no snapshot
    /// until it has asked the driver to load a snapshot from a leader. That snapshot includes all entries
    /// that the node has applied. Report the loss again after a restart. Only a single
    /// [`Replicated`](crate::Replicated) with
    /// [`is_state_durable`](crate::replicated::Settings::is_state_durable)
    /// acts on this fact.
    LostState,
    /// Whether the certificate of this node has expired. Peers and clients then cannot open connections.
    CertificateExpired(bool),
    /// An operator waits for the reports of all nodes. The node asks each peer once.
    ReportsWanted,
    /// Somebody on this node waits for further entries, as a watch does. A follower then learns of the next
    /// commits at once, instead of up to 5 ms later. Report this in each step for as long as the wait lasts.
    /// Only a single [`Replicated`](crate::Replicated) on the heap acts on this fact.
    CommitsAwaited,
}

/// Identifies an accepted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Ticket<T> {
    /// A ticket of the wrapped machine.
    Machine(T),
    /// An [`Operation`], by its number.
    Operation(u64),
    /// An [`Operation::Init`]. Concurrent ones share their outcome.
    Init,
    /// A [`Request::HandOver`]. At most one is pending.
    HandOver,
    /// The request is complete.
    Done,
}

/// The outcome of a request.
#[derive(Debug)]
pub enum Outcome<O> {
    /// An outcome of the wrapped machine.
    Machine(O),
    /// The outcome of any other request.
    Cluster(Result<(), Rejection>),
}

/// A refused request.
#[derive(Debug)]
pub enum Refusal<R, F> {
    /// The wrapped machine has refused the request.
    Machine(F),
    /// The cluster has refused the request.
    Cluster(crate::Refusal<Request<R>, Reason>),
}

/// Why the cluster has refused a request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// This node has no ID yet, is suspended, has diverged from a majority, or is stopping. Or its new
    /// cluster [waits for its seed nodes](Status::awaits_list).
    NotMember,
    /// The request needs this version, which the cluster does not use yet: see [`Operation::Upgrade`].
    Version(u8),
    /// The members are fixed, so there is no table to change.
    Fixed,
    /// Too many requests of the same kind are pending.
    Busy,
    /// The table would not accept the change.
    Rejected(Rejection),
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotMember => f.write_str("this node is not a member of a cluster: ask another one"),
            Self::Version(version) => write!(f, "the cluster does not use version {version} yet"),
            Self::Fixed => f.write_str("the members of this cluster are fixed"),
            Self::Busy => f.write_str("too many such requests are pending: retry when some have completed"),
            Self::Rejected(rejection) => rejection.fmt(f),
        }
    }
}

impl core::error::Error for Reason {}

/// A record of a node.
#[derive(Debug)]
pub enum Record<'a, R> {
    /// A record of the wrapped machine.
    Machine(R),
    /// A record of the table's group.
    Table(raft::Record<'a, StampedOperation<Proposal>>),
    /// The identity and the incarnations.
    Node(&'a NodeRecord),
}

/// An event for the driver or the application.
#[derive(Debug)]
pub enum Event<'a, E, T> {
    /// An event of the wrapped machine.
    Machine(E),
    /// Work on a snapshot of the table.
    Table(TableEvent),
    /// Connect to these addresses, by address ID, and to no others.
    Dial(BTreeMap<NodeId, String>),
    /// Replace the identity file. Nothing waits for that write, and a failure is harmless.
    Identity(&'a Identity),
    /// The status has changed.
    Status(&'a Status),
    /// The status has a new problem.
    Problem(Problem),
    /// A request to the cluster has completed.
    Completed(Ticket<T>, Result<(), Rejection>),
    /// The node has stopped. No event follows.
    Stopped(Stop),
}
