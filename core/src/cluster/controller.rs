//! Keeps the table in line with the greetings, and the groups in line with the table.

use super::member::{Node, Rival};
use super::message::{Answer, JoinRequest};
use super::peers::{MAX_PEERS, Peer};
use super::request::{Operation, Reason};
use super::settings::{Config, Configure, Identity, Start};
use super::status::{NodeState, NodeStatus};
use super::table::{
    Command, Join, MAX_MEMBERS, MAX_REMOVED, NodeInfo, Proposal, Rejection, Removal, Role, Row, Table,
};
use crate::groups::{GroupStatus, Groups};
use crate::raft::{self, MemberRole, WantedMember, WantedRole};
use crate::space::Heap;
use crate::{GroupId, Instant, Machine, NodeId, Replicated, Term, replicated};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

/// A node that joins loses its place after this much silence. It applies again when it returns.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// A node tries its seeds and its stored contacts after this long without a leader.
const SEARCH_AFTER: Duration = Duration::from_secs(2);
/// A leader hands over to a preferred one after this long, so that an operator's transfer lasts a moment.
const TRANSFER_AFTER: Duration = Duration::from_secs(2);
/// The pause after such an attempt, which stops commands for a while if it fails.
const TRANSFER_PAUSE: Duration = Duration::from_secs(5);

pub(super) type TableSpace = Heap<{ 2 * MAX_MEMBERS + 2 }, 256, { 16 << 10 }, 32>;
pub(super) type TableGroup = Replicated<Table, TableSpace, 32, 16>;
pub(super) type TableEvent<'a> = replicated::Event<'a, Table, TableSpace, 32, 16>;

/// The terms in which this node leads groups whose members differ from the table.
type Leaderships = Vec<(GroupId, Term)>;

/// An earlier leader of a group may have followed a later table than this node has. So this node steers a group only
/// after a linearizable read of the table that began in its own term.
#[derive(Debug)]
enum Steering {
    Reading(replicated::Ticket, Leaderships),
    Allowed(Leaderships),
}

#[derive(Debug)]
pub(super) struct Controller {
    config: Config,
    table: TableGroup,
    /// The table's group may have outputs.
    pub(super) is_table_ready: bool,
    /// The table's group at the last look.
    group: Option<GroupStatus>,
    /// The progress of its log at that time.
    pub(super) progress: Option<raft::Status>,
    steering: Steering,
    /// The correction of the table that this node waits for.
    pub(super) proposal: Option<replicated::Ticket>,
    /// On the table's leader: for how long it has listened for each silent member.
    silence: BTreeMap<NodeId, Duration>,
    /// When this node last knew a leader of the table's group.
    led_at: Option<Instant>,
    transfer_at: Instant,
}

impl Controller {
    pub(super) fn table_settings(config: &Config, identity: &Identity) -> replicated::Settings<TableSpace> {
        let (election_timeout, heartbeat_interval) = (config.election_timeout, config.election_timeout / 5);
        let raft =
            raft::Config { election_timeout, heartbeat_interval, ..raft::Config::joining(identity.id) };
        let request_timeout = Duration::from_secs(10);
        replicated::Settings { request_timeout, ..replicated::Settings::with_raft(raft.for_node(identity)) }
    }

    pub(super) const fn new(config: Config, table: TableGroup) -> Self {
        Self {
            config,
            table,
            is_table_ready: true,
            group: None,
            progress: None,
            steering: Steering::Allowed(Vec::new()),
            proposal: None,
            silence: BTreeMap::new(),
            led_at: None,
            transfer_at: Instant::from_micros(0),
        }
    }

    pub(super) const fn table_group(&self) -> &TableGroup {
        &self.table
    }

    /// The table's group, for a call after which it may have outputs.
    pub(super) const fn table_mut(&mut self) -> &mut TableGroup {
        self.is_table_ready = true;
        &mut self.table
    }

    pub(super) const fn group(&self) -> Option<&GroupStatus> {
        self.group.as_ref()
    }

    pub(super) fn list_hash(&self) -> Option<u64> {
        self.config.list_hash()
    }

    /// Looks at the table's group.
    pub(super) fn look(&mut self) -> GroupStatus {
        self.progress = Some(self.table.status());
        self.group.insert(self.table.group_status()).clone()
    }

    /// Processes the outcome of a request to the table. Returns it if an operator has made the request.
    pub(super) fn on_outcome(
        &mut self,
        ticket: replicated::Ticket,
        outcome: replicated::Outcome<Table>,
    ) -> Option<Result<(), Rejection>> {
        // The next look follows at once.
        self.progress = None;
        if let Steering::Reading(read, leaderships) = &mut self.steering
            && *read == ticket
        {
            let is_read = matches!(outcome, replicated::Outcome::Queried(()));
            self.steering =
                Steering::Allowed(if is_read { core::mem::take(leaderships) } else { Vec::new() });
            return None;
        }
        let is_correction = self.proposal.take_if(|proposal| *proposal == ticket).is_some();
        let reply = if let replicated::Outcome::Applied { reply, .. } = outcome { Some(reply) } else { None };
        (!is_correction).then(|| reply.unwrap_or(Err(Rejection::Unconfirmed)))
    }

    pub(super) fn tick(&mut self, node: &mut Node, groups: &mut dyn Groups) {
        let now = node.now;
        node.follow_version(self.table().version);
        if self.table.status().leader.is_some() {
            self.led_at = Some(now);
        }
        self.update_contacts(node);
        if self.is_current() && !self.table().rows.is_empty() {
            self.steer_members(node, groups);
            self.steer_leaders(node, groups);
        }
        if self.table.status().role != raft::Role::Leader {
            return self.silence.clear();
        }
        let silent = self.table().members().map(|row| row.id).filter(|id| node.condition_of(*id).is_none());
        let silence = |id| self.silence.get(&id).map_or(Duration::ZERO, |before| *before + node.elapsed);
        self.silence = silent.map(|id| (id, silence(id))).collect();
        if self.is_current() && self.proposal.is_none() {
            let correction =
                self.corrections(node).into_iter().find(|command| self.table().after(command).is_ok());
            let after = Some(self.table.applied());
            self.proposal = correction.and_then(|command| self.propose(now, Proposal { command, after }));
        }
    }

    /// All changes that the table needs, the most urgent one first.
    fn corrections(&self, node: &Node) -> Vec<Command> {
        let (table, identity) = (self.table(), &node.record.identity);
        if table.rows.is_empty() {
            return Vec::from([Command::Found(identity.founders.clone(), identity.version)]);
        }
        let mut commands = Vec::new();
        // Addresses come first: a new machine at the former address of a node must not replace it.
        for row in &table.rows {
            let moved = Self::info_of(node, row.id).filter(|info| **info != row.node);
            commands.extend(moved.map(|info| Command::Update(row.id, info.clone())));
        }
        for row in table.members() {
            let condition = node.condition_of(row.id);
            // The predecessor runs at this address again, for example on a volume that was mounted late.
            let is_back =
                |id: &NodeId| Self::info_of(node, *id).is_some_and(|old| old.address == row.node.address);
            let is_overdue = row.joining.is_some() && self.is_silent(row.id, JOIN_TIMEOUT);
            if is_overdue || condition.is_none() && row.replaces.iter().any(is_back) {
                commands.push(Command::Remove(row.id, Removal::Withdrawn));
            }
            // Rule cluster.join.ready: A node replaces another only after it has said itself that it has the
            // data.
            if row.joining.is_some() && condition.is_some_and(|condition| condition.is_ready) {
                commands.push(Command::Activate(row.id));
            }
        }
        if table.removed.len() > MAX_REMOVED {
            // Rule cluster.removed.forget: A row is forgotten only after its node has left all groups.
            let oldest = table.removed.iter().find(|id| self.has_left(node, **id));
            commands.extend(oldest.copied().map(Command::Forget));
        }
        let joiners = node.peers.iter().filter_map(|(route, peer)| self.application(node, route, peer));
        commands.extend(joiners.filter_map(Result::ok));
        commands.extend(self.replacement(node));
        let lists =
            node.live_members().filter_map(|(_, peer)| peer.as_member()?.list).chain(self.list_hash());
        commands.extend(lists.filter(|hash| !table.lists.contains(hash)).map(Command::AddList));
        commands
    }

    /// Returns true if a peer is a joiner that wants to join this cluster.
    fn is_meant_by(&self, node: &Node, peer: &Peer) -> bool {
        let (Some(greeting), Some(theirs)) = (&peer.greeting, peer.as_joiner()) else { return false };
        if let Some(cluster) = theirs.cluster() {
            return cluster == node.record.identity.cluster;
        }
        // Rule cluster.join.meant: The address of a member may have gone to a node of another cluster. So an
        // empty node has to dial this cluster, or to list the same nodes as a member once did.
        let knows_list = theirs.list.is_none_or(|hash| self.table().lists.contains(&hash));
        knows_list || peer.caller == Some(greeting.process)
    }

    /// The command for a running joiner that has no invitation yet.
    fn application(&self, node: &Node, route: NodeId, peer: &Peer) -> Option<Result<Command, Rejection>> {
        let (greeting, theirs) = (peer.greeting.as_ref()?, peer.as_joiner()?);
        let is_waiting = peer.is_live(node.now) && self.invitation(node, peer).is_none();
        if !is_waiting || !self.is_meant_by(node, peer) {
            return None;
        }
        let previous = theirs.previous.map(|(_, id)| id);
        let is_replaced_here = self.table().members().any(|row| row.node.address == peer.address);
        match previous.filter(|_| !is_replaced_here).and_then(|id| node.rival(id, route)) {
            Some(Rival::Recent) => return None,
            Some(Rival::Running(address)) => return Some(Err(Rejection::Duplicate(address.into()))),
            None => {}
        }
        let as_new =
            if let Start::Join { role, replaces, .. } = theirs.start { Some((role, replaces)) } else { None };
        let (node, process, max_members) = (greeting.node.clone(), greeting.process, self.config.max_members);
        Some(Ok(Command::Join(Join { node, process, previous, as_new, max_members })))
    }

    /// Replaces a voter that has been silent for long by a spare, unless another change is under way.
    fn replacement(&self, node: &Node) -> Option<Command> {
        let is_overdue = |row: &Row| self.is_silent(row.id, self.config.replace_after);
        let mut members = self.table().members();
        let silent = members.clone().find(|row| row.is_active(Role::Voter) && is_overdue(row))?;
        let spare =
            members.clone().find(|row| row.is_active(Role::Spare) && node.condition_of(row.id).is_some())?;
        let is_settled = members.all(|row| self.state_of(node, row) == NodeState::Active || is_overdue(row));
        is_settled.then_some(Command::Replace(spare.id, silent.id, Removal::Silent))
    }

    /// The decision about a peer, for the greeting to it.
    pub(super) fn answer(&self, node: &Node, route: NodeId, peer: &Peer) -> Option<Answer> {
        if let Some(theirs) = peer.as_member().filter(|theirs| theirs.cluster == node.record.identity.cluster)
        {
            let is_admitted = node.sessions.iter().any(|session| session.route == route);
            return match node.rival(theirs.id, route).filter(|_| !is_admitted && theirs.id != node.id()) {
                _ if self.has_left(node, theirs.id) => Some(Answer::Removed),
                Some(Rival::Running(address)) => Some(Answer::Rejected(Rejection::Duplicate(address.into()))),
                Some(Rival::Recent) | None => None,
            };
        }
        if let Some(identity) = self.invitation(node, peer) {
            return Some(Answer::Invitation(identity));
        }
        if !self.is_meant_by(node, peer) {
            return peer.as_joiner().map(|_| Answer::Unlisted);
        }
        // Only a leader with a table that needs no correction rejects a joiner.
        let is_leader = self.table.status().role == raft::Role::Leader && self.is_current();
        let decides = is_leader && self.proposal.is_none() && !self.table().rows.is_empty();
        let command = self.application(node, route, peer).filter(|_| decides);
        let rejection = command.and_then(|command| command.and_then(|it| self.table().after(&it)).err());
        Some(rejection.map_or(Answer::Pending, Answer::Rejected))
    }

    /// The identity that was granted to a joiner: as a first voter, or by the table.
    fn invitation(&self, node: &Node, peer: &Peer) -> Option<Identity> {
        let (own, process) = (&node.record.identity, peer.greeting.as_ref()?.process);
        let &JoinRequest { nonce, .. } = peer.as_joiner()?;
        let contacts = own.contacts.iter().chain([&self.config.node.address]).cloned().collect();
        // Rule cluster.bootstrap.nonce: A first voter's ID goes only to the directory that was found empty.
        let founder = own.founders.iter().find(|founder| nonce.is_some() && founder.nonce == nonce);
        // Rule cluster.bootstrap.once: It does not go there again after it has been used.
        let is_unused =
            |id| node.record.lineage.remembered(id).is_none() && id != own.id && !self.has_left(node, id);
        if let Some(founder) = founder.filter(|founder| is_unused(founder.id)) {
            return Some(Identity { id: founder.id, contacts, ..own.clone() });
        }
        // Rule cluster.join.process: An ID goes only to the process that has asked for it.
        let row = self.table().members().find(|row| row.joining == Some(process))?;
        Some(Identity { id: row.id, founders: Vec::new(), contacts, ..own.clone() })
    }

    /// Turns the request of an operator into a command, and proposes it.
    pub(super) fn request(
        &mut self,
        node: &Node,
        operation: Operation,
    ) -> Result<replicated::Ticket, Reason> {
        let command = match operation {
            Operation::Remove(id) => Command::Remove(id, Removal::Requested),
            Operation::SetRole(id, role) => Command::SetRole(id, role),
            Operation::Replace { spare, replaced } => Command::Replace(spare, replaced, Removal::Requested),
            Operation::SetLeadership(id, leadership) => Command::SetLeadership(id, leadership),
            Operation::Upgrade(version) => {
                // Rule cluster.version.all: The version rises only while all nodes run and can run it. One
                // that is down may return with an earlier release.
                let can_run = |id| Self::info_of(node, id).is_some_and(|info| info.version >= version);
                let mut present = self.table().rows.iter().filter(|row| !self.has_left(node, row.id));
                if let Some(row) =
                    present.find(|row| version > node.record.identity.version && !can_run(row.id))
                {
                    return Err(Reason::Rejected(Rejection::Outdated(row.id)));
                }
                Command::Upgrade(version)
            }
        };
        self.propose(node.now, Proposal { command, after: None }).ok_or(Reason::Busy)
    }

    fn propose(&mut self, now: Instant, proposal: Proposal) -> Option<replicated::Ticket> {
        self.table_mut().request(now, replicated::Request::Command(proposal)).ok()
    }

    /// Takes the next steps towards the members of the table, in the groups that this node leads.
    fn steer_members(&mut self, node: &Node, groups: &mut dyn Groups) {
        let (now, table) = (node.now, self.table());
        let members = node.groups.iter().chain(&self.group).flat_map(|group| &group.members);
        let forgotten = members.map(|member| member.id).filter(|id| *id <= table.last_id);
        let mut wanted: BTreeMap<_, _> = forgotten.map(|id| (id, WantedRole::Removed)).collect();
        wanted.extend(table.rows.iter().map(|row| (row.id, wanted_role(row))));
        let mut wanted: Vec<_> = wanted.into_iter().map(|(id, role)| WantedMember { id, role }).collect();

        let differs = |group: &&GroupStatus| wanted.iter().any(|one| !has_role(group, one.id, one.role));
        let led = node.led_groups().filter(differs);
        let led: Leaderships = led.map(|group| (group.group, group.term)).collect();
        match &self.steering {
            Steering::Reading(..) => {}
            // Rule cluster.steer.read: A leader does not undo a change that its table lacks.
            Steering::Allowed(allowed) if !led.iter().all(|one| allowed.contains(one)) => {
                if let Ok(ticket) = self.table_mut().request(now, replicated::Request::Query(())) {
                    self.steering = Steering::Reading(ticket, led);
                }
            }
            Steering::Allowed(_) => led.iter().for_each(|(group, _)| groups.steer(now, *group, &wanted)),
        }
        // A node follows the table until it has left all other groups, which it may lead.
        for member in wanted.iter_mut().filter(|member| member.role == WantedRole::Removed) {
            if !self.has_left_groups(&node.groups, member.id) {
                member.role = WantedRole::Learner;
            }
        }
        self.table_mut().change_towards(now, &wanted);
    }

    /// Spreads the leaders over the voters that are wanted most, and hands over to one that is wanted more.
    fn steer_leaders(&mut self, node: &Node, groups: &mut dyn Groups) {
        let (now, table) = (node.now, self.table());
        let voters = table.members().filter(|row| row.is_active(Role::Voter));
        let best = voters.clone().map(|row| row.leadership).max();
        let leaders = voters.clone().filter(|row| Some(row.leadership) == best).map(|row| row.id);
        groups.spread_leaders(&Vec::from_iter(leaders));

        let own = table.row(node.id()).map(|row| row.leadership);
        let is_able = |id| node.condition_of(id).is_some_and(|condition| !condition.is_disk_almost_full);
        let better = voters.filter(|row| Some(row.leadership) > own && is_able(row.id));
        let better = better.max_by_key(|row| row.leadership).map(|row| row.id);
        if better.is_none() || node.led_groups().next().is_none() {
            self.transfer_at = self.transfer_at.max(now.after(TRANSFER_AFTER));
        } else if now >= self.transfer_at {
            groups.hand_over(now, better);
            self.transfer_at = now.after(TRANSFER_PAUSE);
        }
    }

    /// Chooses the addresses to dial, and stores those that the next start needs.
    fn update_contacts(&self, node: &mut Node) {
        let present = self.table().rows.iter().filter(|row| !self.has_left(node, row.id));
        let mut known: BTreeSet<String> = node.live_members().map(|(_, peer)| peer.address.clone()).collect();
        known.extend(present.filter(|row| row.id != node.id()).map(|row| row.node.address.clone()));
        let stored = &node.record.identity.contacts;
        let is_complete = self.is_current() && !self.table().rows.is_empty();
        let kept = stored.iter().filter(|address| !is_complete && !known.contains(*address));
        let contacts: BTreeSet<_> = known.iter().chain(kept).take(MAX_PEERS / 2).cloned().collect();

        let mut dialled: Vec<_> = known.iter().cloned().collect();
        let gossip = node.live_members().filter_map(|(_, peer)| peer.as_member());
        dialled.extend(gossip.flat_map(|theirs| theirs.contacts()).cloned());
        let is_searching = self.led_at.is_none_or(|at| node.now >= at.after(SEARCH_AFTER));
        dialled.extend(contacts.iter().chain(self.config.first_contacts().filter(|_| is_searching)).cloned());
        if !contacts.iter().eq(stored) {
            node.record.identity.contacts = contacts.into_iter().collect();
            node.save_identity();
        }
        node.peers.want(node.now, dialled);
        let mut lineage = core::mem::take(&mut node.record.lineage);
        lineage.forget(|id| self.table().row(id).is_none() && self.has_left(node, id));
        node.record.lineage = lineage;
    }

    pub(super) fn nodes(&self, node: &Node) -> Vec<NodeStatus> {
        let identity = &node.record.identity;
        let founders = identity.founders.iter().filter(|_| self.table().rows.is_empty());
        let founders = founders.map(|founder| Row::of_founder(founder, identity.version));
        let status = |row: Row| {
            let info = Self::info_of(node, row.id);
            NodeStatus {
                state: self.state_of(node, &row),
                settled_groups: node.groups.iter().filter(|group| is_settled(group, &row)).count(),
                is_live: info.is_some(),
                row: Row { node: info.cloned().unwrap_or(row.node), ..row },
            }
        };
        self.table().rows.iter().cloned().chain(founders).map(status).collect()
    }

    fn state_of(&self, node: &Node, row: &Row) -> NodeState {
        let is_settled = node.groups.iter().chain(&self.group).all(|group| is_settled(group, row));
        match row.removal {
            Some(_) if self.has_left(node, row.id) => NodeState::Removed,
            Some(_) => NodeState::Leaving,
            // A first voter cannot be operated on before the table has it.
            None if is_settled && row.joining.is_none() && !self.table().rows.is_empty() => NodeState::Active,
            None => NodeState::Joining,
        }
    }

    /// Returns true if a node was removed, and no group counts on it any more.
    pub(super) fn has_left(&self, node: &Node, id: NodeId) -> bool {
        let table = self.table();
        let is_removed = table.row(id).map_or(id <= table.last_id, |row| row.removal.is_some());
        // Rule cluster.removed.groups: A removed node takes part until it has left all groups.
        is_removed
            && self.has_left_groups(&node.groups, id)
            && self.has_left_groups(self.group.as_slice(), id)
    }

    fn has_left_groups(&self, groups: &[GroupStatus], id: NodeId) -> bool {
        // A node that was still joining has no vote anywhere, and some groups may never have added it.
        let may_vote = self.table().row(id).is_some_and(|row| row.joining.is_none());
        let has_left = |group: &GroupStatus| {
            // Rule cluster.removed.lag: A replica that has not applied the addition of a node knows nothing of its
            // removal.
            group.members.iter().any(|member| member.id >= id) && !group.role_of(id).is_member()
        };
        !may_vote || !groups.is_empty() && groups.iter().all(has_left)
    }

    /// Returns true if a joiner or a successor has taken the address of a member.
    pub(super) fn is_lost(&self, node: &Node, id: NodeId) -> bool {
        let Some(row) = self.table().row(id).filter(|_| node.condition_of(id).is_none()) else {
            return false;
        };
        let peer = node.peers.get(super::route(&row.node.address));
        // The table of this node may lack the row of a successor.
        let is_newcomer = |peer: &Peer| match node.fellow(peer) {
            Some(theirs) => theirs.id > self.table().last_id,
            None => self.is_meant_by(node, peer) && self.invitation(node, peer).is_none(),
        };
        // A new ID ends no problem: a group without a majority never takes the successor in.
        let is_successor = |new: &Row| {
            new.node.address == row.node.address && (new.replaces.contains(&id) || row.removal.is_some())
        };
        peer.is_some_and(|peer| peer.is_live(node.now) && is_newcomer(peer))
            || self.table().members().any(is_successor)
    }

    fn is_silent(&self, id: NodeId, limit: Duration) -> bool {
        self.silence.get(&id).is_some_and(|silence| *silence >= limit)
    }

    /// What a member that runs says about itself.
    fn info_of(node: &Node, id: NodeId) -> Option<&NodeInfo> {
        let theirs = || node.live_members().find(|(other, _)| *other == id)?.1.greeting.as_ref();
        if id == node.id() { Some(&node.peers.own) } else { theirs().map(|greeting| &greeting.node) }
    }

    /// Returns true if this node has applied its whole log, which ends with an entry of its leader.
    fn is_current(&self) -> bool {
        let (status, last) = (self.table.status(), self.table.last_entry());
        status.leader.is_some() && status.applied == last.index && status.term == last.term
    }

    const fn table(&self) -> &Table {
        self.table.application()
    }
}

fn wanted_role(row: &Row) -> WantedRole {
    match row.removal {
        Some(_) => WantedRole::Removed,
        // Rule cluster.join.learner: A node votes only after it has the data of all groups.
        None if row.is_active(Role::Voter) => WantedRole::Voter,
        None => WantedRole::Learner,
    }
}

/// Returns true if a node has the role in a group that it should have in the end.
fn is_settled(group: &GroupStatus, row: &Row) -> bool {
    has_role(group, row.id, wanted_role(&Row { joining: None, ..row.clone() }))
}

fn has_role(group: &GroupStatus, id: NodeId, wanted: WantedRole) -> bool {
    match wanted {
        WantedRole::Voter => group.role_of(id) == MemberRole::Voter,
        WantedRole::Learner => group.role_of(id) == MemberRole::Learner,
        WantedRole::Removed => !group.role_of(id).is_member(),
    }
}
