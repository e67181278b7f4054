//! Three boards with flash in memory, and a radio channel that loses frames.

use super::nor::{Nor, NorError};
use embedded_storage::nor_flash::{ErrorType, NorFlash, ReadNorFlash};
use quorate::Unrestored;
use quorate::codec::{BufferFull, Malformed, Sink};
use quorate::raft::Role;
use quorate::replicated::{Outcome, Request};
use quorate::space::Fixed;
use quorate::{Application, ClusterId, EntryMeta, Instant, NodeId, Replicated, Rng, Timestamp, codec};
use quorate_radio::{
    Flash, FlashError, FlashOptions, Link, LinkConfig, Node, NodeError, NodeEvent, Phy, Radio, SendError,
    StartError, Store,
};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

/// The replicated state: all submitted numbers, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NumberLog(pub Vec<u32>);

/// A command that appends a number.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AppendNumber(pub u32);

impl Application for NumberLog {
    type Command = AppendNumber;
    type Reply = u32;
    type Query = ();
    type QueryReply = ();
    type Notification = ();

    fn apply(&mut self, _now: EntryMeta, command: &AppendNumber) -> u32 {
        self.0.push(command.0);
        self.0.len() as u32
    }

    fn query(&self, _now: Timestamp, _query: &()) {}

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.0.iter().try_for_each(|number| codec::encode(number, sink))
    }

    fn load_snapshot(&mut self, mut bytes: &[u8]) -> Result<(), Malformed> {
        self.0.clear();
        while !bytes.is_empty() {
            self.0.push(codec::decode(&mut bytes)?);
        }
        Ok(())
    }
}

pub type Machine = Replicated<NumberLog, Fixed<3, 16, 64, 8>, 4, 8>;
pub type Device = Nor<4, 512>;
pub type ClusterLink = Link<4, 1024, 512>;
type RunningNode = Node<'static, Machine, ChannelRadio, Flash<SharedDevice>, 4, 1024, 512>;

/// A flash device that outlives its node.
#[derive(Clone)]
pub struct SharedDevice(pub Rc<RefCell<Device>>);

impl ErrorType for SharedDevice {
    type Error = NorError;
}

impl ReadNorFlash for SharedDevice {
    const READ_SIZE: usize = Device::READ_SIZE;

    fn read(&mut self, offset: u32, bytes: &mut [u8]) -> Result<(), NorError> {
        self.0.borrow_mut().read(offset, bytes)
    }

    fn capacity(&self) -> usize {
        self.0.borrow().capacity()
    }
}

impl NorFlash for SharedDevice {
    const WRITE_SIZE: usize = Device::WRITE_SIZE;
    const ERASE_SIZE: usize = Device::ERASE_SIZE;

    fn erase(&mut self, from: u32, to: u32) -> Result<(), NorError> {
        self.0.borrow_mut().erase(from, to)
    }

    fn write(&mut self, offset: u32, bytes: &[u8]) -> Result<(), NorError> {
        self.0.borrow_mut().write(offset, bytes)
    }
}

/// The radio channel.
pub struct Channel {
    pub inboxes: Vec<VecDeque<Vec<u8>>>,
    /// Lost frames in percent.
    pub loss: u64,
    /// Boards without radio contact.
    pub jammed: Vec<bool>,
    /// Damages frames, and inserts noise.
    pub noise: bool,
    rng: Rng,
}

/// The radio of a board.
pub struct ChannelRadio {
    air: Rc<RefCell<Channel>>,
    at: usize,
}

impl Radio for ChannelRadio {
    type Error = ();

    fn mtu(&self) -> usize {
        127
    }

    fn send(&mut self, frame: &[u8]) -> Result<(), SendError<()>> {
        assert!(frame.len() <= 127);
        let air = &mut *self.air.borrow_mut();
        for to in (0..air.inboxes.len()).filter(|to| *to != self.at) {
            if air.jammed[to] || air.jammed[self.at] || air.rng.next() % 100 < air.loss {
                continue;
            }
            let mut frame = frame.to_vec();
            if air.noise && air.rng.next().is_multiple_of(5) {
                let bit = air.rng.next() as usize % (frame.len() * 8);
                frame[bit / 8] ^= 1 << (bit % 8);
                let len = frame.len() - air.rng.next() as usize % 3;
                frame.truncate(len);
                let noise = (0..air.rng.next() % 127).map(|_| air.rng.next() as u8).collect();
                air.inboxes[to].push_back(noise);
            }
            air.inboxes[to].push_back(frame);
        }
        Ok(())
    }

    fn receive(&mut self, buffer: &mut [u8]) -> Result<Option<usize>, ()> {
        let frame = self.air.borrow_mut().inboxes[self.at].pop_front();
        Ok(frame.map(|frame| {
            buffer[..frame.len()].copy_from_slice(&frame);
            frame.len()
        }))
    }
}

pub struct Board {
    pub device: SharedDevice,
    pub node: Option<RunningNode>,
    pub stopped: Option<NodeError<FlashError<NorError>, ()>>,
    waiting: BTreeMap<String, u32>,
}

pub struct TestCluster {
    pub now: u64,
    pub rng: Rng,
    pub channel: Rc<RefCell<Channel>>,
    pub boards: Vec<Board>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// Numbers with an outcome.
    pub acknowledged: Vec<u32>,
    pub too_long_reports: u32,
}

pub const OPTIONS: FlashOptions = FlashOptions {
    cluster: ClusterId::new(7),
    node: NodeId::new(0),
    start_bytes: 0,
    pages: 48,
    record_bytes: 1024,
    snapshot_bytes: 1536,
};

impl TestCluster {
    pub fn new(seed: u64, loss: u64) -> Self {
        let mut rng = Rng::new(seed);
        let air = Channel {
            inboxes: vec![VecDeque::new(); 3],
            loss,
            jammed: vec![false; 3],
            noise: false,
            rng: Rng::new(rng.next()),
        };
        let board = |_| Board {
            device: SharedDevice(Rc::new(RefCell::new(Device::new(48, seed)))),
            node: None,
            stopped: None,
            waiting: BTreeMap::new(),
        };
        let mut world = Self {
            now: 0,
            rng,
            channel: Rc::new(RefCell::new(air)),
            boards: (0..3).map(board).collect(),
            leaders: BTreeMap::new(),
            acknowledged: Vec::new(),
            too_long_reports: 0,
        };
        (0..3).for_each(|at| world.boot(at).expect("a blank flash is a new node"));
        world
    }

    /// A radio that replaces that of a board.
    pub fn radio(&self, at: usize) -> ChannelRadio {
        ChannelRadio { air: self.channel.clone(), at }
    }

    /// Starts a board.
    pub fn boot(&mut self, at: usize) -> Result<(), StartError<FlashError<NorError>>> {
        let voters = [1, 2, 3].map(NodeId::new);
        let id = voters[at];
        let board = &mut self.boards[at];
        board.device.0.borrow_mut().power_on();
        (board.stopped, board.waiting) = (None, BTreeMap::new());
        self.channel.borrow_mut().inboxes[at].clear();
        let options = FlashOptions { node: id, ..OPTIONS };
        let flash = Flash::open(board.device.clone(), options).map_err(StartError::Store)?;
        let config = LinkConfig::new(OPTIONS.cluster, id, flash.incarnation(), Phy::IEEE_802_15_4);
        let seed = self.rng.next();
        let mut settings = quorate_radio::settings(id, &voters);
        settings.raft.window_bytes = 512;
        settings.raft.record_bytes = 512;
        settings.snapshot_bytes = 256;
        // A board has a static for this. The leak ends with the test.
        let link = Box::leak(Box::new(ClusterLink::new(config, seed).expect("the settings are valid")));
        let memory = Box::leak(Box::new(Unrestored::new(&settings, Instant::from_micros(self.now))));
        let scratch = Box::leak(Box::new([0; 2048]));
        let port = ChannelRadio { air: self.channel.clone(), at };
        let mut node = Node::new(link, port, flash, scratch);
        node.start(memory, seed)?;
        board.node = Some(node);
        Ok(())
    }

    /// Cuts the power of a board.
    pub fn kill(&mut self, at: usize) {
        self.boards[at].node = None;
    }

    /// Cuts the power of a board during a later write.
    pub fn cut_power_after(&mut self, at: usize, operations: u64) {
        let device = &mut self.boards[at].device.0.borrow_mut();
        device.power_cut_at = Some(device.operations + operations);
    }

    /// Advances the time.
    pub fn run_for_millis(&mut self, millis: u64) {
        for _ in 0..millis {
            self.now += 1000;
            (0..3).for_each(|at| self.poll(at));
        }
    }

    fn poll(&mut self, at: usize) {
        let board = &mut self.boards[at];
        let Some(node) = &mut board.node else { return };
        let (waiting, acknowledged) = (&mut board.waiting, &mut self.acknowledged);
        let turned = node.poll(Instant::from_micros(self.now), |event| match event {
            NodeEvent::Ended { ticket, outcome } => {
                let number = waiting.remove(&format!("{ticket:?}")).expect("each ticket ends once");
                if let Outcome::Applied { .. } = outcome {
                    acknowledged.push(number);
                }
            }
            NodeEvent::Machine(_) => {}
            NodeEvent::MessageTooLong => self.too_long_reports += 1,
            NodeEvent::Message(message) => panic!("unexpected client message: {message:?}"),
        });
        if let Err(stopped) = turned {
            assert!(node.machine().is_none(), "the node drops its machine when the store fails");
            assert!(matches!(node.poll(Instant::from_micros(self.now), |_| ()), Err(NodeError::NotRunning)));
            (board.stopped, board.node) = (Some(stopped), None);
            return;
        }
        let status = node.machine().expect("it runs").status();
        if status.role == Role::Leader {
            let leader = *self.leaders.entry(status.term.get()).or_insert(status.id.get());
            assert_eq!(leader, status.id.get(), "two leaders in {:?}", status.term);
        }
    }

    /// Submits a number to a board. Returns whether it was accepted.
    pub fn propose(&mut self, at: usize, number: u32) -> bool {
        let board = &mut self.boards[at];
        let Some(node) = &mut board.node else { return false };
        let requested = node.request(Instant::from_micros(self.now), Request::Command(AppendNumber(number)));
        let Some(Ok(ticket)) = requested else { return false };
        board.waiting.insert(format!("{ticket:?}"), number);
        true
    }

    pub fn machine(&self, at: usize) -> &Machine {
        self.boards[at].node.as_ref().and_then(RunningNode::machine).expect("it runs")
    }

    pub fn leader(&self) -> Option<usize> {
        let leads = |at: &usize| {
            let machine = self.boards[*at].node.as_ref().and_then(RunningNode::machine);
            machine.is_some_and(|machine| machine.status().role == Role::Leader)
        };
        (0..3).filter(leads).max_by_key(|at| self.machine(*at).status().term)
    }

    pub fn wait_for_leader(&mut self) -> usize {
        for _ in 0..1000 {
            self.run_for_millis(20);
            if let Some(leader) = self.leader() {
                return leader;
            }
        }
        panic!("no leader is elected");
    }

    /// Waits until all replicas are equal, and checks that they contain each acknowledged number once.
    pub fn wait_for_convergence(&mut self) {
        for _ in 0..1000 {
            self.run_for_millis(20);
            let logs = [0, 1, 2].map(|at| self.machine(at).application());
            let applied = [0, 1, 2].map(|at| self.machine(at).status());
            let level = applied.iter().all(|status| status.applied == applied[0].last);
            if level && self.boards.iter().all(|board| board.waiting.is_empty()) {
                assert!(logs.iter().all(|roll| *roll == logs[0]), "replicas differ");
                let mut applied_numbers = logs[0].0.clone();
                applied_numbers.sort_unstable();
                assert!(
                    applied_numbers.windows(2).all(|two| two[0] != two[1]),
                    "applied twice: {applied_numbers:?}"
                );
                let lost = self.acknowledged.iter().find(|number| !applied_numbers.contains(number));
                assert_eq!(lost, None, "an acknowledged number is lost");
                return;
            }
        }
        let status = [0, 1, 2].map(|at| self.machine(at).status());
        panic!("the replicas do not converge: {status:?}");
    }
}
