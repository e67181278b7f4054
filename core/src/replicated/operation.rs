//! Entries of the replicated log.

use super::{Sequence, SessionId};
use crate::codec::encoded_bytes;
use crate::{Application, Command, Timestamp};
use core::fmt::Debug;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// An entry of the replicated log: an operation and its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StampedOperation<C> {
    /// Cluster time at which the leader appended the entry.
    pub time: Timestamp,
    /// Applied after the application's tick to that time.
    pub operation: LogOperation<C>,
}

/// An operation on the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogOperation<C> {
    /// Advances cluster time, without any other effect.
    Tick,
    /// Opens a session.
    OpenSession {
        /// A random number that the node has chosen. A repeated entry with it opens no second session.
        client_id: u64,
    },
    /// Executes a command if it is the next one of its session.
    Apply {
        /// The session of the command. A [tick command](Application::tick_command) has the default one.
        session: SessionId,
        /// The number of the command in its session.
        sequence: Sequence,
        /// The client has received all replies up to this number.
        acknowledged: Sequence,
        /// The command. `None` skips the number of a command whose request expired, or that is too large for
        /// the leader.
        command: Option<C>,
    },
    /// Puts a version of the application in force: see [`Replicated::upgrade`](super::Replicated::upgrade).
    Upgrade {
        /// The new version. An earlier one has no effect.
        version: u8,
    },
}

impl<C: Clone + Debug + Serialize + DeserializeOwned + 'static> Command for StampedOperation<C> {
    /// The node that accepted the command has checked it, and its size is measured.
    const IS_VERIFIED: bool = true;

    fn size_bytes(&self) -> usize {
        8 + self.operation.size_bytes()
    }
}

impl<C> LogOperation<C> {
    /// Lets an application add to an operation on the leader.
    pub(super) fn stamp(&mut self, application: &impl Application<Command = C>) {
        if let Self::Tick = self
            && let command @ Some(_) = application.tick_command()
        {
            let (session, sequence, acknowledged) = Default::default();
            *self = Self::Apply { session, sequence, acknowledged, command };
        }
        if let Self::Apply { command: Some(command), .. } = self {
            application.stamp(command);
        }
    }
}

impl<C: Serialize> LogOperation<C> {
    /// The size of the command, and an allowance for the numbers, which change while it is pending.
    pub(super) fn size_bytes(&self) -> usize {
        match self {
            Self::Tick => 1,
            Self::OpenSession { .. } | Self::Upgrade { .. } => 10,
            // Rule replicated.size: Logs and batches count the measured size of a command.
            Self::Apply { command, .. } => 16 + command.as_ref().map_or(0, encoded_bytes),
        }
    }
}
