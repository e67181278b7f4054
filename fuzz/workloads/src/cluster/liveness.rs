//! The end of a run: each change of the members is complete, and each host has its role and serves commands.

use super::application::Node;
use super::host::Host;
use super::operator::LATEST_VERSION;
use super::path::Path;
use super::workload::{Context, Site};
use quorate::NodeId;
use quorate::cluster::{NodeState, Operation, Problem, Request, Role, Status};
use quorate::raft::MemberRole;
use quorate_sim::{excused, node_id, node_index};
use std::time::Duration;

/// The time after which a problem ends a run that is beyond the limit.
const REPORT_AFTER: Duration = Duration::from_secs(8);
/// After the faults, the table has a leader within this time, which commits or drops each earlier entry.
const TABLE_ELECTION_TIME: Duration = Duration::from_secs(5);

impl Site {
    /// What the cluster has not achieved, `waited` after the end of the faults.
    pub(super) fn missing(&mut self, waited: Duration, machines: &[(NodeId, &Node)]) -> Option<String> {
        let missing = if self.is_fixed { self.unserved() } else { self.unsettled(machines) }?;
        let is_reported = machines.iter().any(|(_, machine)| !machine.status().problems.is_empty());
        // An old copy that nobody notices can undo a removal. The cluster then waits for a node that is gone.
        let addresses = self.addresses();
        let mut rows = machines.iter().flat_map(|(_, machine)| &machine.status().nodes);
        let awaits_removed = self.limit.has_unnoticed_copy
            && rows
                .any(|node| node.state == NodeState::Leaving && !addresses.contains(&node.row.node.address));
        if self.limit.is_exceeded && (is_reported || awaits_removed) && waited >= REPORT_AFTER {
            self.hit(Path::LossReported);
            return None;
        }
        if waited >= REPORT_AFTER && self.excuses_dispute() {
            return None;
        }

        let states = machines.iter().map(|(node, machine)| {
            let status = machine.status();
            let rows = status.nodes.iter().filter(|node| node.state != NodeState::Removed);
            let rows: Vec<_> =
                rows.map(|node| (node.row.id.get(), &node.row.node.address, node.state)).collect();
            let replica = machine.machine().map(|replica| (replica.status(), replica.members()));
            let (address, Status { member, admitted, problems, .. }) =
                (&self.hosts[node_index(*node)].config.node.address, status);
            format!(
                "\n    host {node} at {address}: {member:?} admits {admitted:?}, {problems:?}, \
                 {rows:?}, {replica:?}"
            )
        });
        Some(format!("{missing}, with {:?}{}", self.limit, states.collect::<String>()))
    }

    /// Returns true if the operator has asked to remove a member, and that request may still be committed.
    pub(super) fn may_lose_member(&self, waited: Duration, machine: &Node) -> bool {
        let mut members = machine.status().nodes.iter().filter(|node| node.state != NodeState::Removed);
        waited < TABLE_ELECTION_TIME && members.any(|node| self.roster.dismissed.contains(&node.row.id))
    }

    /// With fixed members, each host serves or has stopped after a loss.
    fn unserved(&self) -> Option<String> {
        let is_waiting = |host: &Host| host.should_run() && !host.has_served;
        let index = self.hosts.iter().position(is_waiting)?;
        Some(format!("host {} does not serve", node_id(index)))
    }

    fn unsettled(&self, machines: &[(NodeId, &Node)]) -> Option<String> {
        let mut members = Vec::new();
        for (index, host) in self.hosts.iter().enumerate().filter(|(_, host)| host.is_in_use) {
            let node = node_id(index);
            let machine = machines.iter().find(|(other, _)| *other == node).map(|(_, machine)| machine);
            let Some(((_, id), machine)) =
                machine.and_then(|machine| Some((machine.status().member?, machine)))
            else {
                return Some(format!("host {node} is no member"));
            };
            members.push((id, node, host, machine));
        }
        members.sort_by_key(|(id, ..)| *id);
        for (id, node, host, machine) in &members {
            let status = machine.status();
            let rows: Vec<_> = status.nodes.iter().filter(|node| node.state != NodeState::Removed).collect();
            let expected = members.iter().map(|(id, _, host, _)| (*id, NodeState::Active, &host.config.node));
            if !rows.iter().map(|node| (node.row.id, node.state, &node.row.node)).eq(expected) {
                return Some(format!("the table of host {node} does not have all hosts as active members"));
            }
            let role = rows.iter().find(|node| node.row.id == *id)?.row.role;
            // A spare may have taken the vote of a silent host.
            if !self.has_spares && !host.has_moved && host.role.is_some_and(|wanted| wanted != role) {
                return Some(format!("host {node} is a {role:?} instead of a {:?}", host.role));
            }
            let role = if role == Role::Voter { MemberRole::Voter } else { MemberRole::Learner };
            if !machine.machine().is_none_or(|replica| {
                replica.members().iter().any(|member| (member.id, member.role) == (*id, role))
            }) {
                return Some(format!("host {node} is not a {role:?}"));
            }
            let voters = rows.iter().filter(|node| node.row.role == Role::Voter);
            let best = voters.clone().map(|node| node.row.leadership).max();
            let is_wanted = |leader| {
                voters.clone().any(|node| Some(node.row.id) == leader && Some(node.row.leadership) == best)
            };
            if !machine.machine().is_none_or(|replica| is_wanted(replica.status().leader)) {
                return Some(format!("host {node} does not follow a leader that is wanted most"));
            }
            if !status.problems.is_empty() {
                return Some(format!("host {node} has a problem"));
            }
            if !host.process.operations.is_empty() {
                return Some(format!("host {node} has not completed an operation"));
            }
            if !host.has_served || status.version > host.config.node.version {
                return Some(format!("host {node} does not serve"));
            }
        }
        None
    }

    /// Restarts a node in quarantine, and causes the comparisons that end the other differences.
    fn end_differences(&mut self, node: NodeId, status: &Status, context: &mut Context) {
        for problem in &status.problems {
            match *problem {
                Problem::Quarantined { .. } => context.restart(node, Duration::ZERO),
                Problem::Differs { .. } | Problem::Disputed { .. } => {
                    self.submit_command(node, context);
                }
                _ => {}
            }
        }
    }

    /// Returns true if a member and all its peers with data have moved, and neither side can dial the other.
    fn has_lost_all_contacts(&self, node: NodeId) -> bool {
        let host = &self.hosts[node_index(node)];
        let knows = |from: &Host, to: &Host| {
            from.process.dialled.contains(&to.address_id)
                || from.config.list.contains(&to.config.node.address)
        };
        let is_peer = |peer: &&Host| {
            peer.is_in_use && peer.address_id != host.address_id && peer.directory.record.is_some()
        };
        let is_out_of_reach = |peer: &Host| peer.has_moved && !knows(host, peer) && !knows(peer, host);
        host.has_moved && self.hosts.iter().filter(is_peer).all(is_out_of_reach)
    }

    /// Returns true if a host has no ID, and no host in its list has one.
    fn lists_no_member(&self, node: NodeId) -> bool {
        let host = &self.hosts[node_index(node)];
        let mut listed =
            self.hosts.iter().filter(|peer| host.config.list.contains(&peer.config.node.address));
        !host.process.is_member && !listed.any(|peer| peer.is_in_use && peer.process.is_member)
    }

    /// Does what only an operator can do: updates a list that names no member any more, and removes the
    /// members at addresses that no host has any more. Also sends a command through each host.
    pub(super) fn tidy(&mut self, machines: &[(NodeId, &Node)], context: &mut Context) {
        self.attend(context);
        let addresses = self.addresses();
        for &(node, machine) in machines {
            let host = self.host(node);
            for problem in &machine.status().problems {
                match problem {
                    Problem::TooOld { .. } => host.config.node.version = LATEST_VERSION,
                    // A single node has restarted with a list of learners, or of hosts that are gone.
                    Problem::AwaitsList(absent) if host.is_founder() => {
                        host.config.list.retain(|address| !absent.contains(address));
                    }
                    _ => continue,
                }
                context.restart(node, Duration::ZERO);
            }
            self.end_differences(node, machine.status(), context);
            let host = self.host(node);
            // An old copy from before a move looks like the original of a copy that runs elsewhere.
            let is_forked =
                machine.status().problems.iter().any(|it| matches!(it, Problem::OtherHistory { .. }));
            let is_moved_copy = host.has_moved && host.directory.witnesses.is_some();
            if is_forked && excused(is_moved_copy, "old copy from before a move: an operator empties it") {
                self.empty(node, context);
            }
            let host = self.host(node);
            let knows_all = addresses.iter().all(|address| host.config.list.contains(address));
            // A removed node that has moved is not dialled, and all peers that it knows may have moved too.
            let host = &self.hosts[node_index(node)];
            let is_forgotten =
                host.has_moved && host.directory.id().is_some_and(|id| self.limit.is_removed(id));
            let is_out_of_reach =
                is_forgotten || self.has_lost_all_contacts(node) || self.lists_no_member(node);
            if !knows_all && excused(is_out_of_reach, "new addresses: an operator updates a list") {
                self.host(node).config.list.clone_from(&addresses);
                context.restart(node, Duration::ZERO);
            }
            for row in machine.status().nodes.iter().map(|node| &node.row).filter(|row| row.removal.is_none())
            {
                let has_host = self.hosts.iter().any(|host| host.directory.id() == Some(row.id));
                // A node that has moved to the address of another one says nothing about the fate of that
                // one.
                let is_healed_here = |host: &Host| {
                    let has_moved_in = host.has_moved && host.directory.id().is_some();
                    host.is_in_use && host.config.node.address == row.node.address && !has_moved_in
                };
                if !has_host && !self.hosts.iter().any(is_healed_here) && context.rng.below(10) == 0 {
                    self.roster.dismissed.insert(row.id);
                    context.submit(node, 0, Request::Operation(Operation::Remove(row.id)));
                }
            }
            if !self.host(node).has_served {
                self.submit_command(node, context);
            }
        }
    }
}
