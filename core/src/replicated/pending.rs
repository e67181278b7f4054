//! Requests of this node that are not complete.
//!
//! A leader appends the pending commands to its log, and a follower forwards them to the leader. After a
//! change of leader or a loss they are sent again, and the node's session prevents a second execution. The
//! session executes commands in order, so they also complete in order.
//!
//! ```text
//!   | completed, not reported yet | in flight, sent | in flight, not sent |
//!   0                             completed_count   sent_count            len
//! ```

use super::{Failure, LogOperation, Outcome, OwnSession, Sequence, Ticket};
use crate::application::{Application, EntryMeta};
use crate::batch::{Batch, WindowSlot};
use crate::machine::durable::Epoch;
use crate::raft::ReadTicket;
use crate::space::Window;
use crate::{CommandIndex, Index, Instant, Position, Space, Timestamp};

/// A query that waits for its read index.
#[derive(Debug)]
pub(super) struct PendingQuery<A: Application> {
    pub(super) ticket: Ticket,
    pub(super) requested_at: Instant,
    pub(super) query: A::Query,
    pub(super) read_ticket: ReadTicket,
}

/// A membership change that was requested on this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingChange {
    pub(super) ticket: Ticket,
    pub(super) requested_at: Instant,
    pub(super) entry: Position,
}

/// The request behind a pending operation.
#[derive(Debug)]
struct PendingCommand<A: Application> {
    /// `None` if no caller waits: the request has expired, or the operation opens the session.
    ticket: Option<Ticket>,
    requested_at: Instant,
    outcome: Option<CommandOutcome<A::Reply>>,
}

/// The outcome of a command. It lacks [`Outcome::Queried`], since replies to queries may be large and are
/// never stored.
#[derive(Debug)]
pub(super) enum CommandOutcome<R> {
    Applied { reply: R, index: Index, time: Timestamp },
    Failed(Failure),
}

impl<A: Application> From<CommandOutcome<A::Reply>> for Outcome<A> {
    fn from(outcome: CommandOutcome<A::Reply>) -> Self {
        match outcome {
            CommandOutcome::Applied { reply, index, time } => {
                Self::Applied { reply, entry: EntryMeta::new(CommandIndex::from_log(index), time) }
            }
            CommandOutcome::Failed(failure) => Self::Failed(failure),
        }
    }
}

/// The operations of this node's session, in order.
#[derive(Debug)]
pub(super) struct PendingCommands<A: Application, S: Space> {
    commands: S::Requests<PendingCommand<A>>,
    /// The operation of each command. The operations have a separate queue, so that a message can borrow
    /// them.
    operations: S::Requests<WindowSlot<LogOperation<A::Command>>>,
    /// The number of operations at the front that have completed.
    completed_count: usize,
    /// The number of operations at the front that have completed or were sent.
    sent_count: usize,
    /// An upper bound for the number of operations that were never sent. [`Self::resend`] makes it exact.
    new_count: usize,
    /// The total size of all operations that were ever added. Each slot records this sum at its end.
    total_bytes: u64,
}

impl<A: Application, S: Space> Default for PendingCommands<A, S> {
    fn default() -> Self {
        Self {
            commands: Default::default(),
            operations: Default::default(),
            completed_count: 0,
            sent_count: 0,
            new_count: 0,
            total_bytes: 0,
        }
    }
}

impl<A: Application, S: Space> PendingCommands<A, S> {
    /// Adds an operation. The caller has checked that the queue has space.
    pub(super) fn push(&mut self, now: Instant, ticket: Option<Ticket>, operation: LogOperation<A::Command>) {
        self.total_bytes += operation.size_bytes() as u64;
        self.new_count = self.new_count.saturating_add(1);

        let command = PendingCommand { ticket, requested_at: now, outcome: None };
        let slot = WindowSlot { item: operation, epoch: Epoch::default(), end_bytes: self.total_bytes };
        let fits = self.commands.push_back(command).is_ok() && self.operations.push_back(slot).is_ok();
        assert!(fits, "the queue has space, as `admit` checked");
    }

    /// The position of the next operation to send.
    pub(super) const fn sent_count(&self) -> usize {
        self.sent_count
    }

    /// The position after the oldest operation in flight.
    pub(super) fn after_oldest(&self) -> usize {
        self.len().min(self.completed_count + 1)
    }

    /// Returns true if an operation was sent, and has not completed.
    pub(super) const fn awaits_leader(&self) -> bool {
        self.sent_count > self.completed_count
    }

    /// Prepares the operation at `position` for sending, and returns it. A command gets its session, and the
    /// sequence number that follows from its position. It also gets the latest acknowledged number, so that
    /// the session can drop the replies up to that number.
    pub(super) fn prepare(
        &mut self,
        position: usize,
        own_session: OwnSession,
        latest_acknowledged: Sequence,
    ) -> Option<&LogOperation<A::Command>> {
        let operation = &mut self.operations.get_mut(position)?.item;
        if let LogOperation::Apply { session, sequence, acknowledged, .. } = operation
            && let OwnSession::Open(open) = own_session
        {
            *session = open;
            *sequence =
                Sequence::new(latest_acknowledged.get() + (position - self.completed_count + 1) as u64);
            *acknowledged = latest_acknowledged;
        }

        Some(operation)
    }

    /// The position after the next batch of unsent operations. The batch stops at `end`, and has at most
    /// `max_bytes`, unless its first operation alone is larger.
    pub(super) fn batch_end(&self, end: usize, max_bytes: u64) -> usize {
        let start_bytes = match self.sent_count.checked_sub(1) {
            Some(last_sent) => self.operations.get(last_sent).map_or(0, |slot| slot.end_bytes),
            None => self.operations.get(0).map_or(0, |slot| slot.end_bytes - slot.item.size_bytes() as u64),
        };

        let fits = |slot: &WindowSlot<_>| slot.end_bytes - start_bytes <= max_bytes;
        let count = self.operations.partition_point(self.sent_count, end, &fits);
        (self.sent_count + count.max(1)).min(end)
    }

    pub(super) fn operations(&self, from: usize, to: usize) -> Batch<'_, LogOperation<A::Command>> {
        Batch::from_window(self.operations.range(from, to))
    }

    /// Records that the operations before `end` were sent.
    pub(super) const fn mark_sent(&mut self, end: usize) {
        self.sent_count = end;
    }

    /// Schedules all operations in flight again.
    pub(super) fn resend(&mut self) {
        // Rule session.withdraw.unsent: An operation that may be in a log keeps its sequence number.
        self.new_count = self.new_count.min(self.len() - self.sent_count);
        self.sent_count = self.completed_count;
    }

    /// The position of the first operation that was never sent.
    fn first_new(&self) -> usize {
        self.len().saturating_sub(self.new_count).max(self.sent_count)
    }

    /// In an open session, returns true if a command has expired that was never sent.
    pub(super) fn has_expired_new(&self) -> bool {
        self.commands.get(self.first_new()).is_some_and(|command| command.ticket.is_none())
    }

    /// In an open session, drops the expired commands that were never sent.
    ///
    /// Commands expire in order, so all commands before such a command have expired too. Those are all
    /// alike, so the oldest one can leave the queue in its place. As many as before then count as sent.
    pub(super) fn withdraw_expired(&mut self) {
        while self.has_expired_new() {
            self.new_count = self.len() - self.first_new() - 1;
            self.completed_count += 1;
            self.sent_count += 1;
        }
    }

    /// The number of operations that have not completed.
    pub(super) fn in_flight(&self) -> usize {
        self.len() - self.completed_count
    }

    /// The position of the next operation to complete.
    pub(super) const fn completed_count(&self) -> usize {
        self.completed_count
    }

    /// Completes the oldest operation in flight. An operation that opens the session has no outcome.
    pub(super) fn complete_oldest(&mut self, outcome: Option<CommandOutcome<A::Reply>>) {
        let Some(command) = self.commands.get_mut(self.completed_count) else { return };

        command.outcome = outcome;
        self.completed_count += 1;
        self.sent_count = self.sent_count.max(self.completed_count);
    }

    /// Removes completed commands, up to the next outcome that a caller waits for.
    pub(super) fn take_completed(&mut self) -> Option<(Ticket, CommandOutcome<A::Reply>)> {
        while S::FORWARDING && self.completed_count > 0 {
            self.completed_count -= 1;
            self.sent_count -= 1;
            self.operations.pop_front();

            let command = self.commands.pop_front()?;
            if let Some(report) = command.ticket.zip(command.outcome) {
                return Some(report);
            }
        }

        None
    }

    /// The position of the oldest command in flight that a caller waits for, and the time of its request.
    pub(super) fn oldest_awaited(&self) -> Option<(usize, Instant)> {
        (self.completed_count..self.len()).find_map(|position| {
            let command = self.commands.get(position)?;
            command.ticket.and(Some((position, command.requested_at)))
        })
    }

    /// The time of the oldest request whose operation has not completed, even if that request has expired.
    pub(super) fn in_flight_since(&self) -> Option<Instant> {
        self.commands.get(self.completed_count).map(|command| command.requested_at)
    }

    /// Expires the request at `position`, and returns its ticket.
    ///
    /// The operation stays in flight without its command, unless it is [withdrawn](Self::withdraw_expired).
    /// Otherwise the session would wait for its number for ever, and execute none of the later commands.
    pub(super) fn expire(&mut self, position: usize) -> Option<Ticket> {
        if let LogOperation::Apply { command, .. } = &mut self.operations.get_mut(position)?.item {
            *command = None;
        }

        self.commands.get_mut(position)?.ticket.take()
    }

    pub(super) fn len(&self) -> usize {
        if S::FORWARDING { self.commands.len() } else { 0 }
    }

    /// Total size of the pending commands, except the first one.
    pub(super) fn size_bytes(&self) -> u64 {
        let first_end = self.operations.get(0).map_or(self.total_bytes, |slot| slot.end_bytes);
        self.total_bytes - first_end
    }

    /// Releases unused memory.
    #[cfg(feature = "alloc")]
    pub(super) fn shrink_to_fit(&mut self) {
        self.commands.shrink_to_fit();
        self.operations.shrink_to_fit();
    }

    /// Asserts the invariants that hold between any two calls. Takes constant time.
    pub(super) fn assert_invariants(&self) {
        assert!(self.commands.len() == self.operations.len(), "each pending command has its operation");
        assert!(self.completed_count <= self.sent_count, "a completed command is not sent again");
        assert!(self.sent_count <= self.commands.len(), "only pending commands are sent");
    }
}
