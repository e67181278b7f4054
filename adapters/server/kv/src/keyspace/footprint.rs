//! The keys and the size of commands and queries.

use super::limits::{OperationError, SizeCheck};
use super::{Blob, Command, ListMove, Message, Operation, Query, Transaction, WriteOperation};

impl Command {
    /// Visits the keys that the command may write.
    pub fn written_keys<'c>(&'c self, visit: &mut dyn FnMut(&'c Blob)) {
        match self {
            Self::Write(write) => write.keys(visit),
            Self::Transaction(transaction) | Self::Optimistic(transaction) => {
                for write in transaction.writes() {
                    write.keys(visit);
                }
            }
        }
    }

    /// Checks the limits on the size of a command. The keyspace rejects a command that exceeds a limit, so
    /// checking the command before it is proposed saves a round trip.
    ///
    /// # Errors
    /// Returns the first limit that the command exceeds.
    pub fn check_limits(&self) -> Result<(), OperationError> {
        let mut sizes = SizeCheck::default();
        self.count_sizes(&mut sizes)?;
        sizes.check()
    }

    fn count_sizes(&self, sizes: &mut SizeCheck) -> Result<(), OperationError> {
        match self {
            Self::Write(write) => write.count_sizes(sizes),
            Self::Transaction(transaction) | Self::Optimistic(transaction) => transaction.count_sizes(sizes),
        }
    }

    /// Returns `true` if the command can make the keyspace larger. Returns `false` for a command that only
    /// extends, releases or renews locks.
    #[must_use]
    pub fn adds_data(&self) -> bool {
        match self {
            Self::Write(write) => write.adds_data(),
            Self::Transaction(transaction) | Self::Optimistic(transaction) => transaction.adds_data(),
        }
    }
}

impl Transaction {
    /// Returns `true` if an operation can make the keyspace larger.
    #[must_use]
    pub fn adds_data(&self) -> bool {
        self.writes().any(WriteOperation::adds_data)
    }
}

impl WriteOperation {
    fn adds_data(&self) -> bool {
        match self {
            Self::Set { .. }
            | Self::Add { .. }
            | Self::Append { .. }
            | Self::CreateAll { .. }
            | Self::SetAll { .. }
            | Self::Restore { .. }
            | Self::Move(_)
            | Self::Copy { .. } => true,
            Self::Collection { command, .. } => command.adds_data(),
            Self::Delete { .. }
            | Self::Expire { .. }
            | Self::ExpireIf { .. }
            | Self::ExpireAt { .. }
            | Self::Persist { .. }
            | Self::CompareDelete { .. }
            | Self::CompareExpire { .. }
            | Self::Publish(_)
            // `CompareOrCreate` can create a key, but counts as adding no data because clients renew their
            // locks with it.
            | Self::CompareOrCreate { .. } => false,
        }
    }
}

impl quorate::Command for Command {
    fn size_bytes(&self) -> usize {
        let mut sizes = SizeCheck::default();
        // An error only cuts the count short, and `check_limits` rejects such a command anyway.
        let _ = self.count_sizes(&mut sizes);
        sizes.bytes()
    }
}

impl Operation {
    pub(super) fn keys<'s>(&'s self, visit: &mut dyn FnMut(&'s Blob)) {
        match self {
            Self::Write(write) => write.keys(visit),
            Self::Query(query) => query.keys(visit),
        }
    }
}

impl Query {
    /// Visits the keys that the query reads.
    pub fn keys<'q>(&'q self, visit: &mut dyn FnMut(&'q Blob)) {
        match self {
            Self::Get { key }
            | Self::Remaining { key }
            | Self::RemainingIfEqual { key, .. }
            | Self::Revision { key }
            | Self::FencingToken { key }
            | Self::Kind { key }
            | Self::Collection { key, .. }
            | Self::Item { key } => visit(key),
            Self::GetAll { keys } | Self::Exists { keys } => {
                for key in keys {
                    visit(key);
                }
            }
            Self::Stats | Self::Scan(_) => (),
        }
    }

    /// Checks the limits on the size of a query.
    ///
    /// # Errors
    /// Returns the first limit that the query exceeds.
    pub fn check_limits(&self) -> Result<(), OperationError> {
        let mut sizes = SizeCheck::default();
        self.count_sizes(&mut sizes)?;
        sizes.check()
    }

    fn count_sizes(&self, sizes: &mut SizeCheck) -> Result<(), OperationError> {
        match self {
            Self::Get { key }
            | Self::Remaining { key }
            | Self::Revision { key }
            | Self::FencingToken { key }
            | Self::Kind { key }
            | Self::Item { key } => sizes.key(key),
            Self::Collection { key, arguments, .. } => sizes.key(key).and_then(|()| sizes.values(arguments)),
            Self::GetAll { keys } | Self::Exists { keys } => sizes.keys(keys),
            Self::RemainingIfEqual { key, value } => sizes.key(key).and_then(|()| sizes.value(value)),
            Self::Stats | Self::Scan(_) => Ok(()),
        }
    }

    /// Calls `change` on each key name in the query, so that the caller can rename the keys.
    pub fn map_keys(&mut self, change: &mut dyn FnMut(&mut Blob)) {
        match self {
            Self::Get { key }
            | Self::Remaining { key }
            | Self::RemainingIfEqual { key, .. }
            | Self::Revision { key }
            | Self::FencingToken { key }
            | Self::Kind { key }
            | Self::Collection { key, .. }
            | Self::Item { key } => change(key),
            Self::GetAll { keys } | Self::Exists { keys } => {
                for key in keys {
                    change(key);
                }
            }
            Self::Stats | Self::Scan(_) => (),
        }
    }
}

impl WriteOperation {
    /// Calls `change` on each key name in the operation, so that the caller can rename the keys.
    pub fn map_keys(&mut self, change: &mut dyn FnMut(&mut Blob)) {
        match self {
            Self::Set { key, .. }
            | Self::Add { key, .. }
            | Self::Append { key, .. }
            | Self::Expire { key, .. }
            | Self::ExpireIf { key, .. }
            | Self::ExpireAt { key, .. }
            | Self::Persist { key }
            | Self::Collection { key, .. }
            | Self::Restore { key, .. }
            | Self::CompareOrCreate { key, .. } => change(key),
            Self::Delete { keys }
            | Self::CompareDelete { keys, .. }
            | Self::CompareExpire { keys, .. }
            | Self::CreateAll { keys, .. } => {
                for key in keys {
                    change(key);
                }
            }
            Self::SetAll { items } => {
                for (key, _) in items {
                    change(key);
                }
            }
            Self::Move(ListMove { from, to, .. }) | Self::Copy { from, to } => {
                change(from);
                change(to);
            }
            Self::Publish(_) => (),
        }
    }

    /// Visits the keys that the operation may write.
    pub fn keys<'c>(&'c self, visit: &mut dyn FnMut(&'c Blob)) {
        match self {
            Self::Set { key, .. }
            | Self::Add { key, .. }
            | Self::Append { key, .. }
            | Self::Expire { key, .. }
            | Self::ExpireIf { key, .. }
            | Self::ExpireAt { key, .. }
            | Self::Persist { key }
            | Self::Collection { key, .. }
            | Self::Restore { key, .. }
            | Self::CompareOrCreate { key, .. } => visit(key),
            Self::Delete { keys }
            | Self::CompareDelete { keys, .. }
            | Self::CompareExpire { keys, .. }
            | Self::CreateAll { keys, .. } => {
                for key in keys {
                    visit(key);
                }
            }
            Self::SetAll { items } => {
                for (key, _) in items {
                    visit(key);
                }
            }
            Self::Move(ListMove { from, to, .. }) | Self::Copy { from, to } => {
                visit(from);
                visit(to);
            }
            Self::Publish(_) => (),
        }
    }

    fn count_sizes(&self, sizes: &mut SizeCheck) -> Result<(), OperationError> {
        match self {
            Self::Set { key, value, .. }
            | Self::Append { key, suffix: value }
            | Self::CompareOrCreate { key, value, .. }
            | Self::Restore { key, value, .. } => sizes.key(key).and_then(|()| sizes.value(value)),
            Self::Collection { key, arguments, .. } => sizes.key(key).and_then(|()| sizes.values(arguments)),
            Self::Delete { keys } => sizes.keys(keys),
            Self::Add { key, .. }
            | Self::Expire { key, .. }
            | Self::ExpireIf { key, .. }
            | Self::ExpireAt { key, .. }
            | Self::Persist { key } => sizes.key(key),
            Self::CompareDelete { keys, value }
            | Self::CompareExpire { keys, value, .. }
            | Self::CreateAll { keys, value, .. } => sizes.keys(keys).and_then(|()| sizes.value(value)),
            Self::SetAll { items } => sizes.items(items),
            Self::Move(ListMove { from, to, .. }) | Self::Copy { from, to } => {
                sizes.key(from).and_then(|()| sizes.key(to))
            }
            Self::Publish(Message { channel, payload, .. }) => {
                sizes.key(channel).and_then(|()| sizes.value(payload))
            }
        }
    }
}

impl Transaction {
    /// Visits the watched keys, and the keys of all operations.
    pub fn keys<'t>(&'t self, visit: &mut dyn FnMut(&'t Blob)) {
        for (key, _) in &self.watched {
            visit(key);
        }
        for operation in &self.operations {
            operation.keys(visit);
        }
    }

    /// Checks the limits on the size of a transaction, like [`Command::check_limits`].
    ///
    /// # Errors
    /// Returns the first limit that the transaction exceeds.
    pub fn check_limits(&self) -> Result<(), OperationError> {
        let mut sizes = SizeCheck::default();
        self.count_sizes(&mut sizes)?;
        sizes.check()
    }

    fn count_sizes(&self, sizes: &mut SizeCheck) -> Result<(), OperationError> {
        sizes.watched(self.watched.len())?;
        sizes.operations(self.operations.len())?;

        for (key, _) in &self.watched {
            sizes.key(key)?;
        }
        for operation in &self.operations {
            match operation {
                Operation::Write(write) => write.count_sizes(sizes)?,
                Operation::Query(query) => query.count_sizes(sizes)?,
            }
        }
        Ok(())
    }
}
