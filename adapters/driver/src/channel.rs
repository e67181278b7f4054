//! Channels and signals between threads, for drivers without a runtime.

pub(crate) mod mailbox;
pub(crate) mod notify;
pub(crate) mod oneshot;
pub(crate) mod stop;
