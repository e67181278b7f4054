//! Tests for an implementation of [`Storage`].

use std::collections::BTreeMap;

use quorate::cluster::{Identity, IdentityFile};
use quorate::{ClusterId, GroupId, Index, NodeId, Position, Retained, Rng, SnapshotId, Term};

use super::{Contents, Storage, StorageError};
use crate::error::Error;

const GROUPS: [GroupId; 3] = [GroupId::new(0), GroupId::new(1), quorate::cluster::NODE_GROUP];
const ROUNDS: usize = 40;

type Check<S> = fn(&mut Checker<'_, S>) -> Result<(), StorageError>;

/// Checks a storage against requirements 9 to 14, 17 and 18 of
/// `docs/library/reference/drivers-and-storage.md`.
///
/// `open(place)` opens the storage in one of a few numbered places, such as directories, which are empty at
/// first. The checks drop the storage without a sync and open it again. To test a power failure too, let
/// `open` first discard the data that are not durable in that place. While a storage is open, a second `open`
/// has to either fail or make the first storage fail.
///
/// # Errors
/// The first requirement that is not met, and how.
///
/// ```
/// use quorate_node::{MemoryDisk, check_storage};
///
/// let mut disks = std::collections::BTreeMap::<usize, MemoryDisk>::new();
/// assert_eq!(check_storage(|place| Ok(disks.entry(place).or_default().open())), Ok(()));
/// ```
pub fn check_storage<S: Storage>(
    mut open: impl FnMut(usize) -> Result<S, StorageError>,
) -> Result<(), Error> {
    let checks: [(&str, Check<S>); 7] = [
        ("9 and 10: synced records stay in order, and no others appear", |checker| checker.check_log(false)),
        ("11: a checkpoint replaces the records of its group", |checker| checker.check_log(true)),
        ("12: chunks of a snapshot are durable after a sync", |checker| checker.check_chunks()),
        ("11: a partial checkpoint retains entries and snapshots", |checker| checker.check_entries()),
        ("13: a finished snapshot is durable", |checker| checker.check_writer()),
        ("14: one process at a time uses a storage", |checker| checker.check_exclusion()),
        ("17 and 18: the identity is durable, and a new one has no data", |checker| checker.check_identity()),
    ];

    for (place, (requirement, check)) in checks.into_iter().enumerate() {
        let mut checker = Checker { open: &mut || open(place), storage: None, rng: Rng::new(7) };
        checker
            .run(check)
            .map_err(|error| Error::from(error).context(format!("requirement {requirement}")))?;
    }
    Ok(())
}

/// The storage under test.
struct Checker<'o, S> {
    open: &'o mut dyn FnMut() -> Result<S, StorageError>,
    storage: Option<S>,
    rng: Rng,
}

/// A record that was passed to the storage.
struct Written {
    /// The first byte is the position of the record's group in [`GROUPS`].
    record: Vec<u8>,
    is_checkpoint: bool,
}

impl<S: Storage> Checker<'_, S> {
    /// Runs a check on a storage that is newly initialized.
    fn run(&mut self, check: Check<S>) -> Result<(), StorageError> {
        self.reopen()?;
        self.storage()?.init(identity(1))?;
        check(self)
    }

    fn storage(&mut self) -> Result<&mut S, StorageError> {
        self.storage.as_mut().ok_or_else(|| StorageError::new("it is not open"))
    }

    /// Drops the storage without a sync, opens it again, and loads it.
    fn reopen(&mut self) -> Result<Contents, StorageError> {
        self.storage = None;
        self.storage = Some((self.open)()?);

        let contents = self.storage()?.load()?;
        match contents.damage {
            Some(damage) => Err(damage),
            None => Ok(contents),
        }
    }

    fn random_bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.rng.next() as u8).collect()
    }

    /// Writes random records, syncs at random, and restarts the storage. Checks after each restart that the
    /// synced records have survived, in order.
    fn check_log(&mut self, has_checkpoints: bool) -> Result<(), StorageError> {
        let mut written = Vec::<Written>::new();
        for _ in 0..ROUNDS {
            let mut synced_count = written.len();
            for _ in 0..self.rng.next() % 12 {
                written.push(self.write_random_record(has_checkpoints)?);

                let syncs = self.rng.next().is_multiple_of(3);
                if syncs {
                    self.storage()?.sync()?;
                    synced_count = written.len();
                }
            }

            // All synced records have to survive the restart, and any prefix of the later ones may.
            let found = self.reopen()?.records;
            let surviving_count =
                (synced_count..=written.len()).find(|&count| live_records(&written[..count]) == found);
            let Some(surviving_count) = surviving_count else {
                let found_count = found.len();
                let expected_count = live_records(&written[..synced_count]).len();
                return Err(StorageError::new(format!(
                    "its {found_count} records are not the {expected_count} synced ones and the first of \
                     the later ones"
                )));
            };
            written.truncate(surviving_count);
        }
        Ok(())
    }

    /// Writes a record of random length to a random group. With `may_be_checkpoint`, one record in five is a
    /// checkpoint.
    fn write_random_record(&mut self, may_be_checkpoint: bool) -> Result<Written, StorageError> {
        let group = self.rng.next() as usize % GROUPS.len();
        let len = 1 << (self.rng.next() % 12);
        // The first byte names the group. At least eight random bytes follow, which make the record unique.
        let record = [vec![group as u8], self.random_bytes(8 + len)].concat();
        let is_checkpoint = may_be_checkpoint && self.rng.next().is_multiple_of(5);

        if is_checkpoint {
            self.storage()?.checkpoint(GROUPS[group], &record, None)?;
        } else {
            self.storage()?.append(GROUPS[group], &record)?;
        }
        Ok(Written { record, is_checkpoint })
    }

    /// Checks that the entries and the snapshot that a partial checkpoint retains can be read after a
    /// restart. The content of each record is the range of entries that it stands for.
    fn check_entries(&mut self) -> Result<(), StorageError> {
        let group = GROUPS[1];
        let bytes = self.random_bytes(9000);
        let snapshot = SnapshotId::of(position(4), &bytes).in_group(group);
        self.storage()?.write_snapshot_chunk(snapshot, 0, &bytes)?;

        // The third record replaces the second, and the end of the first.
        for (first, record) in [(1, b"1-6"), (7, b"7-9"), (5, b"5-8")] {
            self.storage()?.append_entries(group, Index::new(first), record)?;
            self.storage()?.append_entries(GROUPS[0], Index::new(first), b"other")?;
            self.storage()?.sync()?;
        }

        let retained = Retained {
            entries_from: Index::new(3),
            entries_until: Index::new(8),
            snapshots_from: Index::new(4),
        };
        self.storage()?.partial_checkpoint(group, b"8-9", retained)?;
        self.storage()?.sync()?;

        self.expect_snapshot(snapshot, &bytes)?;
        // The four records are the three of the other group, and the checkpoint.
        expect(self.reopen()?.records.len() == 4, "it loads records before the checkpoint")?;
        for (index, record) in [(3, b"1-6"), (4, b"1-6"), (5, b"5-8"), (7, b"5-8"), (8, b"8-9")] {
            let records = self.storage()?.read_entries(group, Index::new(index))?;
            expect(records.iter().all(|found| found != b"other"), "it returns the entries of another group")?;
            expect(records.iter().any(|found| found == record), &format!("it does not find entry {index}"))?;
        }
        Ok(())
    }

    /// Checks that a snapshot that arrives in chunks is durable after each sync.
    fn check_chunks(&mut self) -> Result<(), StorageError> {
        let bytes = self.random_bytes(100_000);
        let junk = self.random_bytes(70_000);
        let snapshot = SnapshotId::of(position(9), &bytes).in_group(GROUPS[1]);

        // The transfer starts over once, repeats a chunk, and is interrupted by a restart of the node.
        for (offset, chunk) in [(0, &junk[..]), (0, &bytes[..20_000]), (20_000, &bytes[20_000..30_001])] {
            self.storage()?.write_snapshot_chunk(snapshot, offset, chunk)?;
            self.storage()?.sync()?;
        }
        self.storage()?.write_snapshot_chunk(snapshot, 20_000, &bytes[20_000..30_001])?;
        self.storage()?.sync()?;
        self.expect_snapshot(snapshot, &bytes[..30_001])?;

        self.storage()?.write_snapshot_chunk(snapshot, 30_001, &bytes[30_001..])?;
        self.storage()?.sync()?;
        self.expect_snapshot(snapshot, &bytes)?;

        let other = SnapshotId { digest: !snapshot.digest, ..snapshot };
        let read = self.storage()?.read_snapshot(other, 0, 9)?;
        expect(read.is_none(), "it confuses snapshots with different digests")
    }

    /// Checks that the finished snapshots of a `SnapshotWriter` survive a restart, and that an unfinished
    /// snapshot is not listed.
    fn check_writer(&mut self) -> Result<(), StorageError> {
        let mut latest_snapshots = BTreeMap::new();
        for (group, index) in [(GROUPS[0], 5), (GROUPS[1], 5), (GROUPS[0], 8)] {
            let bytes = self.random_bytes(50_000);
            let snapshot = SnapshotId::of(position(index), &bytes).in_group(group);

            let mut writer = self.storage()?.begin_snapshot(group, position(index), 0)?;
            for chunk in bytes.chunks(7000) {
                writer.write(chunk)?;
            }
            self.storage()?.append(group, b"the log continues")?;
            self.storage()?.sync()?;
            writer.finish(snapshot)?;

            latest_snapshots.insert(group, (snapshot, bytes.clone()));
            self.expect_snapshot(snapshot, &bytes)?;
            self.storage()?.checkpoint(group, b"checkpoint", Some(snapshot))?;
            self.storage()?.sync()?;
        }

        self.storage()?.begin_snapshot(GROUPS[0], position(11), 0)?.write(b"abandoned")?;
        for (snapshot, bytes) in latest_snapshots.values() {
            self.expect_snapshot(*snapshot, bytes)?;
        }
        let is_listed =
            self.reopen()?.snapshots.iter().any(|(snapshot, _)| snapshot.last_included == position(11));
        expect(!is_listed, "it lists a snapshot that was not finished")
    }

    /// Restarts the storage, and checks that it lists the snapshot and returns `bytes` as its content.
    fn expect_snapshot(&mut self, snapshot: SnapshotId, bytes: &[u8]) -> Result<(), StorageError> {
        let listed = self.reopen()?.snapshots;
        let problem = format!("it lists {listed:?}, and not {snapshot:?} with {} bytes", bytes.len());
        expect(listed.contains(&(snapshot, bytes.len() as u64)), &problem)?;

        for (offset, len) in [(0, bytes.len()), (1234, 4321)] {
            let read = self.storage()?.read_snapshot(snapshot, offset as u64, len)?;
            expect(read.as_deref() == Some(&bytes[offset..][..len]), "it returns other bytes of a snapshot")?;
        }
        Ok(())
    }

    /// Checks that two storages cannot write to the same place. Either the second `open` fails, or the first
    /// storage fails afterwards.
    fn check_exclusion(&mut self) -> Result<(), StorageError> {
        let Ok(_second) = (self.open)() else { return Ok(()) };

        let first = self.storage()?;
        let written = first.append(GROUPS[0], b"record").and_then(|()| first.sync());
        expect(written.is_err(), "two can write at once")
    }

    /// Checks that the identity file survives a restart, and that a reset to a new identity removes all
    /// records and snapshots.
    fn check_identity(&mut self) -> Result<(), StorageError> {
        let file = IdentityFile::Member(Identity { contacts: vec!["host:1".into()], ..identity(1) });
        self.storage()?.store_identity(&file)?;
        self.storage()?.append(GROUPS[0], b"record")?;
        self.storage()?.write_snapshot_chunk(SnapshotId::of(position(1), b"state"), 0, b"state")?;
        self.storage()?.sync()?;
        expect(self.reopen()?.identity == Some(file), "it has lost the file of identity")?;

        for file in [IdentityFile::Empty, IdentityFile::Member(identity(4))] {
            self.storage()?.reset(&file)?;
            let before_restart = self.storage()?.load()?;
            let after_restart = self.reopen()?;

            for Contents { identity, records, snapshots, .. } in [before_restart, after_restart] {
                expect(identity.as_ref() == Some(&file), "it has not stored the new identity")?;
                expect(
                    records.is_empty() && snapshots.is_empty(),
                    "a new identity gets the data of the old one",
                )?;
            }
        }
        Ok(())
    }
}

/// The records of each group from its last checkpoint on.
fn live_records(written: &[Written]) -> Vec<Vec<u8>> {
    let mut live = Vec::<Vec<u8>>::new();
    for Written { record, is_checkpoint } in written {
        if *is_checkpoint {
            live.retain(|earlier| earlier[0] != record[0]);
        }
        live.push(record.clone());
    }
    live
}

fn expect(holds: bool, problem: &str) -> Result<(), StorageError> {
    if holds { Ok(()) } else { Err(StorageError::new(problem)) }
}

fn identity(id: u64) -> Identity {
    Identity::first(ClusterId::new(7), NodeId::new(id), &BTreeMap::new(), 1)
}

const fn position(index: u64) -> Position {
    Position { term: Term::new(2), index: Index::new(index) }
}
