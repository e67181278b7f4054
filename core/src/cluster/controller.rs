//! Keeps the table in line with the greetings.
//!
//! Each member runs a replica of the table. The table's leader derives *corrections* from the greetings: it
//! gives a joiner an ID, records a new address, or replaces a silent voter. The leader proposes one
//! correction at a time, and derives the next one from the result.

use super::changes::Changes;
use super::member::LocalNode;
use super::message::Answer;
use super::peers::MAX_PEERS;
use super::relations::{Relation, Standing};
use super::settings::{Config, Configure, Identity};
use super::status::{NodeState, Stop};
use super::steering::Steering;
use super::table::{Command, MAX_MEMBERS, MAX_REMOVED, Proposal, Rejection, Removal, Role, Row, Table};
use crate::machine::group::{Group, GroupStatus};
use crate::space::Heap;
use crate::{
    Application, CommandIndex, EntryMeta, Instant, Machine, NodeId, Replicated, Timestamp, raft, replicated,
};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

/// A joining node is removed from the table if nobody hears from it for this long. If the node returns, it
/// asks for a new ID.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// After this long without a leader, a node tries its seed nodes, and asks whether it is still a member.
const ISOLATED_AFTER: Duration = Duration::from_secs(2);

pub(super) type TableSpace = Heap<{ 2 * MAX_MEMBERS + 2 }, 256, { 16 << 10 }, 32>;
/// The Raft group that replicates the [`Table`].
pub type TableGroup = Replicated<Table, TableSpace, 32, 16>;
pub(super) type TableEvent = replicated::Event<Table>;

/// The part of a member that exists only if the cluster manages its members.
#[derive(Debug)]
pub(super) struct Controller {
    pub(super) config: Config,
    table: TableGroup,
    /// The table as this node knew it before its restart. A restarted node applies its log only once it has a
    /// leader, and the status shows this table meanwhile. No decision rests on it.
    pub(super) recalled_table: Option<Table>,
    /// The table's group may have outputs.
    pub(super) is_table_ready: bool,
    /// The status of the table's group at the last tick.
    pub(super) group: Option<GroupStatus>,
    /// The Raft status of the table's group at the last tick. A change triggers another tick.
    pub(super) raft_status: Option<raft::Status>,
    pub(super) steering: Steering,
    pub(super) changes: Changes,
    /// The ticket of the change to the table that this node has proposed, until its outcome arrives.
    pub(super) proposal: Option<replicated::Ticket>,
    /// For how long each silent member has not been heard. Only the leader of the table's group tracks this.
    silence: BTreeMap<NodeId, Duration>,
    /// For how long this node has known no leader of the table's group.
    leaderless: Duration,
    /// True if this process has known a leader of the table's group at any time.
    pub(super) has_had_leader: bool,
    /// The earliest time at which this node hands over to a preferred leader.
    pub(super) transfer_at: Instant,
    /// The time since which a majority of the seed nodes has the data of a new cluster, and wants to vote.
    pub(super) ready_since: Option<Instant>,
}

impl Controller {
    pub(super) fn table_settings(config: &Config, identity: &Identity) -> replicated::Settings<TableSpace> {
        let raft = raft::Config {
            election_timeout: config.election_timeout,
            heartbeat_interval: config.election_timeout / 5,
            ..raft::Config::joining(identity.id)
        };
        let request_timeout = Duration::from_secs(10);
        replicated::Settings { request_timeout, ..replicated::Settings::with_raft(raft.for_node(identity)) }
    }

    pub(super) fn new(config: Config, table: TableGroup) -> Self {
        Self {
            config,
            table,
            recalled_table: None,
            is_table_ready: true,
            group: None,
            raft_status: None,
            steering: Steering::Allowed(None),
            changes: Changes::default(),
            proposal: None,
            silence: BTreeMap::new(),
            leaderless: Duration::ZERO,
            has_had_leader: false,
            transfer_at: Instant::from_micros(0),
            ready_since: None,
        }
    }

    pub(super) const fn table_group(&self) -> &TableGroup {
        &self.table
    }

    /// Borrows the table's group for a change, and notes that the group may have outputs afterwards.
    pub(super) const fn table_mut(&mut self) -> &mut TableGroup {
        self.is_table_ready = true;
        &mut self.table
    }

    /// Reads the status of the table's group, and keeps it until the next tick.
    pub(super) fn refresh_status(&mut self) -> GroupStatus {
        self.raft_status = Some(self.table.status());
        self.group.insert(self.table.group_status()).clone()
    }

    pub(super) fn on_outcome(&mut self, ticket: replicated::Ticket, outcome: replicated::Outcome<Table>) {
        // Clearing the cached status makes `poll` run a tick as soon as the table's group has no more
        // outputs.
        self.raft_status = None;

        if let Steering::Reading(read_ticket, term) = self.steering
            && read_ticket == ticket
        {
            let has_succeeded = matches!(outcome, replicated::Outcome::Queried(()));
            self.steering = Steering::Allowed(has_succeeded.then_some(term));
        } else if self.proposal == Some(ticket) {
            self.proposal = None;
        } else if let replicated::Outcome::Applied { reply, .. } = outcome {
            self.changes.on_committed(ticket, reply);
        } else {
            self.changes.on_committed(ticket, Err(Rejection::Unconfirmed));
        }
    }

    /// Makes each group that this node leads match the table of nodes, in its members and its leader. If this
    /// node leads the Raft group of the table, it also proposes the next change that the table needs.
    pub(super) fn tick(&mut self, node: &mut LocalNode, machine: &mut dyn Group) {
        node.follow_version(self.table().version);
        // Rule cluster.version.machine: The machine activates the version that the cluster uses.
        machine.require_version(node.record.identity.version);
        machine.set_timers_paused(node.awaits_list());

        let has_leader = self.table.status().leader.is_some();
        self.leaderless = if has_leader { Duration::ZERO } else { self.leaderless + node.elapsed };
        self.has_had_leader |= has_leader;

        self.update_recalled_table(node);
        self.update_contacts(node);
        self.forget_departed(node);
        self.continue_changes(node);
        self.follow_answers(node);

        if node.condition.standing == Standing::Suspended {
            return;
        }
        if node.awaits_list() {
            self.continue_bootstrap(node);
        }
        // A founder that has given up hands out no vote.
        if self.is_current() && !self.table().rows.is_empty() && !node.is_stopping() {
            self.steer_members(node, machine);
            self.steer_leaders(node, machine);
        }

        if self.table.status().role != raft::Role::Leader {
            self.silence.clear();
            return;
        }
        self.measure_silence(node);
        if self.is_current() && self.proposal.is_none() {
            self.propose_correction(node);
        }
    }

    /// Recalls the table after a restart, until this node has applied as much again or serves.
    fn update_recalled_table(&mut self, node: &LocalNode) {
        let is_behind = self.table.applied() < self.table.last_known_committed().index;
        if !is_behind || node.condition.can_serve {
            self.recalled_table = None;
        } else if self.recalled_table.is_none() && !self.has_had_leader {
            self.recalled_table = self.recall_table();
        }
    }

    /// Applies the committed log to a copy of the table. `None` until the table's snapshot is loaded.
    fn recall_table(&self) -> Option<Table> {
        let mut table = self.table().clone();
        for (index, proposal) in self.table.unapplied_commits()? {
            // A rejected proposal changes nothing.
            let _ =
                table.apply(EntryMeta::new(CommandIndex::from_log(index), Timestamp::default()), proposal);
        }
        (!table.rows.is_empty()).then_some(table)
    }

    /// Stops the node if a peer has answered its request with a new ID (an *invitation*) or with a rejection.
    fn follow_answers(&mut self, node: &mut LocalNode) {
        // An answer can make this node discard its ID. So the answer of a peer is ignored unless this node is
        // currently asking that peer for an ID.
        let asked_peers = node.peers.members().filter(|(peer, _)| self.own_request(node, peer).is_some());
        let Some(stop) =
            asked_peers.filter_map(|(_, greeting)| greeting.answer.as_ref()).map(Answer::stop).next()
        else {
            return;
        };

        if stop == Stop::Rejected(Rejection::Removed) {
            self.changes.on_removed(node);
        }
        if !self.changes.delays_stop(node.now) {
            node.stop(stop);
        }
    }

    /// Adds the time since the last tick to the silence of each member that nobody hears.
    fn measure_silence(&mut self, node: &LocalNode) {
        // A single broken link to the leader must not get a healthy member replaced.
        // Rule cluster.silence.all: A member is silent only if no peer of the leader hears it either.
        let silent =
            self.table().members().map(|row| row.id).filter(|id| node.heard_addresses(*id).next().is_none());
        let silence_of = |id| self.silence.get(&id).map_or(Duration::ZERO, |before| *before + node.elapsed);
        self.silence = silent.map(|id| (id, silence_of(id))).collect();
    }

    /// Proposes the most urgent correction that the table would accept.
    fn propose_correction(&mut self, node: &LocalNode) {
        let is_acceptable = |command: &Command| self.table().after(command).is_ok();
        let Some(command) = self.corrections(node).into_iter().find(is_acceptable) else { return };

        // The correction was derived from the table as of this entry, and takes effect only directly after
        // it.
        let after = Some(self.table.applied());
        self.proposal = self.propose(node.now, Proposal { command, after });
    }

    /// All changes that the table needs, the most urgent one first.
    fn corrections(&self, node: &LocalNode) -> Vec<Command> {
        let table = self.table();
        let identity = &node.record.identity;
        if table.rows.is_empty() {
            return Vec::from([Command::Found(identity.founders.clone(), identity.version)]);
        }

        let mut commands = Vec::new();
        // Changes of address are proposed before joins. Suppose that a node has moved, and an empty host
        // has taken its former address. If the table still listed the former address, the empty host would
        // replace the node.
        for row in &table.rows {
            let changed_info = node.info_of(row.id).filter(|info| **info != row.node);
            commands.extend(changed_info.map(|info| Command::Update(row.id, info.clone())));
        }
        commands.extend(table.members().filter_map(|row| self.next_step(node, row)));

        if table.removed.len() > MAX_REMOVED {
            // Rule cluster.removed.forget: A row is forgotten only after its node has left both groups.
            let oldest = table.removed.iter().find(|id| self.has_left(node, **id));
            commands.extend(oldest.copied().map(Command::Forget));
        }

        commands.extend(node.peers.iter().filter_map(|peer| self.decide(node, peer)?.ok()));
        commands.extend(self.replacement(node));
        commands
    }

    /// The next change to the table for a member that is joining, or that is to replace other members (its
    /// *predecessors*). The change cancels the member's joining, keeps a predecessor that turns out to be
    /// running, or activates the member.
    fn next_step(&self, node: &LocalNode, row: &Row) -> Option<Command> {
        let mut running_predecessors = row.replaces.iter().filter_map(|id| Some((*id, node.info_of(*id)?)));

        // A node that starts before its volume is mounted looks empty, and gets a new ID. If it then returns
        // with its old data, the new ID is removed again.
        let is_predecessor_back =
            running_predecessors.clone().any(|(_, old)| old.address == row.node.address)
                && node.info_of(row.id).is_none();
        let has_vanished = row.joining.is_some() && self.is_silent(row.id, JOIN_TIMEOUT);
        if is_predecessor_back || has_vanished {
            return Some(Command::Remove(row.id, Removal::Withdrawn));
        }

        // The remaining steps apply only while the node is joining.
        row.joining?;
        if let Some((predecessor, _)) = running_predecessors.next() {
            return Some(Command::Keep(predecessor));
        }

        // Rule cluster.join.ready: A node replaces another only after it has itself reported that it has the
        // data.
        let is_ready = node.condition_of(row.id).is_some_and(|condition| condition.is_ready);
        // Rule cluster.join.contested: A node does not replace a running member, even if only a peer hears
        // that member.
        let is_contested = row.replaces.iter().any(|old| node.heard_addresses(*old).next().is_some());
        (is_ready && !is_contested).then_some(Command::Activate(row.id))
    }

    /// The command that replaces a voter with a running spare, once the voter has been silent for
    /// `replace_after`. `None` while another member is joining or changing its role.
    fn replacement(&self, node: &LocalNode) -> Option<Command> {
        let is_overdue = |row: &Row| self.is_silent(row.id, self.config.replace_after);
        let mut members = self.table().members();
        let silent_voter = members.clone().find(|row| row.is_active(Role::Voter) && is_overdue(row))?;
        let spare =
            members.clone().find(|row| row.is_active(Role::Spare) && node.condition_of(row.id).is_some())?;

        let is_nothing_in_progress =
            members.all(|row| self.state_of(node, row) == NodeState::Active || is_overdue(row));
        is_nothing_in_progress.then_some(Command::Replace(spare.id, silent_voter.id, Removal::Silent))
    }

    pub(super) fn propose(&mut self, now: Instant, proposal: Proposal) -> Option<replicated::Ticket> {
        self.table_mut().request(now, replicated::Request::Command(proposal)).ok()
    }

    /// Chooses the addresses to dial, and stores those that the next start needs.
    fn update_contacts(&self, node: &mut LocalNode) {
        let remaining_nodes = self.table().rows.iter().filter(|row| !self.has_left(node, row.id));
        let mut current_addresses: BTreeSet<String> =
            node.live_members().map(|(peer, _)| peer.address.clone()).collect();
        current_addresses
            .extend(remaining_nodes.filter(|row| row.id != node.id()).map(|row| row.node.address.clone()));

        // A stored address is dropped only when a current table shows that no member has it.
        let stored_addresses = &node.record.identity.contacts;
        let is_table_current = self.is_current() && !self.table().rows.is_empty();
        let unverified_addresses: &[String] = if is_table_current { &[] } else { stored_addresses };
        let older_addresses =
            unverified_addresses.iter().filter(|address| !current_addresses.contains(*address));
        let contacts: BTreeSet<_> =
            current_addresses.iter().chain(older_addresses).take(MAX_PEERS / 2).cloned().collect();

        // The addresses to dial, the most important ones first.
        let mut dialled: Vec<_> = current_addresses.iter().cloned().collect();
        let informants = node.related(Relation::Accepted).chain(node.related(Relation::Accuser));
        for (_, greeting) in informants.filter(|(peer, _)| peer.is_live(node.now)) {
            dialled.extend(greeting.contacts().map(|(_, address)| address.into()));
        }
        dialled.extend(contacts.iter().cloned());
        // A silent member may have moved to the address of a seed node, and may know none of the current
        // ones.
        let is_any_member_silent =
            self.table().members().any(|row| node.heard_addresses(row.id).next().is_none());
        if node.awaits_list() || is_any_member_silent || !self.has_had_leader || self.is_isolated() {
            dialled.extend(self.config.list.iter().cloned());
        }

        if !contacts.iter().eq(stored_addresses) {
            node.record.identity.contacts = contacts.into_iter().collect();
            node.save_identity();
        }
        node.peers.want(node.now, dialled);
    }

    fn forget_departed(&self, node: &mut LocalNode) {
        // `has_left` borrows the whole node, so the lineage is moved out of the node while it is changed.
        let mut lineage = core::mem::take(&mut node.record.lineage);
        lineage.forget(|id| self.table().row(id).is_none() && self.has_left(node, id));
        node.record.addresses.peers.retain(|id, _| lineage.remembered(*id).is_some());
        node.record.lineage = lineage;
    }

    pub(super) fn is_isolated(&self) -> bool {
        self.leaderless >= ISOLATED_AFTER
    }

    fn is_silent(&self, id: NodeId, limit: Duration) -> bool {
        self.silence.get(&id).is_some_and(|silence| *silence >= limit)
    }

    /// Returns true if this node has applied the whole log of the table, and that log ends with an entry of
    /// the current leader.
    pub(super) fn is_current(&self) -> bool {
        let status = self.table.status();
        let last = self.table.last_entry();
        status.leader.is_some() && status.applied == last.index && status.term == last.term
    }

    /// Returns false while a restarted node has not loaded the table's snapshot, which lists the voters.
    pub(super) fn has_loaded_table(&self) -> bool {
        self.table.unapplied_commits().is_some()
    }

    pub(super) const fn table(&self) -> &Table {
        self.table.application()
    }
}
