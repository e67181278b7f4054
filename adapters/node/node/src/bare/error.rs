//! The errors of a request to any machine.

use std::fmt;

use quorate::HostedMachine;
use quorate::cluster::Reason;

use crate::node::{Driven, StopReason};

/// The outcome that the machine has reported, or the reason why there is none.
pub type RequestResult<M> = Result<<M as HostedMachine>::Outcome, RequestError<M>>;

/// The reason why a request has no outcome.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RequestError<M: Driven> {
    /// The machine refused the request and returned it. The request has no effect. The node does not retry
    /// it.
    #[error(fmt = write_refusal::<M>)]
    Refused(M::Refusal),
    /// The inbox is full. Only `Handle::try_request` returns this error.
    #[error("the inbox is full: wait for an outcome, then retry")]
    Full(M::Request),
    /// The cluster does not use the version of the application that the request needs. The request has no
    /// effect.
    #[error("the request was refused: {}", Reason::Version(*version))]
    Version {
        /// The unchanged request, which is safe to send again.
        request: M::Request,
        /// The first version of the application that supports the request.
        /// [`Operation::Upgrade`](quorate::cluster::Operation::Upgrade) makes the cluster use that version.
        version: u8,
    },
    /// The node has stopped or has no ID, so the machine did not see the request. The request has no effect.
    #[error("the request has no effect: {reason}")]
    NotTaken {
        /// The unchanged request, which is safe to send again.
        request: M::Request,
        /// [`StopReason::NotMember`] if the node is running, and waits for an ID.
        #[source]
        reason: StopReason,
    },
    /// The node stopped or lost its data while the machine may have been working on the request. The request
    /// may have an effect.
    #[error("the request may have an effect: {0}")]
    Stopped(#[source] StopReason),
    /// The data directory was deleted, moved or replaced. The request has no effect.
    #[error("the request has no effect: {cause}")]
    LostDirectory {
        /// The unchanged request, which is safe to send again.
        request: M::Request,
        /// Names the directory, and the way out.
        cause: String,
    },
}

impl<M: Driven<Refusal: fmt::Debug>> fmt::Debug for RequestError<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(refusal) => write!(f, "Refused({refusal:?})"),
            Self::Full(_) => f.write_str("Full"),
            Self::Version { version, .. } => write!(f, "Version({version})"),
            Self::NotTaken { reason, .. } => write!(f, "NotTaken({reason:?})"),
            Self::Stopped(reason) => write!(f, "Stopped({reason:?})"),
            Self::LostDirectory { cause, .. } => write!(f, "LostDirectory({cause:?})"),
        }
    }
}

fn write_refusal<M: Driven>(refusal: &M::Refusal, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match M::explain_refusal(refusal) {
        Some(reason) => write!(f, "the request was refused: {reason}"),
        None => f.write_str("the machine refused the request"),
    }
}
