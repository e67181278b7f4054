//! The members of a cluster, their roles, and the effect of a change on them.
//! [`membership`](super::membership) has the rules for when a change is allowed.

use super::Content;
use crate::machine::group::{Member, MemberRole};
use crate::machine::quorum::{NodeSet, Quorum};
use crate::space::{List, retain};
use crate::{NodeId, RestoreError};
use core::fmt;
use serde::{Deserialize, Serialize};

/// One step of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MembershipChange {
    /// Adds a new node as a learner. Its ID is greater than that of any earlier member.
    AddLearner(NodeId),
    /// Removes a learner.
    RemoveLearner(NodeId),
    /// Makes a learner a voter.
    AddVoter(NodeId),
    /// Removes a voter.
    RemoveVoter(NodeId),
    /// Makes a voter a learner.
    DemoteVoter(NodeId),
}

/// A [`MembershipChange`] as the log stores it. It is compact, so that it does not enlarge the entries of a
/// machine with small commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedChange {
    kind: ChangeKind,
    node: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ChangeKind {
    AddLearner,
    RemoveLearner,
    AddVoter,
    RemoveVoter,
    DemoteVoter,
}

impl LoggedChange {
    /// Converts a change for the log. Returns `None` if the ID of the node needs more than 32 bits.
    pub(super) fn new(change: MembershipChange) -> Option<Self> {
        let kind = match change {
            MembershipChange::AddLearner(_) => ChangeKind::AddLearner,
            MembershipChange::RemoveLearner(_) => ChangeKind::RemoveLearner,
            MembershipChange::AddVoter(_) => ChangeKind::AddVoter,
            MembershipChange::RemoveVoter(_) => ChangeKind::RemoveVoter,
            MembershipChange::DemoteVoter(_) => ChangeKind::DemoteVoter,
        };
        Some(Self { kind, node: u32::try_from(change.node().get()).ok()? })
    }

    /// The change as it was requested.
    pub const fn get(self) -> MembershipChange {
        let node = NodeId::new(self.node as u64);
        match self.kind {
            ChangeKind::AddLearner => MembershipChange::AddLearner(node),
            ChangeKind::RemoveLearner => MembershipChange::RemoveLearner(node),
            ChangeKind::AddVoter => MembershipChange::AddVoter(node),
            ChangeKind::RemoveVoter => MembershipChange::RemoveVoter(node),
            ChangeKind::DemoteVoter => MembershipChange::DemoteVoter(node),
        }
    }
}

/// Why a membership change was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeRefusal {
    /// The [`Space`](crate::Space) of this machine has a fixed list of members.
    Fixed,
    /// An earlier change, or the first entry of the leader's term, is not committed yet. Retry soon.
    InProgress,
    /// The node is not a member, or not in a role that allows this change.
    WrongRole(MemberRole),
    /// The ID is not new: it has to be greater than the ID of any earlier member.
    IdUsed {
        /// The greatest ID of any member so far.
        greatest: NodeId,
    },
    /// The ID needs more than 32 bits, or more than [`NUMBER_BITS`](crate::Space::NUMBER_BITS).
    IdTooLarge,
    /// The cluster has [`Space::PEERS`](crate::Space::PEERS) - 1 members, or was bootstrapped with more. Each
    /// node keeps one slot free for a leader that it does not know yet. Restart the nodes with a larger
    /// `PEERS`, one by one.
    TooManyMembers,
    /// The leader does not remove or demote itself. Transfer the leadership first.
    IsLeader,
    /// The learner has not caught up with the log. Retry when it has.
    LearnerBehind {
        /// The number of entries that the learner lacks.
        missing_entries: u64,
    },
    /// The leader is not in contact with a majority of the new voters, so the change could never be
    /// completed.
    QuorumUnreachable,
    /// The list of wanted members gives this node two different roles.
    TwoRoles(NodeId),
    /// The list of wanted members leaves the cluster without a voter.
    NoVoter,
}

impl fmt::Display for ChangeRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed => f.write_str("the space has fixed members; declare it with `membership_changes`"),
            Self::InProgress => f.write_str("an earlier change or election is not complete; retry soon"),
            Self::WrongRole(role) => write!(f, "the node has the role {role:?}, which excludes this change"),
            Self::IdUsed { greatest } => write!(f, "the ID is not new; choose one above {}", greatest.get()),
            Self::IdTooLarge => f.write_str("the ID has too many bits; choose a smaller one"),
            Self::TooManyMembers => f.write_str("the space is full; restart the nodes with a larger one"),
            Self::IsLeader => f.write_str("the node is the leader; transfer the leadership first"),
            Self::LearnerBehind { missing_entries } => {
                write!(f, "the learner lacks {missing_entries} entries; retry when it has caught up")
            }
            Self::QuorumUnreachable => f.write_str("a majority of the new voters is unreachable; start them"),
            Self::TwoRoles(id) => write!(f, "node {} is listed with two roles; keep one", id.get()),
            Self::NoVoter => f.write_str("no voter would remain; list the new voters too"),
        }
    }
}

impl core::error::Error for ChangeRefusal {}

impl MemberRole {
    /// The role of the node that `change` names, after that change.
    pub(super) const fn after(self, change: MembershipChange) -> Self {
        match (change, self) {
            (MembershipChange::AddLearner(_), Self::Former | Self::Stranger)
            | (MembershipChange::RemoveVoter(_) | MembershipChange::DemoteVoter(_), Self::Incoming) => {
                Self::Learner
            }
            (MembershipChange::RemoveLearner(_), Self::Learner) => Self::Former,
            (MembershipChange::AddVoter(_), Self::Learner) => Self::Incoming,
            (MembershipChange::AddVoter(_), Self::Outgoing | Self::Demoting) => Self::Voter,
            (MembershipChange::RemoveVoter(_), Self::Voter | Self::Demoting) => Self::Outgoing,
            (MembershipChange::DemoteVoter(_), Self::Voter | Self::Outgoing) => Self::Demoting,
            (_, unchanged) => unchanged,
        }
    }

    const fn after_leave_joint(self) -> Self {
        match self {
            Self::Incoming => Self::Voter,
            Self::Outgoing => Self::Former,
            Self::Demoting => Self::Learner,
            Self::Learner | Self::Voter | Self::Former | Self::Stranger => self,
        }
    }
}

impl MembershipChange {
    /// The node that changes its role.
    pub const fn node(self) -> NodeId {
        match self {
            Self::AddLearner(node)
            | Self::RemoveLearner(node)
            | Self::AddVoter(node)
            | Self::RemoveVoter(node)
            | Self::DemoteVoter(node) => node,
        }
    }
}

impl<C> Content<C> {
    pub(super) const fn changes_members(&self) -> bool {
        matches!(self, Self::Membership(_) | Self::LeaveJoint)
    }

    /// Applies this entry to `members`, if it is a membership change or ends a joint configuration.
    pub(super) fn apply_to(&self, members: &mut impl List<Member>) -> Result<(), TooManyMembers> {
        match *self {
            Self::Noop | Self::Placeholder | Self::Command(_) => {}
            Self::Membership(change) => {
                let change = change.get();
                let id = change.node();
                if let Some(member) = members.iter_mut().find(|member| member.id == id) {
                    member.role = member.role.after(change);
                } else if let MembershipChange::AddLearner(_) = change {
                    members.push(Member { id, role: MemberRole::Learner }).map_err(|_| TooManyMembers)?;
                }
            }
            Self::LeaveJoint => {
                for member in members.iter_mut() {
                    member.role = member.role.after_leave_joint();
                }
            }
        }

        // Former members are dropped. The one with the greatest ID stays, to record which IDs are used.
        let greatest = greatest_id(members);
        retain(members, |member| member.role.is_member() || member.id == greatest);
        Ok(())
    }
}

/// The members do not fit into [`Space::PEERS`](crate::Space::PEERS).
#[derive(Clone, Copy, Debug)]
pub(crate) struct TooManyMembers;

impl From<TooManyMembers> for RestoreError {
    fn from(_: TooManyMembers) -> Self {
        Self::InvalidSettings("the cluster has more members than `Space::PEERS`")
    }
}

/// The greatest ID of any member so far.
pub(super) fn greatest_id(members: &[Member]) -> NodeId {
    let is_or_was_member = |member: &&Member| member.role != MemberRole::Stranger;
    members.iter().filter(is_or_was_member).map(|member| member.id).max().unwrap_or_default()
}

/// The peer indexes of the members whose role satisfies `has_role`.
pub(super) fn select(members: &[Member], has_role: impl Fn(MemberRole) -> bool) -> NodeSet {
    let mut selected = NodeSet::EMPTY;
    for (peer, member) in members.iter().enumerate() {
        if has_role(member.role) {
            selected.insert(peer);
        }
    }
    selected
}

/// The quorum system of these members. It is joint while any voter is being added, removed or demoted.
pub(super) fn quorum_of(members: &[Member]) -> Quorum {
    use MemberRole::{Demoting, Incoming, Outgoing, Voter};

    let new_voters = select(members, |role| matches!(role, Voter | Incoming));
    let changing = select(members, |role| matches!(role, Incoming | Outgoing | Demoting));
    if changing.is_empty() {
        return Quorum::new(new_voters);
    }

    let old_voters = select(members, |role| matches!(role, Voter | Outgoing | Demoting));
    Quorum::joint(new_voters, old_voters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn membership_changes_do_not_enlarge_small_entries() {
        assert_eq!(size_of::<Content<u32>>(), 2 * size_of::<u32>());
    }
}
