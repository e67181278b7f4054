//! The quorate lock server on sockets, files and threads.
//!
//! All decisions about requests are made in [`quorate_frontend`]. A [`ServerNode`] runs a node and its
//! frontend, and a [`Server`] moves the bytes of at most [`MAX_CONNECTIONS`] clients.

mod data;
mod monitor;
mod net;

pub use data::config_file::{ConfigError, ConfigFile, has_login};
pub use data::disk::{create_node, open_disk};
pub use data::exported_key::ExportedKey;
pub use data::recovery::{check_backup, inspect, read_survivors, recover, restore};
pub use monitor::held_locks;
pub use monitor::metrics::SERVER_METRICS;
pub use net::node::{NodeConfig, ServerNode};
pub use net::operators::SPARE_CONNECTIONS;
pub use net::server::{MAX_CONNECTIONS, Server};
