//! Steers the members and leaders of the groups towards the table, and reports their progress.

use super::controller::Controller;
use super::member::LocalNode;
use super::status::{NodeState, NodeStatus};
use super::table::{MAX_REMOVED, Removal, Role, Row};
use crate::machine::group::{Group, GroupStatus, MemberRole, WantedMember, WantedRole, role_in};
use crate::{Machine, NodeId, Term, replicated};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

/// A leader waits this long before it transfers its leadership to a voter with a higher priority. Without the
/// delay, it would immediately undo a transfer that an operator has requested.
const TRANSFER_AFTER: Duration = Duration::from_secs(2);
/// The pause between two leadership transfers to a voter with a higher priority. A failed transfer blocks
/// commands for a while, so it must not be repeated at once.
const TRANSFER_PAUSE: Duration = Duration::from_secs(5);

/// Whether this node may change the members of the machine's group, which it leads.
///
/// An earlier leader of a group may have applied a newer version of the table than this node has. Following
/// the older table would undo that leader's membership changes. So this node changes the members of a group
/// only after a linearizable read of the table, which has to start during this node's term as the group's
/// leader.
#[derive(Debug)]
pub(super) enum Steering {
    /// A read of the table is pending. Once it succeeds, this node may change the members in this term.
    Reading(replicated::Ticket, Term),
    Allowed(Option<Term>),
}

impl Controller {
    /// Takes the next steps to make the members of the groups that this node leads match the table of nodes.
    pub(super) fn steer_members(&mut self, node: &LocalNode, machine: &mut dyn Group) {
        let now = node.now;
        let mut wanted = self.wanted_members(node);

        let differs =
            |group: &&GroupStatus| wanted.iter().any(|member| !has_role(group, member.id, member.role));
        if let Some(&GroupStatus { term, .. }) = node.led_group().filter(differs) {
            match self.steering {
                Steering::Reading(..) => {}
                // Rule cluster.steer.read: A leader does not undo a change that its table lacks.
                Steering::Allowed(allowed) if allowed != Some(term) => {
                    if let Ok(ticket) = self.table_mut().request(now, replicated::Request::Query(())) {
                        self.steering = Steering::Reading(ticket, term);
                    }
                }
                Steering::Allowed(_) => machine.steer(now, &wanted),
            }
        }

        // A removed node may still lead the machine's group, and needs a current table to remove itself.
        // So the node remains a learner of the table's group until it has left the machine's.
        for member in wanted.iter_mut().filter(|member| member.role == WantedRole::Removed) {
            if !self.has_left_group(node.group.as_ref(), member.id) {
                member.role = WantedRole::Learner;
            }
        }
        self.table_mut().steer(now, &wanted);
    }

    /// The role that the table wants for each node, sorted by ID. A member of a group has to leave if the
    /// table has already forgotten its row.
    fn wanted_members(&self, node: &LocalNode) -> Vec<WantedMember> {
        let table = self.table();
        let members = node.group.iter().chain(&self.group).flat_map(|group| &group.members);
        let issued_ids = members.map(|member| member.id).filter(|id| *id <= table.last_id);

        let mut roles: BTreeMap<_, _> = issued_ids.map(|id| (id, WantedRole::Removed)).collect();
        roles.extend(table.rows.iter().map(|row| (row.id, wanted_role(row))));
        // Rule cluster.bootstrap.learners: A new cluster needs no disk but the founder's while it waits.
        if self.withholds_votes(node) {
            for (_, role) in
                roles.iter_mut().filter(|(id, role)| **id != node.id() && **role == WantedRole::Voter)
            {
                *role = WantedRole::Learner;
            }
        }
        roles.into_iter().map(|(id, role)| WantedMember { id, role }).collect()
    }

    /// Hands the leadership to a voter with a higher [`Leadership`](super::Leadership), if there is one.
    pub(super) fn steer_leaders(&mut self, node: &LocalNode, machine: &mut dyn Group) {
        let now = node.now;
        let table = self.table();
        let voters = table.members().filter(|row| row.is_active(Role::Voter));

        let own_priority = table.row(node.id()).map(|row| row.leadership);
        let can_lead = |id| {
            node.condition_of(id)
                .is_some_and(|condition| !condition.is_disk_almost_full && !condition.differs)
        };
        let target = voters
            .filter(|row| Some(row.leadership) > own_priority && can_lead(row.id))
            .max_by_key(|row| row.leadership)
            .map(|row| row.id);

        if target.is_none() || node.led_group().is_none() {
            // No transfer is needed now. The delay restarts, so that a later transfer waits the full
            // `TRANSFER_AFTER`.
            self.transfer_at = self.transfer_at.max(now.after(TRANSFER_AFTER));
        } else if now >= self.transfer_at {
            machine.hand_over(now, target);
            self.transfer_at = now.after(TRANSFER_PAUSE);
        }
    }

    /// The status of each row. Until the table has its first rows, the founders stand in for them.
    pub(super) fn nodes(&self, node: &LocalNode) -> Vec<NodeStatus> {
        let identity = &node.record.identity;
        let table = self.recalled_table.as_ref().unwrap_or(self.table());
        let founders = identity.founders.iter().filter(|_| table.rows.is_empty());
        let founders = founders.map(|founder| Row::of_founder(founder, identity.version));

        let status = |row: Row| {
            let info = node.info_of(row.id);
            let state = match self.recalled_table {
                Some(_) => self.recalled_state_of(node, &row),
                None => self.state_of(node, &row),
            };

            // An operator takes the next node down as soon as this one is ready, so a voter has to vote. A
            // node that is being demoted has the data, and may wait long for the change.
            let is_established = match row.role {
                Role::Voter => state == NodeState::Active,
                Role::Spare | Role::Learner => row.is_active(row.role),
            };

            NodeStatus {
                state,
                is_replica: node.group.as_ref().is_some_and(|group| group.keeps(row.id)),
                is_live: info.is_some(),
                level: node.supported_level_of(row.id),
                can_serve: is_established
                    && node.condition_of(row.id).is_some_and(|condition| condition.can_serve),
                has_problem: node
                    .condition_of(row.id)
                    .is_some_and(|condition| condition.has_problem || condition.is_disk_almost_full),
                row: Row { node: info.cloned().unwrap_or(row.node), ..row },
            }
        };
        table.rows.iter().cloned().chain(founders).map(status).collect()
    }

    /// The addresses of seed nodes at which no node has ever joined.
    ///
    /// A member may have moved, or have another name among the seed nodes. So a node is missing only if the
    /// seed nodes have more addresses outside the table than the table has outside the seed nodes.
    pub(super) fn unjoined_addresses(&self) -> Vec<String> {
        let table = self.recalled_table.as_ref().unwrap_or(self.table());
        let joined = table.rows.iter().filter(|row| row.removal != Some(Removal::Withdrawn));
        let joined = BTreeSet::from_iter(joined.map(|row| &row.node.address));
        let listed = BTreeSet::from_iter(&self.config.list);

        let may_have_forgotten = table.removed.len() >= MAX_REMOVED;
        if joined.is_empty() || may_have_forgotten || listed.len() <= joined.len() {
            return Vec::new();
        }
        listed.difference(&joined).copied().cloned().collect()
    }

    pub(super) fn state_of(&self, node: &LocalNode, row: &Row) -> NodeState {
        let is_settled_in_all = node.group.iter().chain(&self.group).all(|group| is_settled(group, row));
        match row.removal {
            Some(_) if self.has_left(node, row.id) => NodeState::Removed,
            Some(_) => NodeState::Leaving,
            // A first voter is reported as joining until the table has its row, because an operator's changes
            // to it fail until then.
            None if is_settled_in_all && row.joining.is_none() && !self.table().rows.is_empty() => {
                NodeState::Active
            }
            None => NodeState::Joining,
        }
    }

    /// The state of a row of the recalled table. No group has applied its log yet, so the members at the end
    /// of each log count. Those of the machine are unknown until it has loaded its snapshot.
    fn recalled_state_of(&self, node: &LocalNode, row: &Row) -> NodeState {
        let has_wanted_role = |members| fulfils(role_in(members, row.id), wanted_role(row));
        let machine = node.group.as_ref().filter(|group| !group.members.is_empty());
        let is_settled = has_wanted_role(self.table_group().members())
            && machine.is_none_or(|group| has_wanted_role(&group.logged_members));

        match row.removal {
            Some(_) if is_settled => NodeState::Removed,
            Some(_) => NodeState::Leaving,
            None if is_settled && row.joining.is_none() => NodeState::Active,
            None => NodeState::Joining,
        }
    }

    /// Returns true if a node was removed, and is no longer a member of any group.
    pub(super) fn has_left(&self, node: &LocalNode, id: NodeId) -> bool {
        let table = self.table();
        let is_removed = table.row(id).map_or(id <= table.last_id, |row| row.removal.is_some());
        if !is_removed {
            return false;
        }

        // A group may still need the node's vote to commit the removal.
        // Rule cluster.removed.groups: A removed node participates until it has left both groups.
        self.has_left_group(node.group.as_ref(), id) && self.has_left_group(self.group.as_ref(), id)
    }

    /// Returns true if the removed node `id` is no longer needed in `group`.
    fn has_left_group(&self, group: Option<&GroupStatus>, id: NodeId) -> bool {
        // A node that was still joining has no vote anywhere, and the group may never have added it.
        let may_vote = self.table().row(id).is_some_and(|row| row.joining.is_none());
        let shows_removal = |group: &GroupStatus| {
            // IDs are issued in ascending order, so a group that knows this ID or a greater one has applied
            // the node's addition.
            // Rule cluster.removed.lag: A replica that has not applied the addition of a node knows nothing
            // of its removal.
            let has_applied_addition = group.members.iter().any(|member| member.id >= id);
            has_applied_addition && !group.role_of(id).is_member()
        };
        !may_vote || group.is_some_and(shows_removal)
    }
}

fn wanted_role(row: &Row) -> WantedRole {
    match row.removal {
        Some(_) => WantedRole::Removed,
        // Rule cluster.join.learner: A node votes only after it has the data of both groups.
        None if row.is_active(Role::Voter) => WantedRole::Voter,
        None => WantedRole::Learner,
    }
}

/// Returns true if a node has reached its final role in a group.
fn is_settled(group: &GroupStatus, row: &Row) -> bool {
    has_role(group, row.id, wanted_role(&Row { joining: None, ..row.clone() }))
}

fn has_role(group: &GroupStatus, id: NodeId, wanted: WantedRole) -> bool {
    fulfils(group.role_of(id), wanted)
}

fn fulfils(role: MemberRole, wanted: WantedRole) -> bool {
    match wanted {
        WantedRole::Voter => role == MemberRole::Voter,
        WantedRole::Learner => role == MemberRole::Learner,
        WantedRole::Removed => !role.is_member(),
    }
}
