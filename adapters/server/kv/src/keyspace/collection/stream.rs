//! Streams: entries with rising IDs. There are no consumer groups.

mod entries;

use super::{Parts, Records, count, is_keyword, parse_count, parse_integer, put_part, value};
use crate::keyspace::limits::{COLLECTION_BYTES, REPLY_BYTES, REPLY_VALUE_BYTES};
use crate::keyspace::{Blob, OperationError, OperationReply};
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Bound;
use entries::Entries;
use serde::{Deserialize, Serialize};

/// Trimming keeps at most this many bytes of the latest entries, even if the client's limit allows more.
const TRIMMED_BYTES: usize = COLLECTION_BYTES / 2;

/// A command on a stream, with its arguments in the Redis protocol.
///
/// A *limit* is `MAXLEN|MINID [=|~] threshold [LIMIT count]`. Its `count` has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamCommand {
    /// `[NOMKSTREAM] [limit] id field value [field value ...] now`: appends an entry. `now` is a time in
    /// milliseconds, for the ID `*`. Returns the ID.
    Add,
    /// Returns the number of entries.
    Length,
    /// `first last [COUNT count]`: returns entries, each as its ID and its [parts](super::parts).
    Range,
    /// `last first [COUNT count]`: returns entries, the latest first.
    ReverseRange,
    /// `id [id ...]`: deletes entries. Returns the number of deleted entries.
    Delete,
    /// `limit`: removes the oldest entries beyond the limit. Returns the number of removed entries.
    Trim,
    /// `id|$ count`: returns the entries after this ID. A count of 0 means no maximum.
    ReadAfter,
    /// Returns the ID of the last entry that was ever added.
    LastId,
    /// `count arguments...`: like `Add`, but the limit removes at most `count` entries. Needs level 1.
    CappedAdd,
    /// `count limit`: like `Trim`, but the limit removes at most `count` entries. Needs level 1.
    CappedTrim,
}

/// ID of an entry: milliseconds and a sequence number.
type EntryId = (u64, u64);

#[derive(Clone, Debug, Default)]
pub(in crate::keyspace) struct Stream {
    /// The ID of the last entry that was ever added, with a length prefix. Empty if the stream does not
    /// exist.
    head: Blob,
    entries: Entries,
}

impl Stream {
    pub(in crate::keyspace) fn decode(encoded: &[u8]) -> Option<Self> {
        let mut parts = Parts(encoded);
        let last = decode_id(parts.next()?)?;
        Some(Self { head: encode_head(last).into(), entries: Entries::decode(parts.0)? })
    }

    fn last(&self) -> Option<EntryId> {
        decode_id(Parts(&self.head).next()?)
    }

    /// The bytes that precede the entries in the encoded stream. They contain the last ID.
    pub(in crate::keyspace) fn head(&self) -> &[u8] {
        &self.head
    }

    pub(in crate::keyspace) fn parts(&self) -> Records<1> {
        self.entries.parts()
    }

    /// Returns true if the IDs are strictly ascending, and none exceeds the last ID in the head.
    pub(in crate::keyspace) fn is_ordered(&self) -> bool {
        let ids = || self.entries.range(0..usize::MAX).map(|(id, _)| id);
        ids().zip(ids().skip(1)).all(|(id, next)| id < next) && ids().last() <= self.last()
    }

    /// The head that the stream would have with its first `len` entries only.
    pub(in crate::keyspace) fn head_at(&self, len: usize) -> Vec<u8> {
        if len >= self.entries.len() {
            return self.head.to_vec();
        }
        let last = self.entries.range(len.saturating_sub(1)..len).next();
        encode_head(last.map_or_else(EntryId::default, |(id, _)| id))
    }

    pub(super) fn execute(
        &mut self,
        command: StreamCommand,
        arguments: &[Blob],
    ) -> Result<OperationReply, OperationError> {
        Ok(match (command, arguments) {
            (StreamCommand::Add, [arguments @ .., now]) => self.add(arguments, now, usize::MAX)?,
            (StreamCommand::CappedAdd, [cap, arguments @ .., now]) => {
                self.add(arguments, now, parse_limit(cap)?)?
            }
            (StreamCommand::Length, []) => count(self.entries.len()),
            (StreamCommand::Range, [first, last, options @ ..]) => {
                self.range((first, last), options, Direction::OldestFirst)?
            }
            (StreamCommand::ReverseRange, [last, first, options @ ..]) => {
                self.range((first, last), options, Direction::LatestFirst)?
            }
            (StreamCommand::Delete, ids) => {
                let ids = ids.iter().map(|id| parse_id(id, 0)).collect::<Result<BTreeSet<_>, _>>()?;
                let mut deleted = 0;
                for id in ids {
                    if self.entries.remove(id) {
                        deleted += 1;
                    }
                }
                count(deleted)
            }
            (StreamCommand::Trim, arguments) => self.execute_trim(arguments, usize::MAX)?,
            (StreamCommand::CappedTrim, [cap, arguments @ ..]) => {
                self.execute_trim(arguments, parse_limit(cap)?)?
            }
            (StreamCommand::ReadAfter, [id, limit]) => self.read_after(id, parse_limit(limit)?)?,
            (StreamCommand::LastId, []) => value(Some(&format_id(self.last().unwrap_or_default()))),
            (
                StreamCommand::Add
                | StreamCommand::Length
                | StreamCommand::Range
                | StreamCommand::ReverseRange
                | StreamCommand::ReadAfter
                | StreamCommand::LastId
                | StreamCommand::CappedAdd
                | StreamCommand::CappedTrim,
                _,
            ) => return Err(OperationError::Syntax),
        })
    }

    /// Executes `XADD`. `now` is the time in milliseconds, from which an automatic ID is generated.
    fn add(
        &mut self,
        mut arguments: &[Blob],
        now: &Blob,
        cap: usize,
    ) -> Result<OperationReply, OperationError> {
        if let [option, rest @ ..] = arguments
            && is_keyword(option, "nomkstream")
        {
            if self.last().is_none() {
                return Ok(value(None));
            }
            arguments = rest;
        }

        let (limit, arguments) = Limit::parse(arguments)?;
        let [id, fields @ ..] = arguments else { return Err(OperationError::Syntax) };
        if fields.is_empty() || !fields.len().is_multiple_of(2) {
            return Err(OperationError::Syntax);
        }
        let id = self.next_id(id, now)?;

        self.head = encode_head(id).into();
        self.entries.push(id, fields);
        if let Some(limit) = limit {
            self.trim(limit, cap);
        }
        Ok(value(Some(&format_id(id))))
    }

    /// Executes `XTRIM`.
    fn execute_trim(&mut self, arguments: &[Blob], cap: usize) -> Result<OperationReply, OperationError> {
        let (Some(limit), []) = Limit::parse(arguments)? else { return Err(OperationError::Syntax) };
        Ok(count(self.trim(limit, cap)))
    }

    /// Parses the ID of a new entry, and generates the parts that are given as `*`. Fails unless the ID is
    /// higher than the last ID of the stream.
    fn next_id(&self, text: &[u8], now: &[u8]) -> Result<EntryId, OperationError> {
        let (last_millis, last_sequence) = self.last().unwrap_or_default();
        let next_at = |millis| {
            if millis == last_millis { (millis, last_sequence.saturating_add(1)) } else { (millis, 0) }
        };
        let id = match text {
            b"*" => next_at(parse_number(now)?.max(last_millis)),
            [millis @ .., b'-', b'*'] => next_at(parse_number(millis)?),
            id => parse_id(id, 0)?,
        };
        if id > (last_millis, last_sequence) { Ok(id) } else { Err(OperationError::IdTooLow) }
    }

    /// Executes `XRANGE` or `XREVRANGE`. A bound without a sequence number includes its whole millisecond.
    fn range(
        &self,
        (first, last): (&[u8], &[u8]),
        options: &[Blob],
        direction: Direction,
    ) -> Result<OperationReply, OperationError> {
        let limit = match options {
            [] => usize::MAX,
            [option, number] if is_keyword(option, "count") => {
                usize::try_from(parse_integer(number)?).unwrap_or(0)
            }
            _ => return Err(OperationError::Syntax),
        };
        let bounds = (parse_bound(first, 0)?, parse_bound(last, u64::MAX)?);
        if limit == 0 && self.last().is_some() {
            return Ok(OperationReply::NoValues);
        }

        let matching = self.entries.find_range(bounds);
        let limit = limit.min(matching.len());
        let range = match direction {
            Direction::OldestFirst => matching.start..matching.start + limit,
            Direction::LatestFirst => matching.end - limit..matching.end,
        };

        let mut remaining_bytes = REPLY_BYTES;
        let mut parts = Vec::new();
        for (id, fields) in self.entries.range(range) {
            remaining_bytes =
                remaining_bytes.checked_sub(fields.len()).ok_or(OperationError::ReplyTooLarge)?;
            parts.push([Some(format_id(id).into()), Some(fields.into())]);
        }
        if direction == Direction::LatestFirst {
            parts.reverse();
        }
        Ok(OperationReply::Values(parts.into_iter().flatten().collect()))
    }

    /// Returns the entries after `id`: at most `limit`, and only as many as fit into a reply.
    fn read_after(&self, id: &[u8], limit: usize) -> Result<OperationReply, OperationError> {
        // `$` stands for the last ID, so the reply is empty.
        let after = if *id == *b"$" { self.last().unwrap_or_default() } else { parse_id(id, 0)? };
        let range = self.entries.find_range((Bound::Excluded(after), Bound::Unbounded));

        let mut bytes = 0;
        let mut values = Vec::new();
        for (id, fields) in self.entries.range(range).take(limit) {
            let id = Blob::from(format_id(id));
            bytes += id.len().max(REPLY_VALUE_BYTES) + fields.len();
            if bytes > REPLY_BYTES {
                break;
            }
            values.extend([Some(id), Some(fields.into())]);
        }
        Ok(OperationReply::Values(values))
    }

    /// Removes the oldest entries until the stream is within `limit`, or `cap` entries are removed. Returns
    /// the number of removed entries.
    fn trim(&mut self, limit: Limit, cap: usize) -> usize {
        let len = self.entries.len();
        let retained_len = match limit {
            Limit::Length(length) => length.min(len),
            Limit::Id(lowest) => len - self.entries.position(lowest),
        };

        self.entries.remove_first(cap.min(len - retained_len));
        // While the stream is still too large, remove the oldest eighth of its entries.
        while self.entries.bytes() > TRIMMED_BYTES {
            self.entries.remove_first(self.entries.len().div_ceil(8));
        }
        len - self.entries.len()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    OldestFirst,
    LatestFirst,
}

/// The entries that trimming keeps.
enum Limit {
    /// At most this many of the latest entries.
    Length(usize),
    /// The entries with at least this ID.
    Id(EntryId),
}

impl Limit {
    fn parse(arguments: &[Blob]) -> Result<(Option<Self>, &[Blob]), OperationError> {
        let [kind, rest @ ..] = arguments else { return Ok((None, arguments)) };
        if !is_keyword(kind, "maxlen") && !is_keyword(kind, "minid") {
            return Ok((None, arguments));
        }

        // Entries of the first release can have `~` and `LIMIT`, which had no effect.
        let rest = match rest {
            [sign, rest @ ..] if is_keyword(sign, "=") || is_keyword(sign, "~") => rest,
            rest => rest,
        };
        let [threshold, rest @ ..] = rest else { return Err(OperationError::Syntax) };
        let rest = match rest {
            [option, _, rest @ ..] if is_keyword(option, "limit") => rest,
            rest => rest,
        };

        let limit = if is_keyword(kind, "maxlen") {
            Self::Length(parse_count(threshold)?)
        } else {
            Self::Id(parse_id(threshold, 0)?)
        };
        Ok((Some(limit), rest))
    }
}

/// Parses a maximum number of entries. Zero or a negative number means no limit.
fn parse_limit(text: &[u8]) -> Result<usize, OperationError> {
    let limit = usize::try_from(parse_integer(text)?).unwrap_or(0);
    Ok(if limit == 0 { usize::MAX } else { limit })
}

fn parse_number(text: &[u8]) -> Result<u64, OperationError> {
    let number = str::from_utf8(text).ok().filter(|text| !text.starts_with('+'));
    number.and_then(|text| text.parse().ok()).ok_or(OperationError::Syntax)
}

fn parse_id(text: &[u8], default_sequence: u64) -> Result<EntryId, OperationError> {
    let mut numbers = text.splitn(2, |byte| *byte == b'-');
    let millis = parse_number(numbers.next().unwrap_or_default())?;
    Ok((millis, numbers.next().map_or(Ok(default_sequence), parse_number)?))
}

/// Parses a bound on IDs. The prefix `(` makes the bound exclusive. `-` is the lowest ID, and `+` the
/// highest.
fn parse_bound(text: &[u8], default_sequence: u64) -> Result<Bound<EntryId>, OperationError> {
    match text {
        b"-" => Ok(Bound::Included((0, 0))),
        b"+" => Ok(Bound::Included((u64::MAX, u64::MAX))),
        [b'(', id @ ..] => parse_id(id, default_sequence).map(Bound::Excluded),
        id => parse_id(id, default_sequence).map(Bound::Included),
    }
}

fn format_id((millis, sequence): EntryId) -> Vec<u8> {
    format!("{millis}-{sequence}").into()
}

const ID_BYTES: usize = 16;

fn encode_id((millis, sequence): EntryId) -> [u8; ID_BYTES] {
    (u128::from(millis) << 64 | u128::from(sequence)).to_le_bytes()
}

fn encode_head(last: EntryId) -> Vec<u8> {
    let mut head = Vec::new();
    put_part(&mut head, &encode_id(last));
    head
}

fn decode_id(bytes: &[u8]) -> Option<EntryId> {
    let id = u128::from_le_bytes(bytes.try_into().ok()?);
    Some(((id >> 64) as u64, id as u64))
}
