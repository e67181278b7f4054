//! Leader elections from textbooks: the [bully algorithm](Bully), and the [ring algorithm](Ring) of Chang and
//! Roberts.
//!
//! Both elect the greatest ID among the nodes that answer in time. **In a partition, each side elects a
//! leader.** Two leaders can also result from one late message, or from the return of a node with a greater
//! ID: the previous leader continues until it hears from that node. So an election may avoid duplicate work,
//! but must not protect data. Use [`raft`](crate::raft), or a lock with fencing tokens
//! ([`lock_service`](crate::lock_service)), which tell successive holders apart.
//!
//! A node starts an election at its own start, and whenever its application requests one because the leader
//! does not respond. The algorithms do not detect failures themselves.

mod bully;
mod ring;

pub use bully::{Bully, BullyMessage};
pub use ring::{Ring, RingMessage};

use crate::codec::{self, BufferFull, Malformed, Sink};
use crate::{
    ClusterConfig, DurableMachine, HostedMachine, Input, Instant, Machine, NodeId, Output, Records,
    RestoreError, Space, StoredState,
};
use core::convert::Infallible;
use core::fmt::Debug;
use serde::{Serialize, de::DeserializeOwned};

/// A node that elects a leader with the algorithm `A`. It saves nothing.
///
/// ```
/// use core::time::Duration;
/// use quorate::textbook::election::{Bully, Election};
/// use quorate::{ClusterConfig, DurableMachine, Instant, Machine, NodeId, Output, StoredState, space::Fixed};
///
/// let ids = [1, 2, 3].map(NodeId::new);
/// let settings = ClusterConfig::new(ids[2], &ids, Duration::from_millis(50));
/// let empty = StoredState { records: core::iter::empty(), snapshots: &[] };
/// let mut node = Election::<Bully, Fixed>::restore(&settings, 7, Instant::default(), empty)?;
/// // The greatest ID asks nobody.
/// assert!(matches!(node.poll(), Some(Output::Event(leader)) if leader == ids[2]));
/// # Ok::<(), quorate::RestoreError>(())
/// ```
#[derive(Debug)]
pub struct Election<A, S: Space> {
    node: Context<S>,
    algorithm: A,
}

/// Requests an election, because the leader does not respond. The event is the ID of the new leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Elect;

/// The state of a node that an algorithm reads and changes.
#[derive(Debug)]
pub struct Context<S: Space> {
    config: ClusterConfig<S>,
    now: Instant,
    /// Time of the next [`Algorithm::on_timeout`].
    deadline: Option<Instant>,
    leader: Option<NodeId>,
    event_is_due: bool,
}

/// An election algorithm. Peers are indexes in [`ClusterConfig::nodes`].
pub trait Algorithm: Default + Debug + 'static {
    /// Message between nodes.
    type Message: Copy + Debug + Serialize + DeserializeOwned;

    /// Starts an election.
    fn elect<S: Space>(&mut self, node: &mut Context<S>);

    /// Processes a message of a peer.
    fn on_message<S: Space>(&mut self, node: &mut Context<S>, from: usize, message: Self::Message);

    /// The deadline that the algorithm has set has passed.
    fn on_timeout<S: Space>(&mut self, node: &mut Context<S>);

    /// Returns the next message, and its receiver.
    fn next_message<S: Space>(&mut self, node: &Context<S>) -> Option<(usize, Self::Message)>;
}

impl<S: Space> Context<S> {
    fn wait(&mut self, timeouts: u32) {
        self.deadline = Some(self.now.after(self.config.timeout.saturating_mul(timeouts)));
    }

    fn set_leader(&mut self, leader: NodeId) {
        if self.leader != Some(leader) {
            self.event_is_due = true;
        }
        self.leader = Some(leader);
    }
}

impl<A, S: Space> Election<A, S> {
    /// The leader that this node knows.
    pub const fn leader(&self) -> Option<NodeId> {
        self.node.leader
    }
}

impl<A: Algorithm, S: Space> Machine for Election<A, S> {
    type Request = Elect;
    type Ticket = ();
    type Refusal = Infallible;
    type Message<'a>
        = A::Message
    where
        Self: 'a;
    type Record<'a>
        = Infallible
    where
        Self: 'a;
    type Event<'a>
        = NodeId
    where
        Self: 'a;

    fn request(&mut self, now: Instant, Elect: Elect) -> Result<(), Infallible> {
        self.node.now = self.node.now.max(now);
        self.algorithm.elect(&mut self.node);
        Ok(())
    }

    fn handle(&mut self, now: Instant, input: Input<A::Message>) {
        let Self { node, algorithm } = self;
        node.now = node.now.max(now);

        if node.deadline.is_some_and(|deadline| deadline <= node.now) {
            node.deadline = None;
            algorithm.on_timeout(node);
        }
        if let Input::Message { from, message } = input
            && let Some(from) = node.config.peer_index(from)
        {
            algorithm.on_message(node, from, message);
        }
    }

    fn poll(&mut self) -> Option<Output<A::Message, Infallible, NodeId>> {
        let Self { node, algorithm } = self;
        if let Some(leader) = node.leader
            && node.event_is_due
        {
            node.event_is_due = false;
            return Some(Output::Event(leader));
        }

        let (to, message) = algorithm.next_message(node)?;
        Some(Output::Send { to: node.config.node(to), message })
    }

    fn deadline(&self) -> Option<Instant> {
        self.node.deadline
    }
}

impl<A: Algorithm, S: Space> DurableMachine for Election<A, S> {
    type Settings = ClusterConfig<S>;

    fn unrestored(settings: &Self::Settings, now: Instant) -> Self {
        let node =
            Context { config: settings.clone(), now, deadline: None, leader: None, event_is_due: false };
        Self { node, algorithm: A::default() }
    }

    fn restore_in_place(&mut self, _: u64, _: StoredState<'_, impl Records>) -> Result<(), RestoreError> {
        self.node.config.check()?;
        self.algorithm.elect(&mut self.node);
        Ok(())
    }

    fn encode_message(message: &A::Message, sink: &mut impl Sink) -> Result<(), BufferFull> {
        codec::encode(message, sink)
    }

    fn decode_message(bytes: &[u8]) -> Result<A::Message, Malformed> {
        codec::decode_exact(bytes)
    }

    fn encode_record(record: &Infallible, _: &mut impl Sink) -> Result<(), BufferFull> {
        match *record {}
    }
}

impl<A: Algorithm, S: Space> HostedMachine for Election<A, S> {
    type Outcome = ();

    fn outcome(leader: Self::Event<'_>) -> Result<((), ()), Self::Event<'_>> {
        Err(leader)
    }

    fn immediate_outcome((): &()) -> Option<()> {
        Some(())
    }
}
