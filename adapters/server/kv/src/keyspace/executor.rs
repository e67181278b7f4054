//! Execution of write operations.

use super::collection::{self, CollectionCommand, ListCommand};
use super::limits::{COLLECTION_BYTES, REPLY_BYTES};
use super::store::{Deadline, StoreView, StoredValue, entry_bytes};
use super::value::{Content, Value};
use super::{
    Blob, Condition, DeadlineCondition, Expiry, Extension, IsHeld, ListMove, OperationError, OperationReply,
    ValueKind, WriteOperation, reply_bytes,
};
use alloc::collections::BTreeMap;
use alloc::string::ToString;
use core::slice;
use quorate::{EntryMeta, Index, Timestamp};

/// The previous value that a client gets for a name whose lock a session holds.
const HELD_BY_SESSION: &str = "held by a session";

/// Deadline of a key with this time to live, or `None` if it expires at once.
fn expires_at(now: Timestamp, millis: u64) -> Option<Deadline> {
    Some(Deadline::after(now, millis)).filter(|deadline| now < deadline.time)
}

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
    created: Index,
    deadline: Option<Deadline>,
    /// True if the key has a fencing token that the write keeps, because the value stays the same.
    is_fenced: bool,
}

/// Applies operations to a store.
pub(super) struct Executor<'i, I> {
    pub(super) store: &'i mut I,
    /// Maximum size of the store.
    pub(super) limit_bytes: u64,
    pub(super) is_held: IsHeld<'i>,
}

impl<I: StoreView> Executor<'_, I> {
    pub(super) fn execute_write(&mut self, now: EntryMeta, write: &WriteOperation) -> OperationReply {
        let done = match write {
            WriteOperation::Set { key, value, condition, expiry, return_previous } => {
                let before = if *return_previous { self.string(key).map(Some) } else { Ok(None) };
                before.and_then(|before| {
                    Ok(match (self.set(now, key, value, *condition, *expiry)?, before) {
                        (reply, None) => reply,
                        // The key is absent, but a session holds its name. A client takes the reply "no
                        // previous value" for success, so it gets a placeholder.
                        (OperationReply::ConditionFailed, Some(None))
                            if *condition == Condition::IfAbsent =>
                        {
                            OperationReply::Value(Some(HELD_BY_SESSION.into()))
                        }
                        (_, Some(before)) => OperationReply::Value(before),
                    })
                })
            }
            WriteOperation::Delete { keys } => Ok(self.delete(keys)),
            WriteOperation::Add { key, delta } => self.add(now, key, *delta),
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
        done.unwrap_or_else(OperationReply::Error)
    }

    fn set(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        value: &Blob,
        condition: Condition,
        expiry: Expiry,
    ) -> Result<OperationReply, OperationError> {
        let previous = self.previous_value(key, value);
        let is_met = match condition {
            Condition::Always => true,
            Condition::IfAbsent => self.is_free(key),
            Condition::IfPresent => previous.is_some(),
        };
        if !is_met {
            return Ok(OperationReply::ConditionFailed);
        }
        let deadline = match expiry {
            Expiry::Never => None,
            Expiry::Keep => previous.and_then(|before| before.deadline),
            Expiry::In { millis } => Some(Deadline::after(now.time, millis)),
            Expiry::At(time) => Some(Deadline::at(now.time, time)),
        };
        if expiry != Expiry::Keep && deadline.is_some_and(|deadline| deadline.time <= now.time) {
            self.store.remove(key);
            return Ok(OperationReply::Done);
        }
        let is_fenced = condition == Condition::IfAbsent || previous.is_some_and(|before| before.is_fenced);
        self.put_within_limit(now, key, value, previous, deadline, is_fenced)?;
        Ok(OperationReply::Done)
    }

    fn delete(&mut self, keys: &[Blob]) -> OperationReply {
        OperationReply::Integer(saturating_i64(keys.iter().filter(|key| self.store.remove(key)).count()))
    }

    fn add(&mut self, now: EntryMeta, key: &Blob, by: i64) -> Result<OperationReply, OperationError> {
        let number = match self.string(key)? {
            Some(value) => parse_canonical_integer(&value).ok_or(OperationError::NotAnInteger)?,
            None => 0,
        };
        let sum = number.checked_add(by).ok_or(OperationError::Overflow)?;
        let value = Blob::from(sum.to_string().as_str());
        let previous = self.previous_value(key, &value);
        let deadline = previous.and_then(|before| before.deadline);
        self.put_within_limit(
            now,
            key,
            &value,
            previous,
            deadline,
            previous.is_some_and(|before| before.is_fenced),
        )?;
        Ok(OperationReply::Integer(sum))
    }

    fn expire(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        new: Deadline,
        condition: Option<DeadlineCondition>,
    ) -> OperationReply {
        let is_met =
            |item: &StoredValue| condition.is_none_or(|condition| condition.is_met(item.deadline, new));
        let is_met = self.store.get(key).is_some_and(is_met);
        if is_met {
            self.set_deadline_or_remove(now, key, new);
        }
        OperationReply::Integer(is_met.into())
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

    fn compare_delete(&mut self, keys: &[Blob], value: &Blob) -> Result<OperationReply, OperationError> {
        keys.iter().try_for_each(|key| self.string(key).map(drop))?;
        let (mut equal, mut absent) = (0, 0);
        for key in keys {
            match self.string(key)? {
                Some(stored) if stored == *value => equal += u32::from(self.store.remove(key)),
                Some(_) => (),
                None => absent += 1,
            }
        }
        Ok(OperationReply::Compared { equal, absent })
    }

    fn compare_expire(
        &mut self,
        now: EntryMeta,
        keys: &[Blob],
        value: &Blob,
        millis: u64,
        extension: Extension,
    ) -> Result<OperationReply, OperationError> {
        for key in keys {
            let suits = extension == Extension::Replace || self.deadline(key).is_some();
            if self.string(key)?.as_ref() != Some(value) || !suits {
                return Ok(OperationReply::Integer(0));
            }
        }
        for key in keys {
            let from = match extension {
                Extension::Replace | Extension::ReplaceExpiring => now.time,
                Extension::Add => self.deadline(key).map_or(now.time, |deadline| deadline.time),
            };
            self.set_deadline_or_remove(now, key, Deadline::after(from, millis));
        }
        Ok(OperationReply::Integer(saturating_i64(keys.len())))
    }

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
        self.check_room(added_bytes)?;
        if let Some(deadline) = expires_at(now.time, millis) {
            for key in keys {
                self.put_within_limit(
                    now,
                    key,
                    value,
                    self.previous_value(key, value),
                    Some(deadline),
                    true,
                )?;
            }
        }
        Ok(OperationReply::Integer(saturating_i64(keys.len())))
    }

    fn set_all(&mut self, now: EntryMeta, items: &[(Blob, Blob)]) -> Result<OperationReply, OperationError> {
        // The last value of a repeated key counts.
        let last: BTreeMap<_, _> = items.iter().map(|(key, value)| (key, value)).collect();
        let after: u64 = last.iter().map(|(key, value)| entry_bytes(key, value.len())).sum();
        let old = |key: &Blob| self.store.get(key).map_or(0, |item| entry_bytes(key, item.value.len()));
        let previous: u64 = last.keys().map(|key| old(key)).sum();
        last.keys().try_for_each(|key| self.check_name(key))?;
        self.check_room(after.saturating_sub(previous))?;
        for (key, value) in last {
            let before = self.previous_value(key, value);
            self.put(now, key, value, before, None, before.is_some_and(|before| before.is_fenced));
        }
        Ok(OperationReply::Done)
    }

    /// Returns true if a client can take the lock with this name by creating its key.
    fn is_free(&self, key: &Blob) -> bool {
        self.store.get(key).is_none() && self.check_name(key).is_ok()
    }

    /// Fails if a key must not be created. Any write may be the one with which a client takes a lock.
    fn check_name(&self, key: &Blob) -> Result<(), OperationError> {
        // Rule service.name.key: No key is created while a session holds its name.
        if (self.is_held)(key) {
            return Err(OperationError::HeldBySession);
        }
        Ok(())
    }

    fn deadline(&self, key: &Blob) -> Option<Deadline> {
        self.store.get(key)?.deadline
    }

    /// The value of a key if that is a string.
    fn string(&self, key: &Blob) -> Result<Option<Blob>, OperationError> {
        let Some(item) = self.store.get(key) else { return Ok(None) };
        item.value.string().cloned().map(Some).ok_or(OperationError::WrongType)
    }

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
        if old.map_or_else(|| value.is_empty(), |item| item.value == value) {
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
            self.check_name(key)?;
        }
        let old_bytes = old.map_or(0, |item| entry_bytes(key, item.value.len()));
        self.check_room(entry_bytes(key, value.len()).saturating_sub(old_bytes))?;
        let (created, deadline) = old.map_or((now.index, None), |item| (item.created, item.deadline));
        self.store.put(key.clone(), StoredValue::new(value, created, now.index, deadline));
        Ok(reply)
    }

    fn move_element(
        &mut self,
        now: EntryMeta,
        ListMove { from, to, source, target }: &ListMove,
    ) -> Result<OperationReply, OperationError> {
        let get = CollectionCommand::List(ListCommand::Get);
        let list = self.store.get(from).map(|item| &item.value);
        let (_, reply) = collection::execute(get, list, &[source.index().into()])?;
        if let OperationReply::Value(Some(element)) = &reply {
            // Rule keyspace.move: An element leaves its list after the other one has got it, so an error
            // loses none.
            self.change_collection(
                now,
                to,
                CollectionCommand::List(target.push()),
                slice::from_ref(element),
            )?;
            self.change_collection(now, from, CollectionCommand::List(source.pop()), &[])?;
        }
        Ok(reply)
    }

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
        let restored = Value::decode(kind, value).ok_or(OperationError::Malformed)?;
        if !restored.is_ordered() {
            return Err(OperationError::Malformed);
        }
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
        self.check_name(to)?;
        let (deadline, before) = (item.deadline, self.store.get(to));
        let old_bytes = before.map_or(0, |before| entry_bytes(to, before.value.len()));
        self.check_room(entry_bytes(to, value.len()).saturating_sub(old_bytes))?;
        let created = before.map_or(now.index, |before| before.created);
        self.store.put(to.clone(), StoredValue::new(value, created, now.index, deadline));
        Ok(OperationReply::Integer(1))
    }

    /// Sets the deadline of an existing key, or removes the key if that has passed.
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

    fn previous_value(&self, key: &Blob, value: &Blob) -> Option<PreviousValue> {
        self.store.get(key).map(|item| PreviousValue {
            bytes: entry_bytes(key, item.value.len()),
            created: item.created,
            deadline: item.deadline,
            is_fenced: item.is_fenced() && item.value.string() == Some(value),
        })
    }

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
            self.check_name(key)?;
        }
        // A full keyspace accepts writes that do not grow it.
        self.check_room(
            entry_bytes(key, value.len()).saturating_sub(previous.map_or(0, |before| before.bytes)),
        )?;
        self.put(now, key, value, previous, deadline, is_fenced);
        Ok(())
    }

    fn put(
        &mut self,
        now: EntryMeta,
        key: &Blob,
        value: &Blob,
        previous: Option<PreviousValue>,
        deadline: Option<Deadline>,
        is_fenced: bool,
    ) {
        let created = previous.map_or(now.index, |before| before.created);
        let content = if is_fenced { Content::FencedString } else { Content::String };
        let value = Value(content(value.clone()));
        let item = StoredValue::new(value, created, now.index, deadline);
        self.store.put(key.clone(), item);
    }

    fn check_room(&self, added_bytes: u64) -> Result<(), OperationError> {
        if self.store.stats().bytes.saturating_add(added_bytes) <= self.limit_bytes {
            Ok(())
        } else {
            Err(OperationError::Full)
        }
    }
}
