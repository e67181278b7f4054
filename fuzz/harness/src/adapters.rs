//! The targets that need an adapter or the server.

pub mod acl;
pub mod applications;
pub mod backup;
pub mod config;
pub mod disk_log;
pub mod import;
pub mod node;
pub mod operator;
pub mod radio;
pub mod resp;
pub mod script;
pub mod worlds;

/// The targets of the package in `fuzz/harness/fuzz`, by their names.
pub const TARGETS: &[(&str, crate::Target)] = &[
    ("acl", acl::run),
    ("applications", applications::run),
    ("backup", backup::run),
    ("config", config::run),
    ("disk_log", disk_log::run),
    ("import", import::run),
    ("node", node::run),
    ("operator", operator::run),
    ("radio", radio::run),
    ("resp", resp::run),
    ("script", script::run),
    ("worlds", worlds::run),
];
