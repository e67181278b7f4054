//! Requests that take several steps, written as async functions over a [`Node`](crate::node::Node).

pub(crate) mod backup;
pub(crate) mod blocking;
pub(crate) mod keyspace;
pub(crate) mod lock;
pub(crate) mod saga;
pub(crate) mod scan;
