//! Execution of write operations.

use super::collection::{self, CollectionCommand, ListCommand};
use super::limits::{COLLECTION_BYTES, REPLY_BYTES, VALUE_BYTES};
use super::store::{Deadline, StoreView, StoredValue, entry_bytes};
use super::value::{Content, Value};
use super::{
    Blob, Condition, DeadlineCondition, Expiry, Extension, IsHeld, ListMove, OperationError, OperationReply,
    ValueKind, WriteOperation, reply_bytes,
};
use alloc::collections::BTreeMap;
use alloc::string::ToString;
use core::slice;
use quorate::{CommandIndex, EntryMeta};

/// The placeholder that `SET NX GET` returns as the previous value while a session holds a lock with the name
/// of the key.
const HELD_BY_SESSION: &str = "held by a session";

pub(super) fn saturating_i64(items: usize) -> i64 {
    i64::try_from(items).unwrap_or(i64::MAX)
}

/// Parses a decimal integer in the form that the keyspace writes: without a plus sign or leading zeros.
pub(super) fn parse_canonical_integer(value: &[u8]) -> Option<i64> {
    let text = str::from_utf8(value).ok()?;
    let number = text.parse::<i64>().ok()?;
    (number.to_string() == text).then_some(number)
}

/// Metadata of the value that a write replaces.
#[derive(Clone, Copy)]
struct PreviousValue {
    bytes: u64,
    created: CommandIndex,
    deadline: Option<Deadline>,
    /// True if the key has a fencing token that the write keeps, because the value stays the same.
    is_fenced: bool,
}

fn keeps_fencing_token(previous: Option<PreviousValue>) -> bool {
    previous.is_some_and(|previous| previous.is_fenced)
}

/// Applies operations to a store.
pub(super) struct Executor<'i, I> {
    pub(super) store: &'i mut I,
    /// No write grows the store beyond this size.
    pub(super) limit_bytes: u64,
    pub(super) is_held: IsHeld<'i>,
}

impl<I: StoreView> Executor<'_, I> {
    pub(super) fn execute_write(&mut self, now: EntryMeta, write: &WriteOperation) -> OperationReply {
        let result = match write {
            WriteOperation::Set { key, value, condition, expiry, return_previous: false } => {
                self.set(now, key, value, *condition, *expiry)
            }
            WriteOperation::Set { key, value, condition, expiry, return_previous: true } => {
                self.set_and_get(now, key, value, *condition, *expiry)
            }
            WriteOperation::Delete { keys } => Ok(self.delete(keys)),
            WriteOperation::Add { key, delta } => self.add(now, key, *delta),
            WriteOperation::Append { key, suffix } => self.append(now, key, suffix),
            WriteOperation::Expire { key, millis } => {
                Ok(self.expire(now, key, Deadline::after(now.time, *millis), None))
            }
            WriteOperation::ExpireIf { key, millis, condition } => {
                Ok(self.expire(now, key, Deadline::after(now.time, *millis), Some(*condition)))
            }
            WriteOperation::ExpireAt { key, time, condition } => {
                Ok(self.expire(now, key, Deadline::at(now.time, *time), *condition))
            }
            WriteOperation::Persist { key } => Ok(self.persist(now, key)),
            WriteOperation::CompareDelete { keys, value } => self.compare_delete(keys, value),
            WriteOperation::CompareExpire { keys, value, millis, extension } => {
                self.compare_expire(now, keys, value, *millis, *extension)
            }
            WriteOperation::CreateAll { keys, value, millis } => self.create_all(now, keys, value, *millis),
            WriteOperation::CompareOrCreate { key, value, millis } => {
                let key = slice::from_ref(key);
                match self.create_all(now, key, value, *millis) {
                    Ok(OperationReply::Integer(0)) => {
                        self.compare_expire(now, key, value, *millis, Extension::Replace)
                    }
                    created => created,
                }
            }
            WriteOperation::SetAll { items } => self.set_all(now, items),
            WriteOperation::Collection { key, command, arguments } => {
                self.change_collection(now, key, *command, arguments)
            }
            WriteOperation::Restore { key, kind, value, expiry } => {
                self.restore(now, key, *kind, value, *expiry)
            }
            WriteOperation::Move(list_move) => self.move_element(now, list_move),
            WriteOperation::Copy { from, to } => self.copy(now, from, to),
            WriteOperation::Publish(_) => Ok(OperationReply::Done),
        };
        result.unwrap_or_else(OperationReply::Error)
    }

    /// Executes `SET`. A deadline that has already passed deletes the key. A key that is created with
    /// `IfAbsent` receives a fencing token.
    fn set(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        value: &Blob,
        condition: Condition,
        expiry: Expiry,
    ) -> Result<OperationReply, OperationError> {
        let previous = self.previous_value(key, value);
        let is_condition_met = match condition {
            Condition::Always => true,
            Condition::IfAbsent => self.is_free(key),
            Condition::IfPresent => previous.is_some(),
        };
        if !is_condition_met {
            return Ok(OperationReply::ConditionFailed);
        }

        let deadline = match expiry {
            Expiry::Never => None,
            Expiry::Keep => previous.and_then(|previous| previous.deadline),
            Expiry::In { millis } => Some(Deadline::after(now.time, millis)),
            Expiry::At(time) => Some(Deadline::at(now.time, time)),
        };
        let expires_at_once =
            expiry != Expiry::Keep && deadline.is_some_and(|deadline| deadline.time <= now.time);
        if expires_at_once {
            self.store.remove(key);
            return Ok(OperationReply::Done);
        }

        let is_fenced = condition == Condition::IfAbsent || keeps_fencing_token(previous);
        self.put_within_limit(now, key, value, previous, deadline, is_fenced)?;
        Ok(OperationReply::Done)
    }

    /// Like [`set`](Self::set), but returns the previous value, even if the condition fails.
    fn set_and_get(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        value: &Blob,
        condition: Condition,
        expiry: Expiry,
    ) -> Result<OperationReply, OperationError> {
        let previous = self.string(key)?;
        let reply = self.set(now, key, value, condition, expiry)?;

        // If the key is absent and still cannot be created, a session holds the lock with that name. The
        // reply "no previous value" would tell the client that it has acquired the lock, so the reply is a
        // placeholder instead.
        let is_held_by_session = condition == Condition::IfAbsent
            && previous.is_none()
            && reply == OperationReply::ConditionFailed;
        if is_held_by_session {
            return Ok(OperationReply::Value(Some(HELD_BY_SESSION.into())));
        }
        Ok(OperationReply::Value(previous))
    }

    fn delete(&mut self, keys: &[Blob]) -> OperationReply {
        let mut deleted = 0;
        for key in keys {
            if self.store.remove(key) {
                deleted += 1;
            }
        }
        OperationReply::Integer(deleted)
    }

    /// Adds `delta` to the decimal integer in a key, and returns the sum. An absent key counts as 0.
    fn add(&mut self, now: EntryMeta, key: &Blob, delta: i64) -> Result<OperationReply, OperationError> {
        let number = match self.string(key)? {
            Some(value) => parse_canonical_integer(&value).ok_or(OperationError::NotAnInteger)?,
            None => 0,
        };
        let sum = number.checked_add(delta).ok_or(OperationError::Overflow)?;

        let value = Blob::from(sum.to_string().as_str());
        let previous = self.previous_value(key, &value);
        let deadline = previous.and_then(|previous| previous.deadline);
        self.put_within_limit(now, key, &value, previous, deadline, keeps_fencing_token(previous))?;
        Ok(OperationReply::Integer(sum))
    }

    fn append(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        suffix: &[u8],
    ) -> Result<OperationReply, OperationError> {
        let value = Blob::from([&self.string(key)?.unwrap_or_default(), suffix].concat());
        if value.len() > VALUE_BYTES {
            return Err(OperationError::ValueTooLong);
        }

        self.set(now, key, &value, Condition::Always, Expiry::Keep)?;
        Ok(OperationReply::Integer(saturating_i64(value.len())))
    }

    /// Sets the deadline of a key. Returns 1, or 0 if the key is absent or the condition does not hold.
    fn expire(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        new_deadline: Deadline,
        condition: Option<DeadlineCondition>,
    ) -> OperationReply {
        let Some(item) = self.store.get(key) else { return OperationReply::Integer(0) };
        if condition.is_some_and(|condition| !condition.is_met(item.deadline, new_deadline)) {
            return OperationReply::Integer(0);
        }

        self.set_deadline_or_remove(now, key, new_deadline);
        OperationReply::Integer(1)
    }

    fn persist(&mut self, now: EntryMeta, key: &Blob) -> OperationReply {
        match self.store.get(key) {
            Some(StoredValue { deadline: Some(_), .. }) => {
                self.set_deadline(now, key, None);
                OperationReply::Integer(1)
            }
            Some(StoredValue { deadline: None, .. }) | None => OperationReply::Integer(0),
        }
    }

    /// Deletes each key that has `value`. Returns the numbers of deleted and of absent keys.
    fn compare_delete(&mut self, keys: &[Blob], value: &Blob) -> Result<OperationReply, OperationError> {
        // Check all types first, so that an error leaves every key in place.
        for key in keys {
            self.string(key)?;
        }

        let mut equal = 0;
        let mut absent = 0;
        for key in keys {
            match self.string(key)? {
                Some(stored) if stored == *value => {
                    self.store.remove(key);
                    equal += 1;
                }
                Some(_) => (),
                None => absent += 1,
            }
        }
        Ok(OperationReply::Compared { equal, absent })
    }

    /// Changes the deadlines of the keys if all keys have `value`. Returns the number of keys, or 0 if
    /// nothing was changed.
    fn compare_expire(
        &mut self,
        now: EntryMeta,
        keys: &[Blob],
        value: &Blob,
        millis: u64,
        extension: Extension,
    ) -> Result<OperationReply, OperationError> {
        for key in keys {
            let is_extensible = extension == Extension::Replace || self.deadline(key).is_some();
            let has_value = self.string(key)?.as_ref() == Some(value);
            if !has_value || !is_extensible {
                return Ok(OperationReply::Integer(0));
            }
        }

        for key in keys {
            let base_time = match extension {
                Extension::Replace | Extension::ReplaceExpiring => now.time,
                Extension::Add => self.deadline(key).map_or(now.time, |deadline| deadline.time),
            };
            self.set_deadline_or_remove(now, key, Deadline::after(base_time, millis));
        }
        Ok(OperationReply::Integer(saturating_i64(keys.len())))
    }

    /// Creates all keys with a fencing token and a time to live. Returns the number of keys, or 0 if a key
    /// exists or a session holds the lock with its name.
    fn create_all(
        &mut self,
        now: EntryMeta,
        keys: &[Blob],
        value: &Blob,
        millis: u64,
    ) -> Result<OperationReply, OperationError> {
        if !keys.iter().all(|key| self.is_free(key)) {
            return Ok(OperationReply::Integer(0));
        }
        let added_bytes: u64 = keys.iter().map(|key| entry_bytes(key, value.len())).sum();
        self.check_space(added_bytes)?;

        let deadline = Deadline::after(now.time, millis);
        if now.time < deadline.time {
            for key in keys {
                let previous = self.previous_value(key, value);
                let is_fenced = true;
                self.put_within_limit(now, key, value, previous, Some(deadline), is_fenced)?;
            }
        }
        Ok(OperationReply::Integer(saturating_i64(keys.len())))
    }

    fn set_all(&mut self, now: EntryMeta, items: &[(Blob, Blob)]) -> Result<OperationReply, OperationError> {
        // If a key is repeated, the map keeps its last value.
        let last_values: BTreeMap<_, _> = items.iter().map(|(key, value)| (key, value)).collect();

        // Check all keys first, so that an error leaves every key unchanged.
        let mut old_bytes: u64 = 0;
        let mut new_bytes: u64 = 0;
        for (key, value) in &last_values {
            self.check_not_held_by_session(key)?;
            old_bytes += self.store.get(key).map_or(0, |item| entry_bytes(key, item.value.len()));
            new_bytes += entry_bytes(key, value.len());
        }
        self.check_space(new_bytes.saturating_sub(old_bytes))?;

        for (key, value) in last_values {
            let previous = self.previous_value(key, value);
            let deadline = None;
            self.put(now, key, value, previous, deadline, keeps_fencing_token(previous));
        }
        Ok(OperationReply::Done)
    }

    /// Returns true if a client can take the lock with this name by creating its key.
    fn is_free(&self, key: &Blob) -> bool {
        self.store.get(key).is_none() && self.check_not_held_by_session(key).is_ok()
    }

    /// Fails if a session holds the lock with this name. Redis clients take a lock by creating a key with any
    /// command, so a write that created this key would give the lock a second holder.
    fn check_not_held_by_session(&self, key: &Blob) -> Result<(), OperationError> {
        if (self.is_held)(key) {
            return Err(OperationError::HeldBySession);
        }
        Ok(())
    }

    fn deadline(&self, key: &Blob) -> Option<Deadline> {
        self.store.get(key)?.deadline
    }

    /// The string value of a key. Fails if the key holds a collection.
    fn string(&self, key: &Blob) -> Result<Option<Blob>, OperationError> {
        let Some(item) = self.store.get(key) else { return Ok(None) };
        item.value.string().cloned().map(Some).ok_or(OperationError::WrongType)
    }

    /// Executes a command on a collection, and stores the changed collection if it is within the limits. A
    /// collection that becomes empty is deleted, unless it is a stream.
    fn change_collection(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        command: CollectionCommand,
        arguments: &[Blob],
    ) -> Result<OperationReply, OperationError> {
        let old = self.store.get(key);
        let (value, reply) = collection::execute(command, old.map(|item| &item.value), arguments)?;
        if reply_bytes(&reply) > REPLY_BYTES {
            return Err(OperationError::ReplyTooLarge);
        }

        let is_unchanged = old.map_or_else(|| value.is_empty(), |item| item.value == value);
        if is_unchanged {
            return Ok(reply);
        }
        if value.is_empty() {
            self.store.remove(key);
            return Ok(reply);
        }

        if value.len() > COLLECTION_BYTES {
            return Err(OperationError::CollectionTooLarge);
        }
        if old.is_none() {
            self.check_not_held_by_session(key)?;
        }
        let old_bytes = old.map_or(0, |item| entry_bytes(key, item.value.len()));
        self.check_space(entry_bytes(key, value.len()).saturating_sub(old_bytes))?;

        let created = old.map_or(now.index, |item| item.created);
        let deadline = old.and_then(|item| item.deadline);
        self.store.put(key.clone(), StoredValue::new(value, created, now.index, deadline));
        Ok(reply)
    }

    /// Moves an element from one end of the list `from` to one end of the list `to`, and returns the element.
    fn move_element(
        &mut self,
        now: EntryMeta,
        ListMove { from, to, source, target }: &ListMove,
    ) -> Result<OperationReply, OperationError> {
        let get = CollectionCommand::List(ListCommand::Get);
        let list = self.store.get(from).map(|item| &item.value);
        let (_, reply) = collection::execute(get, list, &[source.index().into()])?;

        if let OperationReply::Value(Some(element)) = &reply {
            let push = CollectionCommand::List(target.push());
            let pop = CollectionCommand::List(source.pop());
            // The push can fail, for example because `to` is not a list. If the pop came first, that error
            // would lose the element.
            self.change_collection(now, to, push, slice::from_ref(element))?;
            self.change_collection(now, from, pop, &[])?;
        }
        Ok(reply)
    }

    /// Sets a key to a string or a collection that is given in encoded form.
    fn restore(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        kind: ValueKind,
        value: &Blob,
        expiry: Expiry,
    ) -> Result<OperationReply, OperationError> {
        // Only a conditional creation gives a key a fencing token, so the copy has none.
        let kind = if kind == ValueKind::FencedString { ValueKind::String } else { kind };
        let restored = Value::from_dump(kind, value).ok_or(OperationError::Malformed)?;

        // Store the encoded bytes as a string first, because `set` checks the limits and applies the expiry.
        // Then replace the string with the decoded value.
        self.set(now, key, value, Condition::Always, expiry)?;
        if let Some(item) = self.store.get(key) {
            let item = StoredValue { value: restored, ..item.clone() };
            self.store.put(key.clone(), item);
        }
        Ok(OperationReply::Done)
    }

    fn copy(&mut self, now: EntryMeta, from: &Blob, to: &Blob) -> Result<OperationReply, OperationError> {
        let Some(item) = self.store.get(from) else { return Ok(OperationReply::Integer(0)) };
        // Only a conditional creation gives a key a fencing token, so the copy has none.
        let value = item.value.string().map_or_else(|| item.value.clone(), |bytes| bytes.clone().into());
        let deadline = item.deadline;

        self.check_not_held_by_session(to)?;
        let old = self.store.get(to);
        let old_bytes = old.map_or(0, |old| entry_bytes(to, old.value.len()));
        self.check_space(entry_bytes(to, value.len()).saturating_sub(old_bytes))?;

        let created = old.map_or(now.index, |old| old.created);
        self.store.put(to.clone(), StoredValue::new(value, created, now.index, deadline));
        Ok(OperationReply::Integer(1))
    }

    fn set_deadline_or_remove(&mut self, now: EntryMeta, key: &Blob, deadline: Deadline) {
        if now.time < deadline.time {
            self.set_deadline(now, key, Some(deadline));
        } else {
            self.store.remove(key);
        }
    }

    fn set_deadline(&mut self, now: EntryMeta, key: &Blob, deadline: Option<Deadline>) {
        if let Some(item) = self.store.get(key) {
            let item = StoredValue { modified: now.index, deadline, ..item.clone() };
            self.store.put(key.clone(), item);
        }
    }

    /// Metadata of the current value of `key`, which a write is about to replace with `value`.
    fn previous_value(&self, key: &Blob, value: &Blob) -> Option<PreviousValue> {
        self.store.get(key).map(|item| PreviousValue {
            bytes: entry_bytes(key, item.value.len()),
            created: item.created,
            deadline: item.deadline,
            is_fenced: item.is_fenced() && item.value.string() == Some(value),
        })
    }

    /// Stores a string. Fails if the keyspace is full, or if the key is new and a session holds the lock with
    /// its name.
    fn put_within_limit(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        value: &Blob,
        previous: Option<PreviousValue>,
        deadline: Option<Deadline>,
        is_fenced: bool,
    ) -> Result<(), OperationError> {
        if previous.is_none() {
            self.check_not_held_by_session(key)?;
        }
        // A full keyspace accepts writes that do not grow it.
        let old_bytes = previous.map_or(0, |previous| previous.bytes);
        self.check_space(entry_bytes(key, value.len()).saturating_sub(old_bytes))?;

        self.put(now, key, value, previous, deadline, is_fenced);
        Ok(())
    }

    /// Stores a string without checking any limit. An existing key keeps the index of its creation.
    fn put(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        value: &Blob,
        previous: Option<PreviousValue>,
        deadline: Option<Deadline>,
        is_fenced: bool,
    ) {
        let created = previous.map_or(now.index, |previous| previous.created);
        let content = if is_fenced { Content::FencedString } else { Content::String };
        let value = Value(content(value.clone()));
        let item = StoredValue::new(value, created, now.index, deadline);
        self.store.put(key.clone(), item);
    }

    fn check_space(&self, added_bytes: u64) -> Result<(), OperationError> {
        // The keys exceed a limit that was lowered below their size.
        if added_bytes == 0 || self.store.stats().bytes.saturating_add(added_bytes) <= self.limit_bytes {
            Ok(())
        } else {
            Err(OperationError::Full)
        }
    }
}
