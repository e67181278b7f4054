//! Compares the replicas of each group, and repairs a replica that differs from a majority.
//!
//! **Guarantees.** A comparison never costs a node its ID, its log or its vote, so it never costs a group its
//! majority. A replica gives up its state only if it contradicts a quorum of voters that agree with each
//! other in both state and replies. The replica keeps its old state until a leader's copy is durable. It
//! serves nothing meanwhile, even after a restart. Without such a quorum, no replica gives up anything: each
//! keeps its last snapshot and the log after it, so that a corrected program can replay them.
//!
//! **Assumes** that a quorum which agrees is right. A difference is found only at the next digest, so a
//! replica serves until then. A host that can cause a comparison holds each new snapshot back until a quorum
//! has [confirmed](super::Cluster::confirmed) its state.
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
//! **How it works.** Each node sends its digests to all peers, and judges only its own replicas. It stores
//! each [`Verdict`] in its record, and reports it in its greetings. Digests of different schemes are not
//! compared. A learner is judged like a voter, but its digest counts in no quorum. In a joint configuration,
//! a quorum is a majority of both the old and the new voters.

use super::admission::{PeerSession, Relation};
use super::member::LocalNode;
use super::status::Problem;
use crate::groups::{GroupStatus, Groups, MemberRole, Trust};
use crate::{GroupId, Index, Instant, NodeId};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// The number of digests that are kept of each node in each group. Replicas reach an entry at different
/// times.
const KEPT_DIGESTS: usize = 8;
/// The number of digests that may wait to be sent. Further ones are dropped, which only skips a comparison.
const MAX_QUEUED_DIGESTS: usize = 4096;
/// A replica waits this long for the digests and the greetings that are on their way, before it concludes
/// that no quorum agrees, or that no voter can give a copy.
const DECISION_TIMEOUT: Duration = Duration::from_secs(2);

/// Hashes of a replica of a group. All replicas compute them after the same entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The group whose replica was hashed.
    pub group: GroupId,
    /// The last applied entry.
    pub index: Index,
    /// Names the way in which the hashes are computed. Only hashes of one scheme are compared.
    pub scheme: u8,
    /// The hash of the state, unless the replica has skipped it. No comparison is decided without it.
    pub state: Option<u64>,
    /// The hash of the replies since the previous digest, if the replica has computed all of them.
    pub replies: Option<u64>,
}

impl Digest {
    /// Returns true if both digests have a hash of the same part, and these hashes differ.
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

/// What the comparisons have shown about a node's own replica. A trusted replica has no verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Verdict {
    /// The replica differs from a voter at this entry, and no quorum agrees with either. It applies entries,
    /// so that a later comparison can decide.
    Disputed(Index),
    /// A quorum agrees on another digest at this entry. The replica waits for a copy.
    Outvoted(Index),
    /// The replica has received a copy, and serves. Its digests up to this entry may be those of its old
    /// state. The host may not have stored the copy yet, so the verdict stays until a quorum confirms the new
    /// state.
    Repaired(Index),
    /// The replica was outvoted at this entry, and a copy does not help. It applies entries only so that its
    /// log stays bounded.
    Quarantined(Index),
}

impl Verdict {
    /// Returns true if the replica serves, and may give copies.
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

    const fn after_restart(self) -> Self {
        match self {
            Self::Disputed(_) => self,
            Self::Outvoted(index) | Self::Repaired(index) | Self::Quarantined(index) => Self::Outvoted(index),
        }
    }
}

pub(super) type Verdicts = BTreeMap<GroupId, Verdict>;

/// The volatile part of the comparisons of a node.
#[derive(Debug, Default)]
pub(super) struct Comparisons {
    groups: BTreeMap<GroupId, Comparison>,
    /// Changes that the machine has not learned yet.
    trust_due: BTreeMap<GroupId, Trust>,
    digests_due: VecDeque<(PeerSession, Digest)>,
}

impl Comparisons {
    /// Continues with the verdicts of an earlier run.
    pub(super) fn restore(verdicts: &mut Verdicts) -> Self {
        let mut comparisons = Self::default();
        for (group, verdict) in verdicts {
            *verdict = verdict.after_restart();
            comparisons.groups.insert(*group, Comparison::default());
            // Rule cluster.differs.restart: A restart does not make a node trust a state that has differed.
            comparisons.trust_due.insert(*group, verdict.trust());
        }
        comparisons
    }

    pub(super) fn confirmed(&self, group: GroupId) -> Index {
        self.groups.get(&group).map(|comparison| comparison.confirmed).unwrap_or_default()
    }

    pub(super) fn plan_digest(&mut self) -> Option<(PeerSession, Digest)> {
        self.digests_due.pop_front()
    }

    fn send(&mut self, sessions: &[PeerSession], digest: Digest) {
        if self.digests_due.len() < MAX_QUEUED_DIGESTS {
            self.digests_due.extend(sessions.iter().map(|session| (*session, digest)));
        }
    }
}

/// The comparison of one group.
#[derive(Debug, Default)]
struct Comparison {
    /// The latest digests of each member, the oldest first.
    digests: BTreeMap<NodeId, VecDeque<Digest>>,
    /// The peers that have contradicted this replica and not confirmed it since, each with the index of the
    /// contradiction.
    differing: BTreeMap<NodeId, Index>,
    /// The last entry at which a quorum has confirmed this replica.
    confirmed: Index,
    /// An index at which a voter contradicts this replica, and since when no quorum has decided between them.
    contested: Option<(Index, Instant)>,
    /// Since when this replica has needed a copy that no voter can give.
    stranded_since: Option<Instant>,
    /// This replica has received a copy since the node started.
    was_repaired: bool,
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

impl Comparison {
    /// Stores a digest. A sender that replays its log sends a second digest for the same index, which
    /// replaces the first.
    fn add(&mut self, group: &GroupStatus, from: NodeId, digest: Digest) {
        let kept = self.digests.entry(from).or_default();
        kept.retain(|kept| kept.index != digest.index);
        kept.insert(kept.partition_point(|kept| kept.index < digest.index), digest);
        if kept.len() > KEPT_DIGESTS {
            kept.pop_front();
        }

        self.digests.retain(|node, _| group.role_of(*node).is_member());
        self.differing.retain(|node, _| group.role_of(*node).is_member());
    }

    fn digest_at(&self, node: NodeId, index: Index) -> Option<Digest> {
        self.digests.get(&node)?.iter().find(|digest| digest.index == index).copied()
    }

    /// Compares the digest of this node, `own`, with those of its peers at the same entry.
    fn tally(&mut self, group: &GroupStatus, own: &Digest) -> Tally {
        let members = group.members.iter().map(|member| member.id);
        let digests = members.filter_map(|node| Some((node, self.digest_at(node, own.index)?)));
        let digests: BTreeMap<_, _> = digests.filter(|(_, digest)| digest.scheme == own.scheme).collect();

        for (&node, digest) in &digests {
            let is_latest = self.differing.get(&node).is_none_or(|index| *index <= own.index);
            if is_latest && digest.contradicts(own) {
                self.differing.insert(node, own.index);
            } else if is_latest && digest.confirms(own) {
                self.differing.remove(&node);
            }
        }

        let has_quorum =
            |holds: &dyn Fn(&Digest) -> bool| is_quorum(group, |node| digests.get(&node).is_some_and(holds));
        // Rule cluster.differs.both: The quorum that outvotes a replica agrees in its state and its replies.
        let agree = |rival: &Digest, other: &Digest| rival.confirms(other) && rival.includes(other);
        let outvotes = |rival: &Digest| has_quorum(&|digest| digest.contradicts(own) && agree(rival, digest));
        let is_contested =
            digests.iter().any(|(node, digest)| has_vote(group, *node) && digest.contradicts(own));

        if has_quorum(&|digest| digest.confirms(own)) {
            Tally::Confirmed
        } else if digests.values().any(outvotes) {
            Tally::Outvoted
        } else if is_contested && !has_quorum(&|digest| digest.includes(own)) {
            Tally::Contested
        } else {
            Tally::Open
        }
    }

    /// Forgets the digests of `node` that `verdict` shows to be those of a rejected state.
    fn apply_verdict(&mut self, node: NodeId, verdict: Verdict) {
        if let Some(kept) = self.digests.get_mut(&node) {
            kept.retain(|digest| verdict.admits(digest.index));
        }
        self.differing.retain(|other, index| *other != node || verdict.admits(*index));
    }

    /// The index of a contradiction that has stayed undecided for too long, if any.
    fn take_dispute(&mut self, group: &GroupStatus, now: Instant) -> Option<Index> {
        if !self.differing.keys().any(|node| has_vote(group, *node)) {
            self.contested = None;
        }
        let overdue = self.contested.take_if(|(_, since)| now >= since.after(DECISION_TIMEOUT));
        overdue.map(|(index, _)| index)
    }

    /// Notes whether this replica lacks a source for its copy. Returns true once it has lacked one for
    /// `DECISION_TIMEOUT`.
    fn update_stranded(&mut self, lacks_source: bool, now: Instant) -> bool {
        self.stranded_since = lacks_source.then(|| self.stranded_since.unwrap_or(now));
        self.stranded_since.is_some_and(|since| now >= since.after(DECISION_TIMEOUT))
    }
}

impl LocalNode {
    /// Compares the digest of a member with the others. This node's own digests are also sent to all peers.
    /// Returns true if the verdict has changed.
    pub(super) fn on_digest(&mut self, from: NodeId, digest: Digest) -> bool {
        let id = self.id();
        if self.verdict_of(from, digest.group).is_some_and(|verdict| !verdict.admits(digest.index)) {
            return false;
        }
        if from == id {
            self.comparisons.send(&self.sessions, digest);
        }

        let Some(group) = self.groups.iter().find(|group| group.group == digest.group) else { return false };
        let comparison = self.comparisons.groups.entry(digest.group).or_default();
        comparison.add(group, from, digest);
        let Some(own) = comparison.digest_at(id, digest.index) else { return false };

        let verdict = self.record.verdicts.get(&own.group).copied();
        let next = match comparison.tally(group, &own) {
            Tally::Confirmed => {
                comparison.confirmed = comparison.confirmed.max(own.index);
                comparison.contested.take_if(|(index, _)| *index <= own.index);
                verdict.filter(|verdict| matches!(verdict, Verdict::Disputed(index) if *index > own.index))
            }
            // Rule cluster.differs.again: A replica that differs again after a copy does not serve again.
            Tally::Outvoted if comparison.was_repaired => Some(Verdict::Quarantined(own.index)),
            Tally::Outvoted => Some(Verdict::Outvoted(own.index)),
            Tally::Contested if own.index > comparison.confirmed => {
                comparison.contested.get_or_insert((own.index, self.now));
                verdict
            }
            Tally::Contested | Tally::Open => verdict,
        };
        self.set_verdict(own.group, next);
        next != verdict
    }

    /// Updates the verdicts from timeouts, from the state of the groups, and from the latest greetings.
    pub(super) fn review_verdicts(&mut self) {
        for (_, theirs) in self.peers.members().filter(|(peer, _)| peer.relation == Relation::Accepted) {
            for (group, verdict) in &theirs.verdicts {
                if let Some(comparison) = self.comparisons.groups.get_mut(group) {
                    comparison.apply_verdict(theirs.id, *verdict);
                }
            }
        }

        let mut changes = Vec::new();
        for group in &self.groups {
            let verdict = self.record.verdicts.get(&group.group).copied();
            let lacks_source = verdict.is_some_and(Verdict::is_rejected) && self.lacks_source(group);
            let Some(comparison) = self.comparisons.groups.get_mut(&group.group) else { continue };
            let dispute = comparison.take_dispute(group, self.now);
            let is_stranded = comparison.update_stranded(lacks_source, self.now);

            let next = match verdict {
                // Rule cluster.differs.disputed: A replica that differs without a majority is not trusted.
                None | Some(Verdict::Repaired(_)) if dispute.is_some() => dispute.map(Verdict::Disputed),
                Some(Verdict::Outvoted(_)) if !group.lacks_state => Some(Verdict::Repaired(group.applied)),
                // Rule cluster.differs.no-source: Replicas that have outvoted each other keep their states.
                Some(Verdict::Outvoted(index) | Verdict::Quarantined(index)) if is_stranded => {
                    Some(Verdict::Disputed(index))
                }
                Some(Verdict::Disputed(_)) if self.has_only_state(group) => None,
                None | Some(_) => verdict,
            };
            if next != verdict {
                changes.push((group.group, next));
            }
        }
        for (group, verdict) in changes {
            self.set_verdict(group, verdict);
        }

        self.condition.differs = self.record.verdicts.values().any(|verdict| !verdict.is_trusted());
    }

    /// Returns true if no running voter can give a copy, although this node and a quorum still have their
    /// states.
    fn lacks_source(&self, group: &GroupStatus) -> bool {
        let has_state = |node| self.condition_of(node).is_some_and(|condition| !condition.has_lost_state);
        let is_trusted = |node| self.verdict_of(node, group.group).is_none_or(Verdict::is_trusted);
        has_state(self.id())
            && is_quorum(group, has_state)
            && !voters(group).any(|node| has_state(node) && is_trusted(node))
    }

    /// Returns true if this node is the only voter that has not lost its state. That is how an operator ends
    /// a dispute.
    fn has_only_state(&self, group: &GroupStatus) -> bool {
        let has_lost_state = |node| self.condition_of(node).is_some_and(|condition| condition.has_lost_state);
        has_vote(group, self.id()) && voters(group).all(|node| has_lost_state(node) != (node == self.id()))
    }

    fn set_verdict(&mut self, group: GroupId, verdict: Option<Verdict>) {
        let previous = match verdict {
            Some(verdict) => self.record.verdicts.insert(group, verdict),
            None => self.record.verdicts.remove(&group),
        };
        if previous == verdict {
            return;
        }
        self.save();
        self.comparisons.trust_due.insert(group, verdict.map_or(Trust::Full, Verdict::trust));

        let id = self.id();
        let comparison = self.comparisons.groups.entry(group).or_default();
        comparison.was_repaired |= matches!(verdict, Some(Verdict::Repaired(_)));
        if verdict.is_some_and(Verdict::is_rejected) {
            comparison.digests.remove(&id);
            comparison.differing.clear();
            comparison.contested = None;
        }
    }

    /// Tells the machine how far it may trust its states.
    pub(super) fn update_trust(&mut self, groups: &mut dyn Groups) {
        while let Some((group, trust)) = self.comparisons.trust_due.pop_first() {
            let is_supported = groups.set_trust(self.now, group, trust);
            // A machine that cannot replace its state would wait for a copy forever.
            if !is_supported && let Some(Verdict::Outvoted(index)) = self.verdict_of(self.id(), group) {
                self.set_verdict(group, Some(Verdict::Quarantined(index)));
            }
        }
    }

    /// Sends this node's digests again while a difference is open. A peer may have missed them, or have been
    /// down.
    pub(super) fn repeat_digests(&mut self) {
        let mut repeated = Vec::new();
        for (group, comparison) in &self.comparisons.groups {
            let is_disputed = |node| matches!(self.verdict_of(node, *group), Some(Verdict::Disputed(_)));
            let is_open = !comparison.differing.is_empty()
                || is_disputed(self.id())
                || self.sessions.iter().any(|session| is_disputed(session.id));
            if is_open {
                repeated.extend(comparison.digests.get(&self.id()).into_iter().flatten().copied());
            }
        }
        for digest in repeated {
            self.comparisons.send(&self.sessions, digest);
        }
    }

    /// Returns true if a quorum has rejected the state that this node has in some group.
    pub(super) fn is_rejected(&self) -> bool {
        self.record.verdicts.values().any(|verdict| verdict.is_rejected())
    }

    pub(super) fn is_quarantined(&self) -> bool {
        self.record.verdicts.values().any(|verdict| matches!(verdict, Verdict::Quarantined(_)))
    }

    /// The problems that the comparisons have found: first those of this node, then the peers that differ.
    pub(super) fn differences(&self) -> Vec<Problem> {
        let own = self.record.verdicts.iter().filter_map(|(&group, verdict)| match *verdict {
            Verdict::Disputed(index) => Some(Problem::Disputed { group, index }),
            Verdict::Outvoted(index) => Some(Problem::Outvoted { group, index }),
            Verdict::Quarantined(index) => Some(Problem::Quarantined { group, index }),
            Verdict::Repaired(_) => None,
        });
        let mut problems = Vec::from_iter(own);

        let has_peer_verdicts = self.peers.members().any(|(_, theirs)| !theirs.verdicts.is_empty());
        for group in &self.groups {
            let differing = self.comparisons.groups.get(&group.group).map(|comparison| &comparison.differing);
            let differs = |node: &NodeId| {
                differing.is_some_and(|differing| differing.contains_key(node))
                    || (has_peer_verdicts
                        && self.verdict_of(*node, group.group).is_some_and(Verdict::is_rejected))
            };
            let peers =
                group.members.iter().filter(|member| member.role.is_member() && member.id != self.id());
            let nodes = peers.map(|member| member.id).filter(differs);
            problems.extend(nodes.map(|node| Problem::Differs { group: group.group, node }));
        }
        problems
    }

    /// The verdict of this node, or the one in the last greeting of a peer.
    fn verdict_of(&self, node: NodeId, group: GroupId) -> Option<Verdict> {
        if node == self.id() {
            return self.record.verdicts.get(&group).copied();
        }
        let (_, theirs) = self.related(Relation::Accepted).find(|(_, theirs)| theirs.id == node)?;
        theirs.verdicts.get(&group).copied()
    }
}

fn has_vote(group: &GroupStatus, node: NodeId) -> bool {
    let role = group.role_of(node);
    role.is_member() && role != MemberRole::Learner
}

fn voters(group: &GroupStatus) -> impl Iterator<Item = NodeId> {
    group.members.iter().map(|member| member.id).filter(|node| has_vote(group, *node))
}

/// Returns true if `holds` for a majority of the old voters, and for one of the new voters.
fn is_quorum(group: &GroupStatus, holds: impl Fn(NodeId) -> bool) -> bool {
    use MemberRole::{Demoting, Incoming, Outgoing, Voter};

    let is_majority = |roles: &[MemberRole]| {
        let side = group.members.iter().filter(|member| roles.contains(&member.role));
        // Rule cluster.digest.majority: A replica gives up its state only if a majority agrees on another.
        side.clone().filter(|member| holds(member.id)).count() > side.count() / 2
    };
    is_majority(&[Voter, Outgoing, Demoting]) && is_majority(&[Voter, Incoming])
}
