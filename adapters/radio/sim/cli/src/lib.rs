//! The workloads that this repository runs on simulated boards, for its tests and the program
//! `quorate-radio-sim`.

pub mod crowd;
pub mod faults;
pub mod figures;
pub mod recovery;
pub mod updates;
