//! The workloads on simulated boards, and the program that runs them.

mod command_line;
mod crowd;
mod faults;
mod figures;
mod recovery;
mod updates;

use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
