//! Requests of this node that are not complete.
//!
//! The queue of commands preserves their order. A leader appends them to its log, and a follower forwards
//! them to the leader. After a change of leader or a loss they are sent again; the session table prevents a
//! second execution.

use super::{Failure, LogOperation, Outcome, Sequence, SessionId, Ticket};
use crate::application::{Application, EntryMeta};
use crate::batch::{Batch, WindowSlot};
use crate::durable::Epoch;
use crate::raft::ReadTicket;
use crate::space::Window;
use crate::{Index, Instant, Position, Space, Timestamp};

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

/// A command that was requested on this node.
#[derive(Debug)]
pub(super) struct PendingCommand<A: Application> {
    pub(super) ticket: Ticket,
    pub(super) requested_at: Instant,
    /// The command belongs to the node's own session.
    pub(super) is_own_session: bool,
    pub(super) state: PendingState<A>,
}

/// The progress of a pending command.
#[derive(Debug)]
pub(super) enum PendingState<A: Application> {
    /// The command waits for its execution.
    InFlight,
    /// The command has an outcome that was not reported yet.
    Completed(CommandOutcome<A::Reply>),
    /// The request expired, and its outcome was reported. An empty command must still take its number in the
    /// session.
    Detached,
    /// Nothing remains to do.
    Finished,
}

/// The outcome of a command. It lacks [`Outcome::Queried`], since replies to queries may be large and are
/// never stored.
#[derive(Debug)]
pub(super) enum CommandOutcome<R> {
    Opened(SessionId),
    Applied { reply: R, index: Index, time: Timestamp },
    Closed,
    Failed(Failure),
}

impl<A: Application> From<CommandOutcome<A::Reply>> for Outcome<A> {
    fn from(outcome: CommandOutcome<A::Reply>) -> Self {
        match outcome {
            CommandOutcome::Opened(session) => Self::Opened(session),
            CommandOutcome::Applied { reply, index, time } => {
                Self::Applied { reply, entry: EntryMeta::new(index, time) }
            }
            CommandOutcome::Closed => Self::Closed,
            CommandOutcome::Failed(failure) => Self::Failed(failure),
        }
    }
}

impl<A: Application> PendingCommand<A> {
    /// Returns true if the command still has to be executed or skipped.
    pub(super) const fn is_in_flight(&self) -> bool {
        matches!(self.state, PendingState::InFlight | PendingState::Detached)
    }
}

/// The pending commands in order. The first `sent_count` were sent to the leader.
#[derive(Debug)]
pub(super) struct PendingCommands<A: Application, S: Space> {
    commands: S::Requests<PendingCommand<A>>,
    operations: S::Requests<WindowSlot<LogOperation<A::Command>>>,
    pub(super) sent_count: usize,
    size_bytes: u64,
    completed_count: usize,
    /// Number of commands that belong to client sessions.
    client_session_count: usize,
}

impl<A: Application, S: Space> Default for PendingCommands<A, S> {
    fn default() -> Self {
        Self {
            commands: Default::default(),
            operations: Default::default(),
            sent_count: 0,
            size_bytes: 0,
            completed_count: 0,
            client_session_count: 0,
        }
    }
}

impl<A: Application, S: Space> PendingCommands<A, S> {
    pub(super) fn len(&self) -> usize {
        if S::FORWARDING { self.commands.len() } else { 0 }
    }

    /// Releases unused memory.
    #[cfg(feature = "alloc")]
    pub(super) fn shrink_to_fit(&mut self) {
        self.commands.shrink_to_fit();
        self.operations.shrink_to_fit();
    }

    /// Returns true if any command belongs to a client session.
    pub(super) const fn has_client_sessions(&self) -> bool {
        self.client_session_count > 0
    }

    /// Total size of the pending commands, except the first one.
    pub(super) fn size_bytes(&self) -> u64 {
        let first = self.operations.get(0).map_or(self.size_bytes, |slot| slot.end_bytes);
        self.size_bytes - first
    }

    /// Checks what holds between any two calls. Takes constant time.
    pub(super) fn assert_invariants(&self) {
        let count = self.commands.len();
        assert!(count == self.operations.len(), "each pending command has its operation");
        assert!(self.sent_count <= count, "only pending commands are sent");
        assert!(self.completed_count <= count, "only pending commands are completed");
        assert!(self.client_session_count <= count, "only pending commands are counted");
        let first = self.commands.get(0);
        assert!(
            first.is_none_or(|command| !matches!(command.state, PendingState::Finished)),
            "a finished command leaves the front of the queue"
        );
    }

    pub(super) fn push(&mut self, command: PendingCommand<A>, operation: LogOperation<A::Command>) {
        self.size_bytes += operation.size_bytes() as u64;
        self.client_session_count += usize::from(!command.is_own_session);
        let slot = WindowSlot { item: operation, epoch: Epoch::default(), end_bytes: self.size_bytes };
        let fits = self.commands.push_back(command).is_ok() && self.operations.push_back(slot).is_ok();
        assert!(fits, "the queue has space, as `admit` checked");
    }

    pub(super) fn get(&self, at: usize) -> Option<(&PendingCommand<A>, &LogOperation<A::Command>)> {
        Some((self.commands.get(at)?, &self.operations.get(at)?.item))
    }

    pub(super) fn operation_mut(&mut self, at: usize) -> Option<&mut LogOperation<A::Command>> {
        self.operations.get_mut(at).map(|slot| &mut slot.item)
    }

    /// The end of a batch of unsent operations with at most `bytes`, but at least one operation.
    pub(super) fn batch_end(&self, end: usize, bytes: u64) -> usize {
        let start = match self.sent_count.checked_sub(1) {
            Some(before) => self.operations.get(before).map_or(0, |slot| slot.end_bytes),
            None => self.operations.get(0).map_or(0, |slot| slot.end_bytes - slot.item.size_bytes() as u64),
        };
        let count =
            self.operations.partition_point(self.sent_count, end, &|slot| slot.end_bytes - start <= bytes);
        (self.sent_count + count.max(1)).min(end)
    }

    pub(super) fn operations(&self, from: usize, to: usize) -> Batch<'_, LogOperation<A::Command>> {
        Batch::from_window(self.operations.range(from, to))
    }

    /// Returns true if the command at `at` still has to be sent.
    pub(super) fn is_in_flight(&self, at: usize) -> bool {
        self.commands.get(at).is_some_and(PendingCommand::is_in_flight)
    }

    /// Completes at most `max_count` commands in flight that match. Returns whether the oldest one was among
    /// them.
    pub(super) fn complete(
        &mut self,
        max_count: usize,
        outcome: &dyn Fn() -> CommandOutcome<A::Reply>,
        is_match: &dyn Fn(&LogOperation<A::Command>) -> bool,
    ) -> bool {
        let (mut remaining, mut is_first, mut first_completed) = (max_count, true, false);
        for at in 0..self.commands.len() {
            let Some(command) = self.commands.get_mut(at).filter(|command| command.is_in_flight()) else {
                continue;
            };
            // An own command names the default session until its session is open. A client may name that one
            // too.
            let awaits_session = |operation: &LogOperation<A::Command>| {
                command.is_own_session
                    && operation.command_id().is_some_and(|(session, _)| session == SessionId::default())
            };
            if !self
                .operations
                .get(at)
                .is_some_and(|slot| is_match(&slot.item) && !awaits_session(&slot.item))
            {
                is_first = false;
                continue;
            }
            if matches!(command.state, PendingState::InFlight) {
                command.state = PendingState::Completed(outcome());
                self.completed_count += 1;
            } else {
                command.state = PendingState::Finished;
            }
            first_completed |= is_first;
            remaining -= 1;
            if remaining == 0 {
                break;
            }
        }
        self.remove_finished();
        first_completed
    }

    /// Expires a request. A command of the node's own session is replaced by an empty one, which takes its
    /// number.
    pub(super) fn expire(&mut self, at: usize) -> Option<Ticket> {
        let command = self.commands.get_mut(at)?;
        if !matches!(command.state, PendingState::InFlight) {
            return None;
        }
        let (ticket, is_own_session) = (command.ticket, command.is_own_session);
        command.state = if is_own_session { PendingState::Detached } else { PendingState::Finished };
        // A client may retry its command, so the number remains free for it.
        if let Some(LogOperation::Apply { command, .. }) = self.operation_mut(at).filter(|_| is_own_session) {
            *command = None;
        }
        self.remove_finished();
        Some(ticket)
    }

    /// The next outcome to report.
    pub(super) fn take_completed(&mut self) -> Option<(Ticket, CommandOutcome<A::Reply>)> {
        if !S::FORWARDING || self.completed_count == 0 {
            return None;
        }
        let at = (0..self.len()).find(|&at| {
            self.commands.get(at).is_some_and(|command| matches!(command.state, PendingState::Completed(_)))
        })?;
        let command = self.commands.get_mut(at)?;
        let PendingState::Completed(outcome) = core::mem::replace(&mut command.state, PendingState::Finished)
        else {
            return None;
        };
        let ticket = command.ticket;
        self.completed_count -= 1;
        self.remove_finished();
        Some((ticket, outcome))
    }

    /// Removes finished commands from the front.
    fn remove_finished(&mut self) {
        while self.commands.get(0).is_some_and(|command| matches!(command.state, PendingState::Finished)) {
            let finished = self.commands.pop_front();
            self.client_session_count -= usize::from(finished.is_some_and(|command| !command.is_own_session));
            self.operations.pop_front();
            self.sent_count = self.sent_count.saturating_sub(1);
        }
    }

    /// The oldest command in flight that was requested at or before `deadline`.
    pub(super) fn first_requested_before(&self, deadline: Instant) -> Option<usize> {
        (0..self.len())
            .map_while(|at| {
                self.commands
                    .get(at)
                    .filter(|command| command.requested_at <= deadline)
                    .map(|command| (at, command))
            })
            .find(|(_, command)| matches!(command.state, PendingState::InFlight))
            .map(|(at, _)| at)
    }

    /// The time at which the oldest command in flight was requested.
    pub(super) fn oldest_request_at(&self) -> Option<Instant> {
        let mut commands = (0..self.len()).filter_map(|at| self.commands.get(at));
        commands
            .find(|command| matches!(command.state, PendingState::InFlight))
            .map(|command| command.requested_at)
    }

    /// Assigns the new session of this node to its commands in flight.
    pub(super) fn set_own_session(&mut self, id: SessionId) {
        for at in 0..self.commands.len() {
            let is_own =
                self.commands.get(at).is_some_and(|command| command.is_own_session && command.is_in_flight());
            if let Some(LogOperation::Apply { session, .. }) = self.operation_mut(at).filter(|_| is_own) {
                *session = id;
            }
        }
    }

    /// Updates the acknowledgement of a command in the node's own session before it is sent.
    pub(super) fn set_acknowledged(&mut self, at: usize, own_acknowledged: Sequence) {
        let is_own = self.commands.get(at).is_some_and(|command| command.is_own_session);
        if let Some(LogOperation::Apply { acknowledged, .. }) = self.operation_mut(at).filter(|_| is_own) {
            *acknowledged = own_acknowledged;
        }
    }
}
