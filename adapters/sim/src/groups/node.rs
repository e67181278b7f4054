//! A node with many groups, and with requests to the whole node.
//!
//! A program that owns a [`MultiRaft`] calls its methods. In the simulator the world owns the
//! machine and passes requests only, as a driver does.

use quorate::codec::{BufferFull, Malformed, Sink};
use quorate::multi_raft::{self, GroupMachine, MultiRaft};
use quorate::raft::WantedMember;
use quorate::{
    DurableMachine, GroupId, Input, Instant, Machine, OutputOf, RecordKind, Records, RestoreError,
    SnapshotRequest, SnapshotResult, StoredState,
};

/// The groups of a node.
#[derive(Debug)]
pub struct GroupNode<M>(MultiRaft<M>);

/// A request to a node.
#[derive(Debug)]
pub enum NodeRequest<R> {
    /// A request to one of its groups.
    Group(multi_raft::Request<R>),
    /// Sets the members that all groups should have.
    SetMembers(Vec<WantedMember>),
    /// Transfers the leadership of all its groups to other nodes, as before it stops.
    Resign,
}

impl<M> GroupNode<M> {
    /// The groups.
    pub const fn groups(&self) -> &MultiRaft<M> {
        &self.0
    }
}

impl<M: GroupMachine> Machine for GroupNode<M> {
    type Request = NodeRequest<M::Request>;
    /// `None` after a request to the whole node.
    type Ticket = Option<(GroupId, M::Ticket)>;
    type Refusal = multi_raft::Refusal<M::Request, M::Refusal>;
    type Message<'a>
        = <MultiRaft<M> as Machine>::Message<'a>
    where
        M: 'a;
    type Record<'a>
        = <MultiRaft<M> as Machine>::Record<'a>
    where
        M: 'a;
    type Event<'a>
        = <MultiRaft<M> as Machine>::Event<'a>
    where
        M: 'a;

    fn request(&mut self, now: Instant, request: Self::Request) -> Result<Self::Ticket, Self::Refusal> {
        match request {
            NodeRequest::Group(request) => self.0.request(now, request).map(Some),
            NodeRequest::SetMembers(wanted) => {
                self.0.set_wanted_members(now, wanted);
                Ok(None)
            }
            NodeRequest::Resign => {
                self.0.transfer_leaderships(now, None);
                Ok(None)
            }
        }
    }

    fn handle(&mut self, now: Instant, input: Input<Self::Message<'_>>) {
        self.0.handle(now, input);
    }

    fn poll(&mut self) -> Option<OutputOf<'_, Self>> {
        self.0.poll()
    }

    fn deadline(&self) -> Option<Instant> {
        self.0.deadline()
    }
}

impl<M: GroupMachine + DurableMachine> DurableMachine for GroupNode<M> {
    type Settings = multi_raft::Settings<M::Settings>;
    type Outcome = Option<M::Outcome>;

    fn unrestored(settings: &Self::Settings, now: Instant) -> Self {
        Self(MultiRaft::unrestored(settings, now))
    }

    fn restore_in_place(
        &mut self,
        seed: u64,
        stored: StoredState<'_, impl Records>,
    ) -> Result<(), RestoreError> {
        self.0.restore_in_place(seed, stored)
    }

    fn encode_message(message: &Self::Message<'_>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        MultiRaft::<M>::encode_message(message, sink)
    }

    fn decode_message(bytes: &[u8]) -> Result<Self::Message<'_>, Malformed> {
        MultiRaft::<M>::decode_message(bytes)
    }

    fn encode_record(record: &Self::Record<'_>, sink: &mut impl Sink) -> Result<(), BufferFull> {
        MultiRaft::<M>::encode_record(record, sink)
    }

    fn outcome(event: Self::Event<'_>) -> Result<(Self::Ticket, Self::Outcome), Self::Event<'_>> {
        MultiRaft::<M>::outcome(event).map(|(ticket, outcome)| (Some(ticket), Some(outcome)))
    }

    fn immediate_outcome(ticket: &Self::Ticket) -> Option<Self::Outcome> {
        ticket.as_ref().map_or(Some(None), |ticket| MultiRaft::<M>::immediate_outcome(ticket).map(Some))
    }

    fn record_kind<'r>(record: &'r Self::Record<'_>) -> RecordKind<'r> {
        MultiRaft::<M>::record_kind(record)
    }

    fn record_group(record: &Self::Record<'_>) -> GroupId {
        MultiRaft::<M>::record_group(record)
    }

    fn checkpoint(&mut self, now: Instant) {
        self.0.checkpoint(now);
    }

    fn checkpoint_group(&mut self, now: Instant, group: GroupId) {
        self.0.checkpoint_group(now, group);
    }

    fn free_storage(&mut self, now: Instant) {
        self.0.free_storage(now);
    }

    fn snapshot_request<'e>(event: &'e Self::Event<'_>) -> Option<SnapshotRequest<'e>> {
        MultiRaft::<M>::snapshot_request(event)
    }

    fn handle_snapshot_result(
        &mut self,
        now: Instant,
        result: SnapshotResult<'_>,
    ) -> Result<(), RestoreError> {
        self.0.handle_snapshot_result(now, result)
    }
}
