//! The time that a disk takes to sync.

use std::fs::File;
use std::io::{Result, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};

const BLOCK: [u8; 4096] = [0x71; 4096];
const SYNCS: usize = 500;

/// Returns the 99th percentile of 500 syncs in a directory. Each follows a write of 4 KiB to a preallocated
/// file, as in the log of a node.
pub(super) fn measure(directory: &Path) -> Result<Duration> {
    let mut times = time_syncs(&tempfile::tempfile_in(directory)?)?;
    times.sort_unstable();
    Ok(times[SYNCS * 99 / 100])
}

fn time_syncs(mut file: &File) -> Result<Vec<Duration>> {
    file.write_all(&BLOCK.repeat(SYNCS))?;
    file.sync_all()?;
    file.seek(SeekFrom::Start(0))?;
    let time_sync = |_| {
        let start = Instant::now();
        file.write_all(&BLOCK)?;
        file.sync_data()?;
        Ok(start.elapsed())
    };
    (0..SYNCS).map(time_sync).collect()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #[test]
    fn unwritable_directory_is_not_reported_as_missing() {
        // Not even root can create a file there.
        let error = super::measure("/dev/pts".as_ref()).expect_err("no file can be created");
        assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied);
    }
}
