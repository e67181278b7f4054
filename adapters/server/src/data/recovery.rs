//! Starts a new cluster from the data of an old one: from nodes that have lost their majority for good, or
//! from a backup.

use super::backup::{BackupReader, GroupHeader};
use super::disk::log_options;
use quorate::cluster::Identity;
use quorate::multi_raft::{MultiRaft, WithGroup};
use quorate::replicated::WallClock;
use quorate::{ClusterId, GroupId, NodeId, Position};
use quorate_disk::Error;
use quorate_front::{Group, GroupState, group_settings};
use quorate_kv::numbering::Numbering;
use quorate_tokio::backup::{FirstNode, from_snapshot, load_snapshot, read_node, wall_clock};
use quorate_tokio::{DiskReader, StorageError};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// The election timeout of groups that are only read.
const ANY_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a cluster as far as some of its nodes have it.
pub struct SurvivingState {
    cluster: ClusterId,
    groups: BTreeMap<GroupId, SurvivingGroup>,
    /// All nodes that are known so far.
    nodes: BTreeSet<NodeId>,
    /// The latest version of the commands that any of the nodes has noted.
    version: u8,
    damages: Vec<String>,
}

/// The most advanced log of a group, and the directory with its snapshot.
struct SurvivingGroup {
    machine: Group,
    reader: Rc<DiskReader>,
}

impl SurvivingState {
    /// Reads the logs of nodes of one cluster. Of each group, the one counts that would win an election.
    ///
    /// # Errors
    /// A directory does not exist, is in use or has no intact state, or they belong to different clusters.
    pub fn read(directories: &[PathBuf]) -> Result<Self, StorageError> {
        let (mut groups, mut known) = (BTreeMap::<_, SurvivingGroup>::new(), BTreeSet::new());
        let (mut cluster, mut version, mut damages) = (None, 0, Vec::new());
        for directory in directories {
            let reader = Rc::new(DiskReader::open(directory)?);
            if let Some(Error::Corrupt { file, offset, evidence }) = reader.damage() {
                damages.push(format!("{} is damaged at byte {offset}: {evidence}", file.display()));
            }
            let read =
                read_node::<MultiRaft<Group>>(&reader, |identity| group_settings(identity, ANY_TIMEOUT));
            let (identity, machines) = read.map_err(|error| {
                StorageError::new(format!("cannot read {}: {error}", directory.display()))
            })?;
            if *cluster.get_or_insert(identity.cluster) != identity.cluster {
                return Err(StorageError::new("the directories belong to different clusters"));
            }
            version = version.max(identity.version);
            known.insert(identity.id);
            for (id, machine) in machines.into_groups() {
                known.extend(machine.members().iter().map(|member| member.id));
                let last = groups.get(&id).map(|group| group.machine.last_entry());
                if last.is_none_or(|last| last < machine.last_entry()) {
                    groups.insert(id, SurvivingGroup { machine, reader: Rc::clone(&reader) });
                }
            }
        }
        Ok(Self { cluster: cluster.unwrap_or_default(), groups, nodes: known, version, damages })
    }

    /// The damage in each log that is not intact. What followed it is lost.
    #[must_use]
    pub fn damages(&self) -> &[String] {
        &self.damages
    }

    /// The last entry of each group.
    pub fn last_entries(&self) -> impl Iterator<Item = (GroupId, Position)> {
        self.groups.iter().map(|(id, group)| (*id, group.machine.last_entry()))
    }

    /// Writes the data directory of a new node, the only one of a new cluster. `address` is that for its
    /// peers. Returns the ID of the node, which no node in the old data has had.
    ///
    /// # Errors
    /// The old data are damaged, the clock is behind them, or the new directory cannot be written.
    pub fn write(self, address: &str, directory: &Path) -> Result<NodeId, StorageError> {
        let clock = wall_clock(Duration::ZERO);
        let cluster = successor(self.cluster, clock, self.last_entries().map(|(_, last)| last))?;
        let detach = |(id, SurvivingGroup { mut machine, reader })| {
            load_snapshot(&mut machine, |snapshot| reader.read_snapshot(snapshot.in_group(id)))?;
            Ok((id, GroupState::new(machine, clock, drop).map_err(StorageError::new)?))
        };
        let groups = self.groups.into_iter().map(detach).collect::<Result<BTreeMap<_, _>, StorageError>>()?;
        let identity = FirstNode::identity(self.nodes, cluster, address, groups.len() as u64, self.version);
        let mut first = FirstNode::create(identity, directory, log_options())?;
        groups.into_iter().try_for_each(|(id, state)| add_group(&mut first, id, &state))?;
        first.finish()
    }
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

/// Writes the data directory of a new node, the only one of a new cluster, from a backup. Otherwise as
/// [`SurvivingState::write`].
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
    let old = u64::from_str_radix(&header.cluster, 16)
        .map_err(|_| StorageError::new("the backup names no cluster"))?;
    let cluster = successor(ClusterId::new(old), clock, header.groups.iter().map(|group| group.last))?;
    let identity =
        FirstNode::identity(header.nodes, cluster, address, header.groups.len() as u64, header.version);
    let mut first = FirstNode::create(identity, directory, log_options())?;
    // One group at a time, because each may be large.
    for (id, group) in (0..).map(GroupId::new).zip(header.groups) {
        let machine = load_next(&mut backup, &group).map_err(StorageError::new)?;
        add_group(&mut first, id, &GroupState::new(machine, clock, drop).map_err(StorageError::new)?)?;
    }
    backup.finish().map_err(StorageError::new)?;
    first.finish()
}

/// The ID of the cluster that begins now with the data of an `old` one, whose logs have these last entries.
fn successor(
    old: ClusterId,
    clock: WallClock,
    last_entries: impl Iterator<Item = Position>,
) -> Result<ClusterId, StorageError> {
    let last = last_entries.map(|last| last.index).max().unwrap_or_default();
    Ok(Numbering::of(old).successor(clock.index_after(last).map_err(StorageError::new)?))
}

/// Loads the next group of a backup.
fn load_next(backup: &mut BackupReader<impl Read>, group: &GroupHeader) -> io::Result<Group> {
    let (groups, state) = (backup.header().groups.len() as u64, backup.next_state()?);
    load(group.last, groups, state).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// A group in a state that a leader had after its entry `last`.
fn load(last: Position, groups: u64, state: Vec<u8>) -> Result<Group, StorageError> {
    let settings = group_settings(
        &Identity::first(ClusterId::new(0), NodeId::new(1), &[].into(), groups, 0),
        ANY_TIMEOUT,
    );
    let (_, settings) = settings.groups.first().ok_or_else(|| StorageError::new("there are no groups"))?;
    from_snapshot(settings, last, state)
}

/// Writes a group, with the first node as its only member.
fn add_group(first: &mut FirstNode, group: GroupId, state: &GroupState) -> Result<(), StorageError> {
    let snapshot = first.write_snapshot(group, state.last_included(), &state.snapshot(first.id()))?;
    first.write_checkpoint::<MultiRaft<Group>>(
        WithGroup { group, inner: state.checkpoint(snapshot) },
        snapshot,
    )
}

impl fmt::Debug for SurvivingState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.last_entries()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::transaction::Command;
    use quorate_kv::keyspace::{self, WriteOperation};
    use quorate_kv::service;

    /// A backup of a cluster with keys, locks, sessions and sagas.
    const BACKUP: &[u8] = include_bytes!("../../e2e/golden/version-1.backup");

    #[test]
    fn damaged_state_is_an_error_or_another_state() {
        let mut backup = crate::open_backup(BACKUP, None).expect("a valid backup");
        let written_at = Duration::from_secs(backup.header().created);
        let clock = WallClock { now: written_at + Duration::from_secs(1), written_at };
        let (mut valid, mut refused) = (0, 0);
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
                        let command = service::Command::Keyspace(keyspace::Command::Write(delete));
                        state.apply(&Command::Application(command));
                        valid += 1;
                    }
                    Err(_) => refused += 1,
                }
            }
        }
        assert!(valid > 100 && refused > 100, "{valid} valid, {refused} refused");
    }
}
