//! Registers and the Multi-Paxos log, tested through [`Machine`](quorate::Machine).
#![cfg(feature = "alloc")]

mod bytes;
#[path = "../support/driver.rs"]
mod driver;
mod log;
mod registers;
