//! Checks that only former members believe that they are removed, and that each of them comes to know it.

use super::Machine;
use crate::checks::raft::Configuration;
use quorate::NodeId;
use quorate::raft::{MemberRole, Status};
use quorate_sim::{At, BrokenInvariant, ensure};
use std::collections::BTreeSet;

/// The nodes that have reported their removal.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Removals(BTreeSet<NodeId>);

impl Removals {
    /// Returns true if the node reports its removal for the first time. `members` are the latest committed
    /// ones.
    pub(super) fn after_step(
        &mut self,
        at: At,
        status: &Status,
        members: Configuration,
    ) -> Result<bool, BrokenInvariant> {
        let is_new = status.is_removed && self.0.insert(at.node);
        ensure(status.is_removed || !self.0.contains(&at.node), "a removed node stays removed", || {
            format!("{} has forgotten its removal", at.node)
        })?;

        let mistaken = self.0.iter().find(|node| members.has_member(**node));
        ensure(mistaken.is_none(), "no member believes that it is removed", || {
            format!("{mistaken:?} has reported its removal, and the committed members are {members:?}")
        })?;
        Ok(is_new)
    }
}

/// A node that the `leader` has removed, that knows a running member, and has not reported its removal.
pub(super) fn uninformed(running: &[(NodeId, &Machine)], leader: &Machine) -> Option<NodeId> {
    let members = Configuration::of_members(leader.members());
    // A node whose addition was lost may have the log. But its ID is unused, so it can still join.
    let used = leader.members().iter().filter(|member| member.role != MemberRole::Stranger);
    let greatest_used = used.map(|member| member.id).max();
    let can_reach_member = |machine: &Machine| {
        let known = Configuration::of_members(machine.members());
        running.iter().any(|(peer, _)| members.has_member(*peer) && known.has_member(*peer))
    };

    let mut former =
        running.iter().filter(|(node, _)| !members.has_member(*node) && Some(*node) <= greatest_used);
    former.find(|(_, machine)| !machine.is_removed() && can_reach_member(machine)).map(|(node, _)| *node)
}
