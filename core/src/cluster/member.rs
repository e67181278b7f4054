//! A node with an ID: what it stores about itself, what it tells its peers, and what it reports.

use super::admin::{Admin, AdminMessage, HostProblems};
use super::comparison::{Comparisons, Diagnosis};
use super::controller::Controller;
use super::health::{DiskState, Freshness};
use super::joiner::REPORT_WAIT_AFTER;
use super::level::Level;
use super::lineage::Lineage;
use super::message::{Condition, MemberGreeting};
use super::peers::{INTERVAL, LIVE_TIME, MAX_PEERS, Peer, Peers, Round};
use super::relations::{AddressHistory, PeerSession, Relation, Standing, is_quorum};
use super::settings::{Identity, Stage};
use super::status::{Loss, Problem, Status, Stop};
use super::table::{NodeInfo, Rejection};
use crate::machine::durable::{Gated, Ledger};
use crate::machine::group::{Group, GroupStatus, MemberRole, Stall};
use crate::rng::mix;
use crate::{Instant, NodeId, Receipt, Write};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The number of a node's most recent incarnations that its record stores.
const LISTED_INCARNATIONS: usize = 256;
/// A stall is reported after this long. An ordinary election is over sooner.
const STALL_TIME: Duration = Duration::from_secs(2);

/// What a node stores about itself in its log. Each record replaces the previous record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// A copy of the identity file.
    pub identity: Identity,
    /// The incarnations of this node and of its peers.
    pub lineage: Lineage<MAX_PEERS, LISTED_INCARNATIONS>,
    pub(super) addresses: AddressHistory,
    /// A peer that remembers an incarnation which this directory lacks.
    pub(super) accuser: Option<NodeId>,
    /// Set once the data are known to be unusable.
    pub(super) loss: Option<Loss>,
    /// Set if the replica of this node has differed from others.
    pub(super) diagnosis: Option<Diagnosis>,
    /// The level of the cluster, as far as this node knows. It is stored in the record's format version.
    #[serde(skip)]
    pub level: Level,
}

impl NodeRecord {
    /// Returns true if this node's replica has differed, and has not been confirmed by a quorum since.
    pub const fn is_doubted(&self) -> bool {
        self.diagnosis.is_some()
    }

    /// The record of a directory that has never run, and whose data need this level.
    pub fn new(identity: Identity, level: Level) -> Self {
        Self {
            level,
            identity,
            lineage: Lineage::default(),
            addresses: AddressHistory::default(),
            accuser: None,
            loss: None,
            diagnosis: None,
        }
    }
}

/// This node's own record, peers and sessions. Fixed and managed members both have them.
#[derive(Debug)]
pub(super) struct LocalNode {
    pub(super) now: Instant,
    /// For how long this node has listened to its peers since the previous tick. A long pause of the process
    /// does not count in full.
    pub(super) elapsed: Duration,
    ticked_at: Instant,
    /// For how long this node has been unable to commit.
    stalled: Duration,
    /// For how long this node has waited for a silent accuser, while it had a supporter.
    pub(super) accused_for: Duration,
    pub(super) record: NodeRecord,
    pub(super) peers: Peers,
    pub(super) sessions: Vec<PeerSession>,
    /// The address IDs of the accepted peers that have not recorded the level of this node yet.
    pub(super) behind_in_level: Vec<NodeId>,
    /// The group of the machine at the last tick or digest.
    pub(super) group: Option<GroupStatus>,
    pub(super) condition: Condition,
    pub(super) disk: DiskState,
    pub(super) is_certificate_expired: bool,
    pub(super) host: HostProblems,
    /// The identity file differs from the record, and has to be rewritten.
    pub(super) is_file_due: bool,
    pub(super) started_at: Instant,
    ledger: Ledger,
    /// A gate that opens once the record of the current incarnation is durable.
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
    pub(super) admin: Admin,
}

impl Member {
    /// Creates a member from its stored record, begins a new incarnation, and schedules the write of that
    /// incarnation. A member whose record names an accuser starts suspended.
    pub(super) fn new(
        mut record: NodeRecord,
        mut peers: Peers,
        controller: Option<Controller>,
        now: Instant,
    ) -> Self {
        let mut ledger = Ledger::new(mix(peers.process));
        let random_bits = (mix(!peers.process) >> 32) as u32;
        record.lineage.begin(random_bits);
        record.addresses.add_own(&peers.own.address);
        if controller.is_some() {
            // A managed cluster gives each ID to one data directory only. No peer can have recorded an
            // earlier directory with this ID, so the storage is confirmed without asking the peers.
            record.lineage.confirm([]);
        }
        ledger.stage();
        // This record precedes all that the machine writes, and the first greeting.
        peers.levels.active = record.level;

        let standing = record.accuser.map_or(Standing::Undisputed, |_| Standing::Suspended);
        let comparisons = Comparisons::restore(&mut record.diagnosis);
        let node = LocalNode {
            now,
            elapsed: Duration::ZERO,
            ticked_at: now,
            stalled: Duration::ZERO,
            accused_for: Duration::ZERO,
            record,
            peers,
            sessions: Vec::new(),
            behind_in_level: Vec::new(),
            group: None,
            condition: Condition { standing, ..Condition::default() },
            disk: DiskState::default(),
            is_certificate_expired: false,
            host: HostProblems::default(),
            is_file_due: false,
            started_at: now,
            begun: ledger.gate(()),
            ledger,
            stop: None,
            freshness: Freshness::default(),
            comparisons,
        };
        Self { node, controller, admin: Admin::default() }
    }

    /// Returns true if the receipt is for the node's own record, and not for the table or the wrapped
    /// machine.
    pub(super) fn owns(&self, receipt: &Receipt) -> bool {
        receipt.incarnation() == self.node.ledger.incarnation()
    }

    /// Handles the receipt for the node's own record. Greets the peers at once, because greetings may have
    /// waited for that record.
    pub(super) fn on_saved(&mut self, receipt: Receipt) {
        if self.node.ledger.accept(receipt) {
            self.node.peers.greet(|_| true);
        }
    }

    /// Updates the condition of this node from its groups, and its relations and sessions from the latest
    /// greetings. Then runs the controller.
    pub(super) fn tick(&mut self, mut machine: Option<&mut (dyn Group + '_)>) {
        let Self { node, controller, .. } = self;
        // Rule cluster.silence.frozen: The time in which this node was frozen does not count against its
        // peers.
        // Without the limit, the node would find all peers silent after a long pause, and start to replace
        // them.
        node.elapsed = node.now.since(node.ticked_at).min(2 * INTERVAL);
        node.ticked_at = node.now;
        self.admin.expire_reports(node.now);

        // Observe the groups.
        if let Some(machine) = machine.as_deref_mut() {
            node.update_trust(machine);
        }
        node.group = machine.as_ref().map(|machine| machine.group_status());
        let table_status = controller.as_mut().map(Controller::refresh_status);
        node.update_condition(table_status.as_ref());
        node.reject_outdated_followers(table_status.as_ref());

        // Decide which peers get a session.
        let leader = table_status.as_ref().or(node.group.as_ref()).and_then(|group| group.leader);
        let is_departed =
            |id: &NodeId| controller.as_ref().is_some_and(|controller| controller.has_left(node, *id));
        let departed: Vec<_> =
            node.peers.members().map(|(_, greeting)| greeting.id).filter(is_departed).collect();
        node.classify(&departed, leader.is_some());
        let members = match controller {
            Some(controller) => controller.table_group().members().to_vec(),
            None => node.group.as_ref().map(|group| group.members.clone()).unwrap_or_default(),
        };
        node.update_standing(&members, leader);
        node.follow_level();
        node.update_sessions();

        // Decide whether this node can serve.
        node.review_diagnosis();
        if let Some(machine) = machine.as_deref_mut() {
            node.update_trust(machine);
        }
        if controller.is_some() {
            node.update_can_serve();
        }

        if let Some(controller) = controller.as_mut()
            && let Some(machine) = machine.as_deref_mut()
        {
            controller.tick(node, machine);
        }

        // A leader that cannot write commits nothing, and a quarantined leader sends no snapshots.
        if node.disk == DiskState::Full || node.host.lost_directory.is_some() || node.is_quarantined() {
            self.resign(machine);
        }
    }

    /// Schedules the periodic greetings. Fixed members stop greeting each other once they have admitted each
    /// other, unless some node reports a problem.
    pub(super) fn greet(&mut self) {
        let is_alarming = self.node.condition.is_alarming()
            || self.node.peers.members().any(|(_, greeting)| greeting.condition.is_alarming());
        let is_quiet = self.controller.is_none() && !is_alarming;
        let skipped_peers = if is_quiet { self.node.settled_peers() } else { Vec::new() };

        self.node
            .peers
            .greet(|peer| peer.as_member().is_none_or(|greeting| !skipped_peers.contains(&greeting.id)));
        self.node.repeat_digests();
    }

    /// Hands all leaderships of this node to other voters.
    pub(super) fn resign(&mut self, machine: Option<&mut (dyn Group + '_)>) {
        if let Some(machine) = machine {
            machine.hand_over(self.node.now, None);
        }
        if let Some(controller) = &mut self.controller {
            controller.table_mut().hand_over(self.node.now, None);
        }
    }

    /// The group of the machine and that of the table, at the last tick.
    pub(super) fn all_groups(&self) -> impl Iterator<Item = &GroupStatus> {
        let table = self.controller.as_ref().and_then(|controller| controller.group.as_ref());
        self.node.group.iter().chain(table)
    }

    pub(super) fn greeting(&self, to: NodeId) -> Option<MemberGreeting> {
        let Self { node, controller, .. } = self;
        let peer = node.peers.get(to)?;
        let &Identity { cluster, id, version, stage, .. } = node.identity();

        // The contacts list only the peers that have greeted within half of `LIVE_TIME`, because the receiver
        // relies on the list for some time after it arrives. An outdated entry does harm: a node that has
        // moved is refused as a duplicate while any peer reports it at its former address.
        let contacts = node.live_members().filter(|(peer, _)| peer.is_live(node.now.after(LIVE_TIME / 2)));
        Some(MemberGreeting {
            cluster,
            id,
            version,
            stage: controller.as_ref().map_or(stage, |controller| controller.apparent_stage(node)),
            claim: node.claim_for(peer),
            condition: node.condition,
            diagnosis: node.record.diagnosis,
            contacts: contacts.map(|(peer, greeting)| (greeting.id, peer.info().address.clone())).collect(),
            addresses: self.addresses_for(peer),
            request: controller.as_ref().and_then(|controller| controller.own_request(node, peer)),
            answer: controller.as_ref().and_then(|controller| controller.answer(node, peer)),
        })
    }

    /// Another cluster gets only the addresses of the present members, so it sees whether one of them is its
    /// own.
    fn addresses_for(&self, peer: &Peer) -> AddressHistory {
        let mut addresses = self.node.record.addresses.clone();
        if let Some(controller) = &self.controller
            && peer.as_member().is_some_and(|greeting| greeting.cluster != self.node.identity().cluster)
        {
            addresses.peers.retain(|id, _| !controller.has_left(&self.node, *id));
        }
        addresses
    }

    pub(super) fn status(&self) -> Status {
        let Self { node, controller, .. } = self;
        let identity = node.identity();

        let mut problems = Vec::new();
        self.report_own_loss(&mut problems);
        problems.extend(self.peer_problems());
        problems.extend(node.differences());
        self.report_lost_members(&mut problems);
        self.report_waits(&mut problems);
        problems.extend(node.is_certificate_expired.then_some(Problem::CertificateExpired));

        Status {
            member: Some((identity.cluster, identity.id)),
            version: identity.version,
            level: node.level(),
            awaits_list: node.awaits_list(),
            nodes: controller.as_ref().map(|controller| controller.nodes(node)).unwrap_or_default(),
            unjoined: controller.as_ref().map(Controller::unjoined_addresses).unwrap_or_default(),
            admitted: node.settled_peers(),
            disk: node.disk,
            refuses_data: node.refuses_data(),
            problems,
            refused_certificate: None,
            reports: self.admin.reports.clone(),
        }
    }

    /// Makes the report of this node, and asks the peers for theirs.
    pub(super) fn collect_reports(&mut self) {
        let report = self.admin.own_report(&self.node, self.status());
        self.admin.on_report(self.node.id(), self.node.now, report);
        self.admin.broadcast(&self.node, &AdminMessage::RequestReport(self.node.now.as_micros()));
    }

    /// Adds the problems with this node's own data: a diverged log, a lost state, or a peer's accusation that
    /// the data are outdated.
    fn report_own_loss(&self, problems: &mut Vec<Problem>) {
        let Self { node, controller, .. } = self;
        if node.condition.has_diverged {
            problems.push(Problem::Diverged(node.id()));
        }
        if node.condition.has_lost_state {
            problems.push(Problem::LostState);
        }
        if node.condition.standing == Standing::Suspended
            && let Some(known_to) = node.record.accuser
        {
            problems.push(match controller {
                Some(_) => Problem::AwaitsId(Loss::Outdated { known_to }),
                None => Problem::LostData(node.id()),
            });
        }
    }

    /// The problems that the greetings of running peers reveal.
    fn peer_problems(&self) -> impl Iterator<Item = Problem> {
        let node = &self.node;
        node.peers.members().filter(|(peer, _)| peer.is_live(node.now)).filter_map(|(peer, greeting)| {
            let address = peer.address.clone();
            match peer.relation {
                Relation::Outsider if self.is_bystander(peer, greeting) => None,
                Relation::Outsider => Some(Problem::OtherCluster { address, cluster: greeting.cluster }),
                Relation::Accuser if node.condition.standing == Standing::Suspended => None,
                Relation::Forked | Relation::Accuser => Some(Problem::OtherHistory { address }),
                Relation::TooNew => Some(Problem::TooOld { address, version: greeting.version }),
                Relation::Accepted if greeting.condition.has_diverged => Some(Problem::Diverged(greeting.id)),
                Relation::Accepted if greeting.condition.is_disk_hung => Some(Problem::HungDisk(greeting.id)),
                Relation::Accepted | Relation::Suspended | Relation::Departed => None,
                Relation::Duplicate | Relation::Moved | Relation::TooOld => None,
            }
        })
    }

    /// Returns true if a node of another cluster is of no concern: both clusters run, and neither has a
    /// member at the other's address. They meet because a cluster looks for a silent member at all its seed
    /// nodes, whose addresses may have been reused.
    fn is_bystander(&self, peer: &Peer, greeting: &MemberGreeting) -> bool {
        let Self { node, controller: Some(controller), .. } = self else { return false };
        let both_run =
            !node.awaits_list() && !controller.is_isolated() && greeting.stage == Stage::Established;
        let shares_an_address = controller.table().members().any(|row| peer.answers_at(&row.node.address))
            || greeting.addresses.has_peer_at(&node.peers.own.address);
        // A cluster and its restored copy must not both serve.
        let is_copy = greeting.cluster.family() == node.identity().cluster.family();
        both_run && !shares_an_address && !is_copy
    }

    /// Adds the members that have lost data, and whether the others are too few to replace them.
    fn report_lost_members(&self, problems: &mut Vec<Problem>) {
        let lost = Vec::from_iter(self.lost_members());
        problems.extend(lost.iter().copied().map(Problem::LostData));

        let Some(controller) = &self.controller else { return };
        let voters = controller.table_group().members();
        let can_heal = is_quorum(voters, &BTreeSet::new(), |id| !lost.contains(&id));
        if !lost.is_empty() && !can_heal && controller.is_isolated() && !controller.misses_founder(&self.node)
        {
            problems.push(Problem::LostMajority);
        }
    }

    /// The members of any group that are known to have lost data.
    fn lost_members(&self) -> impl Iterator<Item = NodeId> {
        let Self { node, controller, .. } = self;
        // A restarted node applies old membership changes again, so a group may list members that left long
        // ago. `keeps` excludes those former members.
        let members: BTreeSet<_> = self
            .all_groups()
            .flat_map(|group| group.members.iter().map(|member| member.id).filter(|id| group.keeps(*id)))
            .collect();

        members.into_iter().filter(move |id| {
            node.record.lineage.has_rejected(*id)
                || node.related(Relation::Suspended).any(|(_, greeting)| greeting.id == *id)
                || controller.as_ref().is_some_and(|controller| controller.is_lost(node, *id))
        })
    }

    /// Adds what this node is waiting for: an answer from its peers, its seed nodes, or a commit.
    fn report_waits(&self, problems: &mut Vec<Problem>) {
        let Self { node, controller, .. } = self;
        let is_joining = controller.is_some() && !node.condition.is_ready;
        let has_waited = node.now >= node.started_at.after(REPORT_WAIT_AFTER);
        if is_joining && has_waited && node.live_members().next().is_none() {
            problems.push(Problem::Unanswered);
        }

        if node.awaits_list()
            && let Some(controller) = controller
        {
            problems.extend(controller.bootstrap_problem(node));
        }
        if node.record.lineage.is_new() {
            let silent = node.peers.iter().filter(|peer| node.claim_of(peer).is_none());
            problems.push(Problem::AwaitsNodes(silent.map(|peer| peer.address_id).collect()));
        }

        if node.stalled >= STALL_TIME {
            let stall = node.group.as_ref().and_then(|group| group.stall);
            problems.extend(stall.map(|stall| Problem::Stalled { stall }));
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

    pub(super) fn awaits_list(&self) -> bool {
        self.identity().stage != Stage::Established
    }

    /// The machine's group, if this node leads it.
    pub(super) fn led_group(&self) -> Option<&GroupStatus> {
        self.group.as_ref().filter(|group| group.leader == Some(self.id()))
    }

    /// Derives the condition of this node from the machine's group, and from the `table`'s group.
    fn update_condition(&mut self, table: Option<&GroupStatus>) {
        let is_stalled = self.group.as_ref().is_some_and(|group| group.stall.is_some());
        self.stalled = if is_stalled { self.stalled + self.elapsed } else { Duration::ZERO };

        let all_groups = || self.group.iter().chain(table);
        let waits_for_disk = self.group.as_ref().is_some_and(|group| group.stall == Some(Stall::Disk));
        self.condition = Condition {
            is_ready: all_groups().all(|group| group.role_of(self.id()).is_member()),
            has_diverged: all_groups().any(|group| group.has_diverged),
            is_disk_hung: (waits_for_disk && self.stalled >= STALL_TIME)
                || self.host.lost_directory.is_some(),
            is_disk_almost_full: self.disk != DiskState::Ample,
            has_lost_state: self.condition.has_lost_state && all_groups().any(|group| group.lacks_state),
            ..self.condition
        };
    }

    /// Stops admitting the followers that have lost entries which they had acknowledged to this node.
    fn reject_outdated_followers(&mut self, table: Option<&GroupStatus>) {
        let all_groups = self.group.iter().chain(table);
        let outdated: Vec<_> =
            all_groups.flat_map(|group| group.outdated_followers.iter().copied()).collect();

        // A follower may have restarted from a copy that was taken during its last run. That copy lists the
        // right incarnation, so only the missing entries reveal it.
        // Rule cluster.lineage.outdated: A follower that has lost acknowledged entries is shut out.
        for follower in outdated {
            let has_changed = self.record.lineage.reject(follower);
            if has_changed {
                self.save();
            }
        }
    }

    /// Decides whether this node can serve clients. The node has to participate in both groups, and have a
    /// recent, trusted state.
    fn update_can_serve(&mut self) {
        let is_fresh = self.group.as_ref().is_none_or(|group| self.freshness.update(self.now, group));
        self.condition.can_serve = is_fresh
            && !self.awaits_list()
            && self.condition.is_ready
            && self.host.lost_directory.is_none()
            && self.condition.standing != Standing::Suspended
            && self.group.as_ref().is_none_or(|group| !group.lacks_state)
            && !self.condition.differs;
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

    /// Records that the data of this node are unusable, and stops the node.
    pub(super) fn lose(&mut self, loss: Loss) {
        // Rule cluster.lost.durable: A node that knows of its loss does not participate again after a
        // restart.
        self.record.loss.get_or_insert(loss);
        self.save();
        self.stop(Stop::Lost(loss));
    }

    /// The ID of the peer that sent a message from `address_id` with the session `number`. `None` if that
    /// session is not open.
    pub(super) fn sender(&self, address_id: NodeId, number: u64) -> Option<NodeId> {
        let is_matching_session = |session: &&PeerSession| {
            session.address_id == address_id
                // Rule cluster.session: A message counts only if it comes from the admitted incarnation, and
                // is meant for the current one.
                && session.incoming == number
        };
        self.sessions.iter().find(is_matching_session).map(|session| session.id)
    }

    /// Stops the node once its record is durable. If this is called several times, the first reason is
    /// reported.
    pub(super) fn stop(&mut self, stop: Stop) {
        self.stop.get_or_insert(self.ledger.gate(stop));
    }

    /// Schedules a write of the node's record.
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
        // Greetings name this node's incarnation, and peers record it. If a crash then erased the
        // incarnation, those peers would accuse a healthy node of having lost data.
        // Rule cluster.lineage.begun: A node names its incarnation only after it is durable.
        self.ledger.open(&self.begun).is_some() && self.stop.is_none()
    }

    /// The condition of a member, if it is this node or a running peer.
    pub(super) fn condition_of(&self, id: NodeId) -> Option<Condition> {
        if id == self.id() {
            return Some(self.condition);
        }
        let (_, greeting) = self.live_members().find(|(_, greeting)| greeting.id == id)?;
        Some(greeting.condition)
    }

    /// What a member reports about itself, if it is this node or a running peer.
    pub(super) fn info_of(&self, id: NodeId) -> Option<&NodeInfo> {
        if id == self.id() {
            return Some(&self.peers.own);
        }
        let (peer, _) = self.live_members().find(|(_, greeting)| greeting.id == id)?;
        Some(peer.info())
    }

    /// The latest level that a member supports, if it is this node or a running peer.
    pub(super) fn supported_level_of(&self, id: NodeId) -> Option<Level> {
        if id == self.id() {
            return Some(self.peers.levels.supported);
        }
        let (peer, _) = self.live_members().find(|(_, greeting)| greeting.id == id)?;
        Some(peer.levels().supported)
    }

    /// This node, and the members that have run since a round began.
    pub(super) fn answers_to(&self, round: Round) -> BTreeSet<NodeId> {
        // A member that has just been switched off still counts as live.
        // Rule cluster.operation.fresh: Only an answer after the request shows that a member runs.
        let answers = self.live_members().filter(|(peer, _)| round.is_answered_by(peer));
        answers.map(|(_, member)| member.id).chain([self.id()]).collect()
    }

    /// The addresses at which the member `id` currently runs, according to the greetings that this node and
    /// its running peers receive. Empty if nobody hears the member.
    pub(super) fn heard_addresses(&self, id: NodeId) -> impl Iterator<Item = &str> {
        let peers = self.related(Relation::Accepted).chain(self.related(Relation::Moved));
        self.addresses_of(id, peers.filter(|(peer, _)| peer.is_live(self.now) && self.agrees_with(peer)))
    }

    /// Returns true if some disk is almost full, and the voters with space are not a majority. A voter that
    /// is down stores nothing, so it does not count as having space.
    fn refuses_data(&self) -> bool {
        let Some(group) = self.group.as_ref() else { return false };
        let voters = group.members.iter().filter(|member| member.role == MemberRole::Voter);
        let running = voters.clone().filter_map(|voter| self.condition_of(voter.id));

        let is_any_almost_full = running.clone().any(|condition| condition.is_disk_almost_full);
        let with_space = running.filter(|condition| !condition.is_disk_almost_full);
        is_any_almost_full && with_space.count() <= voters.count() / 2
    }
}
