//! A new cluster waits for a majority of its list.
//!
//! `init`, `restore` and `recover` each make a cluster with one voter, its *founder*. An operator may run
//! them on several nodes. A directory belongs to one cluster, so only one of those clusters gets the votes of
//! a majority of the listed nodes. That cluster becomes *established*, and the others never serve.
//!
//! A founder without a list is established at once. If it has stayed alone, it waits as soon as it gets a
//! list, because the other listed nodes may have run alone too.

use super::controller::Controller;
use super::joiner::REPORT_WAIT_AFTER;
use super::member::{LocalNode, NodeRecord};
use super::message::MemberGreeting;
use super::peers::Peer;
use super::rivalry::{Contender, Rivalry};
use super::settings::{Config, IdentityFile, Stage};
use super::status::{NodeState, Problem, Stop};
use super::table::{Command, Proposal, Role};
use crate::NodeId;
use crate::machine::group::MemberRole;
use alloc::collections::BTreeSet;
use alloc::string::String;

/// The list of a node, divided by who votes in its cluster.
struct Tally {
    /// Two addresses may lead to one node, so these are IDs. They include this node, even if it is unlisted.
    voters: BTreeSet<NodeId>,
    absent: BTreeSet<String>,
}

/// The stage in which a node starts from its record.
pub(super) fn stage_at_start(record: &NodeRecord, config: &Config) -> Stage {
    let identity = &record.identity;
    if identity.is_founder() && config.other_addresses().next().is_none() {
        return Stage::Established;
    }

    // Rule cluster.bootstrap.shrunk: A cluster that has had other members does not wait for its list again.
    let has_stayed_alone = identity.founders.len() == 1 && !record.lineage.has_peers();
    // Settings that name the cluster have already chosen among the listed ones.
    let is_chosen = config.cluster == Some(identity.cluster);
    // Rule cluster.bootstrap.alone: Nodes that have each run alone do not serve side by side under one list.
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

        if is_established {
            node.record.identity.stage = Stage::Established;
            node.save_identity();
        } else if self.should_yield(node) {
            node.stop(Stop::Restart(IdentityFile::Empty));
        } else if self.proposal.is_none() && self.has_majority_of_list(node) {
            self.proposal = self.propose(node.now, Proposal { command: Command::Establish, after: None });
        }
    }

    /// Returns true if this node was initialized beside a cluster with data, as by a script that runs `init`
    /// at each start. The node then joins that cluster as an empty one.
    fn should_yield(&self, node: &LocalNode) -> bool {
        // Rule cluster.bootstrap.restored: A node never discards restored data by itself.
        let is_empty = node.identity().stage == Stage::Initialized;
        // With another voter, the cluster may have served without this node's knowledge. A restarted node
        // knows the voters only once it has loaded the table.
        let mut others = self.table_group().members().iter().filter(|member| member.id != node.id());
        let is_only_voter = node.identity().is_founder()
            && self.is_current()
            && others.all(|member| member.role == MemberRole::Learner || !member.role.is_member());

        let has_other_data = |member: &MemberGreeting| {
            member.cluster != node.identity().cluster && member.stage != Stage::Initialized
        };
        is_empty && is_only_voter && self.listed_members(node).any(|(_, member)| has_other_data(member))
    }

    /// The founder's list decides, because a node that has joined may list nobody but the founder. While the
    /// founder is silent, a node that lists itself stands in.
    fn has_majority_of_list(&self, node: &LocalNode) -> bool {
        let Some(founder) = self.table().rows.first() else { return false };
        let stands_in = self.config.is_listed() && node.heard_addresses(founder.id).next().is_none();
        // Rule cluster.bootstrap.founder: The shorter list of a node that has joined does not end the wait.
        let may_decide = node.identity().is_founder() || stands_in;

        let Tally { voters, absent } = self.tally(node);
        // Rule cluster.bootstrap.majority: Two clusters cannot both have a majority of one list.
        let has_majority = voters.len() > absent.len();
        may_decide && has_majority && self.is_current()
    }

    fn tally(&self, node: &LocalNode) -> Tally {
        let votes = |id: &NodeId| {
            let row = self.table().row(*id);
            row.is_some_and(|row| row.role == Role::Voter && self.state_of(node, row) == NodeState::Active)
        };

        let mut voters = BTreeSet::from_iter(Some(node.id()).filter(votes));
        let mut absent = BTreeSet::new();
        for address in self.config.other_addresses() {
            let member = node.live_members().find(|(peer, _)| peer.answers_at(address));
            match member.map(|(_, member)| member.id).filter(votes) {
                Some(id) => voters.insert(id),
                None => absent.insert(address.clone()),
            };
        }
        Tally { voters, absent }
    }

    /// The reason why the cluster is not established. `None` in the first seconds of an ordinary start.
    pub(super) fn bootstrap_problem(&self, node: &LocalNode) -> Option<Problem> {
        let own = Contender::of_waiting(&self.config.node.address, node.identity());
        let rivalry = Rivalry::among(self.listed_members(node).map(Contender::of).chain([own]))?;

        let has_waited = node.now >= node.started_at.after(REPORT_WAIT_AFTER);
        let awaits_list = || Problem::AwaitsList(self.tally(node).absent.into_iter().collect());
        rivalry.problem().or_else(|| has_waited.then(awaits_list))
    }

    /// The running members of any cluster that answer at listed addresses.
    fn listed_members<'n>(
        &self,
        node: &'n LocalNode,
    ) -> impl Iterator<Item = (&'n Peer, &'n MemberGreeting)> {
        let is_listed = move |peer: &Peer| self.config.list.iter().any(|address| peer.answers_at(address));
        node.peers.members().filter(move |(peer, _)| peer.is_live(node.now) && is_listed(peer))
    }
}
