//! The requests that a node admits in each group.

use crate::admission::Admission;
use crate::machine::{IN_FLIGHT, MAX_TRANSACTIONS, MIN_WINDOW_BYTES, REQUESTS};
use quorate::transaction::{Request, Transactional};
use quorate::{Command as _, saga};
use quorate_kv::keyspace::WriteSet;
use quorate_kv::keyspace::limits::ITEM_BYTES;
use quorate_kv::service::{self, LockCommand, Service};

/// Maximum number of client commands and of queries in flight in a group. The machine reserves a quarter of
/// its capacity for commands of transactions and refuses clients beyond the rest. This limit also leaves room
/// for two commands of each transaction, its current one and one of its predecessor, so that admission
/// control queues requests before the machine refuses them.
const MAX_COMMANDS: usize = IN_FLIGHT - IN_FLIGHT / 4 - 2 * MAX_TRANSACTIONS;
/// Part of them for commands that add nothing: see [`GroupAdmission::of`].
const MAX_PRIORITY: usize = MAX_COMMANDS / 4;
const MAX_QUERIES: usize = REQUESTS - REQUESTS / 4;
/// Maximum size of client commands in flight in a group, and of transactions in flight on a node. Together
/// they are the three quarters that the machine allows in the smallest log window. Large transactions
/// therefore queue before they start: if all started at once, none would finish in time.
const COMMANDS_BYTES: usize = MIN_WINDOW_BYTES as usize / 8 * 3;
pub(crate) const TRANSACTIONS_BYTES: usize = COMMANDS_BYTES;

/// Requests of a group on this node.
#[derive(Debug)]
pub(crate) struct GroupAdmission {
    pub(crate) commands: Admission,
    pub(crate) priority: Admission,
    pub(crate) queries: Admission,
}

impl Default for GroupAdmission {
    fn default() -> Self {
        Self {
            commands: Admission::new(MAX_COMMANDS - MAX_PRIORITY, COMMANDS_BYTES / 4 * 3),
            priority: Admission::new(MAX_PRIORITY, COMMANDS_BYTES / 4),
            queries: Admission::new(MAX_QUERIES, MAX_QUERIES),
        }
    }
}

impl GroupAdmission {
    /// The permits for a command. Those that renew or release something have their own, so that a flood of others does not
    /// delay them.
    pub(crate) fn of(&self, command: &service::Command) -> &Admission {
        let has_priority = match command {
            service::Command::Keyspace(command) | service::Command::Pipelined(_, command) => {
                !command.adds_data()
            }
            service::Command::Lock(command) => {
                command.acquires().is_none() && !matches!(command, LockCommand::Open { .. })
            }
            service::Command::Saga(command) => !matches!(**command, saga::Command::Start { .. }),
        };
        if has_priority { &self.priority } else { &self.commands }
    }
}

/// Size of a request for admission control, in bytes.
pub(crate) fn weight(request: &Request<Service>) -> usize {
    match request {
        Request::Command { command, .. } => command.size_bytes(),
        Request::Transact { write_sets } => write_sets.iter().map(|(_, part)| part_weight(part)).sum(),
        Request::Query { .. } | Request::DecideHeuristically { .. } => 0,
    }
}

/// Counts each key extra: it costs work when the write set is prepared, and again when it is decided.
fn part_weight(part: &WriteSet) -> usize {
    let mut weight = part.size_bytes();
    <Service>::keys(part, &mut |_, _| weight += ITEM_BYTES);
    weight
}
