//! Tests of a frontend with its machine, through the bytes of its clients.

mod channels;
mod clusters;
mod collections;
mod commands;
mod connections;
mod costs;
mod limits;
mod lock_scripts;
mod locks;
mod meter;
mod multi_key;
mod nodes;
mod order;
mod sagas;
mod script_limits;
mod scripts;
mod seeds;
mod shared_locks;
mod shares;
mod slow_clients;
mod streams;
mod support;
mod transactions;
mod users;
