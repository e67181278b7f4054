//! Machines that form a replication group, with a leader and with members that can change.
//!
//! A host observes and steers such a machine through `Group` (feature `alloc`), whatever its protocol is.

use crate::NodeId;
use core::fmt;
use serde::{Deserialize, Serialize};
#[cfg(feature = "alloc")]
use {
    crate::{Index, Instant, Term, Timestamp, WallTime},
    alloc::vec::Vec,
    core::time::Duration,
};

/// The replica of a group on one node, as its host sees it.
#[cfg(feature = "alloc")]
pub trait Group {
    /// The state of the group on this node.
    fn group_status(&self) -> GroupStatus;

    /// Takes the next steps towards these members, if this node leads the group. Nodes that `wanted` does not
    /// list keep their role. Repeat the call a few times a second until the group has the wanted members.
    fn steer(&mut self, now: Instant, wanted: &[WantedMember]);

    /// Reports that all members can run this version of the application, and that the decision to use it is
    /// final. The group activates the version before any later command of this node. A group whose
    /// application does not support the version activates the latest one that it supports.
    fn require_version(&mut self, version: u8);

    /// Sets the next deadline, in cluster time, of a state that the host stores outside the machine. A leader
    /// appends a tick at that time. Only a machine on the heap acts on this call.
    fn set_deadline(&mut self, deadline: Option<Timestamp>);

    /// As [`set_deadline`](Self::set_deadline), for the next deadline at a time of day.
    fn set_wall_deadline(&mut self, deadline: Option<WallTime>);

    /// While timers are paused, this node appends no tick. Only a machine on the heap acts on this call.
    fn set_timers_paused(&mut self, is_paused: bool);

    /// Reports that somebody on this node waits for further entries. A follower then asks its leader to
    /// announce the next commits at once. Repeat the call in each step for as long as the wait lasts. Only a
    /// machine on the heap acts on this call.
    fn await_commits(&mut self) {}

    /// Reports that an application which stores its own state has lost that state. The node keeps its log and
    /// its vote, and applies nothing until a leader has sent it a snapshot.
    fn lose_state(&mut self);

    /// Reports how far the state of this node can be trusted. Returns false if the machine cannot replace its
    /// state.
    fn set_trust(&mut self, now: Instant, trust: Trust) -> bool;

    /// Reports that a quorum has had the same state as this node after the entry `index`. A node that doubts
    /// its state still sends a snapshot from before that entry.
    fn confirm_state(&mut self, index: Index);

    /// Reports whether the disk is almost full. While it is, a log on the disk keeps no entries for
    /// followers, and only as many unapplied entries as fit into memory.
    fn set_lacks_space(&mut self, lacks_space: bool);

    /// Frees the memory that only a busy group needs. Slow followers may then need a snapshot.
    fn release_memory(&mut self);

    /// Transfers the leadership to a node. With `None`, this node hands over to any other node, and refuses
    /// to lead for a while.
    fn hand_over(&mut self, now: Instant, to: Option<NodeId>);
}

/// How far a node trusts its state, after a consistency check among the replicas. The node keeps its log and
/// its vote in any case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Trust {
    /// No check has shown a difference.
    #[default]
    Full,
    /// The state may be wrong. The node applies entries, but sends only a [confirmed](Group::confirm_state)
    /// snapshot to a peer. It retains its last snapshot and all later entries, unless the log or the disk is
    /// full.
    Doubted,
    /// The state is wrong. The node applies nothing and does not lead, until a snapshot from a leader has
    /// replaced the state. If the trust is raised before the snapshot arrives, the node continues with its
    /// current state.
    Revoked,
}

/// One group, as this node sees it.
#[cfg(feature = "alloc")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The latest term that this node knows.
    pub term: Term,
    /// The leader of `term`, if this node knows it.
    pub leader: Option<NodeId>,
    /// The highest commit index that this node has learned. The log of this node may end before that index.
    pub commit: Index,
    /// The last entry that this node has applied.
    pub applied: Index,
    /// The members after the last applied entry. Empty while this node does not know them.
    pub members: Vec<Member>,
    /// The members after the last entry of the log, which may be uncommitted.
    pub logged_members: Vec<Member>,
    /// On the leader: the followers that have acknowledged entries, and then lost them. Such followers must
    /// not vote.
    pub outdated_followers: Vec<NodeId>,
    /// This node leads, and another voter would take over.
    pub has_successor: bool,
    /// A leader has contradicted an entry that this node knows to be committed.
    pub has_diverged: bool,
    /// The application's state is lost or wrong, and this node waits for a snapshot.
    pub lacks_state: bool,
    /// How far this node trusts its state.
    pub trust: Trust,
    /// This node leads, and retains its log on the disk for a follower that catches up from a snapshot.
    pub is_follower_catching_up: bool,
    /// The reason why this node cannot commit in the group, as far as it knows.
    pub stall: Option<Stall>,
    /// The current election timeout.
    pub election_timeout: Duration,
}

#[cfg(feature = "alloc")]
impl GroupStatus {
    /// Returns true if `id` is a member, and no unapplied entry removes it.
    pub(crate) fn keeps(&self, id: NodeId) -> bool {
        self.role_of(id).is_member() && role_in(&self.logged_members, id).is_member()
    }

    pub(crate) fn role_of(&self, id: NodeId) -> MemberRole {
        role_in(&self.members, id)
    }
}

/// The role of the node `id`, or `Stranger` if `members` does not list that node.
pub(crate) fn role_in(members: &[Member], id: NodeId) -> MemberRole {
    members.iter().find(|member| member.id == id).map_or(MemberRole::Stranger, |member| member.role)
}

/// A member of a cluster, and its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// ID of the node. It is never reused after the node has left.
    pub id: NodeId,
    /// Whether it votes, and on which side of a joint configuration.
    pub role: MemberRole,
}

/// The role of a node in a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRole {
    /// Receives the log, and neither votes nor leads.
    Learner,
    /// Votes.
    Voter,
    /// Becomes a voter: votes among the new voters.
    Incoming,
    /// Ceases to be a voter: votes among the old voters.
    Outgoing,
    /// Not a member any more. The list keeps the former member with the greatest ID, so that no ID is reused.
    Former,
    /// Not a member, but it has sent messages to this node.
    Stranger,
    /// Becomes a learner: votes among the old voters.
    Demoting,
}

impl MemberRole {
    /// Returns true unless the node has left the cluster or never joined it.
    pub const fn is_member(self) -> bool {
        !matches!(self, Self::Former | Self::Stranger)
    }
}

/// The role that a node should have in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WantedMember {
    /// A member, or a new node whose ID is greater than all earlier ones.
    pub id: NodeId,
    /// The role of the node once all changes are made.
    pub role: WantedRole,
}

/// The role that a node should have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WantedRole {
    /// Votes.
    Voter,
    /// Receives the log and does not vote: a spare, which can replace a voter at once. A voter is demoted.
    Learner,
    /// Not a member.
    Removed,
}

/// The reason why a node cannot commit commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Stall {
    /// A write to the disk of this node does not complete.
    Disk,
    /// This node leads, and no quorum acknowledges its entries.
    NoQuorum,
    /// This node knows no leader, as happens during every election.
    NoLeader,
    /// This node follows a leader, but receives none of the entries that it lacks. A long snapshot transfer
    /// is also reported as this stall.
    NoEntries,
    /// The application of this node does not keep up with the log. Only the host of the application can
    /// detect and report this stall.
    Application,
    /// This node was removed from its cluster. The stall never ends.
    Removed,
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Disk => "a write to the disk of this node does not complete: check the disk",
            Self::NoQuorum => {
                "no majority acknowledges entries: check the disks of the voters and the network"
            }
            Self::NoLeader => "no leader is known: check that a majority of the voters runs and is connected",
            Self::NoEntries => {
                "this node gets heartbeats but no entries: unless it copies a snapshot, check its link to \
                 the leader"
            }
            Self::Application => {
                "the application of this node hangs or is far behind: check what it waits for, or restart \
                 the node"
            }
            Self::Removed => {
                "this node was removed from its cluster: use a member, and let this host join with an empty \
                 store and a new ID"
            }
        })
    }
}
