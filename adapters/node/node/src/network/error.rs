//! Reasons why a connection fails.

use std::{fmt, io};

use quorate::codec::{Malformed, SchemaChange};
use quorate::{ClusterId, NodeId};

use super::handshake::VERSION;
use crate::monitoring::Metrics;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("peer does not speak the quorate protocol: check that this is its address for peers")]
    NotQuorate,
    #[error("peer speaks handshake version {0}, this node speaks {VERSION}: run the same release on both")]
    Version(u8),
    /// The peer names another cluster in its handshake. Either it belongs to another cluster with fixed
    /// members, or it runs another application, or one node has fixed members and the other has managed
    /// members.
    #[error(
        "peer belongs to cluster {:016x}, this node to cluster {:016x}, or it runs another application: \
         check the addresses, and start both with the same settings",
        .theirs.get(), .ours.get()
    )]
    Cluster { theirs: ClusterId, ours: ClusterId },
    #[error("node {found} listens on the address of node {expected}: check the list of peers")]
    WrongNode { found: NodeId, expected: NodeId },
    /// Some node is known to advertise the dialled address, but a different node has answered at that
    /// address.
    #[error(
        "the address leads to another node than the one that it belongs to: correct the name or the \
         forwarding, unless it is only out of date; this node looks it up again"
    )]
    ReachedOther,
    #[error(
        "the address leads to this node itself: correct the name or the forwarding, unless it is only out \
         of date or meant so; this node looks it up again"
    )]
    ReachedItself,
    #[error("node {from} dialled this node as node {addressee}: check its list of peers")]
    Misaddressed { from: NodeId, addressee: NodeId },
    #[error("rejected node {0}: it is not a member of the cluster")]
    UnknownPeer(NodeId),
    #[error(
        "peer rejected this node: it is not in the list of peers there, or has the certificate of another \
         address"
    )]
    Rejected,
    #[error(
        "the certificate of the peer is not valid for {0}, its own address: give it the certificate of that \
         host"
    )]
    WrongCredential(String),
    #[error("the node runs another application: check the address, or give the client its `name`")]
    OtherApplication,
    #[error("this client has other types than the node: {0}")]
    OtherTypes(Box<SchemaChange>),
    #[error("the node serves no clients: start it with `serve_clients`")]
    NoClients,
    #[error("refused an operator: {0}")]
    OperatorRefused(&'static str),
    #[error("the node has too many clients: share one, or raise `Limits::clients`")]
    Crowded,
    #[error(
        "too many connections do not finish their handshake, and this one was evicted: keep other programs \
         from the port for peers"
    )]
    Displaced,
    #[error("peer did not answer in time: check its address, and the network")]
    TimedOut,
    /// A newer connection has replaced this one after its handshake.
    #[error("a newer connection has taken its place")]
    Replaced,
    /// A node that was dialled under an alias has sent more than its reply to the hello.
    #[error("the peer sent data after the handshake")]
    Unasked,
    /// The length is zero or over the limit.
    #[error("the peer announced a frame of {0} bytes")]
    BadLength(usize),
    #[error("malformed frame: {0}")]
    Malformed(#[from] Malformed),
    #[error("{0}: correct the host name, or check the DNS")]
    Unresolved(io::Error),
    #[error(fmt = write_io)]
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

fn write_io(error: &io::Error, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => f.write_str("the peer closed the connection"),
        io::ErrorKind::ConnectionRefused => write!(f, "{error}: start a node there, or correct the address"),
        _ => write!(f, "{error}"),
    }
}
