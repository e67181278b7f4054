//! Commands and queries of a keyspace, and the replies to them.

use super::limits::OperationError;
use super::store::Deadline;
use super::{Blob, CollectionCommand, Database, ListEnd, Value, ValueKind};
use alloc::vec::Vec;
use quorate::CommandIndex;
use serde::{Deserialize, Serialize};

/// Command in the log: a single write or a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Changes keys unconditionally, or on the condition in the operation itself.
    Write(WriteOperation),
    /// Applies all operations in one entry, or none of them.
    Transaction(Transaction),
    /// Commits an [`OptimisticTransaction`](super::OptimisticTransaction). Its client has already seen each
    /// operation succeed, so any failed operation aborts all of them, and a failed condition is a
    /// [`Reply::Conflict`].
    Optimistic(Transaction),
}

/// Operations that take effect together, if no watched key has changed.
///
/// A failed operation usually does not undo the other operations. But the transaction changes nothing if a
/// write exceeds a limit, or would create a key with the name of a lock that a session holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// Keys, each with the revision at which it was last modified, or `None` if it was absent.
    pub watched: Vec<(Blob, Option<CommandIndex>)>,
    /// Operations that are applied only if each key in `watched` still has the listed revision.
    pub operations: Vec<Operation>,
}

impl Transaction {
    pub(super) fn writes(&self) -> impl Iterator<Item = &WriteOperation> {
        self.operations.iter().filter_map(|operation| match operation {
            Operation::Write(write) => Some(write),
            Operation::Query(_) => None,
        })
    }
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Write. Later operations see its effect.
    Write(WriteOperation),
    /// Query of the state after the earlier operations.
    Query(Query),
}

/// Changes one or more keys, within the [limits](super::limits) on their number and sizes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum WriteOperation {
    /// Sets the value of a key. Returns [`OperationReply::Done`] or [`OperationReply::ConditionFailed`]. If
    /// `return_previous` is set, returns the previous value as [`OperationReply::Value`] instead.
    ///
    /// With [`Condition::IfAbsent`], the index of the log entry becomes the fencing token of the key.
    /// `IfAbsent` also fails while a session holds a lock with the same name as the key.
    Set {
        key: Blob,
        value: Blob,
        condition: Condition,
        expiry: Expiry,
        /// Requests the previous value as the reply, even if the condition fails.
        return_previous: bool,
    },
    /// Deletes keys. Returns the number of keys that existed.
    Delete { keys: Vec<Blob> },
    /// Adds to a decimal integer, where an absent key counts as 0. Returns the sum.
    Add { key: Blob, delta: i64 },
    /// Sets the time to live of a key. Returns 1, or 0 if the key does not exist.
    Expire {
        key: Blob,
        /// Time to live from now; 0 deletes the key.
        millis: u64,
    },
    /// Removes the deadline of a key. Returns 1, or 0 if the key has no deadline.
    Persist { key: Blob },
    /// Releases locks: deletes each key that has this value. Returns [`OperationReply::Compared`].
    CompareDelete {
        keys: Vec<Blob>,
        /// Value that the lock holder wrote.
        value: Blob,
    },
    /// Extends locks: changes the deadlines of the keys if all keys have the given value. Returns the number
    /// of keys, or 0 if nothing was changed.
    CompareExpire {
        keys: Vec<Blob>,
        /// Value that the lock holder wrote.
        value: Blob,
        /// The new time to live, or with [`Extension::Add`] the time to add. A time to live of 0 deletes the
        /// keys.
        millis: u64,
        /// Whether `millis` replaces the remaining time or is added to it.
        extension: Extension,
    },
    /// Acquires locks: creates the keys if none of them exists. Returns the number of keys, or 0 if a key
    /// exists or a session holds the lock with its name.
    ///
    /// The index of the entry becomes the fencing token of each key.
    CreateAll {
        keys: Vec<Blob>,
        /// Value that identifies the lock holder.
        value: Blob,
        /// Time to live; with 0 no key is created.
        millis: u64,
    },
    /// Extends or acquires a lock: [`CompareExpire`](Self::CompareExpire) if the key exists,
    /// [`CreateAll`](Self::CreateAll) if not.
    CompareOrCreate {
        key: Blob,
        /// Value that identifies the lock holder.
        value: Blob,
        /// Time to live from now.
        millis: u64,
    },
    /// Sets the values of several keys, and removes their deadlines. If a key is repeated, its last value is
    /// stored. Returns [`OperationReply::Done`]. Sets no key unless the keyspace has space for all.
    SetAll { items: Vec<(Blob, Blob)> },
    /// [`Expire`](Self::Expire) under a condition. Returns 0 if the condition does not hold.
    ExpireIf {
        key: Blob,
        /// Time to live from now; 0 deletes the key.
        millis: u64,
        /// Condition on the current deadline.
        condition: DeadlineCondition,
    },
    /// Publishes a message to the subscribers on all nodes. In a transaction, the message is published only
    /// if the transaction commits. Changes no key.
    Publish(Message),
    /// Changes a hash, list, set, sorted set or stream.
    Collection {
        key: Blob,
        /// The command. Its documentation describes the reply.
        command: CollectionCommand,
        /// The words that follow the key in the Redis protocol.
        arguments: Vec<Blob>,
    },
    /// Sets a key to a string or a collection, given in encoded form. [`Query::Item`] reads such a value.
    Restore {
        key: Blob,
        kind: ValueKind,
        /// The value as [`Value::encode`] returns it.
        value: Blob,
        expiry: Expiry,
    },
    /// Moves an element between lists. Returns the element as [`OperationReply::Value`], which is `None` if
    /// the source list does not exist.
    Move(ListMove),
    /// Copies the value and the deadline of a key. Returns 1, or 0 if `from` does not exist.
    Copy {
        from: Blob,
        /// Destination key. Any previous value is replaced.
        to: Blob,
    },
    /// Like [`ExpireIf`](Self::ExpireIf), but the deadline is a Unix time, and the condition is optional.
    ExpireAt {
        key: Blob,
        time: TimeOfDay,
        /// Optional condition on the current deadline.
        condition: Option<DeadlineCondition>,
    },
    /// Appends bytes to a string, which keeps its deadline. An absent key counts as empty. Returns the new
    /// length. Needs level 1.
    Append { key: Blob, suffix: Blob },
}

/// Moves an element from one end of a list to one end of another list, or of the same list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListMove {
    /// The list that loses the element.
    pub from: Blob,
    /// The list that receives the element.
    pub to: Blob,
    /// The end of `from` at which the element is removed.
    pub source: ListEnd,
    /// The end of `to` at which the element is added.
    pub target: ListEnd,
}

/// Event that a keyspace reports on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notification {
    /// A message to the subscribers of a channel.
    Published(Message),
    /// A [`Command::Optimistic`] was aborted, because other clients had changed these keys. Its client
    /// retries.
    Conflicted(Vec<Blob>),
    /// A [`Command::Optimistic`] on these keys has committed.
    Committed(Vec<Blob>),
    /// A list, sorted set or stream may have elements for which clients wait.
    ElementsAdded {
        /// The key of the collection.
        key: Blob,
    },
}

/// A message to the subscribers of a channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Name of the channel, limited in length like a key.
    pub channel: Blob,
    /// Any bytes.
    pub payload: Blob,
    /// Submission time by the clock of the submitting node, in microseconds since 1970.
    pub unix_micros: u64,
}

/// Condition of a [`WriteOperation::ExpireIf`]. A key without a deadline counts as one with an infinite
/// deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeadlineCondition {
    /// The key has no deadline.
    IfNone,
    /// The key has a deadline.
    IfAny,
    /// The new deadline is later.
    IfLater,
    /// The new deadline is earlier.
    IfEarlier,
    /// The key has a deadline, and the new one is earlier.
    IfAnyAndEarlier,
}

impl DeadlineCondition {
    pub(super) fn is_met(self, current: Option<Deadline>, new: Deadline) -> bool {
        match self {
            Self::IfNone => current.is_none(),
            Self::IfAny => current.is_some(),
            Self::IfLater => current.is_some_and(|current| current.is_before(new)),
            Self::IfEarlier => current.is_none_or(|current| new.is_before(current)),
            Self::IfAnyAndEarlier => current.is_some_and(|current| new.is_before(current)),
        }
    }
}

/// Condition of a [`WriteOperation::Set`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// No condition.
    #[default]
    Always,
    /// The key does not exist.
    IfAbsent,
    /// The key exists.
    IfPresent,
}

/// Time to live of a new value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// No deadline.
    #[default]
    Never,
    /// Keeps the deadline of the previous value.
    Keep,
    /// Expires after this time; 0 deletes the key.
    In {
        /// Counted from the time of the entry.
        millis: u64,
    },
    /// Expires at a time of day.
    At(TimeOfDay),
}

/// A deadline that a client has given as a time of day.
///
/// Cluster time stops while there is no leader, but the time of day continues. So the deadline is stored
/// in both forms. The key expires when its time to live has passed in cluster time, or when a log entry
/// [reports](crate::service::Command::TimeOfDay) that the time of day is reached, whichever is first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeOfDay {
    /// Milliseconds since 1970.
    pub unix_millis: u64,
    /// Time to live from now, in milliseconds. 0 deletes the key.
    pub millis: u64,
}

/// The effect of an operation on a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Extension {
    /// Replaces the deadline, if any, by one from now.
    Replace,
    /// Replaces the deadline by one from now. A key without a deadline does not match.
    ReplaceExpiring,
    /// Adds to the remaining time. A key without a deadline does not match.
    Add,
}

/// Reads keys without changing them, within the [limits](super::limits) on their number and sizes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Query {
    /// Returns the value of a key as [`OperationReply::Value`].
    Get { key: Blob },
    /// Returns the value of each key as [`OperationReply::Values`].
    GetAll { keys: Vec<Blob> },
    /// Counts the keys that exist. A repeated key counts each time.
    Exists { keys: Vec<Blob> },
    /// Returns the remaining time of a key as [`OperationReply::Remaining`].
    Remaining { key: Blob },
    /// Returns the remaining time of a key if it has this value, or else [`Remaining::Absent`].
    RemainingIfEqual {
        key: Blob,
        /// Value that the lock holder wrote.
        value: Blob,
    },
    /// Returns the indices of the entries that created and modified a key, as [`OperationReply::Revision`].
    Revision { key: Blob },
    /// Returns the fencing token of a key as [`OperationReply::FencingToken`].
    FencingToken { key: Blob },
    /// Returns the size of the keyspace as [`OperationReply::Stats`].
    Stats,
    /// Returns a copy of a key as [`OperationReply::Item`].
    Item { key: Blob },
    /// Lists keys as [`OperationReply::Keys`]. A sequence of calls that follows `next` returns every key that
    /// exists throughout the scan.
    Scan(KeyScan),
    /// Returns the [name](ValueKind::name) of the type of a key, such as `hash`, as
    /// [`OperationReply::Value`].
    Kind { key: Blob },
    /// Reads a hash, list, set, sorted set or stream.
    Collection {
        key: Blob,
        /// The command. Its documentation describes the reply.
        command: CollectionCommand,
        /// The words that follow the key in the Redis protocol.
        arguments: Vec<Blob>,
    },
}

/// Selects one page of the keys of a database. No log entry contains a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyScan {
    /// The database whose keys are listed, with their prefix.
    pub database: Database,
    /// 0 starts a scan. A cursor is valid on all nodes.
    pub cursor: u32,
    /// Desired number of keys. A page may have up to 256 more.
    pub count: u32,
    /// If set, only keys whose type has the same [name](ValueKind::name) as this type are listed.
    pub kind: Option<ValueKind>,
    /// The page ends only at one of the 1,024 cursors that the first release understands, so it may have a
    /// 1,024th of all keys.
    pub whole_parts: bool,
}

/// Reply to one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationReply {
    /// The value is set.
    Done,
    /// The condition does not hold, and nothing has changed.
    ConditionFailed,
    /// Number of keys, or a sum.
    Integer(i64),
    /// Value, or `None` if the key does not exist.
    Value(Option<Blob>),
    /// Values in the order of the requested keys.
    Values(Vec<Option<Blob>>),
    /// Result of a [`WriteOperation::CompareDelete`].
    Compared {
        /// Number of keys that had the value.
        equal: u32,
        /// Number of keys that did not exist.
        absent: u32,
    },
    /// Remaining time to live.
    Remaining(Remaining),
    /// Entries that created and modified the key, or `None` if it does not exist.
    Revision(Option<Revision>),
    /// Fencing token, or `None` if the current value was not created by [`Condition::IfAbsent`],
    /// [`WriteOperation::CreateAll`] or [`WriteOperation::CompareOrCreate`].
    FencingToken(Option<CommandIndex>),
    /// Size of the keyspace.
    Stats(Stats),
    /// The operation failed.
    Error(OperationError),
    /// Copy of a key, or `None` if it does not exist.
    Item(Option<Item>),
    /// One page of a [`Query::Scan`].
    Keys {
        /// The keys, in no order.
        keys: Vec<Blob>,
        /// Cursor at which the next [`Query::Scan`] continues, or `None` at the end.
        next: Option<u32>,
    },
    /// A null list of values, which differs from an empty list.
    NoValues,
}

/// A copy of a key for an [`OptimisticTransaction`](super::OptimisticTransaction).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// The value, which shares its memory with the keyspace.
    pub value: Value,
    /// Entry that last changed the value or the deadline.
    pub modified: CommandIndex,
    /// Remaining time to live.
    pub remaining: Remaining,
}

/// Remaining time to live of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remaining {
    /// The key does not exist.
    Absent,
    /// The key has no deadline.
    Unlimited,
    /// Time in whole milliseconds.
    Millis(u64),
    /// The deadline is a time of day.
    Until(TimeOfDay),
}

/// Indices of the entries that created and last modified a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// Entry that created the key.
    pub created: CommandIndex,
    /// Entry that last changed the value or the deadline.
    pub modified: CommandIndex,
}

/// Size of a keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// Number of keys.
    pub keys: u64,
    /// Bytes of all keys and values, and [`ITEM_BYTES`](super::limits::ITEM_BYTES) for each key.
    pub bytes: u64,
}

/// Reply to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Reply to a single write, or the error of a command that exceeds a limit.
    Operation(OperationReply),
    /// Reply to each operation of a transaction.
    Transaction(Vec<OperationReply>),
    /// A watched key has changed, and no operation was applied.
    Conflict,
}

impl From<WriteOperation> for Operation {
    fn from(write: WriteOperation) -> Self {
        Self::Write(write)
    }
}

impl From<Query> for Operation {
    fn from(query: Query) -> Self {
        Self::Query(query)
    }
}
