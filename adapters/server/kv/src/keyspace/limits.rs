//! Limits of a keyspace. All replicas must agree on them, so all but its total size are constants.

use super::Blob;
use serde::{Deserialize, Serialize};

/// Maximum length of a key.
pub const KEY_BYTES: usize = 1024;
/// Maximum length of a value.
pub const VALUE_BYTES: usize = 512 * 1024;
/// Maximum size of a hash, list, set, sorted set or stream.
pub const COLLECTION_BYTES: usize = 64 * 1024 * 1024;
/// Maximum size to which a tenant can grow a collection. A single command may search the whole collection.
pub const TENANT_COLLECTION_BYTES: usize = 8 * 1024 * 1024;
/// Maximum number of keys in one write or query, and of watched keys in a transaction.
pub const KEYS: usize = 4096;
/// Maximum number of operations in a transaction.
pub const OPERATIONS: usize = 4096;
/// Maximum size of a command, with all its keys and values.
pub const COMMAND_BYTES: usize = 1024 * 1024;
/// Maximum total size of the values that a query returns. The queries of a transaction share this limit.
pub const REPLY_BYTES: usize = 1024 * 1024;
/// Maximum total size of the collections that the commands of a transaction search. A collection counts once
/// for each command. The node does nothing else during these searches.
pub const SEARCHED_BYTES: usize = 64 * 1024 * 1024;
/// Maximum size of the collections that a batch of queries searches, unless it has only one query.
pub(super) const BATCH_SEARCHED_BYTES: usize = 1024 * 1024;
/// Maximum memory of the replies to a batch of queries, apart from values that they share with the keyspace.
pub const BATCH_REPLY_BYTES: usize = 128 * 1024;
/// Minimum number of bytes that each value adds to the size of a reply, because even an empty value takes
/// memory.
pub(super) const REPLY_VALUE_BYTES: usize = 4;
/// Default limit of a keyspace, as counted by [`Stats::bytes`](super::Stats::bytes).
pub const STATE_BYTES: u64 = 512 * 1024 * 1024;
/// Overhead of a key in memory, which counts towards the limit.
pub const ITEM_BYTES: usize = 128;

/// Maximum overhead of each key, value and operation in a frame.
const FRAMING: usize = 12;

/// Reason for the failure of an operation. Nothing has changed, unless the variant says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum OperationError {
    /// A key is longer than [`KEY_BYTES`].
    #[error("key is longer than {KEY_BYTES} bytes")]
    KeyTooLong,
    /// A value is longer than [`VALUE_BYTES`].
    #[error("value is longer than {VALUE_BYTES} bytes")]
    ValueTooLong,
    /// There are more than [`KEYS`] keys.
    #[error("more than {KEYS} keys in one command")]
    TooManyKeys,
    /// There are more than [`OPERATIONS`] operations.
    #[error("more than {OPERATIONS} commands in one transaction")]
    TooManyOperations,
    /// The command is larger than [`COMMAND_BYTES`].
    #[error("command is larger than {COMMAND_BYTES} bytes")]
    CommandTooLarge,
    /// The reply is larger than [`REPLY_BYTES`].
    #[error("reply is larger than {REPLY_BYTES} bytes")]
    ReplyTooLarge,
    /// The keyspace is full.
    #[error(
        "the keyspace is full: delete keys, let some expire, or raise the limit with \
         `quorate limits --key-bytes N`"
    )]
    Full,
    /// The value is not a decimal integer of 64 bits.
    #[error("value is not an integer or out of range")]
    NotAnInteger,
    /// The sum does not fit into 64 bits.
    #[error("increment or decrement would overflow")]
    Overflow,
    /// The value is of another kind than the operation expects.
    #[error("Operation against a key holding the wrong kind of value")]
    WrongType,
    /// The arguments of a command on a collection are invalid.
    #[error("syntax error")]
    Syntax,
    /// A score is not a number.
    #[error("value is not a valid float")]
    NotAFloat,
    /// The list does not exist.
    #[error("no such key")]
    NoSuchKey,
    /// An index is beyond the list, or a count is negative.
    #[error("index out of range")]
    IndexOutOfRange,
    /// The bytes are not a value of this kind.
    #[error("DUMP payload version or checksum are wrong")]
    Malformed,
    /// The ID of an entry is not higher than that of the last one in its stream.
    #[error("The ID specified in XADD is equal or smaller than the target stream top item")]
    IdTooLow,
    /// The commands of a transaction use more than [`SEARCHED_BYTES`] of collections.
    #[error("too many commands on large collections in one transaction: use several")]
    TooMuchWork,
    /// A collection is larger than [`COLLECTION_BYTES`].
    #[error("the collection is larger than {COLLECTION_BYTES} bytes: distribute it over several keys")]
    CollectionTooLarge,
    /// The write would create a key whose name a lock session holds.
    #[error("a session holds a lock with the name of this key: wait, or use another name")]
    HeldBySession,
    /// The keys of a tenant would exceed its [share](crate::account).
    #[error(
        "this user has reached its share of the keyspace: the limit is a quarter of `key-bytes`, or less if \
         the keyspace is nearly full; delete keys, let some expire, or raise the limit with \
         `quorate limits --key-bytes N`"
    )]
    ShareFull,
    /// A tenant would grow a collection beyond [`TENANT_COLLECTION_BYTES`].
    #[error(
        "the limit of this user for a collection is {TENANT_COLLECTION_BYTES} bytes: \
         distribute it over several keys"
    )]
    TenantCollectionTooLarge,
}

/// Counts the bytes of a command, and stops at the first limit that it exceeds.
#[derive(Default)]
pub(super) struct SizeCheck {
    bytes: usize,
}

impl SizeCheck {
    pub(super) fn key(&mut self, key: &Blob) -> Result<(), OperationError> {
        self.add(key, KEY_BYTES, OperationError::KeyTooLong)
    }

    pub(super) fn value(&mut self, value: &Blob) -> Result<(), OperationError> {
        self.add(value, VALUE_BYTES, OperationError::ValueTooLong)
    }

    pub(super) fn values(&mut self, values: &[Blob]) -> Result<(), OperationError> {
        for value in values {
            self.value(value)?;
        }
        Ok(())
    }

    pub(super) fn keys(&mut self, keys: &[Blob]) -> Result<(), OperationError> {
        within(keys.len(), KEYS, OperationError::TooManyKeys)?;
        for key in keys {
            self.key(key)?;
        }
        Ok(())
    }

    pub(super) fn items(&mut self, items: &[(Blob, Blob)]) -> Result<(), OperationError> {
        within(items.len(), KEYS, OperationError::TooManyKeys)?;
        for (key, value) in items {
            self.key(key)?;
            self.value(value)?;
        }
        Ok(())
    }

    pub(super) fn watched(&mut self, count: usize) -> Result<(), OperationError> {
        self.bytes = self.bytes.saturating_add(count.saturating_mul(FRAMING));
        within(count, KEYS, OperationError::TooManyKeys)
    }

    pub(super) fn operations(&mut self, count: usize) -> Result<(), OperationError> {
        self.bytes = self.bytes.saturating_add(count.saturating_mul(FRAMING));
        within(count, OPERATIONS, OperationError::TooManyOperations)
    }

    pub(super) fn check(&self) -> Result<(), OperationError> {
        within(self.bytes, COMMAND_BYTES, OperationError::CommandTooLarge)
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes.saturating_add(FRAMING)
    }

    fn add(&mut self, blob: &Blob, limit: usize, error: OperationError) -> Result<(), OperationError> {
        self.bytes = self.bytes.saturating_add(blob.len()).saturating_add(FRAMING);
        within(blob.len(), limit, error)
    }
}

fn within(size: usize, limit: usize, error: OperationError) -> Result<(), OperationError> {
    if size <= limit { Ok(()) } else { Err(error) }
}
