//! Node two as a test plays it, on sockets of its own.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};

use quorate::cluster::{self, Cluster, Settings};
use quorate::codec::{self, FrameHeader};
use quorate::{DurableMachine, Input, Instant, Machine, NodeId, Output, StoredState};
use quorate_node::Limits;

use super::adder::{Adder, Message, Request};
use super::handshake::{DATA, HELLO_BYTES, REPLY_BYTES, URGENT, VERSION, head, hello};
use super::runtime::{AdderNode, Runtime, Setup};
use super::{CLUSTER, ONE, TIMEOUT, TWO, bind, run_with_timeout, settings, wait_until};

/// An address at which nobody listens.
pub const ABSENT: &str = "127.0.0.1:1";

/// A peer that node one has admitted.
pub struct RawPeer {
    /// The address of node one.
    pub address: String,
    /// The connections that node one has dialled.
    pub incoming: PerLane,
    session: u64,
}

impl RawPeer {
    /// Starts node one, whose adder waits for `awaited`, and exchanges greetings with it until it admits this
    /// peer.
    pub fn start(runtime: Runtime, awaited: &[NodeId], limits: Limits) -> (AdderNode, Self) {
        let (listener, address) = bind();
        let (own_listener, peer_address) = bind();
        let node = Setup { awaited: awaited.to_vec(), peer_address, listener, limits }.start(runtime);
        let (mut incoming, mut outgoing) = (accept(&own_listener), dial_lane(&address, URGENT));

        let settings = Settings::fixed(CLUSTER, TWO, [(ONE, address.clone())].into(), settings(TWO, &[ONE]));
        let (now, nothing) =
            (Instant::default(), StoredState { records: std::iter::empty(), snapshots: &[] });
        let mut own = Cluster::<Adder>::restore(&settings, 7, now, nothing).expect("it is new");
        // Bounded by the timeout of the socket: the node stops greeting once both are settled.
        while own.status().admitted.is_empty() {
            carry_out(&mut own, &mut outgoing);
            let bytes = read_message(&mut incoming.urgent);
            let message = Cluster::<Adder>::decode_message(&bytes).expect("a greeting");
            own.handle(now, Input::Message { from: ONE, message });
            carry_out(&mut own, &mut outgoing);
        }
        own.request(now, cluster::Request::Machine(Request::Add(1))).expect("the window has capacity");
        let session = carry_out(&mut own, &mut outgoing).expect("the addition is sent");
        wait_until("the peer is admitted", || node.handle.status().admitted == [TWO]);
        (node, Self { address, incoming, session })
    }

    /// A frame that adds one to the sum of this peer.
    pub fn addition(&self, sequence: u64) -> Vec<u8> {
        let message = Message::Add { sequence, amount: 1 };
        encoded(&cluster::Message::Machine { session: self.session, message })
    }
}

/// Confirms the writes of a machine, and sends its greetings. Returns the session of any other message.
fn carry_out(machine: &mut Cluster<Adder>, stream: &mut TcpStream) -> Option<u64> {
    let mut last_session = None;
    while let Some(output) = machine.poll() {
        match output {
            Output::Save(write) => {
                let receipt = write.split().1.assert_durable();
                machine.handle(Instant::default(), Input::Saved(receipt));
            }
            Output::Send { message: cluster::Message::Machine { session, .. }, .. } => {
                last_session = Some(session)
            }
            Output::Send { message, .. } => {
                stream.write_all(&encoded(&message)).expect("the connection is open")
            }
            Output::Snapshot(_) | Output::Event(_) => {}
        }
    }
    last_session
}

/// Node one and its address. Node two does not run.
pub fn start_with_absent_peer(runtime: Runtime, limits: Limits) -> (AdderNode, String) {
    let (listener, address) = bind();
    let setup = Setup { awaited: Vec::new(), peer_address: ABSENT.into(), listener, limits };
    (setup.start(runtime), address)
}

pub fn assert_closed(stream: &mut TcpStream) {
    match stream.read(&mut [0]) {
        Ok(0) => {}
        Ok(_) => panic!("the node sent a byte"),
        Err(error) => assert!(error.kind() != ErrorKind::WouldBlock, "the connection is open"),
    }
}

pub fn wait_until_added(node: &AdderNode, sum: u64) {
    wait_until("the additions are handled", || node.peer_total() == sum);
}

pub fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).expect("the node listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("the socket is open");
    stream.set_nodelay(true).expect("the socket is open");
    stream
}

/// Dials node one, and completes the handshake.
pub fn dial(address: &str) -> TcpStream {
    dial_lane(address, DATA)
}

pub fn dial_lane(address: &str, lane: u8) -> TcpStream {
    let (mut stream, mut reply) = (connect(address), [0; REPLY_BYTES]);
    stream.write_all(&hello(CLUSTER, TWO, ONE, lane)).expect("the connection is open");
    stream.read_exact(&mut reply).expect("the node replies");
    let expects_pings = NodeId::new(!TWO.get());
    assert_eq!(reply[..], [head(VERSION, CLUSTER, ONE, expects_pings), vec![0]].concat(), "it is accepted");
    stream
}

/// The two connections that a node dials.
pub struct PerLane {
    pub data: TcpStream,
    pub urgent: TcpStream,
}

/// Accepts both connections of node one.
pub fn accept(listener: &TcpListener) -> PerLane {
    PerLane { data: accept_lane(listener, DATA), urgent: accept_lane(listener, URGENT) }
}

fn accept_lane(listener: &TcpListener, lane: u8) -> TcpStream {
    let (listener, mut received) = (listener.try_clone().expect("a descriptor"), [0; HELLO_BYTES]);
    let (mut stream, _) = run_with_timeout("accept", move || listener.accept()).expect("the node dials");
    stream.set_read_timeout(Some(TIMEOUT)).expect("the socket is open");
    stream.read_exact(&mut received).expect("the node sends a hello");
    assert_eq!(received[..], hello(CLUSTER, ONE, TWO, lane));
    stream.write_all(&[head(VERSION, CLUSTER, TWO, ONE), vec![0]].concat()).expect("the connection is open");
    stream
}

/// A frame to node one, with its length.
pub fn framed(from: NodeId, message: &[u8]) -> Vec<u8> {
    framed_with(FrameHeader { cluster: CLUSTER, from, to: ONE }, message)
}

pub fn framed_with(header: FrameHeader, message: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    codec::encode_frame(&mut frame, header, |frame| codec::Sink::put(frame, message))
        .expect("a vector grows");
    [&(frame.len() as u32).to_le_bytes()[..], &frame].concat()
}

fn encoded(message: &cluster::Message<'_, Message>) -> Vec<u8> {
    let mut bytes = Vec::new();
    Cluster::<Adder>::encode_message(message, &mut bytes).expect("a vector grows");
    framed(TWO, &bytes)
}

/// Reads the next message of the adder of node one.
pub fn receive(stream: &mut TcpStream) -> Message {
    let of_adder = |_| match Cluster::<Adder>::decode_message(&read_message(stream)).expect("a message") {
        cluster::Message::Machine { message, .. } => Some(message),
        _ => None,
    };
    (0..1000).find_map(of_adder).expect("the node sends more than greetings")
}

fn read_message(stream: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).expect("the node sends a frame");
    let mut frame = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut frame).expect("the node sends the whole frame");
    codec::decode_frame(&frame, CLUSTER, TWO).expect("a frame").1.to_vec()
}
