//! Tests of the server through its socket.

mod channels;
mod client;
mod collections;
mod commands;
mod connections;
mod groups;
mod lock_command;
mod locks;
mod order;
mod replicated;
mod sagas;
mod script_limits;
mod scripts;
mod shared_locks;
mod streams;
mod support;
mod users;
