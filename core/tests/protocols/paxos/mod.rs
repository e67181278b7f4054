//! Registers and the Multi-Paxos log, tested through [`Machine`](quorate::Machine).

mod bytes;
mod log;
mod registers;
