//! Requests of the application, and the reasons for refusing them.

use super::{ChangeRefusal, MembershipChange, NoState, ReadTicket, Stall};
use crate::codec::EncodingError;
use crate::{NodeId, Position, command};
use core::fmt;

/// A request of the application.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Request<C, A = NoState> {
    /// Replicates a command. Only the leader accepts this request.
    ///
    /// The command is committed when [`Event::Committed`](super::Event::Committed) contains an entry with the
    /// index and term of the ticket. If the entry at that index has another term, the command was
    /// overwritten.
    Propose(C),
    /// Requests a linearizable read, on any node. Answer it at [`Event::Readable`](super::Event::Readable).
    Read,
    /// Replaces the log up to an applied entry by a snapshot, on any node. The driver writes the snapshot,
    /// and the entries are removed once it is durable. See
    /// [`is_compaction_due`](super::Raft::is_compaction_due).
    Compact {
        /// The last entry that `state` includes, usually [`applied`](super::Raft::applied).
        last_included: Position,
        /// [`Event::SnapshotLoaded`](super::Event::SnapshotLoaded) returns this state after a restart, and on
        /// a follower that has missed the entries.
        state: A,
    },
    /// Changes the members. Only the leader accepts it.
    ChangeMembership(MembershipChange),
}

/// Identifies an accepted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Ticket {
    /// The position of the proposed command or membership change.
    Proposed(Position),
    /// The number of the read.
    Read(ReadTicket),
    /// The log will be compacted. No event follows.
    Compacting,
}

/// A refused request, unchanged, and the reason.
pub type Refusal<C, A = NoState> = crate::Refusal<Request<C, A>, Reason>;

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// This node is not the leader. Retry on the given node, or later if the leader is unknown.
    NotLeader(Option<NodeId>),
    /// The log has reached its limit. Retry after entries have been committed, and a
    /// [`Request::Compact`] has removed them.
    LogFull,
    /// The leader slows commands down, so that its log does not fill while a follower receives a snapshot, or
    /// while a learner catches up for its promotion. Retry soon: commands pass as the follower advances, and
    /// at least every 1.25 s or every election timeout.
    FollowerCatchingUp,
    /// The node waits for its driver to answer an [`Output::Snapshot`](crate::Output::Snapshot). Retry later.
    /// If the reason persists, the driver has dropped that request.
    SnapshotPending,
    /// Another node is about to lead: retry when [`Event::Status`](super::Event::Status) names it.
    LeadershipTransfer,
    /// The command is larger than [`Config::append_bytes`](super::Config::append_bytes).
    TooLarge {
        /// Maximum size of a command.
        limit_bytes: usize,
    },
    /// The command could not be read back from the log, so it was not appended.
    Encoding(EncodingError),
    /// The state could not be read back from a snapshot, so the log was kept.
    StateEncoding(EncodingError),
    /// The snapshot does not end at an applied entry of the log, or the log is already compacted that far.
    NotCompactable,
    /// The members cannot be changed in this way now.
    Membership(ChangeRefusal),
    /// The [profile](crate::space::Profile) lacks the feature for this request.
    Unsupported,
    /// Indexes or terms have [reached the end](super::Raft::is_exhausted) of their width.
    Exhausted,
    /// This node [was removed](super::Raft::is_removed) from its cluster, and accepts no request again.
    Removed,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader(Some(leader)) => {
                write!(f, "this node is not the leader: ask node {}", leader.get())
            }
            Self::NotLeader(None) => f.write_str("no leader is known: retry later"),
            Self::LogFull => f.write_str("the log is full: retry after each node has compacted its log"),
            Self::FollowerCatchingUp => f.write_str("a follower is catching up: retry soon"),
            Self::SnapshotPending => f.write_str(
                "a snapshot request is unanswered: retry, and check that the driver answers each \
                 `Output::Snapshot` with `handle_snapshot_result`",
            ),
            Self::StateEncoding(error) => write!(f, "the state cannot be stored, because {error}"),
            Self::LeadershipTransfer => f.write_str("another node is about to lead: retry there"),
            Self::TooLarge { limit_bytes } => command::explain_too_large(*limit_bytes, f),
            Self::Encoding(error) => write!(f, "the command cannot be stored, because {error}"),
            Self::Unsupported => {
                f.write_str("this node has no code for the request: use the profile `Standard`")
            }
            Self::Exhausted => {
                f.write_str("the log has run out of numbers: raise `NUMBER_BITS` on all nodes")
            }
            Self::Removed => Stall::Removed.fmt(f),
            Self::NotCompactable => f.write_str("the snapshot does not end at an applied entry of the log"),
            Self::Membership(refusal) => write!(f, "the members cannot be changed: {refusal}"),
        }
    }
}

impl core::error::Error for Reason {}
