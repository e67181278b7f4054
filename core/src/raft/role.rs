//! The roles of a node (Raft 5.1), each with the state that exists only in this role.

use super::lease::Lease;
use super::message::{Campaign, Round};
use super::progress::Progress;
use crate::durable::Gated;
use crate::quorum::NodeSet;
use crate::{Index, Instant, NodeId, Position, Space, Term};
use core::fmt;
use serde::{Deserialize, Serialize};

/// The role of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Role {
    /// Follows a leader, or waits for one.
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    /// ID of the node.
    pub id: NodeId,
    /// A leader that is cut off reports this role until it steps down.
    pub role: Role,
    /// Its current term.
    pub term: Term,
    /// The leader of this term, if the node knows it.
    pub leader: Option<NodeId>,
    /// The commit index, as far as the node knows it.
    pub commit: Index,
    /// Index of the last entry that was applied.
    pub applied: Index,
    /// Index of the last entry in its log.
    pub last: Index,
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
    /// The log matches the leader's up to here.
    pub(super) matched: Index,
    /// The last index that was acknowledged to the leader.
    pub(super) acknowledged: Index,
    pub(super) round: Round,
    /// A reply is due, even without new durable entries.
    pub(super) reply_due: bool,
    /// This node has resumed, and no heartbeat has shown that its leader has, too. A reply wakes the leader.
    pub(super) wake_due: bool,
    /// A report of the durable bytes of a snapshot is due.
    pub(super) snapshot_reply_due: bool,
    /// This node lacks the state, and a request for a snapshot precedes its next reply to a heartbeat.
    pub(super) snapshot_request_due: bool,
    /// The round of the latest append that asked for a reply. Unlike a heartbeat, it overtakes no chunk.
    pub(super) append_round: Round,
    /// A rejected append: the index of the missing entry, the hint for the leader, and the round of the
    /// append.
    pub(super) conflict: Option<(Index, Position, Round)>,
    /// The time in a heartbeat that is not answered yet.
    pub(super) heartbeat_sent_at: Option<u32>,
    /// A commit index of this node, and the time since which heartbeats have shown a greater one.
    pub(super) lag: Option<(Index, Instant)>,
}

impl Follower {
    pub(super) fn new(leader: Option<usize>) -> Self {
        Self {
            leader,
            matched: Index::default(),
            acknowledged: Index::default(),
            round: Round::default(),
            reply_due: false,
            wake_due: false,
            snapshot_reply_due: false,
            snapshot_request_due: false,
            append_round: Round::default(),
            conflict: None,
            heartbeat_sent_at: None,
            lag: None,
        }
    }
}

/// A candidate, or a pre-candidate.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) campaign: Campaign,
    pub(super) votes: NodeSet,
    /// Peers that still need a vote request.
    pub(super) vote_requests_due: NodeSet,
    /// Opens once the term, the log and the node's own vote are durable. Before that, the candidate requests
    /// no votes and does not count its own.
    pub(super) gate: Gated<()>,
}

/// A leader.
#[derive(Debug)]
pub(super) struct Leader<S: Space> {
    pub(super) progress: S::PeerList<Progress>,
    /// Index of its first entry. Once this is committed, so are all entries that earlier leaders committed.
    pub(super) first_index: Index,
    /// The latest heartbeat round. Replies with this number were sent after it started.
    pub(super) round: Round,
    /// A read waits for a new heartbeat round.
    pub(super) round_due: bool,
    /// Peers that need a snapshot chunk from the driver.
    pub(super) chunk_reads_due: NodeSet,
    /// Peers that replied since the last quorum check.
    pub(super) recently_active: NodeSet,
    /// Peers that replied in the period before that check.
    pub(super) previously_active: NodeSet,
    /// Voters that did not reply in that period.
    pub(super) silent: NodeSet,
    pub(super) quorum_check_at: Instant,
    /// The time at which the commit index goes to the followers that no append has brought it to.
    pub(super) commit_notice_at: Instant,
    pub(super) transfer: Transfer,
    /// The time at which the leader gives up its transfer.
    pub(super) transfer_expires_at: Instant,
    /// Peers that have refused to take over since the last quorum check.
    pub(super) refusals: NodeSet,
    pub(super) lease: S::HeapOnly<Lease>,
}

/// The progress of a leadership transfer. It ends with the leader's term at the latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    /// There is none.
    Inactive,
    /// The target does not have the leader's whole log yet.
    CatchingUp { to: usize },
    /// The leader has sent `TimeoutNow`.
    Requested { to: usize },
}

impl<S: Space> Leader<S> {
    /// The read index for reads that are requested now. Before the leader has committed an entry of its own
    /// term, it does not know which entries are committed (Raft 8).
    pub(super) fn read_index(&self, commit: Index) -> Index {
        // Rule raft.read.own-term: A new leader serves reads only after it commits an entry of its own term
        // (Raft 8).
        commit.max(self.first_index)
    }

    /// Starts a round without heartbeats. A rejection in an earlier round says nothing about what the leader
    /// sends to this peer from now on.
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

    /// Peers that replied in this period or the one before the last quorum check.
    pub(super) fn active_peers(&self) -> NodeSet {
        self.recently_active.union(self.previously_active)
    }
}
