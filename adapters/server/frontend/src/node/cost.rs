//! Estimates the processor time that a request takes in the machine of one node.
//!
//! The machine processes the requests of all users in batches, so a stopwatch could not attribute its time to
//! one user.

use quorate::Command as _;
use quorate::replicated::{Outcome, Request};
use quorate_kv::keyspace::limits::{REPLY_BYTES, TENANT_COLLECTION_BYTES};
use quorate_kv::keyspace::{
    self, Blob, CollectionCommand, Operation, OperationError, OperationReply, Query, Reply, SetCommand,
    Transaction, WriteOperation,
};
use quorate_kv::service::{self, Command, QueryReply, Service};
use std::time::Duration;

/// Nanoseconds for a request about keys, and for one about locks or sagas.
const REQUEST_NANOS: usize = 1_000;
const TABLE_REQUEST_NANOS: usize = 10_000;
/// Nanoseconds for each key that is read, and for each key or argument that is written.
const READ_NANOS: usize = 300;
const WRITE_NANOS: usize = 2_000;
/// Nanoseconds for each byte of a command. This rate reflects the network and the disk, which limit logging
/// more than the processor does.
const LOGGED_BYTE_NANOS: usize = 16;
/// Nanoseconds for each byte of a channel name in `PUBLISH`. The name is compared with all subscribed
/// patterns.
const CHANNEL_BYTE_NANOS: usize = 50;
/// Nanoseconds for each byte of a collection that is searched, and for each element of a reply.
const SEARCHED_BYTE_NANOS: usize = 2;
const LISTED_NANOS: usize = 100;
/// Nanoseconds for each member of a range that is removed. If the range is large, the set is rebuilt instead,
/// with its index for scans.
const REMOVED_NANOS: usize = 15_000;
const REBUILT_BYTE_NANOS: usize = 8;
const MIN_ELEMENT_BYTES: usize = 4;

/// The cost of a request, as far as it is known before the request runs.
#[derive(Debug, Default)]
pub(super) struct Cost {
    nanos: usize,
    /// The number of keys and arguments.
    items: usize,
    /// The number of members that `SPOP` asks for.
    spop_count: usize,
    /// The request commits the writes of a script. Running the script has already been charged.
    is_script: bool,
    /// The keys of the collections whose sizes determine the remaining cost.
    pub(super) collections: Vec<Blob>,
    searches: usize,
    removals: usize,
    /// The number of queries, if the request is a batch.
    batch_len: usize,
    /// The request lists keys of the keyspace.
    pub(super) is_scan: bool,
}

impl Cost {
    /// Estimates the cost of a request from its keys, arguments and size.
    pub(super) fn of(request: &Request<Service>) -> Self {
        let mut cost = Self { nanos: REQUEST_NANOS, ..Self::default() };
        match request {
            Request::Command(command) => {
                cost.nanos += command.size_bytes() * LOGGED_BYTE_NANOS;
                match command {
                    Command::Keyspace(command, _) => match command {
                        keyspace::Command::Write(write) => cost.add_write(write),
                        keyspace::Command::Transaction(transaction) => cost.add_transaction(transaction),
                        keyspace::Command::Optimistic(transaction) => {
                            cost.is_script = true;
                            cost.add_transaction(transaction);
                        }
                    },
                    _ => cost.nanos += TABLE_REQUEST_NANOS,
                }
            }
            Request::Query(service::Query::Keyspace(query)) => cost.add_query(query),
            Request::Query(service::Query::Batch(queries)) => {
                cost.batch_len = queries.len();
                for query in queries {
                    cost.add_query(query);
                }
            }
            Request::Query(_) | Request::ChangeMembership(_) => cost.nanos += TABLE_REQUEST_NANOS,
        }
        cost
    }

    /// The number of keys, arguments, and members that `SPOP` can remove. `largest_bytes` is the size of the
    /// request's largest collection.
    pub(super) fn items(&self, largest_bytes: usize) -> usize {
        self.items + self.spop_count.min(self.max_elements(largest_bytes))
    }

    const fn max_elements(&self, largest_bytes: usize) -> usize {
        self.collections.len().saturating_mul(largest_bytes / MIN_ELEMENT_BYTES)
    }

    /// The time that is charged before the request runs. `largest_bytes` is the size of the request's largest
    /// collection. Every search is assumed to cover that size, because a transaction can copy the largest
    /// collection to any of its keys.
    pub(super) fn time(&self, largest_bytes: usize) -> Duration {
        let searched_bytes =
            self.searches.saturating_mul(largest_bytes).min(TENANT_COLLECTION_BYTES.max(largest_bytes));
        Duration::from_nanos((self.nanos + searched_bytes * SEARCHED_BYTE_NANOS) as u64)
    }

    /// The time that is charged after the request has run. It covers the work that only the outcome reveals:
    /// listing elements, removing ranges, and popping members.
    pub(super) fn time_of(&self, outcome: &Outcome<Service>, largest_bytes: usize) -> Duration {
        /// The most elements that fit into a reply.
        const MAX_REPLY_ELEMENTS: usize = REPLY_BYTES / MIN_ELEMENT_BYTES;

        let mut listed = 0;
        // The sum of the integer replies, which include the numbers of removed members.
        let mut integer_sum = 0_usize;
        let mut count_reply = |reply: &OperationReply| match reply {
            OperationReply::Values(values) => listed += values.len(),
            OperationReply::Keys { keys, .. } => listed += keys.len(),
            OperationReply::Error(OperationError::ReplyTooLarge) => listed += MAX_REPLY_ELEMENTS,
            OperationReply::Integer(count) => {
                integer_sum = integer_sum.saturating_add(count.unsigned_abs() as usize)
            }
            _ => {}
        };
        match outcome {
            _ if self.hides_work(outcome) => listed = self.max_elements(largest_bytes),
            Outcome::Applied { reply: service::Reply::Keyspace(Reply::Operation(reply)), .. }
            | Outcome::Queried(QueryReply::Keyspace(reply)) => count_reply(reply),
            Outcome::Applied { reply: service::Reply::Keyspace(Reply::Transaction(replies)), .. }
            | Outcome::Queried(QueryReply::Batch(replies, _)) => {
                for reply in replies {
                    count_reply(reply);
                }
            }
            _ => {}
        }

        let listing_nanos = listed.min(2 * MAX_REPLY_ELEMENTS) * LISTED_NANOS;
        let removal_nanos = integer_sum.saturating_add(listed).saturating_mul(REMOVED_NANOS);
        let rebuild_nanos = self.removals.saturating_mul(largest_bytes * REBUILT_BYTE_NANOS);
        let spop_nanos = self.spop_count.min(listed) * WRITE_NANOS;
        // A range is removed either member by member or by rebuilding the set, so the cheaper estimate is
        // charged.
        Duration::from_nanos((listing_nanos + removal_nanos.min(rebuild_nanos) + spop_nanos) as u64)
    }

    /// Returns true if the machine may have dropped replies: those of a transaction that was rolled back, or
    /// a reply that was too large for its batch. Such a request is charged for the most elements that it
    /// could have listed.
    fn hides_work(&self, outcome: &Outcome<Service>) -> bool {
        match outcome {
            Outcome::Applied { reply: service::Reply::Keyspace(Reply::Operation(reply)), .. } => {
                matches!(reply, OperationReply::Error(_)) && !self.is_script
            }
            Outcome::Queried(QueryReply::Batch(replies, _)) => replies.len() < self.batch_len,
            _ => false,
        }
    }

    fn add_transaction(&mut self, transaction: &Transaction) {
        self.add_items(transaction.watched.len(), READ_NANOS);
        for operation in &transaction.operations {
            match operation {
                Operation::Write(write) => self.add_write(write),
                Operation::Query(query) => self.add_query(query),
            }
        }
    }

    fn add_write(&mut self, write: &WriteOperation) {
        write.keys(&mut |_| self.add_items(1, WRITE_NANOS));
        match write {
            WriteOperation::Collection { key, command, arguments } => {
                self.add_collection(key, *command, arguments)
            }
            // The string is copied, which counts like a search.
            WriteOperation::Append { key, .. } => {
                self.searches += 1;
                self.collections.push(key.clone());
            }
            WriteOperation::Copy { from, .. } => self.collections.push(from.clone()),
            WriteOperation::Publish(message) => {
                self.add_items(1, WRITE_NANOS + message.channel.len() * CHANNEL_BYTE_NANOS)
            }
            _ => {}
        }
    }

    fn add_query(&mut self, query: &Query) {
        query.keys(&mut |_| self.add_items(1, READ_NANOS));
        match query {
            Query::Collection { key, command, arguments } => self.add_collection(key, *command, arguments),
            Query::Scan(_) => self.is_scan = true,
            _ => {}
        }
    }

    /// Adds the cost of a command on a collection. Records the key if the cost depends on the collection's
    /// size.
    fn add_collection(&mut self, key: &Blob, command: CollectionCommand, arguments: &[Blob]) {
        self.add_items(arguments.len(), WRITE_NANOS);

        if let CollectionCommand::Set(SetCommand::Pop) = command
            && let [count, _seed] = arguments
        {
            let count = str::from_utf8(count).ok().and_then(|count| count.parse().ok());
            self.spop_count = self.spop_count.saturating_add(count.unwrap_or(0));
        }

        let removes_many = command.removes_many(arguments);
        if removes_many {
            self.removals += 1;
        }
        let searches = command.searches(arguments);
        if searches {
            self.searches += 1;
        }

        if searches || command.returns_elements(arguments) || removes_many {
            self.collections.push(key.clone());
        }
    }

    const fn add_items(&mut self, count: usize, nanos: usize) {
        self.items += count;
        self.nanos += count * nanos;
    }
}
