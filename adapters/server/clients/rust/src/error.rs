//! Why a lock is not held.

use redis::{ErrorKind, RedisError};
use std::fmt;

/// Why a lock was not acquired, or is not held any more.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// Another client held the lock for the whole wait.
    NotAcquired,
    /// The lease has expired, and other clients may hold the lock.
    Expired,
    /// No node executed the request in time. Contains the address and the last error of each node.
    Unavailable(String),
    /// The nodes refuse the request.
    Refused(String),
    /// An address is missing, or has another form than `HOST:PORT` or `redis://USER:PASSWORD@HOST:PORT`.
    Address,
}

impl Error {
    /// No node has replied yet.
    pub(crate) fn no_reply() -> Self {
        Self::Unavailable("no reply in time".to_owned())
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

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotAcquired => f.write_str("another client holds the lock"),
            Self::Expired => f.write_str("the lease has expired"),
            Self::Unavailable(errors) => write!(f, "no node can execute the request ({errors})"),
            Self::Refused(error) => write!(f, "the request was refused ({error})"),
            Self::Address => f.write_str(
                "an address is missing or not of the form HOST:PORT or redis://USER:PASSWORD@HOST:PORT",
            ),
        }
    }
}

impl std::error::Error for Error {}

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
