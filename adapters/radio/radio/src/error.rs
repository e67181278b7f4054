//! The errors that stop a board.

use crate::{ConfigError, FlashError};
use core::fmt;
use quorate::RestoreError;
use quorate::codec::BufferFull;

/// The reason why a board has stopped. `E` is the error of its flash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "defmt", derive(defmt::Format))]
#[non_exhaustive]
#[repr(u32)] // A word-sized tag takes less code to pass around.
pub enum Error<E> {
    /// The store failed, or refused to open.
    Flash(FlashError<E>),
    /// A setting is invalid. The text names it.
    InvalidConfig(&'static str),
    /// Records or a snapshot have valid checksums, but this firmware cannot restore them. Its types or the
    /// limits of its lock table may differ.
    InvalidRecords,
    /// This board has lost data: a peer remembers state that its flash does not hold. The board must not vote
    /// under its ID again.
    DataLost,
    /// The cluster has finished an upgrade to a later version. Firmware of that version continues from this
    /// flash.
    Outdated,
    /// This board was removed from its cluster, or replaced. It has stored that, so each later boot ends in
    /// the same way.
    Removed,
}

impl<E> From<FlashError<E>> for Error<E> {
    fn from(error: FlashError<E>) -> Self {
        Self::Flash(error)
    }
}

impl<E> From<ConfigError> for Error<E> {
    fn from(ConfigError(why): ConfigError) -> Self {
        Self::InvalidConfig(why)
    }
}

impl<E> From<RestoreError> for Error<E> {
    fn from(error: RestoreError) -> Self {
        if let RestoreError::InvalidSettings(why) = error {
            Self::InvalidConfig(why)
        } else if let RestoreError::OtherList = error {
            Self::InvalidConfig("the flash has other founders: list those")
        } else {
            Self::InvalidRecords
        }
    }
}

impl<E> From<BufferFull> for Error<E> {
    fn from(BufferFull: BufferFull) -> Self {
        Self::Flash(FlashError::BufferTooSmall)
    }
}

impl<E: fmt::Debug> fmt::Display for Error<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Flash(error) => return error.fmt(f),
            Self::InvalidConfig(why) => why,
            Self::InvalidRecords => "the stored state cannot be read: use the firmware that wrote it",
            Self::Outdated => "a later version is active: install its firmware, and keep the flash",
            Self::Removed => {
                "this board was removed from its cluster: erase it, and let it join under a new ID"
            }
            Self::DataLost => {
                "this board has lost data: erase it, and let it replace its old ID under a new one, \
                 or set up a new cluster"
            }
        })
    }
}

impl<E: fmt::Debug> core::error::Error for Error<E> {}
