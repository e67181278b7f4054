//! Decides which members a node talks to, and what the node does if a peer claims that its data are outdated.
//!
//! Suppose that node 3 remembers an incarnation of node 1 which the directory of node 1 does not list. If
//! that incarnation ran at an address where this directory never was, node 3 has met a copy of node 1. Node 3
//! is then *forked*, and node 1 refuses it. Otherwise node 1 probably runs on an old copy of its directory.
//! Node 3 is then its *accuser*, and node 1 suspends itself. The running peers that find no fault with node 1
//! are its *supporters*.
//!
//! A peer may be wrong, so neither effect is final. A node gives up its data only for a new ID that a
//! majority has committed.

use super::lineage::{Claim, Finding};
use super::member::LocalNode;
use super::message::MemberGreeting;
use super::peers::{LIVE_TIME, Peer, address_id};
use super::status::Loss;
use crate::NodeId;
use crate::groups::{Member, MemberRole};
use crate::rng::mix;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The number of its own addresses that a directory lists.
const MAX_OWN_ADDRESSES: usize = 32;
/// An accuser that has gone silent may have later data, so the suspended node waits for its return. After
/// this long, the node continues if it has a supporter.
const MAX_SUSPENSION: Duration = Duration::from_secs(30);

/// How a member treats the process at an address. The first variant that applies counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Relation {
    /// The peer has not greeted, has no ID, or belongs to another cluster.
    #[default]
    Outsider,
    /// The peer has met a copy of this node or of an accepted peer, or it is such a copy.
    Forked,
    /// The peer's ID runs at another address too.
    Duplicate,
    /// The peer's ID last ran at another address. This node has just started, and still listens for the
    /// original.
    Moved,
    /// The peer was removed, and has left all groups.
    Departed,
    /// The peer cannot run the version of the cluster.
    TooOld,
    /// The peer uses a version that this node cannot run.
    TooNew,
    /// The peer remembers an incarnation of this node that this directory lacks.
    Accuser,
    /// The peer does not participate, because it has an accuser.
    Suspended,
    /// The peer gets a session once both have recorded each other's incarnation.
    Accepted,
}

/// Whether the data of a member are in doubt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Standing {
    #[default]
    Undisputed,
    /// The member has an accuser, but continues with a majority that agrees with it.
    Disputed,
    /// The member has an accuser. It closes its sessions and refuses requests.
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
    pub(super) fn add_own(&mut self, address: &str) {
        let hash = address_hash(address);
        if !self.own.contains(&hash) && self.own.len() < MAX_OWN_ADDRESSES {
            self.own.push(hash);
        }
    }

    /// Returns true if this directory has met a copy of the node `id`, whose own history is `other`. A copy
    /// shows as an address at which that node never ran.
    fn has_met_copy(&self, id: NodeId, other: &Self) -> bool {
        // A full list may lack an address, so it proves nothing.
        let is_complete = other.own.len() < MAX_OWN_ADDRESSES;
        is_complete && self.peers.get(&id).is_some_and(|hash| !other.own.contains(hash))
    }
}

pub(super) fn address_hash(address: &str) -> u32 {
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
    /// Two peers may descend from different copies of the directories. Accepting both would mix their
    /// histories, so this node has to choose. If it has a leader, it keeps the peers with which it has
    /// sessions. Otherwise it prefers the peer that has run at fewer addresses, since a copy adds an address.
    pub(super) fn classify(&mut self, departed: &[NodeId], has_leader: bool) {
        // Rule cluster.greeting.cluster: The members of other clusters are ignored.
        let members = self.peers.members().filter(|(_, theirs)| theirs.cluster == self.identity().cluster);
        let mut members: Vec<_> = members.collect();
        members.sort_by_key(|(_, theirs)| theirs.addresses.own.len());

        let mut accepted: Vec<_> = if has_leader { self.live_members().collect() } else { Vec::new() };
        let mut relations = BTreeMap::new();
        for (peer, theirs) in members {
            let relation = self.relation_to(peer, theirs, &accepted, departed);
            if relation == Relation::Accepted && peer.is_live(self.now) && self.agrees_with(peer) {
                accepted.push((peer, theirs));
            }
            relations.insert(peer.address_id, relation);
        }

        self.peers.set_relations(relations);
    }

    /// The relation to one peer, given the peers that are `accepted` so far.
    fn relation_to(
        &self,
        peer: &Peer,
        theirs: &MemberGreeting,
        accepted: &[(&Peer, &MemberGreeting)],
        departed: &[NodeId],
    ) -> Relation {
        let has_moved = self.is_at_recorded_address(theirs.id, peer) == Some(false);
        // Rule cluster.duplicate.start: A process listens for the original before it accepts another address.
        let is_early = self.now < self.started_at.after(LIVE_TIME);

        if self.is_forked(peer, theirs, accepted) {
            Relation::Forked
        } else if self.is_duplicate(peer, theirs, accepted, has_moved) {
            Relation::Duplicate
        } else if has_moved && is_early {
            Relation::Moved
        } else if departed.contains(&theirs.id) {
            Relation::Departed
        } else if peer.info().version < self.identity().version {
            Relation::TooOld
        } else if theirs.version > self.peers.own.version {
            Relation::TooNew
        } else if self.claim_of(peer).is_some_and(|claim| self.record.lineage.is_disputed_by(&claim)) {
            Relation::Accuser
        } else if theirs.condition.standing == Standing::Suspended {
            Relation::Suspended
        } else {
            Relation::Accepted
        }
    }

    /// Returns true if a peer belongs to another history than this node or an accepted peer.
    fn is_forked(&self, peer: &Peer, theirs: &MemberGreeting, accepted: &[(&Peer, &MemberGreeting)]) -> bool {
        let own = &self.record.addresses;
        let is_new = accepted.iter().all(|(other, _)| other.address_id != peer.address_id);
        let mut others = accepted.iter().filter(|(other, _)| other.address_id != peer.address_id);
        let conflicts_with = |other: &MemberGreeting| {
            theirs.addresses.has_met_copy(other.id, &other.addresses)
                || (is_new && other.addresses.has_met_copy(theirs.id, &theirs.addresses))
        };

        // Rule cluster.fork.own: A peer that has met a copy of this node, or is a copy of a peer, is ignored.
        // Such a peer looks like an accuser, so copies that were started for a test could otherwise suspend a
        // healthy node.
        let conflicts_with_this_node =
            theirs.addresses.has_met_copy(self.id(), own) || own.has_met_copy(theirs.id, &theirs.addresses);

        conflicts_with_this_node
            // Rule cluster.fork.peers: A peer that conflicts in this way with an accepted peer is ignored
            // too.
            || others.any(|(_, other)| conflicts_with(other))
    }

    /// Returns true if the ID of a peer also runs at another address.
    fn is_duplicate(
        &self,
        peer: &Peer,
        theirs: &MemberGreeting,
        accepted: &[(&Peer, &MemberGreeting)],
        has_moved: bool,
    ) -> bool {
        let id = theirs.id;
        let others = accepted.iter().copied().filter(|(other, _)| other.address_id != peer.address_id);
        let is_heard_elsewhere = self.addresses_of(id, others).any(|address| address != peer.info().address);

        // If the ID has appeared at a new address, either the node has moved, or this peer is a copy and the
        // original still runs. Both may have stopped since, so the test uses the time of the peer's last
        // greeting instead of the current time.
        let is_original = |(other, greeting): (&Peer, &MemberGreeting)| {
            greeting.cluster == theirs.cluster
                && greeting.id == id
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

    /// The addresses at which an ID runs, as far as this node and these peers hear it.
    pub(super) fn addresses_of<'p>(
        &'p self,
        id: NodeId,
        peers: impl Iterator<Item = (&'p Peer, &'p MemberGreeting)>,
    ) -> impl Iterator<Item = &'p str> {
        let heard =
            peers.flat_map(|(peer, theirs)| theirs.contacts().chain([(theirs.id, &*peer.info().address)]));
        let all = heard.chain([(self.id(), &*self.peers.own.address)]);
        all.filter(move |(other, _)| *other == id).map(|(_, address)| address)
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
    }

    /// Passes the latest claims to the lineage, and saves the lineage if it changes.
    fn record_incarnations(&mut self) {
        let accepted: Vec<_> = self
            .related(Relation::Accepted)
            .filter_map(|(peer, theirs)| {
                Some((theirs.id, self.claim_of(peer)?, address_hash(&peer.info().address)))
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

    /// Records an accuser of this node, and decides whether the node suspends itself.
    ///
    /// An accuser may be wrong, and must not be able to stop a healthy cluster. So the node continues in
    /// three cases:
    ///
    /// - a majority is accused, and its nodes agree with each other;
    /// - the node has a leader, and there is no majority without the node;
    /// - the node has waited long enough for a silent accuser.
    ///
    /// `members` is empty if the machine has no groups.
    pub(super) fn update_standing(&mut self, members: &[Member], leader: Option<NodeId>) {
        let live_accusers: BTreeSet<_> = self
            .related(Relation::Accuser)
            .filter(|(peer, _)| peer.is_live(self.now))
            .map(|(_, theirs)| theirs.id)
            .collect();
        // Rule cluster.disputed.leader: A leader that accuses this node is no reason to continue.
        let has_leader = leader.is_some_and(|leader| !live_accusers.contains(&leader));

        // A recorded accusation lapses if the node serves under a leader, or if the accuser now supports it.
        let is_serving = has_leader && self.condition.standing != Standing::Suspended;
        let has_lapsed = |id| is_serving || self.supporters().any(|(_, theirs)| theirs.id == id);
        // Rule cluster.suspended.durable: An accusation outlasts its accuser's process, and a restart.
        // An old copy could otherwise vote again as soon as its accuser goes down.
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

        // Returns true if `first` and the supporters that `counts` selects are a majority.
        let has_quorum = |first: NodeId, counts: &dyn Fn(&MemberGreeting) -> bool| {
            let is_counted = |id| self.supporters().any(|(_, theirs)| theirs.id == id && counts(theirs));
            is_quorum(members, &accusers, |id| id == first || is_counted(id))
        };
        // Rule cluster.disputed.majority: A majority that agrees with itself outvotes its accusers.
        let outvotes = has_quorum(self.id(), &|theirs| theirs.condition.standing != Standing::Undisputed);
        // The accuser and the supporters that hear it can serve without this node.
        let is_dispensable = has_quorum(accuser, &|theirs| theirs.contacts().any(|(id, _)| id == accuser));
        // Rule cluster.disputed.needed: A node continues while its majority serves, and there is no majority
        // without the node.
        let is_needed = !is_dispensable && has_leader && has_quorum(self.id(), &|_| true);

        // An old copy may not know the latest voters, so this node cannot tell whether its supporters are a
        // majority. If the accuser is silent, the node can only wait.
        let awaits_silent_accuser =
            live_accusers.is_empty() && !is_dispensable && self.supporters().next().is_some();
        self.accused_for =
            if awaits_silent_accuser { self.accused_for + self.elapsed } else { Duration::ZERO };
        // Rule cluster.disputed.waited: A node does not wait forever for an accuser that is gone.
        let has_waited = self.accused_for >= MAX_SUSPENSION;

        self.condition.standing =
            if outvotes || is_needed || has_waited { Standing::Disputed } else { Standing::Suspended };

        // Fixed members get no new ID, so such a node stops once no majority can agree with it.
        let is_outvoted = !is_quorum(members, &accusers, |id| !accusers.contains(&id));
        if self.peers.is_fixed && (is_outvoted || self.record.lineage.is_new()) {
            self.lose(Loss::Outdated { known_to: accuser });
        }
    }

    /// Returns true if this node and its peers hear a majority of the voters of each group, not counting
    /// `absent`.
    pub(super) fn hears_quorums_without(&self, absent: NodeId) -> bool {
        let is_heard = |id| id != absent && self.heard_addresses(id).next().is_some();
        self.groups.iter().all(|group| is_quorum(&group.members, &BTreeSet::new(), is_heard))
    }

    /// The running peers that agree with this node. Fixed members stop greeting while all is well, so they
    /// count without a recent greeting.
    fn supporters(&self) -> impl Iterator<Item = (&Peer, &MemberGreeting)> {
        let peers = self.related(Relation::Accepted).chain(self.related(Relation::Suspended));
        peers.filter(|(peer, _)| self.agrees_with(peer) && (peer.is_live(self.now) || self.peers.is_fixed))
    }

    /// The claim to send to a member of this cluster. It confirms the peer's own claim only if that peer may
    /// get a session.
    pub(super) fn claim_for(&self, peer: &Peer) -> Option<(NodeId, Claim)> {
        let id = peer.as_member()?.id;
        if peer.relation == Relation::Outsider {
            return None;
        }

        let is_vouched_for = matches!(peer.relation, Relation::Accepted | Relation::Suspended);
        let theirs = if is_vouched_for { self.claim_of(peer) } else { None };
        Some((id, self.record.lineage.claim(id, theirs.as_ref())))
    }

    /// The claim that a member of this cluster has sent to this node.
    pub(super) fn claim_of(&self, peer: &Peer) -> Option<Claim> {
        let theirs = peer.as_member().filter(|theirs| theirs.cluster == self.identity().cluster)?;
        // Rule cluster.greeting.addressee: A claim for an earlier node at this address is ignored.
        theirs.claim.filter(|(to, _)| *to == self.id()).map(|(_, claim)| claim)
    }

    /// Returns true if a peer has confirmed this node's claim, and each node descends from the incarnation
    /// that the other remembers.
    pub(super) fn agrees_with(&self, peer: &Peer) -> bool {
        self.claim_of(peer).is_some_and(|claim| self.record.lineage.is_answer(&claim))
    }

    /// The session with a peer whose incarnation is recorded.
    fn session_with(&self, peer: &Peer) -> Option<PeerSession> {
        let lineage = &self.record.lineage;
        let id = peer.as_member()?.id;
        let claim = self.claim_of(peer).filter(|claim| lineage.admits(id, claim))?;

        let theirs = claim.incarnation().get();
        let own = lineage.incarnation().get();
        Some(PeerSession {
            id,
            address_id: peer.address_id,
            incoming: mix(theirs) ^ own,
            outgoing: mix(own) ^ theirs,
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

    /// The peers with a session that have recorded this incarnation, too.
    pub(super) fn settled_peers(&self) -> Vec<NodeId> {
        let is_settled = |session: &&PeerSession| {
            let claim = self.peers.get(session.address_id).and_then(|peer| self.claim_of(peer));
            claim.is_some_and(|claim| self.record.lineage.is_settled(session.id, &claim))
        };
        self.sessions.iter().filter(is_settled).map(|session| session.id).collect()
    }
}

/// Returns true if the nodes that `counts` selects are a majority of the old voters and of the new voters.
/// An old copy does not know the nodes that have joined since it was taken. So an accuser counts as a voter
/// if its ID is greater than those of all `members`.
fn is_quorum(members: &[Member], accusers: &BTreeSet<NodeId>, counts: impl Fn(NodeId) -> bool) -> bool {
    use MemberRole::{Demoting, Incoming, Outgoing, Voter};

    let known = members.iter().filter(|member| member.role != MemberRole::Stranger);
    let later_accusers = accusers.iter().filter(|id| known.clone().all(|member| member.id < **id));
    let is_majority = |roles: &[MemberRole]| {
        let with_role = members.iter().filter(|member| roles.contains(&member.role));
        let voters = with_role.map(|member| &member.id).chain(later_accusers.clone());
        2 * voters.clone().filter(|id| counts(**id)).count() > voters.count()
    };
    is_majority(&[Voter, Incoming]) && is_majority(&[Voter, Outgoing, Demoting])
}
