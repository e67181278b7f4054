//! Why a lock is not held.

use redis::{ConnectionAddr, ErrorKind, RedisError};
use std::time::Duration;

/// Why a lock was not acquired, or is not held any more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Another client held the lock for the whole wait.
    #[error("another client holds the lock")]
    NotAcquired,
    /// The lease has expired, or an operator has broken the lock. Other clients may hold it.
    #[error("the lease has expired, or an operator has broken the lock")]
    Expired,
    /// This process was paused or blocked for so long that it could not renew the lease.
    #[error("this process was paused or blocked for {0:.1?}, and did not renew the lease in time")]
    Paused(Duration),
    /// No node executed the request in time.
    #[error("no node can execute the request ({0})")]
    Unavailable(NodeErrors),
    /// The nodes refuse the request.
    #[error("the request was refused ({0})")]
    Refused(String),
    /// An address is missing, or has another form than `HOST:PORT` or `redis://USER:PASSWORD@HOST:PORT`.
    #[error("an address is missing or not of the form HOST:PORT or redis://USER:PASSWORD@HOST:PORT")]
    Address,
    /// The addresses ask for TLS, but one of them would be reached without it.
    #[error("the addresses ask for TLS, but one would not use it; begin each with rediss://")]
    Unencrypted,
}

/// The address and the last error of each node that a request has tried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct NodeErrors {
    message: String,
    is_login_refused: bool,
    is_full: bool,
}

impl Error {
    /// No node has replied yet.
    pub(crate) fn no_reply() -> Self {
        let message = "no reply in time".to_owned();
        Self::Unavailable(NodeErrors { message, is_login_refused: false, is_full: false })
    }

    /// The error for a reply that a quorate node would never send.
    pub(crate) fn unexpected(reply: &redis::Value) -> Self {
        Self::Refused(format!("unexpected reply: {reply:?}; is this a quorate node?"))
    }

    /// Converts an error that a retry at another node would not fix.
    pub(crate) fn refused(error: &RedisError) -> Self {
        match error.code() {
            Some("NOSESSION") => Self::Expired,
            _ => Self::Refused(describe(error)),
        }
    }
}

impl NodeErrors {
    pub(crate) fn new(errors: &[(&ConnectionAddr, RedisError)]) -> Self {
        let described = errors.iter().map(|(address, error)| format!("{address}: {}", describe(error)));
        Self {
            message: Vec::from_iter(described).join("; "),
            is_login_refused: errors.iter().any(|(_, error)| is_login_refused(error)),
            is_full: errors.iter().any(|(_, error)| is_full(error)),
        }
    }

    /// Returns true if a node has refused the user or the password.
    #[must_use]
    pub const fn is_login_refused(&self) -> bool {
        self.is_login_refused
    }

    /// Returns true if a node is at its limit of connections.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.is_full
    }
}

pub(crate) fn is_full(error: &RedisError) -> bool {
    error.detail() == Some("max number of clients reached")
}

pub(crate) fn is_login_refused(error: &RedisError) -> bool {
    match error.code() {
        // A node without a password cannot judge the client's.
        Some("WRONGPASS") => !error.detail().is_some_and(|detail| detail.starts_with("NOPASSWORD ")),
        // The node does not know its users yet.
        Some("CLUSTERDOWN") => false,
        _ => error.kind() == ErrorKind::AuthenticationFailed && !is_full(error),
    }
}

/// The text of an error reply, or of a connection error.
pub(crate) fn describe(error: &RedisError) -> String {
    match (error.code(), error.detail()) {
        (Some(code), Some(detail)) => format!("{code} {detail}"),
        // The reply is not valid RESP. One cause is the TLS alert of a node that expects an encrypted
        // connection.
        _ if error.kind() == ErrorKind::Parse => {
            "not a reply of the Redis protocol; does the node use TLS?".to_owned()
        }
        _ => error.to_string(),
    }
}
