//! Checks the steps that `quorate-sim --steps` has written, and prepares their replay in TLA+.

use quorate_specification::lease::Lease;
use quorate_specification::raft::Raft;
use quorate_specification::two_phase::TwoPhase;
use quorate_specification::{Replay, Specification, Trace, TraceError};
use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

const USAGE: &str = "usage: quorate-specification FILE [DIRECTORY]

Checks each step in FILE, which `quorate-sim --seed N --steps FILE` writes. With
DIRECTORY, also writes each trace there as a TLA+ module. The exit status is 1
if a step is refused, and 2 if FILE cannot be read.";

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let result = match &arguments[..] {
        [file] | [file, _] if !file.starts_with('-') => check_file(file, arguments.get(1).map(Path::new)),
        _ => Err(USAGE.into()),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::from(if matches!(error.downcast_ref(), Some(TraceError::Refused { .. })) { 1 } else { 2 })
}

fn check_file(file: &str, directory: Option<&Path>) -> Result<(), Box<dyn Error>> {
    let text = fs::read_to_string(file).map_err(|error| format!("cannot read {file}: {error}"))?;
    for (number, trace) in Trace::parse_all(&text)?.iter().enumerate() {
        let directory = directory.map(|directory| directory.join(number.to_string()));
        let check = match trace.module.as_str() {
            Raft::MODULE => check::<Raft>,
            TwoPhase::MODULE => check::<TwoPhase>,
            Lease::MODULE => check::<Lease>,
            other => return Err(TraceError::Malformed(format!("there is no module {other:.20}")).into()),
        };
        check(trace, directory.as_deref())?;
    }
    Ok(())
}

fn check<S: Specification>(trace: &Trace, directory: Option<&Path>) -> Result<(), Box<dyn Error>> {
    let mut summary = format!("{}: {} steps", trace.module, trace.steps.len());
    if let Some(directory) = directory {
        let Replay { module, configuration, refused, accepted, claims } = Replay::of::<S>(trace)?;
        fs::create_dir_all(directory)?;
        fs::write(directory.join("Replay.tla"), module)?;
        fs::write(directory.join("Replay.cfg"), configuration)?;
        summary +=
            &format!(", {} forged, {refused} refused by {} conditions", refused + accepted, claims.len());
    }
    trace.check::<S>()?;
    println!("{summary}");
    Ok(())
}
