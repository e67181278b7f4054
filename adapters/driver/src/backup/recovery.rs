//! Starts a new cluster from the data of an old one: from nodes that have lost their majority for good, or from a backup.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate::cluster::{self, Cluster, Identity, IdentityFile, StoredRecord, TABLE_GROUP};
use quorate::raft::Record;
use quorate::replicated::{Settings, WallClock};
use quorate::{
    Application, Batch, ClusterId, DurableMachine, GroupId, Instant, NodeId, Output, Position, Replicated,
    Snapshot, SnapshotId, SnapshotRequest, SnapshotResult, Space, StoredState,
};

use crate::storage::body::{self, WriteError};
use crate::{Contents, DiskReader, DiskStorage, Storage, StorageError};

/// The identity of a node that does not run, and its machine without the snapshots.
///
/// # Errors
/// The directory has no intact state.
pub fn read_node<M: DurableMachine>(
    reader: &DiskReader,
    settings: impl FnOnce(&Identity) -> M::Settings,
) -> Result<(Identity, M), StorageError> {
    let Contents { identity, records, mut snapshots, .. } = reader.load()?;
    let mut identity =
        if let Some(IdentityFile::Member(identity)) = identity { Some(identity) } else { None };
    let mut of_machine = Vec::new();
    for record in &records {
        match StoredRecord::decode(record).map_err(StorageError::new)? {
            StoredRecord::Machine(record) => of_machine.push(record),
            StoredRecord::Node(record) => identity = Some(record.identity),
            // The new cluster has other members.
            StoredRecord::Table(_) => {}
        }
    }
    let identity = identity.ok_or_else(|| StorageError::new("the identity of the node is lost"))?;
    snapshots.retain(|(snapshot, _)| snapshot.group != TABLE_GROUP);
    let stored = StoredState { records: of_machine.into_iter(), snapshots: &snapshots };
    // The machine sends nothing, so any seed will do.
    let machine = M::restore(&settings(&identity), 1, Instant::default(), stored);
    Ok((identity, machine.map_err(StorageError::new)?))
}

/// Lets a restored machine load its snapshot, and no further. Returns that snapshot, if it has one.
///
/// # Errors
/// `read` fails, or the snapshot cannot be decoded.
pub fn load_snapshot<M: DurableMachine>(
    machine: &mut M,
    read: impl FnOnce(SnapshotId) -> Result<Vec<u8>, StorageError>,
) -> Result<Option<SnapshotId>, StorageError> {
    let mut wanted = None;
    // Nothing is applied before the snapshot, and without one nothing is known to be committed.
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

/// The data directory of the only node of a new cluster.
#[derive(Debug)]
pub struct FirstNode {
    identity: Identity,
    disk: DiskStorage,
}

impl FirstNode {
    /// The identity of that node. Its ID is greater than those of the `old` nodes, which the state may name.
    pub fn identity(
        old: impl IntoIterator<Item = NodeId>,
        cluster: ClusterId,
        address: &str,
        groups: u64,
        version: u8,
    ) -> Identity {
        let id = old.into_iter().max().unwrap_or_default().next();
        Identity::first(cluster, id, &[(id, address.to_owned())].into(), groups, version)
    }

    /// Creates the directory.
    ///
    /// # Errors
    /// It is in use, has the log of another node, or cannot be written.
    pub fn create(
        identity: Identity,
        directory: &Path,
        options: quorate_disk::Options,
    ) -> Result<Self, StorageError> {
        Ok(Self { disk: DiskStorage::open(directory, identity.cluster, identity.id, options)?, identity })
    }

    /// The ID of the node.
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.identity.id
    }

    /// Writes the first snapshot of a group.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    pub fn write_snapshot(
        &mut self,
        group: GroupId,
        at: Position,
        state: &dyn Snapshot,
    ) -> Result<SnapshotId, StorageError> {
        let mut bytes = Vec::new();
        state.write(&mut bytes).map_err(StorageError::new)?;
        let (of, mut writer) =
            (SnapshotId::of(at, &bytes), self.disk.begin_snapshot(group, at, bytes.len() as u64)?);
        writer.write(&bytes)?;
        writer.finish(of.in_group(group)).map(|()| of)
    }

    /// The same for a single group, with a body.
    pub(crate) fn write_with_body(
        &mut self,
        at: Position,
        state: &dyn Snapshot,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<SnapshotId, StorageError> {
        let mut head = Vec::new();
        state.write(&mut head).map_err(StorageError::new)?;
        let writer = self.disk.begin_snapshot(GroupId::default(), at, head.len() as u64)?;
        body::write(writer, SnapshotId::new(at, 0), &head, Some(write), &|| false).map_err(
            |error| match error {
                WriteError::Storage(error) => error,
                WriteError::Body(error) => StorageError::new(error),
            },
        )
    }

    /// Writes the first record of a group of the machine `M`, a checkpoint that names its snapshot.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    pub fn write_checkpoint<M: DurableMachine>(
        &mut self,
        checkpoint: M::Record<'_>,
        snapshot: SnapshotId,
    ) -> Result<(), StorageError> {
        let (group, mut record) = (M::record_group(&checkpoint), Vec::new());
        Cluster::<M>::encode_record(&cluster::Record::Machine(checkpoint), &mut record)
            .map_err(StorageError::new)?;
        self.disk.checkpoint(group, &record, Some(snapshot.in_group(group)))
    }

    /// Stores the identity last, so that an interrupted recovery leaves no directory that starts. Returns the
    /// ID.
    ///
    /// # Errors
    /// The disk is full, or the device failed.
    pub fn finish(mut self) -> Result<NodeId, StorageError> {
        let id = self.id();
        self.disk.sync()?;
        self.disk.store_identity(&IdentityFile::Member(self.identity)).map(|()| id)
    }
}
