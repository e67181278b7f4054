//! Decides which members a node talks to, and what follows if one of them says that its data are outdated.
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
/// this long the node goes on, if it has a supporter.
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
    /// The peer takes no part, because it has an accuser.
    Suspended,
    /// The peer gets a session once both have recorded each other's incarnation.
    Accepted,
}

/// Whether the data of a member are in doubt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Standing {
    #[default]
    Undisputed,
    /// The member has an accuser, and goes on with a majority that agrees with it.
    Disputed,
    /// The member has an accuser. It closes its sessions and refuses requests.
    Suspended,
}

/// Hashes of the addresses at which directories have run.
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
        if !self.own.contains(&address_hash(address)) && self.own.len() < MAX_OWN_ADDRESSES {
            self.own.push(address_hash(address));
        }
    }

    /// Returns true if this directory has met `id` at an address at which the `other` one, of that ID, never
    /// ran.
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
    /// The number that messages from the peer must carry, and the one for messages to it. Both change when
    /// either node restarts.
    pub(super) incoming: u64,
    pub(super) outgoing: u64,
}

impl LocalNode {
    /// Derives the relation to each peer from the latest greetings.
    ///
    /// Two peers may descend from different copies of the directories. If this node accepted both, it would
    /// mix their histories, so it has to choose. A node with a leader keeps the peers with which it has
    /// sessions. Any other node prefers the peer that has run at fewer addresses, since a copy adds one.
    pub(super) fn classify(&mut self, departed: &[NodeId], has_leader: bool) {
        // Rule cluster.greeting.cluster: The members of other clusters are ignored.
        let members = self.peers.members().filter(|(_, theirs)| theirs.cluster == self.identity().cluster);
        let mut members: Vec<_> = members.collect();
        members.sort_by_key(|(_, theirs)| theirs.addresses.own.len());
        let mut accepted: Vec<_> = self.live_members().filter(|_| has_leader).collect();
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

    fn relation_to(
        &self,
        peer: &Peer,
        theirs: &MemberGreeting,
        accepted: &[(&Peer, &MemberGreeting)],
        departed: &[NodeId],
    ) -> Relation {
        let (own, id) = (&self.record.addresses, theirs.id);
        let is_new = accepted.iter().all(|(other, _)| other.address_id != peer.address_id);
        let others = accepted.iter().filter(|(other, _)| other.address_id != peer.address_id);
        let conflicts = |(_, other): &(_, &MemberGreeting)| {
            theirs.addresses.has_met_copy(other.id, &other.addresses)
                || is_new && other.addresses.has_met_copy(id, &theirs.addresses)
        };
        // Rule cluster.fork.own: A peer that has met a copy of this node, or is a copy of a peer, has no say.
        let is_forked =
            theirs.addresses.has_met_copy(self.id(), own) || own.has_met_copy(id, &theirs.addresses);
        // Rule cluster.fork.peers: A peer that conflicts in this way with an accepted peer has no say either.
        let is_forked = is_forked || others.clone().any(conflicts);
        let is_recorded_at =
            |peer: &Peer| own.peers.get(&id).map(|at| *at == address_hash(&peer.info().address));
        let has_moved = is_recorded_at(peer) == Some(false);
        // The ID has appeared at a new address. Either the node has moved, or this peer is a copy and the
        // original still runs. Both may have stopped since, so the test uses the time of the peer's last
        // greeting, and not the present.
        let is_original = |(other, it): (&Peer, &MemberGreeting)| {
            let is_there = (it.cluster, it.id) == (theirs.cluster, id) && is_recorded_at(other) == Some(true);
            is_there && has_moved && other.is_live(peer.heard_at.after(LIVE_TIME / 4))
        };
        let is_heard = self.addresses_of(id, others.copied()).any(|address| address != peer.info().address);
        // Rule cluster.duplicate: A copy of a node is not accepted while a member hears the original.
        let is_duplicate = !self.has_session(peer) && (is_heard || self.peers.members().any(is_original));
        // Rule cluster.duplicate.start: A process listens for the original before it accepts another address.
        let is_early = self.now < self.started_at.after(LIVE_TIME);
        if is_forked {
            Relation::Forked
        } else if is_duplicate {
            Relation::Duplicate
        } else if has_moved && is_early {
            Relation::Moved
        } else if departed.contains(&id) {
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
        let accepted = self.related(Relation::Accepted).filter_map(|(peer, theirs)| {
            Some((theirs.id, self.claim_of(peer)?, address_hash(&peer.info().address)))
        });
        for (id, claim, hash) in Vec::from_iter(accepted) {
            if self.record.lineage.on_claim(id, &claim) == Finding::Recorded {
                self.record.addresses.peers.insert(id, hash);
                self.save();
            }
        }
        let claims: Vec<_> = self.peers.iter().map(|peer| self.claim_of(peer)).collect();
        if self.record.lineage.confirm(claims.iter().map(Option::as_ref)) {
            self.save();
        }
        // Rule cluster.lineage.durable: An incarnation is admitted only after its record is durable.
        let is_durable = self.is_durable();
        // Rule cluster.suspended.sessions: A suspended node neither votes nor acknowledges.
        let takes_part = self.condition.standing != Standing::Suspended;
        let sessions = self.related(Relation::Accepted).filter_map(|(peer, _)| self.session_with(peer));
        let sessions =
            sessions.filter(|session| takes_part && (is_durable || self.sessions.contains(session)));
        self.sessions = sessions.collect();
    }

    /// Records an accuser of this node, and decides whether the node suspends itself. It goes on in three
    /// cases: a majority is accused and agrees with itself; the majority of its leader needs it; or it has
    /// waited long enough for a silent accuser.
    ///
    /// `members` is empty if the machine has no groups.
    pub(super) fn update_standing(&mut self, members: &[Member], leader: Option<NodeId>) {
        let running = self.related(Relation::Accuser).filter(|(peer, _)| peer.is_live(self.now));
        let running: BTreeSet<_> = running.map(|(_, theirs)| theirs.id).collect();
        // Rule cluster.disputed.leader: A leader that accuses this node is no reason to go on.
        let has_leader = leader.is_some_and(|leader| !running.contains(&leader));
        let is_serving = has_leader && self.condition.standing != Standing::Suspended;
        let is_withdrawn = |id| is_serving || self.supporters().any(|(_, theirs)| theirs.id == id);
        // Rule cluster.suspended.durable: A claim outlasts the peer that has made it, and a restart.
        let earlier = self.record.accuser.filter(|id| !is_withdrawn(*id));
        let accusers: BTreeSet<_> = running.iter().copied().chain(earlier).collect();
        if core::mem::replace(&mut self.record.accuser, accusers.first().copied()) != self.record.accuser {
            self.save();
        }
        let Some(accuser) = self.record.accuser else {
            return (self.condition.standing, self.accused_for) = Default::default();
        };
        // True if `first` and the supporters that `counts` selects are a majority.
        let has_quorum = |first: NodeId, counts: &dyn Fn(&MemberGreeting) -> bool| {
            let is_counted = |id| self.supporters().any(|(_, theirs)| theirs.id == id && counts(theirs));
            is_quorum(members, &accusers, |id| id == first || is_counted(id))
        };
        // Rule cluster.disputed.majority: A majority that agrees with itself outvotes its accusers.
        let outvotes = has_quorum(self.id(), &|theirs| theirs.condition.standing != Standing::Undisputed);
        // The accuser and the supporters that hear it can serve without this node.
        let is_dispensable = has_quorum(accuser, &|theirs| theirs.contacts().any(|(id, _)| id == accuser));
        // Rule cluster.disputed.needed: A node goes on while its majority serves, and there is none without
        // it.
        let is_needed = !is_dispensable && has_leader && has_quorum(self.id(), &|_| true);
        // The accuser is silent. An old copy may not know the latest voters, so this node cannot tell whether
        // its supporters are a majority.
        let is_waiting = running.is_empty() && !is_dispensable && self.supporters().next().is_some();
        self.accused_for = if is_waiting { self.accused_for + self.elapsed } else { Duration::ZERO };
        // Rule cluster.disputed.waited: A node does not wait for ever for an accuser that is gone.
        let has_waited = self.accused_for >= MAX_SUSPENSION;
        self.condition.standing =
            if outvotes || is_needed || has_waited { Standing::Disputed } else { Standing::Suspended };
        // Fixed members get no new ID, so a node stops once no majority can agree with it.
        let is_outvoted = !is_quorum(members, &accusers, |id| !accusers.contains(&id));
        if self.peers.is_fixed && (is_outvoted || self.record.lineage.is_new()) {
            self.lose(Loss::Outdated { known_to: accuser });
        }
    }

    /// Returns true if each group has a majority of other voters that this node or a peer hears.
    pub(super) fn hears_quorums_without(&self, absent: NodeId) -> bool {
        let is_heard = |id| id != absent && self.heard_at(id).next().is_some();
        self.groups.iter().all(|group| is_quorum(&group.members, &BTreeSet::new(), is_heard))
    }

    /// The running peers that agree with this node. Fixed members stop greeting while all is well, so they
    /// count without a recent greeting.
    fn supporters(&self) -> impl Iterator<Item = (&Peer, &MemberGreeting)> {
        let peers = self.related(Relation::Accepted).chain(self.related(Relation::Suspended));
        peers.filter(|(peer, _)| self.agrees_with(peer) && (peer.is_live(self.now) || self.peers.is_fixed))
    }

    /// The claim for a member of this cluster. The claim confirms the peer's own claim only if that peer may
    /// get a session.
    pub(super) fn claim_for(&self, peer: &Peer) -> Option<(NodeId, Claim)> {
        let id = peer.as_member().filter(|_| peer.relation != Relation::Outsider)?.id;
        let is_vouched_for = matches!(peer.relation, Relation::Accepted | Relation::Suspended);
        Some((id, self.record.lineage.claim(id, self.claim_of(peer).filter(|_| is_vouched_for).as_ref())))
    }

    /// The claim of a member of this cluster for this node.
    pub(super) fn claim_of(&self, peer: &Peer) -> Option<Claim> {
        let theirs = peer.as_member().filter(|theirs| theirs.cluster == self.identity().cluster)?;
        // Rule cluster.greeting.addressee: A claim for an earlier node at this address is ignored.
        theirs.claim.filter(|(to, _)| *to == self.id()).map(|(_, claim)| claim)
    }

    /// Returns true if a peer vouches for this node, and each descends from what the other one remembers.
    pub(super) fn agrees_with(&self, peer: &Peer) -> bool {
        self.claim_of(peer).is_some_and(|claim| self.record.lineage.is_answer(&claim))
    }

    /// The session with a peer whose incarnation is recorded.
    fn session_with(&self, peer: &Peer) -> Option<PeerSession> {
        let (lineage, id) = (&self.record.lineage, peer.as_member()?.id);
        let theirs = self.claim_of(peer).filter(|claim| lineage.admits(id, claim))?.incarnation().get();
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

/// Returns true if the nodes that `counts` selects are a majority of the old voters, and one of the new ones.
/// An old copy does not know the nodes that have joined since, so such `accusers` count as voters.
fn is_quorum(members: &[Member], accusers: &BTreeSet<NodeId>, counts: impl Fn(NodeId) -> bool) -> bool {
    use MemberRole::{Demoting, Incoming, Outgoing, Voter};
    let known = members.iter().filter(|member| member.role != MemberRole::Stranger);
    let later = accusers.iter().filter(|id| known.clone().all(|member| member.id < **id));
    [&[Voter, Incoming][..], &[Voter, Outgoing, Demoting]].into_iter().all(|roles| {
        let voters = members.iter().filter(|member| roles.contains(&member.role)).map(|member| &member.id);
        let voters = voters.chain(later.clone());
        2 * voters.clone().filter(|id| counts(**id)).count() > voters.count()
    })
}
