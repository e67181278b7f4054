//! The handshake: the dialling node says who it is and whom it wants, and the other one accepts or refuses.
//!
//! It only names the ends of a connection. Whether they belong to one cluster, and whether one has lost data,
//! is up to the greetings of their [machines](quorate::cluster). `docs/internals/reference/wire-format.md`
//! describes the bytes.

use std::collections::BTreeMap;

use quorate::cluster::{Members, address_id};
use quorate::codec::FrameHeader;
use quorate::{ClusterId, Membership, NodeId};

use super::error::ConnectionError;
use super::lane::Lane;
use super::stream::Encryption;

const MAGIC: &[u8; 7] = b"quorate";

/// Version of the handshake. Frames and messages have their own, `codec::VERSION`.
pub(super) const VERSION: u8 = 1;

/// The start of each message: magic, version, cluster, sender and receiver. Every version has this length.
const HEAD_BYTES: usize = 7 + 1 + 3 * 8;

/// The rest of a hello: the lane, the length of the sender's address, and that address with zeros behind it.
const TAIL_BYTES: usize = 1 + 1 + 255;

/// Stands in the place of the lane in the hello of a client.
const CLIENT: u8 = 2;
/// A head and a verdict. Every version has this length.
pub(super) const REPLY_BYTES: usize = HEAD_BYTES + 1;

/// A node, as its own connections see it.
#[derive(Debug)]
pub(crate) struct LocalNode {
    /// The number by which peers name this node: its ID if the members are fixed, and otherwise a hash of its
    /// address.
    pub(super) address_id: NodeId,
    /// Its address for peers. May be empty if the members are fixed.
    pub(super) address: String,
    /// If the members are managed, a number for the application, or zero.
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
    /// Names the application instead if the members are managed: an applicant has no cluster yet.
    cluster: ClusterId,
    from: NodeId,
    to: NodeId,
}

/// The node that has dialled an accepted connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caller {
    pub(super) address_id: NodeId,
    pub(super) lane: Lane,
    /// The address ID that it has dialled. It may know this node under several names.
    pub(super) dialled: NodeId,
    /// That address ID is not the one of this node.
    pub(super) uses_alias: bool,
    /// Its address for peers.
    pub(super) address: String,
}

/// The accepting end's check of a hello, sent as a byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum Verdict {
    Accepted = 0,
    WrongVersion = 1,
    WrongCluster = 2,
    WrongNode = 3,
    Rejected = 4,
    NoClients = 5,
    Crowded = 6,
}

impl LocalNode {
    /// A managed node connects only to those with the same number for their `application`.
    pub(crate) fn new(members: &Members, membership: Membership, application: u64) -> Self {
        let (address_id, address, cluster, fixed_peers) = match members {
            Members::Fixed { cluster, id, peers } => {
                let mut peers = peers.clone();
                (*id, peers.remove(id).unwrap_or_default(), *cluster, Some(peers))
            }
            Members::Managed(config) => {
                let address = &config.node.address;
                (address_id(address), address.clone(), ClusterId::new(application), None)
            }
        };
        Self { address_id, address, cluster, fixed_peers, is_open: membership == Membership::Open }
    }

    /// A name for logs, which lasts as long as the node: its ID if that is fixed, or else its address.
    pub(crate) fn name(&self) -> String {
        if self.has_fixed_peers() { self.address_id.to_string() } else { self.address.clone() }
    }

    pub(crate) const fn has_fixed_peers(&self) -> bool {
        self.fixed_peers.is_some()
    }

    /// Returns true if nodes need not be listed, and answer under other names than their own.
    const fn allows_aliases(&self) -> bool {
        self.is_open || !self.has_fixed_peers()
    }

    /// Returns true if an address may be that of a node that is not listed. If the address ID of this node is
    /// the hash of its address, those of all others have to be.
    pub(super) fn may_belong(&self, address: &str, to: NodeId) -> bool {
        // Rule handshake.address: An address ID belongs to the address that the credential has to cover.
        let is_bound = address_id(address) == to || address_id(&self.address) != self.address_id;
        is_bound && (1..=u8::MAX.into()).contains(&address.len())
    }

    /// The first message on a connection to `to`.
    pub(super) fn hello(&self, to: NodeId, lane: Lane) -> Vec<u8> {
        let mut bytes = self.head(to).encode();
        // The settings of a managed node allow no longer address, and a fixed one needs none.
        let length = u8::try_from(self.address.len()).unwrap_or_default();
        bytes.extend([lane as u8, length]);
        bytes.extend(self.address.bytes().take(length.into()));
        bytes.resize(HEAD_BYTES + TAIL_BYTES, 0);
        bytes
    }

    /// Checks a hello, and returns the reply. That is sent even after an error, so that the caller can log
    /// the cause.
    ///
    /// `encryption` is `None` if the connection is not encrypted.
    pub(super) fn answer(
        &self,
        hello: &Hello<'_>,
        encryption: Option<&dyn Encryption>,
    ) -> (Vec<u8>, Result<Caller, ConnectionError>) {
        let caller = self.check_hello(hello, encryption);
        (self.reply(hello, caller.as_ref().map(drop)), caller)
    }

    /// The same for the hello of a client. `room` says whether the node can take one.
    pub(super) fn answer_client(
        &self,
        hello: &Hello<'_>,
        room: Result<(), ConnectionError>,
    ) -> (Vec<u8>, Result<(), ConnectionError>) {
        let checked = self.check_head(hello.head).and(room);
        (self.reply(hello, checked.as_ref().copied()), checked)
    }

    fn reply(&self, hello: &Hello<'_>, checked: Result<(), &ConnectionError>) -> Vec<u8> {
        let verdict = match checked {
            Ok(()) => Verdict::Accepted,
            Err(ConnectionError::NoClients) => Verdict::NoClients,
            Err(ConnectionError::Crowded) => Verdict::Crowded,
            Err(ConnectionError::Version(_)) => Verdict::WrongVersion,
            Err(ConnectionError::Cluster { .. }) => Verdict::WrongCluster,
            Err(ConnectionError::Misaddressed { .. }) => Verdict::WrongNode,
            Err(_) => Verdict::Rejected,
        };
        let mut reply = self.head(hello.head.from).encode();
        reply.push(verdict as u8);
        reply
    }

    fn check_hello(
        &self,
        hello: &Hello<'_>,
        encryption: Option<&dyn Encryption>,
    ) -> Result<Caller, ConnectionError> {
        let Head { from, to, .. } = self.check_head(hello.head)?;
        let [lane, length, address @ ..] = hello.tail.ok_or(ConnectionError::NotQuorate)?;
        let lane =
            Lane::ALL.into_iter().find(|known| *known as u8 == *lane).ok_or(ConnectionError::NotQuorate)?;
        if !self.allows_aliases() && to != self.address_id {
            return Err(ConnectionError::Misaddressed { from, addressee: to });
        }
        let listed = self.fixed_peers.as_ref().and_then(|peers| peers.get(&from)).map(String::as_str);
        let claimed = str::from_utf8(&address[..usize::from(*length)]).ok();
        let claimed = claimed.filter(|address| self.allows_aliases() && self.may_belong(address, from));
        let address = listed.or(claimed).ok_or(ConnectionError::UnknownPeer(from))?.to_owned();
        // Rule handshake.credential: A node speaks only for an address that its credential covers.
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
        if *verdict == Verdict::Accepted as u8 { Ok(from) } else { Err(ConnectionError::Rejected) }
    }

    /// The header of the frames from this node to another one.
    pub(crate) fn frame_header(&self, to: NodeId) -> FrameHeader {
        // A managed node may be dialled under another name than its own. Its messages name their receiver
        // themselves.
        let to = if self.allows_aliases() { NodeId::default() } else { to };
        FrameHeader { cluster: self.cluster, from: self.address_id, to }
    }

    const fn head(&self, to: NodeId) -> Head {
        Head { version: VERSION, cluster: self.cluster, from: self.address_id, to }
    }

    fn check_head(&self, head: Head) -> Result<Head, ConnectionError> {
        match head {
            Head { version, .. } if version != VERSION => Err(ConnectionError::Version(version)),
            Head { cluster: theirs, .. } if theirs != self.cluster => {
                Err(ConnectionError::Cluster { theirs, ours: self.cluster })
            }
            Head { .. } => Ok(head),
        }
    }
}

/// The first message of a client. It has no address.
pub(super) fn client_hello(cluster: ClusterId) -> Vec<u8> {
    let mut bytes =
        Head { version: VERSION, cluster, from: NodeId::default(), to: NodeId::default() }.encode();
    bytes.push(CLIENT);
    bytes.resize(HEAD_BYTES + TAIL_BYTES, 0);
    bytes
}

pub(super) fn check_client_reply(reply: &[u8; REPLY_BYTES]) -> Result<(), ConnectionError> {
    let [head @ .., verdict] = reply;
    let version = Head::decode(head)?.version;
    let is = |expected: Verdict| *verdict == expected as u8;
    match () {
        () if version != VERSION => Err(ConnectionError::Version(version)),
        () if is(Verdict::Accepted) => Ok(()),
        () if is(Verdict::WrongCluster) => Err(ConnectionError::OtherApplication),
        () if is(Verdict::Crowded) => Err(ConnectionError::Crowded),
        () => Err(ConnectionError::NoClients),
    }
}

impl<'b> Hello<'b> {
    pub(super) fn is_client(&self) -> bool {
        self.tail.is_some_and(|tail| tail[0] == CLIENT)
    }

    /// Decodes the first bytes of a connection. Returns `None` while they are too few.
    pub(super) fn decode(bytes: &'b [u8]) -> Result<Option<Self>, ConnectionError> {
        let Some((head, rest)) = bytes.split_first_chunk() else { return Ok(None) };
        let head = Head::decode(head)?;
        let tail = rest.first_chunk().filter(|_| head.version == VERSION);
        Ok((tail.is_some() || head.version != VERSION).then_some(Self { head, tail }))
    }

    pub(super) const fn size_bytes(&self) -> usize {
        HEAD_BYTES + if self.tail.is_some() { TAIL_BYTES } else { 0 }
    }
}

impl Head {
    fn decode(bytes: &[u8; HEAD_BYTES]) -> Result<Self, ConnectionError> {
        let rest = bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first);
        let (&version, numbers) = rest.ok_or(ConnectionError::NotQuorate)?;
        let number = |at: usize| u64::from_le_bytes(numbers.as_chunks().0[at]);
        let (from, to) = (NodeId::new(number(1)), NodeId::new(number(2)));
        Ok(Self { version, cluster: ClusterId::new(number(0)), from, to })
    }

    fn encode(self) -> Vec<u8> {
        let numbers = [self.cluster.get(), self.from.get(), self.to.get()].map(u64::to_le_bytes);
        [MAGIC, &[self.version][..], numbers.as_flattened()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::cluster::{Config, Start};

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
        LocalNode::new(&Members::Managed(Config::new(address, Start::Wait)), Membership::Voters, 0)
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
        let mut golden = b"quorate\x01".to_vec();
        golden.resize(HEAD_BYTES, 0);
        (golden[8], golden[16], golden[24]) = (7, 1, 2);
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
        let (node, mut hello) = (managed("b:1"), managed("a:1").hello(address_id("b:1"), Lane::Data));
        assert!(matches!(answer(&node, &hello, "c"), Err(ConnectionError::WrongCredential(_))));
        // The address fits the certificate now, and the address ID is still that of the other node.
        hello[HEAD_BYTES + 2] = b'c';
        assert!(matches!(answer(&node, &hello, "c"), Err(ConnectionError::UnknownPeer(_))));

        let hello = fixed(1).hello(NodeId::new(2), Lane::Data);
        assert!(answer(&fixed(2), &hello, "host1").is_ok());
        assert!(matches!(answer(&fixed(2), &hello, "host3"), Err(ConnectionError::WrongCredential(_))));
    }
}
