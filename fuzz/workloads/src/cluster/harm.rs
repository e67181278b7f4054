//! Checks that a healthy member keeps its data, its vote and its place, unless the operator has asked
//! otherwise.

use super::application::ReplicatedChain;
use super::host::Host;
use super::workload::Site;
use quorate::cluster::{Command, NodeState, Proposal, Removal, Role, Status};
use quorate::raft::{Content, Entry, Member, MemberRole, Message};
use quorate::replicated::{LogOperation, StampedOperation};
use quorate::{Batch, ClusterId, Index, Instant, NodeId, Term};
use quorate_sim::{At, Check, node_id, node_index};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The silence after which a node that joins loses its place.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// A status may be this much later than the look at the peers that it shows.
const STATUS_DELAY: Duration = Duration::from_millis(600);

/// The operator's requests, and the observations of tables and replicas so far.
#[derive(Debug, Default)]
pub(super) struct Roster {
    /// IDs that the operator wants removed, and those that it wants without a vote.
    pub(super) dismissed: BTreeSet<NodeId>,
    pub(super) demoted: BTreeSet<NodeId>,
    /// IDs that a table has shown as voters with all data.
    voters: BTreeSet<NodeId>,
    /// The role with which a table has first shown each ID.
    pub(super) first_roles: BTreeMap<NodeId, Role>,
    /// The IDs that each one was to replace.
    replaces: BTreeMap<NodeId, BTreeSet<NodeId>>,
    pub(super) removed: BTreeMap<NodeId, Removal>,
    /// Voters that a table has shown as gone from both groups, or has forgotten.
    gone: BTreeSet<NodeId>,
    /// IDs that a table has shown without their data.
    joining: BTreeSet<NodeId>,
    /// IDs whose replica has listed them as a member, also before their cluster was established.
    ready: BTreeSet<(ClusterId, NodeId)>,
    /// The latest entry at each index of the table's log.
    entries: BTreeMap<Index, (Term, Vec<Threat>)>,
    /// The latest members that a replica has applied.
    pub(super) members: (Index, Vec<Member>),
}

/// A proposal that would remove a member, and what speaks against that when the leader appends it.
#[derive(Debug)]
struct Threat {
    id: NodeId,
    removal: Removal,
    objection: Option<String>,
}

pub(super) fn votes(member: &&Member) -> bool {
    member.role.is_member() && member.role != MemberRole::Learner
}

impl Site {
    /// Follows the table's group by a message that a host sends.
    pub(super) fn on_table_message(&mut self, at: At, message: &Message<'_, StampedOperation<Proposal>>) {
        match message {
            Message::AppendEntries { prev_log, entries, .. } => {
                self.on_table_entries(at, prev_log.index, entries)
            }
            Message::Heartbeat { .. } => self.table_leader = at.node,
            Message::HeartbeatReply { .. } => {
                // A node that is leaving may have asked to rejoin before it hears a leader.
                let is_removed =
                    self.host(at.node).directory.id().is_some_and(|id| self.roster.removed.contains_key(&id));
                self.host(at.node).process.has_had_leader |= !is_removed;
            }
            _ => {}
        }
    }

    /// Judges the entries of the table that appear for the first time, which is on their leader.
    pub(super) fn on_table_entries(
        &mut self,
        at: At,
        after: Index,
        entries: &Batch<'_, Entry<StampedOperation<Proposal>>>,
    ) {
        let mut index = after;
        entries.for_each(|Entry { term, content }| {
            index = index.next();
            if self.roster.entries.get(&index).is_some_and(|(known, _)| known >= term) {
                return;
            }
            let threats = match content {
                Content::Command(StampedOperation {
                    operation: LogOperation::Apply { command: Some(proposal), .. },
                    ..
                }) => self.threats(at, &proposal.command),
                _ => Vec::new(),
            };
            if !threats.is_empty() {
                self.on_threat(at);
            }
            self.roster.entries.insert(index, (*term, threats));
        });
    }

    fn threats(&self, at: At, command: &Command) -> Vec<Threat> {
        let leader = &self.hosts[node_index(at.node)];
        let replaced = |id| self.roster.replaces.get(&id).into_iter().flatten().copied();
        let threat = |id, removal, silence: Duration| {
            let heard_at = leader.process.hears.get(&id).map(|heard| heard.until.unwrap_or(at.now));
            let is_early = heard_at.is_some_and(|heard_at| at.now.since(heard_at) + STATUS_DELAY < silence);
            let objection = match self.is_reachable(at, id) {
                true => Some(format!("it was healthy when host {} proposed that at {:?}", at.node, at.now)),
                false => is_early.then(|| format!("host {} had heard it at {heard_at:?}", at.node)),
            };
            Threat { id, removal, objection }
        };
        match *command {
            Command::Replace(_, id, removal @ Removal::Silent) => {
                vec![threat(id, removal, leader.config.replace_after)]
            }
            Command::Remove(id, removal @ Removal::Withdrawn) => {
                let is_predecessor_back =
                    replaced(id).any(|old| self.hosts.iter().any(|host| host.directory.id() == Some(old)));
                vec![threat(id, removal, if is_predecessor_back { Duration::ZERO } else { JOIN_TIMEOUT })]
            }
            Command::Activate(id) => {
                replaced(id).map(|id| threat(id, Removal::Replaced, Duration::ZERO)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns true if a host has long had a healthy path to the intact node with an ID, directly or over a
    /// peer.
    fn is_reachable(&self, at: At, id: NodeId) -> bool {
        let since =
            Instant::from_micros(at.now.as_micros().saturating_sub(self.handshake_time().as_micros() as u64));
        let finds = |from: NodeId, to: NodeId| {
            let [one, other] = [from, to].map(|node| &self.hosts[node_index(node)]);
            // A node that has moved is found only by hearsay, and an old copy knows only old addresses.
            let is_known = !one.has_moved && !other.has_moved
                || other.directory.id().and_then(|id| one.hears_since(id)).is_some_and(|heard| heard < since);
            let is_connected = self.health.connected_since(&[from, to]).is_some_and(|at| at < since);
            let is_uncut = self.cut.intact_since(from, to).is_some_and(|at| at <= since);
            from == to || is_connected && is_uncut && is_known && self.is_intact(one) && self.is_intact(other)
        };
        let mut peers = (0..self.hosts.len()).map(node_id);
        self.host_of(id).is_some_and(|host| peers.any(|peer| finds(at.node, peer) && finds(peer, host)))
    }

    /// The time within which two healthy nodes admit each other, and tell a third one.
    pub(super) fn handshake_time(&self) -> Duration {
        Duration::from_secs(1) + 8 * Duration::from_micros(self.health.round_trip.max + self.health.sync.max)
    }

    /// The host that has all data of an ID, and can run them.
    pub(super) fn host_of(&self, id: NodeId) -> Option<NodeId> {
        self.hosts
            .iter()
            .position(|host| host.directory.id() == Some(id) && self.is_intact(host))
            .map(node_id)
    }

    fn is_intact(&self, host: &Host) -> bool {
        let is_current =
            self.is_fixed || host.config.node.version >= self.version && self.level_of(host) >= self.level;
        let is_here = host.directory.cluster() == self.cluster && host.new_file.is_none();
        host.should_run() && host.directory.is_intact() && is_here && is_current && !host.is_name_stale
    }

    /// Checks each removal that a table shows for the first time, and each node that it shows as gone.
    pub(super) fn check_table(&mut self, status: &Status) -> Check {
        for row in status.nodes.iter().map(|node| &node.row) {
            let is_new = row.joining.is_none() && self.roster.joining.remove(&row.id);
            self.ensure_within_limit(
                !is_new || self.cluster.is_some_and(|cluster| self.roster.ready.contains(&(cluster, row.id))),
                "a node gets its role only with all data",
                || format!("{} has not loaded the state", row.id),
            )?;
            let roster = &mut self.roster;
            roster.joining.extend(row.joining.map(|_| row.id));
            roster.voters.extend((row.role == Role::Voter && row.joining.is_none()).then_some(row.id));
            roster.first_roles.entry(row.id).or_insert(row.role);
            roster.replaces.entry(row.id).or_default().extend(&row.replaces);
            let Some(removal) = row.removal.filter(|_| !roster.removed.contains_key(&row.id)) else {
                continue;
            };
            roster.removed.insert(row.id, removal);
            let threats = roster.entries.values().flat_map(|(_, threats)| threats);
            let threats = threats.filter(|threat| (threat.id, threat.removal) == (row.id, removal));
            let objection = match removal {
                _ if roster.dismissed.contains(&row.id) => None,
                Removal::Requested => Some("nobody has asked for that".into()),
                _ => threats.map(|threat| threat.objection.clone()).min().flatten(),
            };
            self.ensure_unambiguous(objection.is_none(), "a healthy member keeps its place", || {
                format!("{} was removed as {removal:?}, but {}", row.id, objection.unwrap_or_default())
            })?;
        }
        let last = status.nodes.last().map(|node| node.row.id).unwrap_or_default();
        let is_gone = |id| {
            let node = status.nodes.iter().find(|node| node.row.id == id);
            node.map_or(id < last, |node| node.state == NodeState::Removed)
        };
        self.roster.gone.extend(self.roster.voters.iter().filter(|id| is_gone(**id)));
        Ok(())
    }

    /// Notes a node that has the application's data.
    pub(super) fn note_readiness(&mut self, cluster: ClusterId, id: NodeId, replica: &ReplicatedChain) {
        let is_member = replica.members().iter().any(|it| it.id == id && it.role.is_member());
        self.roster.ready.extend(is_member.then_some((cluster, id)));
    }

    /// Checks the members of the replica on a host.
    pub(super) fn check_members(&mut self, at: At, replica: &ReplicatedChain) -> Check {
        let Roster { voters, demoted, removed, gone, members: (applied, members), .. } = &mut self.roster;
        if replica.applied() > *applied {
            (*applied, *members) = (replica.applied(), replica.applied_members().to_vec());
        }
        let is_wrong = |member: &&Member| match member.role {
            MemberRole::Incoming => !voters.contains(&member.id),
            MemberRole::Outgoing => !removed.contains_key(&member.id),
            MemberRole::Demoting => !demoted.contains(&member.id),
            _ => false,
        };
        let wrong = replica.members().iter().find(is_wrong);
        let needed = members.iter().filter(votes).find(|member| gone.contains(&member.id)).copied();
        self.ensure_within_limit(
            wrong.is_none(),
            "a vote is given and taken only as the table says",
            || format!("host {} has {wrong:?}", at.node),
        )?;
        self.ensure_within_limit(
            needed.is_none(),
            "a node is cut off only after it has lost its vote",
            || format!("the members include {needed:?}"),
        )
    }
}
