//! Reads the survivors of a cluster that has lost its majority for good, and bootstraps a new cluster from
//! the most up-to-date log among them.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate::cluster::{Configure, Identity, IdentityFile, Level, StoredRecord, TABLE_GROUP};
use quorate::raft::MemberRole;
use quorate::replicated::{DetachedState, Replayed};
use quorate::{
    Application, DurableMachine, GroupId, Index, Instant, NodeId, Output, Position, Replicated, SnapshotId,
    SnapshotRequest, SnapshotResult, Space, StoredState,
};

use super::Layout;
use super::successor::{FirstNode, Predecessor, Target};
use crate::error::Error;
use crate::problem::{Kind, log_problem};
use crate::storage::{Contents, DiskReader, StorageError};

/// The state of a cluster, as far as its surviving nodes have stored it. The nodes ran the machine `M`.
#[derive(Debug)]
#[doc(hidden)]
pub struct Survivors<M> {
    /// The node with the most up-to-date log.
    pub(crate) chosen: Survivor,
    /// The machine of that node, which has loaded its snapshot.
    pub(crate) log: M,
    pub(crate) snapshot: Option<SnapshotId>,
    /// The index up to which the log is [known to be committed](DetachedState::known_commit).
    pub(crate) known_commit: Index,
    others: Vec<Survivor>,
    /// The highest ID among the survivors, and among the members that their logs and the snapshot name.
    highest_node: NodeId,
}

/// A stopped node whose data directory has survived.
#[derive(Debug)]
pub(crate) struct Survivor {
    pub(crate) directory: PathBuf,
    pub(crate) reader: DiskReader,
    pub(crate) identity: Identity,
    level: Level,
    /// False if the state of this node has diverged from the state of other nodes.
    pub(super) is_trusted: bool,
}

impl Survivor {
    /// Reads the directory of a stopped node, and locks it until the result is dropped. Also returns its
    /// machine, and the snapshot that the machine has loaded.
    #[cfg(feature = "backup")]
    pub(crate) fn read<M: DurableMachine<Settings: Configure>>(
        directory: &Path,
        layout: &Layout<M>,
    ) -> Result<(Self, M, Option<SnapshotId>), StorageError> {
        let (node, mut machine) = read_node(directory, DiskReader::open(directory)?, layout)?;
        let snapshot = load_snapshot(&mut machine, |id| node.reader.read_snapshot(id))?;
        Ok((node, machine, snapshot))
    }

    /// Fails if this node's state has diverged, while another survivor has a state that has not diverged. If
    /// the states of all survivors have diverged, this only logs a warning.
    fn check_trust(&self, others: &[Self]) -> Result<(), StorageError> {
        if self.is_trusted {
            return Ok(());
        }

        let directory = self.directory.display();
        // The state may be corrupt, and every node of the new cluster would inherit it.
        if others.iter().any(|other| other.is_trusted) {
            return Err(StorageError::new(format!(
                "{directory} has the latest entries, but its state has differed from that of other nodes: \
                 leave it out to lose these entries, or name it alone to accept its state"
            )));
        }

        log_problem!(Kind::Divergence, "the state in {directory} has differed from that of other nodes");
        Ok(())
    }

    /// Applies the whole log of this node, including the entries that are only on its disk.
    pub(crate) fn apply_log<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        &self,
        log: &mut Replicated<A, S, SESSIONS, REPLIES>,
        mut visit: impl FnMut(Replayed<'_, A, S>),
    ) -> Result<(), StorageError> {
        let mut last_read = None;
        while self.apply_portion(log, &mut last_read, &mut visit)? {}
        Ok(())
    }

    /// Applies the entries that are in memory, and reads the next ones from the disk. Returns false once the
    /// whole log is applied. `last_read` is `None` for the first call.
    pub(crate) fn apply_portion<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        &self,
        log: &mut Replicated<A, S, SESSIONS, REPLIES>,
        last_read: &mut Option<Index>,
        visit: impl FnMut(Replayed<'_, A, S>),
    ) -> Result<bool, StorageError> {
        // A replay appends nothing, and each entry has its own date.
        DurableMachine::set_wall_time(log, quorate::WallTime::UNIX_EPOCH);

        let Some(first) = DetachedState::apply_log(log, visit) else { return Ok(false) };
        log.check().map_err(StorageError::new)?;
        if log.is_outdated() {
            let directory = self.directory.display();
            return Err(StorageError::new(format!(
                "{directory} has entries of a later version: recover it with the release that wrote them"
            )));
        }

        // `first` is the next entry that the log needs from the disk. If the log asks for the same entry
        // twice in a row, the previous read has not found that entry.
        if *last_read == Some(first) {
            let directory = self.directory.display();
            return Err(StorageError::damaged(format!("{directory} lacks entry {first}")));
        }
        *last_read = Some(first);

        let group = GroupId::default();
        for stored in self.reader.read_entries(group, first)? {
            let decoded = StoredRecord::decode(&stored).map_err(StorageError::new)?;
            let StoredRecord::Machine(record) = decoded else { continue };

            let entries = SnapshotResult::Entries { group, record };
            log.handle_snapshot_result(Instant::default(), entries).map_err(StorageError::new)?;
        }
        Ok(true)
    }
}

impl<A: Application + 'static, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Survivors<Replicated<A, S, SESSIONS, REPLIES>>
{
    /// Reads the directories of stopped nodes, and locks them until the result is dropped.
    ///
    /// This keeps the most up-to-date log, which is the log that would win an election. Among equal logs, it
    /// prefers a node whose state has not diverged.
    ///
    /// # Errors
    /// No directory is given, a directory is in use or has no intact state, or the directories belong to
    /// different clusters. The call also fails if the state of the most up-to-date node has diverged, while
    /// another survivor's state has not.
    pub fn read(
        directories: &[PathBuf],
        layout: &Layout<Replicated<A, S, SESSIONS, REPLIES>>,
    ) -> Result<Self, Error> {
        let mut nodes = Vec::new();
        for directory in directories {
            let node = DiskReader::open(directory).and_then(|reader| read_node(directory, reader, layout));
            nodes.push(node.map_err(|error| {
                Error::setup_from(error).context(format!("cannot recover from {}", directory.display()))
            })?);
        }
        nodes.sort_by_key(|(node, log)| Reverse((log.last_entry(), node.is_trusted)));

        let mut nodes = nodes.into_iter();
        let (chosen, mut log) = nodes.next().ok_or_else(|| Error::setup("name a directory"))?;
        let (others, other_logs): (Vec<_>, Vec<_>) = nodes.unzip();
        if others.iter().any(|other| other.identity.cluster != chosen.identity.cluster) {
            return Err(Error::setup("the directories belong to different clusters"));
        }
        chosen.check_trust(&others)?;

        // The snapshot comes first, because it may name members that the log does not.
        let snapshot = load_snapshot(&mut log, |id| chosen.reader.read_snapshot(id))?;
        let members = other_logs.iter().chain([&log]).flat_map(Replicated::members).map(|member| member.id);
        let highest_node =
            others.iter().map(|other| other.identity.id).chain(members).fold(chosen.identity.id, NodeId::max);

        let claims = other_logs.iter().map(Replicated::last_known_committed);
        let known_commit = DetachedState::known_commit(&log, claims);
        Ok(Self { chosen, log, snapshot, known_commit, others, highest_node })
    }

    /// Applies the whole log, writes the only node of a new cluster, and returns its ID.
    ///
    /// # Errors
    /// The log is damaged, the clock or the release is behind it, or the directory cannot be written.
    ///
    /// # Panics
    /// The state [has a body](Layout::has_body), on which only its application can replay the log.
    pub fn recover(
        mut self,
        layout: &Layout<Replicated<A, S, SESSIONS, REPLIES>>,
        target: Target<'_>,
    ) -> Result<NodeId, Error> {
        assert!(!layout.has_body, "the machine contains the whole state");

        let first_node = self.first_node(target)?;
        (layout.begin_recovery)(&mut self.log);
        self.chosen.apply_log(&mut self.log, |_| {})?;
        (layout.doubt_decisions_after)(&mut self.log, self.known_commit);
        first_node.write(layout, self.log, None)
    }

    /// The ID and the version of the new node follow from all survivors, whichever log was chosen.
    pub(crate) fn first_node<'t>(&self, target: Target<'t>) -> Result<FirstNode<'t>, Error> {
        let old = Predecessor {
            cluster: self.chosen.identity.cluster,
            highest_node: self.highest_node,
            version: self.nodes().map(|node| node.identity.version).max().unwrap_or_default(),
            level: self.nodes().map(|node| node.level).max().unwrap_or_default(),
            last_index: self.last_entry().index,
            written_at: Duration::ZERO,
        };
        FirstNode::new(&old, target)
    }

    /// Each directory whose log is damaged, with the error. The records after the damage are lost.
    pub fn damages(&self) -> impl Iterator<Item = (&Path, &quorate_disk::Error)> {
        self.nodes().filter_map(|node| Some((&*node.directory, node.reader.damage()?)))
    }

    /// Returns true if the intact survivors are a majority of the voters that the chosen log names. If their
    /// directories are current, the log then has every entry that was acknowledged.
    #[must_use]
    pub fn are_majority(&self) -> bool {
        let has_survived =
            |id| self.nodes().any(|node| node.identity.id == id && node.reader.damage().is_none());

        // In a joint configuration, only the nodes that vote in both halves count as survivors.
        let members = self.log.members().iter();
        let voters = members.filter(|member| member.role.is_member() && member.role != MemberRole::Learner);
        let survivors =
            voters.clone().filter(|member| member.role == MemberRole::Voter && has_survived(member.id));
        2 * survivors.count() > voters.count()
    }

    /// The end of the chosen log.
    pub const fn last_entry(&self) -> Position {
        self.log.last_entry()
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Survivor> {
        std::iter::once(&self.chosen).chain(&self.others)
    }
}

/// Reads a data directory, and restores the machine from its records. No snapshot is loaded yet.
pub(super) fn read_node<M: DurableMachine<Settings: Configure>>(
    directory: &Path,
    reader: DiskReader,
    layout: &Layout<M>,
) -> Result<(Survivor, M), StorageError> {
    let Contents { identity, records, mut snapshots, .. } = reader.load()?;

    // The copy of the identity in the log takes precedence over the identity file.
    let mut identity = match identity {
        Some(IdentityFile::Member(identity)) => Some(identity),
        Some(IdentityFile::Empty) | None => None,
    };
    let mut machine_records = Vec::new();
    let mut is_trusted = true;
    let mut level = Level::FIRST;
    for record in &records {
        match StoredRecord::decode(record).map_err(StorageError::new)? {
            StoredRecord::Machine(record) => machine_records.push(record),
            StoredRecord::Node(record) => {
                is_trusted = !record.is_doubted();
                level = record.level;
                identity = Some(record.identity);
            }
            // The new cluster has other members.
            StoredRecord::Table(_) => {}
        }
    }
    let identity = identity.ok_or_else(|| StorageError::new("the identity of the node is lost"))?;

    snapshots.retain(|(snapshot, _)| snapshot.group != TABLE_GROUP);
    let stored = StoredState { records: machine_records.into_iter(), snapshots: &snapshots };
    let settings = (layout.settings)().for_node(&identity);
    // The random seed is an arbitrary 1, because this machine never sends a message.
    let machine = M::restore(&settings, 1, Instant::default(), stored).map_err(StorageError::new)?;

    Ok((Survivor { directory: directory.into(), reader, identity, level, is_trusted }, machine))
}

/// Loads the snapshot of a restored machine, and applies no entries. Returns the snapshot, if there is one.
pub(super) fn load_snapshot<M: DurableMachine>(
    machine: &mut M,
    read: impl FnOnce(SnapshotId) -> Result<Vec<u8>, StorageError>,
) -> Result<Option<SnapshotId>, StorageError> {
    let Some(snapshot) = poll_load_request(machine) else { return Ok(None) };

    let bytes = read(snapshot)?;
    let loaded = SnapshotResult::Loaded { snapshot, bytes: &bytes };
    machine.handle_snapshot_result(Instant::default(), loaded).map_err(StorageError::new)?;
    Ok(Some(snapshot))
}

/// Polls a restored machine until it asks to load a snapshot, and discards all other outputs.
///
/// Polling applies no entry here. A machine with a snapshot asks to load the snapshot before it applies
/// entries. A machine without a snapshot has no committed entry in memory.
fn poll_load_request<M: DurableMachine>(machine: &mut M) -> Option<SnapshotId> {
    while let Some(output) = machine.poll() {
        if let Output::Snapshot(SnapshotRequest::Load { snapshot }) = output {
            return Some(snapshot);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use quorate::ClusterId;
    use quorate::cluster::NODE_GROUP;
    use quorate::exactly_once::sequencer::Sequencer;
    use quorate::replicated::Settings;
    use quorate::space::Heap;

    use super::*;
    use crate::backup::{Inspection, Selection};
    use crate::storage::{DiskStorage, Storage};

    type Log = Replicated<Sequencer, Heap<3, 1024, 1024, 16>, 4, 4>;

    const LAYOUT: Layout<Log> = Layout {
        settings: || Settings::new(NodeId::new(1), &[NodeId::new(1)]),
        max_head_bytes: 0,
        has_body: false,
        highest_token: Log::applied,
        begin_recovery: |_| {},
        doubt_decisions_after: |_, _| {},
    };

    fn target(directory: &Path, second: u64) -> Target<'_> {
        Target { now: Duration::from_secs((1 << 31) + second), ..Target::new("", directory, 2) }
    }

    /// Writes a node of cluster 7. The later the time of the target, the greater is the last index.
    fn write_node(id: u64, version: u8, level: Level, target: Target<'_>) {
        let old = Predecessor {
            cluster: ClusterId::new(7),
            highest_node: NodeId::new(id - 1),
            version,
            level,
            last_index: Index::default(),
            written_at: Duration::ZERO,
        };
        let mut node = FirstNode::new(&old, target).expect("a right clock");
        node.identity.cluster = old.cluster;

        let empty = StoredState { records: std::iter::empty(), snapshots: &[] };
        let log = Log::restore(&(LAYOUT.settings)(), 1, Instant::default(), empty).expect("it is valid");
        node.write(&LAYOUT, log, None).expect("there is space");
    }

    #[test]
    fn directory_of_a_later_level_is_refused_and_is_no_damage() {
        let root = tempfile::tempdir().expect("a directory");
        write_node(3, 1, Level::LATEST, target(root.path(), 0));
        let mut disk = DiskStorage::open_managed(root.path(), Default::default()).expect("it is free");
        let mut record = disk.load().expect("it is whole").records.remove(1);
        record[1] += 1;
        disk.checkpoint(NODE_GROUP, &record, None).and_then(|()| disk.sync()).expect("there is space");
        drop(disk);

        let inspected =
            Inspection::read(root.path(), &LAYOUT, Selection::Last(0), |_| String::new(), |_| Vec::new());
        let recovered = Survivors::read(&[root.path().into()], &LAYOUT);
        for error in
            [inspected.expect_err("too late").to_string(), recovered.expect_err("too late").to_string()]
        {
            assert!(error.contains(&format!("format version {} is not supported", record[1])), "{error}");
        }
    }

    #[test]
    fn id_version_and_level_follow_from_all_survivors_whichever_log_counts() {
        let root = tempfile::tempdir().expect("a directory");
        let [behind, ahead] = ["behind", "ahead"].map(|name| root.path().join(name));
        write_node(9, 2, Level::LATEST, target(&behind, 0));
        write_node(3, 1, Level::FIRST, target(&ahead, 1));

        for both in [[behind.clone(), ahead.clone()], [ahead.clone(), behind]] {
            let all = Survivors::read(&both, &LAYOUT).expect("logs");
            assert_eq!(all.chosen.directory, ahead);
            assert_eq!(
                all.chosen.level,
                Level::FIRST,
                "the first release can run what was restored from its data"
            );
            let FirstNode { identity, level, .. } =
                all.first_node(target(root.path(), 2)).expect("a right clock");
            assert_eq!((identity.id, identity.version, level), (NodeId::new(10), 2, Level::LATEST));
        }
    }
}
