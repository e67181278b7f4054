//! Serves a replicated keyspace, lock table and saga table to clients of the Redis protocol.
//!
//! [`Server`] parses requests and encodes replies. It serves any [`Store`]: [`Replica`] is one node of a
//! cluster, [`MemoryStore`] a store without replication, for tests. Keys and locks are spread over groups
//! ([`Placement`]). A request for keys of one group is one command there; a request for several groups is a
//! transaction.
//!
//! # Limits
//!
//! A request has at most 32,768 parts and 2 MiB. A larger one is a protocol error, and the connection is
//! closed. Limits of keys, values and transactions are in [`quorate_kv::keyspace::limits`]; a request beyond
//! them gets an error that names the limit. A connection buffers one request and one read, 128 requests in
//! flight, one reply over 64 KiB, and 8 MiB of messages for a subscriber. A server has at most [`MAX_CONNECTIONS`]
//! connections. Each group has at most [`SESSIONS`] open lock sessions, [`LOCKS`] held locks, [`WAITERS`] waiting
//! sessions, and [`SAGA_STEPS`] steps of sagas.

mod admission;
mod backup;
mod channels;
mod cluster_slots;
mod command;
mod config_file;
mod connection;
mod connection_state;
mod contention;
mod database;
mod disk;
mod events;
mod execute;
mod exported_key;
mod freeze;
mod group_admission;
mod http;
mod key_events;
mod leader_monitor;
mod lock_groups;
mod lock_queries;
mod lock_sets;
mod machine;
mod members;
mod memory_store;
mod metrics;
mod moves;
mod observation;
mod observed_node;
mod placement;
mod recovery;
mod replica;
mod reserved_key;
mod resp;
mod round_trips;
mod sagas;
mod scan;
mod scripts;
mod sentinel;
mod server;
mod store;
mod subscriptions;
mod tls;
mod upgrade;
mod users;
mod waiters;
mod waits;

pub use quorate_kv::service::{LOCKS, SAGA_STEPS, SESSIONS, WAITERS};

pub use backup::{BackupHeader, BackupReader, FrozenGroup, GroupHeader, open_backup};
pub use channels::Channels;
pub use config_file::ConfigFile;
pub use disk::{create_node, open_disk};
pub use exported_key::ExportedKey;
pub use http::MAX_HTTP_CONNECTIONS;
pub use machine::MAX_MEMBERS;
pub use members::{NodeMembership, SeedNodes};
pub use memory_store::MemoryStore;
pub use metrics::METRICS;
pub use observation::DiskStatus;
pub use observed_node::{GroupStatus, ObservedNode};
pub use placement::{GROUPS, Placement};
pub use quorate_tokio::Stream;
pub use recovery::{SurvivingState, check_backup, restore_backup};
pub use replica::{Replica, ReplicaConfig};
pub use resp::{Protocol, Value};
pub use sagas::ReadyQueues;
pub use scripts::{ScriptLimits, dry_run_script};
pub use server::{MAX_CONNECTIONS, Server};
pub use store::{HeuristicOutcome, InDoubt, Store, TransactionOutcome, Unavailable};
pub use users::Users;
pub use waiters::Waiters;
