//! Simulations of Paxos: registers, a replicated log, and atomic commit in registers.

pub mod commit;
pub mod log;
pub mod register;
