//! Keeps a state that a repair is about to replace, so that its program's author can find the cause.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use super::state_directory::OpenState;
use crate::problem::{Kind, log_problem};
use crate::replica::StateError;
use crate::start::directory::DIVERGED_STATE;

const UNFINISHED: &str = "unfinished";

/// Replaces the last state of the same version that was kept in the data directory. A failure does not stop
/// the repair.
pub(super) fn keep(state: &mut OpenState, data: &Path, max_bytes: u64) {
    let directory = data.join(DIVERGED_STATE);
    // A corrupt state may make its encoder panic.
    let written = catch_unwind(AssertUnwindSafe(|| write(state, &directory, max_bytes)));
    match written.unwrap_or_else(|_| Err("its encoder has panicked".into())) {
        Ok(path) => log_problem!(Kind::Divergence, "the state that differs is kept in {}", path.display()),
        Err(error) => {
            let _ = fs::remove_file(directory.join(UNFINISHED));
            log_problem!(Kind::Divergence, "the state that differs cannot be kept in a file: {error}");
        }
    }
}

fn write(state: &mut OpenState, directory: &Path, max_bytes: u64) -> Result<PathBuf, StateError> {
    let version = state.journal.version();
    let write_state = state.commit()?.copy(version, true)?.writer.ok_or("it has no snapshot")?;

    quorate_disk::create_directory(directory)?;
    let file = File::create(directory.join(UNFINISHED))?;
    let mut file = BufWriter::new(Limited { file, free_bytes: max_bytes });
    write_state(&mut file)?;
    file.flush()?;
    file.get_ref().file.sync_all()?;

    let path = directory.join(format!("version-{version}"));
    fs::rename(directory.join(UNFINISHED), &path)?;
    Ok(path)
}

/// A file that leaves enough of the disk for the repair.
struct Limited {
    file: File,
    free_bytes: u64,
}

impl Write for Limited {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let left = self.free_bytes.checked_sub(bytes.len() as u64);
        self.free_bytes =
            left.ok_or_else(|| io::Error::other("it needs over a quarter of the free disk space"))?;
        self.file.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
