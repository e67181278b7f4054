//! Reads a log without changing its directory.

use std::fmt;
use std::path::Path;

use crate::error::Error;
use crate::files::{Directory, RealDirectory};
use crate::names;
use crate::options::{Identity, SnapshotId};
use crate::records::{Records, StoredRecords};
use crate::recovery::{self, DurableSnapshots, LogExtent, ReadOnlyLog};
use crate::snapshot::SnapshotReader;

/// The durable content of a data directory that no process has open. Reads files and changes none.
///
/// No process can open the log for writing until the reader is dropped.
pub struct LogReader {
    directory: RealDirectory,
    identity: Identity,
    /// `None` if the directory has no log.
    log: Option<LogExtent>,
    snapshots: DurableSnapshots,
    damage: Option<Error>,
}

impl LogReader {
    /// Opens the log in `directory`. Fails like [`RecordLog::open`](crate::RecordLog::open), but does not
    /// create anything, and reads a damaged log as far as it is intact.
    pub fn open(directory: &Path, identity: Identity) -> Result<Self, Error> {
        let directory = RealDirectory::open_read_only(directory)?;
        let ReadOnlyLog { log, snapshots, damage } = recovery::read(&directory, identity)?;
        Ok(Self { directory, identity, log, snapshots, damage })
    }

    /// The [`Error::Corrupt`] at which the readable part of the log ends, if the log is damaged.
    pub fn damage(&self) -> Option<&Error> {
        self.damage.as_ref()
    }

    /// Reads the durable records like [`RecordLog::records`](crate::RecordLog::records).
    pub fn records(&self) -> impl Iterator<Item = Result<(u64, Vec<u8>), Error>> {
        self.stored_records().into_iter().flatten()
    }

    /// Reads records like [`RecordLog::read_entries`](crate::RecordLog::read_entries).
    pub fn read_entries(&self, group: u64, index: u64) -> Result<Vec<Vec<u8>>, Error> {
        self.stored_records().map_or(Ok(Vec::new()), |records| records.read_entries(group, index))
    }

    fn stored_records(&self) -> Option<Records<'_>> {
        let LogExtent { base, retention, tail, end, .. } = self.log.as_ref()?;
        Some(Records::new(StoredRecords {
            directory: &self.directory,
            identity: self.identity,
            retention,
            base: *base,
            tail,
            tail_end: *end,
        }))
    }

    /// The snapshots, each with its number of durable bytes.
    pub fn snapshots(&self) -> &[(SnapshotId, u64)] {
        &self.snapshots
    }

    /// Reads up to `bytes` bytes of a complete snapshot at `offset`.
    pub fn read_snapshot(&self, id: SnapshotId, offset: u64, bytes: usize) -> Result<Vec<u8>, Error> {
        self.snapshot_reader(id)?.read(offset, bytes)
    }

    /// Opens a complete snapshot for several reads.
    pub fn snapshot_reader(&self, id: SnapshotId) -> Result<SnapshotReader, Error> {
        let open = |name: String| SnapshotReader::open(&self.directory, &name, self.identity, id, id.size);
        match open(names::snapshot(id)) {
            // A crash may have happened after the last chunk was written, but before the file was renamed.
            Err(Error::SnapshotNotFound(_)) => open(names::partial_snapshot(id)),
            opened => opened,
        }
    }
}

impl fmt::Debug for LogReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogReader").field("directory", &self.directory.path()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Options, RecordLog};
    use std::collections::BTreeMap;
    use std::io::Write;

    #[test]
    fn reader_changes_nothing_and_returns_what_the_log_returns() {
        let options = Options {
            segment_bytes: 1 << 14,
            max_record_bytes: 1 << 10,
            reserve_bytes: 0,
            ..Options::default()
        };
        let data = tempfile::tempdir().expect("a directory");
        let identity = Identity { cluster: 1, node: 2 };
        let path = data.path();

        let (mut log, _) = RecordLog::open(path, identity, options).expect("a new log");
        let mut writer = log.snapshot_writer(3, 1, 5).expect("there is space");
        writer.write_all(b"state").expect("there is space");
        let snapshot = writer.finish(7).expect("there is space");
        log.checkpoint(3, b"checkpoint", Some(snapshot)).expect("it fits");
        for number in 0..100 {
            log.append(number % 2, &[number as u8; 500]).expect("it fits");
            log.sync().expect("the disk works");
        }

        assert!(matches!(LogReader::open(path, identity), Err(Error::Locked { .. })));
        let records: Vec<_> = log.records().collect::<Result<_, _>>().expect("valid records");
        drop(log);

        let files = || -> BTreeMap<_, _> {
            let entries =
                std::fs::read_dir(path).expect("it exists").map(|entry| entry.expect("an entry").path());
            // Windows does not let others read a locked file.
            let entries = entries.filter(|file| !file.ends_with(names::LOCK));
            entries.map(|file| (file.clone(), std::fs::read(&file).expect("a file"))).collect()
        };
        let before = files();
        let reader = LogReader::open(path, identity).expect("a log that is closed");
        assert_eq!(reader.records().collect::<Result<Vec<_>, _>>().expect("valid records"), records);
        assert_eq!((reader.snapshots(), records.len()), (&[(snapshot, 5)][..], 101));
        assert_eq!(reader.read_snapshot(snapshot, 0, usize::MAX).expect("it is complete"), b"state");
        assert!(files() == before, "no file is created, removed or changed");
        drop(reader);

        let log = path.join("0000000000000002.log");
        let mut bytes = std::fs::read(&log).expect("a log of several segments");
        bytes[8_200] ^= 1;
        std::fs::write(&log, bytes).expect("it is there");
        assert!(matches!(RecordLog::open(path, identity, options), Err(Error::Corrupt { .. })));
        let reader = LogReader::open(path, identity).expect("a part is intact");
        let intact: Vec<_> = reader.records().collect::<Result<_, _>>().expect("valid records");
        assert!(intact.len() > 2 && intact.len() < 90 && records.starts_with(&intact), "{}", intact.len());
        assert!(matches!(reader.damage(), Some(Error::Corrupt { file, .. }) if *file == log));
    }
}
