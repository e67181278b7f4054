//! Describes the data directory of a stopped node, and changes nothing in it.

use std::io;
use std::path::Path;

use quorate::cluster::{Configure, Identity, IdentityFile, Row, StoredRecord, TABLE_GROUP, TableGroup};
use quorate::codec::Malformed;
use quorate::raft::{self, Content};
use quorate::replicated::{DetachedState, LogOperation, Replayed, Settings, StampedOperation};
use quorate::space::Profile;
use quorate::{
    Application, CommandIndex, DurableMachine, GroupId, Index, Instant, Position, Replicated, SnapshotId,
    Space, StoredState,
};

use super::Layout;
use super::recovery::{Survivor, load_snapshot, read_node};
use crate::storage::{Contents, DiskReader, StorageError, body, read_identity};

/// The contents of a data directory, as far as they are intact.
#[derive(Debug, Default)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Inspection {
    /// `None` if the identity is lost.
    pub identity: Option<Identity>,
    /// The members after the last entry that this node has stored, including removed ones.
    pub members: Vec<Row>,
    /// The snapshots of the application, each with the number of its bytes that are stored.
    pub snapshots: Vec<(SnapshotId, u64)>,
    /// The log of the application. `None` if it cannot be read.
    pub log: Option<InspectedLog>,
    /// One message for each part that is damaged or cannot be read.
    pub damage: Vec<String>,
}

/// The log of the application.
#[derive(Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub struct InspectedLog {
    /// The last entry of the snapshot from which the node would start. Only later entries can be shown.
    pub snapshot: Index,
    /// The last entry that the node has recorded as committed. Later ones may be committed too.
    pub commit: Index,
    /// The end of the log.
    pub last: Position,
    /// The [selected](Selection) entries, in their order.
    pub entries: Vec<LoggedEntry>,
}

/// An entry of a log.
#[derive(Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub struct LoggedEntry {
    /// The term and the index of the entry.
    pub position: Position,
    /// A description for people.
    pub content: String,
    /// The commands of a replica's application in the entry.
    pub commands: Vec<LoggedCommand>,
}

/// A command of a replica's application.
#[derive(Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub struct LoggedCommand {
    /// The index that the application sees in `EntryMeta`.
    pub index: CommandIndex,
    /// The [index and hash](crate::replica::CommandRef) by which a recovery can skip the command.
    pub name: String,
    /// The command in postcard's encoding.
    pub bytes: Vec<u8>,
}

/// The entries that an [`Inspection`] lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Selection {
    /// This many entries at the end of the log.
    Last(u64),
    /// This many entries from an index on.
    From(Index, u64),
    /// The entry with the command at this index, without its other commands.
    Command(CommandIndex),
}

impl Inspection {
    /// Reads a directory, and checks all its snapshots and entries. `describe` turns a command of the log
    /// into a text, and `commands_of` finds the commands of a replica's application in a notification.
    ///
    /// # Errors
    /// The directory is in use, has no log, or has another format. Damage is no error.
    pub fn read<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        directory: &Path,
        layout: &Layout<Replicated<A, S, SESSIONS, REPLIES>>,
        selection: Selection,
        describe: fn(&A::Command) -> String,
        commands_of: fn(A::Notification) -> Vec<LoggedCommand>,
    ) -> Result<Self, StorageError> {
        let mut inspection = Self::default();
        if let Some(IdentityFile::Member(identity)) = read_identity(directory)? {
            inspection.identity = Some(identity);
        }

        let reader = match DiskReader::open(directory) {
            Err(error) if !error.is_damaged() => return Err(error),
            opened => inspection.note(opened),
        };
        let Some(reader) = reader else { return Ok(inspection) };
        let checked = inspection.check_files(&reader);
        inspection.note(checked);

        let read = match read_node(directory, reader, layout) {
            Err(error) if matches!(error.cause().downcast_ref(), Some(Malformed::Version(_))) => {
                return Err(error);
            }
            read => inspection.note(read),
        };
        let Some((node, mut log)) = read else { return Ok(inspection) };
        inspection.identity = Some(node.identity.clone());
        inspection.members = inspection.note(read_members(&node)).unwrap_or_default();

        if !node.is_trusted {
            inspection.damage.push("the state differs from that of other nodes".into());
        }

        let mut inspected = InspectedLog {
            snapshot: Index::default(),
            commit: log.last_known_committed().index,
            last: log.last_entry(),
            entries: Vec::new(),
        };
        inspection.note(inspected.read_entries(&node, &mut log, selection, describe, commands_of));
        inspection.log = Some(inspected);
        Ok(inspection)
    }

    fn check_files(&mut self, reader: &DiskReader) -> Result<(), StorageError> {
        self.damage.extend(reader.damage().map(ToString::to_string));

        for (snapshot, stored_bytes) in reader.load()?.snapshots {
            if stored_bytes == snapshot.size_bytes {
                self.note(check_snapshot(reader, snapshot));
            }
            if snapshot.group != TABLE_GROUP {
                self.snapshots.push((snapshot, stored_bytes));
            }
        }
        Ok(())
    }

    /// Records an error as damage, once.
    fn note<T>(&mut self, result: Result<T, StorageError>) -> Option<T> {
        let message = result.as_ref().err().map(ToString::to_string);
        let new_message = message.filter(|message| !self.damage.contains(message));
        self.damage.extend(new_message);
        result.ok()
    }
}

impl InspectedLog {
    /// Replays the log from its snapshot, because only a replay gives the commands their indexes.
    fn read_entries<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>(
        &mut self,
        node: &Survivor,
        log: &mut Replicated<A, S, SESSIONS, REPLIES>,
        selection: Selection,
        describe: fn(&A::Command) -> String,
        commands_of: fn(A::Notification) -> Vec<LoggedCommand>,
    ) -> Result<(), StorageError> {
        load_snapshot(log, |snapshot| {
            self.snapshot = snapshot.last_included.index;
            node.reader.read_snapshot(snapshot)
        })?;

        let mut current = None;
        let replayed = node.apply_log(log, |step| match step {
            Replayed::Entry(index, entry) => {
                self.entries.extend(current.take().and_then(|previous| selection.narrow(previous)));
                current = selection.may_include(index, self.last.index).then(|| LoggedEntry {
                    position: Position { term: entry.term, index },
                    content: describe_content(&entry.content, describe),
                    commands: Vec::new(),
                });
            }
            Replayed::Notification(notification) => {
                if let Some(entry) = &mut current {
                    entry.commands.extend(commands_of(notification));
                }
            }
        });
        self.entries.extend(current.and_then(|last| selection.narrow(last)));
        replayed
    }
}

impl Selection {
    fn may_include(self, index: Index, last: Index) -> bool {
        match self {
            Self::Last(count) => last.get().saturating_sub(index.get()) < count,
            Self::From(first, count) => {
                index.get().checked_sub(first.get()).is_some_and(|offset| offset < count)
            }
            Self::Command(command) => index <= command.to_log(),
        }
    }

    /// Reduces an entry to the selected command, if a command is selected.
    fn narrow(self, mut entry: LoggedEntry) -> Option<LoggedEntry> {
        let Self::Command(index) = self else { return Some(entry) };
        entry.commands.retain(|command| command.index == index);
        (!entry.commands.is_empty()).then_some(entry)
    }
}

fn describe_content<C, P: Profile>(
    content: &Content<StampedOperation<C, P>>,
    describe: fn(&C) -> String,
) -> String {
    let operation = match content {
        Content::Command(stamped) => &stamped.operation,
        Content::Noop | Content::Placeholder => return "no-op of a leader".into(),
        Content::Membership(_) => return "change the members".into(),
        Content::LeaveJoint => return "leave the joint configuration".into(),
    };

    match operation {
        LogOperation::Tick => "advance the time".into(),
        LogOperation::OpenSession { .. } => "open the session of a node".into(),
        LogOperation::Upgrade { version, .. } => format!("upgrade to version {version}"),
        LogOperation::Apply { command, .. } | LogOperation::Call { command, .. } => {
            command.as_ref().map_or_else(|| "acknowledge replies".into(), describe)
        }
    }
}

/// Reads a whole snapshot, which verifies its digest.
fn check_snapshot(reader: &DiskReader, snapshot: SnapshotId) -> Result<(), StorageError> {
    let Some((_, Some(body))) = body::load(snapshot, reader.open_snapshot(snapshot)?)? else { return Ok(()) };
    body.read(&|| false, |body| io::copy(body, &mut io::sink()))?.map(drop).map_err(StorageError::new)
}

/// Replays the log of the table of nodes.
fn read_members(node: &Survivor) -> Result<Vec<Row>, StorageError> {
    let Contents { records, snapshots, .. } = node.reader.load()?;
    let records = records.iter().filter_map(|record| match StoredRecord::decode(record).ok()? {
        StoredRecord::Table(record) => Some(record),
        StoredRecord::Machine(_) | StoredRecord::Node(_) => None,
    });
    let snapshots = snapshots.iter().filter(|(snapshot, _)| snapshot.group == TABLE_GROUP);
    let snapshots = Vec::from_iter(snapshots.map(|(id, bytes)| (id.in_group(GroupId::default()), *bytes)));

    let settings = Settings::with_raft(raft::Config::joining(node.identity.id).for_node(&node.identity));
    let stored = StoredState { records, snapshots: &snapshots };
    let mut table =
        TableGroup::restore(&settings, 1, Instant::default(), stored).map_err(StorageError::new)?;
    load_snapshot(&mut table, |snapshot| node.reader.read_snapshot(snapshot.in_group(TABLE_GROUP)))?;

    DetachedState::apply_log(&mut table, |_| {});
    Ok(table.application().rows().to_vec())
}
