//! Splits commands and queries whose keys are in several groups, and merges the replies.
//!
//! The merged reply is the same as if all keys were in one group, with two exceptions. First, the limits
//! apply to each group separately. Second, if the replies together exceed the size limit, the error may
//! replace the reply to a different operation.

use super::limits::{OperationError, REPLY_BYTES};
use super::{
    AbortReason, Blob, Command, Operation, OperationReply, Query, Reply, Transaction, WriteOperation,
    WriteSet, cap_reply_bytes,
};
use alloc::vec::{self, Vec};
use core::mem;
use quorate::GroupId;

/// Result of splitting a command or query by group.
///
/// ```
/// use quorate::GroupId;
/// use quorate_kv::keyspace::{OperationReply, WriteOperation, Command, Reply, Split};
///
/// let group = |key: &[u8]| GroupId::new(key.len() as u64);
/// let delete = |keys: &[&str]| {
///     Command::Write(WriteOperation::Delete { keys: keys.iter().map(|&key| key.into()).collect() })
/// };
/// let near = delete(&["a", "b"]);
/// let far = delete(&["a", "b", "long"]);
/// assert_eq!(near.clone().split(group), Ok(Split::SingleGroup(GroupId::new(1), near)));
///
/// let Ok(Split::MultiGroup(write_sets, merge)) = far.split(group) else { panic!("two groups") };
/// assert_eq!(write_sets.iter().map(|(group, _)| group.get()).collect::<Vec<_>>(), [1, 4]);
///
/// // Both groups have committed:
/// let results = vec![vec![OperationReply::Integer(2)], vec![OperationReply::Integer(1)]];
/// assert_eq!(merge.committed(results), Some(Reply::Operation(OperationReply::Integer(3))));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Split<T> {
    /// All keys are in this group. Commands without keys go to the default group. So do all published
    /// messages, even in a transaction that has keys.
    SingleGroup(GroupId, T),
    /// The write set of each group that has some of the keys, and the way to merge their replies.
    MultiGroup(Vec<(GroupId, WriteSet)>, ReplyMerge),
}

/// Merges the replies of the groups into one reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyMerge {
    operations: Vec<OperationPieces>,
    /// True if the command was a single operation, not a transaction.
    is_single_operation: bool,
}

/// The pieces into which one operation was split, one for each group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct OperationPieces {
    /// For each piece, the index of its write set, and the index of the piece among the operations of that
    /// write set.
    positions: Vec<(usize, usize)>,
    /// For each key of the operation, the index of its piece.
    piece_of_key: Vec<usize>,
    /// True if the operation changes nothing, so that an error may replace a reply that is too large.
    is_query: bool,
}

impl Command {
    /// Splits the command by group. Allocates nothing if all keys are in one group.
    ///
    /// A transaction with [`Query::Stats`] or [`Query::Scan`] concerns all groups and cannot be split.
    ///
    /// # Errors
    /// Returns [`OperationError::CrossGroup`] for a move, a copy or a comparison with keys in several groups,
    /// and if an operation in a transaction depends on keys of several groups.
    pub fn split(self, group_of: impl Fn(&[u8]) -> GroupId) -> Result<Split<Self>, OperationError> {
        let reads_all_groups =
            |operation: &Operation| matches!(operation, Operation::Query(Query::Stats | Query::Scan { .. }));
        if let Self::Transaction(transaction) = &self
            && transaction.operations.iter().any(reads_all_groups)
        {
            return Err(OperationError::CrossGroup);
        }

        let is_message = |write: &WriteOperation| matches!(write, WriteOperation::Publish(_));
        // Rule keyspace.split.messages: All messages are in one log, so that all nodes deliver them in one
        // order.
        let publishes = match &self {
            Self::Write(write) => is_message(write),
            Self::Transaction(transaction) | Self::Optimistic(transaction) => {
                transaction.writes().any(is_message)
            }
        };
        let default_group = match key_groups(|visit| self.keys(&mut |key, _| visit(key)), &group_of) {
            KeyGroups::None => return Ok(Split::SingleGroup(GroupId::default(), self)),
            // The message goes to the default group, so the command spans two groups.
            KeyGroups::One(group) if publishes && group != GroupId::default() => group,
            KeyGroups::One(group) => return Ok(Split::SingleGroup(group, self)),
            KeyGroups::Several { first } => first,
        };

        let mut splitter = Splitter { group_of, default_group, write_sets: Vec::new() };
        let merge = match self {
            Self::Optimistic(_) => return Err(OperationError::CrossGroup),
            Self::Write(write) if !is_divisible(&write) => {
                return Err(OperationError::CrossGroup);
            }
            Self::Write(write) => {
                // Rule keyspace.split: A command that depends on all its keys takes effect in all groups or
                // in none.
                let requires_all = matches!(write, WriteOperation::CreateAll { .. });
                let pieces = splitter.split_write(write);
                for (_, write_set) in &mut splitter.write_sets {
                    write_set.requires_all = requires_all;
                }
                ReplyMerge { operations: alloc::vec![pieces], is_single_operation: true }
            }
            Self::Transaction(Transaction { watched, operations }) => {
                for (key, revision) in watched {
                    let index = splitter.write_set_of(&key);
                    if let Some((_, write_set)) = splitter.write_sets.get_mut(index) {
                        write_set.transaction.watched.push((key, revision));
                    }
                }
                let pieces = operations.into_iter().map(|operation| splitter.split_operation(operation));
                ReplyMerge { operations: pieces.collect::<Result<_, _>>()?, is_single_operation: false }
            }
        };
        Ok(Split::MultiGroup(splitter.write_sets, merge))
    }
}

impl Query {
    /// Splits the query by group. Allocates nothing if all keys are in one group.
    pub fn split(self, group_of: impl Fn(&[u8]) -> GroupId) -> Split<Self> {
        match key_groups(|visit| self.keys(visit), &group_of) {
            KeyGroups::None => Split::SingleGroup(GroupId::default(), self),
            KeyGroups::One(group) => Split::SingleGroup(group, self),
            KeyGroups::Several { first: default_group } => {
                let mut splitter = Splitter { group_of, default_group, write_sets: Vec::new() };
                let operations = alloc::vec![splitter.split_query(self)];
                Split::MultiGroup(splitter.write_sets, ReplyMerge { operations, is_single_operation: true })
            }
        }
    }
}

impl ReplyMerge {
    /// Merges the results of a committed transaction, which come in the order of the write sets. Returns
    /// `None` if the results do not match the write sets.
    pub fn committed(self, mut results: Vec<Vec<OperationReply>>) -> Option<Reply> {
        let mut remaining_bytes = REPLY_BYTES;
        let mut replies = Vec::with_capacity(self.operations.len());
        for OperationPieces { positions, piece_of_key, is_query } in self.operations {
            let mut piece_replies = Vec::with_capacity(positions.len());
            for (write_set, operation) in positions {
                let result = results.get_mut(write_set)?.get_mut(operation)?;
                // Each result is taken once, so the placeholder is never read.
                piece_replies.push(mem::replace(result, OperationReply::ConditionFailed));
            }

            let merged = merge_replies(piece_replies, &piece_of_key)?;
            let reply = if is_query { cap_reply_bytes(merged, &mut remaining_bytes) } else { merged };
            replies.push(reply);
        }

        if self.is_single_operation {
            replies.pop().map(Reply::Operation)
        } else {
            Some(Reply::Transaction(replies))
        }
    }

    /// Returns the reply of an aborted transaction.
    #[must_use]
    pub fn aborted(self, reason: AbortReason) -> Reply {
        match reason {
            AbortReason::Conflict => Reply::Conflict,
            AbortReason::ConditionFailed(reply) => Reply::Operation(reply),
            AbortReason::Error(error) => Reply::Operation(OperationReply::Error(error)),
        }
    }
}

/// The groups that own the keys of a command or query.
#[derive(Clone, Copy)]
enum KeyGroups {
    /// There are no keys.
    None,
    One(GroupId),
    /// `first` is the group of the first key.
    Several {
        first: GroupId,
    },
}

/// Determines whether a command or query has keys in no group, one group or several groups. `visit_keys`
/// calls its argument for each key.
fn key_groups<'k>(
    visit_keys: impl FnOnce(&mut dyn FnMut(&'k Blob)),
    group_of: &impl Fn(&[u8]) -> GroupId,
) -> KeyGroups {
    let mut groups = KeyGroups::None;
    visit_keys(&mut |key| {
        let group = group_of(key);
        match groups {
            KeyGroups::None => groups = KeyGroups::One(group),
            KeyGroups::One(first) if first != group => groups = KeyGroups::Several { first },
            KeyGroups::One(_) | KeyGroups::Several { .. } => (),
        }
    });
    groups
}

/// Write sets under construction.
struct Splitter<P> {
    group_of: P,
    /// Group for operations without keys.
    default_group: GroupId,
    write_sets: Vec<(GroupId, WriteSet)>,
}

impl<P: Fn(&[u8]) -> GroupId> Splitter<P> {
    /// Adds one operation of a transaction to the write sets of the groups that own its keys. Fails if the
    /// operation spans groups and cannot be split.
    fn split_operation(&mut self, operation: Operation) -> Result<OperationPieces, OperationError> {
        match key_groups(|visit| operation.keys(&mut |key, _| visit(key)), &self.group_of) {
            KeyGroups::None if matches!(operation, Operation::Write(WriteOperation::Publish(_))) => {
                Ok(self.unsplit(GroupId::default(), operation))
            }
            KeyGroups::None => Ok(self.unsplit(self.default_group, operation)),
            KeyGroups::One(group) => Ok(self.unsplit(group, operation)),
            KeyGroups::Several { .. } => match operation {
                // Rule keyspace.split.transaction: Within a transaction, a command that depends on all its
                // keys cannot be split.
                Operation::Write(write)
                    if !is_divisible(&write) || matches!(write, WriteOperation::CreateAll { .. }) =>
                {
                    Err(OperationError::CrossGroup)
                }
                Operation::Write(write) => Ok(self.split_write(write)),
                Operation::Query(query) => Ok(self.split_query(query)),
            },
        }
    }

    /// Adds a whole operation to the write set of `group`.
    fn unsplit(&mut self, group: GroupId, operation: Operation) -> OperationPieces {
        let write_set = self.write_set_in(group);
        let is_query = matches!(operation, Operation::Query(_));
        let positions = alloc::vec![self.push(write_set, operation)];
        OperationPieces { positions, piece_of_key: Vec::new(), is_query }
    }

    /// Splits a write of several keys into one write for each group, and adds these writes to the write sets.
    fn split_write(&mut self, write: WriteOperation) -> OperationPieces {
        match write {
            WriteOperation::Delete { keys } => {
                self.split_by_group(keys, identity, |keys| WriteOperation::Delete { keys }.into())
            }
            WriteOperation::CreateAll { keys, value, millis } => {
                self.split_by_group(keys, identity, |keys| {
                    WriteOperation::CreateAll { keys, value: value.clone(), millis }.into()
                })
            }
            WriteOperation::SetAll { items } => {
                self.split_by_group(items, |(key, _)| key, |items| WriteOperation::SetAll { items }.into())
            }
            WriteOperation::Set { .. }
            | WriteOperation::Add { .. }
            | WriteOperation::Expire { .. }
            | WriteOperation::ExpireIf { .. }
            | WriteOperation::ExpireAt { .. }
            | WriteOperation::Persist { .. }
            | WriteOperation::CompareDelete { .. }
            | WriteOperation::CompareExpire { .. }
            | WriteOperation::Publish(_)
            | WriteOperation::Collection { .. }
            | WriteOperation::Restore { .. }
            | WriteOperation::Move(_)
            | WriteOperation::Copy { .. }
            | WriteOperation::CompareOrCreate { .. } => self.unsplit(self.default_group, write.into()),
        }
    }

    /// Splits a query of several keys into one query for each group, and adds these queries to the write
    /// sets.
    fn split_query(&mut self, query: Query) -> OperationPieces {
        let pieces = match query {
            Query::GetAll { keys } => {
                self.split_by_group(keys, identity, |keys| Query::GetAll { keys }.into())
            }
            Query::Exists { keys } => {
                self.split_by_group(keys, identity, |keys| Query::Exists { keys }.into())
            }
            Query::Get { .. }
            | Query::Remaining { .. }
            | Query::RemainingIfEqual { .. }
            | Query::Revision { .. }
            | Query::FencingToken { .. }
            | Query::Item { .. }
            | Query::Scan { .. }
            | Query::Kind { .. }
            | Query::Collection { .. }
            | Query::Stats => self.unsplit(self.default_group, query.into()),
        };
        OperationPieces { is_query: true, ..pieces }
    }

    /// Partitions `items` by the group of their keys. For each group, builds an operation from the items of
    /// that group, and appends the operation to the write set of the group.
    fn split_by_group<T>(
        &mut self,
        items: Vec<T>,
        key_of: impl Fn(&T) -> &Blob,
        build_operation: impl Fn(Vec<T>) -> Operation,
    ) -> OperationPieces {
        // Each piece is the index of a write set, and the items for that write set.
        let mut pieces: Vec<(usize, Vec<T>)> = Vec::new();
        let mut piece_of_key = Vec::with_capacity(items.len());
        for item in items {
            let write_set_index = self.write_set_of(key_of(&item));
            let existing_piece = pieces.iter().position(|(index, _)| *index == write_set_index);
            piece_of_key.push(existing_piece.unwrap_or(pieces.len()));
            match existing_piece.and_then(|piece| pieces.get_mut(piece)) {
                Some((_, piece_items)) => piece_items.push(item),
                None => pieces.push((write_set_index, alloc::vec![item])),
            }
        }

        let positions = pieces
            .into_iter()
            .map(|(write_set_index, items)| self.push(write_set_index, build_operation(items)));
        OperationPieces { positions: positions.collect(), piece_of_key, is_query: false }
    }

    /// Index of the write set of the group that has the key.
    fn write_set_of(&mut self, key: &Blob) -> usize {
        self.write_set_in((self.group_of)(key))
    }

    /// Index of the write set of a group. Adds an empty write set if the group has none.
    fn write_set_in(&mut self, group: GroupId) -> usize {
        if let Some(index) = self.write_sets.iter().position(|(existing, _)| *existing == group) {
            return index;
        }

        let requires_all = false;
        self.write_sets.push((group, WriteSet::new(Transaction::default(), requires_all)));
        self.write_sets.len() - 1
    }

    /// Appends an operation to the write set at `index`. Returns `index` and the position of the operation in
    /// that write set.
    fn push(&mut self, index: usize, operation: Operation) -> (usize, usize) {
        let Some((_, write_set)) = self.write_sets.get_mut(index) else { return (index, 0) };

        let operations = &mut write_set.transaction.operations;
        operations.push(operation);
        (index, operations.len() - 1)
    }
}

const fn identity(key: &Blob) -> &Blob {
    key
}

/// Merges the replies that several groups gave to the pieces of one operation. An error overrides all other
/// replies, integers are summed, and values are put into the order of their keys. Returns `None` if the
/// replies are of different kinds.
fn merge_replies(replies: Vec<OperationReply>, piece_of_key: &[usize]) -> Option<OperationReply> {
    if let Some(OperationReply::Error(error)) =
        replies.iter().find(|reply| matches!(reply, OperationReply::Error(_)))
    {
        return Some(OperationReply::Error(*error));
    }
    if let [OperationReply::Values(_), _, ..] = &replies[..] {
        return merge_values(replies, piece_of_key);
    }

    let mut replies = replies.into_iter();
    let first = replies.next()?;
    replies.try_fold(first, |sum, reply| match (sum, reply) {
        (OperationReply::Done, OperationReply::Done) => Some(OperationReply::Done),
        (OperationReply::Integer(sum), OperationReply::Integer(more)) => {
            Some(OperationReply::Integer(sum.saturating_add(more)))
        }
        (_, _) => None,
    })
}

/// Merges the lists of values from several groups into the order of the requested keys. For each key,
/// `piece_of_key` has the index of the reply that contains its value.
fn merge_values(replies: Vec<OperationReply>, piece_of_key: &[usize]) -> Option<OperationReply> {
    let values =
        |reply| if let OperationReply::Values(values) = reply { Some(values.into_iter()) } else { None };
    let mut pieces: Vec<vec::IntoIter<_>> = replies.into_iter().map(values).collect::<Option<_>>()?;
    let merged = piece_of_key.iter().map(|&piece| pieces.get_mut(piece)?.next());
    merged.collect::<Option<_>>().map(OperationReply::Values)
}

/// Returns true for a write that several groups can execute in pieces, each on its own keys.
const fn is_divisible(write: &WriteOperation) -> bool {
    matches!(
        write,
        WriteOperation::Delete { .. } | WriteOperation::SetAll { .. } | WriteOperation::CreateAll { .. }
    )
}
