//! Reasons why a connection fails.

use std::{fmt, io};

use quorate::codec::{Malformed, SchemaChange};
use quorate::{ClusterId, NodeId};

use super::handshake::VERSION;
use crate::monitoring::Metrics;

#[derive(Debug)]
pub(crate) enum ConnectionError {
    /// The peer speaks another protocol.
    NotQuorate,
    /// The peer speaks this version of the handshake.
    Version(u8),
    /// The peer names another cluster in its handshake. Either it belongs to another cluster with fixed
    /// members, or it runs another application, or one node has fixed members and the other has managed
    /// members.
    Cluster { theirs: ClusterId, ours: ClusterId },
    /// Another node listens on the dialled address.
    WrongNode {
        /// The node that listens there.
        found: NodeId,
        /// The node that was dialled.
        expected: NodeId,
    },
    /// Some node is known to advertise the dialled address, but a different node has answered at that
    /// address.
    ReachedOther,
    /// The dialled address has led back to this node.
    ReachedItself,
    /// The peer meant to dial another node.
    Misaddressed {
        from: NodeId,
        /// The node that it meant to dial.
        addressee: NodeId,
    },
    /// The dialling node is not a peer of this node.
    UnknownPeer(NodeId),
    /// This node is not a peer of the dialled node.
    Rejected,
    /// The peer advertises this address, but its certificate is not valid for the address.
    WrongCredential(String),
    /// The node that a client has dialled runs another application.
    OtherApplication,
    /// A client and the node that it has dialled would misread each other.
    OtherTypes(Box<SchemaChange>),
    /// The dialled node serves no clients.
    NoClients,
    /// This node has refused an operator, for this reason.
    OperatorRefused(&'static str),
    /// The dialled node has `Limits::clients` clients already.
    Crowded,
    /// A newer connection has displaced this one during its handshake.
    Displaced,
    /// The peer did not answer in time.
    TimedOut,
    /// A newer connection has replaced this one after its handshake.
    Replaced,
    /// A node that was dialled under an alias has sent more than its reply to the hello.
    Unasked,
    /// The peer announced a frame of this length, which is zero or over the limit.
    BadLength(usize),
    /// A frame or its message cannot be decoded.
    Malformed(Malformed),
    /// The host name has no address.
    Unresolved(io::Error),
    /// The connection failed.
    Io(io::Error),
}

impl ConnectionError {
    /// Returns true if each further attempt fails in the same way, until a person changes a setting.
    pub(crate) fn is_lasting(&self) -> bool {
        let is_incompatible = matches!(
            self,
            Self::NotQuorate
                | Self::Version(_)
                | Self::OtherApplication
                | Self::OtherTypes(_)
                | Self::NoClients
        );
        // The TLS layer reports a refused certificate as `InvalidData`.
        let is_certificate_refused =
            matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::InvalidData);
        is_incompatible || is_certificate_refused
    }

    /// Increments the counter for this kind of error, if there is such a counter.
    pub(crate) fn count(&self, metrics: &Metrics) {
        match self {
            Self::NotQuorate | Self::Version(_) => metrics.refused_protocol.add(1),
            Self::Cluster { .. } | Self::OtherApplication | Self::OtherTypes(_) => {
                metrics.refused_cluster.add(1)
            }
            Self::WrongNode { .. }
            | Self::ReachedOther
            | Self::ReachedItself
            | Self::Misaddressed { .. }
            | Self::UnknownPeer(_)
            | Self::Rejected
            | Self::NoClients
            | Self::OperatorRefused(_)
            | Self::WrongCredential(_) => metrics.refused_node.add(1),
            Self::Displaced | Self::Crowded => metrics.refused_busy.add(1),
            Self::BadLength(_) => metrics.malformed_length.add(1),
            Self::Malformed(malformed) => metrics.count_malformed(*malformed),
            Self::TimedOut | Self::Replaced | Self::Unasked | Self::Unresolved(_) | Self::Io(_) => {}
        }
    }
}

impl From<io::Error> for ConnectionError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::TimedOut { Self::TimedOut } else { Self::Io(error) }
    }
}

impl From<Malformed> for ConnectionError {
    fn from(malformed: Malformed) -> Self {
        Self::Malformed(malformed)
    }
}

impl fmt::Display for ConnectionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotQuorate => f.write_str(
                "peer does not speak the quorate protocol: check that this is its address for peers",
            ),
            Self::OtherTypes(change) => write!(f, "this client has other types than the node: {change}"),
            Self::Version(theirs) => write!(
                f,
                "peer speaks handshake version {theirs}, this node speaks {VERSION}: run the same release on \
                 both"
            ),
            Self::Cluster { theirs, ours } => write!(
                f,
                "peer belongs to cluster {:016x}, this node to cluster {:016x}, or it runs another \
                 application: check the addresses, and start both with the same settings",
                theirs.get(),
                ours.get()
            ),
            Self::WrongNode { found, expected } => {
                write!(f, "node {found} listens on the address of node {expected}: check the list of peers")
            }
            Self::ReachedOther => f.write_str(
                "the address leads to another node than the one that it belongs to: correct the name or the \
                 forwarding, unless it is only out of date; this node looks it up again",
            ),
            Self::ReachedItself => f.write_str(
                "the address leads to this node itself: correct the name or the forwarding, unless it is \
                 only out of date or meant so; this node looks it up again",
            ),
            Self::Misaddressed { from, addressee } => {
                write!(f, "node {from} dialled this node as node {addressee}: check its list of peers")
            }
            Self::OperatorRefused(reason) => write!(f, "refused an operator: {reason}"),
            Self::UnknownPeer(from) => {
                write!(f, "rejected node {from}: it is not a member of the cluster")
            }
            Self::Rejected => f.write_str(
                "peer rejected this node: it is not in the list of peers there, or has the certificate of \
                 another address",
            ),
            Self::WrongCredential(address) => write!(
                f,
                "the certificate of the peer is not valid for {address}, its own address: give it the \
                 certificate of that host"
            ),
            Self::OtherApplication => f.write_str(
                "the node runs another application: check the address, or give the client its `name`",
            ),
            Self::NoClients => f.write_str("the node serves no clients: start it with `serve_clients`"),
            Self::Crowded => {
                f.write_str("the node has too many clients: share one, or raise `Limits::clients`")
            }
            Self::Displaced => f.write_str(
                "too many connections do not finish their handshake, and this one was evicted: keep \
                 other programs from the port for peers",
            ),
            Self::TimedOut => f.write_str("peer did not answer in time: check its address, and the network"),
            Self::Replaced => f.write_str("a newer connection has taken its place"),
            Self::Unasked => f.write_str("the peer sent data after the handshake"),
            Self::BadLength(length) => write!(f, "the peer announced a frame of {length} bytes"),
            Self::Malformed(malformed) => write!(f, "malformed frame: {malformed}"),
            Self::Unresolved(error) => write!(f, "{error}: correct the host name, or check the DNS"),
            Self::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                f.write_str("the peer closed the connection")
            }
            Self::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                write!(f, "{error}: start a node there, or correct the address")
            }
            Self::Io(error) => write!(f, "{error}"),
        }
    }
}
