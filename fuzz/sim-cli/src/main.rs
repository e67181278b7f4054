//! Runs a workload with many seeds, and prints violations and coverage.
//!
//! ```text
//! quorate-sim --workload raft --seeds 1000
//! quorate-sim --workload raft --seeds 7000.. --seconds 60 --jobs 2
//! quorate-sim --workload raft --nodes 5 --seed 77 --report run.html
//! quorate-sim explore --workload raft --timeouts 2 --requests write
//! quorate-sim playground
//! ```

mod campaign;
mod exploration;
mod files;
mod options;
mod pages;

use campaign::Campaign;
use clap::Parser;
use options::{Command, Options};
use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

fn main() -> ExitCode {
    let options = Options::parse();
    let has_passed = match &options.command {
        None if options.list => {
            quorate_server_sim::machines().for_each(say);
            Ok(true)
        }
        None => Campaign::new(&options).run(),
        Some(Command::Explore(exploration)) => exploration.run(),
        Some(Command::View(view)) => view.run().map(|()| true),
        Some(Command::Playground(playground)) => playground.run().map(|()| true),
        Some(Command::Pictures) => pages::draw_pictures().map(|()| true),
    };
    match has_passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("quorate-sim: {error}");
            ExitCode::from(2)
        }
    }
}

/// Prints a line. A reader that has gone, such as `head`, does not change the exit status.
fn say(line: impl Display) {
    if let Err(error) = writeln!(io::stdout(), "{line}")
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        eprintln!("quorate-sim: cannot print: {error}");
        std::process::exit(2);
    }
}
