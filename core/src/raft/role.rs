//! The roles of a node (Raft 5.1), each with the state that exists only in this role.

use super::commit::NEVER;
use super::confirmation::Confirmation;
use super::lease::Lease;
use super::message::{Campaign, Round};
use super::pacing::PacingInterval;
use super::progress::Progress;
use crate::machine::durable::Gated;
use crate::machine::quorum::NodeSet;
use crate::{Index, Instant, NodeId, Position, Space, Term};
use core::fmt;
use serde::{Deserialize, Serialize};

/// The role of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Role {
    /// Follows a leader, or waits for one.
    #[default]
    Follower,
    /// Asks whether it could win an election (pre-vote, thesis 9.6).
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Won the election of its term.
    Leader,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        })
    }
}

/// The state of a node, for display and monitoring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// ID of the node.
    pub id: NodeId,
    /// Current role. A partitioned leader reports `Leader` until it steps down.
    pub role: Role,
    /// Current term.
    pub term: Term,
    /// The leader of this term, if the node knows it.
    pub leader: Option<NodeId>,
    /// The commit index, as far as the node knows it.
    pub commit: Index,
    /// Index of the last entry that was applied.
    pub applied: Index,
    /// Index of the last entry in the log.
    pub last: Index,
    /// The node [was removed](super::Raft::is_removed) from its cluster, and can be switched off.
    pub is_removed: bool,
}

/// Whether a node takes part in its cluster. A node that does not is a follower without a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Active,
    /// A leader has contradicted a committed entry. This lasts until the next restart.
    Diverged,
    /// The node has left the cluster. This is final.
    Removed,
}

#[derive(Debug)]
pub(super) enum RoleState<S: Space> {
    Follower(Follower),
    Candidate(Candidate),
    Leader(Leader<S>),
}

/// A follower. Its replies are derived from these fields, so a newer reply replaces an older one.
#[derive(Debug)]
pub(super) struct Follower {
    pub(super) leader: Option<usize>,
    /// The log matches the leader's up to this index. The entries need not be durable yet.
    pub(super) matched: Index,
    /// The last index that was acknowledged to the leader.
    pub(super) acknowledged: Index,
    /// The latest heartbeat round that the leader has sent.
    pub(super) round: Round,
    /// A reply is due, even without new durable entries.
    pub(super) reply_due: bool,
    pub(super) snapshot_reply_due: bool,
    /// This node has lost the state of its application, so a `RequestSnapshot` precedes its next heartbeat
    /// reply.
    pub(super) snapshot_request_due: bool,
    /// The round of the latest append that asked for a reply. Unlike a heartbeat, an append never overtakes a
    /// snapshot chunk.
    pub(super) append_round: Round,
    /// A rejection that has not been sent yet.
    pub(super) conflict: Option<Conflict>,
    /// The timestamp of an unanswered heartbeat. The reply echoes it.
    pub(super) heartbeat_sent_at: Option<u32>,
    /// While this node's commit index is behind the leader's: that commit index, and the time since which it
    /// has not advanced.
    pub(super) lag: Option<(Index, Instant)>,
    /// The last entry of the candidate for which this node has voted.
    pub(super) candidate_log: Position,
}

impl Follower {
    pub(super) fn new(leader: Option<usize>) -> Self {
        Self {
            leader,
            matched: Index::default(),
            acknowledged: Index::default(),
            round: Round::default(),
            reply_due: false,
            snapshot_reply_due: false,
            snapshot_request_due: false,
            append_round: Round::default(),
            conflict: None,
            heartbeat_sent_at: None,
            lag: None,
            candidate_log: Position::ORIGIN,
        }
    }
}

/// An append that a follower rejects, because its log lacks the preceding entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conflict {
    /// Index of the missing entry.
    pub(super) prev_index: Index,
    /// The follower's last entry that can still match the leader's log.
    pub(super) hint: Position,
    /// The round of the rejected message.
    pub(super) round: Round,
}

/// A candidate, or a pre-candidate.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) campaign: Campaign,
    pub(super) votes: NodeSet,
    /// Peers that still need a vote request.
    pub(super) vote_requests_due: NodeSet,
    /// Opens once the term, the log and the node's own vote are durable. Until the gate opens, the candidate
    /// requests no votes and does not count its own.
    pub(super) gate: Gated<()>,
}

#[derive(Debug)]
pub(super) struct Leader<S: Space> {
    pub(super) progress: S::PeerList<Progress>,
    /// Index of the first entry of this term. Once that entry is committed, the commit index covers all
    /// entries that earlier leaders committed.
    pub(super) first_index: Index,
    /// The latest heartbeat round. A reply with this number was sent after the round started.
    pub(super) round: Round,
    pub(super) confirmation: Confirmation,
    /// A read waits for a new heartbeat round.
    pub(super) round_due: bool,
    /// The voters that were first to answer a round which went to all peers. Later rounds ask only them. If
    /// they are no quorum, the next round goes to all peers.
    pub(super) read_quorum: NodeSet,
    /// When the leader stops waiting for `read_quorum`, and asks all peers.
    pub(super) ask_all_at: Instant,
    /// Peers that need a snapshot chunk from the driver.
    pub(super) chunk_reads_due: NodeSet,
    /// Peers that replied since the last quorum check.
    pub(super) recently_active: NodeSet,
    /// Peers that replied between the last two quorum checks.
    pub(super) previously_active: NodeSet,
    /// Voters that did not reply between the last two quorum checks.
    pub(super) silent: NodeSet,
    pub(super) quorum_check_at: Instant,
    /// When the leader sends the commit index to the followers that have not received it with an append.
    pub(super) commit_notice_at: Instant,
    /// Further entries were in flight when `commit_notice_at` last expired.
    pub(super) is_busy: bool,
    pub(super) transfer: Transfer,
    pub(super) transfer_expires_at: Instant,
    /// Peers that have refused to take over since the last quorum check.
    pub(super) refusals: NodeSet,
    pub(super) pacing: PacingInterval,
    /// A follower may be catching up. While this is false, no command pays for the checks of pacing.
    pub(super) may_pace: S::HeapOnly<bool>,
    pub(super) lease: S::HeapOnly<Lease>,
}

/// The progress of a leadership transfer. It ends with the leader's term at the latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    /// No transfer is in progress.
    Inactive,
    /// The target does not have the leader's whole log yet.
    CatchingUp { to: usize },
    /// The leader has sent `TimeoutNow`.
    Requested { to: usize },
}

impl<S: Space> Leader<S> {
    pub(super) fn read_index(&self, commit: Index) -> Index {
        // A new leader has all committed entries, but its commit index may trail that of its predecessor. A
        // read at that index could miss a write that a client has already seen complete.
        // Rule raft.read.own-term: A new leader serves reads only after it commits an entry of its own term
        // (Raft 8).
        commit.max(self.first_index)
    }

    /// Schedules a round of heartbeats to all peers.
    pub(super) const fn ask_all(&mut self) {
        self.read_quorum = NodeSet::EMPTY;
        self.ask_all_at = NEVER;
        self.round_due = true;
    }

    /// Starts a new round without sending heartbeats. The leader then ignores this peer's rejections from
    /// earlier rounds, which say nothing about the messages that follow.
    pub(super) fn start_probe_round(&mut self, to: usize) {
        self.round = Round(self.round.0 + 1);
        if let Some(progress) = self.progress.get_mut(to) {
            progress.probe_round = self.round;
        }
    }

    /// Voters that have not replied for at least an election timeout.
    pub(super) fn silent_voters(&self) -> NodeSet {
        self.silent.difference(self.recently_active)
    }

    /// Peers that replied since the last quorum check, or between the last two checks.
    pub(super) fn active_peers(&self) -> NodeSet {
        self.recently_active.union(self.previously_active)
    }
}
