//! The machine of a node: its type, its limits and its settings.

use super::{REQUEST_TIMEOUT, Release};
use quorate::cluster::{self, Config, Identity};
use quorate::replicated;
use quorate::space::Heap;
use quorate::{NodeId, Replicated, raft};
use quorate_kv::keyspace::limits::COMMAND_BYTES;
use quorate_kv::service::Service;
use quorate_node::{Contents, Storage, StorageError, backup};

/// Maximum number of members of a cluster.
pub const MAX_MEMBERS: usize = 9;
/// Maximum number of peers that a node tracks. It allows for the members, their replacements, and a node that
/// has left.
const PEERS: usize = 2 * MAX_MEMBERS;
/// Maximum number of log entries in memory.
const WINDOW_ENTRIES: usize = 1 << 18;
/// Number of older entries that stay in memory, so that a follower that lags slightly causes no disk reads.
const TRAILING_ENTRIES: u32 = 1 << 12;
/// Maximum number of pending requests on a node.
pub(crate) const REQUESTS: usize = 65_536;
/// Maximum size of a snapshot chunk. The receiver syncs each chunk to disk before it requests the next chunk.
const CHUNK_BYTES: usize = 1 << 20;
/// Maximum size of the log entries in memory.
pub const MAX_WINDOW_BYTES: u64 = 64 << 20;
/// Default size of the log that a leader retains on disk for a follower that is catching up.
pub const LOG_BYTES: u64 = 8 << 30;
/// Maximum number of client sessions: one for each run of a node, including runs that have ended.
const SESSIONS: usize = 64;
/// Maximum number of commands in flight from a node.
pub(crate) const IN_FLIGHT: usize = 1024;

type Space = Heap<PEERS, WINDOW_ENTRIES, CHUNK_BYTES, REQUESTS>;
/// The machine of a node: keys, locks and sagas, replicated by one log.
pub type Machine = Replicated<Service, Space, SESSIONS, IN_FLIGHT>;
/// An event of the machine.
pub type MachineEvent = replicated::Event<Service>;

/// The settings of a server node. The version and the member limit in `config` are overwritten. `log_bytes`
/// is the disk space for the log.
#[must_use]
pub fn cluster_settings(mut config: Config, release: Release, log_bytes: u64) -> cluster::Settings<Machine> {
    config.node.version = release.version;
    config.max_members = MAX_MEMBERS;

    let raft = raft::Config {
        election_timeout: config.election_timeout,
        heartbeat_interval: config.election_timeout / 5,
        // The largest command fits into one message.
        append_bytes: COMMAND_BYTES + (64 << 10),
        inflight_bytes: 4 << 20,
        record_bytes: 4 << 20,
        window_bytes: MAX_WINDOW_BYTES,
        trailing_entries: TRAILING_ENTRIES,
        // The cluster replaces the ID and the voters.
        ..raft::Config::joining(NodeId::new(1))
    };
    let mut machine = replicated::Settings::with_raft(raft);
    machine.request_timeout = REQUEST_TIMEOUT;
    machine.log_bytes = log_bytes.max(1);
    let mut settings = cluster::Settings::managed(config, machine);
    settings.version_of = release.version_of;
    settings
}

/// Writes the first snapshot of a new cluster.
pub(crate) fn write_empty_state(
    storage: &mut dyn Storage,
    identity: &Identity,
) -> Result<Contents, StorageError> {
    let settings = cluster_settings(Config::new(""), Release::THIS, LOG_BYTES).machine;
    backup::write_empty_state::<Service, Space, SESSIONS, IN_FLIGHT>(storage, identity, &settings, None)
}
