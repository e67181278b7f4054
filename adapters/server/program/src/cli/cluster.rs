//! Subcommands that show a running cluster, or change it.

pub(crate) mod catalog;
pub(crate) mod limits;
pub(crate) mod lock_list;
pub(crate) mod membership;
pub(crate) mod problems;
pub(crate) mod shards;
pub(crate) mod show;
pub(crate) mod status;
pub(crate) mod transactions;
