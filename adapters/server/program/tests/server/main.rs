//! Tests of nodes with sockets and files.

mod client;
mod connections;
mod contention;
mod lock_command;
mod locks;
mod order;
mod replicated;
mod support;
