//! The commands of a log, and the checks that a command must pass before it is appended.

use crate::codec::{self, EncodingError};
use core::fmt::{self, Debug};
use serde::{Serialize, de::DeserializeOwned};

/// Bytes by which an encoding may exceed [`Command::size_bytes`]: enough for a length and a tag.
const SIZE_TOLERANCE_BYTES: usize = 8;

/// A command of [`Raft`](crate::Raft) or Multi-Paxos, or a write set of [`two_phase`](crate::two_phase). It
/// is cloned often, so it should be cheap to clone.
///
/// Unsigned numbers, strings and byte strings already implement this trait. The commands of an
/// [`Application`](crate::Application) need not implement it: they are always measured and checked.
///
/// A machine refuses a command that is too large, or that does not [decode again](codec::round_trip).
///
/// ```
/// use quorate::Command;
///
/// #[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
/// struct Rename(u32, heapless::String<16>);
/// impl Command for Rename {}
///
/// assert_eq!(Rename(7, "seven".try_into().unwrap()).size_bytes(), 7);
/// ```
pub trait Command: Clone + Debug + Serialize + DeserializeOwned + 'static {
    /// True if every value decodes to itself and [`size_bytes`](Self::size_bytes) is correct. Machines then
    /// check neither the encoding nor the size. If the claim is wrong, a node may store a log that it cannot
    /// read back.
    const IS_VERIFIED: bool = false;

    /// The first byte of each record of a [`Raft`](crate::Raft) log with these commands. A node refuses a
    /// record with another first byte as unsupported. An earlier encoding of the commands is thus not
    /// mistaken for damaged data.
    const RECORD_VERSION: u8 = codec::RECORD_VERSION;

    /// Overrides false alarms of a `Driver` about changed types, also about the state of a
    /// [`Raft`](crate::Raft) log. See [that of a `State`](crate::State::ACCEPTED_CHANGES).
    const ACCEPTED_CHANGES: &'static [&'static str] = &[];

    /// Size of the encoding, which counts toward the limits of logs and messages. The default measures it.
    ///
    /// Override this method if the type has a quicker way. The result may be too large, but a command whose
    /// size is understated is refused.
    fn size_bytes(&self) -> usize {
        codec::encoded_bytes(self)
    }
}

/// The size to compare with the limit for a single command. An unverified type may understate its size, so
/// its commands are also measured.
pub(crate) fn checked_size_bytes<C: Command>(command: &C) -> usize {
    let claimed = command.size_bytes();
    if C::IS_VERIFIED { claimed } else { claimed.max(codec::encoded_bytes(command)) }
}

/// Returns the command as other nodes will decode it, or `None` if the type is verified and needs no copy.
pub(crate) fn checked_copy<C: Command>(command: &C) -> Result<Option<C>, EncodingError> {
    if C::IS_VERIFIED {
        return Ok(None);
    }

    // Rule command.size: A command that understates its size is refused. Otherwise a batch of such commands
    // could exceed the size of a frame.
    if codec::encoded_bytes(command) > command.size_bytes().saturating_add(SIZE_TOLERANCE_BYTES) {
        return Err(EncodingError::SizeUnderstated);
    }

    codec::round_trip(command).map(Some)
}

/// The message for a command that exceeds the limit of a Raft log.
pub(crate) fn explain_too_large(limit_bytes: usize, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    write!(f, "the command is too large: split it into parts of {limit_bytes} bytes, or raise `append_bytes`")
}

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl Command for $number {
            const IS_VERIFIED: bool = true;

            fn size_bytes(&self) -> usize {
                size_of::<Self>()
            }
        }
    )*};
}

macro_rules! byte_strings {
    ($($(#[$attribute:meta])* [$($generics:tt)*] $string:ty),* $(,)?) => {$(
        $(#[$attribute])*
        impl<$($generics)*> Command for $string {
            const IS_VERIFIED: bool = true;

            fn size_bytes(&self) -> usize {
                self.len() + 2
            }
        }
    )*};
}

numbers!(u8, u16, u32, u64);
byte_strings! {
    [const N: usize] heapless::Vec<u8, N>,
    [const N: usize] heapless::String<N>,
    #[cfg(feature = "alloc")] [] alloc::string::String,
    #[cfg(feature = "alloc")] [] alloc::vec::Vec<u8>,
    #[cfg(feature = "alloc")] [] alloc::sync::Arc<[u8]>,
    #[cfg(feature = "alloc")] [] bytes::Bytes,
}
