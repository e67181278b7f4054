//! Backups of a replica, and new clusters from them or from surviving nodes.
//!
//! A backup file has a header and two sections: the head of a snapshot (sessions, keys and locks), and its
//! body (the state of the application).

use std::borrow::Borrow;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_channel::oneshot;
use quorate::client::feed::{Delivery, Entry};
use quorate::cluster::{Configure, Identity};
use quorate::replicated::{DetachedState, WallClock};
use quorate::{ClusterId, EntryMeta, GroupId, Index, Position, SnapshotId};
use serde::{Deserialize, Serialize};

use super::applier::Frozen;
use super::log::{self, CommandLog, Detached};
use super::request::Request;
use super::state_directory::OpenState;
use super::{Error, ErrorKind, ReplicaHandle, ReplicaKind, ReplicaSettings, StateError, StateMachine};
use crate::backup::{self, BackupKey, Body, FirstNode, NewBackup, Survivor, Survivors};
use crate::driver::Runtime;
use crate::start::directory::{check_directory, claim_directory, state_directory};
use crate::start::{Builder, Settings};
use crate::storage::body;

/// A recovery commits the state after this many entries. A recovery may apply gigabytes, which are too many
/// for one transaction.
const ENTRIES_PER_COMMIT: u64 = 64;

const FORMAT: u32 = 2;
/// The limit for the head of a backup. All sessions, keys and locks together take less.
const MAX_HEAD_BYTES: u64 = 64 << 20;
/// An arbitrary election timeout, for machines that only load stored data and never run.
const ANY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
    application: String,
    cluster: ClusterId,
    /// Unix time in seconds.
    created: u64,
    /// The last entry that the state includes.
    last: Position,
}

impl<S: StateMachine> ReplicaHandle<S> {
    /// Writes the state to a file on this machine, with all commands that any node has answered before.
    /// Commands continue meanwhile. The file is compressed, encrypted if there is a key, and replaced only
    /// when the new one is durable. Returns its size in bytes. [`Builder::restore`] uses it.
    ///
    /// If the future is dropped, the file may still be written.
    ///
    /// # Errors
    /// No majority has answered in time, the node has stopped, or the file cannot be written.
    pub async fn backup(&self, file: impl Into<PathBuf>, key: Option<&BackupKey>) -> Result<u64, Error> {
        let file = file.into();
        let key = key.copied();
        // A linearizable read waits until this node has applied all commands that were answered before.
        self.read(|_| ()).await?;
        let Frozen { last, head, body } = self.port.ask(Request::Freeze).await?;

        let (cluster, _) = self.port.node.status().member.ok_or_else(|| self.unavailable())?;
        let application = self.port.shared.name.clone();
        let created = self.port.node.wall_time().as_unix().as_secs();
        let header = Header { format: FORMAT, application, cluster, created, last };
        let context = format!("cannot write the backup {}", file.display());
        let write = move || {
            let mut backup = NewBackup::create(&file, key.as_ref())?;
            backup.blocks.write_block(&serde_json::to_vec(&header)?)?;
            backup.blocks.write_state(|to| to.write_all(&head))?;
            backup.blocks.write_state(body)?;
            backup.finish()
        };

        let (sender, receiver) = oneshot::channel();
        let job = Box::new(move || drop(sender.send(write())));
        let written = match (self.port.shared.spawn_thread)("quorate-backup", job) {
            Ok(()) => receiver.await.unwrap_or_else(|_| Err(io::Error::other("the application panicked"))),
            Err(error) => Err(error),
        };
        written.map_err(|error| Error::new(ErrorKind::Setup, format!("{context}: {error}")))
    }
}

/// New clusters from old data.
impl<N: ReplicaKind> Builder<N> {
    /// Bootstraps a new cluster from a [backup](ReplicaHandle::backup), as [`init`](Self::init) does from
    /// nothing. The directory has to be empty. The indexes of the new cluster, and so its fencing tokens, are
    /// derived from the clock of this machine, and are greater than those of all earlier clusters.
    ///
    /// # Errors
    /// As [`init`](Self::init), or the directory is not empty, or the file is damaged, has another key, or
    /// belongs to another application, or the clock is behind the backup.
    pub fn restore(self, file: impl AsRef<Path>, key: Option<&BackupKey>) -> Result<Self, Error> {
        self.bootstrap(|settings| {
            let now = wall_time::<N::Runtime>();
            restore_backup(settings, file.as_ref(), key, now, N::State::VERSION)
        })
    }

    /// Bootstraps a new cluster from the directories of nodes whose majority is lost for good, as
    /// [`init`](Self::init) does from nothing. Stop these nodes first, and never start them or the lost ones
    /// again. The directory of this node has to be empty.
    ///
    /// The most up-to-date log is used, with all its commands. **Commands that only the lost nodes had are
    /// lost**, although they were answered. The last commands of that log take effect although the old
    /// cluster may have discarded them. If such a command decides a transaction, `Transactions` lists the
    /// transaction as in doubt.
    ///
    /// # Errors
    /// As [`init`](Self::init), or the directory of this node is not empty, or the directory of a survivor is
    /// in use, is damaged, or belongs to another cluster, or the clock is behind their data.
    pub fn recover(self, survivors: impl IntoIterator<Item = impl AsRef<Path>>) -> Result<Self, Error> {
        let directories: Vec<PathBuf> = survivors.into_iter().map(|path| path.as_ref().into()).collect();
        self.bootstrap(|settings| recover_survivors::<N>(settings, &directories))
    }

    /// Lets `write` create the first node in the empty directory. After an error, the directory is empty.
    fn bootstrap(self, write: impl FnOnce(&Settings) -> Result<(), StateError>) -> Result<Self, Error> {
        let settings = &self.settings;
        if settings.storage.is_some() {
            return Err(Error::setup("`restore` and `recover` write files: use them without `storage`"));
        }
        if !files_in(&settings.directory).is_empty() {
            let directory = settings.directory.display();
            return Err(Error::setup(format!("{directory} is not empty: choose a new directory")));
        }
        let replica: &ReplicaSettings = self.own.borrow();
        replica.check_start::<N::Runtime>(settings)?;

        claim_directory(&settings.directory, &settings.application())?;
        let Err(error) = write(settings) else { return Ok(self) };
        for path in files_in(&settings.directory) {
            let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        }
        Err(Error::setup(format!("no cluster was bootstrapped: {error}")))
    }
}

/// The files and directories in a directory, except `lost+found`. Empty if the directory cannot be read.
fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name() != "lost+found").map(|entry| entry.path()).collect()
}

/// Creates the first node of a new cluster from the backup in `file`. `now` is the Unix time, and `release`
/// the latest version that this program knows.
fn restore_backup(
    settings: &Settings,
    file: &Path,
    key: Option<&BackupKey>,
    now: Duration,
    release: u8,
) -> Result<(), StateError> {
    let explain = |error| backup::explain(file, &error);
    let application = settings.application();
    let mut blocks = File::open(file).and_then(|file| backup::open_blocks(file, key)).map_err(explain)?;
    let header = serde_json::from_slice::<Header>(&blocks.next_block().map_err(explain)?).ok();
    let header = header.filter(|header| header.format == FORMAT && header.application == application);
    let Some(Header { cluster, last, created, .. }) = header else {
        return Err(format!("{} is no backup of the application '{application}'", file.display()).into());
    };

    let mut head = Vec::new();
    blocks.copy_state(MAX_HEAD_BYTES, &mut head).map_err(explain)?;
    let log: CommandLog = backup::from_snapshot(&log::settings(ANY_TIMEOUT, false), last, head)?;

    let old_ids = log.members().iter().map(|member| member.id);
    let version = log.application().last_delivered().version;
    let clock = WallClock { now, written_at: Duration::from_secs(created) };
    let successor = cluster.successor(clock.index_after(last.index.max(log.application().position()))?);
    let group_count = 1;
    let identity = backup::first_identity(old_ids, successor, &settings.address, group_count, version);
    check_version(version, release)?;

    let copy_body = |to: &mut dyn Write| {
        let copied = blocks.copy_state(u64::MAX, to).and_then(|()| blocks.finish());
        copied.map_err(|error| io::Error::other(explain(error)))
    };
    let state = DetachedState::new(log, clock, drop)?;
    write_node(settings, identity, &state, Box::new(copy_body))
}

/// Creates the first node of a new cluster from the `directories` of surviving nodes. Copies the state of the
/// survivor with the most up-to-date log, and replays that log on the copy.
fn recover_survivors<N: ReplicaKind>(settings: &Settings, directories: &[PathBuf]) -> Result<(), StateError> {
    let mut survivors = read_survivors(settings, directories)?;
    let clock = WallClock { now: wall_time::<N::Runtime>(), written_at: Duration::ZERO };
    let last_index = survivors.last_entries().map(|(_, position)| position.index).max().unwrap_or_default();
    let first_index = clock.index_after(last_index)?;
    let identity = survivors.first_identity(|old| old.successor(first_index), &settings.address);
    check_version(identity.version, N::State::VERSION)?;

    let committed = survivors.known_commit(GroupId::default());
    let (group, (mut log, survivor, snapshot)) = survivors.groups.pop_first().ok_or("there is no log")?;
    let directory = state_directory(&settings.directory, (identity.cluster, identity.id));
    let mut open_state = copy_survivor_state::<N::State>(
        &survivor,
        snapshot,
        log.application().last_delivered().index,
        &directory,
    )?;

    let mut committed_position = log.application().position();
    let mut replayed = Ok(());
    survivor.apply_log(group, &mut log, |delivery| {
        if let Delivery::Entry(entry) = delivery
            && replayed.is_ok()
        {
            if entry.log_index <= committed {
                committed_position = entry.last().index;
            }
            replayed = replay(&mut open_state, &entry);
        }
    })?;
    replayed?;
    check_log_reaches_state(log.application().last_delivered(), &open_state)?;
    // The positions are ahead of the log index, and the new cluster has to start above them too.
    clock.index_after(log.application().position())?;

    // Rule replica.recover.tail: A recovered state learns which of its entries may not be committed.
    open_state.amend(|state| N::on_recovery(state, committed_position));
    open_state.sync()?;

    let state = DetachedState::new(log, clock, drop)?;
    let version = state.application().last_delivered().version;
    let identity = Identity { version: identity.version.max(version), ..identity };
    write_node(settings, identity, &state, open_state.body(true)?)
}

/// A snapshot holds the state from the time of its turn, so a survivor that has just received one may lack
/// the last entries of that state. `last` is the end of its log.
fn check_log_reaches_state<S>(last: EntryMeta, open: &OpenState<S>) -> Result<(), StateError> {
    if open.applied <= last.index {
        return Ok(());
    }

    let gap =
        format!("the state is at index {}, but the log ends at {}", open.applied.get(), last.index.get());
    if open.journal.version() > last.version {
        // The new cluster would migrate the state a second time.
        return Err(format!("{gap}, before an upgrade: use another survivor, or restore a backup").into());
    }
    tracing::warn!(code = "Q401", "{gap}: do not repeat the commands in between, whose keys are lost");
    Ok(())
}

/// Applies one entry during a recovery, discards its events, and commits the state at regular indexes.
fn replay<S: StateMachine>(open: &mut OpenState<S>, entry: &Entry) -> Result<(), StateError> {
    for step in entry.steps() {
        open.apply(step)?;
    }
    drop(open.take_events());
    if entry.log_index.get().is_multiple_of(ENTRIES_PER_COMMIT) {
        open.commit()?;
    }
    Ok(())
}

/// Reads the logs in the `directories` of surviving nodes, and warns of each log that is damaged.
fn read_survivors(settings: &Settings, directories: &[PathBuf]) -> Result<Survivors<CommandLog>, StateError> {
    for directory in directories {
        if !directory.is_dir() {
            return Err(format!("there is no directory {}: check the path", directory.display()).into());
        }
        check_directory(directory, &settings.application())?;
    }

    let groups = |log: CommandLog| [(GroupId::default(), log)];
    let settings = |identity: &Identity| log::settings(ANY_TIMEOUT, false).for_node(identity);
    let survivors = Survivors::read(directories, groups, |record| Ok(record), settings)?;
    for (directory, damage) in survivors.damages() {
        let directory = directory.display();
        tracing::warn!(code = "Q401", "the log in {directory} is read only up to its damage: {damage}");
    }
    Ok(survivors)
}

/// Writes the data directory of the first node of a new cluster. `state` is the head of its snapshot.
fn write_node(
    settings: &Settings,
    identity: Identity,
    state: &Detached,
    body: Body<'_>,
) -> Result<(), StateError> {
    let mut first = FirstNode::<CommandLog>::create(identity, &settings.directory, log::disk_options())?;
    first.write_group(GroupId::default(), state, Some(body), |record| record)?;
    first.finish()?;
    Ok(())
}

/// The Unix time of the runtime.
fn wall_time<R: Runtime>() -> Duration {
    R::clock().wall_time().as_unix()
}

fn check_version(version: u8, release: u8) -> Result<(), String> {
    if version > release {
        return Err(format!(
            "the data have version {version} of the application: use a release that knows it"
        ));
    }
    Ok(())
}

/// Copies the state of a surviving node to `directory`. The copy includes at least the entries up to `last`,
/// at which the survivor's snapshot ends. Without a snapshot, the state starts empty.
fn copy_survivor_state<S: StateMachine>(
    node: &Survivor,
    snapshot: Option<SnapshotId>,
    last: Index,
    directory: &Path,
) -> Result<OpenState<S>, StateError> {
    let Some(snapshot) = snapshot else { return OpenState::open(directory) };
    let loaded = body::load(snapshot, node.reader.open_snapshot(snapshot)?)?;
    let body = loaded.and_then(|(_, body)| body).ok_or("a snapshot is incomplete")?;
    if let Some(restored) = body.read(&|| false, |body| OpenState::restore(directory, body))?? {
        return Ok(restored);
    }

    // The snapshot has no state, so the survivor's own state on disk is the source.
    let survivor_directory = state_directory(&node.directory, (node.identity.cluster, node.identity.id));
    let mut source =
        survivor_directory.exists().then(|| OpenState::<S>::open(&survivor_directory)).transpose()?;
    let source = source.as_mut().filter(|source| source.applied >= last);
    let source =
        source.ok_or_else(|| format!("{} is missing or an old copy", survivor_directory.display()))?;

    let body = source.body(true)?;

    // One side writes the body and the other reads it, so they run on two threads with a pipe between them.
    let (from, mut to) = io::pipe()?;
    let writer = std::thread::Builder::new().spawn(move || body(&mut to))?;
    let restored = OpenState::restore(directory, from)?;
    writer.join().map_err(|_| "the application panicked")??;
    restored.ok_or_else(|| "the state was not copied".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::{DurableMachine, Instant, NodeId, StoredState};

    #[test]
    fn id_and_version_follow_from_all_survivors_whichever_log_counts() {
        let root = tempfile::tempdir().expect("a directory");
        let settings = |identity: &Identity| log::settings(ANY_TIMEOUT, false).for_node(identity);
        // The log of a node that is written later ends at a greater index.
        let [behind, ahead] = [(9, 2, 0), (3, 1, 1)].map(|(id, version, later)| {
            let identity = backup::first_identity([NodeId::new(id - 1)], ClusterId::new(7), "", 1, version);
            let empty = StoredState { records: std::iter::empty(), snapshots: &[] };
            let log =
                CommandLog::restore(&settings(&identity), 1, Instant::default(), empty).expect("it is valid");
            let now = Duration::from_secs((1 << 31) + later);
            let directory = root.path().join(id.to_string());
            let state = Detached::new(log, WallClock { now, written_at: now }, drop).expect("a right clock");
            let mut node =
                FirstNode::<CommandLog>::create(identity, &directory, log::disk_options()).expect("new");
            node.write_group(GroupId::default(), &state, None, |record| record).expect("there is space");
            node.finish().map(|_| directory).expect("there is space")
        });
        for both in [[behind.clone(), ahead.clone()], [ahead.clone(), behind]] {
            let all = Survivors::read(
                &both,
                |log: CommandLog| [(GroupId::default(), log)],
                |record| Ok(record),
                settings,
            )
            .expect("logs");
            assert_eq!(all.groups[&GroupId::default()].1.directory, ahead);
            let identity = all.first_identity(|_| ClusterId::new(8), "");
            assert_eq!((identity.id, identity.version), (NodeId::new(10), 2));
        }
    }
}
