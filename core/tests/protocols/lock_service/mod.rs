//! Lock table, tested through [`quorate::Application`] only: its guarantees, and bugs of other lock services.

mod adjusted;
mod attempts;
mod breaks;
mod bytes;
mod deadlocks;
mod large;
mod lease_holder;
mod lock;
mod options;
mod properties;
mod queues;
mod rare_cases;
mod script;
mod sessions;
mod tokens;
