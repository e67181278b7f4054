//! Reference model of the keyspace for tests: a list with linear search, and each operation written out by
//! itself. Commands on collections are compared with Redis instead, by the end-to-end tests.

use crate::keyspace::value::Content;
use crate::keyspace::*;
use quickcheck::{Arbitrary, Gen};
use quorate::CommandIndex;
use std::string::{String, ToString};
use std::vec;
use std::vec::Vec;

const WRONG_TYPE: OperationReply = OperationReply::Error(OperationError::WrongType);

#[derive(Clone, Debug)]
struct ModelEntry {
    key: Blob,
    value: Value,
    created: CommandIndex,
    modified: CommandIndex,
    /// In microseconds.
    deadline: Option<u64>,
    fencing_token: Option<CommandIndex>,
}

impl ModelEntry {
    fn is_equal(&self, value: &Blob) -> bool {
        self.value.string() == Some(value)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    entries: Vec<ModelEntry>,
}

impl Model {
    pub(super) fn tick(&mut self, now: EntryMeta) {
        self.entries.retain(|row| row.deadline.is_none_or(|deadline| deadline > now.time.as_micros()));
    }

    pub(super) fn apply(&mut self, now: EntryMeta, command: &Command) -> Reply {
        match command {
            Command::Write(write) => Reply::Operation(self.write(now, write)),
            Command::Transaction(Transaction { watched, operations }) => {
                if watched.iter().any(|(key, was)| self.entry(key).map(|row| row.modified) != *was) {
                    return Reply::Conflict;
                }
                let take = |operation: &Operation| match operation {
                    Operation::Write(change) => self.write(now, change),
                    Operation::Query(query) => self.query(now.time, query),
                };
                Reply::Transaction(operations.iter().map(take).collect())
            }
            Command::Optimistic(transaction) => self.apply_all_or_nothing(now, transaction),
        }
    }

    fn apply_all_or_nothing(&mut self, now: EntryMeta, transaction: &Transaction) -> Reply {
        let mut changed = self.clone();
        let Reply::Transaction(replies) = changed.apply(now, &Command::Transaction(transaction.clone()))
        else {
            return Reply::Conflict;
        };

        for (operation, reply) in transaction.operations.iter().zip(&replies) {
            if let OperationReply::Error(_) = reply {
                return Reply::Operation(reply.clone());
            }
            if matches!(operation, Operation::Write(write) if !super::is_condition_met(write, reply)) {
                return Reply::Conflict;
            }
        }

        *self = changed;
        Reply::Transaction(replies)
    }

    fn is_collection(&self, key: &Blob) -> bool {
        self.entry(key).is_some_and(|row| row.value.string().is_none())
    }

    pub(super) fn query(&self, now: Timestamp, query: &Query) -> OperationReply {
        let remaining = |row: Option<&ModelEntry>| {
            OperationReply::Remaining(match row.map(|row| row.deadline) {
                None => Remaining::Absent,
                Some(None) => Remaining::Unlimited,
                Some(Some(deadline)) => Remaining::Millis(deadline.saturating_sub(now.as_micros()) / 1_000),
            })
        };
        let string = |key: &Blob| self.entry(key).and_then(|row| row.value.string().cloned());
        match query {
            Query::Get { key } => match (self.entry(key), string(key)) {
                (Some(_), None) => OperationReply::Error(OperationError::WrongType),
                (_, value) => OperationReply::Value(value),
            },
            Query::GetAll { keys } => OperationReply::Values(keys.iter().map(string).collect()),
            Query::Exists { keys } => {
                OperationReply::Integer(keys.iter().flat_map(|key| self.entry(key)).count() as i64)
            }
            Query::Remaining { key } => remaining(self.entry(key)),
            Query::RemainingIfEqual { key, .. } if self.is_collection(key) => WRONG_TYPE,
            Query::RemainingIfEqual { key, value } => {
                remaining(self.entry(key).filter(|row| row.is_equal(value)))
            }
            Query::Revision { key } => OperationReply::Revision(
                self.entry(key).map(|row| Revision { created: row.created, modified: row.modified }),
            ),
            Query::FencingToken { key } => {
                OperationReply::FencingToken(self.entry(key).and_then(|row| row.fencing_token))
            }
            Query::Scan(_) => unreachable!("the order of the keys is not specified"),
            Query::Item { key } => OperationReply::Item(self.entry(key).map(|row| {
                let OperationReply::Remaining(remaining) = remaining(Some(row)) else { unreachable!() };
                let value = match (row.value.string(), row.fencing_token) {
                    (Some(bytes), Some(_)) => Value(Content::FencedString(bytes.clone())),
                    _ => row.value.clone(),
                };
                Item { value, modified: row.modified, remaining }
            })),
            Query::Kind { key } => {
                OperationReply::Value(self.entry(key).map(|row| row.value.kind().name().into()))
            }
            Query::Collection { key, command, arguments } => {
                let stored = self.entry(key).map(|row| &row.value);
                let executed = collection::execute(*command, stored, arguments);
                executed.map_or_else(OperationReply::Error, |(_, reply)| reply)
            }
            Query::Stats => {
                let bytes =
                    self.entries.iter().map(|row| row.key.len() + row.value.len() + limits::ITEM_BYTES);
                OperationReply::Stats(Stats {
                    keys: self.entries.len() as u64,
                    bytes: bytes.sum::<usize>() as u64,
                })
            }
        }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.entries.iter().filter_map(|row| row.deadline).min()
    }

    fn entry(&self, key: &Blob) -> Option<&ModelEntry> {
        self.entries.iter().find(|row| row.key == *key)
    }

    fn remove(&mut self, key: &Blob) -> i64 {
        let before = self.entries.len();
        self.entries.retain(|row| row.key != *key);
        (before - self.entries.len()) as i64
    }

    /// Sets a value, and removes it if its deadline has passed already.
    fn put(&mut self, now: EntryMeta, key: &Blob, value: &Value, deadline: Option<u64>, is_if_absent: bool) {
        let old = self.entry(key).cloned();
        let created = old.as_ref().map_or(now.index, |row| row.created);
        let kept = old.filter(|row| row.value == *value).and_then(|row| row.fencing_token);
        self.remove(key);
        self.entries.push(ModelEntry {
            key: key.clone(),
            value: value.clone(),
            created,
            modified: now.index,
            deadline,
            fencing_token: if is_if_absent { Some(now.index) } else { kept },
        });
        self.tick(now);
    }

    fn set_deadline(&mut self, now: EntryMeta, key: &Blob, deadline: Option<u64>) {
        for row in self.entries.iter_mut().filter(|row| row.key == *key) {
            row.modified = now.index;
            row.deadline = deadline;
        }
        self.tick(now);
    }

    fn clear_fencing_token(&mut self, key: &Blob) {
        for row in self.entries.iter_mut().filter(|row| row.key == *key) {
            row.fencing_token = None;
        }
    }

    fn write(&mut self, now: EntryMeta, write: &WriteOperation) -> OperationReply {
        let after = |millis: u64| now.time.as_micros() + millis * 1_000;
        match write {
            WriteOperation::Set { key, value, condition, expiry, return_previous } => {
                let old = self.entry(key).cloned();
                if *return_previous && old.as_ref().is_some_and(|row| row.value.string().is_none()) {
                    return OperationReply::Error(OperationError::WrongType);
                }
                let is_met = match condition {
                    Condition::Always => true,
                    Condition::IfAbsent => old.is_none(),
                    Condition::IfPresent => old.is_some(),
                };
                let deadline = match expiry {
                    Expiry::Never => None,
                    Expiry::Keep => old.as_ref().and_then(|row| row.deadline),
                    Expiry::In { millis } | Expiry::At(TimeOfDay { millis, .. }) => Some(after(*millis)),
                };
                if is_met {
                    self.put(now, key, &value.clone().into(), deadline, *condition == Condition::IfAbsent);
                }
                match (return_previous, is_met) {
                    (true, _) => OperationReply::Value(old.and_then(|row| row.value.string().cloned())),
                    (false, true) => OperationReply::Done,
                    (false, false) => OperationReply::ConditionFailed,
                }
            }
            WriteOperation::Delete { keys } => {
                OperationReply::Integer(keys.iter().map(|key| self.remove(key)).sum())
            }
            WriteOperation::Add { key, delta } => self.add(now, key, *delta),
            WriteOperation::Append { key, suffix } => {
                let old = self.entry(key).map_or(Some(Blob::default()), |row| row.value.string().cloned());
                let Some(old) = old else { return OperationReply::Error(OperationError::WrongType) };
                let value = Blob::from([&*old, suffix].concat());
                self.put(
                    now,
                    key,
                    &value.clone().into(),
                    self.entry(key).and_then(|row| row.deadline),
                    false,
                );
                OperationReply::Integer(value.len() as i64)
            }
            WriteOperation::Expire { key, millis } => {
                let exists = self.entry(key).is_some();
                self.set_deadline(now, key, Some(after(*millis)));
                OperationReply::Integer(exists.into())
            }
            WriteOperation::ExpireIf { key, millis, condition } => {
                let new = after(*millis);
                let is_met = |present: Option<u64>| match condition {
                    DeadlineCondition::IfNone => present.is_none(),
                    DeadlineCondition::IfAny => present.is_some(),
                    DeadlineCondition::IfLater => present.unwrap_or(u64::MAX) < new,
                    DeadlineCondition::IfEarlier => new < present.unwrap_or(u64::MAX),
                    DeadlineCondition::IfAnyAndEarlier => new < present.unwrap_or(0),
                };
                let changes = self.entry(key).is_some_and(|row| is_met(row.deadline));
                if changes {
                    self.set_deadline(now, key, Some(new));
                }
                OperationReply::Integer(changes.into())
            }
            WriteOperation::ExpireAt { .. } => unreachable!("the model has no time of day"),
            WriteOperation::Persist { key } => {
                let expiring = self.entry(key).is_some_and(|row| row.deadline.is_some());
                if expiring {
                    self.set_deadline(now, key, None);
                }
                OperationReply::Integer(expiring.into())
            }
            WriteOperation::CompareDelete { keys, .. } if keys.iter().any(|key| self.is_collection(key)) => {
                WRONG_TYPE
            }
            WriteOperation::CompareOrCreate { key, .. } if self.is_collection(key) => WRONG_TYPE,
            WriteOperation::CompareDelete { keys, value } => {
                let mut equal = 0;
                let mut absent = 0;
                for key in keys {
                    match self.entry(key).map(|row| row.is_equal(value)) {
                        Some(true) => equal += self.remove(key) as u32,
                        Some(false) => (),
                        None => absent += 1,
                    }
                }
                OperationReply::Compared { equal, absent }
            }
            WriteOperation::CompareExpire { keys, value, millis, extension } => {
                let held = |key| {
                    self.entry(key).is_some_and(|row| {
                        row.is_equal(value) && (*extension == Extension::Replace || row.deadline.is_some())
                    })
                };
                if let Some(other) = keys.iter().find(|key| !held(*key)) {
                    return if self.is_collection(other) { WRONG_TYPE } else { OperationReply::Integer(0) };
                }
                for key in keys {
                    let left = self.entry(key).and_then(|row| row.deadline);
                    let deadline = match extension {
                        Extension::Add => left.unwrap_or(now.time.as_micros()) + millis * 1_000,
                        Extension::Replace | Extension::ReplaceExpiring => after(*millis),
                    };
                    self.set_deadline(now, key, Some(deadline));
                }
                OperationReply::Integer(keys.len() as i64)
            }
            WriteOperation::CreateAll { keys, value, millis } => {
                if keys.iter().any(|key| self.entry(key).is_some()) {
                    return OperationReply::Integer(0);
                }
                for key in keys {
                    self.put(now, key, &value.clone().into(), Some(after(*millis)), true);
                }
                OperationReply::Integer(keys.len() as i64)
            }
            WriteOperation::SetAll { items } => {
                for (at, (key, value)) in items.iter().enumerate() {
                    if items[at + 1..].iter().all(|(later, _)| later != key) {
                        self.put(now, key, &value.clone().into(), None, false);
                    }
                }
                OperationReply::Done
            }
            WriteOperation::CompareOrCreate { key, value, millis } => {
                match self.entry(key).map(|row| row.is_equal(value)) {
                    Some(true) => self.set_deadline(now, key, Some(after(*millis))),
                    Some(false) => return OperationReply::Integer(0),
                    None => self.put(now, key, &value.clone().into(), Some(after(*millis)), true),
                }
                OperationReply::Integer(1)
            }
            WriteOperation::Publish(_) => OperationReply::Done,
            WriteOperation::Copy { from, to } => {
                let Some(ModelEntry { value, deadline, .. }) = self.entry(from).cloned() else {
                    return OperationReply::Integer(0);
                };
                self.put(now, to, &value, deadline, false);
                self.clear_fencing_token(to);
                OperationReply::Integer(1)
            }
            WriteOperation::Move(ListMove { from, to, source, target }) => {
                let get = Query::Collection {
                    key: from.clone(),
                    command: CollectionCommand::List(ListCommand::Get),
                    arguments: vec![source.index().into()],
                };
                let reply = self.query(now.time, &get);
                let OperationReply::Value(Some(element)) = &reply else { return reply };
                let change = |key: &Blob, command, arguments| WriteOperation::Collection {
                    key: key.clone(),
                    command: CollectionCommand::List(command),
                    arguments,
                };
                let pushed = self.write(now, &change(to, target.push(), vec![element.clone()]));
                if let OperationReply::Error(_) = pushed {
                    return pushed;
                }
                self.write(now, &change(from, source.pop(), vec![]));
                reply
            }
            WriteOperation::Collection { key, command, arguments } => {
                let old = self.entry(key).cloned();
                let stored = old.as_ref().map(|row| &row.value);
                let (value, reply) = match collection::execute(*command, stored, arguments) {
                    Ok(executed) => executed,
                    Err(error) => return OperationReply::Error(error),
                };
                if value.is_empty() {
                    self.remove(key);
                } else if old.as_ref().is_none_or(|row| row.value != value) {
                    let deadline = old.and_then(|row| row.deadline);
                    self.put(now, key, &value, deadline, false);
                }
                reply
            }
            WriteOperation::Restore { key, kind, value, expiry } => {
                let kind = if *kind == ValueKind::FencedString { ValueKind::String } else { *kind };
                let Some(value) = Value::decode(kind, value) else {
                    return OperationReply::Error(OperationError::Malformed);
                };
                let deadline = match expiry {
                    Expiry::Never => None,
                    Expiry::Keep => self.entry(key).and_then(|row| row.deadline),
                    Expiry::In { millis } | Expiry::At(TimeOfDay { millis, .. }) => Some(after(*millis)),
                };
                self.put(now, key, &value, deadline, false);
                self.clear_fencing_token(key);
                OperationReply::Done
            }
        }
    }

    fn add(&mut self, now: EntryMeta, key: &Blob, by: i64) -> OperationReply {
        let row = self.entry(key).cloned();
        let text = match row.as_ref().map(|row| row.value.string()) {
            None => "0".to_string(),
            Some(Some(text)) => String::from_utf8_lossy(text).into_owned(),
            Some(None) => return OperationReply::Error(OperationError::WrongType),
        };
        let canonical = |number: &i128| number.to_string() == text && i64::try_from(*number).is_ok();
        match text.parse::<i128>().ok().filter(canonical) {
            None => OperationReply::Error(OperationError::NotAnInteger),
            Some(number) => match i64::try_from(number + i128::from(by)) {
                Err(_) => OperationReply::Error(OperationError::Overflow),
                Ok(sum) => {
                    let deadline = row.and_then(|row| row.deadline);
                    self.put(now, key, &sum.to_string().as_str().into(), deadline, false);
                    OperationReply::Integer(sum)
                }
            },
        }
    }
}

/// Chooses one of a few values, so that generated operations have keys and values in common.
fn choose<T: Clone>(g: &mut Gen, of: &[T]) -> T {
    g.choose(of).expect("some to choose from").clone()
}

fn key(g: &mut Gen) -> Blob {
    choose(g, &["a", "b", "c", "", "lock"]).into()
}

fn keys(g: &mut Gen) -> Vec<Blob> {
    let some = choose(g, &[0, 1, 1, 2, 3]);
    (0..some).map(|_| key(g)).collect()
}

fn value(g: &mut Gen) -> Blob {
    choose(g, &["one", "two", "7", "-1", "01", "9223372036854775807"]).into()
}

fn millis(g: &mut Gen) -> u64 {
    choose(g, &[0, 1, 2, 5, 10, 50])
}

fn collection_command(g: &mut Gen) -> CollectionCommand {
    use CollectionCommand::{Hash, List, Set, SortedSet, Stream};
    choose(
        g,
        &[
            Hash(HashCommand::Set),
            Hash(HashCommand::SetIfAbsent),
            Hash(HashCommand::Delete),
            Hash(HashCommand::Add),
            Hash(HashCommand::AddFloat),
            Hash(HashCommand::Items),
            List(ListCommand::PushFront),
            List(ListCommand::PushBack),
            List(ListCommand::PopBack),
            List(ListCommand::Set),
            List(ListCommand::Range),
            List(ListCommand::Remove),
            List(ListCommand::Trim),
            List(ListCommand::Insert),
            Set(SetCommand::Add),
            Set(SetCommand::Remove),
            Set(SetCommand::Pop),
            SortedSet(SortedSetCommand::Add),
            SortedSet(SortedSetCommand::Increment),
            SortedSet(SortedSetCommand::Range),
            SortedSet(SortedSetCommand::RemoveRange),
            SortedSet(SortedSetCommand::PopMin),
            Stream(StreamCommand::Add),
            Stream(StreamCommand::Add),
            Stream(StreamCommand::Range),
            Stream(StreamCommand::Delete),
            Stream(StreamCommand::Trim),
            Stream(StreamCommand::ReadAfter),
        ],
    )
}

fn arguments(g: &mut Gen) -> Vec<Blob> {
    let texts = [
        "a", "b", "", "0.5", "-inf", "(1", "[a", "+", "rev", "byscore", "limit", "before", "nx", "incr", "*",
        "maxlen", "$",
    ];
    let numbers = ["1", "0", "-1", "2", "9223372036854775807", "-9223372036854775808"];
    let some = choose(g, &[0, 1, 1, 2, 2, 2, 3, 4]);
    (0..some)
        .map(|_| if bool::arbitrary(g) { choose(g, &texts) } else { choose(g, &numbers) }.into())
        .collect()
}

impl Arbitrary for WriteOperation {
    fn arbitrary(g: &mut Gen) -> Self {
        match u8::arbitrary(g) % 23 {
            0..3 => Self::Set {
                key: key(g),
                value: value(g),
                condition: choose(g, &[Condition::Always, Condition::IfAbsent, Condition::IfPresent]),
                expiry: choose(
                    g,
                    &[Expiry::Never, Expiry::Keep, Expiry::In { millis: 0 }, Expiry::In { millis: 7 }],
                ),
                return_previous: bool::arbitrary(g),
            },
            3 => Self::Delete { keys: keys(g) },
            4 => Self::Add { key: key(g), delta: choose(g, &[1, -1, i64::MAX, i64::MIN]) },
            5 => Self::Expire { key: key(g), millis: millis(g) },
            6 => Self::Persist { key: key(g) },
            7 => Self::CompareDelete { keys: keys(g), value: value(g) },
            8 => Self::CompareExpire {
                keys: keys(g),
                value: value(g),
                millis: millis(g),
                extension: choose(g, &[Extension::Replace, Extension::ReplaceExpiring, Extension::Add]),
            },
            9 => Self::SetAll { items: keys(g).into_iter().map(|key| (key, value(g))).collect() },
            10 => Self::CreateAll { keys: keys(g), value: value(g), millis: millis(g) },
            11 => Self::ExpireIf {
                key: key(g),
                millis: millis(g),
                condition: choose(
                    g,
                    &[
                        DeadlineCondition::IfNone,
                        DeadlineCondition::IfAny,
                        DeadlineCondition::IfLater,
                        DeadlineCondition::IfEarlier,
                    ],
                ),
            },
            13..18 => {
                Self::Collection { key: key(g), command: collection_command(g), arguments: arguments(g) }
            }
            18 => {
                let list = b"\x01\0\0\0a\x02\0\0\0bc";
                let (kind, value) = choose(
                    g,
                    &[(ValueKind::String, &b"one"[..]), (ValueKind::List, list), (ValueKind::Hash, b"x")],
                );
                Self::Restore {
                    key: key(g),
                    kind,
                    value: value.into(),
                    expiry: choose(g, &[Expiry::Never, Expiry::Keep]),
                }
            }
            22 => Self::Append { key: key(g), suffix: value(g) },
            21 => Self::Copy { from: key(g), to: key(g) },
            19..21 => Self::Move(ListMove {
                from: key(g),
                to: key(g),
                source: choose(g, &[ListEnd::Front, ListEnd::Back]),
                target: choose(g, &[ListEnd::Front, ListEnd::Back]),
            }),
            12 => Self::Publish(Message { unix_micros: 0, channel: key(g), payload: value(g) }),
            _ => Self::CompareOrCreate { key: key(g), value: value(g), millis: millis(g) },
        }
    }
}

impl Arbitrary for Query {
    fn arbitrary(g: &mut Gen) -> Self {
        match u8::arbitrary(g) % 12 {
            9 => Self::Kind { key: key(g) },
            10 | 11 => {
                Self::Collection { key: key(g), command: collection_command(g), arguments: arguments(g) }
            }
            0 => Self::Get { key: key(g) },
            1 => Self::GetAll { keys: keys(g) },
            2 => Self::Exists { keys: keys(g) },
            3 => Self::Remaining { key: key(g) },
            4 => Self::RemainingIfEqual { key: key(g), value: value(g) },
            5 => Self::Revision { key: key(g) },
            6 => Self::FencingToken { key: key(g) },
            7 => Self::Item { key: key(g) },
            _ => Self::Stats,
        }
    }
}

impl Arbitrary for Operation {
    fn arbitrary(g: &mut Gen) -> Self {
        match bool::arbitrary(g) {
            true => Self::Write(WriteOperation::arbitrary(g)),
            false => Self::Query(Query::arbitrary(g)),
        }
    }
}

impl Arbitrary for Transaction {
    fn arbitrary(g: &mut Gen) -> Self {
        let watched = match bool::arbitrary(g) {
            true => vec![(key(g), choose(g, &[None, Some(1), Some(2), Some(3)]).map(CommandIndex::new))],
            false => vec![],
        };
        Self { watched, operations: (0..u8::arbitrary(g) % 5).map(|_| Operation::arbitrary(g)).collect() }
    }
}

impl Arbitrary for Command {
    fn arbitrary(g: &mut Gen) -> Self {
        match u8::arbitrary(g) % 5 {
            0 => Self::Transaction(Transaction::arbitrary(g)),
            1 => Self::Optimistic(Transaction::arbitrary(g)),
            _ => Self::Write(WriteOperation::arbitrary(g)),
        }
    }
}
