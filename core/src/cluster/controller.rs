//! Keeps the table in line with the greetings, and the groups in line with the table.

use super::admission::{Relation, Standing};
use super::member::Node;
use super::message::{Answer, JoinRequest};
use super::peers::{LIVE_TIME, MAX_PEERS, Peer};
use super::request::{Operation, Reason};
use super::settings::{Config, Configure, Identity, Start};
use super::status::{NodeState, NodeStatus};
use super::table::{Command, Join, MAX_MEMBERS, MAX_REMOVED, Proposal, Rejection, Removal, Role, Row, Table};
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
/// After this long without a leader, a node tries its seeds, and asks whether it is still a member.
const ISOLATED_AFTER: Duration = Duration::from_secs(2);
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
    /// For how long this node has known no leader of the table's group, and whether this process ever has.
    leaderless: Duration,
    has_had_leader: bool,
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
            leaderless: Duration::ZERO,
            has_had_leader: false,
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
        let has_leader = self.table.status().leader.is_some();
        self.leaderless = if has_leader { Duration::ZERO } else { self.leaderless + node.elapsed };
        self.has_had_leader |= has_leader;
        self.update_contacts(node);
        // A member follows an answer only while it asks for one.
        let asked = node.peers.members().filter(|(peer, _)| self.own_request(node, peer).is_some());
        let stop = asked.filter_map(|(_, theirs)| theirs.answer.as_ref()).find_map(Answer::stop);
        stop.into_iter().for_each(|stop| node.stop(stop));
        if node.condition.standing == Standing::Suspended {
            return;
        }
        if self.is_current() && !self.table().rows.is_empty() {
            self.steer_members(node, groups);
            self.steer_leaders(node, groups);
        }
        if self.table.status().role != raft::Role::Leader {
            return self.silence.clear();
        }
        // Rule cluster.silence.all: A member is silent only if no peer of the leader hears it either.
        let silent =
            self.table().members().map(|row| row.id).filter(|id| node.heard_at(*id).next().is_none());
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
            let moved = node.info_of(row.id).filter(|info| **info != row.node);
            commands.extend(moved.map(|info| Command::Update(row.id, info.clone())));
        }
        commands.extend(table.members().filter_map(|row| self.next_step(node, row)));
        if table.removed.len() > MAX_REMOVED {
            // Rule cluster.removed.forget: A row is forgotten only after its node has left all groups.
            let oldest = table.removed.iter().find(|id| self.has_left(node, **id));
            commands.extend(oldest.copied().map(Command::Forget));
        }
        commands.extend(node.peers.iter().filter_map(|peer| self.decide(node, peer)?.ok()));
        commands.extend(self.replacement(node));
        let lists = node.live_members().filter_map(|(peer, _)| peer.list());
        let lists = lists.chain(node.peers.list);
        commands.extend(lists.filter(|hash| !table.lists.contains(hash)).map(Command::AddList));
        commands
    }

    /// The correction for a node that joins, or whose predecessors have not left yet.
    fn next_step(&self, node: &Node, row: &Row) -> Option<Command> {
        let mut running = row.replaces.iter().filter_map(|id| Some((*id, node.info_of(*id)?)));
        // The predecessor runs at this address again, for example on a volume that was mounted late.
        let is_back = running.clone().any(|(_, old)| old.address == row.node.address);
        if is_back && node.info_of(row.id).is_none()
            || row.joining.is_some() && self.is_silent(row.id, JOIN_TIMEOUT)
        {
            return Some(Command::Remove(row.id, Removal::Withdrawn));
        }
        row.joining?;
        // Rule cluster.join.ready: A node replaces another only after it has said itself that it has the data.
        let is_ready = node.condition_of(row.id).is_some_and(|condition| condition.is_ready);
        // Rule cluster.join.contested: It does not replace a node that runs, even if only a peer hears that.
        let is_contested = row.replaces.iter().any(|old| node.heard_at(*old).next().is_some());
        let keep = running.next().map(|(old, _)| Command::Keep(old));
        keep.or((is_ready && !is_contested).then_some(Command::Activate(row.id)))
    }

    /// The request of this node for a new ID, for a peer whose answer would count. Only the table can tell
    /// whether it needs one.
    pub(super) fn own_request(&self, node: &Node, peer: &Peer) -> Option<JoinRequest> {
        let Identity { cluster, id, groups, .. } = *node.identity();
        let is_removed = self.table().row(id).is_some_and(|row| row.removal.is_some());
        // Rule cluster.answer.serving: A member that has a leader asks no other history about itself.
        let is_isolated = self.leaderless >= ISOLATED_AFTER;
        let is_in_doubt = is_removed || is_isolated || node.condition.standing == Standing::Suspended;
        let counts = match peer.relation {
            Relation::Accepted | Relation::Accuser | Relation::TooNew => peer.is_live(node.now),
            Relation::Outsider | Relation::Forked | Relation::Duplicate => false,
            Relation::Departed | Relation::TooOld | Relation::Suspended => false,
        };
        let (start, previous) = (self.config.start.clone(), Some((cluster, id)));
        // Rule cluster.join.running: A node that is removed while it runs does not rejoin.
        let rejoins = self.config.rejoins && !self.has_had_leader;
        let request = JoinRequest { start, groups, previous, nonce: None, knows_cluster: true, rejoins };
        (is_in_doubt && counts).then_some(request)
    }

    /// The request of a running peer that wants an ID of this cluster, and is no member in good standing.
    fn request_of<'p>(&self, node: &Node, peer: &'p Peer) -> Option<&'p JoinRequest> {
        match peer.relation {
            _ if !peer.is_live(node.now) => None,
            Relation::Outsider => peer.as_joiner().filter(|request| {
                // Rule cluster.join.meant: The address of a member may have gone to a node of another cluster. So an
                // empty node has to dial this cluster, or to list the same nodes as a member once did.
                let knows_list = peer.list().is_none_or(|hash| self.table().lists.contains(&hash));
                let is_meant = knows_list || peer.caller == peer.process();
                request.cluster().map_or(is_meant, |cluster| cluster == node.identity().cluster)
            }),
            // A node that is accused itself cannot tell whether the accuser is right.
            Relation::Suspended if node.condition.standing != Standing::Undisputed => None,
            Relation::Duplicate | Relation::Departed | Relation::TooOld | Relation::Suspended => {
                peer.as_member()?.request.as_ref()
            }
            Relation::Accepted | Relation::Accuser | Relation::Forked | Relation::TooNew => None,
        }
    }

    /// The command that gives an ID to a peer without an invitation, or the reason why it gets none.
    fn decide(&self, node: &Node, peer: &Peer) -> Option<Result<Command, Rejection>> {
        let request = self.request_of(node, peer).filter(|_| self.invitation(node, peer).is_none())?;
        let previous = request.previous.map(|(_, id)| id);
        let is_replaced_here = self.table().members().any(|row| row.node.address == peer.address);
        let is_elsewhere = |id| !is_replaced_here && node.heard_at(id).any(|at| at != peer.address);
        let is_duplicate = |id: &NodeId| peer.relation == Relation::Duplicate || is_elsewhere(*id);
        if let Some(id) = previous.filter(is_duplicate) {
            // A node that has moved is still heard at its former address for a while.
            let original = node.info_of(id).filter(|_| node.now >= peer.met_at.after(2 * LIVE_TIME))?;
            return Some(Err(Rejection::Duplicate(original.address.clone())));
        }
        let (role, relieves) = match request.start {
            Start::Join { role, replaces, .. } => (Some(role), replaces.filter(|_| previous.is_none())),
            Start::Wait | Start::Listed { .. } => (None, None),
        };
        // An empty node that only lists this cluster may belong to another one.
        let is_known =
            previous.is_some() || self.table().rows.iter().any(|row| row.node.address == peer.address);
        let rejoins = (request.rejoins && is_known).then(|| role.unwrap_or(Role::Voter));
        let as_new = role.filter(|_| previous.is_none()).or(rejoins);
        let (node, process, max_members) = (peer.info().clone(), peer.process()?, self.config.max_members);
        let command = Command::Join(Join { node, process, previous, as_new, relieves, max_members });
        Some(self.table().after(&command).map(|_| command))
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

    /// The reply to the request of a peer.
    pub(super) fn answer(&self, node: &Node, peer: &Peer) -> Option<Answer> {
        if self.request_of(node, peer).is_none() || node.condition.standing == Standing::Suspended {
            return peer.as_joiner().map(|_| Answer::Unlisted);
        }
        if let Some(identity) = self.invitation(node, peer) {
            return Some(Answer::Invitation(identity));
        }
        // Only a leader with a table that needs no correction rejects a request. A duplicate may be the leader's.
        let is_leader = self.table.status().role == raft::Role::Leader && self.is_current();
        let decides = is_leader && self.proposal.is_none() && !self.table().rows.is_empty();
        let rejection = self.decide(node, peer).and_then(Result::err);
        let rejection = rejection.filter(|rejection| decides || matches!(rejection, Rejection::Duplicate(_)));
        Some(rejection.map_or(Answer::Pending, Answer::Rejected))
    }

    /// The identity that was granted to a joiner: as a first voter, or by the table.
    fn invitation(&self, node: &Node, peer: &Peer) -> Option<Identity> {
        let (own, process) = (&node.record.identity, peer.process()?);
        let nonce = self.request_of(node, peer)?.nonce;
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
                let can_run = |id| node.info_of(id).is_some_and(|info| info.version >= version);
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
        let mut known: BTreeSet<String> = node.live_members().map(|(peer, _)| peer.address.clone()).collect();
        known.extend(present.filter(|row| row.id != node.id()).map(|row| row.node.address.clone()));
        let stored = &node.record.identity.contacts;
        let is_complete = self.is_current() && !self.table().rows.is_empty();
        let kept = stored.iter().filter(|address| !is_complete && !known.contains(*address));
        let contacts: BTreeSet<_> = known.iter().chain(kept).take(MAX_PEERS / 2).cloned().collect();

        let mut dialled: Vec<_> = known.iter().cloned().collect();
        let gossip = node.related(Relation::Accepted).chain(node.related(Relation::Accuser));
        let gossip = gossip.filter(|(peer, _)| peer.is_live(node.now)).flat_map(|(_, it)| it.contacts());
        dialled.extend(gossip.map(|(_, address)| address.into()));
        let is_searching = !self.has_had_leader || self.leaderless >= ISOLATED_AFTER;
        dialled.extend(contacts.iter().chain(self.config.first_contacts().filter(|_| is_searching)).cloned());
        if !contacts.iter().eq(stored) {
            node.record.identity.contacts = contacts.into_iter().collect();
            node.save_identity();
        }
        node.peers.want(node.now, dialled);
        let mut lineage = core::mem::take(&mut node.record.lineage);
        lineage.forget(|id| self.table().row(id).is_none() && self.has_left(node, id));
        node.record.places.peers.retain(|id, _| lineage.remembered(*id).is_some());
        node.record.lineage = lineage;
    }

    pub(super) fn nodes(&self, node: &Node) -> Vec<NodeStatus> {
        let identity = &node.record.identity;
        let founders = identity.founders.iter().filter(|_| self.table().rows.is_empty());
        let founders = founders.map(|founder| Row::of_founder(founder, identity.version));
        let status = |row: Row| {
            let info = node.info_of(row.id);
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
        let is_newcomer = |peer: &Peer| match peer.as_member() {
            Some(theirs) => peer.relation == Relation::Accepted && theirs.id > self.table().last_id,
            None => self.request_of(node, peer).is_some() && self.invitation(node, peer).is_none(),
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
