//! The commands that one process has sent in one turn.

use alloc::boxed::Box;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize, Serializer};

use super::{Commands, Encoded, Fence};
use crate::codec::{Malformed, decode, encode};
use crate::exactly_once::CommandId;

/// Commands that are admitted, deduplicated and judged together. A run may be split between any two commands,
/// and a retry may be split differently. A single command is a run of one.
///
/// ```
/// use quorate::exactly_once::sequencer::{Encoded, Run};
///
/// let command = |text: &'static str| Encoded { version: 1, bytes: text.into(), id: None, fence: None };
/// let mut run = Run::from(command("add 5"));
/// assert!(run.try_push(&command("add 7")));
/// assert_eq!(Vec::from_iter(run.split_to(1).commands()), [b"add 5"]);
/// assert_eq!(Vec::from_iter(run.commands()), [b"add 7"]);
/// ```
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Run {
    /// The version in which all commands are encoded.
    pub version: u8,
    packed: Packed,
    /// The ID of the first command. The others have the sequence numbers that follow.
    pub id: Option<Box<CommandId>>,
    /// The grant without which no command may take effect.
    pub fence: Option<Box<Fence>>,
}

/// At most [`Commands::MAX_COUNT`] commands, each after its length. An encoding has at least one.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "BytesMut")]
struct Packed {
    count: usize,
    bytes: BytesMut,
}

impl Run {
    /// The number of commands.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.packed.count
    }

    /// The size of the commands with their lengths.
    #[must_use]
    #[inline]
    pub fn size_bytes(&self) -> usize {
        self.packed.bytes.len()
    }

    /// The idempotency key, if the first command has one.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        self.id.as_ref()?.key()
    }

    /// The encodings of the commands, in their order.
    #[inline]
    pub fn commands(&self) -> impl Iterator<Item = &[u8]> {
        commands_in(&self.packed.bytes)
    }

    /// A copy of one command.
    ///
    /// # Panics
    /// The run has no command at `offset`.
    #[must_use]
    pub fn command_at(&self, offset: usize) -> Encoded {
        assert!(offset < self.count(), "the run has that command");

        let bytes = Bytes::copy_from_slice(self.commands().nth(offset).unwrap_or_default());
        let mut id = self.id.clone();
        if let Some(id) = &mut id {
            id.advance(offset);
        }
        Encoded { version: self.version, bytes, id, fence: self.fence.clone() }
    }

    /// Adds a command. Returns false if the run would outgrow a log entry, or if the command needs a run of
    /// its own: it has another version, a key or a fence.
    pub fn try_push(&mut self, command: &Encoded) -> bool {
        let has_space = self.count() < Commands::MAX_COUNT.into()
            && self.size_bytes() + command.bytes.len() <= Commands::MAX_BYTES;
        let has_conditions =
            self.id.is_some() || self.fence.is_some() || command.id.is_some() || command.fence.is_some();

        let fits = has_space && !has_conditions && command.version == self.version;
        if fits {
            self.packed.push(&command.bytes);
        }
        fits
    }

    /// Removes the first `count` commands, and returns them as a run.
    ///
    /// # Panics
    /// The run has fewer commands.
    #[must_use]
    pub fn split_to(&mut self, count: usize) -> Self {
        assert!(count <= self.count(), "the run has that many commands");

        let bytes = match self.prefix(count, usize::MAX).1.len() {
            size_bytes if size_bytes == self.size_bytes() => core::mem::take(&mut self.packed.bytes),
            size_bytes => self.packed.bytes.split_to(size_bytes),
        };
        let packed = Packed { count, bytes };
        self.packed.count -= count;

        let id = self.id.clone();
        if let Some(id) = &mut self.id {
            id.advance(count);
        }
        Self { version: self.version, packed, id, fence: self.fence.clone() }
    }

    /// The most commands at the front that are within both limits: their number, and their packed bytes.
    pub(super) fn prefix(&self, max_count: usize, max_bytes: usize) -> (usize, &[u8]) {
        let bytes = &*self.packed.bytes;
        if self.count() <= max_count && bytes.len() <= max_bytes {
            return (self.count(), bytes);
        }

        let mut unread = bytes;
        let mut count = 0;
        let mut size_bytes = 0;
        while count < max_count && decode::<&[u8]>(&mut unread).is_ok() {
            let end = bytes.len() - unread.len();
            if end > max_bytes {
                break;
            }
            count += 1;
            size_bytes = end;
        }
        (count, bytes.get(..size_bytes).unwrap_or_default())
    }
}

impl From<Encoded> for Run {
    fn from(Encoded { version, bytes, id, fence }: Encoded) -> Self {
        let mut packed = Packed { count: 0, bytes: BytesMut::with_capacity(MAX_LENGTH_BYTES + bytes.len()) };
        packed.push(&bytes);
        Self { version, packed, id, fence }
    }
}

/// The longest encoding of a length.
const MAX_LENGTH_BYTES: usize = 10;

impl Packed {
    fn push(&mut self, command: &[u8]) {
        let mut length = heapless::Vec::<u8, MAX_LENGTH_BYTES>::new();
        let is_encoded = encode(&command.len(), &mut length).is_ok();
        assert!(is_encoded, "each length fits");

        self.bytes.extend_from_slice(&length);
        self.bytes.extend_from_slice(command);
        self.count += 1;
    }
}

impl Serialize for Packed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl TryFrom<BytesMut> for Packed {
    type Error = Malformed;

    fn try_from(bytes: BytesMut) -> Result<Self, Malformed> {
        let mut unread = &*bytes;
        for count in 1..=Commands::MAX_COUNT.into() {
            decode::<&[u8]>(&mut unread)?;
            if unread.is_empty() {
                return Ok(Self { count, bytes });
            }
        }
        Err(Malformed::Content)
    }
}

/// The commands in the packed bytes of a run, up to the first malformed one.
#[inline]
pub(super) fn commands_in(mut packed: &[u8]) -> impl Iterator<Item = &[u8]> {
    core::iter::from_fn(move || decode(&mut packed).ok())
}
