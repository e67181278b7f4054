//! Subcommands that prepare and run nodes.

mod checks;
pub(crate) mod config;
pub(crate) mod dev;
mod environment;
pub(crate) mod open_files;
pub(crate) mod prepare;
pub(crate) mod serve;
pub(crate) mod settings;
pub(crate) mod stop;
