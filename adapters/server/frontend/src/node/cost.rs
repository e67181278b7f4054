//! Estimates the processor time that a request takes in the machine of one node.
//!
//! The machine processes the requests of all users in batches, so a stopwatch could not attribute its time to
//! one user.

use quorate::Command as _;
use quorate::transaction::{Outcome, Request};
use quorate_kv::keyspace::limits::{REPLY_BYTES, TENANT_COLLECTION_BYTES};
use quorate_kv::keyspace::{
    self, Blob, CollectionCommand, Operation, OperationError, OperationReply, Query, Reply, SetCommand,
    Transaction, WriteOperation,
};
use quorate_kv::service::{self, Command, QueryReply, Service};
use std::time::Duration;

/// Nanoseconds for a request about keys, for one about locks or sagas, and for each group of a transaction.
const REQUEST: usize = 1_000;
const TABLE_REQUEST: usize = 10_000;
const PARTICIPANT: usize = 10_000;
/// Nanoseconds for each key that is read, and for each key or argument that is written.
const READ: usize = 300;
const WRITE: usize = 2_000;
/// Nanoseconds for each byte of a command. The network and the disk are scarcer than the processor here.
const LOGGED_BYTE: usize = 16;
/// Nanoseconds for each byte of the name of a channel, which all patterns are compared with.
const CHANNEL_BYTE: usize = 50;
/// Nanoseconds for each byte of a collection that is searched, and for each element of a reply.
const SEARCHED_BYTE: usize = 2;
const LISTED: usize = 100;
/// Nanoseconds for each member of a range that is removed. If the range is large, the set is rebuilt instead.
const REMOVED: usize = 10_000;
const REBUILT_BYTE: usize = 4;
const MIN_ELEMENT_BYTES: usize = 4;

/// The cost of a request, as far as it is known before the request runs.
#[derive(Debug, Default)]
pub(super) struct Cost {
    nanos: usize,
    /// The number of keys and arguments.
    items: usize,
    /// The number of members that `SPOP` asks for.
    drawn: usize,
    /// The request commits the writes of a script. Running the script has already been charged.
    is_script: bool,
    /// The keys of the collections whose sizes determine the remaining cost.
    pub(super) collections: Vec<Blob>,
    searches: usize,
    removals: usize,
    /// The number of queries, if the request is a batch.
    batched: usize,
    /// The request lists keys of the keyspace.
    pub(super) is_scan: bool,
}

impl Cost {
    pub(super) fn of(request: &Request<Service>) -> Self {
        let mut cost = Self { nanos: REQUEST, ..Self::default() };
        match request {
            Request::Command { command, .. } => {
                cost.nanos += command.size_bytes() * LOGGED_BYTE;
                match command {
                    Command::Keyspace(command, _) | Command::Pipelined(_, command, _) => match command {
                        keyspace::Command::Write(write) => cost.add_write(write),
                        keyspace::Command::Transaction(transaction) => cost.add_transaction(transaction),
                    },
                    _ => cost.nanos += TABLE_REQUEST,
                }
            }
            Request::Transact { write_sets } => {
                for (_, part) in write_sets {
                    cost.nanos += PARTICIPANT + part.size_bytes() * LOGGED_BYTE;
                    cost.add_transaction(&part.transaction);
                    cost.is_script = part.requires_all;
                }
                // Each key is locked, prepared and released.
                cost.nanos += cost.items * 2 * WRITE;
            }
            Request::Query { query: service::Query::Keyspace(query), .. } => cost.add_query(query),
            Request::Query { query: service::Query::Batch(queries), .. } => {
                cost.batched = queries.len();
                for query in queries {
                    cost.add_query(query);
                }
            }
            Request::Query { .. } | Request::DecideHeuristically { .. } => cost.nanos += TABLE_REQUEST,
        }
        cost
    }

    /// The number of keys, arguments and drawn members, if the largest collection has this size.
    pub(super) fn items(&self, largest_bytes: usize) -> usize {
        self.items + self.drawn.min(self.max_elements(largest_bytes))
    }

    const fn max_elements(&self, largest_bytes: usize) -> usize {
        self.collections.len().saturating_mul(largest_bytes / MIN_ELEMENT_BYTES)
    }

    /// The estimated time of the request, given the size of its largest collection. Each search counts with
    /// that size, because a transaction can copy the largest collection to any of its keys.
    pub(super) fn time(&self, largest_bytes: usize) -> Duration {
        let searched_bytes =
            self.searches.saturating_mul(largest_bytes).min(TENANT_COLLECTION_BYTES.max(largest_bytes));
        Duration::from_nanos((self.nanos + searched_bytes * SEARCHED_BYTE) as u64)
    }

    /// The additional time, which is known only once the request has its replies.
    pub(super) fn time_of(&self, outcome: &Outcome<Service>, largest_bytes: usize) -> Duration {
        /// The most elements that fit into a reply.
        const MAX_REPLY_ELEMENTS: usize = REPLY_BYTES / MIN_ELEMENT_BYTES;

        let mut listed = 0;
        // The sum of the integer replies, which include the numbers of removed members.
        let mut counted = 0_usize;
        let mut add = |reply: &OperationReply| match reply {
            OperationReply::Values(values) => listed += values.len(),
            OperationReply::Keys { keys, .. } => listed += keys.len(),
            OperationReply::Error(OperationError::ReplyTooLarge) => listed += MAX_REPLY_ELEMENTS,
            OperationReply::Integer(count) => counted = counted.saturating_add(count.unsigned_abs() as usize),
            _ => {}
        };
        match outcome {
            _ if self.hides_work(outcome) => listed = self.max_elements(largest_bytes),
            Outcome::Applied { reply: service::Reply::Keyspace(Reply::Operation(reply)), .. }
            | Outcome::Queried(QueryReply::Keyspace(reply)) => add(reply),
            Outcome::Applied { reply: service::Reply::Keyspace(Reply::Transaction(replies)), .. }
            | Outcome::Queried(QueryReply::Batch(replies, _)) => {
                for reply in replies {
                    add(reply);
                }
            }
            Outcome::Committed { results } => {
                for reply in results.iter().flatten() {
                    add(reply);
                }
            }
            _ => {}
        }

        let listing = listed.min(2 * MAX_REPLY_ELEMENTS) * LISTED;
        let removing = counted.saturating_add(listed).saturating_mul(REMOVED);
        let rebuilding = self.removals.saturating_mul(largest_bytes * REBUILT_BYTE);
        let drawing = self.drawn.min(listed) * WRITE;
        Duration::from_nanos((listing + removing.min(rebuilding) + drawing) as u64)
    }

    /// Returns true if the machine may have dropped replies: those of a transaction that was rolled back, or
    /// a reply that was too large for its batch. Such a request is charged for the most elements that it
    /// could have listed.
    fn hides_work(&self, outcome: &Outcome<Service>) -> bool {
        match outcome {
            Outcome::Applied { reply: service::Reply::Keyspace(Reply::Operation(reply)), .. } => {
                matches!(reply, OperationReply::Error(_))
            }
            Outcome::Aborted { .. } => !self.is_script,
            Outcome::Queried(QueryReply::Batch(replies, _)) => replies.len() < self.batched,
            _ => false,
        }
    }

    fn add_transaction(&mut self, transaction: &Transaction) {
        self.add_items(transaction.watched.len(), READ);
        for operation in &transaction.operations {
            match operation {
                Operation::Write(write) => self.add_write(write),
                Operation::Query(query) => self.add_query(query),
            }
        }
    }

    fn add_write(&mut self, write: &WriteOperation) {
        write.keys(&mut |_| self.add_items(1, WRITE));
        match write {
            WriteOperation::Collection { key, command, arguments } => {
                self.add_collection(key, *command, arguments)
            }
            WriteOperation::Copy { from, .. } => self.collections.push(from.clone()),
            WriteOperation::Publish(message) => {
                self.add_items(1, WRITE + message.channel.len() * CHANNEL_BYTE)
            }
            _ => {}
        }
    }

    fn add_query(&mut self, query: &Query) {
        query.keys(&mut |_| self.add_items(1, READ));
        match query {
            Query::Collection { key, command, arguments } => self.add_collection(key, *command, arguments),
            Query::Scan { .. } => self.is_scan = true,
            _ => {}
        }
    }

    fn add_collection(&mut self, key: &Blob, command: CollectionCommand, arguments: &[Blob]) {
        self.add_items(arguments.len(), WRITE);

        if let CollectionCommand::Set(SetCommand::Pop) = command
            && let [count, _seed] = arguments
        {
            let count = str::from_utf8(count).ok().and_then(|count| count.parse().ok());
            self.drawn = self.drawn.saturating_add(count.unwrap_or(0));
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
