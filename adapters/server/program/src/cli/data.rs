//! Subcommands that copy data out of a cluster, or into one.

pub(crate) mod archive;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod inspect;
pub(crate) mod recover;
