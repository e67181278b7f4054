//! Claims about replicas, locks and transactions, with real sockets and files.

mod application;
mod backups;
mod bad_input;
mod balancer;
mod blocked;
mod bootstrap;
mod bursts;
mod certificates;
mod clients;
#[cfg(unix)]
mod directories;
mod durable;
mod exposure;
mod history;
mod hostile;
mod idle;
mod levels;
mod life;
mod limits;
mod locks;
mod metrics;
mod new_fields;
mod nodes;
mod operations;
#[cfg(target_os = "linux")]
mod postgres;
mod readers;
mod redb;
mod replay;
mod requests;
mod resources;
mod sagas;
mod schemas;
mod settings;
mod storages;
mod tables;
mod test_replicas;
mod timers;
mod transactions;
mod transports;
mod upgrades;
mod values;
