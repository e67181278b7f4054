//! Tests of nodes with sockets and files.

mod binary;
mod client;
mod connections;
mod contention;
mod lock_command;
mod locks;
mod monitoring;
mod order;
mod replicated;
mod support;
