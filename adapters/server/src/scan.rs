//! Lists and deletes the keys of a database.

use crate::command::{error_reply, refusal_error};
use crate::database::Database;
use crate::execute::{await_decisions, commit};
use crate::resp::Value;
use crate::server::Server;
use crate::store::{Store, Unavailable};
use crate::users::Caller;
use quorate::GroupId;
use quorate_kv::keyspace::limits::REPLY_BYTES;
use quorate_kv::keyspace::{Blob, Command, OperationReply, Query, Reply, ValueKind, WriteOperation};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Number of keys that a query returns, if there are so many.
const BATCH: u32 = 1_000;
/// Maximum number of queries for one `SCAN`, which may have to pass the keys of other databases and of the cluster.
const QUERIES: usize = 16;
/// Minimum number of keys in a query for `SCAN`. Libraries take an empty first reply for an empty database.
const MIN_BATCH: u32 = 100;
/// Maximum length of a pattern, since each key may be compared with all of it for each of its bytes.
pub(crate) const MAX_PATTERN_BYTES: usize = 256;
/// A cursor is a position in the keys of a group, plus this number for each group before it.
const POSITIONS: u64 = 1 << 32;

/// A command that goes through the keys of a database.
#[derive(Clone, Debug)]
pub(crate) struct Scan {
    pub(crate) database: Database,
    pub(crate) kind: ScanKind,
}

#[derive(Clone, Debug)]
pub(crate) enum ScanKind {
    /// `SCAN`: some keys from a cursor on.
    Some { cursor: u64, count: u32, pattern: Option<Blob>, kind: Option<ValueKind> },
    /// `KEYS`.
    All { pattern: Blob },
    /// `DBSIZE`.
    Count,
    /// `FLUSHDB`, or `FLUSHALL`.
    Delete { in_all_databases: bool },
}

impl ScanKind {
    pub(crate) fn pattern_len(&self) -> usize {
        match self {
            Self::Some { pattern, .. } => pattern.as_ref().map_or(0, |pattern| pattern.len()),
            Self::All { pattern } => pattern.len(),
            Self::Count | Self::Delete { .. } => 0,
        }
    }
}

/// Executes a command that goes through the keys.
///
/// It shows only names of keys that the caller may use.
pub(crate) async fn execute<S: Store>(
    server: &Server<S>,
    Scan { database, kind }: Scan,
    caller: Option<Arc<Caller>>,
) -> Value {
    if kind.pattern_len() > MAX_PATTERN_BYTES {
        return Value::error(format!("ERR the pattern is longer than {MAX_PATTERN_BYTES} bytes"));
    }
    let is_continued = matches!(kind, ScanKind::Some { cursor: 1.., .. });
    if !is_continued && let Err(unavailable) = await_decisions(server).await {
        return error_reply(unavailable);
    }
    let sees = |name: &Blob| caller.as_ref().is_some_and(|caller| caller.sees(name));
    let result = match kind {
        ScanKind::Some { cursor, count, pattern, kind } => {
            some(server, (database, sees), cursor, count, pattern, kind).await
        }
        ScanKind::All { pattern } => all(server, (database, sees), &pattern).await,
        ScanKind::Count => count(server, database).await,
        ScanKind::Delete { in_all_databases: false } => delete(server, |key| database.contains(key)).await,
        ScanKind::Delete { in_all_databases: true } => {
            delete(server, |key| Database::find(key).is_some()).await
        }
    };
    result.unwrap_or_else(error_reply)
}

async fn some<S: Store>(
    server: &Server<S>,
    (database, sees): (Database, impl Fn(&Blob) -> bool),
    mut cursor: u64,
    count: u32,
    pattern: Option<Blob>,
    kind: Option<ValueKind>,
) -> Result<Value, Unavailable> {
    let mut names = Vec::new();
    for _ in 0..QUERIES {
        let (keys, next) = next_keys(server, cursor, count.max(MIN_BATCH), kind).await?;
        names.extend(keys.iter().filter_map(|key| database.name(key)).filter(&sees));
        cursor = next;
        if cursor == 0 || names.len() >= count as usize {
            break;
        }
    }
    names.retain(|name| pattern.as_ref().is_none_or(|pattern| is_match(pattern, name)));
    let names = names.into_iter().map(Value::Bulk).collect();
    Ok(Value::Array(vec![Value::text(&cursor.to_string()), Value::Array(names)]))
}

async fn all<S: Store>(
    server: &Server<S>,
    (database, sees): (Database, impl Fn(&Blob) -> bool),
    pattern: &Blob,
) -> Result<Value, Unavailable> {
    let (mut names, mut bytes, mut cursor) = (Vec::new(), 0, 0);
    loop {
        let (keys, next) = next_keys(server, cursor, BATCH, None).await?;
        let matching = keys
            .iter()
            .filter_map(|key| database.name(key))
            .filter(|name| is_match(pattern, name) && sees(name));
        names.extend(matching.map(Value::Bulk).inspect(|name| bytes += name.weight()));
        cursor = next;
        if bytes > REPLY_BYTES {
            return Ok(Value::error("ERR too many keys for one reply: use SCAN"));
        }
        if cursor == 0 {
            return Ok(Value::Array(names));
        }
    }
}

async fn count<S: Store>(server: &Server<S>, database: Database) -> Result<Value, Unavailable> {
    let (mut number, mut cursor) = (0, 0);
    loop {
        let (keys, next) = next_keys(server, cursor, BATCH, None).await?;
        number += keys.iter().filter(|key| database.contains(key)).count();
        cursor = next;
        if cursor == 0 {
            return Ok(Value::integer(number as u64));
        }
    }
}

/// Deletes the keys batch by batch, so others can see some of them meanwhile.
async fn delete<S: Store>(
    server: &Server<S>,
    is_selected: impl Fn(&Blob) -> bool,
) -> Result<Value, Unavailable> {
    let mut cursor = 0;
    loop {
        let (mut keys, next) = next_keys(server, cursor, BATCH, None).await?;
        keys.retain(&is_selected);
        for keys in keys.chunks(BATCH as usize) {
            let delete = Command::Write(WriteOperation::Delete { keys: keys.to_vec() });
            if let Reply::Operation(OperationReply::Error(refused)) = commit(server, delete).await? {
                return Ok(refusal_error(refused));
            }
        }
        cursor = next;
        if cursor == 0 {
            return Ok(Value::OK);
        }
    }
}

/// Returns keys from a cursor on, and the next cursor, which is 0 at the end.
async fn next_keys<S: Store>(
    server: &Server<S>,
    cursor: u64,
    count: u32,
    kind: Option<ValueKind>,
) -> Result<(Vec<Blob>, u64), Unavailable> {
    let (group, part) = (cursor / POSITIONS, (cursor % POSITIONS) as u32);
    if group >= server.store.placement().count() {
        return Ok((Vec::new(), 0));
    }
    match server.store.query(GroupId::new(group), Query::Scan { part, count, kind }).await? {
        OperationReply::Keys { keys, next: Some(part) } => Ok((keys, group * POSITIONS + u64::from(part))),
        OperationReply::Keys { keys, next: None } if group + 1 == server.store.placement().count() => {
            Ok((keys, 0))
        }
        OperationReply::Keys { keys, next: None } => Ok((keys, (group + 1) * POSITIONS)),
        // The keys of one part are too large for a reply.
        _ => Err(Unavailable::Busy),
    }
}

/// Compares a text with a pattern as Redis does: `*` stands for any bytes, `?` for one, `[a-c]` and `[^a-c]` for one of a set, and
/// `\` takes the special meaning from the next one.
pub(crate) fn is_match(mut pattern: &[u8], mut text: &[u8]) -> bool {
    if text.is_empty() {
        // Not even `**` matches it in Redis.
        return matches!(pattern, [] | [b'*']);
    }
    // Up to the first star there is one way to match, and most patterns end there.
    while let Some((element, others)) = split(pattern)
        && element != Element::Star
    {
        match text {
            [byte, rest @ ..] if element.accepts(*byte) => (pattern, text) = (others, rest),
            _ => return false,
        }
    }
    match pattern {
        [] => text.is_empty(),
        [b'*'] => true,
        _ => follow_all(pattern, text),
    }
}

/// An element of a pattern.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Element<'p> {
    Star,
    Any,
    Literal(u8),
    Set {
        /// The pattern from the first member on.
        members: &'p [u8],
        is_negated: bool,
    },
}

impl Element<'_> {
    fn accepts(self, byte: u8) -> bool {
        match self {
            Self::Star | Self::Any => true,
            Self::Literal(literal) => byte == literal,
            Self::Set { mut members, is_negated } => {
                let mut ranges = std::iter::from_fn(|| take_member(&mut members));
                ranges.any(|range| range.contains(&byte.cast_signed())) != is_negated
            }
        }
    }
}

/// Removes the next member of a set from a pattern, and returns its bytes. Returns `None` at a `]` or at the end. As in Redis,
/// a `]` can be the end of a range, the ends can come in any order, and bytes are signed.
fn take_member(pattern: &mut &[u8]) -> Option<RangeInclusive<i8>> {
    let (one, other, rest) = match *pattern {
        [] | [b']', ..] => return None,
        [b'\\', literal, rest @ ..] => (literal, literal, rest),
        [one, b'-', other, rest @ ..] => (one, other, rest),
        [literal, rest @ ..] => (literal, literal, rest),
    };
    *pattern = rest;
    let (one, other) = (one.cast_signed(), other.cast_signed());
    Some(one.min(other)..=one.max(other))
}

/// Splits a pattern after its first element.
fn split(pattern: &[u8]) -> Option<(Element<'_>, &[u8])> {
    match pattern {
        [] => None,
        [b'*', rest @ ..] => Some((Element::Star, rest)),
        [b'?', rest @ ..] => Some((Element::Any, rest)),
        [b'[', set @ ..] => {
            let members = set.strip_prefix(b"^").unwrap_or(set);
            let mut rest = members;
            while take_member(&mut rest).is_some() {}
            Some((
                Element::Set { members, is_negated: members.len() < set.len() },
                rest.get(1..).unwrap_or_default(),
            ))
        }
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => Some((Element::Literal(*literal), rest)),
    }
}

/// Compares a text with a pattern that has stars, of which each may stand for any number of bytes. Follows all ways to match
/// at once, with a bit for each number of elements that match the text so far (Baeza-Yates and Gonnet, *A new approach to
/// text searching*, 1992). So no pattern takes more than a few steps for a byte.
fn follow_all(mut pattern: &[u8], text: &[u8]) -> bool {
    let words = pattern.len() / 64 + 1;
    // The elements that accept a byte, and those before which there is a star.
    let (mut accepting, mut after_star, mut count) = (vec![[0_u64; 256]; words], vec![0_u64; words], 0);
    while let Some((element, rest)) = split(pattern) {
        let (word, bit) = (count / 64, 1 << (count % 64));
        match element {
            Element::Star => after_star[word] |= bit,
            Element::Literal(literal) => accepting[word][usize::from(literal)] |= bit,
            Element::Any | Element::Set { .. } => (0..=u8::MAX)
                .filter(|byte| element.accepts(*byte))
                .for_each(|byte| accepting[word][usize::from(byte)] |= bit),
        }
        count += usize::from(element != Element::Star);
        pattern = rest;
    }
    let mut matching = vec![0_u64; words];
    matching[0] = 1;
    for byte in text {
        let mut carry = 0;
        for word in 0..words {
            let accepted = matching[word] & accepting[word][usize::from(*byte)];
            matching[word] = matching[word] & after_star[word] | accepted << 1 | carry;
            carry = accepted >> 63;
        }
    }
    matching[count / 64] >> (count % 64) & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::is_match;
    use std::time::{Duration, Instant};

    #[test]
    fn no_pattern_takes_much_longer_than_a_short_one() {
        let text = [b'a'; 100_000];
        let time = |pattern: &str| -> Duration {
            let started = Instant::now();
            assert!(!is_match(pattern.as_bytes(), &text));
            started.elapsed()
        };
        let (short, long) = (time("*b*"), time(&format!("*{}b*", "a".repeat(250))));
        assert!(long < 50 * short, "{short:?}, {long:?}");
    }

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, matching, others) in [
            ("*", &["", "any"][..], &[][..]),
            ("h?llo", &["hello", "hallo"], &["hllo", "heello"]),
            ("h*llo", &["hllo", "heeeello", "hllollo"], &["hell", "ello"]),
            ("h[ae]llo", &["hello", "hallo"], &["hillo"]),
            ("h[^e]llo", &["hallo"], &["hello"]),
            ("h[a-c]llo", &["hallo", "hbllo"], &["hello"]),
            ("*a*b*c", &["abc", "xaxbxc", "aabbcc"], &["acb", "abcd"]),
            ("\\*", &["*"], &["x", "**"]),
            ("exact", &["exact"], &["exac", "exactly", ""]),
            ("", &[""], &["x"]),
            ("[a", &["a"], &["b"]),
            ("t[0-9]", &["t0", "t9"], &["t-"]),
            ("[9-0]", &["5"], &["-"]),
            ("[a-c-e]", &["b", "-", "e"], &["d"]),
            ("[]a]", &[], &["a", "]", "]a]"]),
            ("[^]", &["^", "]"], &[""]),
            ("[\\]a]", &["]", "a"], &["\\"]),
            ("[a-]", &["]", "^", "a"], &["-"]),
            ("**", &["a"], &[""]),
            ("*[^b-z]?\\*x*", &["ab*x", "zza-*xy", "*c*aa*x"], &["b*x", "zz*x", "ab*"]),
        ] {
            for text in matching {
                assert!(is_match(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
            for text in others {
                assert!(!is_match(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
            }
        }
    }
}
