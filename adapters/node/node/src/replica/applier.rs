//! Applies committed commands to the state of the application, in jobs that may run beside the node.

pub(super) mod any_state;
pub(super) mod backlog;
mod journal;
pub(super) mod pauses;
pub(super) mod refusal;
pub(super) mod replay;
pub(super) mod results;
pub(super) mod state_directory;
pub(super) mod state_type;
pub(super) mod waiter;
pub(super) mod worker;
