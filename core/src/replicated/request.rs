//! Requests of the application, and their outcomes.

use super::{RefusedSnapshot, Sequence, SessionId};
use crate::application::{Application, EntryMeta};
use crate::codec::EncodingError;
use crate::command;
use crate::raft::{self, MembershipChange};
use core::fmt;
use serde::{Deserialize, Serialize};

/// A request of the application.
#[derive(Clone, Debug)]
pub enum Request<A: Application> {
    /// Executes a command in this node's own session.
    Command(A::Command),
    /// Reads from the application, on any node.
    Query(A::Query),
    /// Opens a session for a client.
    OpenSession {
        /// A random number chosen by the client. Retrying with the same number, on any node, returns the same
        /// session.
        client_id: u64,
    },
    /// Executes a command in a client's session.
    Submit {
        /// The session of the command.
        session: SessionId,
        /// The number of the command in its session. The first is 1. A number that `acknowledged` does not
        /// cover must be used before the next one.
        sequence: Sequence,
        /// The client has received all replies up to this number, so the session may delete them.
        acknowledged: Sequence,
        /// A retry under the same number returns the cached reply, whatever its command is.
        command: A::Command,
    },
    /// Closes a client's session.
    CloseSession {
        /// The session to close.
        session: SessionId,
    },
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
    /// The members cannot be changed on this node, or not now.
    Membership(raft::Reason),
    /// The [`Space`](crate::Space) lacks the [part](crate::space::parts) for this request.
    Unsupported,
    /// Indexes or terms have [reached the end](crate::Raft::is_exhausted) of their width.
    Exhausted,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Busy => f.write_str("too many requests are pending: retry when some have completed"),
            Self::TooLarge { limit_bytes } => command::explain_too_large(*limit_bytes, f),
            Self::Encoding(error) => raft::Reason::Encoding(*error).fmt(f),
            Self::Snapshot(refused) => write!(f, "the log is full: {refused}"),
            Self::Membership(reason) => reason.fmt(f),
            Self::Unsupported => raft::Reason::Unsupported.fmt(f),
            Self::Exhausted => raft::Reason::Exhausted.fmt(f),
        }
    }
}

impl core::error::Error for Reason {}

/// The outcome of a request.
#[derive(Debug)]
pub enum Outcome<A: Application> {
    /// The session is open.
    Opened(SessionId),
    /// The command was executed, by this request or an earlier attempt.
    Applied {
        /// The reply of the application.
        reply: A::Reply,
        /// Index and time of the execution.
        entry: EntryMeta,
    },
    /// The reply to a query.
    Queried(A::QueryReply),
    /// The session is closed.
    Closed,
    /// The change of the members is committed.
    MembersChanged,
    /// The request failed, or its outcome is unknown.
    Failed(Failure),
}

/// Why a request has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// The cluster did not confirm the request in time. A command may still take effect, at most once.
    TimedOut,
    /// The session does not exist: it was closed, or removed in favour of newer ones. The command had no
    /// effect, unless an earlier attempt was executed.
    SessionExpired,
    /// The client has acknowledged the reply to this command before, or the command is too far ahead of its
    /// acknowledgements.
    OutOfOrder,
    /// The command had no effect: it is too large for the leader, whose `append_bytes` is less than that of
    /// this node.
    TooLarge,
}
