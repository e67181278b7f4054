//! Commands on keys.

use super::procedure::{key, run, string};
use super::{
    AnswerFormat, Context, OwnFence, ParseResult, ParsedCommand, Scan, ScanKind, not_an_integer,
    refusal_error, syntax_error, wrong_arity,
};
use crate::resp::{Request, Value};
use quorate::cluster::Level;
use quorate_kv::keyspace::{
    self, Blob, Condition, Database, DeadlineCondition, Expiry, OperationError, Query, TimeOfDay, ValueKind,
    WriteOperation,
};

/// Maximum of the `COUNT` of a `SCAN`.
const MAX_COUNT: u32 = 1_000;

/// Parses `SET`. With `IFEQ` or `IFNE`, it must read the key first, and so runs as a procedure.
pub(super) fn set(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    match parse_set(request, context.unix_millis())? {
        (write, None) => Ok(ParsedCommand::Write(write, AnswerFormat::Plain)),
        (_, Some(_)) => run(request, string::set_if),
    }
}

/// Parses `SET`. Returns the write, and the position of the option `IFEQ` or `IFNE` if the request has one.
pub(super) fn parse_set(
    request: &Request<'_>,
    unix_millis: u64,
) -> Result<(WriteOperation, Option<usize>), Value> {
    let mut condition_at = None;
    let mut expiry_at = None;
    let mut return_previous = false;

    let mut at = 3;
    while at < request.len() {
        let is_option = |word| request.is(at, word);
        let has_argument = at + 1 < request.len();
        if is_option("nx") || is_option("xx") {
            choose_option(request, &mut condition_at, at)?;
        } else if is_option("get") {
            return_previous = true;
        } else if (is_option("ifeq") || is_option("ifne")) && has_argument {
            choose_option(request, &mut condition_at, at)?;
            at += 1;
        } else if is_option("keepttl") {
            choose_option(request, &mut expiry_at, at)?;
        } else if Unit::parse_option(request.part(at)).is_some() && has_argument {
            choose_option(request, &mut expiry_at, at)?;
            at += 1;
        } else {
            return Err(syntax_error());
        }
        at += 1;
    }

    let (condition, comparison_position) = match condition_at {
        Some(at) if request.is(at, "nx") => (Condition::IfAbsent, None),
        Some(at) if request.is(at, "xx") => (Condition::IfPresent, None),
        // The caller evaluates a comparison.
        comparison_position => (Condition::Always, comparison_position),
    };
    let expiry = match expiry_at.map(|at| (at, Unit::parse_option(request.part(at)))) {
        Some((at, Some(unit))) => unit.positive("set", request.integer(at + 1), unix_millis)?,
        Some((_, None)) => Expiry::Keep,
        None => Expiry::Never,
    };
    Ok((set_operation(request, 2, condition, expiry, return_previous), comparison_position))
}

/// Stores the position of one of several options that exclude each other. As in Redis, the last one counts if
/// the same option is repeated.
fn choose_option(request: &Request<'_>, chosen: &mut Option<usize>, at: usize) -> Result<(), Value> {
    match chosen.replace(at) {
        Some(earlier) if !request.part(earlier).eq_ignore_ascii_case(request.part(at)) => Err(syntax_error()),
        Some(_) | None => Ok(()),
    }
}

/// Builds a `Set` of the request's first key. The new value is the part at `value_position`.
fn set_operation(
    request: &Request<'_>,
    value_position: usize,
    condition: Condition,
    expiry: Expiry,
    return_previous: bool,
) -> WriteOperation {
    WriteOperation::Set {
        key: request.blob(1),
        value: request.blob(value_position),
        condition,
        expiry,
        return_previous,
    }
}

/// Sets all keys or, if the keyspace is full, none.
pub(super) fn mset(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    if request.len().is_multiple_of(2) {
        return Err(wrong_arity("mset"));
    }
    let items = (1..request.len()).step_by(2).map(|at| (request.blob(at), request.blob(at + 1)));
    Ok(ParsedCommand::Write(WriteOperation::SetAll { items: items.collect() }, AnswerFormat::Plain))
}

pub(super) fn setnx(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let return_previous = false;
    let set = set_operation(request, 2, Condition::IfAbsent, Expiry::Never, return_previous);
    Ok(ParsedCommand::Write(set, AnswerFormat::WasSet))
}

/// `SETEX` and `PSETEX`.
pub(super) fn setex(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let (name, unit) =
        if request.is(0, "setex") { ("setex", Unit::Seconds) } else { ("psetex", Unit::Millis) };
    let expiry = unit.positive(name, request.integer(2), context.unix_millis())?;
    let return_previous = false;
    let set = set_operation(request, 3, Condition::Always, expiry, return_previous);
    Ok(ParsedCommand::Write(set, AnswerFormat::Plain))
}

pub(super) fn delifeq(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let delete = WriteOperation::CompareDelete { keys: vec![request.blob(1)], value: request.blob(2) };
    Ok(ParsedCommand::Write(delete, AnswerFormat::Plain))
}

pub(super) fn getset(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let return_previous = true;
    let set = set_operation(request, 2, Condition::Always, Expiry::Never, return_previous);
    Ok(ParsedCommand::Write(set, AnswerFormat::Plain))
}

/// Parses `GETDEL` as a `Set` that returns the previous value, and whose new value expires immediately.
pub(super) fn getdel(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let return_previous = true;
    let change = set_operation(request, 2, Condition::IfPresent, Expiry::In { millis: 0 }, return_previous);
    Ok(ParsedCommand::Write(change, AnswerFormat::Plain))
}

pub(super) fn get(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Query(Query::Get { key: request.blob(1) }, AnswerFormat::Plain))
}

pub(super) fn strlen(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Query(Query::Get { key: request.blob(1) }, AnswerFormat::Length))
}

pub(super) fn append(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    run(request, if context.level == Level::FIRST { string::append_by_set } else { string::append })
}

pub(super) fn mget(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Query(Query::GetAll { keys: request.blobs(1) }, AnswerFormat::Plain))
}

pub(super) fn exists(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Query(Query::Exists { keys: request.blobs(1) }, AnswerFormat::Plain))
}

pub(super) fn type_of(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Query(Query::Kind { key: request.blob(1) }, AnswerFormat::TypeName))
}

/// The kinds of values. The first byte of a `DUMP` payload is an index into this array.
const KINDS: [ValueKind; 6] = [
    ValueKind::String,
    ValueKind::Hash,
    ValueKind::List,
    ValueKind::Set,
    ValueKind::SortedSet,
    ValueKind::Stream,
];

pub(super) fn dump_value(kind: ValueKind, value: &[u8]) -> Value {
    let kind_number = KINDS.iter().position(|candidate| candidate.name() == kind.name()).unwrap_or_default();
    Value::Bulk([&[kind_number as u8], value].concat().into())
}

fn split_dump(payload: &[u8]) -> Option<(ValueKind, Blob)> {
    let (kind_number, value) = payload.split_first()?;
    Some((*KINDS.get(usize::from(*kind_number))?, value.into()))
}

/// Returns true if `RESTORE` can decode this payload.
#[must_use]
pub fn is_valid_dump(payload: &[u8]) -> bool {
    split_dump(payload).and_then(|(kind, value)| keyspace::Value::from_dump(kind, &value)).is_some()
}

/// `DUMP key [FROM position]`. With a position, the reply has the next position, the revision of the key, and
/// a part of the value.
pub(super) fn dump(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let format = match request.len() {
        2 => AnswerFormat::Dump,
        4 if request.is(2, "from") => {
            let position = request.integer(3).and_then(|position| usize::try_from(position).ok());
            AnswerFormat::DumpFrom(position.ok_or_else(not_an_integer)?)
        }
        _ => return Err(syntax_error()),
    };
    Ok(ParsedCommand::Query(Query::Item { key: request.blob(1) }, format))
}

/// `RESTORE key milliseconds value [REPLACE] [ABSTTL]`, where 0 milliseconds stand for no expiry.
pub(super) fn restore(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    if (4..request.len()).any(|at| request.is(at, "replace")) {
        Ok(ParsedCommand::Write(parse_restore(request, context.unix_millis())?, AnswerFormat::Plain))
    } else {
        run(request, key::restore)
    }
}

/// Parses `RESTORE` into a write that overwrites the key. The caller handles the absence of `REPLACE`.
pub(super) fn parse_restore(request: &Request<'_>, unix_millis: u64) -> Result<WriteOperation, Value> {
    let has_option = |option| (4..request.len()).any(|at| request.is(at, option));
    if (4..request.len()).any(|at| !request.is(at, "replace") && !request.is(at, "absttl")) {
        return Err(syntax_error());
    }

    let invalid_ttl = || Value::error("ERR Invalid TTL value, must be >= 0");
    let unit = if has_option("absttl") { Unit::UnixMillis } else { Unit::Millis };
    let expiry = match request.integer(2).filter(|number| *number >= 0).ok_or_else(invalid_ttl)? {
        0 => Expiry::Never,
        number => unit.expiry(number, unix_millis).ok_or_else(invalid_ttl)?,
    };

    let (kind, value) =
        split_dump(request.part(3)).ok_or_else(|| refusal_error(OperationError::Malformed))?;
    Ok(WriteOperation::Restore { key: request.blob(1), kind, value, expiry })
}

pub(super) fn dbsize(_: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(scan_command(ScanKind::Count))
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub(super) fn scan(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let cursor = request.integer(1).and_then(|cursor| u64::try_from(cursor).ok());
    let cursor = cursor.ok_or_else(|| Value::error("ERR invalid cursor"))?;

    let mut count = 10;
    let mut pattern = None;
    let mut kind = None;
    let mut is_type_unknown = false;
    for at in (2..request.len()).step_by(2) {
        if at + 1 == request.len() {
            return Err(syntax_error());
        } else if request.is(at, "match") {
            pattern = Some(request.blob(at + 1));
        } else if request.is(at, "count") {
            let number = request.integer(at + 1).ok_or_else(not_an_integer)?;
            count = u32::try_from(number).ok().filter(|count| *count > 0).ok_or_else(syntax_error)?;
        } else if request.is(at, "type") {
            kind = KINDS.into_iter().find(|kind| request.is(at + 1, kind.name()));
            is_type_unknown = kind.is_none();
        } else {
            return Err(syntax_error());
        }
    }

    if is_type_unknown {
        // No key has an unknown type, and this pattern matches nothing.
        pattern = Some("[]".into());
    }

    Ok(scan_command(ScanKind::Some { cursor, count: count.min(MAX_COUNT), pattern, kind }))
}

pub(super) fn keys(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(scan_command(ScanKind::All { pattern: request.blob(1) }))
}

/// `FLUSHDB [ASYNC|SYNC]`, and `FLUSHALL`.
pub(super) fn flush(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    if request.len() == 2 && !request.is(1, "async") && !request.is(1, "sync") {
        return Err(syntax_error());
    }
    Ok(scan_command(ScanKind::Delete { in_all_databases: request.is(0, "flushall") }))
}

fn scan_command(kind: ScanKind) -> ParsedCommand {
    ParsedCommand::Scan(Scan { database: Database::default(), kind })
}

/// `FENCE key [value]` returns the fencing token of a key. If the request has a value, the token is returned
/// only if the key holds that value.
pub(super) fn fence(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let key = request.blob(1);
    if request.len() == 3 {
        return Ok(ParsedCommand::Fence(OwnFence { key, value: request.blob(2) }));
    }
    Ok(ParsedCommand::Query(Query::FencingToken { key }, AnswerFormat::Plain))
}

/// `TTL` and `PTTL`.
pub(super) fn ttl(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let format = AnswerFormat::TimeToLive {
        unit_millis: if request.is(0, "ttl") { 1_000 } else { 1 },
        unix_millis: context.unix_millis(),
    };
    Ok(ParsedCommand::Query(Query::Remaining { key: request.blob(1) }, format))
}

/// `EXPIRETIME` and `PEXPIRETIME`.
pub(super) fn expiretime(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let format = AnswerFormat::Deadline {
        unit_millis: if request.is(0, "expiretime") { 1_000 } else { 1 },
        unix_millis: context.unix_millis(),
    };
    Ok(ParsedCommand::Query(Query::Remaining { key: request.blob(1) }, format))
}

pub(super) fn del(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Write(WriteOperation::Delete { keys: request.blobs(1) }, AnswerFormat::Plain))
}

pub(super) fn persist(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Write(WriteOperation::Persist { key: request.blob(1) }, AnswerFormat::Plain))
}

/// `EXPIRE key time [NX | XX] [GT | LT]`, and the same for the other units.
pub(super) fn expire(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let units = [("pexpire", Unit::Millis), ("expireat", Unit::UnixSeconds), ("pexpireat", Unit::UnixMillis)];
    let (name, unit) =
        units.into_iter().find(|(name, _)| request.is(0, name)).unwrap_or(("expire", Unit::Seconds));

    let options = ["nx", "xx", "gt", "lt"];
    if let Some(at) = (3..request.len()).find(|at| !options.iter().any(|option| request.is(*at, option))) {
        return Err(Value::error(format!(
            "ERR Unsupported option {}",
            super::escaped_excerpt(request.part(at))
        )));
    }
    // The flags below are, in order: NX, XX, GT, LT.
    let condition = match options.map(|option| (3..request.len()).any(|at| request.is(at, option))) {
        [false, false, false, false] => None,
        [true, false, false, false] => Some(DeadlineCondition::IfNone),
        [false, true, false, false] => Some(DeadlineCondition::IfAny),
        // A key without a deadline counts as expiring last. `GT` never applies to such a key, so `XX` makes
        // no difference.
        [false, _, true, false] => Some(DeadlineCondition::IfLater),
        [false, false, false, true] => Some(DeadlineCondition::IfEarlier),
        [false, true, false, true] => Some(DeadlineCondition::IfAnyAndEarlier),
        [true, ..] => {
            return Err(Value::error("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        [_, _, true, true] => {
            return Err(Value::error("ERR GT and LT options at the same time are not compatible"));
        }
    };

    let number = request.integer(2).ok_or_else(not_an_integer)?;
    let expiry = unit.expiry(number, context.unix_millis()).ok_or_else(|| invalid_expire(name))?;
    Ok(ParsedCommand::Write(set_expiry(request.blob(1), expiry, condition), AnswerFormat::Plain))
}

pub(super) fn set_expiry(key: Blob, expiry: Expiry, condition: Option<DeadlineCondition>) -> WriteOperation {
    match (expiry, condition) {
        (Expiry::At(time), condition) => WriteOperation::ExpireAt { key, time, condition },
        (Expiry::In { millis }, Some(condition)) => WriteOperation::ExpireIf { key, millis, condition },
        (Expiry::In { millis }, None) => WriteOperation::Expire { key, millis },
        (Expiry::Never | Expiry::Keep, _) => WriteOperation::Persist { key },
    }
}

pub(super) fn decrby(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    add(request, request.integer(2).and_then(i64::checked_neg))
}

pub(super) fn add(request: &Request<'_>, by: Option<i64>) -> ParseResult {
    let delta = by.ok_or_else(not_an_integer)?;
    Ok(ParsedCommand::Write(WriteOperation::Add { key: request.blob(1), delta }, AnswerFormat::Plain))
}

/// Unit of an expiry argument.
#[derive(Clone, Copy)]
pub(super) enum Unit {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

impl Unit {
    /// The unit for an option of `SET`.
    pub(super) fn parse_option(word: &[u8]) -> Option<Self> {
        let units = [
            ("px", Self::Millis),
            ("ex", Self::Seconds),
            ("pxat", Self::UnixMillis),
            ("exat", Self::UnixSeconds),
        ];
        let unit = units.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes()));
        unit.map(|(_, unit)| unit)
    }

    /// Converts a number in this unit to an expiry. `now_millis` is the current Unix time. A negative number
    /// counts as 0. Returns `None` on overflow.
    fn expiry(self, number: i64, now_millis: u64) -> Option<Expiry> {
        let millis = match self {
            Self::Millis | Self::UnixMillis => number,
            Self::Seconds | Self::UnixSeconds => number.checked_mul(1_000)?,
        };
        let clamped_millis = u64::try_from(millis).unwrap_or(0);

        Some(match self {
            Self::Seconds | Self::Millis => {
                // As in Redis, the absolute time of expiry must not overflow either.
                millis.checked_add_unsigned(now_millis)?;
                Expiry::In { millis: clamped_millis }
            }
            Self::UnixSeconds | Self::UnixMillis => Expiry::At(TimeOfDay {
                unix_millis: clamped_millis,
                millis: clamped_millis.saturating_sub(now_millis),
            }),
        })
    }

    /// Like [`expiry`](Self::expiry), for a command that requires a positive number.
    pub(super) fn positive(
        self,
        command: &str,
        number: Option<i64>,
        now_millis: u64,
    ) -> Result<Expiry, Value> {
        let number = number.ok_or_else(not_an_integer)?;
        if number <= 0 {
            return Err(invalid_expire(command));
        }
        self.expiry(number, now_millis).ok_or_else(|| invalid_expire(command))
    }
}

fn invalid_expire(name: &str) -> Value {
    Value::error(format!("ERR invalid expire time in '{name}' command"))
}
