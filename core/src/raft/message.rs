//! The messages between peers, and the entries of their logs.

use super::member::LoggedChange;
use crate::{Batch, Index, NodeId, Position, SnapshotId, Term};
use serde::{Deserialize, Serialize};

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry<C> {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// A command, or an entry that Raft needs itself.
    pub content: Content<C>,
}

/// The contents of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content<C> {
    /// The first entry of a new leader. It commits the entries of earlier terms (Raft 8).
    Noop,
    /// A command of the application.
    Command(C),
    /// A change of the members.
    Membership(LoggedChange),
    /// Ends the joint configuration of a membership change (Raft 6).
    LeaveJoint,
    /// The first entry of a new leader whose log is full. The placeholder commits the preceding entries, but
    /// only a later entry commits the placeholder itself. The next leader may therefore replace a placeholder
    /// at the end of its log.
    Placeholder,
}

/// The number of a heartbeat round. A reply with this number proves that the sender still followed this
/// leader after the round had started (thesis 6.4).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Round(pub(crate) u64);

/// Why a node requests votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Campaign {
    /// The election timeout expired (Raft 5.2).
    Election,
    /// The node checks that it could win before it starts an election (thesis 9.6).
    PreVote,
    /// The leader transfers its leadership to the candidate (thesis 3.10).
    Transfer,
}

/// Messages between peers. Unless a field says otherwise, `term` is the sender's current term.
#[derive(Clone, Copy, Debug)]
pub enum Message<'a, C> {
    /// Requests a vote (Raft 5.2), or asks whether it would be granted (pre-vote, thesis 9.6).
    RequestVote {
        /// The term of the election. In a pre-vote, the term after the current one.
        term: Term,
        /// The last entry of the candidate's log.
        last_log: Position,
        /// The reason for the request.
        campaign: Campaign,
    },
    /// Reply to [`RequestVote`](Self::RequestVote).
    RequestVoteReply {
        /// The term of the election if the vote is granted, otherwise the voter's current term.
        term: Term,
        /// The decision of the voter.
        granted: bool,
        /// True for the reply to a pre-vote.
        pre_vote: bool,
    },
    /// Replicates entries (Raft 5.3). An append without entries announces a new commit index, or checks that
    /// earlier appends have arrived.
    AppendEntries {
        /// The leader's term.
        term: Term,
        /// The entry that precedes `entries`.
        prev_log: Position,
        /// The entries to append.
        entries: Batch<'a, Entry<C>>,
        /// The leader's commit index.
        leader_commit: Index,
        /// The leader's current heartbeat round.
        round: Round,
        /// Requests a reply at once. The follower also replies whenever entries become durable.
        reply_now: bool,
    },
    /// The follower's log is durable and matches the leader's up to `matched`.
    AppendEntriesReply {
        /// The follower's term.
        term: Term,
        /// Index of the last matching entry that is durable.
        matched: Index,
        /// The latest heartbeat round that the follower received.
        round: Round,
    },
    /// Rejects an append, because the follower's log lacks the entry `prev_log` of that append.
    AppendEntriesConflict {
        /// The follower's term.
        term: Term,
        /// Index of the missing entry. It identifies the rejected append.
        prev_index: Index,
        /// The follower's last entry that can match the leader's log. Neither its index nor its term exceeds
        /// that of the missing entry.
        hint: Position,
        /// The heartbeat round of the rejected message.
        round: Round,
    },
    /// Answers a request with an outdated term.
    HigherTerm {
        /// The current term.
        term: Term,
    },
    /// A chunk of a snapshot (Raft 7), for a follower whose next entry was compacted.
    InstallSnapshot {
        /// The leader's term.
        term: Term,
        /// The leader's current heartbeat round.
        round: Round,
        /// The snapshot that is being sent.
        snapshot: SnapshotId,
        /// Position of the first byte.
        offset: u64,
        /// The contents of this chunk.
        bytes: &'a [u8],
    },
    /// Reports how much of a snapshot is durable on the follower.
    InstallSnapshotReply {
        /// The follower's term.
        term: Term,
        /// The latest heartbeat round that the follower received.
        round: Round,
        /// The snapshot that is being received.
        snapshot: SnapshotId,
        /// Number of durable bytes, which is the position of the next chunk.
        offset: u64,
    },
    /// A follower requests a read index from the leader (Raft 8, thesis 6.4).
    ReadIndex {
        /// The follower's term.
        term: Term,
        /// The follower's number for this batch of reads.
        id: u64,
    },
    /// Reply to [`ReadIndex`](Self::ReadIndex).
    ReadIndexReply {
        /// The leader's term.
        term: Term,
        /// The follower's number for this batch of reads.
        id: u64,
        /// The read index: the follower may answer once it has applied this entry.
        index: Index,
    },
    /// Makes the follower start an election at once, to become the next leader (thesis 3.10).
    TimeoutNow {
        /// The leader's term.
        term: Term,
        /// The leader's last entry. The follower ignores the message if its own log ends elsewhere.
        last: Index,
    },
    /// Shows that the leader is alive. This message may overtake entries.
    Heartbeat {
        /// The leader's term.
        term: Term,
        /// The last entry that the follower has acknowledged, or [`Position::ORIGIN`] if the leader has
        /// compacted that entry.
        matched: Position,
        /// The leader's commit index.
        leader_commit: Index,
        /// The leader's current heartbeat round.
        round: Round,
        /// The leader's clock in microseconds, modulo 2³².
        sent_at: u32,
        /// The round trip from which the follower derives its election timeout.
        round_trip_micros: u32,
    },
    /// Reply to [`Heartbeat`](Self::Heartbeat).
    HeartbeatReply {
        /// The follower's term.
        term: Term,
        /// The latest heartbeat round that the follower received.
        round: Round,
        /// The `sent_at` of the heartbeat, from which the leader computes the round trip.
        sent_at: u32,
        /// The duration of the follower's latest sync, or the age of its pending write if that is longer.
        sync_micros: u32,
        /// The follower neither votes nor campaigns for at least this long, except in a leadership transfer.
        /// It is 0 without [leases](super::Config::lease_drift_percent).
        promise_micros: u32,
    },
    /// The follower has lost the state of its application, and needs a snapshot that contains the state. The
    /// follower repeats this request after each heartbeat.
    RequestSnapshot {
        /// The follower's term.
        term: Term,
        /// The last entry that the follower has applied. The snapshot has to include this entry.
        applied: Position,
        /// The round of the latest append that asked the follower for a reply. Chunks that were sent before
        /// that append have either arrived or been lost.
        round: Round,
    },
    /// The sender has no leader, and asks whether it is still a member. Only a removed node gets an answer.
    CheckMembership,
    /// Answers a vote request or [`CheckMembership`](Self::CheckMembership) of a former member.
    Removed {
        /// The former member.
        node: NodeId,
        /// The last entry that the sender knows to be committed. The configuration there lacks `node`.
        committed: Position,
    },
}

impl<C> Message<'_, C> {
    /// The `term` field of the message, or 0 if it has none.
    pub const fn term(&self) -> Term {
        match *self {
            Self::RequestVote { term, .. }
            | Self::RequestVoteReply { term, .. }
            | Self::AppendEntries { term, .. }
            | Self::AppendEntriesReply { term, .. }
            | Self::AppendEntriesConflict { term, .. }
            | Self::HigherTerm { term }
            | Self::InstallSnapshot { term, .. }
            | Self::InstallSnapshotReply { term, .. }
            | Self::ReadIndex { term, .. }
            | Self::ReadIndexReply { term, .. }
            | Self::Heartbeat { term, .. }
            | Self::HeartbeatReply { term, .. }
            | Self::RequestSnapshot { term, .. }
            | Self::TimeoutNow { term, .. } => term,
            Self::CheckMembership | Self::Removed { .. } => Term::new(0),
        }
    }
}
