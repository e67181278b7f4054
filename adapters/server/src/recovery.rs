//! Starts a new cluster from the data of an old one: from nodes that have lost their majority for good, or from a backup.

use crate::backup::{BackupReader, GroupHeader};
use crate::disk::log_options;
use crate::machine::{Group, GroupState, settings};
use quorate::cluster::{self, Cluster, Identity, IdentityFile, StoredRecord, TABLE_GROUP};
use quorate::multi_raft::{MultiRaft, WithGroup};
use quorate::raft::Record;
use quorate::{
    Batch, ClusterId, DurableMachine, GroupId, Index, Instant, Machine, NodeId, Output, Position, Snapshot,
    SnapshotId, SnapshotRequest, SnapshotResult, StoredState,
};
use quorate_disk::Error;
use quorate_tokio::{Contents, DiskReader, DiskStorage, Storage, StorageError};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// More entries than a group appends in a second.
const MAX_ENTRIES_PER_SECOND: u128 = 1 << 20;
/// The election timeout of groups that are only read.
const ANY_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a cluster as far as some of its nodes have it.
pub struct SurvivingState {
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
            let (identity, machines) = restore_groups(reader.load()?).map_err(|error| {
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
        Ok(Self { groups, nodes: known, version, damages })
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

    /// Writes the data directory of a new node, the only one of a new cluster. `address` is that for its peers. Returns
    /// the ID of the node, which no node in the old data has had.
    ///
    /// # Errors
    /// The old data are damaged, or the new directory cannot be written.
    pub fn write(self, cluster: ClusterId, address: &str, directory: &Path) -> Result<NodeId, StorageError> {
        let detach = |(id, SurvivingGroup { machine, reader })| {
            let read = |snapshot: SnapshotId| reader.read_snapshot(snapshot.in_group(id));
            Ok((id, detach(machine, read)?))
        };
        let groups = self.groups.into_iter().map(detach).collect::<Result<BTreeMap<_, _>, StorageError>>()?;
        let identity = first_identity(&self.nodes, cluster, address, groups.len() as u64, self.version);
        let mut first = FirstNode::create(identity, directory)?;
        groups.into_iter().try_for_each(|(id, state)| first.add_group(id, state))?;
        first.finish()
    }
}

/// The identity of a node, and its groups.
fn restore_groups(contents: Contents) -> Result<(Identity, MultiRaft<Group>), StorageError> {
    let Contents { identity, records, mut snapshots, .. } = contents;
    let mut identity =
        if let Some(IdentityFile::Member(identity)) = identity { Some(identity) } else { None };
    let mut of_groups = Vec::new();
    for record in &records {
        match StoredRecord::decode(record).map_err(StorageError::new)? {
            StoredRecord::Machine(record) => of_groups.push(record),
            StoredRecord::Node(record) => identity = Some(record.identity),
            // The new cluster has other members.
            StoredRecord::Table(_) => {}
        }
    }
    let identity = identity.ok_or_else(|| StorageError::new("the identity of the node is lost"))?;
    snapshots.retain(|(snapshot, _)| snapshot.group != TABLE_GROUP);
    let stored = StoredState { records: of_groups.into_iter(), snapshots: &snapshots };
    // These machines send nothing, so any seed will do.
    let machines = MultiRaft::restore(&settings(&identity, ANY_TIMEOUT), 1, Instant::default(), stored);
    Ok((identity, machines.map_err(StorageError::new)?))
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
/// The backup is damaged, or the new directory cannot be written.
pub fn restore_backup(
    mut backup: BackupReader<impl Read>,
    cluster: ClusterId,
    address: &str,
    directory: &Path,
) -> Result<NodeId, StorageError> {
    let header = backup.header().clone();
    let identity =
        first_identity(&header.nodes, cluster, address, header.groups.len() as u64, header.version);
    let mut first = FirstNode::create(identity, directory)?;
    // One group at a time, because each may be large.
    for (id, group) in (0..).map(GroupId::new).zip(header.groups) {
        first.add_group(id, load_next(&mut backup, &group).map_err(StorageError::new)?)?;
    }
    backup.finish().map_err(StorageError::new)?;
    first.finish()
}

/// Loads the next group of a backup.
fn load_next(backup: &mut BackupReader<impl Read>, group: &GroupHeader) -> io::Result<GroupState> {
    let (groups, state) = (backup.header().groups.len() as u64, backup.next_state()?);
    load(group.last, groups, state).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// A group in a state that a leader had after its entry `last`.
fn load(last: Position, groups: u64, state: Vec<u8>) -> Result<GroupState, StorageError> {
    let encoding = |_| StorageError::new("the state cannot be encoded");
    let snapshot = SnapshotId::new(last, state.len() as u64);
    let (term, entries) = (last.term, Batch::empty());
    let checkpoint = Record::Checkpoint { term, vote: None, snapshot: Some(snapshot), entries };
    let mut record = Vec::new();
    Group::encode_record(&checkpoint, &mut record).map_err(encoding)?;
    let settings =
        settings(&Identity::first(ClusterId::new(0), NodeId::new(1), &[].into(), groups, 0), ANY_TIMEOUT);
    let (_, settings) = settings.groups.first().ok_or_else(|| StorageError::new("there are no groups"))?;
    let stored =
        StoredState { records: std::iter::once(&*record), snapshots: &[(snapshot, snapshot.size_bytes)] };
    let machine = Group::restore(settings, 1, Instant::default(), stored).map_err(StorageError::new)?;
    let mut state = Some(state);
    detach(machine, |_| state.take().ok_or_else(|| StorageError::new("the state is loaded once")))
}

/// Loads the snapshot of a group, and applies the log that follows it.
fn detach(
    mut machine: Group,
    mut read: impl FnMut(SnapshotId) -> Result<Vec<u8>, StorageError>,
) -> Result<GroupState, StorageError> {
    while let Some(output) = machine.poll() {
        let Output::Event(event) = output else { continue };
        let Some(SnapshotRequest::Load { snapshot }) = Group::snapshot_request(&event) else { continue };
        drop(event);
        let bytes = read(snapshot)?;
        let loaded = SnapshotResult::Loaded { snapshot, bytes: &bytes };
        machine.handle_snapshot_result(Instant::default(), loaded).map_err(StorageError::new)?;
    }
    // Rises faster than any log. So a second cluster from the same old data has greater indexes than the first one.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let entries = now.as_nanos().saturating_mul(MAX_ENTRIES_PER_SECOND) / Duration::from_secs(1).as_nanos();
    Ok(GroupState::new(machine, Index::new(u64::try_from(entries).unwrap_or(u64::MAX))))
}

/// The identity of the only node of a new cluster. Its ID is greater than those of the `old` nodes, which the state may name.
fn first_identity(
    old: &BTreeSet<NodeId>,
    cluster: ClusterId,
    address: &str,
    groups: u64,
    version: u8,
) -> Identity {
    let id = old.last().copied().unwrap_or_default().next();
    Identity::first(cluster, id, &[(id, address.to_owned())].into(), groups, version)
}

/// The data directory of the first node of a new cluster.
struct FirstNode {
    identity: Identity,
    disk: DiskStorage,
}

impl FirstNode {
    fn create(identity: Identity, directory: &Path) -> Result<Self, StorageError> {
        Ok(Self {
            disk: DiskStorage::open(directory, identity.cluster, identity.id, log_options())?,
            identity,
        })
    }

    /// Writes a group, with this node as its only member.
    fn add_group(&mut self, id: GroupId, state: GroupState) -> Result<(), StorageError> {
        let full = |_| StorageError::new("the state cannot be encoded");
        let (mut bytes, mut record) = (Vec::new(), Vec::new());
        state.snapshot(self.identity.id).write(&mut bytes).map_err(full)?;
        let (snapshot, inner) = state.checkpoint(&bytes);
        let checkpoint = cluster::Record::Machine(WithGroup { group: id, inner });
        Cluster::<MultiRaft<Group>>::encode_record(&checkpoint, &mut record).map_err(full)?;
        self.disk.begin_snapshot(snapshot.in_group(id))?(&bytes)?;
        self.disk.checkpoint(id, &record, Some(snapshot.in_group(id)))
    }

    /// Stores the identity last, so that an interrupted command leaves no directory that starts.
    fn finish(mut self) -> Result<NodeId, StorageError> {
        let id = self.identity.id;
        self.disk.sync()?;
        self.disk.store_identity(&IdentityFile::Member(self.identity)).map(|()| id)
    }
}

impl fmt::Debug for SurvivingState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.last_entries()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lz4_flex::frame::FrameDecoder;
    use quorate::transaction::Command;
    use quorate_kv::keyspace::{self, WriteOperation};
    use quorate_kv::service;

    /// A backup of a cluster with keys, locks, sessions and sagas.
    const BACKUP: &[u8] = include_bytes!("../e2e/golden/version-1.backup");

    #[test]
    fn damaged_state_is_an_error_or_another_state() {
        let mut backup = BackupReader::new(FrameDecoder::new(BACKUP)).expect("a valid backup");
        let (mut valid, mut refused) = (0, 0);
        for GroupHeader { last, .. } in backup.header().groups.clone() {
            let good = backup.next_state().expect("a valid backup");
            assert!(load(last, 2, good.clone()).is_ok());
            for at in 0..good.len() {
                let mut bad = good.clone();
                bad[at] ^= 1 << (at % 8);
                match load(last, 2, bad) {
                    Ok(mut state) => {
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
