//! Starts a new cluster from the data of an old one: from nodes that have lost their majority for good, or
//! from a backup. Replicas have one group and the server has many, and both follow the rules here.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate::cluster::{self, Cluster, Identity, IdentityFile, StoredRecord, TABLE_GROUP};
use quorate::codec::Malformed;
use quorate::raft::Record;
use quorate::replicated::{DetachedState, Settings, StampedOperation, WallClock};
use quorate::{
    Application, Batch, ClusterId, DurableMachine, GroupId, Index, Instant, NodeId, Output, Position,
    Replicated, Snapshot, SnapshotId, SnapshotRequest, SnapshotResult, Space, StoredState,
};

use crate::storage::body::{self, WriteError};
use crate::storage::{Contents, DiskReader, DiskStorage, Storage, StorageError};

/// The state of a cluster as far as some of its nodes have it. `G` is the machine of a group.
#[derive(Debug)]
pub struct Survivors<G> {
    /// At least one, all of the same cluster.
    nodes: Vec<Rc<Survivor>>,
    /// The highest ID that any of them has or knows of.
    highest_id: NodeId,
    /// For each group the most up-to-date log, the node that has it, and the snapshot that it has loaded.
    pub(crate) groups: BTreeMap<GroupId, (G, Rc<Survivor>, Option<SnapshotId>)>,
    /// For each group the last entry that each survivor knows to be committed.
    committed: BTreeMap<GroupId, Vec<Position>>,
}

/// A node that does not run.
#[derive(Debug)]
pub(crate) struct Survivor {
    pub(crate) directory: PathBuf,
    pub(crate) reader: DiskReader,
    pub(crate) identity: Identity,
    /// The groups in which its state has differed from that of other nodes.
    doubted: Vec<GroupId>,
    unwrap: Unwrap,
}

/// Finds the record of a group in that of its machine.
type Unwrap = fn(&[u8]) -> Result<&[u8], Malformed>;

impl Survivor {
    fn is_trusted(&self, group: GroupId) -> bool {
        !self.doubted.contains(&group)
    }

    /// Fails if this node would give a new cluster a state that has differed, while there is a better one.
    fn check_trust(&self, group: GroupId, all: &[Rc<Self>]) -> Result<(), StorageError> {
        if self.is_trusted(group) {
            return Ok(());
        }

        let directory = self.directory.display();
        // Rule recover.differs: A new cluster does not start from a state that has differed, if it has
        // another.
        if all.iter().any(|other| other.is_trusted(group)) {
            return Err(StorageError::new(format!(
                "{directory} has the latest entries, but its state has differed from that of other nodes: \
                 leave it out to lose these entries, or name it alone to accept its state"
            )));
        }
        tracing::warn!(code = "Q402", "the state in {directory} has differed from that of other nodes");
        Ok(())
    }

    /// Applies the whole log of a group of this node, with the entries that are only on its disk.
    pub(crate) fn apply_log<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        &self,
        group: GroupId,
        log: &mut Replicated<A, S, SESSIONS, REPLIES>,
        mut notify: impl FnMut(A::Notification),
    ) -> Result<(), StorageError> {
        let mut last_read = None;
        while let Some(first) = DetachedState::apply_log(log, &mut notify) {
            if last_read.replace(first) == Some(first) {
                return Err(StorageError::damaged(format!(
                    "{} lacks entry {first}",
                    self.directory.display()
                )));
            }
            for stored in self.reader.read_entries(group, first)? {
                let StoredRecord::Machine(record) =
                    StoredRecord::decode(&stored).map_err(StorageError::new)?
                else {
                    continue;
                };
                let read = SnapshotResult::Entries {
                    group,
                    record: (self.unwrap)(record).map_err(StorageError::new)?,
                };
                log.handle_snapshot_result(Instant::default(), read).map_err(StorageError::new)?;
            }
        }
        Ok(())
    }
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Survivors<Replicated<A, S, SESSIONS, REPLIES>>
{
    /// Reads the directories of nodes that ran the machine `M`, which `split` divides into its groups.
    /// `unwrap` finds the record of a group in one of `M`. For each group, it keeps the most up-to-date log,
    /// which would win an election. Among equal ones, it prefers a node whose state has not differed.
    ///
    /// # Errors
    /// There is no directory, or one is in use or has no intact state, or they belong to different clusters.
    /// Or the most up-to-date node has a state that has differed, and another one has not.
    pub fn read<M: DurableMachine, I: IntoIterator<Item = (GroupId, Replicated<A, S, SESSIONS, REPLIES>)>>(
        directories: &[PathBuf],
        split: impl Fn(M) -> I,
        unwrap: Unwrap,
        settings: impl Fn(&Identity) -> M::Settings,
    ) -> Result<Self, StorageError> {
        let (mut nodes, mut ids, mut groups) = (Vec::<Rc<Survivor>>::new(), Vec::new(), BTreeMap::new());
        let mut committed = BTreeMap::<_, Vec<_>>::new();
        for directory in directories {
            let unreadable =
                |error| StorageError::new(format!("cannot read {}: {error}", directory.display()));
            let (node, machine) = read_node(directory, unwrap, &settings).map_err(unreadable)?;
            if nodes.iter().any(|other| other.identity.cluster != node.identity.cluster) {
                return Err(StorageError::new("the directories belong to different clusters"));
            }
            for (group, log) in split(machine) {
                ids.extend(log.members().iter().map(|member| member.id));
                committed.entry(group).or_default().push(log.last_known_committed());
                let rank = |log: &Replicated<A, S, SESSIONS, REPLIES>, node: &Survivor| {
                    (log.last_entry(), node.is_trusted(group))
                };
                let best = groups.get(&group).map(|(log, node, _): &(_, Rc<Survivor>, _)| rank(log, node));
                if best < Some(rank(&log, &node)) {
                    groups.insert(group, (log, Rc::clone(&node), None));
                }
            }
            ids.push(node.identity.id);
            nodes.push(node);
        }
        for (group, (log, node, snapshot)) in &mut groups {
            node.check_trust(*group, &nodes)?;
            *snapshot = load_snapshot(log, |of| node.reader.read_snapshot(of.in_group(*group)))?;
            // The snapshot may name members that the log does not.
            ids.extend(log.members().iter().map(|member| member.id));
        }
        let highest_id = ids.into_iter().max().ok_or_else(|| StorageError::new("name a directory"))?;
        Ok(Self { nodes, highest_id, groups, committed })
    }

    /// Each directory whose log is not intact, with the damage. What followed it is lost.
    pub fn damages(&self) -> impl Iterator<Item = (&Path, &quorate_disk::Error)> {
        self.nodes.iter().filter_map(|node| Some((&*node.directory, node.reader.damage()?)))
    }

    /// The last entry of each group.
    pub fn last_entries(&self) -> impl Iterator<Item = (GroupId, Position)> {
        self.groups.iter().map(|(group, (log, ..))| (*group, log.last_entry()))
    }

    /// The index up to which the chosen log of a group is
    /// [known to be committed](DetachedState::known_commit).
    pub(crate) fn known_commit(&self, group: GroupId) -> Index {
        let claims = self.committed.get(&group).into_iter().flatten().copied();
        self.groups.get(&group).map_or(Index::default(), |(log, ..)| DetachedState::known_commit(log, claims))
    }

    /// The identity of the [`FirstNode`]. Its ID and version follow from all survivors, also from those whose
    /// logs were not chosen. `successor` derives the ID of the new cluster from that of the old one.
    pub fn first_identity(&self, successor: impl FnOnce(ClusterId) -> ClusterId, address: &str) -> Identity {
        let cluster = successor(self.nodes[0].identity.cluster);
        let version = self.nodes.iter().map(|node| node.identity.version).max().unwrap_or_default();
        first_identity([self.highest_id], cluster, address, self.groups.len() as u64, version)
    }

    /// The most up-to-date log of each group, with all its entries applied.
    pub fn into_logs(
        self,
    ) -> impl Iterator<Item = Result<(GroupId, Replicated<A, S, SESSIONS, REPLIES>), StorageError>> {
        self.groups
            .into_iter()
            .map(|(group, (mut log, node, _))| node.apply_log(group, &mut log, drop).map(|()| (group, log)))
    }
}

/// A node, and its machine without the snapshots.
fn read_node<M: DurableMachine>(
    directory: &Path,
    unwrap: Unwrap,
    settings: impl FnOnce(&Identity) -> M::Settings,
) -> Result<(Rc<Survivor>, M), StorageError> {
    let reader = DiskReader::open(directory)?;
    let Contents { identity, records, mut snapshots, .. } = reader.load()?;
    let mut identity =
        if let Some(IdentityFile::Member(identity)) = identity { Some(identity) } else { None };
    let mut of_machine = Vec::new();
    let mut doubted = Vec::new();
    for record in &records {
        match StoredRecord::decode(record).map_err(StorageError::new)? {
            StoredRecord::Machine(record) => of_machine.push(record),
            StoredRecord::Node(record) => {
                doubted = record.doubted_groups().collect();
                identity = Some(record.identity);
            }
            // The new cluster has other members.
            StoredRecord::Table(_) => {}
        }
    }
    let identity = identity.ok_or_else(|| StorageError::new("the identity of the node is lost"))?;
    snapshots.retain(|(snapshot, _)| snapshot.group != TABLE_GROUP);
    let stored = StoredState { records: of_machine.into_iter(), snapshots: &snapshots };
    // The machine sends nothing, so any seed will do.
    let machine = M::restore(&settings(&identity), 1, Instant::default(), stored);
    let node = Rc::new(Survivor { directory: directory.into(), reader, identity, doubted, unwrap });
    Ok((node, machine.map_err(StorageError::new)?))
}

/// Lets a restored machine load its snapshot, and no further. Returns that snapshot, if it has one.
fn load_snapshot<M: DurableMachine>(
    machine: &mut M,
    read: impl FnOnce(SnapshotId) -> Result<Vec<u8>, StorageError>,
) -> Result<Option<SnapshotId>, StorageError> {
    let mut wanted = None;
    // These polls apply no entry. A machine with a snapshot asks for that first, and a machine without one
    // has no committed entry in memory.
    while wanted.is_none()
        && let Some(output) = machine.poll()
    {
        if let Output::Event(event) = output
            && let Some(SnapshotRequest::Load { snapshot }) = M::snapshot_request(&event)
        {
            wanted = Some(snapshot);
        }
    }
    let Some(snapshot) = wanted else { return Ok(None) };
    let loaded = SnapshotResult::Loaded { snapshot, bytes: &read(snapshot)? };
    machine.handle_snapshot_result(Instant::default(), loaded).map(|()| wanted).map_err(StorageError::new)
}

/// A group in a state that a node had after its entry `last`.
///
/// # Errors
/// The state cannot be decoded.
pub fn from_snapshot<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
    settings: &Settings<S>,
    last: Position,
    state: Vec<u8>,
) -> Result<Replicated<A, S, SESSIONS, REPLIES>, StorageError> {
    let (snapshot, mut record) = (SnapshotId::new(last, state.len() as u64), Vec::new());
    let checkpoint =
        Record::Checkpoint { term: last.term, vote: None, snapshot: Some(snapshot), entries: Batch::empty() };
    Replicated::<A, S, SESSIONS, REPLIES>::encode_record(&checkpoint, &mut record)
        .map_err(StorageError::new)?;
    let stored =
        StoredState { records: std::iter::once(&*record), snapshots: &[(snapshot, snapshot.size_bytes)] };
    let mut machine =
        Replicated::restore(settings, 1, Instant::default(), stored).map_err(StorageError::new)?;
    load_snapshot(&mut machine, |_| Ok(state)).map(|_| machine)
}

/// The clock of this machine, for data that were written at a time since 1970, or at an unknown one (zero).
#[must_use]
pub fn wall_clock(written_at: Duration) -> WallClock {
    WallClock { now: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(), written_at }
}

/// The identity of the only node of a new cluster. Its ID is greater than those of the `old` nodes, which the
/// state may name.
pub fn first_identity(
    old: impl IntoIterator<Item = NodeId>,
    cluster: ClusterId,
    address: &str,
    groups: u64,
    version: u8,
) -> Identity {
    let id = old.into_iter().max().unwrap_or_default().next();
    Identity::first(cluster, id, &[(id, address.to_owned())].into(), groups, version)
}

/// The data directory of the only node of a new cluster, which runs the machine `M`.
#[derive(Debug)]
pub struct FirstNode<M> {
    identity: Identity,
    disk: DiskStorage,
    machine: PhantomData<M>,
}

/// Writes the part of a state that lives outside its machine.
pub(crate) type Body<'b> = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + 'b>;

impl<M: DurableMachine + 'static> FirstNode<M> {
    /// Creates the directory.
    ///
    /// # Errors
    /// It is in use, has the log of another node, or cannot be written.
    pub fn create(
        identity: Identity,
        directory: &Path,
        options: quorate_disk::Options,
    ) -> Result<Self, StorageError> {
        let disk = DiskStorage::open(directory, identity.cluster, identity.id, options)?;
        Ok(Self { identity, disk, machine: PhantomData })
    }

    /// Writes a group with this node as its only member: a snapshot, and a checkpoint that names it. `wrap`
    /// turns a record of the group into one of `M`.
    ///
    /// # Errors
    /// The disk is full, or the device or the `body` failed.
    pub fn write_group<'s, A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        &mut self,
        group: GroupId,
        state: &'s DetachedState<A, S, SESSIONS, REPLIES>,
        body: Option<Body<'_>>,
        wrap: impl FnOnce(Record<'s, StampedOperation<A::Command>>) -> M::Record<'s>,
    ) -> Result<(), StorageError> {
        let (at, mut head, mut record) = (state.last_included(), Vec::new(), Vec::new());
        state.snapshot(self.identity.id).write(&mut head).map_err(StorageError::new)?;
        let writer = self.disk.begin_snapshot(group, at, head.len() as u64)?;
        let empty = SnapshotId::new(at, 0).in_group(group);
        let stored = match body::write(writer, empty, &head, body, &|| false) {
            Ok(stored) => stored,
            Err(WriteError::Storage(error)) => return Err(error),
            Err(WriteError::Body(error)) => return Err(StorageError::new(error)),
        };
        // The machine of a group does not know which group it is.
        let checkpoint = wrap(state.checkpoint(stored.in_group(GroupId::default())));
        Cluster::<M>::encode_record(&cluster::Record::Machine(checkpoint), &mut record)
            .map_err(StorageError::new)?;
        self.disk.checkpoint(group, &record, Some(stored))
    }

    /// Stores the identity last, so that no directory starts after an interrupted recovery. Returns the ID.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    pub fn finish(mut self) -> Result<NodeId, StorageError> {
        let id = self.identity.id;
        self.disk.sync()?;
        self.disk.store_identity(&IdentityFile::Member(self.identity)).map(|()| id)
    }
}
