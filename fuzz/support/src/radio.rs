//! Links without a radio, for tests that inspect each frame.

use quorate::codec::Sink;
use quorate::{ClusterId, Instant, NodeId};
use quorate_radio::{Link, LinkConfig, MessageKind, Phy};

pub const CLUSTER: ClusterId = ClusterId::new(7);

pub type TestLink = Link<4, 1024, 600, 300>;

/// A radio that stores sent frames.
#[derive(Debug)]
pub struct RecordingRadio {
    pub mtu: usize,
    pub busy: bool,
    pub sent: Vec<Vec<u8>>,
}

impl RecordingRadio {
    pub const fn new(mtu: usize) -> Self {
        Self { mtu, busy: false, sent: Vec::new() }
    }

    /// Sends the frame that is due, if there is one.
    pub fn serve(&mut self, link: &mut TestLink, now: Instant) {
        let Some(transmission) = link.transmit(now, self.mtu) else { return };
        assert!(transmission.frame().len() <= self.mtu);
        if self.busy {
            return transmission.not_sent(now);
        }
        self.sent.push(transmission.frame().to_vec());
        transmission.sent(now);
    }
}

pub fn node(id: u64) -> NodeId {
    NodeId::new(id)
}

pub fn instant(micros: u64) -> Instant {
    Instant::from_micros(micros)
}

pub fn config(id: u64, epoch: u32) -> LinkConfig {
    let mut config = LinkConfig::new(CLUSTER, node(id), epoch, Phy::IEEE_802_15_4).insecure();
    config.lifetime_micros = u32::MAX;
    config
}

pub fn link(id: u64, epoch: u32) -> TestLink {
    TestLink::new(config(id, epoch), id).expect("the settings are valid")
}

pub fn enqueue(link: &mut TestLink, to: u64, message: &[u8]) -> bool {
    enqueue_at(link, 0, to, MessageKind::Peer, message)
}

pub fn enqueue_at(link: &mut TestLink, now: u64, to: u64, kind: MessageKind, message: &[u8]) -> bool {
    link.enqueue(instant(now), node(to), kind, |sink| sink.put(message))
}

/// Sends all queued messages. Returns the frames, and the time of the last one.
pub fn transmit_all(link: &mut TestLink, mtu: usize) -> (Vec<Vec<u8>>, u64) {
    let (mut radio, mut last) = (RecordingRadio::new(mtu), 0);
    for _ in 0..10_000 {
        let Some(now) = link.deadline() else { return (radio.sent, last) };
        last = now.as_micros();
        radio.serve(link, now);
    }
    panic!("more than 10,000 frames");
}

/// The frames of one message.
pub fn frames_of(link: &mut TestLink, to: u64, message: &[u8], mtu: usize) -> Vec<Vec<u8>> {
    assert!(enqueue(link, to, message));
    transmit_all(link, mtu).0
}

/// The fate of a frame.
pub fn receive(link: &mut TestLink, frame: &[u8]) -> Option<(u64, MessageKind, Vec<u8>)> {
    receive_at(link, 0, frame)
}

pub fn receive_at(link: &mut TestLink, now: u64, frame: &[u8]) -> Option<(u64, MessageKind, Vec<u8>)> {
    let mut frame = frame.to_vec();
    let received = link.receive(instant(now), &mut frame)?;
    Some((received.from.get(), received.kind, received.message.to_vec()))
}

/// Appends a number as a varint.
pub fn put_number(bytes: &mut Vec<u8>, number: u64) {
    let mut encoded = heapless::Vec::<u8, 10>::new();
    quorate::codec::encode(&number, &mut encoded).expect("no number is longer");
    bytes.extend(encoded);
}

/// A heartbeat with the large numbers of a cluster that has run for years.
pub fn heartbeat() -> Vec<u8> {
    raft_message(2, &[5_000, 5_000, 3_000_000, 3_000_000, 9_000_000, 1, 0])
}

/// The reply to it.
pub fn heartbeat_reply() -> Vec<u8> {
    raft_message(3, &[5_000, 3_000_000, 9_000_000])
}

fn raft_message(tag: u8, numbers: &[u64]) -> Vec<u8> {
    type Node = quorate::Raft<u32, quorate::space::Fixed<3, 8>>;
    let mut message = vec![0, tag];
    numbers.iter().for_each(|&number| put_number(&mut message, number));
    <Node as quorate::DurableMachine>::decode_message(&message[1..]).expect("a message of Raft");
    message
}
