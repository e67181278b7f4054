//! A new cluster waits for a majority of its [seed nodes](Config::list).
//!
//! `init`, `restore` and `recover` each make a cluster with one voter, its *founder*. An operator may run
//! them on several nodes. A directory belongs to one cluster, so only one of those clusters gets the votes of
//! a majority of the seed nodes. That cluster becomes *established*, and the others never serve.
//!
//! The other nodes stay learners until a majority of the seed nodes has the data. So their failures cost no
//! majority, and an empty cluster can still dissolve in favour of a better one.
//!
//! A founder without seed nodes is established at once. If it has stayed alone, it waits as soon as it gets
//! seed nodes, because those may have run alone too.

use super::controller::Controller;
use super::joiner::REPORT_WAIT_AFTER;
use super::member::{LocalNode, NodeRecord};
use super::message::MemberGreeting;
use super::peers::{LIVE_TIME, Peer};
use super::rivalry::{Contender, Rivalry};
use super::settings::{Config, IdentityFile, Stage};
use super::status::{NodeState, Problem, Stop};
use super::table::{Command, Proposal, Role, Row};
use crate::NodeId;
use crate::machine::group::MemberRole;
use alloc::collections::BTreeSet;
use alloc::string::String;

/// The seed nodes, divided by some condition.
struct Tally {
    /// Two addresses may lead to one node, so these are IDs. This node counts even if it is no seed node.
    present: BTreeSet<NodeId>,
    absent: BTreeSet<String>,
}

impl Tally {
    fn is_majority(&self) -> bool {
        self.present.len() > self.absent.len()
    }
}

/// The stage in which a node starts from its record.
pub(super) fn stage_at_start(record: &NodeRecord, config: &Config) -> Stage {
    let identity = &record.identity;
    if identity.is_founder() && config.other_addresses().next().is_none() {
        return Stage::Established;
    }

    // Rule cluster.bootstrap.shrunk: A cluster that has had other members waits for no seed node again.
    let has_stayed_alone = identity.founders.len() == 1 && !record.lineage.has_peers();
    // Settings that name the cluster have already chosen among the clusters of the seed nodes.
    let is_chosen = config.cluster == Some(identity.cluster);
    // Rule cluster.bootstrap.alone: Nodes that have each run alone, and share seed nodes, do not serve side
    // by side.
    if has_stayed_alone && !is_chosen {
        // A cluster in the stage `Initialized` would discard its data for another one.
        return identity.stage.min(Stage::Restored);
    }
    identity.stage
}

impl Controller {
    /// Takes the next step of a cluster that is not established yet.
    pub(super) fn continue_bootstrap(&mut self, node: &mut LocalNode) {
        let is_established = self.table().is_established
            || node.live_members().any(|(_, member)| member.stage == Stage::Established);
        let is_ready = self.tally_ready(node).is_majority();
        self.ready_since = is_ready.then(|| self.ready_since.unwrap_or(node.now));

        if is_established {
            node.record.identity.stage = Stage::Established;
            node.save_identity();
        } else if self.should_yield(node) {
            node.stop(Stop::Restart(IdentityFile::Empty));
        } else if self.proposal.is_none() && self.has_majority_of_list(node) {
            self.proposal = self.propose(node.now, Proposal { command: Command::Establish, after: None });
        }
    }

    /// Returns true while the founder keeps all other members learners. Two voters need both their disks, so
    /// the founder also waits a moment for the rest of the running nodes.
    pub(super) fn withholds_votes(&self, node: &LocalNode) -> bool {
        let runs = |address: &String| node.peers.at(address, node.now).is_some();
        let expects_more = || self.tally_ready(node).absent.iter().any(runs);
        self.is_tentative(node)
            && self.ready_since.is_none_or(|since| node.now < since.after(LIVE_TIME) && expects_more())
    }

    /// Returns true if the cluster waits for its seed nodes, and its founder still has the only vote.
    fn is_tentative(&self, node: &LocalNode) -> bool {
        node.awaits_list() && self.voters().nth(1).is_none()
    }

    /// The voters at the end of the table's log.
    fn voters(&self) -> impl Iterator<Item = NodeId> {
        let members = self.table_group().members().iter();
        members.filter(|member| member.role == MemberRole::Voter).map(|member| member.id)
    }

    /// The stage that this node tells its peers. With a second voter, a cluster may have served without this
    /// node's knowledge, so it counts as one with data.
    pub(super) fn apparent_stage(&self, node: &LocalNode) -> Stage {
        let stage = node.identity().stage;
        if self.is_tentative(node) { stage } else { stage.max(Stage::Restored) }
    }

    /// Returns true if this node gives up an empty cluster, to join another one. A founder yields to a better
    /// cluster, as after `init` on several hosts. The other members follow once their founder is gone.
    fn should_yield(&self, node: &LocalNode) -> bool {
        // Rule cluster.bootstrap.restored: A node never discards restored data by itself.
        let is_empty = self.apparent_stage(node) == Stage::Initialized;
        // A restarted node knows the voters only once it has loaded the table.
        let is_sure_founder = node.identity().is_founder() && self.is_current();
        let is_outdone = || self.rivalry(node).is_some_and(|it| it.has_rival_at(&self.config.node.address));

        // Rule cluster.bootstrap.orphan: Silence does not show that the founder has given up.
        let has_answered = |address: &String| node.peers.at(address, node.now).is_some();
        let is_other = |address: &&String| **address != self.config.node.address;
        let is_abandoned = || {
            self.misses_founder(node) && node.identity().contacts.iter().filter(is_other).all(has_answered)
        };

        is_empty && (is_sure_founder && is_outdone() || is_abandoned())
    }

    /// Returns true if the founder has the only vote, and is down or has lost its directory.
    pub(super) fn misses_founder(&self, node: &LocalNode) -> bool {
        let identity = node.identity();
        let may_lead = |member: &MemberGreeting| {
            // A node without the table's log knows only that the founder has a lower ID.
            let is_founder = self.voters().next().map_or(member.id < identity.id, |id| id == member.id);
            member.cluster == identity.cluster && (is_founder || member.stage > identity.stage)
        };

        !identity.is_founder()
            && self.is_tentative(node)
            && self.is_isolated()
            && !node.peers.members().any(|(peer, member)| peer.is_live(node.now) && may_lead(member))
            && self.has_loaded_table()
    }

    /// The founder's seed nodes decide, because a node that has joined may know only the founder. While the
    /// founder is silent, a node that is among its own seed nodes stands in.
    fn has_majority_of_list(&self, node: &LocalNode) -> bool {
        let Some(founder) = self.table().rows.first() else { return false };
        let stands_in = self.config.is_listed() && node.heard_addresses(founder.id).next().is_none();
        // Rule cluster.bootstrap.founder: A node that has joined with fewer seed nodes does not end the wait.
        let may_decide = node.identity().is_founder() || stands_in;

        let votes = |row: &Row| row.role == Role::Voter && self.state_of(node, row) == NodeState::Active;
        // Rule cluster.bootstrap.majority: Two clusters cannot both have a majority of the same seed nodes.
        let has_majority = self.tally(node, votes).is_majority();
        may_decide && has_majority && self.is_current()
    }

    /// Counts the running members that are to vote, and have the data.
    fn tally_ready(&self, node: &LocalNode) -> Tally {
        self.tally(node, |row| row.is_active(Role::Voter))
    }

    /// Counts the running members whose rows meet a condition.
    fn tally(&self, node: &LocalNode, counts: impl Fn(&Row) -> bool) -> Tally {
        let counts = |id: &NodeId| self.table().row(*id).is_some_and(&counts);

        let mut present = BTreeSet::from_iter(Some(node.id()).filter(counts));
        let mut absent = BTreeSet::new();
        for address in self.config.other_addresses() {
            let member = node.live_members().find(|(peer, _)| peer.answers_at(address));
            match member.map(|(_, member)| member.id).filter(counts) {
                Some(id) => present.insert(id),
                None => absent.insert(address.clone()),
            };
        }
        Tally { present, absent }
    }

    /// The reason why the cluster is not established. `None` in the first seconds of an ordinary start.
    pub(super) fn bootstrap_problem(&self, node: &LocalNode) -> Option<Problem> {
        if self.misses_founder(node) {
            // A node that has yielded needs no operator.
            return (!node.is_stopping()).then_some(Problem::LostFounder);
        }

        let awaits_list = || Problem::AwaitsList(self.tally_ready(node).absent.into_iter().collect());
        let has_waited = node.now >= node.started_at.after(REPORT_WAIT_AFTER);
        self.rivalry(node)?.problem(has_waited).or_else(|| has_waited.then(awaits_list))
    }

    /// The choice among this node, and the running members of any cluster that answer as seed nodes.
    fn rivalry<'a>(&'a self, node: &'a LocalNode) -> Option<Rivalry<'a>> {
        let own =
            Contender::of_waiting(&self.config.node.address, node.identity(), self.apparent_stage(node));
        let is_listed = |peer: &Peer| self.config.list.iter().any(|address| peer.answers_at(address));
        let listed = node.peers.members().filter(|(peer, _)| peer.is_live(node.now) && is_listed(peer));
        Rivalry::among(listed.map(Contender::of).chain([own]))
    }
}
