//! Entries of the replicated log.
//!
//! Each entry has the same header, whichever host runs the node: the cluster time, and the leader's time of
//! day. The header has no version of the application. Only an [`Upgrade`](LogOperation::Upgrade) entry
//! changes the version.

use super::{Call, Sequence, SessionId};
use crate::codec::encoded_bytes;
use crate::space::{Profile, Standard};
use crate::{Command, LimitsHash, Timestamp};
use core::fmt::Debug;
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};

/// An entry of the replicated log: an operation, and the time at which the leader appended it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound(serialize = "C: Serialize", deserialize = "C: Deserialize<'de>"))]
pub struct StampedOperation<C, P: Profile = Standard> {
    /// The leader's estimate of cluster time.
    pub time: Timestamp,
    /// The leader's time of day. The compact profile has none.
    pub wall_time: P::LoggedWallTime,
    /// The operation, which is applied after the application's tick to `time`.
    #[serde(deserialize_with = "decode_operation::<_, C, P>")]
    pub operation: LogOperation<C>,
}

/// An operation on the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogOperation<C> {
    /// Advances cluster time, without any other effect.
    Tick,
    /// Opens the session of a node. Only in the standard profile.
    OpenSession {
        /// A random number that the node has chosen. A repeated entry with the same number opens no second
        /// session.
        client_id: u64,
        /// The leader's [limits](super::Replicated::limits_in) in version 1.
        limits: LimitsHash,
    },
    /// Executes a command if it is the next one of its session. Only in the standard profile.
    Apply {
        /// The session of the node that has accepted the command.
        session: SessionId,
        /// The number of the command in its session.
        sequence: Sequence,
        /// The node has received all replies up to this number.
        acknowledged: Sequence,
        /// The command. `None` skips the number of a command whose request expired, or that is too large for
        /// the leader.
        command: Option<C>,
    },
    /// Executes the command of a call, if the call is new. Only in the compact profile.
    Call {
        /// Identifies the command among those of all clients.
        call: Call,
        /// `None` only records the call, so that no earlier call of its client takes effect afterwards.
        command: Option<C>,
    },
    /// Activates a version of the application: see [`Replicated::upgrade`](super::Replicated::upgrade).
    Upgrade {
        /// The version to activate. The entry has no effect if this or a later version is already active.
        version: u8,
        /// The leader's [limits](super::Replicated::limits_in) in that version.
        limits: LimitsHash,
    },
}

/// The encoding of a [`LogOperation`] in the compact profile, where an operation of a session is malformed.
#[derive(Deserialize)]
enum CompactOperation<C> {
    Tick,
    OpenSession,
    Apply,
    Call { call: Call, command: Option<C> },
    Upgrade { version: u8, limits: LimitsHash },
}

fn decode_operation<'de, D: Deserializer<'de>, C: Deserialize<'de>, P: Profile>(
    deserializer: D,
) -> Result<LogOperation<C>, D::Error> {
    if !P::IS_COMPACT {
        return LogOperation::deserialize(deserializer);
    }

    match CompactOperation::deserialize(deserializer)? {
        CompactOperation::Tick => Ok(LogOperation::Tick),
        CompactOperation::Call { call, command } => Ok(LogOperation::Call { call, command }),
        CompactOperation::Upgrade { version, limits } => Ok(LogOperation::Upgrade { version, limits }),
        CompactOperation::OpenSession | CompactOperation::Apply => {
            Err(serde::de::Error::custom("the compact profile has no sessions"))
        }
    }
}

/// The version of the format of entries and snapshots. Each profile has its own format.
pub(super) const fn format_version<P: Profile>() -> u8 {
    if P::IS_COMPACT { 2 } else { 4 }
}

impl<C, P> Command for StampedOperation<C, P>
where
    C: Clone + Debug + Serialize + DeserializeOwned + 'static,
    P: Profile,
{
    /// The node that accepted the command has checked it, and its size is measured.
    const IS_VERIFIED: bool = true;
    const RECORD_VERSION: u8 = format_version::<P>();

    fn size_bytes(&self) -> usize {
        size_of::<Timestamp>() + size_of::<P::LoggedWallTime>() + self.operation.size_bytes()
    }
}

impl<C> LogOperation<C> {
    /// The command of the application, if the operation has one.
    pub const fn command(&self) -> Option<&C> {
        match self {
            Self::Apply { command, .. } | Self::Call { command, .. } => command.as_ref(),
            Self::Tick | Self::OpenSession { .. } | Self::Upgrade { .. } => None,
        }
    }
}

impl<C: Serialize> LogOperation<C> {
    /// The size of the command, plus a fixed allowance for the other fields. The allowance is fixed because
    /// those fields change while the operation is pending, and the size must stay constant.
    pub(super) fn size_bytes(&self) -> usize {
        match self {
            Self::Tick => 1,
            Self::OpenSession { .. } | Self::Upgrade { .. } => 16,
            // Rule replicated.size: Logs and batches count the measured size of a command.
            Self::Apply { .. } | Self::Call { .. } => 16 + self.command().map_or(0, encoded_bytes),
        }
    }
}
