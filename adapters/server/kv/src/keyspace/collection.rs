//! Hashes, lists, sets, sorted sets and streams.
//!
//! A collection is a sequence of length-prefixed byte strings (*parts*), stored in [`Records`]. A command is
//! a function of the collection and of its arguments in the Redis protocol, so it needs a single log entry.
//! Most commands take time logarithmic in the size of the collection, and linear in the size of their reply.

mod hash;
mod list;
mod named;
mod records;
mod set;
mod sorted_set;
mod stream;

pub use hash::HashCommand;
pub use list::{ListCommand, ListEnd};
pub use named::{Page, PageRequest};
pub use set::SetCommand;
pub use sorted_set::SortedSetCommand;
pub use stream::StreamCommand;

pub(super) use hash::Hash;
pub(super) use list::List;
pub(super) use records::{Record, Records};
pub(super) use set::Set;
pub(super) use sorted_set::SortedSet;
pub(super) use stream::Stream;

use super::executor::{parse_canonical_integer, saturating_i64};
use super::limits::{REPLY_BYTES, REPLY_VALUE_BYTES};
use super::value::{Content, Value};
use super::{Blob, OperationError, OperationReply};
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use named::NamedRecords;
use serde::{Deserialize, Serialize};

/// A command on one collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CollectionCommand {
    /// A command on a hash.
    Hash(HashCommand),
    /// A command on a list.
    List(ListCommand),
    /// A command on a set.
    Set(SetCommand),
    /// A command on a sorted set.
    SortedSet(SortedSetCommand),
    /// A command on a stream.
    Stream(StreamCommand),
}

impl CollectionCommand {
    pub(super) const fn adds_data(self) -> bool {
        match self {
            Self::Hash(command) => {
                matches!(
                    command,
                    HashCommand::Set | HashCommand::SetIfAbsent | HashCommand::Add | HashCommand::AddFloat
                )
            }
            Self::List(command) => matches!(
                command,
                ListCommand::PushFront | ListCommand::PushBack | ListCommand::Set | ListCommand::Insert
            ),
            Self::Set(command) => matches!(command, SetCommand::Add),
            Self::SortedSet(command) => {
                matches!(command, SortedSetCommand::Add | SortedSetCommand::Increment)
            }
            Self::Stream(command) => matches!(command, StreamCommand::Add | StreamCommand::CappedAdd),
        }
    }

    /// Returns true if the command may search all elements.
    #[must_use]
    pub fn searches(self, arguments: &[Blob]) -> bool {
        match self {
            Self::List(command) => {
                matches!(command, ListCommand::Remove | ListCommand::Insert | ListCommand::Find)
            }
            Self::SortedSet(_) => arguments.iter().any(|argument| is_keyword(argument, "bylex")),
            Self::Hash(_) | Self::Set(_) | Self::Stream(_) => false,
        }
    }

    /// Returns true if the command may remove many members, each of which takes time.
    #[must_use]
    pub const fn removes_many(self, arguments: &[Blob]) -> bool {
        match self {
            Self::Set(SetCommand::Pop) | Self::SortedSet(SortedSetCommand::PopMin) => {
                self.returns_elements(arguments)
            }
            _ => matches!(self, Self::SortedSet(SortedSetCommand::RemoveRange)),
        }
    }

    /// Returns true if the reply can have many elements.
    #[must_use]
    pub const fn returns_elements(self, arguments: &[Blob]) -> bool {
        /// Number of fields up to which a reply counts as small.
        const FEW_FIELDS: usize = 16;
        match self {
            Self::Hash(HashCommand::GetEach) => arguments.len() > FEW_FIELDS,
            // These commands return one element, unless the arguments include a count.
            Self::List(ListCommand::PopFront | ListCommand::PopBack)
            | Self::SortedSet(SortedSetCommand::PopMin) => !arguments.is_empty(),
            Self::Set(SetCommand::Pop) => arguments.len() > 1,
            Self::Hash(HashCommand::Fields | HashCommand::Values | HashCommand::Items)
            | Self::List(ListCommand::Range)
            | Self::Set(SetCommand::Members)
            | Self::SortedSet(SortedSetCommand::Range)
            | Self::Stream(StreamCommand::Range | StreamCommand::ReverseRange | StreamCommand::ReadAfter) => {
                true
            }
            _ => false,
        }
    }

    /// Returns true if the command adds elements to a list, sorted set or stream, and so may wake clients
    /// that are blocked on the key.
    pub(super) const fn ends_waits(self) -> bool {
        match self {
            Self::List(_) | Self::SortedSet(_) | Self::Stream(_) => self.adds_data(),
            Self::Hash(_) | Self::Set(_) => false,
        }
    }
}

/// Executes a command on the value of a key, and returns the new value with the reply. An empty new value
/// means that the key does not exist.
pub(super) fn execute(
    command: CollectionCommand,
    stored: Option<&Value>,
    arguments: &[Blob],
) -> Result<(Value, OperationReply), OperationError> {
    let stored = stored.map(|value| &value.0);
    macro_rules! execute_on {
        ($kind:ident, $command:expr) => {{
            let mut collection = match stored {
                None => $kind::default(),
                // A copy takes constant time.
                Some(Content::$kind(collection)) => collection.clone(),
                Some(_) => return Err(OperationError::WrongType),
            };
            let reply = collection.execute($command, arguments)?;
            (Value(Content::$kind(collection)), reply)
        }};
    }

    Ok(match command {
        CollectionCommand::Hash(command) => execute_on!(Hash, command),
        CollectionCommand::List(command) => execute_on!(List, command),
        CollectionCommand::Set(command) => execute_on!(Set, command),
        CollectionCommand::SortedSet(command) => execute_on!(SortedSet, command),
        CollectionCommand::Stream(command) => execute_on!(Stream, command),
    })
}

pub(super) fn searched_bytes(command: CollectionCommand, arguments: &[Blob], value: &Value) -> usize {
    if command.searches(arguments) { value.len() } else { 0 }
}

/// Estimates the work of a command that has removed elements, from the number of elements in its reply. The
/// result is the number of bytes that a search covers in the same time.
pub(super) fn removal_bytes(command: CollectionCommand, reply: &OperationReply) -> usize {
    /// Searching this many bytes takes as long as removing one element.
    const BYTES_PER_REMOVAL: usize = 1024;
    let removed = match (command, reply) {
        (CollectionCommand::SortedSet(SortedSetCommand::RemoveRange), OperationReply::Integer(removed)) => {
            usize::try_from(*removed).unwrap_or(0)
        }
        (CollectionCommand::Set(_) | CollectionCommand::SortedSet(_), OperationReply::Values(removed)) => {
            removed.len()
        }
        _ => 0,
    };
    removed.saturating_mul(BYTES_PER_REMOVAL)
}

/// The fields and values of an entry that a [`StreamCommand`] returns.
pub fn parts(entry: &[u8]) -> impl Iterator<Item = &[u8]> {
    Parts(entry)
}

/// An iterator over length-prefixed parts. It ends at the first incomplete part.
struct Parts<'a>(&'a [u8]);

impl<'a> Iterator for Parts<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (length, rest) = self.0.split_first_chunk()?;
        let (part, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        self.0 = rest;
        Some(part)
    }
}

impl<'a> Parts<'a> {
    fn advance(&mut self, count: usize) {
        for _ in self.take(count) {}
    }

    fn record<const PARTS: usize>(&mut self) -> Option<Record<'a, PARTS>> {
        let mut record = [&b""[..]; PARTS];
        for part in &mut record {
            *part = self.next()?;
        }
        Some(record)
    }
}

pub(super) fn put_part(encoded: &mut Vec<u8>, part: &[u8]) {
    encoded.extend_from_slice(&(part.len() as u32).to_le_bytes());
    encoded.extend_from_slice(part);
}

fn parse_integer(text: &[u8]) -> Result<i64, OperationError> {
    parse_canonical_integer(text).ok_or(OperationError::NotAnInteger)
}

fn parse_float(text: &[u8]) -> Result<f64, OperationError> {
    let number = str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    // Accept `inf`, but not digits that overflow to infinity.
    let is_valid =
        |number: &f64| number.is_finite() || number.is_infinite() && !text.iter().any(u8::is_ascii_digit);
    number.filter(is_valid).ok_or(OperationError::NotAFloat)
}

/// The shortest text that parses back to the same number.
fn format_float(number: f64) -> Blob {
    /// Numbers of at least this magnitude are written with an exponent, as in Redis.
    const EXPONENT_FROM: f64 = 1e17;
    let text = if number.abs() < EXPONENT_FROM { format!("{number}") } else { format!("{number:e}") };
    text.into_bytes().into()
}

fn parse_count(text: &[u8]) -> Result<usize, OperationError> {
    usize::try_from(parse_integer(text)?).map_err(|_| OperationError::IndexOutOfRange)
}

fn is_keyword(text: &[u8], word: &str) -> bool {
    text.eq_ignore_ascii_case(word.as_bytes())
}

/// Converts the inclusive indices `first` and `last` to a range of positions in a collection of `len`
/// elements. A negative index counts from the end.
fn positions(first: i64, last: i64, len: usize) -> Range<usize> {
    let len = saturating_i64(len);
    let position = |index: i64| if index < 0 { index.saturating_add(len) } else { index };
    let start = position(first).clamp(0, len);
    let end = position(last).saturating_add(1).clamp(start, len);
    start as usize..end as usize
}

fn count(elements: usize) -> OperationReply {
    OperationReply::Integer(saturating_i64(elements))
}

fn value(part: Option<&[u8]>) -> OperationReply {
    OperationReply::Value(part.map(Blob::from))
}

fn values<'p>(parts: impl Iterator<Item = &'p [u8]>) -> Result<OperationReply, OperationError> {
    optional_values(parts.map(Some))
}

/// Copies the parts into a reply. Fails as soon as the reply exceeds the size limit, and not only at the end,
/// because a client can request the same large part thousands of times.
fn optional_values<'p>(
    parts: impl Iterator<Item = Option<&'p [u8]>>,
) -> Result<OperationReply, OperationError> {
    let mut remaining_bytes = REPLY_BYTES;
    let mut copies = Vec::new();
    for part in parts {
        let bytes = part.map_or(0, <[u8]>::len).max(REPLY_VALUE_BYTES);
        remaining_bytes = remaining_bytes.checked_sub(bytes).ok_or(OperationError::ReplyTooLarge)?;
        copies.push(part.map(Blob::from));
    }
    Ok(OperationReply::Values(copies))
}

/// The records at these positions, in reverse order.
fn reversed<const PARTS: usize>(
    records: &Records<PARTS>,
    range: Range<usize>,
) -> Result<impl Iterator<Item = Record<'_, PARTS>>, OperationError> {
    if range.len() > REPLY_BYTES / REPLY_VALUE_BYTES {
        return Err(OperationError::ReplyTooLarge);
    }
    Ok(records.range(range).collect::<Vec<_>>().into_iter().rev())
}
