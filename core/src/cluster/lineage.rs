//! Detects that a node has lost data. A node cannot detect the loss from its own storage, but its peers
//! remember its earlier runs.

use crate::NodeId;
use core::num::NonZeroU64;
use serde::{Deserialize, Serialize};

/// Identifies one run of a node: the number of the run on this storage, counted from 1, and 32 random bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(NonZeroU64);

/// Precedes the first run.
impl Default for Incarnation {
    fn default() -> Self {
        Self(NonZeroU64::MIN)
    }
}

impl Incarnation {
    /// A placeholder that no node ever runs under. Recording it for a peer makes that peer conclude that it
    /// has lost data.
    const REJECTED: Self = Self(NonZeroU64::MAX);

    /// The count in the upper 32 bits, and the random bits in the lower ones.
    pub const fn get(self) -> u64 {
        self.0.get()
    }

    const fn count(self) -> u64 {
        self.get() >> 32
    }
}

/// What a node tells one peer about its own incarnation and about the peer's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Claim {
    /// The current incarnation of the sender.
    incarnation: Incarnation,
    /// The sender has new storage, and still waits for some of its peers.
    is_new: bool,
    /// The incarnation of the receiver that the sender has recorded.
    remembered: Option<Incarnation>,
    /// Confirms the receiver's latest claim, by echoing the `incarnation` and `remembered` of that claim. The
    /// sender confirms a claim only if the sender's storage lists the remembered incarnation. The
    /// confirmation thus shows that the sender has lost no data that the receiver knows of.
    checked: Option<(Incarnation, Option<Incarnation>)>,
}

impl Claim {
    /// The current incarnation of the sender.
    pub const fn incarnation(&self) -> Incarnation {
        self.incarnation
    }
}

/// The consequence of a [`Claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Finding {
    /// The lineage is unchanged.
    Nothing,
    /// The peer has a new incarnation. Store the lineage before handling that peer's messages.
    Recorded,
    /// This node has lost data. Store the lineage, and stop: the node must return under a new ID.
    DataLost,
}

/// Whether the storage of a node can be trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum Standing {
    /// The storage is new, and some peers have not yet confirmed that they have recorded no earlier
    /// incarnation of this node.
    #[default]
    New,
    Confirmed,
    /// A peer remembers an incarnation that this storage does not list.
    Lost,
}

/// The last `RUNS` incarnations of a node, and the latest incarnation of up to `PEERS` other nodes. The
/// lineage is stored with the log.
///
/// A node records the incarnation of a peer before it handles any message from that peer. If the peer later
/// does not list that incarnation, the peer's storage was erased or is an old copy. This check misses a copy
/// that was taken during the recorded incarnation. A leader detects such a copy by its missing entries: see
/// [`reject`](Self::reject).
///
/// Two nodes exchange [claims](Self::claim) until both [are settled](Self::is_settled). Claims may be lost,
/// duplicated or delayed.
///
/// ```
/// use quorate::NodeId;
/// use quorate::cluster::{Finding, Lineage};
///
/// let [one, two] = [1, 2].map(NodeId::new);
/// let mut first = Lineage::<2>::default();
/// let mut second = Lineage::<2>::default();
/// first.begin(0x1111);
/// second.begin(0x2222);
///
/// let mut reply = second.claim(one, None);
/// for _ in 0..3 {
///     let claim = first.claim(two, Some(&reply));
///     let _ = second.on_claim(one, &claim);
///     second.confirm([Some(&claim)]);
///
///     reply = second.claim(one, Some(&claim));
///     let _ = first.on_claim(two, &reply);
///     first.confirm([Some(&reply)]);
/// }
/// assert!(first.admits(two, &reply));
///
/// // The second board is erased.
/// let mut erased = Lineage::<2>::default();
/// erased.begin(0x3333);
/// assert!(!first.admits(two, &erased.claim(one, None)));
/// assert_eq!(erased.on_claim(one, &first.claim(two, None)), Finding::DataLost);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lineage<const PEERS: usize, const RUNS: usize = 16> {
    standing: Standing,
    /// Oldest first.
    own: heapless::Vec<Incarnation, RUNS>,
    peers: heapless::Vec<(NodeId, Incarnation), PEERS>,
}

impl<const PEERS: usize, const RUNS: usize> Lineage<PEERS, RUNS> {
    /// Begins an incarnation. `random` must differ between starts. Store the lineage before the first claim.
    pub fn begin(&mut self, random: u32) {
        const { assert!(RUNS >= 2, "a node lists its current incarnation and the one before") };
        // The upper 32 bits count the runs, and the lower 32 bits are random.
        let bits = (self.incarnation().count() + 1) << 32 | u64::from(random);
        let incarnation = NonZeroU64::new(bits).map(Incarnation).unwrap_or_default();

        if self.own.is_full() {
            self.own.remove(0);
        }
        let fits = self.own.push(incarnation).is_ok();
        assert!(fits, "the oldest incarnation was evicted");
    }

    /// The current incarnation of this node.
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub fn incarnation(&self) -> Incarnation {
        self.own.last().copied().unwrap_or_default()
    }

    /// The claim to send to a peer. `peer_claim` is the latest claim from that peer.
    pub fn claim(&self, peer: NodeId, peer_claim: Option<&Claim>) -> Claim {
        // Rule cluster.lineage.checked: A node vouches only for an incarnation that it lists.
        let confirmed = peer_claim.filter(|claim| self.lists(claim.remembered) && !self.has_lost_data());
        Claim {
            incarnation: self.incarnation(),
            is_new: self.standing == Standing::New,
            remembered: self.remembered(peer),
            checked: confirmed.map(|claim| (claim.incarnation, claim.remembered)),
        }
    }

    /// Processes the claim of a peer. Once `PEERS` peers are recorded, no further peer is admitted.
    pub fn on_claim(&mut self, peer: NodeId, peer_claim: &Claim) -> Finding {
        // This node may have voted or acknowledged entries in an incarnation that its storage does not list.
        // Without the data of that incarnation, the node could vote twice in a term, or help to elect a
        // leader that lacks committed entries.
        // Rule cluster.lineage.lost: A node has lost data if a peer remembers an incarnation that the node
        // does not list.
        if self.is_disputed_by(peer_claim) {
            self.standing = Standing::Lost;
            return Finding::DataLost;
        }

        let remembered = self.remembered(peer);
        // The peer's new incarnation is recorded only if the peer confirms that its storage lists the one
        // recorded so far. Recording it unchecked would overwrite the only evidence that the peer has lost
        // data.
        // Rule cluster.lineage.descends: An incarnation replaces only one from which it descends.
        let descends = peer_claim.checked == Some((self.incarnation(), remembered));
        let is_new_incarnation = descends && !peer_claim.is_new && remembered != Some(peer_claim.incarnation);
        if !is_new_incarnation {
            return Finding::Nothing;
        }

        let is_recorded = self.record(peer, peer_claim.incarnation);
        if is_recorded { Finding::Recorded } else { Finding::Nothing }
    }

    /// Returns true if the peer remembers an incarnation that this node does not list. Either this node has
    /// lost data, or the peer has talked to a copy of this node. [`on_claim`](Self::on_claim) assumes a loss
    /// of data.
    pub fn is_disputed_by(&self, peer_claim: &Claim) -> bool {
        !self.lists(peer_claim.remembered)
    }

    /// Lets a node with new storage participate, once each of its peers has answered. `claims` has the latest
    /// claim of each peer. Returns whether the lineage has changed.
    ///
    /// A node whose ID was never used has nothing to wait for, and passes no claims.
    pub fn confirm<'c>(&mut self, claims: impl IntoIterator<Item = Option<&'c Claim>>) -> bool {
        // New storage looks the same as erased storage, and a single peer may be the only one that remembers
        // an earlier incarnation.
        // Rule cluster.lineage.new: A node with new storage participates only after all peers have answered
        // it.
        let has_answers = claims.into_iter().all(|claim| claim.is_some_and(|claim| self.is_answer(claim)));
        let is_confirmed = self.standing == Standing::New && has_answers;
        if is_confirmed {
            self.standing = Standing::Confirmed;
        }
        is_confirmed
    }

    /// Returns true if this node may handle the messages of the incarnation that made the claim, once the
    /// lineage is stored.
    pub fn admits(&self, peer: NodeId, peer_claim: &Claim) -> bool {
        // Rule cluster.lineage.recorded: A node handles messages only of the incarnation that it has
        // recorded.
        let is_recorded = self.remembered(peer) == Some(peer_claim.incarnation);
        is_recorded && self.standing == Standing::Confirmed && self.is_answer(peer_claim)
    }

    /// Returns true if this node and the peer admit each other's messages. This node then need not repeat its
    /// claim.
    pub fn is_settled(&self, peer: NodeId, peer_claim: &Claim) -> bool {
        self.admits(peer, peer_claim) && peer_claim.remembered == Some(self.incarnation())
    }

    /// Shuts out a peer that has lost entries which it had acknowledged: see
    /// [`Raft::outdated_followers`](crate::Raft::outdated_followers). The next claim of this node tells the
    /// peer that it has lost data. Returns whether the lineage has changed.
    pub fn reject(&mut self, peer: NodeId) -> bool {
        if self.has_rejected(peer) {
            return false;
        }
        self.record(peer, Incarnation::REJECTED)
    }

    pub(super) fn has_rejected(&self, peer: NodeId) -> bool {
        self.remembered(peer) == Some(Incarnation::REJECTED)
    }

    /// The incarnation of a peer that this node has recorded.
    pub fn remembered(&self, peer: NodeId) -> Option<Incarnation> {
        self.peers.iter().find(|(id, _)| *id == peer).map(|(_, incarnation)| *incarnation)
    }

    /// Returns true if this node has recorded any peer.
    #[cfg(feature = "alloc")]
    pub(super) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Returns true if this node still waits for its peers to [confirm](Self::confirm) it.
    pub fn is_new(&self) -> bool {
        self.standing == Standing::New
    }

    /// Returns true after [`Finding::DataLost`], also in later incarnations.
    pub fn has_lost_data(&self) -> bool {
        self.standing == Standing::Lost
    }

    /// Frees space by forgetting the peers that have left the cluster permanently.
    pub fn forget(&mut self, has_left: impl Fn(NodeId) -> bool) {
        self.peers.retain(|(peer, _)| !has_left(*peer));
    }

    /// Returns true if a claim answers the current incarnation of this node, and reveals no loss.
    pub fn is_answer(&self, peer_claim: &Claim) -> bool {
        // Rule cluster.lineage.recent: A claim from before this incarnation says nothing about the node's
        // current data.
        let is_recent = peer_claim
            .checked
            .is_some_and(|(echoed_incarnation, _)| echoed_incarnation == self.incarnation());
        is_recent && self.lists(peer_claim.remembered)
    }

    /// Returns true if this node has run on its current storage under the incarnation that a peer remembers,
    /// or if the peer remembers none. Only the last `RUNS` incarnations are stored. An older incarnation
    /// cannot be checked, and is accepted.
    fn lists(&self, remembered: Option<Incarnation>) -> bool {
        let oldest_count = self.own.first().map_or(0, |oldest| oldest.count());
        remembered
            .is_none_or(|remembered| remembered.count() < oldest_count || self.own.contains(&remembered))
    }

    /// Replaces the recorded incarnation of a peer. Returns false if there is no space for another peer.
    fn record(&mut self, peer: NodeId, incarnation: Incarnation) -> bool {
        self.peers.retain(|(id, _)| *id != peer);
        self.peers.push((peer, incarnation)).is_ok()
    }
}
