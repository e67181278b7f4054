//! A keyspace: keys with values, expiry, revisions and fencing tokens.
//!
//! Replicas that applied the same entries hold the same keys. A key with a deadline is absent for every log
//! entry whose time is at or after the deadline. The fencing token of a key is the index of the entry that
//! created the key, so each creation yields a higher token.
//!
//! Like any [`Application`], the keyspace assumes that entries arrive in order, each after a `tick` with the
//! time of that entry. A value is a string of bytes or a collection ([`ValueKind`]).
//!
//! ```
//! use quorate::{Application, CommandIndex, EntryMeta, Timestamp};
//! use quorate_kv::keyspace::{
//!     Command, Condition, Expiry, Keyspace, OperationReply, Query, Reply, WriteOperation,
//! };
//!
//! let acquire = |holder: &str| Command::Write(WriteOperation::Set {
//!     key: "lock".into(),
//!     value: holder.into(),
//!     condition: Condition::IfAbsent,
//!     expiry: Expiry::In { millis: 1_000 },
//!     return_previous: false,
//! });
//! let at = |index, millis: u64| {
//!     EntryMeta::new(CommandIndex::new(index), Timestamp::from_micros(millis * 1_000))
//! };
//! let mut keyspace: Keyspace = Keyspace::default();
//! assert_eq!(keyspace.apply(at(5, 0), &acquire("one")), Reply::Operation(OperationReply::Done));
//! let refused = keyspace.apply(at(6, 999), &acquire("two"));
//! assert_eq!(refused, Reply::Operation(OperationReply::ConditionFailed));
//!
//! keyspace.tick(at(7, 1_000));
//! assert_eq!(keyspace.apply(at(7, 1_000), &acquire("two")), Reply::Operation(OperationReply::Done));
//! let fence = keyspace.query(Timestamp::default(), &Query::FencingToken { key: "lock".into() });
//! assert_eq!(fence, OperationReply::FencingToken(Some(CommandIndex::new(7))));
//! ```

mod blob;
mod collection;
mod command;
mod database;
mod executor;
mod footprint;
pub mod limits;
mod optimistic;
mod shares;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod value;
mod write_buffer;

pub use blob::Blob;
pub use collection::{
    CollectionCommand, HashCommand, ListCommand, ListEnd, Page, PageRequest, SetCommand, SortedSetCommand,
    StreamCommand, parts,
};
pub use command::{
    Command, Condition, DeadlineCondition, Expiry, Extension, Item, KeyScan, ListMove, Message, Notification,
    Operation, OperationReply, Query, Remaining, Reply, Revision, Stats, TimeOfDay, Transaction,
    WriteOperation,
};
pub use database::Database;
pub use limits::OperationError;
pub use optimistic::{KeyspaceCopy, OptimisticTransaction};
pub use value::{Value, ValueKind};

use crate::account::Account;
use crate::digest::Digester;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use executor::Executor;
use limits::{
    BATCH_REPLY_BYTES, BATCH_SEARCHED_BYTES, REPLY_BYTES, REPLY_VALUE_BYTES, SEARCHED_BYTES, STATE_BYTES,
};
use quorate::codec::{BufferFull, Malformed, Sink};
use quorate::{Application, EntryMeta, FrozenSnapshot, LimitsHash, Timestamp};
use store::{StoreView, StoredValue, ValueStore};
use write_buffer::WriteBuffer;

/// Returns true if a session holds the lock with this name.
pub(crate) type IsHeld<'l> = &'l dyn Fn(&[u8]) -> bool;

/// Keys and their values. They have at most `BYTES` in total, as counted by [`Stats::bytes`], until an entry
/// [sets](crate::service::Command::SetLimits) another limit.
#[derive(Clone, Debug, Default)]
pub struct Keyspace<const BYTES: u64 = STATE_BYTES> {
    store: ValueStore,
    /// The limit that has replaced `BYTES`. The keys may exceed it.
    adjusted_bytes: Option<u64>,
    /// Notifications of the last entry. They are not part of the replicated state.
    notifications: VecDeque<Notification>,
}

impl<const BYTES: u64> Application for Keyspace<BYTES> {
    /// The state can take hundreds of megabytes, too much to check at run time. Tests cover the encoding.
    const CHECKS_SNAPSHOTS: bool = false;
    const USES_WALL_TIME: bool = false;

    type Command = Command;
    type Reply = Reply;
    type Query = Query;
    type QueryReply = OperationReply;
    type Notification = Notification;

    fn tick(&mut self, now: EntryMeta) {
        self.store.expire(now.time);
    }

    fn apply(&mut self, now: EntryMeta, command: &Command) -> Reply {
        self.apply_beside(now, command, Account::ADMIN, &|_| false)
    }

    fn next_notification(&mut self) -> Option<Self::Notification> {
        self.notifications.pop_front()
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.store.deadline()
    }

    fn query(&self, now: Timestamp, query: &Query) -> OperationReply {
        match query.check_limits() {
            Ok(()) => query_within_limits(&self.store, now, query),
            Err(error) => OperationReply::Error(error),
        }
    }

    fn write_snapshot(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        snapshot::encode(self.store.values(), self.adjusted_bytes, sink)
    }

    fn freeze(&self, _: u8) -> Option<FrozenSnapshot> {
        Some(Box::new(snapshot::Frozen {
            values: self.store.values().clone(),
            adjusted_bytes: self.adjusted_bytes,
        }))
    }

    fn load_snapshot(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        *self = snapshot::decode(bytes)?;
        Ok(())
    }

    fn limits(_: u8) -> LimitsHash {
        LimitsHash::NONE.with(BYTES)
    }
}

impl<const BYTES: u64> Keyspace<BYTES> {
    /// Executes a prefix of a batch of queries, within [`BATCH_SEARCHED_BYTES`] and [`BATCH_REPLY_BYTES`].
    /// Returns no replies if even the first reply is too large.
    pub(crate) fn query_batch(&self, now: Timestamp, queries: &[Query]) -> Vec<OperationReply> {
        let mut replies = Vec::with_capacity(queries.len());
        let mut total_searched_bytes = 0;
        let mut copied_bytes = 0;

        for query in queries {
            total_searched_bytes += searched_bytes(&self.store, query);
            if total_searched_bytes > BATCH_SEARCHED_BYTES && !replies.is_empty() {
                break;
            }

            let reply = self.query(now, query);
            if !query.shares_values() {
                copied_bytes += memory_bytes(&reply);
            }
            if copied_bytes > BATCH_REPLY_BYTES
                || reply == OperationReply::Error(OperationError::ReplyTooLarge)
            {
                break;
            }

            replies.push(reply);
        }
        replies
    }

    /// The number of keys, and their size.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.store.stats()
    }

    /// The size beyond which no write makes the keyspace larger.
    #[must_use]
    pub fn limit_bytes(&self) -> u64 {
        self.adjusted_bytes.unwrap_or(BYTES)
    }

    /// Replaces the limit. This removes no key. The first release cannot load later snapshots.
    pub(crate) const fn set_limit(&mut self, limit_bytes: u64) {
        self.adjusted_bytes = Some(limit_bytes);
    }

    /// The number of keys in a database, including those that have expired but are not removed yet.
    #[must_use]
    pub fn len_of(&self, database: Database) -> u64 {
        self.store.values().len_of(database)
    }

    /// A copy of all keys, in constant time: the copy shares their memory. `now` is the cluster time.
    #[must_use]
    pub fn copy(&self, now: Timestamp) -> KeyspaceCopy {
        KeyspaceCopy { values: self.store.values().clone(), now }
    }

    /// The earliest of the deadlines that clients have given as Unix times, in milliseconds since 1970.
    #[must_use]
    pub fn first_time_of_day(&self) -> Option<u64> {
        self.store.first_time_of_day()
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.store.get(key).is_some()
    }

    /// Lists the keys that serve as locks with a lease: keys that have both a fencing token and a deadline.
    /// Examines only `max_keys` keys, and yields each lock as its key, token and deadline, ordered by key.
    pub fn leases(&self, max_keys: usize) -> impl Iterator<Item = (&Blob, quorate::CommandIndex, Timestamp)> {
        let values = self.store.values();
        let examined = values.unordered().take(max_keys);
        let locks: BTreeMap<_, _> =
            examined.filter(|(_, stored)| stored.is_fenced() && !values.is_overdue(stored)).collect();
        locks.into_iter().filter_map(|(key, stored)| Some((key, stored.created, stored.deadline?.time)))
    }

    /// Like [`apply`](Application::apply), but bills the written keys to `account`. `is_held` returns true
    /// for the name of a lock that a session holds; no key with such a name is created.
    pub(crate) fn apply_beside(
        &mut self,
        now: EntryMeta,
        command: &Command,
        account: Account,
        is_held: IsHeld<'_>,
    ) -> Reply {
        assert!(self.store.deadline().is_none_or(|deadline| now.time < deadline), "tick comes before apply");
        if let Err(error) = command.check_limits() {
            return Reply::Operation(OperationReply::Error(error));
        }

        let limit_bytes = self.limit_bytes();
        let max_bytes = limit_bytes.max(self.store.stats().bytes);
        let reply = match command {
            Command::Write(write) if account.is_tenant() => {
                Reply::Operation(self.apply_tenant_write(now, write, account, is_held))
            }
            Command::Write(write) => {
                let mut executor = Executor { store: &mut self.store, limit_bytes, is_held };
                let reply = executor.execute_write(now, write);
                self.notify(write);
                Reply::Operation(reply)
            }
            Command::Transaction(transaction) => {
                self.apply_transaction(now, transaction, OnFailure::Continue, account, is_held)
            }
            Command::Optimistic(transaction) => {
                let reply = self.apply_transaction(now, transaction, OnFailure::Abort, account, is_held);
                self.notify_optimistic(transaction, &reply);
                reply
            }
        };

        assert!(self.store.stats().bytes <= max_bytes, "no write grows the keyspace beyond its limit");
        reply
    }

    /// The digest of the part of the state that `round` selects.
    pub(crate) fn digest(&self, round: u64) -> u64 {
        let keys = self.store.digest(round);
        self.adjusted_bytes.map_or(keys, |limit| Digester::default().number(keys).number(limit).digest())
    }

    /// Executes the write in a buffer, and applies the result only if it fits into the share of the tenant.
    fn apply_tenant_write(
        &mut self,
        now: EntryMeta,
        write: &WriteOperation,
        account: Account,
        is_held: IsHeld<'_>,
    ) -> OperationReply {
        let mut buffer = WriteBuffer::of(&self.store);
        let mut executor = Executor { store: &mut buffer, limit_bytes: self.limit_bytes(), is_held };
        let reply = executor.execute_write(now, write);

        match self.bill(buffer, account) {
            Ok(writes) => self.store.write_all(writes),
            Err(error) => return OperationReply::Error(error),
        }
        self.notify(write);
        reply
    }

    /// Executes a transaction in a write buffer, and then applies the buffered writes. Changes nothing if a
    /// watched key has changed, or if an operation [aborts](abort_reply) the transaction.
    fn apply_transaction(
        &mut self,
        now: EntryMeta,
        transaction: &Transaction,
        on_failure: OnFailure,
        account: Account,
        is_held: IsHeld<'_>,
    ) -> Reply {
        if self.changed_keys(transaction).next().is_some() {
            return Reply::Conflict;
        }

        let mut buffer = WriteBuffer::of(&self.store);
        let mut executor = Executor { store: &mut buffer, limit_bytes: self.limit_bytes(), is_held };
        let replies = executor.execute_all(now, &transaction.operations, on_failure, account);

        let mut results = transaction.operations.iter().zip(&replies);
        if let Some(reply) = results.find_map(|(operation, reply)| abort_reply(operation, reply, on_failure))
        {
            return reply;
        }

        match self.bill(buffer, account) {
            Ok(writes) => self.store.write_all(writes),
            Err(error) => return Reply::Operation(OperationReply::Error(error)),
        }
        self.notify_all(transaction);
        Reply::Transaction(replies)
    }

    /// Removes keys whose deadline has passed at this Unix time.
    pub(crate) fn expire(&mut self, unix_millis: u64) {
        self.store.expire_at_time_of_day(unix_millis);
    }

    fn changed_keys<'t>(&self, transaction: &'t Transaction) -> impl Iterator<Item = &'t Blob> {
        let modified = |key: &Blob| self.store.get(key).map(|item| item.modified);
        let changed = transaction.watched.iter().filter(move |(key, revision)| modified(key) != *revision);
        changed.map(|(key, _)| key)
    }

    /// Reports the result of an optimistic transaction, so that all nodes give its retry priority over other
    /// writes. A script on a busy key would starve otherwise.
    fn notify_optimistic(&mut self, transaction: &Transaction, reply: &Reply) {
        let notification = match reply {
            Reply::Conflict => Notification::Conflicted(self.changed_keys(transaction).cloned().collect()),
            Reply::Transaction(_) => {
                let mut keys = Vec::new();
                transaction.keys(&mut |key| keys.push(key.clone()));
                Notification::Committed(keys)
            }
            Reply::Operation(_) => return,
        };
        self.notifications.push_back(notification);
    }

    /// Emits the notifications of a transaction that has taken effect.
    fn notify_all(&mut self, transaction: &Transaction) {
        for write in transaction.writes() {
            self.notify(write);
        }
    }

    /// Queues the notification for a write that publishes a message, or that may add elements for which
    /// blocked clients wait.
    fn notify(&mut self, write: &WriteOperation) {
        let notification = match write {
            WriteOperation::Publish(message) => Notification::Published(message.clone()),
            WriteOperation::Collection { key, command, .. } if command.ends_waits() => {
                Notification::ElementsAdded { key: key.clone() }
            }
            WriteOperation::Restore {
                key,
                kind: ValueKind::List | ValueKind::SortedSet | ValueKind::Stream,
                ..
            } => Notification::ElementsAdded { key: key.clone() },
            WriteOperation::Move(ListMove { to, .. }) | WriteOperation::Copy { to, .. } => {
                Notification::ElementsAdded { key: to.clone() }
            }
            _ => return,
        };
        self.notifications.push_back(notification);
    }
}

/// The effect of a failed operation or condition on its transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnFailure {
    /// The other operations take effect, as in the `MULTI` of Redis.
    Continue,
    /// No operation takes effect.
    Abort,
}

impl<I: StoreView> Executor<'_, I> {
    /// Executes the operations of a transaction, within the limits on work and on the size of the replies.
    fn execute_all(
        &mut self,
        now: EntryMeta,
        operations: &[Operation],
        on_failure: OnFailure,
        account: Account,
    ) -> Vec<OperationReply> {
        let max_bytes = if account.is_tenant() { limits::TENANT_COLLECTION_BYTES } else { SEARCHED_BYTES };
        let mut total_searched_bytes = 0;
        let mut total_removed_bytes = 0;
        let mut remaining_reply_bytes = REPLY_BYTES;
        let mut are_replies_full = false;
        let mut replies = Vec::with_capacity(operations.len());

        for operation in operations {
            let searched_bytes = self.searched_bytes(operation);
            let rebuilt_bytes = self.rebuilt_bytes(operation);
            total_searched_bytes += searched_bytes;

            // Operations that search nothing still run after the search budget is used up. For example, a
            // rate limiter removes its old entries, which may use up the budget, and then adds a new entry.
            // If the addition were refused, that transaction would always fail.
            let searches_too_much = total_searched_bytes > max_bytes && searched_bytes + rebuilt_bytes > 0;
            let is_refused = searches_too_much || total_removed_bytes > max_bytes;
            let reply = match operation {
                _ if is_refused => OperationReply::Error(OperationError::TooMuchWork),
                // Skip the operation: every node would spend time on a reply that is then dropped.
                Operation::Query(_) | Operation::Write(WriteOperation::Move(_)) if are_replies_full => {
                    OperationReply::Error(OperationError::ReplyTooLarge)
                }
                Operation::Write(write) => self.execute_write(now, write),
                Operation::Query(query) => execute_query(self.store, now.time, query),
            };
            if let Operation::Write(WriteOperation::Collection { command, .. }) = operation {
                // Charge for the removed elements, but at most for a rebuild: a command that removes many
                // elements rebuilds the collection instead. A rebuild takes as long as two searches.
                let rebuild_cost = 2 * rebuilt_bytes;
                total_searched_bytes += collection::removal_bytes(*command, &reply).min(rebuild_cost);
            }

            // The reply is the only copy of a removed value. If an error replaced that reply while the write
            // took effect, the value would be lost.
            let is_exempt = on_failure == OnFailure::Continue
                && matches!(operation, Operation::Write(write) if returns_removed(write, &reply));
            if is_exempt {
                // The removed values take memory until the transaction ends.
                total_removed_bytes += reply_bytes(&reply);
                replies.push(reply);
            } else {
                let reply = cap_reply_bytes(reply, &mut remaining_reply_bytes);
                if reply == OperationReply::Error(OperationError::ReplyTooLarge) {
                    are_replies_full = true;
                }
                replies.push(reply);
            }
        }
        replies
    }

    /// Size of the collection that an operation may rebuild, or 0.
    fn rebuilt_bytes(&self, operation: &Operation) -> usize {
        match operation {
            Operation::Write(WriteOperation::Collection { key, command, arguments })
                if command.removes_many(arguments) =>
            {
                self.store.get(key).map_or(0, |item| item.value.len())
            }
            Operation::Write(_) | Operation::Query(_) => 0,
        }
    }

    fn searched_bytes(&self, operation: &Operation) -> usize {
        match operation {
            Operation::Write(WriteOperation::Collection { key, command, arguments }) => self
                .store
                .get(key)
                .map_or(0, |item| collection::searched_bytes(*command, arguments, &item.value)),
            // The string is copied, which counts like a search.
            Operation::Write(WriteOperation::Append { key, .. }) => {
                self.store.get(key).and_then(|item| item.value.string()).map_or(0, |string| string.len())
            }
            Operation::Write(_) => 0,
            Operation::Query(query) => searched_bytes(self.store, query),
        }
    }
}

fn searched_bytes(store: &impl StoreView, query: &Query) -> usize {
    let Query::Collection { key, command, arguments } = query else { return 0 };
    store.get(key).map_or(0, |item| collection::searched_bytes(*command, arguments, &item.value))
}

/// Returns the reply to the whole transaction, if the `reply` to one of its operations aborts it.
fn abort_reply(operation: &Operation, reply: &OperationReply, on_failure: OnFailure) -> Option<Reply> {
    if let Some(error) = exceeded_limit(operation, reply) {
        return Some(Reply::Operation(OperationReply::Error(error)));
    }
    // A failed operation aborts an optimistic transaction.
    if on_failure == OnFailure::Continue {
        return None;
    }

    match (operation, reply) {
        (_, OperationReply::Error(_)) => Some(Reply::Operation(reply.clone())),
        (Operation::Write(write), _) if !is_condition_met(write, reply) => Some(Reply::Conflict),
        (Operation::Write(_) | Operation::Query(_), _) => None,
    }
}

/// Returns the error in `reply` if the operation is a write that exceeded a limit, or that would create a key
/// whose name a session has locked. Such an error fails the whole transaction, because the client could not
/// foresee it. Other errors, such as a wrong type, fail only their operation.
const fn exceeded_limit(operation: &Operation, reply: &OperationReply) -> Option<OperationError> {
    use OperationError::{CollectionTooLarge, Full, HeldBySession, ReplyTooLarge, TooMuchWork, ValueTooLong};
    match (operation, reply) {
        (
            Operation::Write(_),
            OperationReply::Error(
                error @ (Full | ValueTooLong | CollectionTooLarge | TooMuchWork | HeldBySession),
            ),
        ) => Some(*error),
        // The client would not learn which element it has moved.
        (Operation::Write(WriteOperation::Move(_)), OperationReply::Error(ReplyTooLarge)) => {
            Some(ReplyTooLarge)
        }
        _ => None,
    }
}

fn is_condition_met(write: &WriteOperation, reply: &OperationReply) -> bool {
    match write {
        WriteOperation::Set { condition, return_previous: true, .. } => match condition {
            Condition::Always => true,
            Condition::IfAbsent => *reply == OperationReply::Value(None),
            Condition::IfPresent => *reply != OperationReply::Value(None),
        },
        WriteOperation::Set { return_previous: false, .. } => *reply != OperationReply::ConditionFailed,
        WriteOperation::CompareExpire { keys, .. } | WriteOperation::CreateAll { keys, .. } => {
            keys.is_empty() || *reply != OperationReply::Integer(0)
        }
        WriteOperation::CompareOrCreate { .. } => *reply != OperationReply::Integer(0),
        WriteOperation::Move(_) => *reply != OperationReply::Value(None),
        WriteOperation::Delete { .. }
        | WriteOperation::Add { .. }
        | WriteOperation::Append { .. }
        | WriteOperation::Expire { .. }
        | WriteOperation::ExpireIf { .. }
        | WriteOperation::ExpireAt { .. }
        | WriteOperation::Persist { .. }
        | WriteOperation::CompareDelete { .. }
        | WriteOperation::SetAll { .. }
        | WriteOperation::Collection { .. }
        | WriteOperation::Restore { .. }
        | WriteOperation::Copy { .. }
        | WriteOperation::Publish(_) => true,
    }
}

/// Returns true if the reply to a write contains values that the write has removed or overwritten.
fn returns_removed(write: &WriteOperation, reply: &OperationReply) -> bool {
    match write {
        WriteOperation::Set { return_previous, .. } => *return_previous && is_condition_met(write, reply),
        WriteOperation::Collection { command, .. } => matches!(
            command,
            CollectionCommand::List(ListCommand::PopFront | ListCommand::PopBack)
                | CollectionCommand::Set(SetCommand::Pop)
                | CollectionCommand::SortedSet(SortedSetCommand::PopMin)
        ),
        _ => false,
    }
}

/// Executes a query outside the log, and refuses a reply beyond [`REPLY_BYTES`].
fn query_within_limits(store: &impl StoreView, now: Timestamp, query: &Query) -> OperationReply {
    let reply = execute_query(store, now, query);
    match reply {
        // An `Item` shares its value with the keyspace, so the reply needs no additional memory.
        OperationReply::Item(_) => reply,
        reply => {
            let mut remaining_bytes = REPLY_BYTES;
            cap_reply_bytes(reply, &mut remaining_bytes)
        }
    }
}

impl Query {
    /// Returns true if the reply shares its values with the keyspace instead of copying them.
    #[must_use]
    pub const fn shares_values(&self) -> bool {
        matches!(self, Self::Get { .. } | Self::GetAll { .. })
    }
}

/// Executes a query on a store. The caller limits the size of the reply.
fn execute_query(store: &impl StoreView, now: Timestamp, query: &Query) -> OperationReply {
    let get = |key: &Blob| store.get(key);
    let remaining = |item: Option<&StoredValue>| item.map_or(Remaining::Absent, |item| item.remaining(now));
    let value = |key: &Blob| get(key).and_then(|item| item.value.string().cloned());

    match query {
        Query::Get { key } | Query::RemainingIfEqual { key, .. }
            if get(key).is_some_and(|item| item.value.string().is_none()) =>
        {
            OperationReply::Error(OperationError::WrongType)
        }
        Query::Get { key } => OperationReply::Value(value(key)),
        Query::GetAll { keys } => OperationReply::Values(keys.iter().map(value).collect()),
        Query::Exists { keys } => {
            let exists = keys.iter().filter(|&key| get(key).is_some());
            OperationReply::Integer(executor::saturating_i64(exists.count()))
        }
        Query::Remaining { key } => OperationReply::Remaining(remaining(get(key))),
        Query::RemainingIfEqual { key, value } => {
            let matching = get(key).filter(|item| item.value.string() == Some(value));
            OperationReply::Remaining(remaining(matching))
        }
        Query::Revision { key } => OperationReply::Revision(
            get(key).map(|item| Revision { created: item.created, modified: item.modified }),
        ),
        Query::FencingToken { key } => {
            OperationReply::FencingToken(get(key).filter(|item| item.is_fenced()).map(|item| item.created))
        }
        Query::Stats => OperationReply::Stats(store.stats()),
        Query::Scan(scan) => {
            let (mut keys, next) = store.scan(*scan);
            if let Some(kind) = scan.kind {
                keys.retain(|key| get(key).is_some_and(|item| item.value.kind().name() == kind.name()));
            }
            OperationReply::Keys { keys, next }
        }
        Query::Item { key } => OperationReply::Item(get(key).map(|item| item.item(now))),
        Query::Kind { key } => OperationReply::Value(get(key).map(|item| item.value.kind().name().into())),
        Query::Collection { key, command, arguments } => {
            let stored = get(key).map(|item| &item.value);
            match collection::execute(*command, stored, arguments) {
                Ok((_, reply)) => reply,
                Err(error) => OperationReply::Error(error),
            }
        }
    }
}

/// Returns the reply, and subtracts the size of its values from `remaining_bytes`. Returns
/// [`OperationError::ReplyTooLarge`] instead if the values exceed `remaining_bytes`.
fn cap_reply_bytes(reply: OperationReply, remaining_bytes: &mut usize) -> OperationReply {
    match remaining_bytes.checked_sub(reply_bytes(&reply)) {
        Some(bytes_after_reply) => {
            *remaining_bytes = bytes_after_reply;
            reply
        }
        None => OperationReply::Error(OperationError::ReplyTooLarge),
    }
}

/// Approximate size of a reply in memory, where each element is an allocation.
fn memory_bytes(reply: &OperationReply) -> usize {
    const ELEMENT_BYTES: usize = 64;
    // An `Item` shares its value with the keyspace, so the reply needs no additional memory.
    if let OperationReply::Item(_) = reply { 0 } else { bytes_with_overhead(reply, ELEMENT_BYTES) }
}

/// Size of the values in a reply. Each value of a list counts as at least `REPLY_VALUE_BYTES`.
fn reply_bytes(reply: &OperationReply) -> usize {
    bytes_with_overhead(reply, 0)
}

fn bytes_with_overhead(reply: &OperationReply, element_bytes: usize) -> usize {
    let sum = |values: &mut dyn Iterator<Item = &Blob>| -> usize {
        values.map(|value| value.len().max(REPLY_VALUE_BYTES)).sum()
    };
    match reply {
        OperationReply::Value(Some(value)) => value.len(),
        OperationReply::Item(Some(Item { value, .. })) => value.len(),
        OperationReply::Values(values) => sum(&mut values.iter().flatten()) + values.len() * element_bytes,
        OperationReply::Keys { keys, .. } => sum(&mut keys.iter()) + keys.len() * element_bytes,
        OperationReply::Value(None)
        | OperationReply::Item(None)
        | OperationReply::NoValues
        | OperationReply::Done
        | OperationReply::ConditionFailed
        | OperationReply::Integer(_)
        | OperationReply::Compared { .. }
        | OperationReply::Remaining(_)
        | OperationReply::Revision(_)
        | OperationReply::FencingToken(_)
        | OperationReply::Stats(_)
        | OperationReply::Error(_) => 0,
    }
}
