//! The models of the types that threads share.

mod inbox;
mod monitor;
mod watchdog;
