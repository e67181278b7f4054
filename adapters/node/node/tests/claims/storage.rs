//! The checks for a storage pass ours, and notice mistakes.

use std::collections::BTreeMap;

use quorate::cluster::IdentityFile;
use quorate::{GroupId, Index, Position, Retained, SnapshotId};
use quorate_node::{
    Contents, DiskStorage, MemoryDisk, SnapshotReader, SnapshotWriter, Storage, StorageError, check_storage,
};

#[test]
fn storage_in_files_meets_the_requirements() {
    let root = tempfile::tempdir().expect("a directory");
    let options = quorate_disk::Options {
        segment_bytes: 1 << 16,
        max_record_bytes: 1 << 12,
        reserve_bytes: 0,
        ..Default::default()
    };
    assert_eq!(
        check_storage(|place| DiskStorage::open_managed(&root.path().join(place.to_string()), options)),
        Ok(())
    );
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    SkipsSync,
    SortsRecords,
    MixesGroups,
    AppendsCheckpoints,
    KeepsBytesOfAnEarlierTransfer,
    ForgetsDigest,
    DropsSnapshotAtCheckpoint,
    KeepsLogOfOldIdentity,
    DropsRetainedEntries,
}

struct Faulty<S>(S, Mistake);

impl<S: Storage> Storage for Faulty<S> {
    fn load(&mut self) -> Result<Contents, StorageError> {
        let mut contents = self.0.load()?;
        match self.1 {
            Mistake::SortsRecords => contents.records.sort(),
            Mistake::ForgetsDigest => contents.snapshots.iter_mut().for_each(|(of, _)| of.digest = 0),
            _ => {}
        }
        Ok(contents)
    }

    fn append(&mut self, group: GroupId, record: &[u8]) -> Result<(), StorageError> {
        self.0.append(if self.1 == Mistake::MixesGroups { GroupId::default() } else { group }, record)
    }

    fn append_entries(&mut self, group: GroupId, first: Index, record: &[u8]) -> Result<(), StorageError> {
        self.0.append_entries(group, first, record)
    }

    fn partial_checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        retained: Retained,
    ) -> Result<(), StorageError> {
        self.0.partial_checkpoint(group, record, retained)
    }

    fn read_entries(&mut self, group: GroupId, index: Index) -> Result<Vec<Vec<u8>>, StorageError> {
        if self.1 == Mistake::DropsRetainedEntries {
            Ok(Vec::new())
        } else {
            self.0.read_entries(group, index)
        }
    }

    fn checkpoint(
        &mut self,
        group: GroupId,
        record: &[u8],
        keep: Option<SnapshotId>,
    ) -> Result<(), StorageError> {
        match self.1 {
            Mistake::AppendsCheckpoints => self.0.append(group, record),
            mistake => self.0.checkpoint(
                group,
                record,
                keep.filter(|_| mistake != Mistake::DropsSnapshotAtCheckpoint),
            ),
        }
    }

    fn write_snapshot_chunk(
        &mut self,
        of: SnapshotId,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StorageError> {
        let is_skipped = self.1 == Mistake::KeepsBytesOfAnEarlierTransfer
            && offset == 0
            && self.0.read_snapshot(of, 0, 1)?.is_some();
        if is_skipped { Ok(()) } else { self.0.write_snapshot_chunk(of, offset, bytes) }
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        if self.1 == Mistake::SkipsSync { Ok(()) } else { self.0.sync() }
    }

    fn open_snapshot(&mut self, of: SnapshotId) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.0.open_snapshot(of)
    }

    fn begin_snapshot(
        &mut self,
        group: GroupId,
        at: Position,
        bytes: u64,
    ) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        self.0.begin_snapshot(group, at, bytes)
    }

    fn store_identity(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        self.0.store_identity(file)
    }

    fn reset(&mut self, file: &IdentityFile) -> Result<(), StorageError> {
        if self.1 == Mistake::KeepsLogOfOldIdentity {
            self.0.store_identity(file)
        } else {
            self.0.reset(file)
        }
    }
}

#[test]
#[ignore = "slow: .ci/deep runs it"]
fn each_mistake_is_reported_with_its_requirement() {
    for (mistake, requirement) in [
        (Mistake::SkipsSync, 9),
        (Mistake::SortsRecords, 9),
        (Mistake::MixesGroups, 11),
        (Mistake::AppendsCheckpoints, 11),
        (Mistake::DropsRetainedEntries, 11),
        (Mistake::KeepsBytesOfAnEarlierTransfer, 12),
        (Mistake::ForgetsDigest, 12),
        (Mistake::DropsSnapshotAtCheckpoint, 13),
        (Mistake::KeepsLogOfOldIdentity, 17),
    ] {
        let mut disks = BTreeMap::<usize, MemoryDisk>::new();
        let found = check_storage(|place| Ok(Faulty(disks.entry(place).or_default().open(), mistake)));
        assert!(
            found
                .as_ref()
                .is_err_and(|found| found.to_string().starts_with(&format!("requirement {requirement}"))),
            "{mistake:?}: {found:?}"
        );
    }
}
