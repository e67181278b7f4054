//! Transactions that run on copies of their keys, and commit only if these keys have not changed since.

use super::executor::{Executor, parse_canonical_integer};
use super::limits::{COMMAND_BYTES, OperationError, REPLY_BYTES};
use super::store::{Deadline, StoreView, StoredValue, ValueStore, Values};
use super::{
    Blob, CollectionCommand, Command, Database, Expiry, IsHeld, Item, ListCommand, ListMove, Operation,
    OperationReply, Remaining, SortedSetCommand, Transaction, WriteOperation, is_condition_met,
    query_within_limits, reply_bytes,
};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::ToString;
use alloc::vec;
use alloc::vec::Vec;
use quorate::{Command as _, CommandIndex, EntryMeta, Timestamp};

/// All keys of a keyspace at one moment.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceCopy {
    pub(super) values: Values,
    pub(super) now: Timestamp,
}

impl KeyspaceCopy {
    /// The copy of a key, for [`OptimisticTransaction::load`].
    #[must_use]
    pub fn item(&self, key: &[u8]) -> Option<Item> {
        self.values
            .get(key)
            .filter(|stored| !self.values.is_overdue(stored))
            .map(|stored| stored.item(self.now))
    }

    /// The keys of a database, in no order.
    pub fn keys(&self, database: Database) -> impl Iterator<Item = &Blob> {
        self.values.of(database).filter(|(_, stored)| !self.values.is_overdue(stored)).map(|(key, _)| key)
    }
}

/// Executes operations on local copies of keys, so that the caller can choose each operation from the replies
/// to earlier operations (Kung and Robinson, *On optimistic methods for concurrency control*, 1981).
///
/// ```
/// use quorate_kv::keyspace::{Item, OptimisticTransaction, OperationReply, Query, Remaining, WriteOperation};
///
/// let mut transaction = OptimisticTransaction::default();
/// let get = || Query::Get { key: "hits".into() }.into();
/// assert_eq!(transaction.execute(get()), Err(vec!["hits".into()]));
///
/// let modified = quorate::CommandIndex::new(7);
/// transaction.load("hits".into(), Some(Item {
///     value: "41".into(), modified, remaining: Remaining::Unlimited,
/// }));
/// let add = WriteOperation::Add { key: "hits".into(), delta: 1 };
/// assert_eq!(transaction.execute(add.into()), Ok(OperationReply::Integer(42)));
/// assert_eq!(transaction.execute(get()), Ok(OperationReply::Value(Some("42".into()))));
///
/// // Takes effect if the key was last changed at entry 7.
/// let command = transaction.into_transaction();
/// assert_eq!((command.watched, command.operations.len()), (vec![("hits".into(), Some(modified))], 1));
/// ```
#[derive(Clone, Debug, Default)]
pub struct OptimisticTransaction {
    copies: ValueStore,
    /// The loaded keys, each with the entry that last changed it.
    watched: BTreeMap<Blob, Option<CommandIndex>>,
    /// Names of the locks that sessions hold. No key with such a name can be created.
    held: BTreeSet<Blob>,
    writes: Vec<Operation>,
    /// Size of `writes` as commands.
    bytes: usize,
    /// Size of the replies that the commit will produce for writes to collections.
    reply_bytes: usize,
}

impl OptimisticTransaction {
    /// Adds the copy of a key, as [`Query::Item`](super::Query::Item) returns it.
    pub fn load(&mut self, key: Blob, item: Option<Item>) {
        self.watched.insert(key.clone(), item.as_ref().map(|item| item.modified));
        let Some(Item { value, modified, remaining }) = item else { return };

        let deadline = match remaining {
            Remaining::Millis(millis) => Some(Deadline::after(Timestamp::default(), millis)),
            Remaining::Until(time) => Some(Deadline::at(Timestamp::default(), time)),
            Remaining::Unlimited | Remaining::Absent => None,
        };
        let copy = StoredValue::new(value, modified, modified, deadline);
        self.copies.put(key, copy);
    }

    /// Records that a session holds the lock with this name, so that the key cannot be created.
    pub fn hold(&mut self, name: Blob) {
        self.held.insert(name);
    }

    /// The entry that last changed a key before it was loaded. `None` if the key was absent or is not loaded.
    #[must_use]
    pub fn revision(&self, key: &[u8]) -> Option<CommandIndex> {
        *self.watched.get(key)?
    }

    /// Returns true if a key was loaded.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.watched.contains_key(key)
    }

    /// The loaded keys that exist, after the writes so far, and the types of their values.
    pub fn keys(&self) -> impl Iterator<Item = (&Blob, super::ValueKind)> {
        self.copies.values().iter().map(|(key, item)| (key, item.value.kind()))
    }

    /// Executes an operation on the copies. Time does not advance, so no key expires during the transaction.
    ///
    /// # Errors
    /// The keys of the operation that are not loaded. Nothing has changed.
    pub fn execute(&mut self, operation: Operation) -> Result<OperationReply, Vec<Blob>> {
        let mut missing = Vec::new();
        operation.keys(&mut |key| {
            if !self.watched.contains_key(key) {
                missing.push(key.clone());
            }
        });
        if !missing.is_empty() {
            return Err(missing);
        }

        let now = EntryMeta::new(CommandIndex::default(), Timestamp::default());
        let write = match operation {
            Operation::Write(write) => write,
            Operation::Query(query) => return Ok(query_within_limits(&self.copies, now.time, &query)),
        };

        let command = Command::Write(write);
        if let Err(error) = command.check_limits() {
            return Ok(OperationReply::Error(error));
        }
        // The buffered writes are already too large to commit, so further writes would only waste memory.
        if self.bytes > COMMAND_BYTES {
            return Ok(OperationReply::Error(OperationError::CommandTooLarge));
        }
        let Command::Write(write) = command else { unreachable!("it was made above") };

        // Only the commit knows whether the keyspace has space.
        let mut execute = |is_held: IsHeld<'_>| {
            Executor { store: &mut self.copies, limit_bytes: u64::MAX, is_held }.execute_write(now, &write)
        };
        let reply = match execute(&|name| self.held.contains(name)) {
            // Buffer the write anyway, so that the commit refuses the whole transaction. An error here would
            // let the earlier writes take effect without this one.
            OperationReply::Error(OperationError::HeldBySession) => execute(&|_| false),
            reply => reply,
        };

        // A write with an error or a failed condition changes nothing, so the commit leaves it out.
        let has_effect = !matches!(reply, OperationReply::Error(_)) && is_condition_met(&write, &reply);
        if has_effect {
            for write in self.writes_to_commit(write, &reply) {
                let command = Command::Write(write);
                self.bytes += command.size_bytes();
                let Command::Write(write) = command else { unreachable!("it was made above") };
                self.writes.push(write.into());
            }
        }
        Ok(reply)
    }

    /// The transaction for [`Command::Optimistic`], which repeats the writes if no loaded key has changed.
    #[must_use]
    pub fn into_transaction(self) -> Transaction {
        Transaction { watched: self.watched.into_iter().collect(), operations: self.writes }
    }

    /// The operations that repeat, in the commit, the effect of a write that returned `reply`.
    fn writes_to_commit(&mut self, write: WriteOperation, reply: &OperationReply) -> Vec<WriteOperation> {
        let mut writes = simplify_write(write, reply);
        let Some(WriteOperation::Collection { key, command, arguments }) = writes.last_mut() else {
            return writes;
        };

        // The replies to the committing transaction are subject to the size limit, although no client reads
        // them. If the reply to this write would exceed the limit, replace the write with an equivalent write
        // that returns no elements.
        let total_reply_bytes = self.reply_bytes + reply_bytes(reply);
        if total_reply_bytes <= REPLY_BYTES {
            self.reply_bytes = total_reply_bytes;
        } else if let Some((silent_command, silent_arguments)) = silent_removal(*command, arguments) {
            *command = silent_command;
            *arguments = silent_arguments;
        } else {
            let restore = self.restore(key.clone());
            writes.pop();
            writes.push(restore);
        }
        writes
    }

    /// The write that sets a key to the value of its local copy, or deletes the key if no copy exists.
    fn restore(&self, key: Blob) -> WriteOperation {
        match self.copies.get(&key) {
            Some(StoredValue { value, .. }) => WriteOperation::Restore {
                key,
                kind: value.kind(),
                value: value.encode(),
                expiry: Expiry::Keep,
            },
            None => WriteOperation::Delete { keys: vec![key] },
        }
    }
}

/// A command that removes the same elements as a pop, but does not return them. `None` if no such command
/// exists.
fn silent_removal(command: CollectionCommand, arguments: &[Blob]) -> Option<(CollectionCommand, Vec<Blob>)> {
    let number = arguments.first().map_or(Some(1), |number| parse_canonical_integer(number))?;
    let trim = CollectionCommand::List(ListCommand::Trim);
    let remove = CollectionCommand::SortedSet(SortedSetCommand::RemoveRange);

    // `first` and `last` are inclusive indices: of the elements that a trim retains, or of the members to
    // remove. The index -1 is the last element.
    let (silent_command, first, last) = match command {
        CollectionCommand::List(ListCommand::PopFront) => (trim, number, -1),
        CollectionCommand::List(ListCommand::PopBack) => (trim, 0, -1 - number),
        CollectionCommand::SortedSet(SortedSetCommand::PopMin) => (remove, 0, number - 1),
        _ => return None,
    };

    Some((silent_command, [first, last].map(|position| position.to_string().as_str().into()).into()))
}

/// Returns writes with the same effect that are easier to commit. Most writes stay as they are. A move
/// becomes a push and a pop, because a pop has a [form without a reply](silent_removal).
fn simplify_write(write: WriteOperation, reply: &OperationReply) -> Vec<WriteOperation> {
    match (write, reply) {
        (
            WriteOperation::Move(ListMove { from, to, source, target }),
            OperationReply::Value(Some(element)),
        ) => {
            let change = |key, command, arguments| WriteOperation::Collection {
                key,
                command: CollectionCommand::List(command),
                arguments,
            };
            vec![change(to, target.push(), vec![element.clone()]), change(from, source.pop(), Vec::new())]
        }
        // The client already has the previous value. Returning it again could exceed the size of a reply.
        (WriteOperation::Set { key, value, condition, expiry, .. }, _) => {
            vec![WriteOperation::Set { key, value, condition, expiry, return_previous: false }]
        }
        (write, _) => vec![write],
    }
}
