//! The order of pipelined requests. The requests of one connection take effect in the order in which they
//! were sent.
//!
//! A request starts when the earlier ones have completed, unless all belong to one [class](CallClass) that
//! preserves their order.
//!
//! A request that has timed out may still take effect. So the next request that uses the cluster waits until
//! the timed-out request is [settled](crate::node::Node::settle), and is refused if settling fails.

use super::call::{BlockingCall, Call};
use crate::node::RequestKind;
use quorate_kv::keyspace::limits::ITEM_BYTES;
use quorate_kv::keyspace::{Command, Operation, Query, Transaction, WriteOperation};

/// Maximum number of concurrent requests of a connection.
const IN_FLIGHT: usize = 128;
/// A request that lists a collection's elements counts as this many requests, because its reply can take
/// several MiB.
const LIST_WEIGHT: usize = 16;
/// A [costly](is_costly) command counts as this many requests, so a connection never has two such commands in
/// flight. The node would apply both without serving other clients in between. Queries need no such limit,
/// because the node executes only as much of a batch as its budget allows.
const COSTLY_WEIGHT: usize = IN_FLIGHT / 2 + 1;
/// A query counts as one additional request for each multiple of this many bytes of keys, which bounds the
/// size of a batch.
const KEY_BYTES_PER_WEIGHT: usize = 4096;

/// Requests that may be in flight together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallClass {
    /// Commands are submitted one after the other, which is their order in the log.
    Commands,
    /// Starts of sagas are submitted one after the other.
    SagaStarts,
    /// Queries are sent as one batch.
    Queries,
    /// Renewals of lock sessions, which may take effect in any order.
    Renewals,
    /// Subscriptions have already taken effect, in order. Only their confirmations are pending.
    Subscriptions,
    /// The reply is already known, and only waits for the replies to earlier requests.
    Reply,
    /// The request completes before the connection handles the next one.
    Alone,
}

impl CallClass {
    pub(super) const fn of(call: &Call) -> Self {
        match call {
            Call::Command(..) => Self::Commands,
            Call::StartSaga(_) => Self::SagaStarts,
            Call::Query(..) => Self::Queries,
            Call::Renew(_) => Self::Renewals,
            Call::Subscribe(..) => Self::Subscriptions,
            Call::Reply(_) => Self::Reply,
            Call::Script(_)
            | Call::Scan(_)
            | Call::Node(_)
            | Call::Blocking(_)
            | Call::Push(_)
            | Call::Close(_) => Self::Alone,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InFlight {
    /// The class that all requests in flight share. `None` if they all have the class `Reply`.
    pub(super) class: Option<CallClass>,
    /// The total weight of the requests, which [`IN_FLIGHT`] limits. An ordinary request weighs 1.
    weight: usize,
}

impl InFlight {
    /// The class and weight of a single call.
    pub(super) fn of(call: &Call) -> Self {
        let mut key_bytes = 0;
        if let Call::Query(query, _) = call {
            query.keys(&mut |key| key_bytes += key.len() + ITEM_BYTES);
        }

        let weight = if matches!(call, Call::Command(command, _) if is_costly(command)) {
            COSTLY_WEIGHT
        } else if lists_elements(call) {
            LIST_WEIGHT
        } else if let Call::Subscribe(_, confirmations) = call {
            1 + confirmations.len() * ITEM_BYTES / KEY_BYTES_PER_WEIGHT
        } else {
            1 + key_bytes / KEY_BYTES_PER_WEIGHT
        };

        Self { class: Some(CallClass::of(call)).filter(|class| *class != CallClass::Reply), weight }
    }

    /// Returns the combined class and weight if `next` may run concurrently with the requests in flight.
    /// Returns `None` if `next` has to wait for them.
    pub(super) fn join(self, next: Self) -> Option<Self> {
        let class = match (self.class, next.class) {
            (Some(CallClass::Alone), _) | (_, Some(CallClass::Alone)) => return None,
            // A known reply must wait for a batch of queries. The batch's replies bypass the queue of pending
            // replies, so the known reply would overtake them.
            (Some(CallClass::Queries), None) => return None,
            (class, None) => class,
            // A query and a command have no common order. If such requests ran concurrently, the later
            // request could overtake the earlier request.
            (Some(class), Some(next)) if class != next => return None,
            (_, next) => next,
        };

        let weight = self.weight + next.weight;
        (weight <= IN_FLIGHT).then_some(Self { class, weight })
    }
}

/// The kind of a request in the metrics.
pub(super) const fn kind(call: &Call) -> RequestKind {
    match call {
        Call::Command(..) | Call::StartSaga(..) | Call::Renew(_) => RequestKind::Write,
        Call::Blocking(BlockingCall::Lock(command)) if command.acquires().is_none() => RequestKind::Write,
        Call::Query(..) => RequestKind::Read,
        Call::Script(_) | Call::Scan(_) => RequestKind::Transaction,
        Call::Blocking(_) | Call::Subscribe(..) | Call::Push(_) | Call::Close(_) => RequestKind::Wait,
        Call::Reply(_) | Call::Node(_) => RequestKind::Local,
    }
}

/// Returns true if a call must wait for earlier requests whose outcome is unknown. A call need not wait if it
/// concerns only this node, or if operators need it to inspect and repair a broken cluster.
pub(super) const fn uses_cluster(call: &Call) -> bool {
    match call {
        Call::Node(command) => command.changes_cluster(),
        Call::Reply(_)
        | Call::Subscribe(..)
        | Call::Push(_)
        | Call::Close(_)
        | Call::Blocking(BlockingCall::LogIn(..) | BlockingCall::LoadScript(_)) => false,
        Call::Command(..)
        | Call::StartSaga(..)
        | Call::Renew(_)
        | Call::Query(..)
        | Call::Script(_)
        | Call::Scan(_)
        | Call::Blocking(_) => true,
    }
}

/// Returns true if a command may go through all elements of a collection, or moves an element of any size.
fn is_costly(command: &Command) -> bool {
    let is_costly_write = |write: &WriteOperation| match write {
        WriteOperation::Collection { command, arguments, .. } => command.searches(arguments),
        WriteOperation::Move(_) => true,
        _ => false,
    };
    match command {
        Command::Write(write) => is_costly_write(write),
        Command::Transaction(transaction) | Command::Optimistic(transaction) => {
            transaction.operations.iter().any(|operation| match operation {
                Operation::Write(write) => is_costly_write(write),
                Operation::Query(Query::Collection { command, arguments, .. }) => command.searches(arguments),
                Operation::Query(_) => false,
            })
        }
    }
}

/// Returns true if the reply to a call can be large, and cannot wait for space as the reply to a query does.
pub(super) fn may_return_values(call: &Call) -> bool {
    match call {
        Call::Command(command @ Command::Write(write), _) => match write {
            WriteOperation::Set { return_previous, .. } => *return_previous,
            WriteOperation::Collection { .. } => !command.adds_data(),
            WriteOperation::Move(_) => true,
            _ => false,
        },
        Call::Command(..) | Call::Script(_) | Call::Scan(_) | Call::Blocking(BlockingCall::Wait(..)) => true,
        Call::Query(..)
        | Call::Renew(_)
        | Call::StartSaga(_)
        | Call::Subscribe(..)
        | Call::Reply(_)
        | Call::Node(_)
        | Call::Blocking(_)
        | Call::Push(_)
        | Call::Close(_) => false,
    }
}

/// Returns true if the reply to a pipelined call can have many elements. Such a reply needs more memory than
/// the collection that it lists.
pub(super) fn lists_elements(call: &Call) -> bool {
    let any_operation_lists = |transaction: &Transaction| {
        transaction.operations.iter().any(|operation| match operation {
            Operation::Write(WriteOperation::Collection { command, arguments, .. })
            | Operation::Query(Query::Collection { command, arguments, .. }) => {
                command.returns_elements(arguments)
            }
            Operation::Write(_) | Operation::Query(_) => false,
        })
    };
    match call {
        Call::Query(Query::Collection { command, arguments, .. }, _)
        | Call::Command(Command::Write(WriteOperation::Collection { command, arguments, .. }), _) => {
            command.returns_elements(arguments)
        }
        // `DUMP` copies a whole value, which may be large.
        Call::Query(Query::Item { .. }, _) => true,
        Call::Command(Command::Transaction(transaction), _) => any_operation_lists(transaction),
        Call::Command(..)
        | Call::Query(..)
        | Call::Renew(_)
        | Call::StartSaga(..)
        | Call::Subscribe(..)
        | Call::Reply(_)
        // The calls below are never in flight together with other calls, so their weight does not matter.
        | Call::Node(_)
        | Call::Script(_)
        | Call::Scan(_)
        | Call::Blocking(_)
        | Call::Push(_)
        | Call::Close(_) => false,
    }
}
