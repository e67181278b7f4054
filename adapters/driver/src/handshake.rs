//! The handshake: both ends check that they belong to one cluster, and that neither has lost data.
//!
//! A [`Handshake`] has no I/O. The transport sends the bytes of each [`HandshakeStep`], reads as many as it
//! asks for, and passes them to [`Handshake::on_read`]. `docs/wire.md` describes the bytes.

mod error;

pub use error::HandshakeError;

use quorate::{ClusterId, NodeId};

use crate::identity::{Credential, Identity};
use crate::lane::Lane;
use crate::lineage::{Addresses, ClusterKey, Greeting, Incarnation, Introduction, Lineage, Membership};
use crate::sync::Arc;

const MAGIC: &[u8; 7] = b"quorate";

/// Version of the handshake. Frames and messages have their own, `codec::VERSION`.
pub const VERSION: u8 = 1;

/// Magic, version, cluster, sender and receiver. Every version has this length.
const HELLO_BYTES: usize = 7 + 1 + 3 * 8;

/// A hello and a verdict. Every version has this length.
const REPLY_BYTES: usize = HELLO_BYTES + 1;

/// Maximum length of an address, which is sent with zeros behind it.
const ADDRESS_BYTES: usize = 255;

/// An incarnation, a cluster key, a membership, and two addresses, each after its length. The last byte, which no address
/// reaches, is the version of the commands.
const GREETING_BYTES: usize = 2 * 8 + 1 + 2 * (1 + ADDRESS_BYTES);

/// An incarnation and a greeting.
const INTRODUCTION_BYTES: usize = 8 + GREETING_BYTES;

/// The lane of the connection, which follows the introduction.
const LANE_BYTES: usize = 1;

/// One end of a handshake. Methods may block on the disk.
#[derive(Debug)]
pub struct Handshake {
    identity: Identity,
    lineage: Arc<Lineage>,
    /// What the other end has proved. `None` if the transport does not authenticate.
    credential: Option<Box<dyn Credential>>,
    state: HandshakeState,
}

/// The message that this end expects.
#[derive(Debug)]
enum HandshakeState {
    Hello {
        known_peers: Vec<NodeId>,
    },
    Reply {
        to: NodeId,
        lane: Lane,
    },
    Greeting {
        to: NodeId,
        lane: Lane,
    },
    /// `remembered` is the incarnation that this end remembers of the other.
    Introduction {
        from: NodeId,
        is_known: bool,
        remembered: Option<Incarnation>,
    },
    Membership {
        to: NodeId,
        lane: Lane,
        theirs: Greeting,
        ours: Membership,
    },
    Finished,
}

/// The next step of a transport.
#[derive(Debug)]
pub struct HandshakeStep {
    /// Bytes to send first. May be empty. Sent even if `next` is an error, so that the peer can log the
    /// cause.
    pub send: Vec<u8>,
    /// The step after that.
    pub next: Result<Next, HandshakeError>,
}

/// The step after sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Read exactly this many bytes and pass them to [`Handshake::on_read`].
    Read(usize),
    /// The handshake is complete. The stream is connected to this peer, for the messages of this lane.
    Connected(NodeId, Lane),
}

/// First message of each end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hello {
    version: u8,
    cluster: ClusterId,
    from: NodeId,
    to: NodeId,
}

/// The accepting end's check of a hello, sent as a byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum Verdict {
    Accepted = 0,
    WrongVersion = 1,
    WrongCluster = 2,
    WrongNode = 3,
}

impl Handshake {
    /// Begins the handshake of the connection to `to` for a lane.
    #[must_use]
    pub fn dial(identity: Identity, to: NodeId, lane: Lane, lineage: Arc<Lineage>) -> (Self, HandshakeStep) {
        let step = HandshakeStep {
            send: Hello::new(identity, to).encode().into(),
            next: Ok(Next::Read(REPLY_BYTES)),
        };
        (Self { identity, lineage, credential: None, state: HandshakeState::Reply { to, lane } }, step)
    }

    /// Begins the handshake of an accepted connection from one of `known_peers`, or from another node that has the key of
    /// the cluster.
    #[must_use]
    pub fn accept(
        identity: Identity,
        known_peers: Vec<NodeId>,
        lineage: Arc<Lineage>,
    ) -> (Self, HandshakeStep) {
        let step = HandshakeStep { send: Vec::new(), next: Ok(Next::Read(HELLO_BYTES)) };
        (Self { identity, lineage, credential: None, state: HandshakeState::Hello { known_peers } }, step)
    }

    /// Accepts the dialling node only if it has proved that the address that it names is its own.
    #[must_use]
    pub fn with_credential(self, credential: Option<Box<dyn Credential>>) -> Self {
        Self { credential, ..self }
    }

    /// Handles the bytes that the last step requested.
    pub fn on_read(&mut self, bytes: &[u8]) -> HandshakeStep {
        let mut send = Vec::new();
        let next = match std::mem::replace(&mut self.state, HandshakeState::Finished) {
            HandshakeState::Hello { known_peers } => self.on_hello(bytes, &known_peers, &mut send),
            HandshakeState::Reply { to, lane } => self.on_reply(bytes, to, lane),
            HandshakeState::Greeting { to, lane } => self.on_greeting(bytes, to, lane, &mut send),
            HandshakeState::Introduction { from, is_known, remembered } => {
                self.on_introduction(bytes, from, is_known, remembered, &mut send)
            }
            HandshakeState::Membership { to, lane, theirs, ours } => {
                self.on_membership(bytes, to, lane, &theirs, ours)
            }
            HandshakeState::Finished => Err(HandshakeError::NotQuorate),
        };
        HandshakeStep { send, next }
    }

    fn on_hello(
        &mut self,
        bytes: &[u8],
        known_peers: &[NodeId],
        send: &mut Vec<u8>,
    ) -> Result<Next, HandshakeError> {
        let hello = Hello::decode(bytes)?;
        let from = hello.from;
        let is_known = known_peers.contains(&from);
        let verdict = hello.check(self.identity);
        send.extend_from_slice(&Hello::new(self.identity, from).encode());
        send.push(verdict as u8);
        match verdict {
            Verdict::Accepted => {
                let greeting = self.lineage.greet(from);
                greeting.encode(send);
                self.state = HandshakeState::Introduction { from, is_known, remembered: greeting.remembered };
                Ok(Next::Read(INTRODUCTION_BYTES + LANE_BYTES))
            }
            Verdict::WrongVersion => Err(HandshakeError::Version(hello.version)),
            Verdict::WrongCluster => Err(hello.cluster_mismatch(self.identity)),
            Verdict::WrongNode => Err(HandshakeError::Misaddressed { from, addressee: hello.to }),
        }
    }

    fn on_reply(&mut self, bytes: &[u8], to: NodeId, lane: Lane) -> Result<Next, HandshakeError> {
        let (hello, verdict) = (Hello::decode(bytes)?, bytes.last().copied());
        match hello.check(self.identity) {
            Verdict::Accepted if hello.from != to => {
                Err(HandshakeError::WrongNode { found: hello.from, expected: to })
            }
            Verdict::Accepted if verdict == Some(Verdict::Accepted as u8) => {
                self.state = HandshakeState::Greeting { to, lane };
                Ok(Next::Read(GREETING_BYTES))
            }
            Verdict::Accepted => Err(HandshakeError::Rejected),
            Verdict::WrongVersion => Err(HandshakeError::Version(hello.version)),
            Verdict::WrongCluster => Err(hello.cluster_mismatch(self.identity)),
            // A reply is addressed to the sender of the hello, so this is another protocol.
            Verdict::WrongNode => Err(HandshakeError::NotQuorate),
        }
    }

    fn on_greeting(
        &mut self,
        bytes: &[u8],
        to: NodeId,
        lane: Lane,
        send: &mut Vec<u8>,
    ) -> Result<Next, HandshakeError> {
        let theirs = Greeting::decode(bytes)?;
        let introduction = self.lineage.introduce(to, &theirs)?;
        introduction.encode(send);
        send.push(lane as u8);
        let ours = introduction.greeting.membership;
        if ours == Membership::DataLost {
            return Err(self.data_lost(to, &theirs));
        }
        self.state = HandshakeState::Membership { to, lane, theirs, ours };
        Ok(Next::Read(1))
    }

    fn on_introduction(
        &self,
        bytes: &[u8],
        from: NodeId,
        is_known: bool,
        remembered: Option<Incarnation>,
        send: &mut Vec<u8>,
    ) -> Result<Next, HandshakeError> {
        let (&lane, bytes) = bytes.split_last().ok_or(HandshakeError::NotQuorate)?;
        let lane =
            Lane::ALL.into_iter().find(|known| *known as u8 == lane).ok_or(HandshakeError::NotQuorate)?;
        let Introduction { incarnation, greeting } = Introduction::decode(bytes)?;
        let theirs = greeting.membership;
        let address = &greeting.addresses.peers;
        if self.credential.as_ref().is_some_and(|credential| !credential.covers(address)) {
            send.push(Membership::ReceiverUnknown as u8);
            return Err(HandshakeError::WrongCredential(address.clone()));
        }
        // Rule lineage.unknown: A node accepts members that it does not know yet: it may have to vote for them (thesis 4.1).
        if !is_known && !self.lineage.accepts_unknown(&greeting) {
            send.push(Membership::ReceiverUnknown as u8);
            return Err(HandshakeError::UnknownPeer(from));
        }
        let Some(ours) = self.lineage.on_membership(from, theirs, &greeting)? else {
            // The other end compares the clusters as well.
            send.push(Membership::Joined as u8);
            return Err(HandshakeError::OtherCluster(greeting.cluster));
        };
        let next = match (ours, theirs) {
            (Membership::DataLost, _) => Err(self.data_lost(from, &greeting)),
            (Membership::ReceiverRemoved, _) => Err(HandshakeError::PeerRemoved(from)),
            (_, Membership::DataLost) => Err(HandshakeError::PeerLostData(from)),
            (_, Membership::New) => Err(HandshakeError::PeerIsNew(from)),
            // Rule lineage.durable: A peer's incarnation is recorded before its first message is handled.
            (_, Membership::Joined) if self.lineage.remember(from, incarnation, remembered)? => {
                self.lineage.note_addresses(from, &greeting.addresses);
                Ok(Next::Connected(from, lane))
            }
            (_, Membership::Joined) => return Err(HandshakeError::PeerRestarted(from)),
            (_, Membership::ReceiverRemoved | Membership::ReceiverUnknown) => {
                return Err(HandshakeError::NotQuorate);
            }
        };
        send.push(ours as u8);
        next
    }

    fn on_membership(
        &self,
        bytes: &[u8],
        to: NodeId,
        lane: Lane,
        greeting: &Greeting,
        introduced_as: Membership,
    ) -> Result<Next, HandshakeError> {
        let theirs = bytes.first().copied().and_then(Membership::decode).ok_or(HandshakeError::NotQuorate)?;
        let Some(ours) = self.lineage.on_membership(to, theirs, greeting)? else {
            return Err(HandshakeError::OtherCluster(greeting.cluster));
        };
        if !matches!(theirs, Membership::DataLost | Membership::ReceiverUnknown) {
            self.lineage.note_addresses(to, &greeting.addresses);
        }
        match (ours, theirs) {
            (Membership::DataLost, _) => Err(self.data_lost(to, greeting)),
            (_, Membership::ReceiverRemoved) => Err(HandshakeError::Removed),
            (_, Membership::ReceiverUnknown) => Err(HandshakeError::Rejected),
            (_, Membership::DataLost) => Err(HandshakeError::PeerLostData(to)),
            // The peer handles no messages on this connection, even if this node has just joined.
            (_, Membership::New | Membership::Joined) if introduced_as == Membership::New => {
                Err(HandshakeError::WaitingFor(self.lineage.waiting_for()))
            }
            (_, Membership::New | Membership::Joined) => Ok(Next::Connected(to, lane)),
        }
    }

    fn data_lost(&self, peer: NodeId, theirs: &Greeting) -> HandshakeError {
        // The peer can grant a new ID.
        self.lineage.note_addresses(peer, &theirs.addresses);
        HandshakeError::DataLost { known_to: self.lineage.data_lost().unwrap_or(peer) }
    }
}

impl Greeting {
    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&Incarnation::to_number(self.remembered).to_le_bytes());
        bytes.extend_from_slice(&self.cluster.get().to_le_bytes());
        bytes.push(self.membership as u8);
        for address in [&self.addresses.peers, &self.addresses.clients] {
            let address = if address.len() < ADDRESS_BYTES { address.as_bytes() } else { &[] };
            bytes.push(address.len() as u8);
            bytes.extend_from_slice(address);
            bytes.resize(bytes.len() + ADDRESS_BYTES - address.len(), 0);
        }
        bytes.pop();
        bytes.push(self.addresses.version);
    }

    fn decode(bytes: &[u8]) -> Result<Self, HandshakeError> {
        let [remembered, cluster] = numbers(bytes)?;
        let membership = bytes.get(16).copied().and_then(Membership::decode);
        let address = |at: usize| {
            let length = usize::from(*bytes.get(at)?);
            str::from_utf8(bytes.get(at + 1..at + 1 + length)?).ok().map(str::to_owned)
        };
        let addresses = address(17).zip(address(17 + 1 + ADDRESS_BYTES));
        let (peers, clients) = addresses.ok_or(HandshakeError::NotQuorate)?;
        Ok(Self {
            membership: membership.ok_or(HandshakeError::NotQuorate)?,
            remembered: Incarnation::from_number(remembered),
            cluster: ClusterKey::new(cluster),
            addresses: Addresses { peers, clients, version: bytes.last().copied().unwrap_or_default() },
        })
    }
}

impl Introduction {
    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&Incarnation::to_number(Some(self.incarnation)).to_le_bytes());
        self.greeting.encode(bytes);
    }

    fn decode(bytes: &[u8]) -> Result<Self, HandshakeError> {
        let (incarnation, greeting) = bytes.split_first_chunk().ok_or(HandshakeError::NotQuorate)?;
        let incarnation = Incarnation::from_number(u64::from_le_bytes(*incarnation));
        let incarnation = incarnation.ok_or(HandshakeError::NotQuorate)?;
        Ok(Self { incarnation, greeting: Greeting::decode(greeting)? })
    }
}

impl Membership {
    const fn decode(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::DataLost),
            1 => Some(Self::Joined),
            2 => Some(Self::New),
            3 => Some(Self::ReceiverRemoved),
            4 => Some(Self::ReceiverUnknown),
            _ => None,
        }
    }
}

/// Decodes the little-endian numbers at the start of `bytes`.
fn numbers<const N: usize>(bytes: &[u8]) -> Result<[u64; N], HandshakeError> {
    let (numbers, _) = bytes.as_chunks::<8>();
    let numbers: &[_; N] = numbers.first_chunk().ok_or(HandshakeError::NotQuorate)?;
    Ok(numbers.map(u64::from_le_bytes))
}

impl Hello {
    const fn new(identity: Identity, to: NodeId) -> Self {
        Self { version: VERSION, cluster: identity.cluster, from: identity.id, to }
    }

    fn check(self, identity: Identity) -> Verdict {
        if self.version != VERSION {
            Verdict::WrongVersion
        } else if self.cluster != identity.cluster {
            Verdict::WrongCluster
        } else if self.to != identity.id {
            Verdict::WrongNode
        } else {
            Verdict::Accepted
        }
    }

    const fn cluster_mismatch(self, identity: Identity) -> HandshakeError {
        HandshakeError::Cluster { theirs: self.cluster, ours: identity.cluster }
    }

    fn encode(self) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        bytes[..7].copy_from_slice(MAGIC);
        bytes[7] = self.version;
        bytes[8..16].copy_from_slice(&self.cluster.get().to_le_bytes());
        bytes[16..24].copy_from_slice(&self.from.get().to_le_bytes());
        bytes[24..32].copy_from_slice(&self.to.get().to_le_bytes());
        bytes
    }

    /// Decodes the hello at the start of `bytes`.
    fn decode(bytes: &[u8]) -> Result<Self, HandshakeError> {
        let rest = bytes.strip_prefix(MAGIC).ok_or(HandshakeError::NotQuorate)?;
        let (&version, rest) = rest.split_first().ok_or(HandshakeError::NotQuorate)?;
        let [cluster, from, to] = numbers(rest)?;
        let (cluster, from, to) = (ClusterId::new(cluster), NodeId::new(from), NodeId::new(to));
        Ok(Self { version, cluster, from, to })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELLO: Hello =
        Hello { version: VERSION, cluster: ClusterId::new(7), from: NodeId::new(1), to: NodeId::new(2) };
    const THEM: Identity = Identity { cluster: ClusterId::new(7), id: NodeId::new(2) };

    #[test]
    fn hello_encoding_is_stable() {
        let mut golden = *b"quorate\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
        (golden[8], golden[16], golden[24]) = (7, 1, 2);
        assert_eq!(HELLO.encode(), golden);
        assert_eq!(Hello::decode(&golden).ok(), Some(HELLO));
    }

    #[test]
    fn introduction_encoding_is_stable() {
        let greeting = Greeting {
            membership: Membership::New,
            remembered: Incarnation::from_number(3),
            cluster: ClusterKey::new(4),
            addresses: Addresses {
                peers: "host:7511".to_owned(),
                clients: "host:7411".to_owned(),
                version: 2,
            },
        };
        let incarnation = Incarnation::from_number(5).expect("not 0");
        let introduction = Introduction { incarnation, greeting };
        let mut golden = vec![5, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 2, 9];
        golden.extend_from_slice(b"host:7511");
        golden.resize(INTRODUCTION_BYTES - 256, 0);
        golden.push(9);
        golden.extend_from_slice(b"host:7411");
        golden.resize(INTRODUCTION_BYTES - 1, 0);
        golden.push(2);
        let mut bytes = Vec::new();
        introduction.encode(&mut bytes);
        assert_eq!(bytes, golden);
        assert_eq!(Introduction::decode(&golden).ok(), Some(introduction));
        golden[26] = 0xFF;
        assert!(Introduction::decode(&golden).is_err(), "not UTF-8");
    }

    #[test]
    fn each_mismatch_has_its_verdict() {
        let check = |hello: Hello| hello.check(THEM);
        assert_eq!(check(HELLO), Verdict::Accepted);
        assert_eq!(check(Hello { version: 9, ..HELLO }), Verdict::WrongVersion);
        assert_eq!(check(Hello { cluster: ClusterId::new(8), ..HELLO }), Verdict::WrongCluster);
        assert_eq!(check(Hello { to: NodeId::new(3), ..HELLO }), Verdict::WrongNode);
    }
}
