//! Many groups on each of three nodes.

mod bytes;
mod isolation;
mod preferred_leaders;
mod quiescence;
mod raft_only;
mod restore;
mod support;
