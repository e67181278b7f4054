//! Parsers for the options that name a file to write. Each refuses a file of another kind before any run.

use std::fs::{self, File};
use std::io::Read;
use std::path::PathBuf;

/// The first bytes of a file suffice to tell its kind.
const HEAD_BYTES: u64 = 1024;

pub(crate) fn page(path: &str) -> Result<PathBuf, String> {
    replaceable(path, "page", |head| head.contains("<title>quorate</title>"))
}

pub(crate) fn trace(path: &str) -> Result<PathBuf, String> {
    replaceable(path, "trace", |head| {
        let first_line = head.lines().next().unwrap_or_default();
        let version = first_line.strip_prefix("{\"version\":").and_then(|rest| rest.strip_suffix('}'));
        // As text, a trace begins with the step and the time of its first event.
        version.is_some_and(|number| number.parse::<u32>().is_ok())
            || matches!(Vec::from_iter(first_line.split_whitespace())[..], ["0" | "1", "0.000000", ..])
    })
}

pub(crate) fn history(path: &str) -> Result<PathBuf, String> {
    replaceable(path, "history", |head| head.starts_with("{\"call\":"))
}

pub(crate) fn steps(path: &str) -> Result<PathBuf, String> {
    replaceable(path, "list of steps", |head| head.starts_with("{\"constants\":"))
}

fn replaceable(path: &str, kind: &str, is_of_kind: fn(&str) -> bool) -> Result<PathBuf, String> {
    // A pipe or a terminal has no content to lose.
    if !fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0) {
        return Ok(path.into());
    }

    let mut head = Vec::new();
    let read = File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    read.map_err(|error| error.to_string())?;
    if !is_of_kind(&String::from_utf8_lossy(&head)) {
        return Err(format!("it exists and is no {kind} of quorate-sim; choose another file, or delete it"));
    }
    Ok(path.into())
}
