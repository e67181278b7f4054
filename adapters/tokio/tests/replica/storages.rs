//! A backup is restored to a storage of the user's.

use std::path::{Path, PathBuf};

use quorate::cluster::IdentityFile;
use quorate::{GroupId, Index, Position, Retained, SnapshotId};
use quorate_tokio::storage::{Contents, DiskStorage, SnapshotReader, SnapshotWriter, Storage, StorageError};
use quorate_tokio::{MemoryDisk, StateMachine};

use crate::durable::Sum;
use crate::nodes::{Hosts, List, kill, numbers, ready};

const KEY: [u8; 32] = [7; 32];

/// Writes the backup of a node on a storage, after one command.
async fn backup_after<S: StateMachine>(hosts: &Hosts, command: S::Command) -> PathBuf {
    let file = hosts.root.path().join("backup");
    let node = ready(hosts.unlisted::<S>(4).storage(MemoryDisk::default().open()).alone()).await;
    node.command(command).await.expect("it runs");
    node.backup(&file, Some(&KEY)).await.expect("there is space");
    node.shutdown().await.expect("it ran");
    file
}

fn restore(hosts: &Hosts, storage: impl Storage, file: &Path) -> Result<(), String> {
    let restored = hosts.unlisted::<List>(0).storage(storage).restore(file, Some(&KEY));
    restored.map(drop).map_err(|error| error.to_string())
}

#[tokio::test]
async fn restored_node_restarts_from_its_storage_and_gets_a_peer() {
    let hosts = Hosts::new();
    let file = backup_after::<List>(&hosts, 17).await;
    let disk = MemoryDisk::default();
    let on_disk = || hosts.unlisted::<List>(0).storage(disk.open());

    let node = ready(on_disk().restore(&file, Some(&KEY)).expect("it is intact")).await;
    node.command(18).await.expect("it runs");
    kill(node).await;

    let _restarted = ready(on_disk()).await;
    let peer = ready(hosts.unlisted(1).cluster([&hosts.addresses[0]])).await;
    assert_eq!(numbers(&peer).await, [17, 18]);
    assert!(!hosts.directory(0).join(quorate_node::IDENTITY_FILE).exists());
}

#[tokio::test]
async fn state_on_disk_is_restored_to_a_storage_within_the_directory() {
    let hosts = Hosts::new();
    let file = backup_after::<Sum>(&hosts, 17).await;
    let options = quorate_disk::Options::for_window(64 << 20);
    let storage = DiskStorage::open_managed(&hosts.directory(0).join("log"), options).expect("it is new");

    let restored = hosts.unlisted::<Sum>(0).storage(storage).restore(&file, Some(&KEY));
    assert_eq!(ready(restored.expect("it is intact")).await.command(1).await, Ok(18));
}

#[tokio::test]
async fn storage_or_directory_with_data_is_refused_and_unchanged() {
    let hosts = Hosts::new();
    let file = backup_after::<List>(&hosts, 17).await;
    let disk = MemoryDisk::default();
    restore(&hosts, disk.open(), &file).expect("it is empty");

    let before = disk.contents();
    let error = restore(&hosts, disk.open(), &file).expect_err("it has data");
    assert!(error.contains("storage is not empty"), "{error}");
    assert_eq!((disk.contents().identity, disk.contents().records), (before.identity, before.records));

    kill(ready(hosts.unlisted::<List>(1).alone()).await).await;
    let beside_log = hosts.unlisted::<List>(1).storage(MemoryDisk::default().open());
    let error = beside_log.restore(&file, Some(&KEY)).expect_err("it has data");
    assert!(error.to_string().contains("has the data of a node"), "{error}");

    let recovering = hosts.unlisted::<List>(2).storage(MemoryDisk::default().open());
    let error = recovering.recover([hosts.directory(1)]).expect_err("it has a storage");
    assert!(error.to_string().contains("restore a backup instead"), "{error}");
}

#[tokio::test]
async fn truncated_backup_leaves_the_storage_empty() {
    let hosts = Hosts::new();
    let node = ready(hosts.unlisted::<List>(4).alone()).await;
    let file = hosts.root.path().join("backup");
    node.command(17).await.expect("it runs");
    node.backup(&file, None).await.expect("there is space");

    // Only the checksum at the end is missing, so the state is written before the error.
    let bytes = std::fs::read(&file).expect("it exists");
    std::fs::write(&file, &bytes[..bytes.len() - 1]).expect("there is space");
    let disk = MemoryDisk::default();
    let restore = || hosts.unlisted::<List>(0).storage(disk.open()).restore(&file, None);
    let error = restore().expect_err("it is truncated");
    assert!(error.to_string().contains("truncated"), "{error}");
    assert!(!hosts.directory(0).exists());

    std::fs::write(&file, &bytes).expect("there is space");
    assert_eq!(numbers(&ready(restore().expect("the storage is empty")).await).await, [17]);
}

#[tokio::test]
async fn crash_at_any_write_leaves_the_whole_state_or_no_node() {
    let hosts = Hosts::new();
    let file = backup_after::<List>(&hosts, 17).await;

    let mut refusals = 0;
    // A crash before the first write leaves an empty storage.
    for writes in 1.. {
        let disk = MemoryDisk::default();
        let restored = restore(&hosts, Crashing { storage: disk.open(), writes }, &file);

        match hosts.unlisted::<List>(0).storage(disk.open()).alone().start().await {
            Ok(node) => {
                assert_eq!(numbers(&node).await, [17], "after {writes} writes");
                kill(node).await;
            }
            Err(error) => {
                assert!(error.to_string().contains("restore that has not finished"), "{error}");
                assert!(restored.is_err());
                refusals += 1;
            }
        }
        if restored.is_ok() {
            break;
        }
    }
    assert!(refusals > 0);
}

/// Makes some writes, each of which is durable at once, and then fails for good.
struct Crashing<S> {
    storage: S,
    writes: usize,
}

type Written<T = ()> = Result<T, StorageError>;

impl<S: Storage> Crashing<S> {
    fn write<T>(&mut self, write: impl FnOnce(&mut S) -> Written<T>) -> Written<T> {
        self.writes = self.writes.checked_sub(1).ok_or_else(|| StorageError::new("the host has crashed"))?;
        let result = write(&mut self.storage)?;
        self.storage.sync().map(|()| result)
    }
}

impl<S: Storage> Storage for Crashing<S> {
    fn load(&mut self) -> Written<Contents> {
        self.storage.load()
    }

    fn append(&mut self, group: GroupId, record: &[u8]) -> Written {
        self.write(|storage| storage.append(group, record))
    }

    fn append_entries(&mut self, group: GroupId, first: Index, record: &[u8]) -> Written {
        self.write(|storage| storage.append_entries(group, first, record))
    }

    fn checkpoint(&mut self, group: GroupId, record: &[u8], keep: Option<SnapshotId>) -> Written {
        self.write(|storage| storage.checkpoint(group, record, keep))
    }

    fn partial_checkpoint(&mut self, group: GroupId, record: &[u8], retained: Retained) -> Written {
        self.write(|storage| storage.partial_checkpoint(group, record, retained))
    }

    fn read_entries(&mut self, group: GroupId, index: Index) -> Written<Vec<Vec<u8>>> {
        self.storage.read_entries(group, index)
    }

    fn write_snapshot_chunk(&mut self, snapshot: SnapshotId, offset: u64, bytes: &[u8]) -> Written {
        self.write(|storage| storage.write_snapshot_chunk(snapshot, offset, bytes))
    }

    fn sync(&mut self) -> Written {
        self.write(Storage::sync)
    }

    fn open_snapshot(&mut self, snapshot: SnapshotId) -> Written<Option<Box<dyn SnapshotReader>>> {
        self.storage.open_snapshot(snapshot)
    }

    fn begin_snapshot(
        &mut self,
        group: GroupId,
        last: Position,
        bytes: u64,
    ) -> Written<Box<dyn SnapshotWriter>> {
        self.write(|storage| storage.begin_snapshot(group, last, bytes))
    }

    fn store_identity(&mut self, file: &IdentityFile) -> Written {
        self.write(|storage| storage.store_identity(file))
    }

    fn reset(&mut self, file: &IdentityFile) -> Written {
        self.write(|storage| storage.reset(file))
    }
}
