//! Compares the replicas of the application, and repairs a replica that differs from a majority.
//!
//! **Guarantees.** A comparison never removes a node's ID, log or vote, so a cluster never loses its majority
//! through one. A replica replaces its state only if it contradicts a quorum of voters that agree with each
//! other in both state and replies. The replica keeps its old state until a snapshot from a leader is
//! durable. The replica serves no requests meanwhile, even after a restart. If no quorum agrees, no replica
//! discards anything: each replica keeps its last snapshot and the log after that snapshot, so that a
//! corrected program can replay the log. It sends that snapshot to a voter that is behind only if a quorum
//! has confirmed a later state. That voter replays the log by itself, and so can decide.
//!
//! **Assumes** that a quorum which agrees is right. A difference is found only at the next digest, so a
//! faulty replica serves requests until that digest. A host that can trigger a comparison holds each new
//! snapshot back until a quorum has [confirmed](super::Cluster::confirmed) the state in the snapshot.
//!
//! ```text
//!                 a quorum agrees on                     the copy
//!     +-------->  another digest ------------> Outvoted  arrives  ----> Repaired --+
//!     |              ^        |                 |    ^                     |       |
//!  trusted           |        | a second time   |    +---- restart --------+       | a quorum agrees
//!   ^   |            |        v                 |    |                             | with this replica
//!   |   |            |    Quarantined ----------|----+                             |
//!   |   |            |        |                 |                                  |
//!   |   +------> Disputed <---+-----------------+  no voter can give a copy        |
//!   |   no quorum    |                                                             |
//!   +----------------+-------------------------------------------------------------+
//! ```
//!
//! **How it works.** Each node sends its digests to all peers, and judges only its own replica. It stores the
//! [`Diagnosis`] in its record, and reports it in its greetings. Digests of different schemes are not
//! compared. A learner is judged like a voter, but its digest counts in no quorum. In a joint configuration,
//! a quorum is a majority of both the old and the new voters.

use super::member::LocalNode;
use super::relations::{PeerSession, Relation};
use super::status::Problem;
use crate::machine::group::{Group, GroupStatus, MemberRole, Trust};
use crate::{Index, Instant, NodeId};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The number of recent digests that are kept for each node. Replicas reach an entry at different times, so a
/// digest has to be kept until the digests of the slower replicas arrive.
const KEPT_DIGESTS: usize = 8;
/// The number of digests that may wait to be sent. Further digests are dropped. That is harmless, because a
/// lost digest only skips one comparison.
const MAX_QUEUED_DIGESTS: usize = 4096;
/// A replica waits this long for the digests and the greetings that are on their way, before it concludes
/// that no quorum agrees, or that no voter can give a copy.
const DECISION_TIMEOUT: Duration = Duration::from_secs(2);
/// A replica waits this long for the next comparison, if a voter that could side with it has skipped its
/// state. Hosts skip states that take long to hash.
const SKIPPED_STATE_TIMEOUT: Duration = Duration::from_secs(30);

/// Hashes of a replica. All replicas compute them after the same entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The last applied entry.
    pub index: Index,
    /// Names the way in which the hashes are computed. Only hashes of one scheme are compared.
    pub scheme: u64,
    /// The hash of the state, or `None` if the replica has skipped computing it. A digest without this hash
    /// cannot confirm another digest.
    pub state: Option<u64>,
    /// The hash of the replies since the previous digest, if the replica has computed all of them.
    pub replies: Option<u64>,
}

impl Digest {
    /// Returns true if the hashes of the state differ, or the hashes of the replies differ. A hash that
    /// either digest lacks is not compared.
    fn contradicts(&self, other: &Self) -> bool {
        let differ = |own: Option<u64>, theirs: Option<u64>| own.zip(theirs).is_some_and(|(a, b)| a != b);
        differ(self.state, other.state) || differ(self.replies, other.replies)
    }

    /// Returns true if both digests have the same hash of the state, and do not contradict each other.
    fn confirms(&self, other: &Self) -> bool {
        self.state.is_some() && self.state == other.state && !self.contradicts(other)
    }

    /// Returns true if this digest has every hash that `other` has, with the same value.
    fn includes(&self, other: &Self) -> bool {
        let part_includes = |own: Option<u64>, theirs: Option<u64>| theirs.is_none() || own == theirs;
        part_includes(self.state, other.state) && part_includes(self.replies, other.replies)
    }
}

/// What the comparisons have shown about a node's own replica. A trusted replica has no diagnosis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Diagnosis {
    /// The replica differs from a voter at this entry, and no quorum agrees with either of the two. The
    /// replica continues to apply entries, so that a later comparison can decide.
    Disputed(Index),
    /// A quorum agrees on another digest at this entry. The replica waits for a snapshot that replaces its
    /// state.
    Outvoted(Index),
    /// The replica has replaced its state with a leader's snapshot, and serves requests. The replica's
    /// digests up to this entry may describe the old state. The host may not have stored the snapshot yet, so
    /// the diagnosis remains until a quorum confirms the new state.
    Repaired(Index),
    /// A quorum has contradicted the replica at this entry, and a leader's snapshot cannot repair it. The
    /// replica applies entries only so that its log stays bounded.
    Quarantined(Index),
}

impl Diagnosis {
    /// Returns true if the replica serves requests, and may send its snapshots to other replicas.
    const fn is_trusted(self) -> bool {
        matches!(self, Self::Repaired(_))
    }

    /// Returns true if a quorum has rejected the state that the replica has.
    const fn is_rejected(self) -> bool {
        matches!(self, Self::Outvoted(_) | Self::Quarantined(_))
    }

    /// Returns true if the replica's digest at `index` takes part in comparisons.
    fn admits(self, index: Index) -> bool {
        match self {
            Self::Disputed(_) => true,
            Self::Repaired(through) => index > through,
            Self::Outvoted(_) | Self::Quarantined(_) => false,
        }
    }

    const fn trust(self) -> Trust {
        match self {
            Self::Repaired(_) => Trust::Full,
            Self::Disputed(_) | Self::Quarantined(_) => Trust::Doubted,
            Self::Outvoted(_) => Trust::Revoked,
        }
    }

    /// The diagnosis with which a restarted node continues. A replica that a quorum has contradicted asks for
    /// a snapshot again, even if it was repaired, because the snapshot of that repair may not have been
    /// stored.
    const fn after_restart(self) -> Self {
        match self {
            Self::Disputed(_) => self,
            Self::Outvoted(index) | Self::Repaired(index) | Self::Quarantined(index) => Self::Outvoted(index),
        }
    }
}

/// The volatile part of the comparisons of a node.
#[derive(Debug, Default)]
pub(super) struct Comparisons {
    /// The latest digests of each member, the oldest first.
    digests: BTreeMap<NodeId, VecDeque<Digest>>,
    /// The peers that have contradicted this replica and not confirmed it since, each with the index of the
    /// contradiction.
    differing: BTreeMap<NodeId, Index>,
    /// The last entry at which a quorum has confirmed this replica.
    confirmed: Index,
    /// Stands in for `confirmed` as the bound of the confirmed snapshots, if the host knows better.
    pub(super) host_bound: Option<Index>,
    /// A contradiction between a voter and this replica that no quorum has decided: the index of its entry,
    /// and the time at which it becomes a dispute.
    contested: Option<(Index, Instant)>,
    /// The time since which this replica has needed a snapshot that no voter can provide.
    stranded_since: Option<Instant>,
    /// This replica has received a copy since the node started.
    was_repaired: bool,
    /// The trust that the wrapped machine was last given.
    trust: Trust,
    digests_due: VecDeque<(PeerSession, Digest)>,
}

/// What the digests at one entry say about this replica.
enum Tally {
    /// A quorum agrees with this replica.
    Confirmed,
    /// A quorum agrees on another digest.
    Outvoted,
    /// A voter contradicts this replica, and no quorum sides with either.
    Contested,
    /// Nothing can be concluded yet.
    Open,
}

impl Comparisons {
    /// Continues with the diagnosis of an earlier run.
    pub(super) fn restore(diagnosis: &mut Option<Diagnosis>) -> Self {
        // Rule cluster.differs.restart: A restart does not make a node trust a state that has differed.
        *diagnosis = diagnosis.map(Diagnosis::after_restart);
        Self::default()
    }

    pub(super) const fn confirmed(&self) -> Index {
        self.confirmed
    }

    pub(super) fn plan_digest(&mut self) -> Option<(PeerSession, Digest)> {
        self.digests_due.pop_front()
    }

    /// Queues a digest for the peer of each session. Drops the digest if the queue is full.
    fn send(&mut self, sessions: &[PeerSession], digest: Digest) {
        if self.digests_due.len() < MAX_QUEUED_DIGESTS {
            self.digests_due.extend(sessions.iter().map(|session| (*session, digest)));
        }
    }

    /// Stores a digest, and forgets the nodes that have left the group. A sender that replays its log sends a
    /// second digest for the same index, which replaces the first.
    fn add(&mut self, group: &GroupStatus, from: NodeId, digest: Digest) {
        let history = self.digests.entry(from).or_default();
        history.retain(|stored| stored.index != digest.index);
        history.insert(history.partition_point(|stored| stored.index < digest.index), digest);
        if history.len() > KEPT_DIGESTS {
            history.pop_front();
        }

        self.digests.retain(|node, _| group.role_of(*node).is_member());
        self.differing.retain(|node, _| group.role_of(*node).is_member());
    }

    fn digest_at(&self, node: NodeId, index: Index) -> Option<Digest> {
        self.digests.get(&node)?.iter().find(|digest| digest.index == index).copied()
    }

    /// Compares the digest of this node, `own_digest`, with those of its peers at the same entry.
    fn tally(&mut self, group: &GroupStatus, own_digest: &Digest) -> Tally {
        let members = group.members.iter().map(|member| member.id);
        let digests = members.filter_map(|node| Some((node, self.digest_at(node, own_digest.index)?)));
        let digests: BTreeMap<_, _> =
            digests.filter(|(_, digest)| digest.scheme == own_digest.scheme).collect();

        for (&node, digest) in &digests {
            let is_latest = self.differing.get(&node).is_none_or(|index| *index <= own_digest.index);
            if is_latest && digest.contradicts(own_digest) {
                self.differing.insert(node, own_digest.index);
            } else if is_latest && digest.confirms(own_digest) {
                self.differing.remove(&node);
            }
        }

        let has_quorum = |predicate: &dyn Fn(&Digest) -> bool| {
            is_quorum(group, |node| digests.get(&node).is_some_and(predicate))
        };
        // Rule cluster.differs.both: The quorum that outvotes a replica agrees in its state and its replies.
        let agree = |rival: &Digest, other: &Digest| rival.confirms(other) && rival.includes(other);
        let outvotes =
            |rival: &Digest| has_quorum(&|digest| digest.contradicts(own_digest) && agree(rival, digest));
        let is_contested =
            digests.iter().any(|(node, digest)| has_vote(group, *node) && digest.contradicts(own_digest));

        if has_quorum(&|digest| digest.confirms(own_digest)) {
            Tally::Confirmed
        } else if digests.values().any(outvotes) {
            Tally::Outvoted
        } else if is_contested && !has_quorum(&|digest| digest.includes(own_digest)) {
            Tally::Contested
        } else {
            Tally::Open
        }
    }

    /// Forgets the digests of `node`, and a contradiction with it, if they stem from a state that a quorum
    /// has rejected. `diagnosis` is what `node` reports about its own replica.
    fn apply_diagnosis(&mut self, node: NodeId, diagnosis: Diagnosis) {
        if let Some(history) = self.digests.get_mut(&node) {
            history.retain(|digest| diagnosis.admits(digest.index));
        }
        self.differing.retain(|peer, index| *peer != node || diagnosis.admits(*index));
    }

    /// Notes that a voter contradicts `own_digest`, and limits the wait for a decision.
    fn contest(&mut self, group: &GroupStatus, own_digest: &Digest, now: Instant) {
        let mut digests = voters(group).filter_map(|node| self.digest_at(node, own_digest.index));
        // Rule cluster.differs.skipped: A voter that has skipped its state gets the time to hash it.
        let awaits_hash = digests.any(|digest| digest.state.is_none() && !digest.contradicts(own_digest));
        let has_hashed = own_digest.state.is_some();
        let timeout = if has_hashed && awaits_hash { SKIPPED_STATE_TIMEOUT } else { DECISION_TIMEOUT };

        let (_, deadline) = self.contested.get_or_insert((own_digest.index, now.after(timeout)));
        *deadline = now.after(timeout).min(*deadline);
    }

    /// Removes a contradiction with a voter that no quorum has decided in time, and returns the index of its
    /// entry. Forgets the contradiction if no voter differs any more.
    fn take_dispute(&mut self, group: &GroupStatus, now: Instant) -> Option<Index> {
        if !self.differing.keys().any(|node| has_vote(group, *node)) {
            self.contested = None;
        }
        let overdue = self.contested.take_if(|(_, deadline)| now >= *deadline);
        overdue.map(|(index, _)| index)
    }

    /// Tracks for how long no voter has been able to provide the snapshot that this replica needs. Returns
    /// true once `lacks_source` has been true for `DECISION_TIMEOUT`.
    fn update_stranded(&mut self, lacks_source: bool, now: Instant) -> bool {
        self.stranded_since = lacks_source.then(|| self.stranded_since.unwrap_or(now));
        self.stranded_since.is_some_and(|since| now >= since.after(DECISION_TIMEOUT))
    }
}

impl LocalNode {
    /// Stores the digest of a member, and compares all digests at that entry with this node's own. A digest
    /// of this node is also sent to all peers. Returns true if the diagnosis on this node's replica has
    /// changed, or the trust in it.
    pub(super) fn on_digest(&mut self, from: NodeId, digest: Digest) -> bool {
        let own_id = self.id();
        if self.diagnosis_of(from).is_some_and(|diagnosis| !diagnosis.admits(digest.index)) {
            return false;
        }
        if from == own_id {
            self.comparisons.send(&self.sessions, digest);
        }

        let Some(group) = &self.group else { return false };
        let comparison = &mut self.comparisons;
        comparison.add(group, from, digest);
        let Some(own_digest) = comparison.digest_at(own_id, digest.index) else { return false };

        let diagnosis = self.record.diagnosis;
        let new_diagnosis = match comparison.tally(group, &own_digest) {
            Tally::Confirmed => {
                comparison.confirmed = comparison.confirmed.max(own_digest.index);
                comparison.contested.take_if(|(index, _)| *index <= own_digest.index);
                // The confirmation clears the diagnosis, unless that is a dispute about a later entry.
                diagnosis.filter(
                    |diagnosis| matches!(diagnosis, Diagnosis::Disputed(index) if *index > own_digest.index),
                )
            }
            // Rule cluster.differs.again: A replica that differs again after a copy does not serve again.
            Tally::Outvoted if comparison.was_repaired => Some(Diagnosis::Quarantined(own_digest.index)),
            Tally::Outvoted => Some(Diagnosis::Outvoted(own_digest.index)),
            Tally::Contested if own_digest.index > comparison.confirmed => {
                comparison.contest(group, &own_digest, self.now);
                diagnosis
            }
            Tally::Contested | Tally::Open => diagnosis,
        };
        self.set_diagnosis(new_diagnosis);
        new_diagnosis != diagnosis || self.trust() != self.comparisons.trust
    }

    /// Updates the diagnosis from timeouts, from the state of the group, and from the latest greetings.
    pub(super) fn review_diagnosis(&mut self) {
        for (_, greeting) in self.peers.members().filter(|(peer, _)| peer.relation == Relation::Accepted) {
            if let Some(diagnosis) = greeting.diagnosis {
                self.comparisons.apply_diagnosis(greeting.id, diagnosis);
            }
        }

        if let Some(group) = &self.group {
            let diagnosis = self.record.diagnosis;
            let lacks_source = diagnosis.is_some_and(Diagnosis::is_rejected) && self.lacks_source(group);
            let dispute = self.comparisons.take_dispute(group, self.now);
            let is_stranded = self.comparisons.update_stranded(lacks_source, self.now);

            let new_diagnosis = match diagnosis {
                // Rule cluster.differs.disputed: A replica that differs without a majority is not trusted.
                None | Some(Diagnosis::Repaired(_)) if dispute.is_some() => dispute.map(Diagnosis::Disputed),
                Some(Diagnosis::Outvoted(_)) if !group.lacks_state => {
                    Some(Diagnosis::Repaired(group.applied))
                }
                // Rule cluster.differs.no-source: Replicas that have outvoted each other keep their states.
                Some(Diagnosis::Outvoted(index) | Diagnosis::Quarantined(index)) if is_stranded => {
                    Some(Diagnosis::Disputed(index))
                }
                Some(Diagnosis::Disputed(_)) if self.has_only_state(group) => None,
                None | Some(_) => diagnosis,
            };
            self.set_diagnosis(new_diagnosis);
        }

        self.condition.differs = self.record.diagnosis.is_some_and(|diagnosis| !diagnosis.is_trusted());
    }

    /// Returns true if no running voter has a trusted state from which to send a snapshot, although this node
    /// and a quorum still have their states.
    fn lacks_source(&self, group: &GroupStatus) -> bool {
        let has_state = |node| self.condition_of(node).is_some_and(|condition| !condition.has_lost_state);
        let is_trusted = |node| self.diagnosis_of(node).is_none_or(Diagnosis::is_trusted);
        has_state(self.id())
            && is_quorum(group, has_state)
            && !voters(group).any(|node| has_state(node) && is_trusted(node))
    }

    /// Returns true if this node is the only voter that has not lost its state. An operator ends a dispute by
    /// erasing the states of all voters but one.
    fn has_only_state(&self, group: &GroupStatus) -> bool {
        let has_lost_state = |node| self.condition_of(node).is_some_and(|condition| condition.has_lost_state);
        has_vote(group, self.id()) && voters(group).all(|node| has_lost_state(node) != (node == self.id()))
    }

    /// Stores the diagnosis on this node's replica. `None` means that the replica is trusted.
    fn set_diagnosis(&mut self, diagnosis: Option<Diagnosis>) {
        let previous = core::mem::replace(&mut self.record.diagnosis, diagnosis);
        if previous == diagnosis {
            return;
        }
        self.save();

        let id = self.id();
        let comparison = &mut self.comparisons;
        comparison.was_repaired |= matches!(diagnosis, Some(Diagnosis::Repaired(_)));
        // The digests of a rejected state take no further part in comparisons.
        if diagnosis.is_some_and(Diagnosis::is_rejected) {
            comparison.digests.remove(&id);
            comparison.differing.clear();
            comparison.contested = None;
        }
    }

    fn trust(&self) -> Trust {
        match self.record.diagnosis.map_or(Trust::Full, Diagnosis::trust) {
            // Rule cluster.differs.contested: A replica keeps its log as soon as a voter contradicts it.
            Trust::Full if self.comparisons.contested.is_some() => Trust::Doubted,
            trust @ (Trust::Full | Trust::Doubted | Trust::Revoked) => trust,
        }
    }

    /// Tells the wrapped machine how far its state and its snapshot can be trusted.
    pub(super) fn update_trust(&mut self, machine: &mut dyn Group) {
        while self.comparisons.trust != self.trust() {
            self.comparisons.trust = self.trust();
            let is_supported = machine.set_trust(self.now, self.comparisons.trust);
            // If the machine cannot replace its state, the replica is quarantined. It would otherwise wait
            // for a snapshot forever.
            if !is_supported && let Some(Diagnosis::Outvoted(index)) = self.diagnosis_of(self.id()) {
                self.set_diagnosis(Some(Diagnosis::Quarantined(index)));
            }
        }
        machine.confirm_state(self.comparisons.host_bound.unwrap_or(self.comparisons.confirmed));
    }

    /// Resends this node's recent digests while replicas still differ. A peer may have missed the digests, or
    /// may have been down.
    pub(super) fn repeat_digests(&mut self) {
        let is_disputed = |node| matches!(self.diagnosis_of(node), Some(Diagnosis::Disputed(_)));
        let is_open = !self.comparisons.differing.is_empty()
            || is_disputed(self.id())
            || self.sessions.iter().any(|session| is_disputed(session.id));
        if !is_open {
            return;
        }

        let repeated = self.comparisons.digests.get(&self.id()).cloned().unwrap_or_default();
        for digest in repeated {
            self.comparisons.send(&self.sessions, digest);
        }
    }

    /// Returns true if a quorum has rejected the state of this node.
    pub(super) fn is_rejected(&self) -> bool {
        self.record.diagnosis.is_some_and(Diagnosis::is_rejected)
    }

    pub(super) const fn is_quarantined(&self) -> bool {
        matches!(self.record.diagnosis, Some(Diagnosis::Quarantined(_)))
    }

    /// The problems that the comparisons have found: first those of this node, then the peers that differ.
    pub(super) fn differences(&self) -> Vec<Problem> {
        let own_problem = self.record.diagnosis.and_then(|diagnosis| match diagnosis {
            Diagnosis::Disputed(index) => Some(Problem::Disputed { index }),
            Diagnosis::Outvoted(index) => Some(Problem::Outvoted { index }),
            Diagnosis::Quarantined(index) => Some(Problem::Quarantined { index }),
            Diagnosis::Repaired(_) => None,
        });
        let mut problems = Vec::from_iter(own_problem);

        let has_peer_diagnoses = self.peers.members().any(|(_, greeting)| greeting.diagnosis.is_some());
        if let Some(group) = &self.group {
            let differs = |node: &NodeId| {
                self.comparisons.differing.contains_key(node)
                    || (has_peer_diagnoses && self.diagnosis_of(*node).is_some_and(Diagnosis::is_rejected))
            };
            let peers =
                group.members.iter().filter(|member| member.role.is_member() && member.id != self.id());
            let nodes = peers.map(|member| member.id).filter(differs);
            problems.extend(nodes.map(|node| Problem::Differs { node }));
        }
        problems
    }

    /// The diagnosis on the replica of `node`. For a peer, the diagnosis is taken from its latest greeting.
    fn diagnosis_of(&self, node: NodeId) -> Option<Diagnosis> {
        if node == self.id() {
            return self.record.diagnosis;
        }
        let (_, greeting) = self.related(Relation::Accepted).find(|(_, greeting)| greeting.id == node)?;
        greeting.diagnosis
    }
}

fn has_vote(group: &GroupStatus, node: NodeId) -> bool {
    let role = group.role_of(node);
    role.is_member() && role != MemberRole::Learner
}

fn voters(group: &GroupStatus) -> impl Iterator<Item = NodeId> {
    group.members.iter().map(|member| member.id).filter(|node| has_vote(group, *node))
}

/// Returns true if `is_in_set` selects a majority of the old voters and a majority of the new voters.
fn is_quorum(group: &GroupStatus, is_in_set: impl Fn(NodeId) -> bool) -> bool {
    use MemberRole::{Demoting, Incoming, Outgoing, Voter};

    let is_majority = |roles: &[MemberRole]| {
        let side = group.members.iter().filter(|member| roles.contains(&member.role));
        // Rule cluster.digest.majority: A replica gives up its state only if a majority agrees on another.
        side.clone().filter(|member| is_in_set(member.id)).count() > side.count() / 2
    };
    is_majority(&[Voter, Outgoing, Demoting]) && is_majority(&[Voter, Incoming])
}
