//! A state that records its replies, since only one board's reply is sent.

use quorate::codec::{BufferFull, Malformed, Sink};
use quorate::{Application, Bounded, EntryMeta, LimitsHash, Timestamp, WallTime};
use std::cell::RefCell;
use std::time::Duration;

/// Acts as `A`, and has its encoding.
#[derive(Debug, Default)]
pub(super) struct Observed<A: Bounded> {
    pub(super) state: A,
    pub(super) last_tick: EntryMeta,
    /// The calls of `apply` that are not compared yet.
    pub(super) calls: RefCell<Vec<Call<A>>>,
}

#[derive(Debug)]
pub(super) struct Call<A: Bounded> {
    pub(super) index: u64,
    pub(super) command: A::Command,
    pub(super) reply: A::Reply,
}

impl<A: Bounded> Bounded for Observed<A> {
    const COMMAND_BYTES: usize = A::COMMAND_BYTES;
    const REPLY_BYTES: usize = A::REPLY_BYTES;
    const STATE_BYTES: usize = A::STATE_BYTES;
}

// A board has no allocator, and so lacks the methods of the feature `alloc`. A narrow build never has them.
#[cfg_attr(quorate_narrow, deny(clippy::missing_trait_methods))]
impl<A: Bounded> Application for Observed<A> {
    const CHECKS_SNAPSHOTS: bool = A::CHECKS_SNAPSHOTS;
    const CHECKS_COMMANDS: bool = A::CHECKS_COMMANDS;
    const NOTIFIES_CLIENTS: bool = A::NOTIFIES_CLIENTS;
    const MAX_DEFERRAL: Duration = A::MAX_DEFERRAL;
    const VERSION: u8 = A::VERSION;

    type Command = A::Command;
    type Reply = A::Reply;
    type Query = A::Query;
    type QueryReply = A::QueryReply;
    type Notification = A::Notification;

    fn apply(&mut self, entry: EntryMeta, command: &A::Command) -> A::Reply {
        let (index, reply) = (entry.index.get(), self.state.apply(entry, command));
        self.calls.get_mut().push(Call { index, command: command.clone(), reply: reply.clone() });
        reply
    }

    fn apply_as_root(&mut self, entry: EntryMeta, command: &Self::Command) -> Self::Reply {
        Application::apply(self, entry, command)
    }

    fn tick(&mut self, entry: EntryMeta) {
        self.last_tick = entry;
        self.state.tick(entry);
    }

    fn version_of(command: &A::Command) -> u8 {
        A::version_of(command)
    }

    fn migrate(&mut self, entry: EntryMeta) {
        self.state.migrate(entry);
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.state.deadline()
    }

    fn next_notification(&mut self) -> Option<A::Notification> {
        self.state.next_notification()
    }

    fn query(&self, now: Timestamp, query: &A::Query) -> A::QueryReply {
        self.state.query(now, query)
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.state.write_snapshot(sink)
    }

    fn write_snapshot_for(&self, version: u8, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        self.state.write_snapshot_for(version, sink)
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        self.state.load_snapshot(bytes)
    }

    fn restore(bytes: &[u8]) -> Result<Self, Malformed> {
        Ok(Self { state: A::restore(bytes)?, last_tick: EntryMeta::default(), calls: RefCell::default() })
    }

    fn digest(&self, version: u8) -> Option<u64> {
        self.state.digest(version)
    }

    fn can_wait(&self, command: &Self::Command) -> bool {
        self.state.can_wait(command)
    }

    fn batch_len(command: &Self::Command) -> usize {
        A::batch_len(command)
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.state.wall_deadline()
    }

    fn limits(version: u8) -> LimitsHash {
        A::limits(version)
    }
}
