//! The machine under a replica. It is the same for all applications.

use std::time::Duration;

use quorate::cluster::{Identity, Level};
use quorate::codec;
use quorate::exactly_once::sequencer::{Commands, Encoded, Sequencer};
use quorate::replicated::{Request, Settings};
use quorate::space::Heap;
use quorate::{CommandIndex, NodeId, Replicated, raft};

use super::nesting;
use crate::admin::{LimitsReport, TableUsage};
use crate::backup::{self, Layout};
use crate::error::{Error, ErrorKind};
use crate::replica::{MAX_COMMAND_BYTES, StateMachine};
use crate::storage::{Contents, Storage, StorageError};

/// Maximum number of members. The log also has capacity for one replacement of each member.
pub(crate) const MAX_MEMBERS: usize = 15;
/// Limits of the log in memory. A snapshot is due when the log reaches half of either limit.
const LOG_ENTRIES: usize = 1 << 18;
const LOG_BYTES: u64 = 64 << 20;
/// A smaller log in memory would hold too few of the largest commands.
const MIN_LOG_BYTES: u64 = 4 << 20;
/// The default for the log on the disk.
pub(crate) const DISK_LOG_BYTES: u64 = 8 << 30;
const CHUNK_BYTES: usize = 1 << 20;
/// One session for each run of a node, including runs that have ended.
const SESSIONS: usize = 64;
/// Log entries of one node that are in flight. Further ones wait.
const IN_FLIGHT: usize = 4096;

/// The single byte that forms the body of a snapshot without a state. Any other body has the version of the
/// state, the applied index, the length of the journal, the journal, and the state.
pub(crate) const NO_STATE: u8 = 0;

pub(crate) type Space = Heap<{ 2 * MAX_MEMBERS + 1 }, LOG_ENTRIES, CHUNK_BYTES, { 2 * IN_FLIGHT }>;

/// The machine that a node runs for a replica.
pub type CommandLog = Replicated<Sequencer, Space, SESSIONS, IN_FLIGHT>;

/// An arbitrary election timeout, for machines that only load stored data and never run.
const ANY_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) const LAYOUT: Layout<CommandLog> = Layout {
    settings: || settings(ANY_TIMEOUT, false),
    // The lock table grows with its limits, so only the format of a snapshot bounds the head.
    max_head_bytes: u32::MAX as u64,
    has_body: true,
    highest_token: |log| log.application().last_assigned().to_log(),
    // The decisions of a service are in the body.
    begin_recovery: |_| {},
    doubt_decisions_after: |_, _| {},
};

/// Writes the first snapshot of a new cluster. It needs no state, because it contains no entry.
pub(crate) fn write_empty_state(
    storage: &mut dyn Storage,
    identity: &Identity,
) -> Result<Contents, StorageError> {
    let settings = (LAYOUT.settings)();
    backup::write_empty_state::<Sequencer, Space, SESSIONS, IN_FLIGHT>(
        storage,
        identity,
        &settings,
        Some(&[NO_STATE]),
    )
}

/// Encodes a command of the application for the log.
pub(crate) fn encode_command<S: StateMachine>(command: &S::Command) -> Result<Encoded, Error> {
    let version = S::version_of(command);
    if version > S::VERSION {
        let reason = format!("`version_of` is {version} for the command: raise `VERSION` to that");
        return Err(Error::new(ErrorKind::Refused, reason));
    }

    // The version does not depend on the active one, so a retry after an upgrade has the same bytes.
    // Rule since.command: A command that sets a marked field belongs to the version of that field.
    let version = version.max(codec::lossless_version(command));
    // A command that no node could decode does not enter the log.
    let bytes = nesting::encode_in("the command", version, command)?;
    if bytes.len() > MAX_COMMAND_BYTES {
        let size = bytes.len();
        let reason =
            format!("the command has {size} bytes: split it into parts of {MAX_COMMAND_BYTES} at most");
        return Err(Error::new(ErrorKind::Refused, reason));
    }
    Ok(Encoded { version, bytes, id: None, fence: None })
}

pub(crate) fn version_of(request: &Request<Sequencer>) -> u8 {
    let Request::Command(operation) = request else { return 0 };
    operation.commands().map_or(0, Commands::version)
}

/// The limits that the lock table has for the guards of a cluster at this `level`, and their use.
pub(crate) fn limits_of(log: &CommandLog, level: Level) -> LimitsReport {
    let sequencer = log.application();
    let is_shared = level >= Level::SHARED_SESSIONS;
    let limits = if is_shared { sequencer.lock_capacity() } else { sequencer.locks().capacity() };

    let totals = sequencer.locks().totals();
    let usage = |used: u32, limit: usize| TableUsage { used: used.into(), limit: limit as u64 };
    LimitsReport {
        locks: TableUsage { used: sequencer.locks().used_locks() as u64, limit: limits.locks as u64 },
        waiters: usage(totals.waiters, limits.waiters),
        sessions: usage(totals.sessions, limits.sessions),
        key_bytes: None,
    }
}

/// An index that each command exceeds if it is not committed yet.
pub(crate) fn last_committed_command(log: &CommandLog) -> CommandIndex {
    // Clients count commands and not entries, as the table of executed commands does.
    let assigned = log.application().last_assigned();
    assigned.max(CommandIndex::from_log(log.status().commit))
}

/// The settings of a node without an ID.
pub(crate) fn settings(election_timeout: Duration, is_state_durable: bool) -> Settings<Space> {
    let raft = raft::Config {
        election_timeout,
        heartbeat_interval: election_timeout / 5,
        // The largest command has to fit into one message, with 4 KiB for the fields around it.
        append_bytes: MAX_COMMAND_BYTES + (4 << 10),
        inflight_bytes: 4 << 20,
        record_bytes: 4 << 20,
        window_bytes: LOG_BYTES,
        ..raft::Config::joining(NodeId::new(1))
    };
    let mut settings = Settings::with_raft(raft);
    settings.is_state_durable = is_state_durable;
    settings.log_bytes = DISK_LOG_BYTES;
    settings
}

/// Limits the log in memory.
pub(crate) fn set_window(settings: &mut Settings<Space>, window_bytes: usize) {
    settings.raft.window_bytes = (window_bytes as u64).clamp(MIN_LOG_BYTES, LOG_BYTES);
    settings.snapshot_bytes = settings.raft.window_bytes / 2;
}

/// The options of the log on disk. One checkpoint holds all entries that are not applied yet, so a record may
/// be as large as the log in memory.
pub(crate) fn disk_options() -> quorate_disk::Options {
    quorate_disk::Options::for_window(LOG_BYTES)
}
