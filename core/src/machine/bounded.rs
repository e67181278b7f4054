//! The largest encodings of an application, from which a board derives its buffers when it is compiled.

use crate::{Application, State, Timestamp};
use postcard::experimental::max_size::MaxSize;

/// An application whose commands, replies and snapshots have a known largest encoding.
///
/// A [`State`] implements this trait if the state, its commands and its replies derive postcard's
/// [`MaxSize`]. A lock table without options implements it too.
///
/// ```
/// use postcard::experimental::max_size::MaxSize;
/// use quorate::{Bounded, EntryMeta, State};
///
/// #[derive(Debug, Default, MaxSize, serde::Serialize, serde::Deserialize)]
/// struct Lamps([bool; 8]);
///
/// impl State for Lamps {
///     type Command = [bool; 8];
///     type Reply = ();
///
///     fn apply(&mut self, _: EntryMeta, lamps: &[bool; 8]) {
///         self.0 = *lamps;
///     }
/// }
///
/// assert_eq!((Lamps::COMMAND_BYTES, Lamps::REPLY_BYTES, Lamps::STATE_BYTES), (8, 0, 9));
/// ```
#[diagnostic::on_unimplemented(note = "derive postcard's `MaxSize` for the state, its command and its reply")]
pub trait Bounded: Application {
    /// Length of the longest command.
    const COMMAND_BYTES: usize;
    /// Length of the longest reply.
    const REPLY_BYTES: usize;
    /// Length of the longest output of [`write_snapshot`](Application::write_snapshot).
    const STATE_BYTES: usize;
}

impl<S: State<Command: MaxSize, Reply: MaxSize> + MaxSize> Bounded for S {
    const COMMAND_BYTES: usize = <S as State>::Command::POSTCARD_MAX_SIZE;
    const REPLY_BYTES: usize = <S as State>::Reply::POSTCARD_MAX_SIZE;
    // A snapshot starts with one byte for the version.
    const STATE_BYTES: usize = 1 + S::POSTCARD_MAX_SIZE;
}

impl MaxSize for Timestamp {
    const POSTCARD_MAX_SIZE: usize = NUMBER_BYTES;
}

/// Length of the longest encoding of a `u64`.
pub(crate) const NUMBER_BYTES: usize = u64::POSTCARD_MAX_SIZE;
