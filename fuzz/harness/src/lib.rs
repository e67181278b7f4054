//! Fuzz targets: functions that take any bytes and panic when a machine, a codec, a log or the server
//! misbehaves.
//!
//! `fuzz/run` searches for failing inputs with libFuzzer. The test `corpus` replays the saved inputs in
//! any build. `docs/internals/guides/checks.md` describes both.
//!
//! A target reads its input from front to back, one byte per decision ([`Tape`]). A changed byte then changes
//! one decision, which helps the fuzzer, and a real run can be written down as an input.
#![forbid(unsafe_code)]

#[cfg(feature = "adapters")]
pub mod adapters;
pub mod alter;
mod driver;
pub mod frame;
mod generate;
mod harness;
pub mod key_locks;
pub mod machines;
mod peer;
#[cfg(test)]
mod peer_tests;
pub mod placement;
pub mod record;
mod records;
pub mod spaces;
mod tape;
pub mod two_phase;
pub mod worlds;

pub use tape::Tape;

use flate2::read::GzDecoder;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

/// A function that takes any bytes, and panics when it finds a defect.
pub type Target = fn(&[u8]);

/// The targets of core, by their names. Their package is in `fuzz`.
pub const TARGETS: &[(&str, Target)] = &[
    ("frame", frame::run),
    ("key_locks", key_locks::run),
    ("machines", machines::run),
    ("placement", placement::run),
    ("record", record::run),
    ("spaces", spaces::run),
    ("two_phase", two_phase::run),
    ("commit", worlds::commit),
    ("lock", worlds::lock),
    ("raft", worlds::raft),
];

/// The targets of core and of the adapters.
pub fn targets() -> impl Iterator<Item = (&'static str, Target)> {
    let lists = [
        TARGETS,
        #[cfg(feature = "adapters")]
        adapters::TARGETS,
    ];
    lists.into_iter().flatten().copied()
}

/// The target of this name.
///
/// # Panics
/// If there is none.
#[must_use]
pub fn target(name: &str) -> Target {
    let found = targets().find(|(known, _)| *known == name);
    found.expect("a name that `cargo fuzz list` prints").1
}

/// Runs a target with each file, and with each file of each directory or `.tar.gz` archive. Returns the
/// number of inputs.
///
/// # Panics
/// If a file cannot be read, or the target finds a defect.
pub fn replay(target: Target, paths: impl IntoIterator<Item = impl AsRef<Path>>) -> usize {
    quorate_sim::internals::warn_unless_checked::<Target>();

    let mut count = 0;
    for path in paths {
        let path = path.as_ref();
        if path.is_dir() {
            let entries = fs::read_dir(path).expect("a directory that can be read");
            let mut files: Vec<_> = entries.map(|entry| entry.expect("a file").path()).collect();
            files.sort();
            count += files.iter().map(|file| replay(target, [file])).sum::<usize>();
        } else if path.to_string_lossy().ends_with(".tar.gz") {
            count += replay_archive(target, path).expect("an archive that can be read");
        } else {
            eprintln!("{}", path.display());
            target(&fs::read(path).expect("a file that can be read"));
            count += 1;
        }
    }
    count
}

fn replay_archive(target: Target, path: &Path) -> io::Result<usize> {
    let mut count = 0;
    for entry in tar::Archive::new(GzDecoder::new(File::open(path)?)).entries()? {
        let mut entry = entry?;
        let mut input = Vec::new();
        entry.read_to_end(&mut input)?;

        eprintln!("{}: {}", path.display(), entry.path()?.display());
        target(&input);
        count += 1;
    }
    Ok(count)
}
