//! Starts a new cluster from the data of an old one: from nodes that have lost their majority for good, or from a backup.

use crate::backup::{BackupReader, GroupHeader};
use crate::disk::{DiskError, open_disk};
use crate::machine::{Group, GroupState, settings};
use crate::members::{NODES_KEY, address_key};
use crate::node_list::NodeList;
use crate::placement::Placement;
use quorate::multi_raft::{MultiRaft, WithGroup};
use quorate::raft::Record;
use quorate::transaction::{Command, Query, QueryReply, Reply};
use quorate::{
    Application, Batch, ClusterId, DurableMachine, GroupId, Index, Instant, Machine, NodeId, Output,
    Position, Snapshot, SnapshotId, SnapshotRequest, SnapshotResult, StoredState, Timestamp,
};
use quorate_disk::Error;
use quorate_kv::keyspace::{self, Blob, Condition, Expiry, OperationReply, WriteOperation};
use quorate_kv::service;
use quorate_tokio::{DiskReader, DiskStorage, Storage, StorageError};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// More entries than a group appends in a second.
const MAX_ENTRIES_PER_SECOND: u128 = 1 << 20;

/// A node that does not run: its data directory, and the settings of its start.
#[derive(Clone, Debug)]
pub struct StoppedNode {
    /// Data directory. It stays as it is.
    pub directory: PathBuf,
    /// Cluster ID.
    pub cluster: ClusterId,
    /// ID of the node.
    pub id: NodeId,
    /// The nodes that it started with.
    pub nodes: Vec<NodeId>,
    /// True if it joined a running cluster.
    pub joins: bool,
    /// Number of groups.
    pub groups: u64,
}

/// The state of a cluster as far as some of its nodes have it.
pub struct SurvivingState {
    groups: BTreeMap<GroupId, SurvivingGroup>,
    /// All nodes that are known so far.
    nodes: BTreeSet<NodeId>,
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
    pub fn read(nodes: &[StoppedNode]) -> Result<Self, DiskError> {
        let (mut groups, mut known) = (BTreeMap::<_, SurvivingGroup>::new(), BTreeSet::new());
        let (mut keys, mut group_counts, mut damages) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
        for node in nodes {
            let reader = Rc::new(DiskReader::open(&node.directory, node.cluster, node.id)?);
            if let Some(Error::Corrupt { file, offset, evidence }) = reader.damage() {
                damages.push(format!("{} is damaged at byte {offset}: {evidence}", file.display()));
            }
            keys.extend(reader.cluster_key());
            group_counts.insert(node.groups);
            if keys.len() > 1 || group_counts.len() > 1 {
                return Err(StorageError::new("the directories belong to different clusters").into());
            }
            let contents = reader.load()?;
            let records = contents.records.iter().map(Vec::as_slice);
            let stored = StoredState { records, snapshots: &contents.snapshots };
            let settings = settings(node.id, &node.nodes, node.joins, node.groups);
            // These machines send nothing, so any seed will do.
            let machines = MultiRaft::<Group>::restore(&settings, 1, Instant::default(), stored);
            for (id, machine) in machines.map_err(StorageError::new)?.into_groups() {
                known.extend(machine.members().iter().map(|member| member.id));
                let last = groups.get(&id).map(|group| group.machine.last_entry());
                if last.is_none_or(|last| last < machine.last_entry()) {
                    groups.insert(id, SurvivingGroup { machine, reader: Rc::clone(&reader) });
                }
            }
        }
        Ok(Self { groups, nodes: known, damages })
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
    /// The node has to start with a random [`ClusterKey`](quorate_tokio::ClusterKey), so that it ignores the nodes of the old cluster.
    ///
    /// # Errors
    /// The old data are damaged, or the new directory cannot be written.
    pub fn write(self, cluster: ClusterId, address: &str, directory: &Path) -> Result<NodeId, DiskError> {
        let detach = |(id, SurvivingGroup { machine, reader })| {
            let read = |snapshot: SnapshotId| reader.read_snapshot(snapshot.in_group(id));
            Ok((id, detach(machine, read)?))
        };
        let groups = self.groups.into_iter().map(detach).collect::<Result<BTreeMap<_, _>, StorageError>>()?;
        let mut known = self.nodes;
        known.extend(listed_nodes(&groups)?);
        let mut first = FirstNode::create(known, address, groups.len() as u64, cluster, directory)?;
        groups.into_iter().try_for_each(|(id, state)| first.add_group(id, state))?;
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
/// The backup is damaged, or the new directory cannot be written.
pub fn restore_backup(
    mut backup: BackupReader<impl Read>,
    cluster: ClusterId,
    address: &str,
    directory: &Path,
) -> Result<NodeId, DiskError> {
    let header = backup.header().clone();
    let groups = header.groups.len() as u64;
    let known = header.nodes.into_iter().collect();
    let mut first = FirstNode::create(known, address, groups, cluster, directory)?;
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
    let settings = settings(NodeId::new(1), &[], true, groups);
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

/// The nodes in the replicated list.
fn listed_nodes(groups: &BTreeMap<GroupId, GroupState>) -> Result<Vec<NodeId>, StorageError> {
    let key = Blob::from(NODES_KEY);
    let group = groups.get(&Placement::new(groups.len() as u64).group(&key));
    let get = Query::Application(service::Query::Keyspace(keyspace::Query::Get { key }));
    let stored = group.map(|state| state.application().query(Timestamp::default(), &get));
    let Some(QueryReply::Application(service::QueryReply::Keyspace(OperationReply::Value(list)))) = stored
    else {
        return Err(locked());
    };
    let list: NodeList = list.and_then(|list| serde_json::from_slice(&list).ok()).unwrap_or_default();
    Ok(list.iter().map(|(id, _)| id).collect())
}

fn locked() -> StorageError {
    StorageError::new(format!("the key {NODES_KEY} is locked by a transaction in doubt"))
}

/// The data directory of the first node of a new cluster.
struct FirstNode {
    id: NodeId,
    address: String,
    /// Nodes of the old cluster.
    old: BTreeSet<NodeId>,
    placement: Placement,
    disk: DiskStorage,
}

impl FirstNode {
    fn create(
        old: BTreeSet<NodeId>,
        address: &str,
        groups: u64,
        cluster: ClusterId,
        directory: &Path,
    ) -> Result<Self, DiskError> {
        let id = old.last().copied().unwrap_or_default().next();
        let disk = open_disk(directory, cluster, id, [id], groups, false)?;
        Ok(Self { id, address: address.to_owned(), old, placement: Placement::new(groups), disk })
    }

    /// Writes a group, with this node as its only member.
    fn add_group(&mut self, id: GroupId, mut state: GroupState) -> Result<(), DiskError> {
        let full = |_| StorageError::new("the state cannot be encoded");
        self.replace_nodes(id, &mut state)?;
        let (mut bytes, mut record) = (Vec::new(), Vec::new());
        state.snapshot(self.id).write(&mut bytes).map_err(full)?;
        let (snapshot, inner) = state.checkpoint(&bytes);
        MultiRaft::<Group>::encode_record(&WithGroup { group: id, inner }, &mut record).map_err(full)?;
        self.disk.begin_snapshot(snapshot.in_group(id))?(&bytes)?;
        self.disk.checkpoint(id, &record, Some(snapshot.in_group(id)))?;
        Ok(())
    }

    /// Makes this node the only one in the replicated list of nodes, as far as this group has it.
    fn replace_nodes(&self, id: GroupId, state: &mut GroupState) -> Result<(), StorageError> {
        let mut write = |operation| {
            let command = keyspace::Command::Write(operation);
            state.apply(&Command::Application(service::Command::Keyspace(command)))
        };
        let addresses = self.old.iter().map(|node| address_key(*node));
        for key in addresses.filter(|key| self.placement.group(key) == id) {
            write(WriteOperation::Delete { keys: [key].into() });
        }
        let key = Blob::from(NODES_KEY);
        if self.placement.group(&key) != id {
            return Ok(());
        }
        let list = serde_json::to_string(&NodeList::new([(self.id, self.address.clone())]))
            .map_err(StorageError::new)?;
        let set = WriteOperation::Set {
            key,
            value: Blob::from(list.as_str()),
            condition: Condition::Always,
            expiry: Expiry::Never,
            return_previous: false,
        };
        let done =
            Reply::Application(service::Reply::Keyspace(keyspace::Reply::Operation(OperationReply::Done)));
        if write(set) == done { Ok(()) } else { Err(locked()) }
    }

    fn finish(mut self) -> Result<NodeId, DiskError> {
        self.disk.sync()?;
        Ok(self.id)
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
