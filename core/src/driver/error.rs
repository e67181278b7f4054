//! The reasons for which a driver stops.

use crate::RestoreError;
use crate::codec::{BufferFull, Malformed, SchemaChange};
use core::fmt;

/// Why a node cannot start or continue. `E` is the error of its store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error<E = core::convert::Infallible> {
    /// The store has failed. All that was synced before is intact.
    Store(E),
    /// The settings are invalid, or the stored data are damaged.
    Restore(RestoreError),
    /// The stored data are intact, but were written with other types of commands or state.
    Undecodable(Malformed),
    /// The types of this program would misread the store, which is untouched.
    ChangedType(SchemaChange),
    /// The store has activated a later [`VERSION`](crate::State::VERSION) than this program has.
    Outdated {
        /// The active version of the store.
        version: u8,
    },
    /// A message, a record or the state has no encoding. The store is intact.
    Unencodable,
    /// An earlier call has failed or panicked, or a [`Job`](super::Job) was dropped.
    Stopped,
}

impl Error {
    /// The same error, among those of a store.
    pub(super) fn widen<E>(self) -> Error<E> {
        match self {
            Self::Restore(error) => Error::Restore(error),
            Self::Undecodable(malformed) => Error::Undecodable(malformed),
            Self::ChangedType(change) => Error::ChangedType(change),
            Self::Outdated { version } => Error::Outdated { version },
            Self::Unencodable => Error::Unencodable,
            Self::Stopped => Error::Stopped,
        }
    }
}

impl<E> From<RestoreError> for Error<E> {
    fn from(error: RestoreError) -> Self {
        // The store vouches for its records, and a digest for each snapshot. So this is no damage, and the
        // advice to replace the node would destroy the data of one upgraded node after another.
        if let RestoreError::Malformed(malformed) = error {
            return Self::Undecodable(malformed);
        }
        Self::Restore(error)
    }
}

/// A vector is never full, so the encoder itself has failed.
impl<E> From<BufferFull> for Error<E> {
    fn from(BufferFull: BufferFull) -> Self {
        Self::Unencodable
    }
}

impl<E: fmt::Display> fmt::Display for Error<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store(error) => write!(f, "the store has failed ({error}): open it again, and restart"),
            Self::Restore(error) => error.fmt(f),
            Self::Undecodable(malformed) => write!(
                f,
                "the stored data do not fit the types of this program ({malformed}): keep the store, and \
                 run the program that wrote it"
            ),
            Self::ChangedType(change) => write!(
                f,
                "this program would misread its store: {change}. The store is untouched, and the previous \
                 program still starts. For a false alarm, see `ACCEPTED_CHANGES`"
            ),
            Self::Outdated { version } => write!(
                f,
                "the store is at version {version} of the application, which this program lacks: start a \
                 program with that `VERSION`, or a later one"
            ),
            Self::Unencodable => f.write_str("a command or the state has no encoding: check its `Serialize`"),
            Self::Stopped => {
                f.write_str("a call has failed, or a job was dropped: open the store again, and restart")
            }
        }
    }
}

impl<E: fmt::Debug + fmt::Display> core::error::Error for Error<E> {}
