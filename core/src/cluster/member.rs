//! A node with an ID: what it stores about itself, what it says to its peers, and what it reports.

use super::admission::{AddressHistory, PeerSession, Relation, Standing};
use super::comparison::{Comparisons, Verdicts};
use super::controller::Controller;
use super::health::{DiskState, Freshness};
use super::joiner::REPORT_WAIT_AFTER;
use super::lineage::Lineage;
use super::message::{Condition, MemberGreeting};
use super::peers::{INTERVAL, LIVE_TIME, MAX_PEERS, Peers};
use super::settings::Identity;
use super::status::{Loss, Problem, Status, Stop};
use super::table::{NodeInfo, Rejection};
use crate::durable::{Gated, Ledger};
use crate::groups::{GroupStatus, Groups, MemberRole};
use crate::rng::mix;
use crate::{GroupId, Instant, NodeId, Receipt, Write};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The number of its own incarnations that a node lists.
const LISTED_INCARNATIONS: usize = 256;
/// A stall is reported after this long, which an election does not take.
const STALL_TIME: Duration = Duration::from_secs(2);

/// What a node stores about itself in its log. Each record replaces the one before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// A copy of the file of identity.
    pub identity: Identity,
    /// The incarnations of this node and of its peers.
    pub lineage: Lineage<MAX_PEERS, LISTED_INCARNATIONS>,
    pub(super) addresses: AddressHistory,
    /// A peer that remembers an incarnation which this directory lacks.
    pub(super) accuser: Option<NodeId>,
    /// Set once the data are known to be unusable.
    pub(super) loss: Option<Loss>,
    /// The groups in which the replica of this node has differed from others.
    pub(super) verdicts: Verdicts,
}

impl NodeRecord {
    /// The groups in which the replica of this node has differed, and no quorum has confirmed it since.
    pub fn doubted_groups(&self) -> impl Iterator<Item = GroupId> {
        self.verdicts.keys().copied()
    }

    pub(super) fn new(identity: Identity) -> Self {
        Self {
            identity,
            lineage: Lineage::default(),
            addresses: AddressHistory::default(),
            accuser: None,
            loss: None,
            verdicts: Verdicts::new(),
        }
    }
}

/// This node's own record, peers and sessions. Fixed and managed members both have them.
#[derive(Debug)]
pub(super) struct LocalNode {
    pub(super) now: Instant,
    /// The time since the previous tick, for which this node has listened to its peers.
    pub(super) elapsed: Duration,
    ticked_at: Instant,
    /// For how long this node has been unable to commit in some group.
    stalled: Duration,
    /// For how long this node has waited for a silent accuser, while it had a supporter.
    pub(super) accused_for: Duration,
    pub(super) record: NodeRecord,
    pub(super) peers: Peers,
    pub(super) sessions: Vec<PeerSession>,
    /// The groups of the machine at the last tick.
    pub(super) groups: Vec<GroupStatus>,
    pub(super) condition: Condition,
    pub(super) disk: DiskState,
    /// The file of identity differs from the record.
    pub(super) is_file_due: bool,
    pub(super) started_at: Instant,
    ledger: Ledger,
    /// Opens once this incarnation is durable.
    begun: Gated<()>,
    stop: Option<Gated<Stop>>,
    freshness: Freshness,
    pub(super) comparisons: Comparisons,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) node: LocalNode,
    /// `None` if the members are fixed.
    pub(super) controller: Option<Controller>,
}

impl Member {
    pub(super) fn new(
        mut record: NodeRecord,
        peers: Peers,
        controller: Option<Controller>,
        now: Instant,
    ) -> Self {
        let mut ledger = Ledger::new(mix(peers.process));
        record.lineage.begin((mix(!peers.process) >> 32) as u32);
        record.addresses.add_own(&peers.own.address);
        if controller.is_some() {
            // The ID was given to this directory alone, so no peer has to confirm that.
            record.lineage.confirm([]);
        }
        ledger.stage();
        let standing = record.accuser.map_or(Standing::Undisputed, |_| Standing::Suspended);
        let comparisons = Comparisons::restore(&mut record.verdicts);
        let node = LocalNode {
            now,
            elapsed: Duration::ZERO,
            ticked_at: now,
            stalled: Duration::ZERO,
            accused_for: Duration::ZERO,
            record,
            peers,
            sessions: Vec::new(),
            groups: Vec::new(),
            condition: Condition { standing, ..Condition::default() },
            disk: DiskState::default(),
            is_file_due: false,
            started_at: now,
            begun: ledger.gate(()),
            ledger,
            stop: None,
            freshness: Freshness::default(),
            comparisons,
        };
        Self { node, controller }
    }

    /// Returns whether the receipt belongs to this layer.
    pub(super) fn owns(&self, receipt: &Receipt) -> bool {
        receipt.incarnation() == self.node.ledger.incarnation()
    }

    pub(super) fn on_saved(&mut self, receipt: Receipt) {
        if self.node.ledger.accept(receipt) {
            self.node.peers.greet(|_| true);
        }
    }

    /// Updates the condition of this node from its groups, and its relations and sessions from the latest
    /// greetings. Then runs the controller.
    pub(super) fn tick(&mut self, mut groups: Option<&mut (dyn Groups + '_)>) {
        let Self { node, controller } = self;
        // Rule cluster.silence.frozen: The time in which this node was frozen does not count against its
        // peers.
        node.elapsed = node.now.since(node.ticked_at).min(2 * INTERVAL);
        node.ticked_at = node.now;
        if let Some(groups) = groups.as_deref_mut() {
            node.update_trust(groups);
        }
        node.groups = groups.as_ref().map(|groups| groups.statuses()).unwrap_or_default();
        let is_stalled = node.groups.iter().any(|group| group.stall.is_some());
        node.stalled = if is_stalled { node.stalled + node.elapsed } else { Duration::ZERO };
        let table = controller.as_mut().map(Controller::refresh_status);
        let all = || node.groups.iter().chain(table.as_ref());
        node.condition = Condition {
            has_entries: all().any(|group| group.has_entries),
            is_ready: all().all(|group| group.role_of(node.id()).is_member()),
            has_diverged: all().any(|group| group.has_diverged),
            is_disk_almost_full: node.disk != DiskState::Ample,
            has_lost_state: node.condition.has_lost_state && all().any(|group| group.lacks_state),
            ..node.condition
        };
        // Rule cluster.lineage.outdated: A follower that has lost acknowledged entries is shut out.
        for outdated in all().flat_map(|group| group.outdated_followers.clone()).collect::<Vec<_>>() {
            if node.record.lineage.reject(outdated) {
                node.save();
            }
        }
        let leader = table.as_ref().or(node.groups.first()).and_then(|group| group.leader);
        let ids = node.peers.members().map(|(_, theirs)| theirs.id);
        let departed = ids.filter(|id| controller.as_ref().is_some_and(|it| it.has_left(node, *id)));
        node.classify(&Vec::from_iter(departed), leader.is_some());
        let members = match controller {
            Some(controller) => controller.table_group().members().to_vec(),
            None => node.groups.first().map(|group| group.members.clone()).unwrap_or_default(),
        };
        node.update_standing(&members, leader);
        node.update_sessions();
        node.review_verdicts();
        if let Some(groups) = groups.as_deref_mut() {
            node.update_trust(groups);
        }
        node.condition.can_serve = controller.is_some() && node.keeps_up();
        if let (Some(controller), Some(groups)) = (controller.as_mut(), groups.as_deref_mut()) {
            // Rule cluster.bootstrap.abandon: Only a node without any entry gives up its cluster.
            let is_empty = !node.condition.has_entries;
            if is_empty && node.peers.has_failed(node.identity(), node.now, |is_unused| !is_unused) {
                node.stop(node.peers.start_over());
            }
            controller.tick(node, groups);
        }
        // A leader that cannot write commits nothing, and one in quarantine gives no copies.
        if node.disk == DiskState::Full || node.is_quarantined() {
            self.resign(groups);
        }
    }

    /// Schedules the periodic greetings. Fixed members that have admitted each other have nothing to say
    /// while all are well.
    pub(super) fn greet(&mut self) {
        let is_alarming = self.node.condition.is_alarming()
            || self.node.peers.members().any(|(_, theirs)| theirs.condition.is_alarming());
        let is_quiet = self.controller.is_none() && !is_alarming;
        let settled = if is_quiet { self.node.settled_peers() } else { Vec::new() };
        self.node.peers.greet(|peer| peer.as_member().is_none_or(|theirs| !settled.contains(&theirs.id)));
        self.node.repeat_digests();
    }

    pub(super) fn resign(&mut self, groups: Option<&mut (dyn Groups + '_)>) {
        groups.into_iter().for_each(|groups| groups.hand_over(self.node.now, None));
        self.controller
            .iter_mut()
            .for_each(|controller| controller.table_mut().hand_over(self.node.now, None));
    }

    /// The groups of the machine and that of the table, at the last tick.
    pub(super) fn all_groups(&self) -> impl Iterator<Item = &GroupStatus> {
        self.node.groups.iter().chain(self.controller.as_ref().and_then(|it| it.group.as_ref()))
    }

    /// The greeting for a peer.
    pub(super) fn greeting(&self, to: NodeId) -> Option<MemberGreeting> {
        let Self { node, controller } = self;
        let (peer, &Identity { cluster, id, version, .. }) = (node.peers.get(to)?, node.identity());
        // A node that has moved is refused while any peer reports it at its former address. A report stays
        // valid at its receiver for a while, so it names only peers that have greeted in half the usual time.
        let contacts = node.live_members().filter(|(peer, _)| peer.is_live(node.now.after(LIVE_TIME / 2)));
        Some(MemberGreeting {
            cluster,
            id,
            version,
            claim: node.claim_for(peer),
            condition: node.condition,
            verdicts: node.record.verdicts.clone(),
            contacts: contacts.map(|(peer, theirs)| (theirs.id, peer.info().address.clone())).collect(),
            addresses: node.record.addresses.clone(),
            request: controller.as_ref().and_then(|controller| controller.own_request(node, peer)),
            answer: controller.as_ref().and_then(|controller| controller.answer(node, peer)),
        })
    }

    pub(super) fn status(&self) -> Status {
        let Self { node, controller } = self;
        let (identity, lineage) = (&node.record.identity, &node.record.lineage);
        let mut problems =
            Vec::from_iter(node.condition.has_diverged.then_some(Problem::Diverged(identity.id)));
        problems.extend(node.condition.has_lost_state.then_some(Problem::LostState));
        if let (Standing::Suspended, Some(known_to)) = (node.condition.standing, node.record.accuser) {
            let awaits_id = Problem::AwaitsId(Loss::Outdated { known_to });
            problems.push(if controller.is_some() { awaits_id } else { Problem::LostData(identity.id) });
        }
        for (peer, theirs) in node.peers.members().filter(|(peer, _)| peer.is_live(node.now)) {
            let (address, cluster) = (peer.address.clone(), theirs.cluster);
            problems.extend(match peer.relation {
                Relation::Outsider => Some(Problem::OtherCluster { address, cluster }),
                Relation::Accuser if node.condition.standing == Standing::Suspended => None,
                Relation::Forked | Relation::Accuser => Some(Problem::OtherHistory { address }),
                Relation::TooNew => Some(Problem::TooOld { address, version: theirs.version }),
                Relation::Accepted if theirs.condition.has_diverged => Some(Problem::Diverged(theirs.id)),
                Relation::Accepted | Relation::Suspended | Relation::Departed => None,
                Relation::Duplicate | Relation::Moved | Relation::TooOld => None,
            });
        }
        problems.extend(node.differences());
        // A node that restarts applies old changes again, so their members may be long gone.
        let members =
            self.all_groups().flat_map(|group| group.members.iter().filter(|member| group.keeps(member.id)));
        let members: BTreeSet<_> = members.map(|member| member.id).collect();
        let is_lost = |id: &NodeId| {
            lineage.has_rejected(*id)
                || node.related(Relation::Suspended).any(|(_, theirs)| theirs.id == *id)
                || controller.as_ref().is_some_and(|controller| controller.is_lost(node, *id))
        };
        problems.extend(members.into_iter().filter(is_lost).map(Problem::LostData));
        let is_joining = controller.is_some() && !node.condition.is_ready;
        if is_joining
            && node.live_members().next().is_none()
            && node.now >= node.started_at.after(REPORT_WAIT_AFTER)
        {
            problems.push(Problem::Unanswered);
        }
        if lineage.is_new() {
            let silent = node.peers.iter().filter(|peer| node.claim_of(peer).is_none());
            problems.push(Problem::AwaitsNodes(silent.map(|peer| peer.address_id).collect()));
        }
        let stalls =
            node.groups.iter().filter_map(|it| Some(Problem::Stalled { group: it.group, stall: it.stall? }));
        // Rule cluster.status.stalled: The status has a problem while writes fail.
        problems.extend(stalls.take(usize::from(node.stalled >= STALL_TIME)));
        Status {
            member: Some((identity.cluster, identity.id)),
            groups: identity.groups,
            version: identity.version,
            nodes: controller.as_ref().map(|controller| controller.nodes(node)).unwrap_or_default(),
            admitted: node.settled_peers(),
            disk: node.disk,
            refuses_data: node.refuses_data(),
            problems,
        }
    }
}

impl LocalNode {
    pub(super) const fn id(&self) -> NodeId {
        self.record.identity.id
    }

    pub(super) const fn identity(&self) -> &Identity {
        &self.record.identity
    }

    pub(super) fn led_groups(&self) -> impl Iterator<Item = &GroupStatus> {
        self.groups.iter().filter(|group| group.leader == Some(self.id()))
    }

    /// Returns true if this node takes part in all groups, and has a recent state of each.
    fn keeps_up(&mut self) -> bool {
        self.freshness.update(self.now, &self.groups)
            && self.condition.is_ready
            && self.condition.standing != Standing::Suspended
            && self.groups.iter().all(|group| !group.lacks_state)
            // Rule cluster.serve.differs: A node whose state is not trusted cannot serve.
            && !self.condition.differs
    }

    /// Stores a later version from the table in the identity, or stops the node if it cannot run that
    /// version.
    pub(super) fn follow_version(&mut self, version: u8) {
        if version <= self.record.identity.version {
            return;
        }
        // Rule cluster.version.stop: A node that cannot run the version of its cluster stops.
        if version > self.peers.own.version {
            return self.stop(Stop::Rejected(Rejection::TooOld(version)));
        }
        self.record.identity.version = version;
        self.save_identity();
    }

    /// Begins a new incarnation without a restart. Earlier copies of this directory do not list it, so the
    /// peers recognise them as old.
    pub(super) fn begin_incarnation(&mut self) {
        self.record.lineage.begin((mix(self.record.lineage.incarnation().get()) >> 32) as u32);
        self.save();
        (self.begun, self.sessions) = (self.ledger.gate(()), Vec::new());
    }

    /// Gives up the data of this node.
    pub(super) fn lose(&mut self, loss: Loss) {
        // Rule cluster.lost.durable: A node that knows of its loss does not take part again after a restart.
        self.record.loss.get_or_insert(loss);
        self.save();
        self.stop(Stop::Lost(loss));
    }

    /// The sender of a message that has arrived over an address ID with the number of a session.
    pub(super) fn sender(&self, address_id: NodeId, number: u64) -> Option<NodeId> {
        let mut sessions = self.sessions.iter();
        // Rule cluster.session: A message counts only if it comes from the admitted incarnation, and is
        // meant for this one.
        sessions
            .find(|session| session.address_id == address_id && session.incoming == number)
            .map(|session| session.id)
    }

    pub(super) fn stop(&mut self, stop: Stop) {
        self.stop.get_or_insert(self.ledger.gate(stop));
    }

    pub(super) const fn save(&mut self) {
        self.ledger.stage();
    }

    pub(super) const fn save_identity(&mut self) {
        self.save();
        self.is_file_due = true;
    }

    pub(super) fn is_durable(&self) -> bool {
        self.ledger.is_durable(self.ledger.epoch())
    }

    pub(super) const fn plan_save(&mut self) -> Option<Write<()>> {
        if self.ledger.has_unsaved() { Some(self.ledger.write((), true)) } else { None }
    }

    /// The reason to stop, once it is durable.
    pub(super) fn stopped(&self) -> Option<&Stop> {
        self.ledger.open(self.stop.as_ref()?)
    }

    pub(super) const fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    pub(super) fn may_greet(&self) -> bool {
        // Rule cluster.lineage.begun: A node names its incarnation only after it is durable.
        self.ledger.open(&self.begun).is_some() && self.stop.is_none()
    }

    /// The condition of a member that runs.
    pub(super) fn condition_of(&self, id: NodeId) -> Option<Condition> {
        let theirs = || self.live_members().find(|(_, theirs)| theirs.id == id);
        if id == self.id() { Some(self.condition) } else { theirs().map(|(_, theirs)| theirs.condition) }
    }

    /// What a member that runs says about itself.
    pub(super) fn info_of(&self, id: NodeId) -> Option<&NodeInfo> {
        let theirs = || self.live_members().find(|(_, theirs)| theirs.id == id);
        if id == self.id() { Some(&self.peers.own) } else { theirs().map(|(peer, _)| peer.info()) }
    }

    /// The addresses at which this node or one of its peers hears a member.
    pub(super) fn heard_at(&self, id: NodeId) -> impl Iterator<Item = &str> {
        let peers = self.related(Relation::Accepted).chain(self.related(Relation::Moved));
        self.addresses_of(id, peers.filter(|(peer, _)| peer.is_live(self.now) && self.agrees_with(peer)))
    }

    /// Returns true if some disk is almost full, and the voters with space are no majority. A voter that is
    /// down stores nothing, so it counts as one without space.
    fn refuses_data(&self) -> bool {
        let members = self.groups.first().into_iter().flat_map(|group| &group.members);
        let voters = members.filter(|member| member.role == MemberRole::Voter);
        let disks: Vec<_> =
            voters.map(|voter| Some(self.condition_of(voter.id)?.is_disk_almost_full)).collect();
        let with_space = disks.iter().filter(|is_almost_full| **is_almost_full == Some(false)).count();
        disks.contains(&Some(true)) && with_space <= disks.len() / 2
    }
}
