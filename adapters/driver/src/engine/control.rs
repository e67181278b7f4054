//! Requests to a node that are not for the machine of the application.

use std::fmt;

use quorate::NodeId;
use quorate::cluster::{Fact, Operation, Reason};

/// Receives the result of a request to the cluster. It is dropped if the node stops before.
pub type ClusterReply = Box<dyn FnOnce(Result<(), Reason>) + Send>;

/// Calls a function with the machine, or with `None` while the node has no ID.
type Inspector<M> = Box<dyn FnOnce(Option<&M>) + Send>;

/// A request to the driver, or to the cluster around the machine.
pub enum Control<M> {
    /// Looks at the machine.
    Inspect(Inspector<M>),
    /// Makes the machine free storage.
    FreeStorage,
    /// Changes the members or the version of the cluster.
    Operate(Operation, ClusterReply),
    /// Transfers the leaderships of the node to a voter.
    Transfer(NodeId),
    /// Transfers them to any other voters. The reply follows when that has ended, with or without success.
    HandOver(ClusterReply),
    /// Tells the cluster what the application has observed.
    Report(Fact),
    /// Only makes the driver take a step.
    Wake,
    /// Hands over, and then stops the node.
    Shutdown,
}

impl<M> fmt::Debug for Control<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Inspect(_) => f.write_str("Inspect"),
            Self::FreeStorage => f.write_str("FreeStorage"),
            Self::Operate(operation, _) => write!(f, "Operate({operation:?})"),
            Self::Transfer(to) => write!(f, "Transfer({to})"),
            Self::HandOver(_) => f.write_str("HandOver"),
            Self::Report(fact) => write!(f, "Report({fact:?})"),
            Self::Wake => f.write_str("Wake"),
            Self::Shutdown => f.write_str("Shutdown"),
        }
    }
}
