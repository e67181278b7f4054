//! Reasons why a node stopped or did not start.

use std::any::Any;
use std::{fmt, io};

use quorate::RestoreError;
use quorate::cluster::{Loss, Rejection};
use quorate::codec::BufferFull;
use tracing::{error, info};

use crate::error::{Error, ErrorKind};
use crate::storage::StorageError;

/// Reason why the machine of a node does not run.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum StopReason {
    /// The node was shut down.
    Shutdown,
    /// The node was killed, or dropped without a shutdown, or its runtime ended.
    Killed,
    /// A write, sync or read failed. Acknowledged writes are durable. A restart restores the node from its
    /// records.
    Storage(StorageError),
    /// The machine could not use its records or a snapshot.
    Restore(RestoreError),
    /// The data of the node are unusable. A node with fixed members has stopped, and must not vote. A node
    /// with managed members keeps running and requests a new ID. In that case, only the requests that were in
    /// flight fail with this reason.
    DataLost(Loss),
    /// The cluster rejects the node, for example because it was removed. The node's data are unchanged.
    Rejected(Rejection),
    /// The node is running, but has no ID yet: see `Handle::joined`.
    NotMember,
    /// A record or a snapshot could not be encoded: the limits of the machine and of the driver do not match.
    EncodingFailed,
    /// The state machine of a `Replica` has failed or panicked, or cannot decode a command. The log is
    /// intact, and the next start applies it again.
    Application(String),
    /// The machine, an observer or a job panicked with this message. This is a bug.
    Panicked(String),
}

impl StopReason {
    /// Converts the payload of a panic.
    #[must_use]
    pub(crate) fn of_panic(panic: &(dyn Any + Send)) -> Self {
        Self::Panicked(panic_message(panic))
    }

    /// Logs that a node has stopped. This is an error, unless the node was shut down, killed or removed.
    pub(crate) fn log(&self, node: &str) {
        if matches!(self, Self::Shutdown | Self::Killed | Self::Rejected(Rejection::Removed)) {
            info!(node, "{self}");
        } else {
            error!(code = "Q205", node, "{self}");
        }
    }
}

/// Extracts the message from the payload of a panic.
pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        text.to_string()
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else {
        "a panic without a message".into()
    }
}

impl From<BufferFull> for StopReason {
    fn from(BufferFull: BufferFull) -> Self {
        Self::EncodingFailed
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shutdown => f.write_str("node was shut down"),
            Self::Killed => f.write_str("node was killed without a shutdown"),
            Self::Storage(error) => write!(f, "node stopped because its storage failed: {error}"),
            Self::Restore(error) => write!(f, "node stopped: {error}"),
            Self::DataLost(loss) => {
                write!(f, "{loss}; it does not vote with these data, but needs its latest ones or a new ID")
            }
            Self::Rejected(rejection) => write!(f, "node stopped: {rejection}"),
            Self::NotMember => f.write_str("this node waits for an ID from its cluster"),
            Self::EncodingFailed => {
                f.write_str("node stopped because a record or a snapshot could not be encoded")
            }
            Self::Application(message) => write!(f, "node stopped because {message}"),
            Self::Panicked(message) => write!(f, "node stopped because of a bug: {message}"),
        }
    }
}

impl std::error::Error for StopReason {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Storage(error) => Some(error),
            Self::Restore(error) => Some(error),
            Self::Shutdown
            | Self::Killed
            | Self::DataLost(_)
            | Self::Rejected(_)
            | Self::NotMember
            | Self::EncodingFailed
            | Self::Application(_)
            | Self::Panicked(_) => None,
        }
    }
}

/// Reason why a node did not start.
#[derive(Debug)]
#[non_exhaustive]
pub enum StartError {
    /// The node cannot listen on its address.
    Listen {
        /// As `host:port`, or "a socket" if the node was given a listener.
        address: String,
        /// Error of the operating system.
        source: io::Error,
    },
    /// A thread could not be started.
    Thread(io::Error),
    /// Storage could not be opened or read.
    Storage(StorageError),
    /// The machine could not be restored from its records and settings.
    Restore(RestoreError),
    /// The data of a node with fixed members are unusable.
    DataLost(Loss),
    /// The node cannot take part in its cluster, for example because it runs an earlier version.
    Rejected(Rejection),
    /// Restoring the machine panicked. This is a bug.
    RestorePanicked,
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Listen { address, source } if source.kind() == io::ErrorKind::AddrInUse => {
                write!(
                    f,
                    "cannot listen on {address}: {source}; stop the process that has this port, or choose \
                     another"
                )
            }
            Self::Listen { address, source } => write!(f, "cannot listen on {address}: {source}"),
            Self::Thread(source) => write!(f, "cannot start a thread: {source}"),
            Self::Storage(error) => write!(f, "cannot open storage: {error}"),
            Self::Restore(error) => write!(f, "cannot restore the node: {error}"),
            Self::DataLost(loss) => StopReason::DataLost(*loss).fmt(f),
            Self::Rejected(rejection) => rejection.fmt(f),
            Self::RestorePanicked => {
                f.write_str("cannot restore the node because of a bug: the machine panicked")
            }
        }
    }
}

impl std::error::Error for StartError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Listen { source, .. } | Self::Thread(source) => Some(source),
            Self::Storage(error) => Some(error),
            Self::Restore(error) => Some(error),
            Self::DataLost(_) | Self::Rejected(_) | Self::RestorePanicked => None,
        }
    }
}

impl From<StopReason> for Error {
    fn from(reason: StopReason) -> Self {
        match reason {
            StopReason::Rejected(Rejection::UnknownAddress) => {
                Self::new(ErrorKind::Stopped, format!("{reason} by leaving its own address out of `cluster`"))
            }
            // A cluster is limited to one member only if its node was started with `alone`.
            StopReason::Rejected(Rejection::TooManyMembers(1)) => Self::new(
                ErrorKind::Stopped,
                "the listed node runs `alone`, so no other can join it: restart it without that setting",
            ),
            _ => Self::new(ErrorKind::Stopped, reason),
        }
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        Self::setup(error)
    }
}
