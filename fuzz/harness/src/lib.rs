//! Fuzz targets: functions that take any bytes and panic when a machine, a codec, a log or the server
//! misbehaves.
//!
//! `fuzz/run` searches for failing inputs with libFuzzer. The test `corpus` replays the inputs in
//! `fuzz/corpus` in any build. `docs/internals/guides/fuzzing.md` describes both.
//!
//! A target reads its input from front to back, one byte per decision ([`Tape`]). A changed byte then changes
//! one decision, which helps the fuzzer, and a real run can be written down as an input.
#![forbid(unsafe_code)]

#[cfg(feature = "server")]
pub mod acl;
mod alter;
#[cfg(feature = "server")]
pub mod applications;
#[cfg(feature = "server")]
pub mod backup;
#[cfg(feature = "server")]
pub mod config;
pub mod disk_log;
mod driver;
pub mod frame;
mod generate;
mod harness;
#[cfg(feature = "server")]
pub mod import;
pub mod key_locks;
pub mod machines;
pub mod node;
pub mod operator;
mod peer;
#[cfg(test)]
mod peer_tests;
pub mod placement;
#[cfg(feature = "radio")]
pub mod radio;
pub mod record;
mod records;
#[cfg(feature = "server")]
pub mod resp;
#[cfg(feature = "server")]
pub mod script;
pub mod spaces;
mod tape;
pub mod two_phase;
pub mod worlds;

pub use tape::Tape;

use std::fs;
use std::path::Path;

/// A function that takes any bytes, and panics when it finds a defect.
pub type Target = fn(&[u8]);

/// The targets, by the names of their programs and corpora.
pub const TARGETS: &[(&str, Target)] = &[
    #[cfg(feature = "server")]
    ("acl", acl::run),
    #[cfg(feature = "server")]
    ("applications", applications::run),
    #[cfg(feature = "server")]
    ("backup", backup::run),
    #[cfg(feature = "server")]
    ("config", config::run),
    ("disk_log", disk_log::run),
    ("frame", frame::run),
    #[cfg(feature = "server")]
    ("import", import::run),
    ("key_locks", key_locks::run),
    ("machines", machines::run),
    ("node", node::run),
    ("operator", operator::run),
    ("placement", placement::run),
    #[cfg(feature = "radio")]
    ("radio", radio::run),
    ("record", record::run),
    #[cfg(feature = "server")]
    ("resp", resp::run),
    #[cfg(feature = "server")]
    ("script", script::run),
    ("spaces", spaces::run),
    ("two_phase", two_phase::run),
    ("commit", worlds::commit),
    ("lock", worlds::lock),
    ("raft", worlds::raft),
    #[cfg(feature = "server")]
    ("worlds", worlds::any),
];

/// The target of this name.
///
/// # Panics
/// If there is none.
#[must_use]
pub fn target(name: &str) -> Target {
    let found = TARGETS.iter().find(|(known, _)| *known == name);
    found.expect("a name that `cargo fuzz list` prints").1
}

/// Runs a target with each file, and with each file of each directory. Returns the number of files.
///
/// # Panics
/// If a file cannot be read, or the target finds a defect.
pub fn replay(target: Target, paths: impl IntoIterator<Item = impl AsRef<Path>>) -> usize {
    let mut count = 0;
    for path in paths {
        let path = path.as_ref();
        if path.is_dir() {
            let entries = fs::read_dir(path).expect("a directory that can be read");
            let mut files: Vec<_> = entries.map(|entry| entry.expect("a file").path()).collect();
            files.sort();
            count += files.iter().map(|file| replay(target, [file])).sum::<usize>();
        } else {
            eprintln!("{}", path.display());
            target(&fs::read(path).expect("a file that can be read"));
            count += 1;
        }
    }
    count
}
