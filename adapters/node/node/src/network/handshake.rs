//! The handshake. The dialling node sends a hello that names both ends, and the dialled node accepts or
//! refuses it.
//!
//! The handshake only identifies the two ends of a connection. It does not check whether the nodes belong to
//! the same managed cluster, or whether a node has lost data. The [machines](quorate::cluster) check that
//! later, by exchanging greetings. `docs/internals/reference/wire-format.md` describes the bytes.

use std::collections::BTreeMap;

use quorate::cluster::{Members, address_id};
use quorate::codec::FrameHeader;
use quorate::{ClusterId, Lane, Membership, NodeId};

use super::clients::{ClientKind, Place};
use super::error::ConnectionError;
use super::stream::Encryption;

const MAGIC: &[u8; 7] = b"quorate";

/// Version of the handshake. Frames and messages have a separate version, `codec::VERSION`.
pub(super) const VERSION: u8 = 3;

/// Size of the head with which each handshake message starts: magic, version, cluster, sender and receiver.
/// The size is the same in every version.
const HEAD_BYTES: usize = 7 + 1 + 3 * 8;

/// Size of the part of a hello that follows the head: the lane, the length of the sender's address, and that
/// address padded with zeros.
const TAIL_BYTES: usize = 1 + 1 + 255;

/// Size of the reply to a hello: a head, and one byte for the result. The size is the same in every version.
pub(super) const REPLY_BYTES: usize = HEAD_BYTES + 1;

/// Follows the empty address in the hello of a client that sends [pings](super::liveness).
const PROMISES_PINGS: u8 = 1;

/// The identity of this node in handshakes and frames, and the peers that it accepts.
#[derive(Debug)]
pub(crate) struct LocalNode {
    /// The number by which peers name this node: its ID if the members are fixed, and otherwise a hash of its
    /// address.
    pub(super) address_id: NodeId,
    /// The address that this node advertises to peers. May be empty if the members are fixed.
    pub(super) address: String,
    /// The ID of the cluster if the members are fixed. If they are managed, this is the number of the
    /// application instead: see [`Setup::application`](crate::Setup::application), which is zero by default.
    cluster: ClusterId,
    /// The listed nodes, with their addresses. `None` if the members are managed.
    fixed_peers: Option<BTreeMap<NodeId, String>>,
    /// Nodes that are not listed may connect too.
    pub(crate) is_open: bool,
}

/// The first message on a connection.
pub(super) struct Hello<'b> {
    head: Head,
    /// `None` if the hello has another version, whose layout is unknown.
    tail: Option<&'b [u8; TAIL_BYTES]>,
}

/// The start of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Head {
    version: u8,
    /// The ID of the cluster if the members are fixed. If they are managed, this is the number of the
    /// application, because a node that wants to join has no cluster yet.
    cluster: ClusterId,
    from: NodeId,
    to: NodeId,
}

/// The node that has dialled an accepted connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caller {
    pub(super) address_id: NodeId,
    pub(super) lane: Lane,
    /// The address ID that the caller has dialled. A caller may know this node under several names.
    pub(super) dialled: NodeId,
    /// `dialled` is not the address ID of this node.
    pub(super) uses_alias: bool,
    /// The address that the caller advertises to peers.
    pub(super) address: String,
}

/// The decision of the dialled node about a hello, which is the last byte of the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum HelloVerdict {
    Accepted = 0,
    WrongVersion = 1,
    WrongCluster = 2,
    WrongNode = 3,
    Rejected = 4,
    NoClients = 5,
    Crowded = 6,
}

impl LocalNode {
    /// Derives the identity of this node from its settings. `application` identifies the application: a node
    /// with managed members connects only to nodes with the same number.
    pub(crate) fn new(members: &Members, membership: Membership, application: u64) -> Self {
        let is_open = membership == Membership::Open;
        match members {
            Members::Fixed { cluster, id, peers } => {
                let mut peers = peers.clone();
                let address = peers.remove(id).unwrap_or_default();
                Self { address_id: *id, address, cluster: *cluster, fixed_peers: Some(peers), is_open }
            }
            Members::Managed(config) => Self {
                address_id: address_id(&config.node.address),
                address: config.node.address.clone(),
                cluster: ClusterId::new(application),
                fixed_peers: None,
                is_open,
            },
        }
    }

    /// A name for logs, which lasts as long as the node: its ID if that is fixed, or else its address.
    pub(crate) fn name(&self) -> String {
        if self.has_fixed_peers() { self.address_id.to_string() } else { self.address.clone() }
    }

    pub(crate) const fn has_fixed_peers(&self) -> bool {
        self.fixed_peers.is_some()
    }

    /// Returns true if this node accepts peers that its settings do not list, and if a node may be dialled
    /// under another address than the one that it advertises.
    const fn allows_aliases(&self) -> bool {
        self.is_open || !self.has_fixed_peers()
    }

    /// Returns true if a node that the settings do not list may claim both `address` and the ID `id`. If this
    /// node's own ID is the hash of its address, then `id` has to be the hash of `address`.
    pub(super) fn may_belong(&self, address: &str, id: NodeId) -> bool {
        // A credential covers an address, and not an ID. Without this check, a node could present its own
        // address together with the ID of another node.
        let id_matches_address = address_id(address) == id || !self.has_hashed_id();
        let has_valid_length = (1..=u8::MAX.into()).contains(&address.len());
        id_matches_address && has_valid_length
    }

    /// Returns true if the address ID of this node is the hash of its address.
    fn has_hashed_id(&self) -> bool {
        address_id(&self.address) == self.address_id
    }

    /// The first message on a connection to `to`.
    pub(super) fn hello(&self, to: NodeId, lane: Lane) -> Vec<u8> {
        let mut bytes = self.head(to).encode();
        // An address of more than 255 bytes is left out. The settings of a managed node forbid such an
        // address, and a node with fixed members need not send one.
        let length = u8::try_from(self.address.len()).unwrap_or_default();
        bytes.extend([lane as u8, length]);
        bytes.extend(self.address.bytes().take(length.into()));
        bytes.resize(HEAD_BYTES + TAIL_BYTES, 0);
        bytes
    }

    /// Checks the hello of a node. Returns the reply, and the caller if it is accepted. The reply is sent
    /// even after an error, so that the caller can log the cause.
    ///
    /// `encryption` is `None` if the connection is not encrypted.
    pub(super) fn answer(
        &self,
        hello: &Hello<'_>,
        encryption: Option<&dyn Encryption>,
    ) -> (Vec<u8>, Result<Caller, ConnectionError>) {
        let caller = self.check_hello(hello, encryption);
        let reply = self.reply(hello, caller.as_ref().err());
        (reply, caller)
    }

    /// Checks the hello of a client. Returns the reply to send, and an error if the client is refused.
    /// `place` is an error if the node cannot accept a further client.
    pub(super) fn answer_client(
        &self,
        hello: &Hello<'_>,
        place: Result<Place, ConnectionError>,
    ) -> (Vec<u8>, Result<Place, ConnectionError>) {
        let checked = self.check_head(hello.head).and(place);
        let reply = self.reply(hello, checked.as_ref().err());
        (reply, checked)
    }

    /// Encodes the reply to a hello. The reply accepts the connection if `refusal` is `None`.
    fn reply(&self, hello: &Hello<'_>, refusal: Option<&ConnectionError>) -> Vec<u8> {
        let verdict = match refusal {
            None => HelloVerdict::Accepted,
            Some(ConnectionError::NoClients) => HelloVerdict::NoClients,
            Some(ConnectionError::Crowded) => HelloVerdict::Crowded,
            Some(ConnectionError::Version(_)) => HelloVerdict::WrongVersion,
            Some(ConnectionError::Cluster { .. }) => HelloVerdict::WrongCluster,
            Some(ConnectionError::Misaddressed { .. }) => HelloVerdict::WrongNode,
            Some(_) => HelloVerdict::Rejected,
        };

        // The first release names the caller here, and does not read that.
        let mut reply = self.head(complement(hello.head.from)).encode();
        reply.push(verdict as u8);
        reply
    }

    /// Checks that a hello comes from a node that this node accepts, and that the node's certificate, if any,
    /// is valid for its address. Returns the identity of that node.
    fn check_hello(
        &self,
        hello: &Hello<'_>,
        encryption: Option<&dyn Encryption>,
    ) -> Result<Caller, ConnectionError> {
        let Head { from, to, .. } = self.check_head(hello.head)?;
        let [lane_byte, address_length, address_bytes @ ..] =
            hello.tail.ok_or(ConnectionError::NotQuorate)?;
        let lane = [Lane::Data, Lane::Urgent]
            .into_iter()
            .find(|lane| *lane as u8 == *lane_byte)
            .ok_or(ConnectionError::NotQuorate)?;
        if !self.allows_aliases() && to != self.address_id {
            return Err(ConnectionError::Misaddressed { from, addressee: to });
        }

        // An address from this node's settings takes precedence over the address that the hello claims.
        let listed = self.fixed_peers.as_ref().and_then(|peers| peers.get(&from)).map(String::as_str);
        let claimed = str::from_utf8(&address_bytes[..usize::from(*address_length)]).ok();
        let claimed = if self.allows_aliases() {
            claimed.filter(|address| self.may_belong(address, from))
        } else {
            None
        };
        let address = listed.or(claimed).ok_or(ConnectionError::UnknownPeer(from))?.to_owned();

        // A node speaks only for an address that its credential covers. Otherwise the certificate of one host
        // would be enough to speak for every node of the cluster.
        if encryption.is_some_and(|encryption| !encryption.covers(&address)) {
            return Err(ConnectionError::WrongCredential(address));
        }
        Ok(Caller { address_id: from, lane, dialled: to, uses_alias: to != self.address_id, address })
    }

    /// Checks the reply to a hello for `to`. Returns the address ID of the node that has accepted it.
    pub(crate) fn check_reply(
        &self,
        to: NodeId,
        reply: &[u8; REPLY_BYTES],
    ) -> Result<NodeId, ConnectionError> {
        let [head @ .., verdict] = reply;
        let Head { from, .. } = self.check_head(Head::decode(head)?)?;
        if !self.allows_aliases() && from != to {
            return Err(ConnectionError::WrongNode { found: from, expected: to });
        }
        if *verdict == HelloVerdict::Accepted as u8 { Ok(from) } else { Err(ConnectionError::Rejected) }
    }

    /// The header of the frames from this node to another one.
    pub(crate) fn frame_header(&self, to: NodeId) -> FrameHeader {
        // If aliases are allowed, the sender may know the receiver under another ID than the receiver's own,
        // so the header names no receiver. The messages of managed nodes name their receiver themselves.
        let to = if self.allows_aliases() { NodeId::default() } else { to };
        FrameHeader { cluster: self.cluster, from: self.address_id, to }
    }

    const fn head(&self, to: NodeId) -> Head {
        Head { version: VERSION, cluster: self.cluster, from: self.address_id, to }
    }

    /// Checks that the other end uses the same version of the handshake, and names the same cluster.
    fn check_head(&self, head: Head) -> Result<Head, ConnectionError> {
        if head.version != VERSION {
            return Err(ConnectionError::Version(head.version));
        }
        if head.cluster != self.cluster {
            return Err(ConnectionError::Cluster { theirs: head.cluster, ours: self.cluster });
        }
        Ok(head)
    }
}

/// Returns true if the node that has sent this reply to `caller` knows [pings](super::liveness).
pub(super) fn expects_pings(reply: &[u8; REPLY_BYTES], caller: NodeId) -> bool {
    let [head @ .., _] = reply;
    Head::decode(head).is_ok_and(|head| head.to == complement(caller))
}

const fn complement(id: NodeId) -> NodeId {
    NodeId::new(!id.get())
}

/// The first message of a client, which has neither an ID nor an address.
pub(super) fn client_hello(cluster: ClusterId, kind: ClientKind) -> Vec<u8> {
    let mut bytes =
        Head { version: VERSION, cluster, from: NodeId::default(), to: NodeId::default() }.encode();
    bytes.extend([kind as u8, 0, PROMISES_PINGS]);
    bytes.resize(HEAD_BYTES + TAIL_BYTES, 0);
    bytes
}

/// Checks, on a client, that the node has accepted the client's hello.
pub(super) fn check_client_reply(reply: &[u8; REPLY_BYTES]) -> Result<(), ConnectionError> {
    let [head @ .., verdict] = reply;
    let version = Head::decode(head)?.version;
    if version != VERSION {
        return Err(ConnectionError::Version(version));
    }

    if *verdict == HelloVerdict::Accepted as u8 {
        Ok(())
    } else if *verdict == HelloVerdict::WrongCluster as u8 {
        Err(ConnectionError::OtherApplication)
    } else if *verdict == HelloVerdict::Crowded as u8 {
        Err(ConnectionError::Crowded)
    } else {
        Err(ConnectionError::NoClients)
    }
}

impl<'b> Hello<'b> {
    /// `None` if the hello is not that of a client.
    pub(super) fn client_kind(&self) -> Option<ClientKind> {
        let [byte, ..] = self.tail?;
        [ClientKind::External, ClientKind::OfNode].into_iter().find(|kind| *kind as u8 == *byte)
    }

    pub(super) fn promises_pings(&self) -> bool {
        self.tail.is_some_and(|tail| tail[2] == PROMISES_PINGS)
    }

    /// Decodes the first bytes of a connection. Returns `None` while the hello is incomplete.
    pub(super) fn decode(bytes: &'b [u8]) -> Result<Option<Self>, ConnectionError> {
        let Some((head, after_head)) = bytes.split_first_chunk() else { return Ok(None) };
        let head = Head::decode(head)?;
        if head.version != VERSION {
            // The layout of another version is unknown. The head alone is enough to refuse the hello.
            return Ok(Some(Self { head, tail: None }));
        }

        let Some(tail) = after_head.first_chunk() else { return Ok(None) };
        Ok(Some(Self { head, tail: Some(tail) }))
    }

    pub(super) const fn size_bytes(&self) -> usize {
        HEAD_BYTES + if self.tail.is_some() { TAIL_BYTES } else { 0 }
    }
}

impl Head {
    fn decode(bytes: &[u8; HEAD_BYTES]) -> Result<Self, ConnectionError> {
        let after_magic = bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first);
        let (&version, numbers) = after_magic.ok_or(ConnectionError::NotQuorate)?;
        let number = |position: usize| u64::from_le_bytes(numbers.as_chunks().0[position]);
        Ok(Self {
            version,
            cluster: ClusterId::new(number(0)),
            from: NodeId::new(number(1)),
            to: NodeId::new(number(2)),
        })
    }

    fn encode(self) -> Vec<u8> {
        let numbers = [self.cluster.get(), self.from.get(), self.to.get()].map(u64::to_le_bytes);
        [MAGIC, &[self.version][..], numbers.as_flattened()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::cluster::Config;

    #[derive(Debug)]
    struct Certificate(&'static str);

    impl Encryption for Certificate {
        fn decrypt(&mut self, _: &[u8], _: &mut Vec<u8>) -> std::io::Result<()> {
            Ok(())
        }

        fn encrypt(&mut self, _: &[u8], _: &mut Vec<u8>) -> usize {
            0
        }

        fn covers(&self, address: &str) -> bool {
            address.starts_with(self.0)
        }
    }

    fn managed(address: &str) -> LocalNode {
        LocalNode::new(&Members::Managed(Config::new(address)), Membership::Voters, 0)
    }

    fn fixed(id: u64) -> LocalNode {
        let peers = [1, 2].map(|id| (NodeId::new(id), format!("host{id}:1"))).into();
        LocalNode::new(
            &Members::Fixed { cluster: ClusterId::new(7), id: NodeId::new(id), peers },
            Membership::Voters,
            0,
        )
    }

    fn answer(node: &LocalNode, hello: &[u8], certificate: &'static str) -> Result<Caller, ConnectionError> {
        node.answer(&Hello::decode(hello)?.expect("a hello"), Some(&Certificate(certificate))).1
    }

    #[test]
    fn hello_encoding_is_stable() {
        let mut golden = b"quorate\x03".to_vec();
        golden.resize(HEAD_BYTES, 0);
        golden[8] = 7;
        golden[16] = 1;
        golden[24] = 2;
        golden.extend(b"\x01\x07host1:1");
        golden.resize(289, 0);
        assert_eq!(fixed(1).hello(NodeId::new(2), Lane::Urgent), golden);
    }

    #[test]
    fn managed_node_answers_under_any_name() {
        let hello = managed("a:1").hello(address_id("alias:1"), Lane::Data);
        assert_eq!(
            answer(&managed("b:1"), &hello, "a").expect("a valid hello").address_id,
            address_id("a:1")
        );
    }

    #[test]
    fn node_cannot_speak_for_the_address_of_another() {
        let node = managed("b:1");
        let mut hello = managed("a:1").hello(address_id("b:1"), Lane::Data);
        assert!(matches!(answer(&node, &hello, "c"), Err(ConnectionError::WrongCredential(_))));
        // The address fits the certificate now, and the address ID is still that of the other node.
        hello[HEAD_BYTES + 2] = b'c';
        assert!(matches!(answer(&node, &hello, "c"), Err(ConnectionError::UnknownPeer(_))));

        let hello = fixed(1).hello(NodeId::new(2), Lane::Data);
        assert!(answer(&fixed(2), &hello, "host1").is_ok());
        assert!(matches!(answer(&fixed(2), &hello, "host3"), Err(ConnectionError::WrongCredential(_))));
    }
}
