//! Commands that share a log entry.

use alloc::boxed::Box;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Encoded, Fence};
use crate::codec::{decode, encode, encoded_bytes};
use crate::exactly_once::{CommandId, KeyLimits};

/// A batch of commands of one version. The commands are packed into one byte array, so the log copies, checks
/// and measures them as it does a single command.
///
/// ```
/// use quorate::exactly_once::KeyLimits;
/// use quorate::exactly_once::sequencer::{Commands, Encoded};
///
/// let command = |version| Encoded { version, bytes: "add 5".into(), id: None, fence: None };
/// let queue = [command(1), command(1), command(2)];
/// assert_eq!(Commands::pack(queue.iter(), KeyLimits::default()).count(), 2);
/// ```
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Commands {
    version: u8,
    count: u16,
    packed: Bytes,
    /// The limits of the node that has accepted the commands. `None` if no command has a key.
    key_limits: Option<Box<KeyLimits>>,
}

/// A command within its batch.
#[derive(Deserialize)]
pub(super) struct Unpacked<'b> {
    pub(super) bytes: &'b [u8],
    pub(super) id: Option<CommandId>,
    pub(super) fence: Option<Box<Fence>>,
}

impl Commands {
    /// The most commands in a batch.
    pub const MAX_COUNT: u16 = 1024;
    /// The most bytes in a batch. A larger command is a batch of its own.
    pub const MAX_BYTES: usize = 128 << 10;

    /// Packs commands from the front of a queue, as long as they fit and have the same version. The first
    /// command always fits.
    pub fn pack<'c>(queue: impl Iterator<Item = &'c Encoded> + Clone, key_limits: KeyLimits) -> Self {
        let version = queue.clone().next().map_or(1, |first| first.version);
        let fields = |command: &'c Encoded| (&command.bytes, &command.id, &command.fence);

        let mut count = 0;
        let mut size_bytes = 0;
        for command in queue.clone().take(Self::MAX_COUNT.into()) {
            let command_bytes = encoded_bytes(&fields(command));
            // Rule sequencer.batch.size: A large command does not make its neighbours too large for the log.
            let fits = count == 0 || size_bytes + command_bytes <= Self::MAX_BYTES;
            // Rule sequencer.batch.version: The commands of a batch need the same version, so that the log
            // accepts or refuses each of them as it would alone.
            let has_version = command.version == version;
            if !fits || !has_version {
                break;
            }
            count += 1;
            size_bytes += command_bytes;
        }

        let mut packed = Vec::with_capacity(size_bytes);
        let mut has_keys = false;
        for command in queue.take(usize::from(count)) {
            let is_encoded = encode(&fields(command), &mut packed).is_ok();
            assert!(is_encoded, "a vector is never full");
            has_keys |= command.key().is_some();
        }
        Self { version, count, packed: packed.into(), key_limits: has_keys.then(|| Box::new(key_limits)) }
    }

    /// The first version of the application that knows the commands.
    pub const fn version(&self) -> u8 {
        self.version
    }

    /// The number of commands, up to [`MAX_COUNT`](Self::MAX_COUNT).
    pub fn count(&self) -> usize {
        self.count.min(Self::MAX_COUNT).into()
    }

    pub(super) fn key_limits(&self) -> KeyLimits {
        self.key_limits.as_deref().copied().unwrap_or_default()
    }

    /// The commands in their order. A malformed batch ends early, at the same command on all nodes.
    pub(super) fn unpack(&self) -> impl Iterator<Item = Unpacked<'_>> {
        let mut unread = &*self.packed;
        (0..self.count()).map_while(move |_| decode(&mut unread).ok())
    }

    /// The encoding of one of these commands, without a copy.
    pub(super) fn share(&self, command: &Unpacked<'_>) -> Bytes {
        self.packed.slice_ref(command.bytes)
    }
}
