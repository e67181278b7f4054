//! The requests between `MULTI` and `EXEC`.

use crate::command::{
    Awaited, NOT_INSIDE_MULTI, NodeCommand, ParsedCommand, QueuedReply, Scan, ScanKind, refusal_error,
};
use crate::resp::Value;
use quorate::Command as _;
use quorate_kv::keyspace::limits::{COMMAND_BYTES, OPERATIONS};
use quorate_kv::keyspace::{Command, Operation, OperationError, Transaction};

/// Requests since `MULTI`, limited to the size of one command.
#[derive(Debug, Default)]
pub(super) struct QueuedTransaction {
    pub(super) steps: Vec<Operation>,
    pub(super) replies: Vec<QueuedReply>,
    bytes: usize,
    /// A request was invalid, so `EXEC` aborts.
    pub(super) has_errors: bool,
}

impl QueuedTransaction {
    /// Makes `EXEC` fail, and frees the queued requests.
    pub(super) fn abort(&mut self) {
        *self = Self { has_errors: true, ..Self::default() };
    }

    /// Queues a command and returns the reply. If the command is invalid, `EXEC` aborts.
    pub(super) fn enqueue(&mut self, command: Result<ParsedCommand, Value>) -> Value {
        let queued = command.and_then(|command| self.try_enqueue(command));
        if queued.is_err() || self.has_errors {
            self.abort();
        }

        match queued {
            Ok(()) => Value::simple("QUEUED"),
            Err(error) => error,
        }
    }

    /// Queues a command's operations and the format of its reply. Fails if the command is not allowed inside
    /// `MULTI`, or if the transaction would exceed a limit.
    fn try_enqueue(&mut self, command: ParsedCommand) -> Result<(), Value> {
        let reply = match command {
            ParsedCommand::Connection(_)
            | ParsedCommand::Lock(_)
            | ParsedCommand::LockQuery(_)
            | ParsedCommand::LockSet(_)
            | ParsedCommand::Saga(_)
            | ParsedCommand::Scan(Scan { kind: ScanKind::Delete { .. }, .. }) => {
                return Err(Value::error(NOT_INSIDE_MULTI));
            }
            _ if self.replies.len() == OPERATIONS => {
                return Err(refusal_error(OperationError::TooManyOperations));
            }
            ParsedCommand::Write(write, format) => {
                self.push(vec![write.into()])?;
                QueuedReply::Answer(format)
            }
            ParsedCommand::Query(query, format) => {
                self.push(vec![query.into()])?;
                QueuedReply::Answer(format)
            }
            ParsedCommand::Fence(fence) => {
                self.push(fence.steps().into())?;
                QueuedReply::Fence
            }
            ParsedCommand::Reply(value) => {
                self.bytes += value.weight();
                QueuedReply::Fixed(value)
            }
            // As in Redis, blocking commands return immediately inside a transaction.
            ParsedCommand::Wait(Awaited::Entries(read), _) => {
                self.push(vec![read.query().into()])?;
                QueuedReply::Stream(read)
            }
            ParsedCommand::Script(call) | ParsedCommand::Wait(Awaited::Element(_, call), _) => {
                self.bytes += call.size_bytes();
                QueuedReply::Script(call)
            }
            ParsedCommand::Scan(scan) => {
                self.bytes += scan.kind.pattern_len();
                QueuedReply::Scan(scan)
            }
            ParsedCommand::Node(command) if has_effect(&command) => {
                return Err(Value::error(NOT_INSIDE_MULTI));
            }
            // A node command that only reads does not abort the transaction. `EXEC` returns an error in its
            // place.
            ParsedCommand::Node(_) => QueuedReply::Fixed(Value::error(NOT_INSIDE_MULTI)),
        };

        if self.bytes > COMMAND_BYTES {
            return Err(refusal_error(OperationError::CommandTooLarge));
        }
        self.replies.push(reply);
        Ok(())
    }

    /// Appends the operations of one request, if they are within the limits.
    fn push(&mut self, steps: Vec<Operation>) -> Result<(), Value> {
        if self.steps.len() + steps.len() > OPERATIONS {
            return Err(refusal_error(OperationError::TooManyOperations));
        }

        // The operations are wrapped in a command only to check their limits and to measure their size.
        let command = Command::Transaction(Transaction { watched: Vec::new(), operations: steps.clone() });
        command.check_limits().map_err(refusal_error)?;

        self.bytes += command.size_bytes();
        self.steps.extend(steps);
        Ok(())
    }
}

/// Returns true if a command changes the cluster or the node.
const fn has_effect(command: &NodeCommand) -> bool {
    command.changes_cluster() || matches!(command, NodeCommand::Kill(_) | NodeCommand::Transfer { .. })
}
