//! Claims about nodes whose cluster manages its members.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use quorate::cluster::{Config, Identity, NodeState, Operation, Rejection, address_id};
use quorate::codec::{self, FrameHeader};
use quorate::replicated::Settings;
use quorate::space::Heap;
use quorate::{ClusterId, NodeId, Replicated};
use quorate_node::{MemoryDisk, RequestError, StopReason, Storage};
use quorate_threads::node::{Builder, Handle, Node};

use super::counter::Counter;
use super::handshake::{HELLO_BYTES, URGENT, VERSION, head};
use super::raw_peer::{connect, framed_with};
use super::replicated::{addition, count};
use super::{
    CLUSTER, ONE, THREE, TIMEOUT, TWO, bind, limits_without_timeouts, run_with_timeout, wait_for_outcome,
    wait_until,
};

pub type Store = Replicated<Counter, Heap<8, 64>>;

const FOUR: NodeId = NodeId::new(4);
/// Keeps the tests short. The timeout grows on a busy computer.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(100);

/// An address that stays bound while its node restarts, and the settings of that node.
pub struct Host {
    pub listener: TcpListener,
    pub config: Config,
}

impl Host {
    fn new() -> Self {
        let (listener, address) = bind();
        Self { listener, config: Config { election_timeout: ELECTION_TIMEOUT, ..Config::new(address) } }
    }

    /// Three hosts that list each other.
    pub fn listed() -> [Self; 3] {
        let hosts = [(); 3].map(|()| Self::new());
        let list = hosts.each_ref().map(|host| host.config.node.address.clone());
        hosts.map(|host| Self { config: Config { list: list.to_vec(), ..host.config }, ..host })
    }

    fn builder(&self) -> Builder<Store> {
        let listener = self.listener.try_clone().expect("a descriptor");
        Node::managed(self.config.clone(), settings()).listener(listener).limits(limits_without_timeouts())
    }

    pub fn start(&self, disk: &MemoryDisk) -> Node<Store> {
        self.builder().start(disk.open()).expect("the node starts")
    }

    /// The storage of the only voter of a new cluster, at version 1.
    fn first_storage(&self) -> impl Storage + use<> {
        let (mut storage, nodes) = (MemoryDisk::default().open(), [(ONE, self.config.node.address.clone())]);
        storage.init(Identity::first(CLUSTER, ONE, &nodes.into(), 1)).expect("the disk is empty");
        storage
    }
}

pub fn settings() -> Settings<Heap<8, 64>> {
    let mut settings = Settings::new(ONE, &[]);
    settings.request_timeout = TIMEOUT;
    (settings.raft.election_timeout, settings.raft.heartbeat_interval) =
        (ELECTION_TIMEOUT, ELECTION_TIMEOUT / 5);
    settings
}

fn joined(handle: &Handle<Store>) -> (ClusterId, NodeId) {
    let handle = handle.clone();
    run_with_timeout("joining", move || handle.joined()).expect("the node runs")
}

/// Waits until a node sees exactly these members, and all groups have given them their roles.
pub fn wait_for_members(handle: &Handle<Store>, ids: &[NodeId]) {
    wait_until(&format!("the members are {ids:?}"), || {
        let members = handle.status().nodes.into_iter().filter(|node| node.state != NodeState::Removed);
        members.map(|node| (node.row.id, node.state)).eq(ids.iter().map(|id| (*id, NodeState::Active)))
    });
}

#[test]
fn listed_nodes_serve_once_one_is_initialized() {
    let hosts = Host::listed();
    let start = |at: usize| hosts[at].start(&MemoryDisk::default());
    let (one, two) = (start(0), start(1));
    wait_until("two nodes exchange greetings", || one.handle().counters().frames_in > 1);
    let refused = one.handle().request(addition());
    assert!(
        matches!(refused, Err(RequestError::NotTaken { reason: StopReason::NotMember, .. })),
        "{refused:?}"
    );
    assert!(matches!(one.handle().inspect(|_| ()), Err(StopReason::NotMember)));

    one.handle().operate(Operation::Init).expect("no cluster exists");
    joined(two.handle());
    let nodes = [one, two, start(2)];
    let (cluster, _) = joined(nodes[0].handle());
    assert_eq!(nodes.each_ref().map(|node| joined(node.handle())), [ONE, TWO, THREE].map(|id| (cluster, id)));
    wait_until("all nodes serve", || nodes.iter().all(|node| node.handle().status().can_serve()));
    let sums = nodes.each_ref().map(|node| count(node.handle()));
    assert!(sums.is_sorted_by(|earlier, later| earlier < later), "{sums:?}");
}

#[test]
fn node_leaves_an_address_at_which_another_node_answers() {
    let (listener, seed) = bind();
    let mut host = Host::new();
    host.config.list = vec![seed.clone()];
    let (node, own) = (host.start(&MemoryDisk::default()), address_id(&host.config.node.address));
    run_with_timeout("the attempts", move || {
        let answer = |from| {
            let mut lanes = [(); 2].map(|()| listener.accept().expect("the node dials").0);
            lanes
                .iter_mut()
                .for_each(|it| it.read_exact(&mut [0; HELLO_BYTES]).expect("the node sends a hello"));
            let reply = [head(VERSION, ClusterId::new(0), from, own), vec![0]].concat();
            // A refusal on one lane closes the other.
            lanes.iter_mut().for_each(|lane| _ = lane.write_all(&reply));
            lanes
        };
        let received =
            |lanes: [TcpStream; 2]| lanes.map(|mut it| it.read_to_end(&mut Vec::new()).unwrap_or_default());
        assert_eq!(received(answer(own)), [0; 2], "the node has reached itself");
        // The seed may be an alias: it gets greetings, and the node dials again after a while.
        assert!(matches!(received(answer(address_id("other:1"))), [0, bytes] if bytes > 0));
        let mut lanes = answer(address_id(&seed));
        lanes[1].read_exact(&mut [0]).expect("the node greets");
        drop(lanes);
        assert_eq!(received(answer(address_id("other:1"))), [0; 2], "the seed has a node of its own");
    });
    wait_until("both refusals are counted", || node.handle().counters().refused_node == 2);
}

#[test]
fn applicant_shuts_down_and_ends_the_wait_for_its_id() {
    let node = Host::new().start(&MemoryDisk::default());
    let handle = node.handle().clone();
    let waiting = std::thread::spawn(move || handle.joined());
    assert!(matches!(run_with_timeout("shutdown", || node.shutdown()), StopReason::Shutdown));
    assert!(matches!(run_with_timeout("joining", || waiting.join()), Ok(Err(StopReason::Shutdown))));
}

#[test]
fn node_joins_through_an_alias_and_stops_when_it_is_removed() {
    let first = Host::new();
    let mut second = Host::new();
    let one = first.builder().start(first.first_storage()).expect("the node starts");
    let before = count(one.handle());
    second.config.list.push(first.config.node.address.replace("127.0.0.1", "localhost"));
    let two = second.start(&MemoryDisk::default());
    assert_eq!(joined(two.handle()), (CLUSTER, TWO));
    wait_for_members(two.handle(), &[ONE, TWO]);
    assert!(count(two.handle()) > before);

    // An unconfirmed removal may still take effect.
    let is_gone =
        |result| matches!(result, Ok(()) | Err(quorate::cluster::Reason::Rejected(Rejection::NotMember(_))));
    wait_until("the removal is stored", || is_gone(one.handle().operate(Operation::Remove(TWO))));
    let reason = run_with_timeout("stop", move || two.handle().stopped());
    assert!(matches!(reason, StopReason::Rejected(Rejection::Removed)), "{reason:?}");
    assert!(count(one.handle()) > before + 1, "the other node continues alone");
}

#[test]
fn node_does_not_join_under_an_address_that_nobody_reaches() {
    let first = Host::new();
    let mut second = Host::new();
    let one = first.builder().start(first.first_storage()).expect("the node starts");
    // The port is right, and the node does not listen on that host.
    second.config.node.address = second.config.node.address.replace("127.0.0.1", "[::1]");
    second.config.list.push(first.config.node.address.clone());
    let two = second.start(&MemoryDisk::default());
    wait_until("the node has greeted for a while", || one.handle().counters().frames_in > 2);
    assert_eq!(two.handle().counters().frames_in, 0, "it was dialled where it connects from");
}

#[test]
fn greeting_from_an_address_with_a_zero_byte_does_not_stop_the_node() {
    let host = Host::new();
    let address = "stranger\0:1";
    let node = host.start(&MemoryDisk::default());
    let mut hello = head(VERSION, ClusterId::new(0), address_id(address), ONE);
    hello.extend([URGENT, address.len() as u8].into_iter().chain(address.bytes()));
    hello.resize(HELLO_BYTES, 0);
    // The tag, the node, its stamp, no echo, no question, a receiver, no alias, and a joiner that waits.
    let mut greeting = Vec::new();
    codec::encode(&(0_u8, (address, "", 1_u8), [1_u8, 1, 0, 0, 0, 0], [0_u8; 6]), &mut greeting)
        .expect("it fits");
    let header = FrameHeader { cluster: ClusterId::new(0), from: address_id(address), to: NodeId::default() };
    let mut stream = connect(&host.config.node.address);
    stream.write_all(&[hello, framed_with(header, &greeting)].concat()).expect("the connection is open");
    wait_until("the greeting is handled", || node.handle().counters().frames_in == 1);
    assert!(matches!(node.handle().inspect(|_| ()), Err(StopReason::NotMember)));
}

#[test]
fn request_of_a_later_version_is_refused_until_the_upgrade() {
    let mut host = Host::new();
    host.config.node.version = 2;
    let node = host.builder().version_of(|_| 2).start(host.first_storage()).expect("the node starts");
    let refused = node.handle().request(addition());
    assert!(matches!(refused, Err(RequestError::Version { version: 2, .. })), "{refused:?}");
    wait_until("the upgrade is stored", || node.handle().operate(Operation::Upgrade(2)).is_ok());
    wait_until("the node uses the version", || node.handle().status().version == 2);
    assert_eq!(count(node.handle()), 1, "the refused request has no effect");
}

/// Nodes one and two of a cluster, and the host of node three, which `start_third` starts.
struct Trio {
    _others: [Node<Store>; 2],
    third: Host,
    /// The counter after the last addition.
    sum: u64,
}

impl Trio {
    fn start(start_third: impl FnOnce(&Host) -> Node<Store>) -> Self {
        let [first, second, third] = Host::listed();
        let founders = [(ONE, &first), (TWO, &second)];
        let addresses = founders.map(|(id, host)| (id, host.config.node.address.clone())).into();
        let others = founders.map(|(id, host)| {
            let mut storage = MemoryDisk::default().open();
            storage.init(Identity::first(CLUSTER, id, &addresses, 1)).expect("the disk is empty");
            host.builder().start(storage).expect("the node starts")
        });

        let node = start_third(&third);
        let mut trio = Self { _others: others, third, sum: 0 };
        trio.serve_and_kill(node, THREE);
        trio
    }

    /// Waits until the third node votes under this ID, and the others know its incarnation. Checks that it
    /// has the data.
    fn serve_and_kill(&mut self, node: Node<Store>, id: NodeId) {
        wait_for_members(node.handle(), &[ONE, TWO, id]);
        wait_until("the others know the node", || node.handle().status().admitted.len() == 2);
        let sum = count(node.handle());
        assert!(sum > self.sum, "{sum} after {}", self.sum);
        self.sum = sum;
        assert_eq!(joined(node.handle()).1, id);
        assert!(matches!(run_with_timeout("kill", || node.kill()), StopReason::Killed));
    }
}

#[test]
fn emptied_node_returns_under_a_new_id() {
    let start_empty = |host: &Host| host.start(&MemoryDisk::default());
    let mut trio = Trio::start(start_empty);
    trio.serve_and_kill(start_empty(&trio.third), FOUR);
}

#[test]
fn old_copy_heals_without_a_restart() {
    let disk = MemoryDisk::default();
    let mut trio = Trio::start(|host| host.start(&disk));
    let old_copy = disk.copy();
    trio.serve_and_kill(trio.third.start(&disk), THREE);

    // The node greets nobody until it has stored its incarnation.
    old_copy.set_paused(true);
    let node = trio.third.start(&old_copy);
    let pending = node.handle().submit(addition()).expect("the node runs");
    wait_until("the machine has the request", || node.handle().counters().requests == 1);
    old_copy.set_paused(false);
    let failed = wait_for_outcome("addition", pending);
    // The node keeps its data, and the request, until it has a new ID.
    assert!(matches!(failed, Err(RequestError::Stopped(StopReason::NotMember))), "{failed:?}");
    trio.serve_and_kill(node, FOUR);
}

#[test]
fn lost_file_of_identity_is_written_again_and_damaged_log_is_replaced() {
    use quorate_node::{IDENTITY_FILE, read_identity};

    let data = tempfile::tempdir().expect("a temporary directory");
    let options = super::on_disk::small_options();
    let start = |host: &Host| host.builder().start_in(data.path(), options).expect("the node starts");
    let filed_id = || match read_identity(data.path()).expect("the disk works") {
        Some(quorate::cluster::IdentityFile::Member(identity)) => Some(identity.id),
        _ => None,
    };
    let mut trio = Trio::start(start);
    std::fs::remove_file(data.path().join(IDENTITY_FILE)).expect("it is there");
    let node = start(&trio.third);
    wait_until("the file is written again", || filed_id() == Some(THREE));
    trio.serve_and_kill(node, THREE);

    // The first batch follows the header of the segment.
    let segment = "0000000000000001.log";
    let mut bytes = std::fs::read(data.path().join(segment)).expect("it is there");
    bytes[4096..4200].fill(0xA5);
    std::fs::write(data.path().join(segment), &bytes).expect("it is there");
    trio.serve_and_kill(start(&trio.third), FOUR);
    assert_eq!(filed_id(), Some(FOUR));
    assert!(std::fs::read(data.path().join("node-3").join(segment)).is_ok_and(|kept| kept == bytes));
}
