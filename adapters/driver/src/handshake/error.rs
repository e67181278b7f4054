//! Why a handshake failed.

use std::{fmt, io};

use quorate::{ClusterId, NodeId};

use super::VERSION;
use crate::lineage::ClusterKey;
use crate::metrics::Metrics;
use crate::reason::StopReason;
use crate::storage::StorageError;

/// A failed handshake.
#[derive(Debug)]
pub enum HandshakeError {
    /// The peer speaks another protocol.
    NotQuorate,
    /// The peer speaks this version of the handshake.
    Version(u8),
    /// The peer belongs to another cluster.
    Cluster {
        /// Cluster of the peer.
        theirs: ClusterId,
        /// Cluster of this node.
        ours: ClusterId,
    },
    /// Another node listens on the dialled address.
    WrongNode {
        /// The node that listens there.
        found: NodeId,
        /// The node that was dialled.
        expected: NodeId,
    },
    /// The peer meant to dial another node.
    Misaddressed {
        /// The peer.
        from: NodeId,
        /// The node that it meant to dial.
        addressee: NodeId,
    },
    /// The dialling node is not a peer of this node.
    UnknownPeer(NodeId),
    /// This node is not a peer of the dialled node.
    Rejected,
    /// The peer belongs to another cluster with the same settings.
    OtherCluster(ClusterKey),
    /// This node was removed from the cluster, and must stop.
    Removed,
    /// The peer was removed from the cluster, and has learned of it.
    PeerRemoved(NodeId),
    /// This node has lost data, and must stop.
    DataLost {
        /// A peer that remembers the data.
        known_to: NodeId,
    },
    /// The peer has lost data that this node remembers.
    PeerLostData(NodeId),
    /// The peer has a new data directory and has not joined yet.
    PeerIsNew(NodeId),
    /// This node has a new data directory and has not reached these peers yet. If there are none, it has just
    /// joined, and the next connection succeeds.
    WaitingFor(Vec<NodeId>),
    /// The peer restarted and connected again during the handshake.
    PeerRestarted(NodeId),
    /// The peer names this address as its own, which its credential does not cover.
    WrongCredential(String),
    /// An incarnation could not be recorded.
    Storage(StorageError),
    /// The peer did not answer in time.
    TimedOut,
    /// The connection failed.
    Io(io::Error),
}

impl HandshakeError {
    /// Returns `true` for the steps of a cluster that starts for the first time. They need no warning.
    #[must_use]
    pub const fn is_first_start(&self) -> bool {
        matches!(self, Self::PeerIsNew(_) | Self::WaitingFor(_))
    }

    /// Returns `true` if this node has to stop. It logs the reason then.
    pub(crate) const fn stops_node(&self) -> bool {
        matches!(self, Self::Removed | Self::DataLost { .. })
    }

    /// Counts the error by its kind.
    pub fn count(&self, metrics: &Metrics) {
        match self {
            Self::NotQuorate | Self::Version(_) => metrics.refused_protocol.add(1),
            Self::Cluster { .. } | Self::OtherCluster(_) => metrics.refused_cluster.add(1),
            Self::WrongNode { .. }
            | Self::Misaddressed { .. }
            | Self::UnknownPeer(_)
            | Self::Rejected
            | Self::Removed
            | Self::PeerRemoved(_)
            | Self::WrongCredential(_) => metrics.refused_node.add(1),
            Self::DataLost { .. } | Self::PeerLostData(_) => metrics.refused_data_lost.add(1),
            Self::PeerIsNew(_)
            | Self::WaitingFor(_)
            | Self::PeerRestarted(_)
            | Self::Storage(_)
            | Self::TimedOut
            | Self::Io(_) => {}
        }
    }
}

impl From<StorageError> for HandshakeError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // A read timeout is `WouldBlock` on Unix.
            io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock => Self::TimedOut,
            _ => Self::Io(error),
        }
    }
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotQuorate => {
                f.write_str("peer does not speak the quorate protocol: check the address in --cluster")
            }
            Self::Version(theirs) => write!(
                f,
                "peer speaks handshake version {theirs}, this node speaks {VERSION}: run the same release on \
                 both"
            ),
            Self::Cluster { theirs, ours } => write!(
                f,
                "peer belongs to cluster {theirs}, this node to cluster {ours}: check the addresses, and \
                 start both with the same settings"
            ),
            Self::WrongNode { found, expected } => write!(
                f,
                "node {found} listens on the address of node {expected}: check the addresses in --cluster"
            ),
            Self::Misaddressed { from, addressee } => write!(
                f,
                "node {from} dialled this node as node {addressee}: check the addresses in its --cluster"
            ),
            Self::UnknownPeer(from) => {
                write!(f, "rejected node {from}: it is not a member of the cluster")
            }
            Self::Rejected => {
                f.write_str(
                    "peer rejected this node: it is not a member of the cluster, was removed, or has the certificate of \
                     another address",
                )
            }
            Self::OtherCluster(key) => {
                write!(f, "another cluster ({key}) listens on this address: check the addresses of the nodes")
            }
            Self::Removed => StopReason::Removed.fmt(f),
            Self::PeerRemoved(peer) => write!(f, "node {peer} was removed from the cluster"),
            Self::DataLost { known_to } => StopReason::DataLost { known_to: *known_to }.fmt(f),
            Self::PeerLostData(peer) => write!(
                f,
                "node {peer} has lost data and does not vote: its data directory is empty or an old copy; \
                 start it with its latest directory"
            ),
            Self::PeerIsNew(peer) => {
                write!(f, "node {peer} has a new data directory and joins once it has reached all nodes")
            }
            Self::WaitingFor(peers) if peers.is_empty() => {
                f.write_str("this node has reached all nodes and joins with the next connection")
            }
            Self::WaitingFor(peers) => {
                f.write_str(
                    "this node has a new data directory and joins once it has reached all nodes; waiting for",
                )?;
                peers.iter().try_for_each(|peer| write!(f, " {peer}"))
            }
            Self::PeerRestarted(peer) => {
                write!(f, "node {peer} restarted during the handshake and has connected again")
            }
            Self::WrongCredential(address) => write!(
                f,
                "the certificate of the peer is not valid for {address}, its own address: give it the certificate of \
                 that host"
            ),
            Self::Storage(error) => write!(f, "cannot record the incarnation of a peer: {error}"),
            Self::TimedOut => f.write_str("peer did not answer in time"),
            // The libraries for TLS explain at length that it may be an attack.
            Self::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                f.write_str("the peer closed the connection")
            }
            Self::Io(error) => write!(f, "{error}"),
        }
    }
}
