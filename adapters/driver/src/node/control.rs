//! Requests to a node that are not for its service.

use std::fmt;

use quorate::NodeId;
use quorate::cluster::{Fact, Operation, Reason};

use super::reply::Reply;

/// Calls a function with the machine, or with `None` while the node has no ID.
type Inspector<M> = Box<dyn FnOnce(Option<&M>) + Send>;

/// A request to a node, or to the cluster around its machine. A reply is dropped if the node stops before.
pub enum Control<M> {
    /// Calls a short function with the machine, or with `None` while the node has no ID.
    Inspect(Inspector<M>),
    /// Makes the machine replace its log by snapshots, so that old records can be deleted.
    FreeStorage,
    /// Changes the members or the version of the cluster.
    Operate(Operation, Reply<Result<(), Reason>>),
    /// Transfers the leaderships of the node to a voter.
    Transfer(NodeId),
    /// Transfers them to any other voters. The reply follows when that has ended, with or without success.
    HandOver(Reply<Result<(), Reason>>),
    /// Tells the cluster what the application has observed.
    Report(Fact),
    /// Begins or stops to drop all messages to and from a peer.
    Cut(NodeId, bool),
    /// Hands over, answers the requests that the node has taken, and stops it.
    Shutdown,
    /// Stops the node as a crash would.
    Kill,
}

impl<M> fmt::Debug for Control<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control").finish_non_exhaustive()
    }
}
