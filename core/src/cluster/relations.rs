//! Decides which members a node talks to, and what the node does if a peer claims that its data are outdated.
//!
//! An *incarnation* is one run of a node. Suppose that node 3 has recorded an incarnation of node 1 which the
//! data directory of node 1 does not list. If that incarnation ran at an address where the directory has
//! never run, node 3 has talked to a copy of node 1. Node 1 then classifies node 3 as *forked*, and ignores
//! its messages. If the directory has run at that address, node 1 probably runs on an old copy of its
//! directory. Node 3 is then an *accuser* of node 1, and node 1 suspends itself. The running peers that do
//! not accuse node 1 are its *supporters*.
//!
//! The peer's own data may be the wrong ones, so both a refusal and a suspension can be reversed. A node
//! discards its data only for a new ID that a majority has committed.

use super::lineage::{Claim, Finding};
use super::member::LocalNode;
use super::message::MemberGreeting;
use super::peers::{LIVE_TIME, Peer, address_id};
use super::status::Loss;
use crate::NodeId;
use crate::machine::group::{Member, MemberRole};
use crate::rng::mix;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The maximum number of former and current addresses of this node that its data directory records.
const MAX_OWN_ADDRESSES: usize = 32;
/// How long a node stays suspended after the peer that accused it of having outdated data has gone silent.
/// The accuser may have newer data, so the node waits for it to return. After this time, the node resumes if
/// at least one running peer agrees with it.
const MAX_SUSPENSION: Duration = Duration::from_secs(30);

/// How a member treats the process at an address. If several variants apply, the first one is chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Relation {
    /// The peer has not greeted, has no ID, or belongs to another cluster.
    #[default]
    Outsider,
    /// The peer belongs to another history: it has talked to a copy of this node or of an accepted peer, or
    /// it runs on a copy of a data directory itself.
    Forked,
    /// The peer's ID runs at another address too.
    Duplicate,
    /// The peer's ID last ran at another address. This node has just started, so it cannot tell yet whether
    /// the peer has moved or is a copy of a node that still runs.
    Moved,
    /// The peer was removed, and has left both groups.
    Departed,
    /// The peer cannot run the version or the level of the cluster.
    TooOld,
    /// The peer uses a version or a level that this node cannot run.
    TooNew,
    /// The peer remembers an incarnation of this node that this directory lacks.
    Accuser,
    /// The peer does not participate, because some node accuses the peer of having outdated data.
    Suspended,
    /// This node opens a session with the peer once the two nodes have recorded each other's incarnation.
    Accepted,
}

/// Whether the data of a member are in doubt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Standing {
    #[default]
    Undisputed,
    /// A peer accuses the member of having outdated data, but the member keeps participating.
    /// `update_standing` lists the cases in which it may.
    Disputed,
    /// A peer accuses the member of having outdated data. The member closes its sessions and refuses
    /// requests.
    Suspended,
}

/// Hashes of the addresses at which directories have run.
///
/// A peer may remember an incarnation that a directory does not list. The address of that incarnation shows
/// whether a copy ran elsewhere, or whether the directory itself is an old copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddressHistory {
    /// The addresses at which this directory has run.
    own: Vec<u32>,
    /// For each peer, the address of its recorded incarnation.
    pub(super) peers: BTreeMap<NodeId, u32>,
}

impl AddressHistory {
    /// Records an address at which this node runs, unless the address is already listed or the list is full.
    pub(super) fn add_own(&mut self, address: &str) {
        let hash = address_hash(address);
        if !self.own.contains(&hash) && self.own.len() < MAX_OWN_ADDRESSES {
            self.own.push(hash);
        }
    }

    pub(super) fn has_peer_at(&self, address: &str) -> bool {
        self.peers.values().any(|hash| *hash == address_hash(address))
    }

    /// Returns true if this history has recorded the node `id` at an address where that node, according to
    /// its `node_history`, has never run. The process at that address must have been a copy of the node.
    fn has_met_copy(&self, id: NodeId, node_history: &Self) -> bool {
        // A full list records no further addresses, so an address that is missing from it does not prove a
        // copy.
        let is_complete = node_history.own.len() < MAX_OWN_ADDRESSES;
        is_complete && self.peers.get(&id).is_some_and(|hash| !node_history.own.contains(hash))
    }
}

fn address_hash(address: &str) -> u32 {
    address_id(address).get() as u32
}

/// An incarnation of a peer whose messages this node handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PeerSession {
    pub(super) id: NodeId,
    pub(super) address_id: NodeId,
    /// The number that messages from the peer must carry. It changes when either node restarts.
    pub(super) incoming: u64,
    /// The number that messages to the peer carry.
    pub(super) outgoing: u64,
}

impl LocalNode {
    /// Derives the relation to each peer from the latest greetings.
    ///
    /// Two peers may descend from different copies of the cluster's data directories. Accepting both peers
    /// would mix their histories, so this node has to choose. A node with a leader prefers the peers with
    /// which it already has sessions. A node without a leader prefers the peer that has run at fewer
    /// addresses, because starting a copy elsewhere adds an address.
    pub(super) fn classify(&mut self, departed: &[NodeId], has_leader: bool) {
        // Rule cluster.greeting.cluster: The members of other clusters are ignored.
        let members =
            self.peers.members().filter(|(_, greeting)| greeting.cluster == self.identity().cluster);
        let mut members: Vec<_> = members.collect();
        members.sort_by_key(|(_, greeting)| greeting.addresses.own.len());

        let mut accepted: Vec<_> = if has_leader { self.live_members().collect() } else { Vec::new() };
        let mut relations = BTreeMap::new();
        for (peer, greeting) in members {
            let relation = self.relation_to(peer, greeting, &accepted, departed);
            if relation == Relation::Accepted && peer.is_live(self.now) && self.agrees_with(peer) {
                accepted.push((peer, greeting));
            }
            relations.insert(peer.address_id, relation);
        }

        self.peers.set_relations(relations);
    }

    /// Classifies one peer by its latest `greeting`. `accepted` holds the peers that this node has accepted
    /// so far, and `departed` the removed nodes that have left both groups.
    fn relation_to(
        &self,
        peer: &Peer,
        greeting: &MemberGreeting,
        accepted: &[(&Peer, &MemberGreeting)],
        departed: &[NodeId],
    ) -> Relation {
        let has_moved = self.is_at_recorded_address(greeting.id, peer) == Some(false);
        // Rule cluster.duplicate.start: A process listens for the original before it accepts another address.
        let has_just_started = self.now < self.started_at.after(LIVE_TIME);

        if self.is_forked(peer, greeting, accepted) {
            Relation::Forked
        } else if self.is_duplicate(peer, greeting, accepted, has_moved) {
            Relation::Duplicate
        } else if has_moved && has_just_started {
            Relation::Moved
        } else if departed.contains(&greeting.id) {
            Relation::Departed
        } else if peer.info().version < self.identity().version || peer.levels().supported < self.record.level
        {
            Relation::TooOld
        } else if greeting.version > self.peers.own.version
            || peer.levels().active > self.peers.levels.supported
        {
            Relation::TooNew
        } else if self.claim_of(peer).is_some_and(|claim| self.record.lineage.is_disputed_by(&claim)) {
            Relation::Accuser
        } else if greeting.condition.standing == Standing::Suspended {
            Relation::Suspended
        } else {
            Relation::Accepted
        }
    }

    /// Returns true if a peer belongs to another history than this node or an accepted peer.
    fn is_forked(
        &self,
        peer: &Peer,
        greeting: &MemberGreeting,
        accepted: &[(&Peer, &MemberGreeting)],
    ) -> bool {
        let own_history = &self.record.addresses;
        let is_not_accepted_yet = accepted.iter().all(|(other, _)| other.address_id != peer.address_id);
        let mut other_accepted = accepted.iter().filter(|(other, _)| other.address_id != peer.address_id);
        let conflicts_with = |other: &MemberGreeting| {
            greeting.addresses.has_met_copy(other.id, &other.addresses)
                || (is_not_accepted_yet && other.addresses.has_met_copy(greeting.id, &greeting.addresses))
        };

        // Rule cluster.fork.own: A peer that has talked to a copy of this node, or is a copy of a peer, is
        // ignored. Without this check, the peer would be classified as an accuser, and copies that were
        // started for a test could suspend a healthy node.
        let conflicts_with_this_node = greeting.addresses.has_met_copy(self.id(), own_history)
            || own_history.has_met_copy(greeting.id, &greeting.addresses);

        conflicts_with_this_node
            // Rule cluster.fork.peers: A peer whose address history conflicts with that of an accepted peer
            // is ignored.
            || other_accepted.any(|(_, other)| conflicts_with(other))
    }

    /// Returns true if the ID of a peer also runs at another address.
    fn is_duplicate(
        &self,
        peer: &Peer,
        greeting: &MemberGreeting,
        accepted: &[(&Peer, &MemberGreeting)],
        has_moved: bool,
    ) -> bool {
        let id = greeting.id;
        let other_accepted =
            accepted.iter().copied().filter(|(other, _)| other.address_id != peer.address_id);
        let is_heard_elsewhere =
            self.addresses_of(id, other_accepted).any(|address| address != peer.info().address);

        // If the ID has appeared at a new address, either the node has moved, or this peer is a copy and the
        // original still runs. Both processes may have stopped since, so `is_original` checks liveness near
        // the time of the peer's last greeting instead of the current time.
        let is_original = |(other, other_greeting): (&Peer, &MemberGreeting)| {
            other_greeting.cluster == greeting.cluster
                && other_greeting.id == id
                && self.is_at_recorded_address(id, other) == Some(true)
                && other.is_live(peer.heard_at.after(LIVE_TIME / 4))
        };
        let hears_original = has_moved && self.peers.members().any(is_original);

        // Two processes with one ID could each cast a vote in the same term.
        // Rule cluster.duplicate: A copy of a node is not accepted while a member hears the original.
        !self.has_session(peer) && (is_heard_elsewhere || hears_original)
    }

    /// Whether a peer runs at the address of the recorded incarnation of `id`. `None` if there is no record.
    fn is_at_recorded_address(&self, id: NodeId, peer: &Peer) -> Option<bool> {
        let recorded = self.record.addresses.peers.get(&id)?;
        Some(*recorded == address_hash(&peer.info().address))
    }

    /// The addresses at which the node `id` runs, according to this node's own address and the greetings of
    /// `peers`. A greeting reports the address of its sender, and those of the sender's contacts.
    pub(super) fn addresses_of<'p>(
        &'p self,
        id: NodeId,
        peers: impl Iterator<Item = (&'p Peer, &'p MemberGreeting)>,
    ) -> impl Iterator<Item = &'p str> {
        let reported = peers
            .flat_map(|(peer, greeting)| greeting.contacts().chain([(greeting.id, &*peer.info().address)]));
        let nodes = reported.chain([(self.id(), &*self.peers.own.address)]);
        nodes.filter(move |(node, _)| *node == id).map(|(_, address)| address)
    }

    /// Records the new incarnations of the accepted peers, and opens or closes their sessions.
    pub(super) fn update_sessions(&mut self) {
        self.record_incarnations();

        // Rule cluster.lineage.durable: An incarnation is admitted only after its record is durable.
        // A crash could otherwise erase the only evidence that the peer has taken part in this incarnation.
        let is_durable = self.is_durable();
        // Rule cluster.suspended.sessions: A suspended node neither votes nor acknowledges.
        let participates = self.condition.standing != Standing::Suspended;
        if !participates {
            self.sessions = Vec::new();
            return;
        }

        self.sessions = self
            .related(Relation::Accepted)
            .filter_map(|(peer, _)| self.session_with(peer))
            .filter(|session| is_durable || self.sessions.contains(session))
            .collect();

        let behind = self.related(Relation::Accepted).filter(|(peer, _)| peer.levels().active < self.level());
        self.behind_in_level = behind.map(|(peer, _)| peer.address_id).collect();
    }

    /// Records the incarnation that each accepted peer claims in its latest greeting, with the peer's
    /// address. Also confirms this node's new storage once all peers have answered. Saves the node's record
    /// after each change.
    fn record_incarnations(&mut self) {
        let accepted: Vec<_> = self
            .related(Relation::Accepted)
            .filter_map(|(peer, greeting)| {
                Some((greeting.id, self.claim_of(peer)?, address_hash(&peer.info().address)))
            })
            .collect();
        for (id, claim, address) in accepted {
            let finding = self.record.lineage.on_claim(id, &claim);
            if finding == Finding::Recorded {
                self.record.addresses.peers.insert(id, address);
                self.save();
            }
        }

        let claims: Vec<_> = self.peers.iter().map(|peer| self.claim_of(peer)).collect();
        let is_newly_confirmed = self.record.lineage.confirm(claims.iter().map(Option::as_ref));
        if is_newly_confirmed {
            self.save();
        }
    }

    /// Decides whether this node suspends itself because of an *accuser*: a peer that has recorded an
    /// incarnation of this node which this node's data directory does not list. The accuser's ID is stored.
    ///
    /// An accuser may be wrong, and must not be able to stop a healthy cluster. So the node continues in
    /// three cases:
    ///
    /// - a majority is accused, and its nodes agree with each other;
    /// - the node has a leader in both groups, and there is no majority without the node;
    /// - the node has waited long enough for a silent accuser.
    ///
    /// `members` is empty if the machine has no group.
    pub(super) fn update_standing(&mut self, members: &[Member], leader: Option<NodeId>) {
        let live_accusers: BTreeSet<_> = self
            .related(Relation::Accuser)
            .filter(|(peer, _)| peer.is_live(self.now))
            .map(|(_, greeting)| greeting.id)
            .collect();
        let has_leader = leader.is_some_and(|leader| self.is_supported_by(leader));

        // A stored accusation is dropped if this node serves under a leader, or if the accuser now agrees
        // with this node.
        let is_serving = has_leader && self.condition.standing != Standing::Suspended;
        let has_lapsed = |id| is_serving || self.supporters().any(|(_, greeting)| greeting.id == id);
        // Rule cluster.suspended.durable: An accusation outlasts its accuser's process, and a restart.
        // If the accusation were forgotten, a node with outdated data could vote again as soon as its accuser
        // goes down.
        let recorded_accuser = self.record.accuser.filter(|id| !has_lapsed(*id));
        let accusers: BTreeSet<_> = live_accusers.iter().copied().chain(recorded_accuser).collect();

        let accuser = accusers.first().copied();
        if accuser != self.record.accuser {
            self.record.accuser = accuser;
            self.save();
        }
        let Some(accuser) = accuser else {
            self.condition.standing = Standing::Undisputed;
            self.accused_for = Duration::ZERO;
            return;
        };

        // Returns true if `included_node` and the supporters that `is_eligible` selects are a majority.
        let has_quorum = |included_node: NodeId, is_eligible: &dyn Fn(&MemberGreeting) -> bool| {
            let is_counted =
                |id| self.supporters().any(|(_, greeting)| greeting.id == id && is_eligible(greeting));
            is_quorum(members, &accusers, |id| id == included_node || is_counted(id))
        };
        // Rule cluster.disputed.majority: A majority that agrees with itself outvotes its accusers.
        let outvotes_accusers =
            has_quorum(self.id(), &|greeting| greeting.condition.standing != Standing::Undisputed);
        // The accuser and the supporters that hear it can serve without this node.
        let is_dispensable =
            has_quorum(accuser, &|greeting| greeting.contacts().any(|(id, _)| id == accuser));
        // A suspended node would never learn who has won.
        // Rule cluster.disputed.election: A node that continues takes part in the machine's elections.
        let may_elect = self.condition.standing == Standing::Disputed;
        // The table's leader may lack the same entries of the machine as this node.
        // Rule cluster.disputed.machine: A majority serves only if the machine has a leader too.
        let is_machine_led = self
            .group
            .as_ref()
            .is_none_or(|group| group.leader.map_or(may_elect, |leader| self.is_supported_by(leader)));
        // Rule cluster.disputed.needed: A node continues while its majority serves, and there is no majority
        // without the node.
        let is_needed = !is_dispensable && has_leader && is_machine_led && has_quorum(self.id(), &|_| true);

        // While all accusers are silent, this node waits for `MAX_SUSPENSION`. Counting its supporters is not
        // enough to resume, because outdated data may lack the latest voters.
        let awaits_silent_accuser =
            live_accusers.is_empty() && !is_dispensable && self.supporters().next().is_some();
        self.accused_for =
            if awaits_silent_accuser { self.accused_for + self.elapsed } else { Duration::ZERO };
        // Rule cluster.disputed.waited: A node does not wait forever for an accuser that is gone.
        let has_suspension_expired = self.accused_for >= MAX_SUSPENSION;

        self.condition.standing = if outvotes_accusers || is_needed || has_suspension_expired {
            Standing::Disputed
        } else {
            Standing::Suspended
        };

        // In a cluster with fixed members, an accused node cannot rejoin under a new ID. So the node stops
        // permanently if its storage is new, or if the nodes that do not accuse it are not a majority.
        let is_outvoted = !is_quorum(members, &accusers, |id| !accusers.contains(&id));
        if self.peers.is_fixed && (is_outvoted || self.record.lineage.is_new()) {
            self.lose(Loss::Outdated { known_to: accuser });
        }
    }

    /// Returns true if `leader` is this node or one of its supporters. Excluding the live accusers is not
    /// enough: a suspended node keeps its leader until its election timeout, by when that one may be silent.
    fn is_supported_by(&self, leader: NodeId) -> bool {
        // Rule cluster.disputed.leader: Only a leader that supports this node is a reason to continue.
        leader == self.id() || self.supporters().any(|(_, greeting)| greeting.id == leader)
    }

    /// Returns true if a majority of the machine's voters is running even without `excluded`. A voter counts
    /// as running if this node or one of its peers receives the voter's greetings.
    pub(super) fn hears_quorums_without(&self, excluded: NodeId) -> bool {
        let is_heard = |id| id != excluded && self.heard_addresses(id).next().is_some();
        self.group.as_ref().is_none_or(|group| is_quorum(&group.members, &BTreeSet::new(), is_heard))
    }

    /// The running peers that have confirmed this node's claim, and do not accuse it of having lost data.
    /// Fixed members stop sending greetings while there is no problem, so they are included without a recent
    /// greeting.
    fn supporters(&self) -> impl Iterator<Item = (&Peer, &MemberGreeting)> {
        let peers = self.related(Relation::Accepted).chain(self.related(Relation::Suspended));
        peers.filter(|(peer, _)| self.agrees_with(peer) && (peer.is_live(self.now) || self.peers.is_fixed))
    }

    /// The ID of a peer, and the incarnations that this node reports to it. `None` if the peer is not a
    /// member of this cluster. The claim confirms the peer's own claim only if the peer is accepted or
    /// suspended.
    pub(super) fn claim_for(&self, peer: &Peer) -> Option<(NodeId, Claim)> {
        let id = peer.as_member()?.id;
        if peer.relation == Relation::Outsider {
            return None;
        }

        let is_vouched_for = matches!(peer.relation, Relation::Accepted | Relation::Suspended);
        let peer_claim = if is_vouched_for { self.claim_of(peer) } else { None };
        Some((id, self.record.lineage.claim(id, peer_claim.as_ref())))
    }

    /// The claim that a member of this cluster has sent to this node.
    pub(super) fn claim_of(&self, peer: &Peer) -> Option<Claim> {
        let greeting = peer.as_member().filter(|greeting| greeting.cluster == self.identity().cluster)?;
        // Rule cluster.greeting.addressee: A claim for an earlier node at this address is ignored.
        greeting.claim.filter(|(to, _)| *to == self.id()).map(|(_, claim)| claim)
    }

    /// Returns true if a peer has confirmed this node's claim, and each node descends from the incarnation
    /// that the other remembers.
    pub(super) fn agrees_with(&self, peer: &Peer) -> bool {
        self.claim_of(peer).is_some_and(|claim| self.record.lineage.is_answer(&claim))
    }

    /// Derives the session with a peer from the incarnations of both nodes. `None` until the lineage admits
    /// the peer's incarnation.
    fn session_with(&self, peer: &Peer) -> Option<PeerSession> {
        let lineage = &self.record.lineage;
        let id = peer.as_member()?.id;
        let claim = self.claim_of(peer).filter(|claim| lineage.admits(id, claim))?;

        let peer_incarnation = claim.incarnation().get();
        let own_incarnation = lineage.incarnation().get();
        // Both nodes compute the same two numbers: the hash of the sender's incarnation, XOR the receiver's
        // incarnation. A restart of either node changes both numbers.
        Some(PeerSession {
            id,
            address_id: peer.address_id,
            incoming: mix(peer_incarnation) ^ own_incarnation,
            outgoing: mix(own_incarnation) ^ peer_incarnation,
        })
    }

    fn has_session(&self, peer: &Peer) -> bool {
        self.session_with(peer).is_some_and(|session| self.sessions.contains(&session))
    }

    /// The members with this relation to this node.
    pub(super) fn related(
        &self,
        relation: Relation,
    ) -> impl Iterator<Item = (&Peer, &MemberGreeting)> + Clone {
        self.peers.members().filter(move |(peer, _)| peer.relation == relation)
    }

    /// The peers that have a session, and have greeted recently.
    pub(super) fn live_members(&self) -> impl Iterator<Item = (&Peer, &MemberGreeting)> {
        self.peers.members().filter(|(peer, _)| peer.is_live(self.now) && self.has_session(peer))
    }

    /// The peers with which admission is mutual: this node has a session with the peer, and the peer has
    /// recorded this node's current incarnation.
    pub(super) fn settled_peers(&self) -> Vec<NodeId> {
        let is_settled = |session: &&PeerSession| {
            let claim = self.peers.get(session.address_id).and_then(|peer| self.claim_of(peer));
            claim.is_some_and(|claim| self.record.lineage.is_settled(session.id, &claim))
        };
        self.sessions.iter().filter(is_settled).map(|session| session.id).collect()
    }
}

/// Returns true if the nodes that `is_in_set` selects are a majority of the old voters and of the new voters.
/// If this node's data are outdated, `members` lacks the nodes that have joined since. So an accuser is
/// treated as a voter if its ID is greater than the IDs of all known members.
pub(super) fn is_quorum(
    members: &[Member],
    accusers: &BTreeSet<NodeId>,
    is_in_set: impl Fn(NodeId) -> bool,
) -> bool {
    use MemberRole::{Demoting, Incoming, Outgoing, Voter};

    let known_members = members.iter().filter(|member| member.role != MemberRole::Stranger);
    let later_accusers = accusers.iter().filter(|id| known_members.clone().all(|member| member.id < **id));
    let is_majority = |roles: &[MemberRole]| {
        let with_role = members.iter().filter(|member| roles.contains(&member.role));
        let voters = with_role.map(|member| &member.id).chain(later_accusers.clone());
        2 * voters.clone().filter(|id| is_in_set(**id)).count() > voters.count()
    };
    is_majority(&[Voter, Incoming]) && is_majority(&[Voter, Outgoing, Demoting])
}
