//! Converts replies of the keyspace to replies of the Redis protocol.

use super::keys::dump_value;
use super::script::ScriptCall;
use super::{OwnFence, Scan, StreamRead, bulk};
use crate::node::Unavailable;
use crate::resp::Value;
use quorate_kv::keyspace::limits::VALUE_BYTES;
use quorate_kv::keyspace::{Blob, OperationError, OperationReply, Remaining, Reply, parts};

/// Reply format of a command in the log.
#[derive(Debug)]
pub(crate) enum ReplyFormat {
    /// Reply to a single operation.
    Single(AnswerFormat),
    /// Reply to `FENCE` with a value.
    Fence,
    /// Replies to the requests of a `MULTI` transaction.
    Transaction(Vec<QueuedReply>),
}

/// Reply to a request inside `MULTI`, sent by `EXEC`.
#[derive(Debug)]
pub(crate) enum QueuedReply {
    /// A reply that was already known when the request was queued.
    Fixed(Value),
    /// Converted from the reply to the next operation.
    Answer(AnswerFormat),
    /// Converted from the replies to both operations of an [`OwnFence`].
    Fence,
    /// The reply to `XREAD`, converted from the reply to the next operation.
    Stream(StreamRead),
    /// Result of a script, which the interpreter runs with the other requests.
    Script(ScriptCall),
    /// Names of keys, which the interpreter lists.
    Scan(Scan),
}

impl QueuedReply {
    /// Returns true for a script or a listing of keys. Such a request makes the whole transaction run in the
    /// interpreter, instead of as one command.
    pub(crate) fn needs_interpreter(&self) -> bool {
        matches!(self, Self::Script(_) | Self::Scan(_))
    }
}

impl ReplyFormat {
    pub(crate) fn value(self, reply: Result<Reply, Unavailable>) -> Value {
        match (self, reply) {
            (_, Err(unavailable)) => unavailable.into(),
            (_, Ok(Reply::Conflict)) => Value::NullArray,
            (Self::Single(format), Ok(Reply::Operation(answer))) => format.value(answer),
            (Self::Fence | Self::Transaction(_), Ok(Reply::Operation(answer))) => {
                AnswerFormat::Plain.value(answer)
            }
            (Self::Transaction(queue), Ok(Reply::Transaction(answers))) => exec_value(queue, answers),
            (Self::Fence, Ok(Reply::Transaction(answers))) => {
                match <[OperationReply; 2]>::try_from(answers) {
                    Ok([comparison, token]) => OwnFence::value(comparison, token),
                    Err(answers) => unreachable!("two operations have two replies: {answers:?}"),
                }
            }
            (Self::Single(_), Ok(Reply::Transaction(_))) => unreachable!("one operation has one reply"),
        }
    }
}

/// The reply to `EXEC`. Each queued request consumes the replies to its operations.
fn exec_value(queue: Vec<QueuedReply>, answers: Vec<OperationReply>) -> Value {
    let mut answers = answers.into_iter();
    let mut next_answer = || answers.next().unwrap_or(OperationReply::ConditionFailed);
    let format_reply = |queued| match queued {
        QueuedReply::Fixed(value) => value,
        QueuedReply::Answer(format) => format.value(next_answer()),
        QueuedReply::Fence => {
            let comparison = next_answer();
            let token = next_answer();
            OwnFence::value(comparison, token)
        }
        QueuedReply::Stream(read) => read.value(next_answer()),
        QueuedReply::Script(_) | QueuedReply::Scan(_) => {
            unreachable!("the interpreter runs these transactions")
        }
    };
    Value::Array(queue.into_iter().map(format_reply).collect())
}

/// Reply format of an operation. Replies that a format does not convert use [`default_value`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnswerFormat {
    /// The default for each kind of reply.
    Plain,
    /// `SETNX`: 1 if the key was set, 0 otherwise.
    WasSet,
    /// `TTL` and `PTTL`: the time to live, rounded to a unit, at this Unix time.
    TimeToLive { unit_millis: u64, unix_millis: u64 },
    /// `EXPIRETIME` and `PEXPIRETIME`: the deadline as a Unix time, rounded to a unit.
    Deadline { unit_millis: u64, unix_millis: u64 },
    /// `STRLEN`: length of the value.
    Length,
    /// `TYPE`: name of the type.
    TypeName,
    /// `HMSET`: `OK` instead of the number of fields.
    Done,
    /// Alternating fields and values.
    Map,
    /// Members without an order.
    Members,
    /// A score.
    Double,
    /// Alternating members and scores.
    Scores,
    /// A member and its score.
    SingleScore,
    /// Entries of a stream.
    Entries,
    /// `DUMP`: the kind and the value.
    Dump,
    /// The next position, the revision of the key, and elements from this position on.
    DumpFrom(usize),
    /// `PUBLISH`: number of clients of this node that get the message.
    Receivers(usize),
    /// For a lock script that deletes one key: the number of deleted keys, or -1 if the key was absent.
    EqualOrAbsent,
    /// For a lock script on one key: 1 if the operation counted any key, 0 otherwise.
    AnyCount,
    /// Script that returns the remaining milliseconds of a lock: 0 if it is free or never expires.
    HeldMillis,
}

impl AnswerFormat {
    pub(crate) fn value(self, answer: OperationReply) -> Value {
        match (self, answer) {
            (Self::WasSet, OperationReply::Done) => Value::Integer(1),
            (Self::WasSet, OperationReply::ConditionFailed) => Value::Integer(0),
            (Self::TimeToLive { unit_millis, unix_millis }, OperationReply::Remaining(remaining)) => {
                in_unit(remaining, unit_millis, |millis, deadline| {
                    deadline.map_or(millis, |deadline| millis.min(deadline.saturating_sub(unix_millis)))
                })
            }
            (Self::Deadline { unit_millis, unix_millis }, OperationReply::Remaining(remaining)) => {
                in_unit(remaining, unit_millis, |millis, deadline| {
                    deadline.unwrap_or(unix_millis.saturating_add(millis))
                })
            }
            (Self::Length, OperationReply::Value(value)) => {
                Value::integer(value.map_or(0, |value| value.len() as u64))
            }
            (Self::TypeName, OperationReply::Value(name)) => Value::Simple(
                name.map_or("none".into(), |name| String::from_utf8_lossy(&name).into_owned().into()),
            ),
            (Self::Done, OperationReply::Integer(_)) => Value::OK,
            (Self::Map, OperationReply::Values(values)) => Value::Map(pairs(values, bulk)),
            (Self::Members, OperationReply::Values(values)) => {
                Value::Set(values.into_iter().map(bulk).collect())
            }
            (Self::Double, OperationReply::Value(score)) => double(score),
            (Self::Scores, OperationReply::Values(values)) => Value::Pairs(pairs(values, double)),
            (Self::SingleScore, OperationReply::Values(values)) => {
                let pairs = pairs(values, double).into_iter();
                Value::Array(pairs.flat_map(|(member, score)| [member, score]).collect())
            }
            (Self::Entries, OperationReply::Values(values)) => entries_value(values),
            // The value is not dumped, because `RESTORE` would reject a value of this size.
            (Self::Dump, OperationReply::Item(Some(item))) if item.value.len() > VALUE_BYTES => {
                refusal_error(OperationError::ValueTooLong)
            }
            (Self::Dump, OperationReply::Item(Some(item))) => {
                dump_value(item.value.kind(), &item.value.encode())
            }
            (Self::DumpFrom(position), OperationReply::Item(Some(item))) => {
                let (part, next) = item.value.encode_from(position);
                let revision = Value::integer(item.modified.get());
                Value::Array(vec![
                    Value::integer(next as u64),
                    revision,
                    dump_value(item.value.kind(), &part),
                ])
            }
            (Self::Receivers(count), OperationReply::Done) => Value::integer(count as u64),
            (Self::EqualOrAbsent, OperationReply::Compared { equal: 0, absent }) if absent > 0 => {
                Value::Integer(-1)
            }
            (Self::AnyCount, OperationReply::Integer(count)) => Value::Integer(count.min(1)),
            (Self::HeldMillis, OperationReply::Remaining(Remaining::Absent | Remaining::Unlimited)) => {
                Value::Integer(0)
            }
            (_, answer) => default_value(answer),
        }
    }
}

/// Converts alternating IDs and encoded fields to the entries of a stream.
fn entries_value(values: Vec<Option<Blob>>) -> Value {
    let entry = |[id, fields]: [Option<Blob>; 2]| {
        let fields = fields.iter().flat_map(|fields| parts(fields));
        Value::Array(vec![bulk(id), Value::Array(fields.map(|part| Value::Bulk(part.into())).collect())])
    };

    let mut values = values.into_iter();
    let entries = std::iter::from_fn(|| Some([values.next()?, values.next()?]));
    Value::Array(entries.map(entry).collect())
}

/// Formats a key's TTL or deadline, rounded to the nearest multiple of `unit_millis`. As in Redis, the result
/// is -2 for an absent key, and -1 for a key without expiry. `to_millis` computes the time to report from the
/// key's remaining milliseconds, and from its Unix deadline if it has one.
fn in_unit(remaining: Remaining, unit_millis: u64, to_millis: impl Fn(u64, Option<u64>) -> u64) -> Value {
    let millis = match remaining {
        Remaining::Absent => return Value::Integer(-2),
        Remaining::Unlimited => return Value::Integer(-1),
        Remaining::Millis(ttl_millis) => to_millis(ttl_millis, None),
        Remaining::Until(time) => to_millis(time.millis, Some(time.unix_millis)),
    };
    Value::integer(millis.saturating_add(unit_millis / 2) / unit_millis)
}

fn double(score: Option<Blob>) -> Value {
    score.map_or(Value::Null, Value::Double)
}

/// Groups alternating names and values into pairs. `convert_value` converts the second item of each pair.
fn pairs(values: Vec<Option<Blob>>, convert_value: fn(Option<Blob>) -> Value) -> Vec<(Value, Value)> {
    let mut values = values.into_iter();
    std::iter::from_fn(|| Some((bulk(values.next()?), convert_value(values.next()?)))).collect()
}

/// Converts a reply of the keyspace for which the command has no special format.
fn default_value(answer: OperationReply) -> Value {
    match answer {
        OperationReply::Done => Value::OK,
        OperationReply::ConditionFailed => Value::Null,
        OperationReply::Integer(number) => Value::Integer(number),
        OperationReply::Value(bytes) => bulk(bytes),
        OperationReply::Values(values) => Value::Array(values.into_iter().map(bulk).collect()),
        OperationReply::Compared { equal, .. } => Value::Integer(equal.into()),
        OperationReply::Remaining(remaining) => in_unit(remaining, 1, |millis, _| millis),
        OperationReply::Revision(revision) => {
            revision.map_or(Value::Null, |revision| Value::integer(revision.modified.get()))
        }
        OperationReply::FencingToken(token) => token.map_or(Value::Null, |token| Value::integer(token.get())),
        OperationReply::Stats(stats) => Value::integer(stats.keys),
        OperationReply::Keys { keys, .. } => Value::Array(keys.into_iter().map(Value::Bulk).collect()),
        OperationReply::Item(item) => bulk(item.and_then(|item| item.value.string().cloned())),
        OperationReply::NoValues => Value::NullArray,
        OperationReply::Error(refused) => refusal_error(refused),
    }
}

pub(crate) fn refusal_error(refused: OperationError) -> Value {
    let kind = match refused {
        OperationError::Full | OperationError::ShareFull | OperationError::TenantCollectionTooLarge => "OOM",
        OperationError::HeldBySession => "LOCKED",
        OperationError::WrongType => "WRONGTYPE",
        OperationError::KeyTooLong
        | OperationError::ValueTooLong
        | OperationError::TooManyKeys
        | OperationError::TooManyOperations
        | OperationError::CommandTooLarge
        | OperationError::ReplyTooLarge
        | OperationError::NotAnInteger
        | OperationError::Overflow
        | OperationError::Syntax
        | OperationError::NotAFloat
        | OperationError::NoSuchKey
        | OperationError::IndexOutOfRange
        | OperationError::Malformed
        | OperationError::IdTooLow
        | OperationError::TooMuchWork
        | OperationError::CollectionTooLarge => "ERR",
    };
    Value::error(format!("{kind} {refused}"))
}
