//! Requests to a node that are not for its service.

use std::fmt;

use quorate::NodeId;
use quorate::cluster::{Fact, Operation, Reason};
use quorate::codec::Malformed;

use super::reply::Reply;
use crate::network::ConnectionId;

/// Calls a function with the machine, or with `None` while the node has no ID.
type Inspector<M> = Box<dyn FnOnce(Option<&M>) + Send>;

/// A request to a node, or to the cluster around its machine. If the node stops before the request completes,
/// the reply is dropped.
pub enum Control<M> {
    /// Calls a short function with the machine, or with `None` while the node has no ID.
    Inspect(Inspector<M>),
    /// Makes the machine replace its log by snapshots, so that old records can be deleted.
    FreeStorage,
    /// Changes the members or the version of the cluster.
    Operate(Operation, Reply<Result<(), Reason>>),
    /// Asks all members to transfer their leaderships to a voter.
    Transfer(NodeId),
    /// Transfers the leaderships of the node to any other voters. The reply is answered when the attempt is
    /// over, whether or not it has succeeded.
    HandOver(Reply<Result<(), Reason>>),
    /// Tells the cluster what the application has observed.
    Report(Fact),
    /// Drops all messages to and from a peer from now on (`true`), or delivers them again (`false`).
    Cut(NodeId, bool),
    /// Sends the frame of an answer to an operator.
    AnswerOperator(ConnectionId, Vec<u8>),
    /// Disconnects an operator whose request cannot be decoded.
    RejectOperator(ConnectionId, Malformed),
    /// Hands over the leaderships, answers the requests in flight, and stops the node.
    Shutdown,
    /// Stops the node as a crash would.
    Kill,
}

impl<M> fmt::Debug for Control<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control").finish_non_exhaustive()
    }
}
