//! The measured machines.

use core::time::Duration;
use quorate::paxos::{Registers, Update, register};
use quorate::raft::Config;
use quorate::replicated::Settings;
use quorate::space::Fixed;
use quorate::{NodeId, Raft, Replicated, Space, lock_service};

/// Three nodes, 32 entries in memory, snapshot chunks of 64 bytes, four concurrent requests on a node.
pub type SmallSpace = Fixed<3, 32, 64, 4>;

/// Raft alone, with commands of up to 64 bytes.
pub type RaftOnly = Raft<heapless::Vec<u8, 64>, SmallSpace, u32>;

/// The lock service: four client sessions, four locks, four waiters, and names of up to 32 bytes, so commands
/// of up to 60.
pub type LockNode = Replicated<lock_service::LockTable<SmallSpace, 4, 4, 4, 32>, SmallSpace, 4, 4>;

/// Eight registers of eight bytes on three nodes, with four requests on each.
pub type RegisterNode = Registers<Update<u64>, Fixed<3, 12, 1, 4>, 8>;

/// Raft alone, with other capacities.
pub type RaftWith<const PEERS: usize, const WINDOW: usize> =
    Raft<heapless::Vec<u8, 64>, Fixed<PEERS, WINDOW, 64, 4>, u32>;

/// The lock service with other capacities. `ROWS` is the number of sessions, of locks and of waiters.
pub type LockNodeWith<const PEERS: usize, const WINDOW: usize, const ROWS: usize> = Replicated<
    lock_service::LockTable<Fixed<PEERS, WINDOW, 64, 4>, ROWS, ROWS, ROWS, 32>,
    Fixed<PEERS, WINDOW, 64, 4>,
    PEERS,
    4,
>;

/// Size of each machine in bytes, by voters, entries, and `ROWS` of the lock service.
pub const RAM: [(&str, [usize; 3], usize); 10] = [
    ("raft", [3, 16, 0], size_of::<RaftWith<3, 16>>()),
    ("raft", [3, 32, 0], size_of::<RaftWith<3, 32>>()),
    ("raft", [3, 64, 0], size_of::<RaftWith<3, 64>>()),
    ("raft", [5, 32, 0], size_of::<RaftWith<5, 32>>()),
    ("raft", [7, 32, 0], size_of::<RaftWith<7, 32>>()),
    ("locks", [3, 16, 4], size_of::<LockNodeWith<3, 16, 4>>()),
    ("locks", [3, 32, 4], size_of::<LockNodeWith<3, 32, 4>>()),
    ("locks", [3, 32, 8], size_of::<LockNodeWith<3, 32, 8>>()),
    ("locks", [5, 32, 8], size_of::<LockNodeWith<5, 32, 8>>()),
    ("locks", [7, 64, 16], size_of::<LockNodeWith<7, 64, 16>>()),
];

/// Settings for a radio with short frames.
pub fn config<S: Space>(id: NodeId) -> Config<S> {
    Config {
        election_timeout: Duration::from_millis(600),
        heartbeat_interval: Duration::from_millis(120),
        append_bytes: 192,
        inflight_bytes: 384,
        record_bytes: 1024,
        window_bytes: 2048,
        ..Config::new(id, &[1, 2, 3].map(NodeId::new))
    }
}

/// The same settings for a replicated application.
pub fn settings<S: Space>(id: NodeId) -> Settings<S> {
    Settings::with_raft(config(id))
}

/// Settings of a node with registers.
pub fn register_config(id: NodeId) -> register::Config<Fixed<3, 12, 1, 4>> {
    register::Config::new(id, &[1, 2, 3].map(NodeId::new))
}
