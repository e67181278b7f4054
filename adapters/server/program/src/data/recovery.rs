//! Bootstraps a new cluster from the data of an old one: from the survivors of a cluster that has lost its
//! majority for good, or from a backup.

use super::backup::{BackupReader, GroupHeader};
use super::disk::log_options;
use quorate::cluster::{Config, Configure, Identity, Start};
use quorate::replicated::WallClock;
use quorate::{ClusterId, GroupId, Index, NodeId, Position};
use quorate_frontend::{
    DetachedService as GroupState, LOG_BYTES, Machine as Group, Release, cluster_settings,
};
use quorate_tokio::backup::{
    FirstNode, Inspection, Layout, Selection, Survivors, first_identity, from_snapshot, wall_clock,
};
use quorate_tokio::storage::StorageError;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

const LAYOUT: Layout<Group, Group> = Layout {
    settings: |node| {
        cluster_settings(Config::new("", Start::Wait), Release::THIS, LOG_BYTES).machine.for_node(node)
    },
    split: |machine| vec![(GroupId::default(), machine)],
    extract_record: |record| Ok(record),
};

/// Describes the directory of a node that has stopped. Changes nothing.
///
/// # Errors
/// As [`Inspection::read`].
pub fn inspect(directory: &Path, selection: Selection) -> Result<Inspection, StorageError> {
    Inspection::read(directory, &LAYOUT, selection, |command| format!("{command:?}"), |_| Vec::new())
}

/// Reads the directories of nodes of one cluster.
///
/// # Errors
/// As [`Survivors::read`].
pub fn read_survivors(directories: &[PathBuf]) -> Result<Survivors<Group>, StorageError> {
    Survivors::read(directories, &LAYOUT)
}

/// Writes the data directory of the only node of a new cluster. `address` is the node's peer address. Returns
/// the ID of the node, which differs from all IDs in the old data.
///
/// # Errors
/// The clock is behind the old data, or the new directory cannot be written.
pub fn recover(survivors: Survivors<Group>, address: &str, directory: &Path) -> Result<NodeId, StorageError> {
    let clock = wall_clock(Duration::ZERO);
    let first_index = index_after(clock, survivors.last_entries().map(|(_, last)| last))?;
    let identity = survivors.first_identity(|old_cluster| old_cluster.successor(first_index), address);

    let mut first_node = FirstNode::create(identity, directory, log_options())?;
    for log in survivors.into_logs() {
        let (id, machine) = log?;
        write_group(&mut first_node, id, machine, clock)?;
    }
    first_node.finish()
}

/// Checks that [`restore_backup`] can load all groups.
///
/// # Errors
/// The backup is truncated or damaged, or cannot be read.
pub fn check_backup(mut backup: BackupReader<impl Read>) -> io::Result<()> {
    for group in backup.header().groups.clone() {
        load_next(&mut backup, &group)?;
    }
    backup.finish()
}

/// Like [`recover`], but takes the data from a backup.
///
/// # Errors
/// The backup is damaged, the clock is behind it, or the new directory cannot be written.
pub fn restore_backup(
    mut backup: BackupReader<impl Read>,
    address: &str,
    directory: &Path,
) -> Result<NodeId, StorageError> {
    let header = backup.header().clone();
    let clock = wall_clock(Duration::from_secs(header.created));
    let old_cluster_id = u64::from_str_radix(&header.cluster, 16)
        .map_err(|_| StorageError::new("the backup names no cluster"))?;
    let first_index = index_after(clock, header.groups.iter().map(|group| group.last))?;
    let cluster = ClusterId::new(old_cluster_id).successor(first_index);
    let identity = first_identity(header.nodes, cluster, address, header.groups.len() as u64, header.version);

    let mut first_node = FirstNode::create(identity, directory, log_options())?;
    // One group at a time, because each may be large.
    for (id, group) in (0..).map(GroupId::new).zip(header.groups) {
        let machine = load_next(&mut backup, &group).map_err(StorageError::new)?;
        write_group(&mut first_node, id, machine, clock)?;
    }
    backup.finish().map_err(StorageError::new)?;
    first_node.finish()
}

/// The first index of a cluster that is bootstrapped now. `entries` are the last entries of the old logs.
fn index_after(clock: WallClock, entries: impl Iterator<Item = Position>) -> Result<Index, StorageError> {
    let last = entries.map(|last| last.index).max().unwrap_or_default();
    clock.index_after(last).map_err(StorageError::new)
}

/// Loads the next group of a backup.
fn load_next(backup: &mut BackupReader<impl Read>, group: &GroupHeader) -> io::Result<Group> {
    let groups = backup.header().groups.len() as u64;
    let state = backup.next_state()?;
    load(group.last, groups, state).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// Builds a group from `state`, a snapshot that includes the entries up to `last`.
fn load(last: Position, groups: u64, state: Vec<u8>) -> Result<Group, StorageError> {
    // A placeholder identity, which is needed only to derive the settings of a group.
    let identity = Identity::first(ClusterId::new(0), NodeId::new(1), &[].into(), groups, 0);
    from_snapshot(&(LAYOUT.settings)(&identity), last, state)
}

/// Applies the whole log of a group, and writes the result.
fn write_group(
    first_node: &mut FirstNode<Group>,
    group: GroupId,
    machine: Group,
    clock: WallClock,
) -> Result<(), StorageError> {
    let state = GroupState::new(machine, clock, drop).map_err(StorageError::new)?;
    first_node.write_group(group, &state, None, |record| record)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_kv::keyspace::{self, WriteOperation};
    use quorate_kv::service;

    /// A backup of a cluster with keys, locks, sessions and sagas.
    const BACKUP: &[u8] = include_bytes!("../../../e2e/golden/version-1.backup");

    #[test]
    fn damaged_state_is_an_error_or_another_state() {
        let mut backup = crate::open_backup(BACKUP, None).expect("a valid backup");
        let written_at = Duration::from_secs(backup.header().created);
        let clock = WallClock { now: written_at + Duration::from_secs(1), written_at };

        let mut valid = 0;
        let mut refused = 0;
        for GroupHeader { last, .. } in backup.header().groups.clone() {
            let good = backup.next_state().expect("a valid backup");
            assert!(load(last, 2, good.clone()).is_ok());
            for at in 0..good.len() {
                let mut bad = good.clone();
                bad[at] ^= 1 << (at % 8);
                match load(last, 2, bad) {
                    Ok(machine) => {
                        let mut state = GroupState::new(machine, clock, drop).expect("the clock is right");
                        let delete = WriteOperation::Delete { keys: vec!["log:1".into()] };
                        let command = service::Command::Keyspace(
                            keyspace::Command::Write(delete),
                            quorate_kv::Account::ADMIN,
                        );
                        state.apply(&command);
                        valid += 1;
                    }
                    Err(_) => refused += 1,
                }
            }
        }
        assert!(valid > 100 && refused > 100, "{valid} valid, {refused} refused");
    }
}
