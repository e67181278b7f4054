//! Subcommands that prepare and run nodes.

pub(crate) mod config;
pub(crate) mod dev;
pub(crate) mod open_files;
pub(crate) mod prepare;
pub(crate) mod serve;
pub(crate) mod settings;
pub(crate) mod stop;
