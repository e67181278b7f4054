//! Runs a simulated machine with many seeds, and prints violations and coverage.
//!
//! ```text
//! quorate-sim --machine raft --nodes 5 --seeds 1000
//! quorate-sim --machine raft --nodes 5 --seed 77 --trace steps.txt
//! quorate-sim --list
//! quorate-sim explore --machine raft --timeouts 2 --requests 1
//! ```

mod campaign;
mod exploration;
mod options;

use campaign::Campaign;
use clap::Parser;
use options::{Command, Options};
use std::process::ExitCode;

fn main() -> ExitCode {
    let options = Options::parse();
    if options.list {
        quorate_sim::workloads::MACHINES.iter().for_each(|machine| println!("{machine}"));
        return ExitCode::SUCCESS;
    }
    if let Some(Command::Explore(exploration)) = options.command {
        return exploration.run();
    }
    match Campaign::new(&options).run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("quorate-sim: {error}");
            ExitCode::from(2)
        }
    }
}
