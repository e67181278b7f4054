//! Reasons why a node stopped or did not start.

use std::any::Any;
use std::io;

use quorate::RestoreError;
use quorate::cluster::{Loss, Rejection};
use quorate::codec::BufferFull;
use tracing::info;

use crate::error::{Error, ErrorKind};
use crate::problem::{Kind, Problems, incident};
use crate::storage::StorageError;

/// Reason why the machine of a node does not run.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StopReason {
    /// The node was shut down.
    #[error("node was shut down")]
    Shutdown,
    /// The node was killed, or dropped without a shutdown, or its runtime ended.
    #[error("node was killed without a shutdown")]
    Killed,
    /// A write, sync or read failed. Acknowledged writes are durable. A restart restores the node from its
    /// records.
    #[error("node stopped because its storage failed: {0}")]
    Storage(#[source] StorageError),
    /// The machine could not use its records or a snapshot.
    #[error("node stopped: {0}")]
    Restore(#[source] RestoreError),
    /// The data of the node are unusable. A node with fixed members has stopped, and must not vote. A node
    /// with managed members keeps running and requests a new ID. In that case, only the requests that were in
    /// flight fail with this reason.
    #[error("{0}; it does not vote with these data, but needs its latest ones or a new ID")]
    DataLost(Loss),
    /// The cluster rejects the node, for example because it was removed. The node's data are unchanged.
    #[error("node stopped: {0}")]
    Rejected(Rejection),
    /// The node is running, but has no ID yet: see `Handle::joined`.
    #[error("this node waits for an ID from its cluster")]
    NotMember,
    /// A record or a snapshot could not be encoded: the limits of the machine and of the node do not match.
    #[error("node stopped because a record or a snapshot could not be encoded")]
    EncodingFailed,
    /// The state machine of a `Replica` has failed or panicked, or cannot decode a command. The log is
    /// intact, and the next start applies it again.
    #[error("node stopped because {0}")]
    Application(#[source] Error),
    /// The machine, an observer or a job panicked with this message. This is a bug.
    #[error("node stopped because of a bug: {0}")]
    Panicked(String),
}

impl StopReason {
    /// Converts the payload of a panic.
    #[must_use]
    pub(crate) fn of_panic(panic: &(dyn Any + Send)) -> Self {
        Self::Panicked(panic_message(panic))
    }

    /// Logs that a node has stopped. This is an error, unless the node was shut down, killed or removed.
    pub(crate) fn log(&self, node: &str, problems: &Problems) {
        if matches!(self, Self::Shutdown | Self::Killed | Self::Rejected(Rejection::Removed)) {
            info!(node, "{self}");
        } else {
            incident!(problems, Kind::NodeStopped, node, "{self}");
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

/// Reason why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The node cannot listen on its address.
    #[error("cannot listen on {address}: {source}{}", listen_advice(.source))]
    Listen {
        /// As `host:port`, or "a socket" if the node was given a listener.
        address: String,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The node has an address beyond loopback, and neither `security` nor `insecure`.
    #[error(
        "{address} is not a loopback address, and without TLS any program that connects could take part: add \
         `.security(..)`, or `.insecure()` on a network that you trust"
    )]
    Exposed {
        /// As `host:port`.
        address: String,
    },
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
    /// Storage could not be opened or read.
    #[error("cannot open storage: {0}")]
    Storage(#[source] StorageError),
    /// The machine could not be restored from its records and settings.
    #[error("cannot restore the node: {0}")]
    Restore(#[source] RestoreError),
    /// The data of a node with fixed members are unusable.
    #[error("{}", StopReason::DataLost(*.0))]
    DataLost(Loss),
    /// The node cannot take part in its cluster, for example because it runs an earlier version.
    #[error("{0}")]
    Rejected(Rejection),
    /// Restoring the machine panicked. This is a bug.
    #[error("cannot restore the node because of a bug: the machine panicked")]
    RestorePanicked,
}

fn listen_advice(error: &io::Error) -> &'static str {
    const LOCAL_ADDRESS: &str = "; correct the address, or set `listen` to an address of this host";

    match error.kind() {
        io::ErrorKind::AddrInUse => "; stop the process that has this port, or choose another",
        io::ErrorKind::PermissionDenied => "; choose a port from 1024 on",
        io::ErrorKind::AddrNotAvailable => LOCAL_ADDRESS,
        // A failed look-up has no stable kind. On Unix it has no code either, and on Windows one of these.
        _ if matches!(error.raw_os_error(), None | Some(11001..=11004)) => LOCAL_ADDRESS,
        _ => "",
    }
}

impl From<StopReason> for Error {
    fn from(reason: StopReason) -> Self {
        let message = match reason {
            // A cluster is limited to one member only if its node was started with `alone`.
            StopReason::Rejected(Rejection::TooManyMembers(1)) => {
                "the listed node runs `alone`, so no other can join it: restart it without that setting"
                    .into()
            }
            _ => reason.to_string(),
        };
        Self::new(ErrorKind::Stopped, message).with_source(reason)
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        Self::setup_from(error)
    }
}
