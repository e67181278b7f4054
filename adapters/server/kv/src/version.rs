//! Versions of the commands in the log, which let nodes of several releases run together.
//!
//! A release can decode the commands up to its [`VERSION`]. A command that earlier releases cannot decode is
//! assigned a new version here, and is used only once all nodes support that version. The same rule applies
//! to the data that such a command leaves in a snapshot. The `match` expressions in this module list every
//! variant, so a new variant does not compile without a version.

use crate::keyspace::{self, Operation, Query, Transaction, WriteOperation};
use crate::service::{Command, LockCommand};

/// The latest version.
pub const VERSION: u8 = 1;

impl Command {
    /// The first version that has this command.
    #[must_use]
    pub fn version(&self) -> u8 {
        match self {
            Self::Keyspace(command, _) => match command {
                keyspace::Command::Write(write) => write_version(write),
                keyspace::Command::Transaction(transaction) | keyspace::Command::Optimistic(transaction) => {
                    transaction.version()
                }
            },
            Self::Lock(command, _) => lock_version(command),
            Self::Saga(..)
            | Self::TimeOfDay(_)
            | Self::SetUsers(_)
            | Self::ExpireHolders(_)
            | Self::DeleteSaga(_)
            // The level of the cluster keeps these two commands from the first release.
            | Self::BreakLock(_)
            | Self::SetLimits(_) => 1,
        }
    }
}

impl Transaction {
    /// The first version that has all operations of this transaction.
    #[must_use]
    pub fn version(&self) -> u8 {
        let version = |operation: &Operation| match operation {
            Operation::Write(write) => write_version(write),
            Operation::Query(query) => query_version(query),
        };
        self.operations.iter().map(version).max().unwrap_or(1)
    }
}

const fn write_version(write: &WriteOperation) -> u8 {
    match write {
        WriteOperation::Set { .. }
        | WriteOperation::Delete { .. }
        | WriteOperation::Add { .. }
        | WriteOperation::Expire { .. }
        | WriteOperation::Persist { .. }
        | WriteOperation::CompareDelete { .. }
        | WriteOperation::CompareExpire { .. }
        | WriteOperation::CreateAll { .. }
        | WriteOperation::CompareOrCreate { .. }
        | WriteOperation::SetAll { .. }
        | WriteOperation::ExpireIf { .. }
        | WriteOperation::ExpireAt { .. }
        | WriteOperation::Publish(_)
        | WriteOperation::Restore { .. }
        // The level of the cluster keeps appends, and some commands on collections, from the first release.
        | WriteOperation::Append { .. }
        | WriteOperation::Collection { .. }
        | WriteOperation::Move(_)
        | WriteOperation::Copy { .. } => 1,
    }
}

const fn query_version(query: &Query) -> u8 {
    match query {
        Query::Get { .. }
        | Query::GetAll { .. }
        | Query::Exists { .. }
        | Query::Remaining { .. }
        | Query::RemainingIfEqual { .. }
        | Query::Revision { .. }
        | Query::FencingToken { .. }
        | Query::Stats
        | Query::Item { .. }
        | Query::Scan(_)
        | Query::Kind { .. }
        | Query::Collection { .. } => 1,
    }
}

const fn lock_version(command: &LockCommand) -> u8 {
    #[deny(clippy::wildcard_enum_match_arm)]
    match command {
        LockCommand::Open { .. }
        | LockCommand::Renew { .. }
        | LockCommand::Close { .. }
        | LockCommand::Acquire { .. }
        | LockCommand::Release { .. }
        | LockCommand::Cancel { .. }
        | LockCommand::AcquireWith { .. }
        | LockCommand::Update { .. }
        | LockCommand::Abandon { .. } => 1,
        _ => u8::MAX,
    }
}
