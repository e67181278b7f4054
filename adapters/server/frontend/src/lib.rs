//! The quorate lock server without I/O: it has no socket, clock, file or thread.
//!
//! A [`Frontend`] serves the [`Machine`] of one node to clients of the Redis protocol, and has a
//! [`Connection`] for each client. Both accept the [`Time`] and bytes, and return bytes and a deadline.
//! Scripts and password hashes run as [jobs](Job) on the [`Host`]. A [`FrontendService`] runs the frontends
//! on a node of [`quorate_node`]. The program `quorate` and the simulator drive the same code.
//!
//! Keys, locks and sagas share one replicated log. A write, a `MULTI` transaction or the commit of a script
//! is one entry of that log, and so is atomic.
//!
//! # Limits
//!
//! A request has at most 32,768 parts and 2 MiB. A larger one is a protocol error, and the connection is
//! closed. Limits of keys, values and transactions are in [`quorate_kv::keyspace::limits`]; a request beyond
//! them gets an error that names the limit. A connection buffers one request and one read, 128 requests in
//! flight, one reply over 64 KiB, and 8 MiB of messages for a subscriber. A cluster has the limits of
//! [`quorate_kv::service`] for sessions, locks, waiters and sagas.

mod acl;
mod admin;
mod command;
mod connection;
mod frontend;
mod glob;
mod node;
mod operation;
mod resp;
mod script;
mod service;
mod sync;

pub use acl::{Certificate, needs_node_password};
pub use admin::limits::limits_of;
pub use admin::members::SeedNodes;
pub use command::limit_setting;
pub use command::{command_table, is_valid_dump};
pub use connection::{Connection, End};
pub use frontend::{Config, Counters, Frontend};
pub use node::machine::{LOG_BYTES, MAX_MEMBERS, MAX_WINDOW_BYTES, Machine, MachineEvent, cluster_settings};
pub use node::{Host, Job, Release, RequestKind, Unavailable, Worker};
pub use operation::backup::APPLICATION;
pub use resp::{ErrorCode, Protocol, Value};
pub use script::{ScriptLimits, dry_run_script};
pub use service::{FrontendService, Frontends, NodeHandle};
pub use sync::Time;
