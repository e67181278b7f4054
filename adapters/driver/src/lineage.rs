//! Detects that a node has lost data that it acknowledged.
//!
//! A node with an empty or outdated data directory has forgotten votes and entries. If it votes or counts
//! towards a quorum, acknowledged writes can be lost. Its own directory cannot show that, but its peers can:
//!
//! - Each run of a node is an [`Incarnation`]. The node lists its own incarnations in its data directory.
//! - Before a node handles the first message of a peer's incarnation, it records that incarnation durably.
//! - In the handshake, each node names the incarnation that it remembers of the other. If the other does not
//!   list it, it has lost data: it stops, and does not start again on this directory.
//! - A node with a new directory joins after all peers have confirmed that they remember no incarnation of
//!   it. So a new cluster starts once all its nodes run, and an emptied majority cannot start over while
//!   another node has the data.
//!
//! The nodes of a new cluster also agree on a [`ClusterKey`]. Nodes with different keys ignore each other, so a wrong
//! address, or a node of an earlier cluster at the same addresses, is not taken for lost data.
//!
//! An outdated copy is accepted by peers that handled no message since the copy was made, until a peer that did
//! connects. A copy made while the node ran is noticed by the leader, which remembers what the node had acknowledged:
//! [`Lineage::reject`]. If no node is left that remembers, nobody can notice.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use quorate::NodeId;
use serde::{Deserialize, Serialize};

use crate::clock::random_seed;
use crate::storage::StorageError;
use crate::sync::{Mutex, lock};

/// Incarnations that a node lists. Older ones that a peer remembers are taken as listed.
const MAX_LISTED: usize = 1024;

/// One run of a node: its number on this data directory, counted from 1, and 32 random bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Incarnation(u64);

/// An incarnation that no node lists.
const REJECTED: Incarnation = Incarnation(u64::MAX);

/// The random number of a cluster, drawn when it is made. It tells clusters apart that have the same settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterKey(u64);

/// The file of a [`Lineage`], beside the log.
pub trait LineageFile: Send {
    /// Reads the file. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// The device failed.
    fn read(&mut self) -> Result<Option<Vec<u8>>, StorageError>;

    /// Replaces the file durably. After a crash, it has either the old or the new content.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    fn replace(&mut self, bytes: &[u8]) -> Result<(), StorageError>;
}

/// The incarnations of a node, and those that it remembers of its peers.
///
/// Handshakes, [`reject`](Self::reject) and [`close`](Self::close) may block on the disk. All other methods return at once.
pub struct Lineage {
    /// Locked during each change, before the state. `None` after the node has stopped.
    file: Mutex<Option<Box<dyn LineageFile>>>,
    /// Not locked while the file is written.
    state: Mutex<LineageState>,
}

struct LineageState {
    /// The content of the file.
    record: LineageRecord,
    peers: BTreeSet<NodeId>,
    /// A peer that remembers an incarnation that this node does not list.
    data_lost: Option<NodeId>,
    /// Peers whose last handshake showed that they have lost data.
    lost_peers: BTreeSet<NodeId>,
    removed_peers: BTreeSet<NodeId>,
    /// The node waits for others that remember it, before it starts a new cluster.
    is_founding: bool,
    addresses: Addresses,
    /// Addresses of the peers that belong to the same cluster, as they stated them.
    peer_addresses: BTreeMap<NodeId, Addresses>,
}

/// What a node tells its peers about itself: its addresses, as `host:port`. Empty if it has none, or if it is longer than
/// 254 bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    /// Address for other nodes.
    pub peers: String,
    /// Address for clients.
    pub clients: String,
    /// Highest version of the application's commands that the node can read. 0 if they have no versions.
    pub version: u8,
}

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LineageRecord {
    /// The incarnations of this node, oldest first.
    own: Vec<Incarnation>,
    /// Peers that remember no incarnation of this node, asked while its directory was new. The node joins once all have
    /// confirmed that.
    #[serde(rename = "cleared_by")]
    confirmed_by: BTreeSet<NodeId>,
    /// A peer that remembers an incarnation that is not in `own`. Only a node that had joined stores it: a new one
    /// meets its peers again.
    data_lost: Option<NodeId>,
    /// The last incarnation of each peer whose messages this node handled.
    peers: BTreeMap<NodeId, Incarnation>,
    /// The cluster. Provisional until the node joins.
    cluster: ClusterKey,
}

/// The greeting that each end sends in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Greeting {
    pub(crate) membership: Membership,
    /// The incarnation that the sender remembers of the receiver.
    pub(crate) remembered: Option<Incarnation>,
    /// Cluster of the sender. Provisional if the sender is new, and 0 if it has lost the key.
    pub(crate) cluster: ClusterKey,
    /// Addresses of the sender.
    pub(crate) addresses: Addresses,
}

/// A connecting node's description of itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Introduction {
    pub(crate) incarnation: Incarnation,
    pub(crate) greeting: Greeting,
}

/// Participation of a node in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Membership {
    /// A peer remembers data that the node does not have.
    DataLost = 0,
    /// The node votes and counts towards quorums.
    Joined = 1,
    /// The data directory is new, and some peers have not confirmed that yet.
    New = 2,
    /// The receiver was removed from the cluster.
    ReceiverRemoved = 3,
    /// The receiver is unknown, and does not have the key of the cluster.
    ReceiverUnknown = 4,
}

impl ClusterKey {
    /// Draws a key for a new cluster.
    #[must_use]
    pub fn random() -> Self {
        Self(random_seed().max(1))
    }

    /// Reads the key of a node that does not run. Returns `None` if the file that has it is missing or damaged.
    pub(crate) fn read(file: &mut dyn LineageFile) -> Option<Self> {
        let record = LineageRecord::read(file).ok()??;
        Some(record.cluster).filter(|key| *key != Self::default())
    }

    /// The number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// A key with this number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }
}

impl fmt::Display for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Incarnation {
    fn after(previous: Option<&Self>) -> Self {
        let count = previous.map_or(0, |previous| previous.count()) + 1;
        Self(count << 32 | random_seed() & u64::from(u32::MAX))
    }

    const fn count(self) -> u64 {
        self.0 >> 32
    }

    /// Returns 0 for `None`.
    pub(crate) fn to_number(incarnation: Option<Self>) -> u64 {
        incarnation.map_or(0, |incarnation| incarnation.0)
    }

    pub(crate) const fn from_number(number: u64) -> Option<Self> {
        if number == 0 { None } else { Some(Self(number)) }
    }
}

impl LineageRecord {
    fn read(file: &mut dyn LineageFile) -> Result<Option<Self>, StorageError> {
        let Some(bytes) = file.read()? else { return Ok(None) };
        serde_json::from_slice(&bytes).map(Some).map_err(|error| {
            StorageError::damaged(format!(
                "the file `incarnations` is damaged ({error}), so this node cannot prove that it still has its data: keep \
                 its directory, and let this machine join the cluster as a new node with another one"
            ))
        })
    }

    fn write(&self, file: &mut dyn LineageFile) -> Result<(), StorageError> {
        file.replace(&serde_json::to_vec(self).map_err(StorageError::new)?)
    }
}

impl Lineage {
    /// Begins an incarnation of a node with these peers.
    ///
    /// `has_records` tells whether the log holds records. A node with records but without this file starts
    /// a cluster from the data of another, so it has already joined. `joins` is the cluster of a node that
    /// does not start a new one.
    ///
    /// # Errors
    /// The file cannot be read or written, or is damaged.
    pub fn begin(
        mut file: Box<dyn LineageFile>,
        peers: impl IntoIterator<Item = NodeId>,
        has_records: bool,
        joins: Option<ClusterKey>,
    ) -> Result<Self, StorageError> {
        let peers: BTreeSet<_> = peers.into_iter().collect();
        let mut record = match LineageRecord::read(&mut *file)? {
            Some(record) => record,
            None if has_records => LineageRecord {
                confirmed_by: peers.clone(),
                cluster: joins.unwrap_or_default(),
                ..LineageRecord::default()
            },
            None => LineageRecord {
                cluster: joins.unwrap_or_else(ClusterKey::random),
                ..LineageRecord::default()
            },
        };
        let incarnation = Incarnation::after(record.own.last());
        record.own.push(incarnation);
        record.own.drain(..record.own.len().saturating_sub(MAX_LISTED));
        record.write(&mut *file)?;
        let state = LineageState {
            data_lost: record.data_lost,
            record,
            peers,
            lost_peers: BTreeSet::new(),
            removed_peers: BTreeSet::new(),
            is_founding: false,
            addresses: Addresses::default(),
            peer_addresses: BTreeMap::new(),
        };
        Ok(Self { file: Mutex::new(Some(file)), state: Mutex::new(state) })
    }

    /// Closes the file, after a write in progress. Later handshakes fail.
    pub fn close(&self) {
        *lock(&self.file) = None;
    }

    /// Calls `change` with the state and a copy of its record, and saves the copy if it was changed.
    fn update<T>(
        &self,
        change: impl FnOnce(&mut LineageState, &mut LineageRecord) -> T,
    ) -> Result<T, StorageError> {
        let mut file = lock(&self.file);
        let file = file.as_deref_mut().ok_or_else(|| StorageError::new("the node has stopped"))?;
        let mut state = lock(&self.state);
        let mut record = state.record.clone();
        let result = change(&mut state, &mut record);
        if record != state.record {
            drop(state);
            record.write(file)?;
            lock(&self.state).record = record;
        }
        Ok(result)
    }

    /// A peer that remembers data which this node has lost.
    pub fn data_lost(&self) -> Option<NodeId> {
        lock(&self.state).data_lost
    }

    /// The cluster of this node. Provisional while the node [waits](Self::waiting_for) for its peers.
    pub fn cluster(&self) -> ClusterKey {
        lock(&self.state).record.cluster
    }

    /// Sets the addresses of this node. Its peers learn them in the handshake.
    pub fn set_addresses(&self, addresses: Addresses) {
        lock(&self.state).addresses = addresses;
    }

    /// Addresses of the peers that this node has met. They can be members that it has not heard of.
    pub fn peer_addresses(&self) -> BTreeMap<NodeId, Addresses> {
        lock(&self.state).peer_addresses.clone()
    }

    /// Notes the addresses of a peer that has its data. An outdated copy of a node that has moved names the former ones.
    pub(crate) fn note_addresses(&self, peer: NodeId, addresses: &Addresses) {
        let known = &mut lock(&self.state).peer_addresses;
        // The machine may have had another ID before.
        known.retain(|_, earlier| earlier.peers.is_empty() || earlier.peers != addresses.peers);
        known.insert(peer, addresses.clone());
    }

    /// Sets the nodes that were removed from the cluster. Those that connect learn of it.
    pub fn set_removed_peers(&self, removed: impl IntoIterator<Item = NodeId>) {
        let mut state = lock(&self.state);
        state.removed_peers = removed.into_iter().collect();
        let LineageState { removed_peers, peer_addresses, .. } = &mut *state;
        peer_addresses.retain(|peer, _| !removed_peers.contains(peer));
    }

    pub(crate) fn removed_peers(&self) -> Vec<NodeId> {
        lock(&self.state).removed_peers.iter().copied().collect()
    }

    /// Peers that have lost data which this node remembers.
    pub fn lost_peers(&self) -> Vec<NodeId> {
        lock(&self.state).lost_peers.iter().copied().collect()
    }

    /// Begins or ends a time in which a node does not join a new cluster. If it is no new node but has lost its data, members
    /// that it does not know connect to it meanwhile, and it learns that.
    pub fn set_founding(&self, is_founding: bool) {
        lock(&self.state).is_founding = is_founding;
    }

    /// Makes a peer that has lost data notice it at the next connection. Returns `false` if it was rejected before.
    ///
    /// # Errors
    /// The rejection cannot be recorded.
    pub fn reject(&self, peer: NodeId) -> Result<bool, StorageError> {
        self.update(|_, record| record.peers.insert(peer, REJECTED) != Some(REJECTED))
    }

    /// Peers that a node with a new data directory has to reach before it joins.
    pub fn waiting_for(&self) -> Vec<NodeId> {
        let state = lock(&self.state);
        state.peers.difference(&state.record.confirmed_by).copied().collect()
    }

    /// Returns true if this node accepts a peer that is not in its settings: another member of its cluster, or one that
    /// remembers data which this node has lost.
    pub(crate) fn accepts_unknown(&self, theirs: &Greeting) -> bool {
        let state = lock(&self.state);
        let is_same_cluster =
            theirs.cluster == state.record.cluster && theirs.cluster != ClusterKey::default();
        let is_relevant = if state.has_joined() { is_same_cluster } else { theirs.remembered.is_some() };
        theirs.membership == Membership::Joined && is_relevant
    }

    /// The greeting for a peer.
    pub(crate) fn greet(&self, peer: NodeId) -> Greeting {
        lock(&self.state).greet(peer)
    }

    /// Checks the greeting of a peer, and introduces this node to the peer.
    pub(crate) fn introduce(&self, peer: NodeId, theirs: &Greeting) -> Result<Introduction, StorageError> {
        self.update(|state, record| {
            if !state.is_other_cluster(theirs) {
                state.detect_loss(peer, theirs.remembered, record);
            }
            let incarnation = *record.own.last().expect("`begin` lists this incarnation");
            Introduction { incarnation, greeting: state.greet(peer) }
        })
    }

    /// Handles the membership and the greeting of a peer. Returns the membership of this node, or `None` if the peer
    /// belongs to another cluster.
    pub(crate) fn on_membership(
        &self,
        peer: NodeId,
        membership: Membership,
        theirs: &Greeting,
    ) -> Result<Option<Membership>, StorageError> {
        let is_same_cluster = self.update(|state, record| {
            // Rule lineage.cluster: A node ignores the nodes of other clusters.
            if state.is_other_cluster(theirs) {
                return false;
            }
            if membership == Membership::DataLost {
                state.lost_peers.insert(peer);
            } else {
                state.lost_peers.remove(&peer);
                state.detect_loss(peer, theirs.remembered, record);
                state.on_confirmation(peer, theirs, record);
            }
            true
        })?;
        if !is_same_cluster {
            return Ok(None);
        }
        let state = lock(&self.state);
        Ok(Some(match state.membership() {
            Membership::Joined if state.removed_peers.contains(&peer) => Membership::ReceiverRemoved,
            ours => ours,
        }))
    }

    /// Records the incarnation of a peer, so that its messages may be handled.
    ///
    /// Returns `false` if this node no longer remembers `expected`: the peer has restarted and connected
    /// since, and the later incarnation must stay recorded.
    pub(crate) fn remember(
        &self,
        peer: NodeId,
        incarnation: Incarnation,
        expected: Option<Incarnation>,
    ) -> Result<bool, StorageError> {
        self.update(|_, record| {
            // Rule lineage.latest: An earlier incarnation of a peer does not replace a later one.
            if record.peers.get(&peer).copied() == expected {
                record.peers.insert(peer, incarnation);
            }
            record.peers.get(&peer) == Some(&incarnation)
        })
    }
}

impl LineageState {
    fn membership(&self) -> Membership {
        if self.data_lost.is_some() {
            Membership::DataLost
        } else if self.has_joined() {
            Membership::Joined
        } else {
            Membership::New
        }
    }

    fn has_joined(&self) -> bool {
        // Rule lineage.new: A node with a new directory joins once no peer remembers data of it.
        !self.is_founding && self.peers.is_subset(&self.record.confirmed_by)
    }

    fn is_other_cluster(&self, theirs: &Greeting) -> bool {
        let (ours, unknown) = (self.record.cluster, ClusterKey::default());
        let is_known = theirs.membership != Membership::New && theirs.cluster != unknown;
        self.has_joined() && is_known && ours != unknown && theirs.cluster != ours
    }

    fn greet(&self, peer: NodeId) -> Greeting {
        let has_lost_key = self.data_lost.is_some() && !self.has_joined();
        Greeting {
            membership: self.membership(),
            remembered: self.record.peers.get(&peer).copied(),
            cluster: if has_lost_key { ClusterKey::default() } else { self.record.cluster },
            addresses: self.addresses.clone(),
        }
    }

    /// Records that this node has lost data if a peer remembers an incarnation that is not listed.
    fn detect_loss(&mut self, peer: NodeId, remembered: Option<Incarnation>, record: &mut LineageRecord) {
        let Some(remembered) = remembered else { return };
        let own = &record.own;
        let was_dropped_from_list = own.first().is_some_and(|oldest| remembered.count() < oldest.count());
        if was_dropped_from_list || own.contains(&remembered) || self.data_lost.is_some() {
            return;
        }
        // Rule lineage.lost: A node has lost data if a peer remembers an incarnation that it does not list.
        self.data_lost = Some(peer);
        if self.has_joined() {
            record.data_lost = Some(peer);
        }
    }

    /// Records that a peer remembers no incarnation of this node, and agrees with it on the cluster's key: that of a
    /// node that has joined, or the smaller one. Each new node meets all others, so all get the smallest.
    fn on_confirmation(&self, peer: NodeId, theirs: &Greeting, record: &mut LineageRecord) {
        if theirs.remembered.is_some() {
            return;
        }
        // A node that has handled messages has joined before, also if it founds its cluster again after a crash.
        if !self.has_joined() && record.peers.is_empty() {
            let is_new = theirs.membership == Membership::New;
            let key = if is_new { record.cluster.min(theirs.cluster) } else { theirs.cluster };
            if key != record.cluster {
                record.cluster = key;
                // Rule lineage.key: A node joins once all peers have agreed to its latest key. One of them may have started over
                // with an empty directory and a smaller key since the others met it.
                record.confirmed_by.clear();
            }
        }
        record.confirmed_by.insert(peer);
    }
}

impl fmt::Debug for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lineage({:?})", lock(&self.state).record)
    }
}

#[cfg(all(test, not(loom)))]
mod tests;
