//! Requests of the application, and their outcomes.

use super::RefusedSnapshot;
use crate::application::{Application, EntryMeta};
use crate::codec::EncodingError;
use crate::command;
use crate::raft::{self, MembershipChange};
use core::fmt;
use serde::{Deserialize, Serialize};

/// A request of the application.
#[derive(Clone, Debug)]
pub enum Request<A: Application> {
    /// Executes a command once. The commands of a node take effect in the order of their requests.
    Command(A::Command),
    /// Reads from the application, on any node.
    Query(A::Query),
    /// Changes the members of the cluster. Only the leader accepts it.
    ChangeMembership(MembershipChange),
}

/// Identifies an accepted request of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ticket(pub(super) u64);

/// A refused request, unchanged, and the reason.
pub type Refusal<A> = crate::Refusal<Request<A>, Reason>;

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// This node has too many pending requests. Retry after some of them have completed.
    Busy,
    /// The command does not fit into a log entry.
    TooLarge {
        /// Maximum size of a command.
        limit_bytes: usize,
    },
    /// The command could not be read back from the log.
    Encoding(EncodingError),
    /// The log is full, and no snapshot can replace it.
    Snapshot(RefusedSnapshot),
    /// The node cannot continue until its driver answers an [`Output::Snapshot`](crate::Output::Snapshot).
    /// Retry later. If the reason persists, the driver has dropped that request.
    SnapshotPending,
    /// The members cannot be changed on this node, or not now.
    Membership(raft::Reason),
    /// The [profile](crate::space::Profile) lacks the feature for this request.
    Unsupported,
    /// Indexes or terms have [reached their maximum](crate::Raft::is_exhausted).
    Exhausted,
    /// The [version](Application::version_of) of the command is not active yet.
    NeedsUpgrade,
    /// The loop has not [given the time of day](super::Replicated::set_wall_time).
    NoWallTime,
    /// This node [was removed](super::Replicated::is_removed) from its cluster, and accepts no request again.
    Removed,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Busy => f.write_str("too many requests are pending: retry when some have completed"),
            Self::TooLarge { limit_bytes } => command::explain_too_large(*limit_bytes, f),
            Self::Encoding(error) => raft::Reason::Encoding(*error).fmt(f),
            Self::Snapshot(refused) => write!(f, "the log is full: {refused}"),
            Self::SnapshotPending => raft::Reason::SnapshotPending.fmt(f),
            Self::Membership(reason) => reason.fmt(f),
            Self::Unsupported => raft::Reason::Unsupported.fmt(f),
            Self::Exhausted => raft::Reason::Exhausted.fmt(f),
            Self::NeedsUpgrade => f.write_str("the command needs a later version: finish the upgrade first"),
            Self::NoWallTime => crate::RestoreError::NoWallTime.fmt(f),
            Self::Removed => raft::Reason::Removed.fmt(f),
        }
    }
}

impl core::error::Error for Reason {}

/// The outcome of a request.
#[derive(Debug)]
pub enum Outcome<A: Application> {
    /// The command was executed.
    Applied {
        /// The reply of the application.
        reply: A::Reply,
        /// Index and cluster time of the execution. Sessions cache neither the time of day nor the version,
        /// so those two fields have their defaults.
        entry: EntryMeta,
    },
    /// The reply to a query.
    Queried(A::QueryReply),
    /// The change of the members is committed.
    MembersChanged,
    /// The request failed, or its outcome is unknown.
    Failed(Failure),
}

/// Why a request has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Failure {
    /// The cluster did not confirm the request in time. A command may still take effect, at most once.
    TimedOut,
    /// The session of this node was evicted in favour of newer ones, and its cached replies with it. The
    /// command may have taken effect. The next command opens a new session.
    SessionExpired,
    /// The command had no effect: it is too large for the leader, whose `append_bytes` is less than that of
    /// this node.
    TooLarge,
    /// This node was removed from its cluster before it has learned the outcome. A command may have taken
    /// effect, or may still do so, at most once.
    Removed,
}
