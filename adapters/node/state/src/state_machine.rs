//! The application of a replica.

use std::io::{Read, Write};
use std::path::Path;

use quorate::codec::{InvalidValue, Schema};
use quorate::{Application, CommandIndex, EntryMeta, Event, FrozenDigest, LimitsHash, Timestamp, WallTime};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::internals::{StateCopy, StoredTables};
use super::{DamagedState, encoding};

/// A failure of this node's copy of the state, such as an error of its database. The node stops, and its next
/// start applies the log again. After a [`DamagedState`] it gets a copy from a peer instead.
///
/// A command that is invalid on all nodes is no such failure. Say so in its reply, or return a
/// [`Refusal`](super::Refusal).
pub type StateError = Box<dyn std::error::Error + Send + Sync>;

/// Writes a state as it was at an earlier moment. It runs on another thread while commands are applied.
pub type StateWriter = Box<dyn FnOnce(&mut dyn Write) -> Result<(), StateError> + Send>;

/// Checks that a state, as it was at an earlier moment, could be restored. It runs on another thread.
pub type EncodingCheck = Box<dyn FnOnce() -> Result<(), InvalidValue> + Send>;

/// What a [snapshot](StateMachine::snapshot) or a [digest](StateMachine::digest) of a state costs its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotCost {
    /// Commands hardly wait, so all nodes may do the work at the same time.
    Low,
    /// Commands continue, but another thread may have much work. Nodes take turns.
    Background,
    /// Commands wait for long, and clients use another node. Nodes take turns at snapshots, for which a
    /// leader hands over. One node is spared from each digest.
    LongPause,
}

/// An application that may keep its state on disk, for example in SQLite or redb, and may take its time.
/// Every [`State`](quorate::State) implements this trait, and so do the lock table and the saga table. One
/// method runs at a time.
///
/// **[`apply`](Self::apply) must not block, unless the state [is durable](Self::IS_DURABLE).** A state in
/// memory may run on a thread of the async runtime, where `block_on` and `blocking_send` panic. A durable
/// state has a thread of its own, and may wait for its disk.
///
/// The node applies commands in batches, each followed by [`commit`](Self::commit). A read through the
/// replica ends the batch, so it sees a committed state. Replies and changes do not wait for the commit.
///
/// After a restart the node resumes at [`applied`](Self::applied). It streams the whole state only to a node
/// that is new or far behind, and to backups. `examples/sqlite.rs` of `quorate-tokio` replicates a database.
///
/// The application has to be deterministic. [`State`](quorate::State) describes that requirement, and how
/// upgrades work.
///
/// ```
/// use quorate::{CommandIndex, EntryMeta};
/// # use quorate_state::{StateError, StateMachine, StateWriter};
/// use std::fs::{self, File};
/// use std::io::{Read, Write};
/// use std::path::{Path, PathBuf};
///
/// /// A sum in a file, with the index of its last command.
/// struct Sum {
///     directory: PathBuf,
///     applied: u64,
///     sum: u64,
/// }
///
/// impl StateMachine for Sum {
///     const IS_DURABLE: bool = true;
///     type Command = u64;
///     type Reply = u64;
///
///     fn open(directory: &Path) -> Result<Self, StateError> {
///         let file = directory.join("sum");
///         let (applied, sum) =
///             if file.try_exists()? { serde_json::from_slice(&fs::read(file)?)? } else { (0, 0) };
///         Ok(Self { directory: directory.into(), applied, sum })
///     }
///     fn applied(&self) -> CommandIndex {
///         CommandIndex::new(self.applied)
///     }
///     fn apply(&mut self, _: EntryMeta, number: &u64) -> Result<u64, StateError> {
///         self.sum = self.sum.wrapping_add(*number);
///         Ok(self.sum)
///     }
///     fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError> {
///         self.applied = applied.get();
///         let mut new = File::create(self.directory.join("new"))?;
///         new.write_all(&serde_json::to_vec(&(self.applied, self.sum))?)?;
///         new.sync_all()?;
///         Ok(fs::rename(self.directory.join("new"), self.directory.join("sum"))?)
///     }
///     fn sync(&mut self) -> Result<(), StateError> {
///         Ok(quorate_disk::sync_directory(&self.directory)?)
///     }
///     fn snapshot(&mut self, _version: u8) -> Result<StateWriter, StateError> {
///         let sum = self.sum;
///         Ok(Box::new(move |to| Ok(to.write_all(&sum.to_le_bytes())?)))
///     }
///     fn restore(directory: &Path, _version: u8, from: &mut dyn Read) -> Result<Self, StateError> {
///         let mut sum = [0; 8];
///         from.read_exact(&mut sum)?;
///         Ok(Self { directory: directory.into(), applied: 0, sum: u64::from_le_bytes(sum) })
///     }
/// }
/// ```
#[allow(clippy::missing_errors_doc, reason = "each error is a `StateError`")]
pub trait StateMachine: Sized + Send + 'static {
    /// True if the state is still there after a restart. Otherwise each snapshot contains it.
    const IS_DURABLE: bool;
    /// The version of this release, from 1 on.
    const VERSION: u8 = 1;
    /// Overrides false alarms about changed types, as [that of a `State`](quorate::State::ACCEPTED_CHANGES).
    const ACCEPTED_CHANGES: &'static [&'static str] = &[];

    /// A request to change the state. Any type that [postcard can decode again](quorate::codec::round_trip).
    type Command: Clone + Serialize + DeserializeOwned + Send + Sync + 'static;
    /// The result of a command. Replicas compare it, and store it for a client that asks again.
    type Reply: Clone + Serialize + DeserializeOwned + Send + Sync + 'static;

    /// The name of the application, unless `ReplicaBuilder::name` sets one. A wrapper type should
    /// include the name of the wrapped type.
    fn default_name() -> String {
        crate::internals::short_name::<Self>().into()
    }

    /// Opens the state in a directory, which is empty for a new node. Keep all files in it: a node that gets
    /// a new ID gets a new directory. The directory exists only for a durable state.
    fn open(directory: &Path) -> Result<Self, StateError>;

    /// The index of the last [`commit`](Self::commit) that the opened state includes, or zero.
    fn applied(&self) -> CommandIndex;

    /// Executes a command. `entry` has its index, which only rises, and the time of the cluster.
    ///
    /// A [`Refusal`](super::Refusal) fails only this command. The method has to undo the changes of that
    /// command first, and to keep the earlier ones of its batch. The node drops the command's events.
    fn apply(&mut self, entry: EntryMeta, command: &Self::Command) -> Result<Self::Reply, StateError>;

    /// Stores all changes since the last call together with `applied`, in one transaction. A crash may undo
    /// the latest commits, but only as a whole: the log has their commands.
    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError>;

    /// Returns false if a power failure is certain to undo the next [`commit`](Self::commit), unless a `sync`
    /// or a `shrink` has followed it. Otherwise the node first syncs its new replies to commands with keys.
    fn may_commit_durably(&self) -> bool {
        Self::IS_DURABLE
    }

    /// Makes all commits durable. The log is shortened after that.
    fn sync(&mut self) -> Result<(), StateError>;

    /// Returns a function that writes the state as it is now, after a commit. The release with this `version`
    /// has to be able to read the output. Commands wait for this method, but continue while the returned
    /// function runs.
    fn snapshot(&mut self, version: u8) -> Result<StateWriter, StateError>;

    /// What a snapshot or a digest would cost now. The node asks before each of them, and commands wait.
    fn snapshot_cost(&self, _version: u8) -> SnapshotCost {
        SnapshotCost::Low
    }

    /// Creates a state from what a [`snapshot`](Self::snapshot) has written for `version`. The directory is
    /// empty. A commit and a sync follow, after which all the data have to be stored. If the node crashes
    /// before that, it discards the directory.
    fn restore(directory: &Path, version: u8, from: &mut dyn Read) -> Result<Self, StateError>;

    /// The layout of the stored state in `version`, if it is that of a type. The node refuses to run if it
    /// would misread the layout that its cluster has recorded. Commands are checked in any case.
    fn schema(_version: u8) -> Option<Schema> {
        None
    }

    /// The schemas of the tables that the program declares. Only a state in redb has tables.
    #[doc(hidden)]
    fn declared_tables() -> Vec<Schema> {
        Vec::new()
    }

    /// The schemas with which the tables were written, as of the last commit.
    #[doc(hidden)]
    fn stored_tables(&self) -> Option<StoredTables> {
        None
    }

    /// The first version that knows a command.
    fn version_of(_command: &Self::Command) -> u8 {
        1
    }

    /// Brings the state to `entry.version`, as [`State::migrate`](quorate::State::migrate). The next commit
    /// stores it. Any error stops the node, because the version is active whatever this method returns.
    fn migrate(&mut self, _entry: EntryMeta) -> Result<(), StateError> {
        Ok(())
    }

    /// Returns the events since the last call, for their watchers.
    fn take_events(&mut self) -> Vec<Event> {
        Vec::new()
    }

    /// A hash of the committed state in the layout of `version`, which replicas of one release compare. The
    /// hash must not depend on how the state is stored. Commands wait for this method, so a large state
    /// should update its hash in each commit. Without a hash, only replies are compared.
    fn digest(&self, _version: u8) -> Result<Option<u64>, StateError> {
        Ok(None)
    }

    /// Returns a function that computes the present [`digest`](Self::digest) on another thread, while
    /// commands continue.
    fn freeze_digest(&self, _version: u8) -> Option<FrozenDigest> {
        None
    }

    /// Returns a function that checks that a [`snapshot`](Self::snapshot) for `version` could be restored.
    /// The node calls it after replicas have compared their states, and reports an error in
    /// `health`.
    fn encoding_check(&self, _version: u8) -> Option<EncodingCheck> {
        None
    }

    /// Copies the state once for its [check](Self::encoding_check), and for a [snapshot](Self::snapshot) if
    /// the caller `needs_writer`.
    #[doc(hidden)]
    fn copy_once(&mut self, version: u8, needs_writer: bool) -> Result<StateCopy, StateError> {
        StateCopy::separately(self, version, needs_writer)
    }

    /// Returns damage that a reader on another thread, such as a [`StateWriter`], has found. The node calls
    /// this method before it serves a read, so it has to be fast. The other methods return the damage that
    /// they find as their error.
    fn damage(&self) -> Option<DamagedState> {
        None
    }

    /// Returns unused space to the system, and changes nothing else. The node calls this after a commit, now
    /// and then while it writes little. Commands wait for this method.
    fn shrink(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    /// An estimate of the size of a snapshot for `version`. The node asks after [`shrink`](Self::shrink), and
    /// replaces a log or a snapshot that is much larger. Without an estimate, it takes the size of the files
    /// of a durable state, and keeps the log of any other until further commands bring a snapshot.
    fn size_bytes(&self, _version: u8) -> Option<u64> {
        None
    }

    /// The time at which [`tick`](Self::tick) has work to do.
    fn deadline(&self) -> Option<Timestamp> {
        None
    }

    /// The time of day at which [`tick`](Self::tick) has work to do, as
    /// [`State::wall_deadline`](quorate::State::wall_deadline).
    fn wall_deadline(&self) -> Option<WallTime> {
        None
    }

    /// Executes what is due at `entry.time`. Called before each command, and when a deadline has passed.
    ///
    /// After a [`Refusal`](super::Refusal), the state has to be unchanged. Commands continue, the node tries
    /// again each second, and its `health` fails until a tick succeeds.
    fn tick(&mut self, _entry: EntryMeta) -> Result<(), StateError> {
        Ok(())
    }
}

/// Any application that [`Replicated`](quorate::Replicated) can run is a state in memory. Its notifications
/// are dropped.
#[deny(clippy::missing_trait_methods)]
impl<A: Application<Command: Send + Sync, Reply: Send + Sync> + Send> StateMachine for A {
    const IS_DURABLE: bool = false;
    const VERSION: u8 = <A as Application>::VERSION;
    const ACCEPTED_CHANGES: &'static [&'static str] = <A as Application>::ACCEPTED_CHANGES;

    type Command = <A as Application>::Command;
    type Reply = <A as Application>::Reply;

    fn open(_: &Path) -> Result<Self, StateError> {
        Ok(A::default())
    }

    fn applied(&self) -> CommandIndex {
        CommandIndex::default()
    }

    fn apply(&mut self, entry: EntryMeta, command: &Self::Command) -> Result<Self::Reply, StateError> {
        let reply = Application::apply_as_root(self, entry, command);
        while self.next_notification().is_some() {}
        Ok(reply)
    }

    fn commit(&mut self, _: CommandIndex) -> Result<(), StateError> {
        Ok(())
    }

    fn may_commit_durably(&self) -> bool {
        false
    }

    fn sync(&mut self) -> Result<(), StateError> {
        Ok(())
    }

    fn snapshot(&mut self, version: u8) -> Result<StateWriter, StateError> {
        Ok(encoding::copy(self, version)?.writer.expect("each copy of a state in memory has a writer"))
    }

    fn snapshot_cost(&self, version: u8) -> SnapshotCost {
        encoding::cost(self, version)
    }

    fn restore(_: &Path, version: u8, from: &mut dyn Read) -> Result<Self, StateError> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        let explain = |error| {
            format!("{error}; if its fields have changed, implement `State::decode` for version {version}")
        };
        Ok(<A as Application>::restore(&bytes).map_err(explain)?)
    }

    fn schema(version: u8) -> Option<Schema> {
        let limits = A::limits(version);
        let of_limits = || Schema::from_text(format!("State: limits {:08x}\n", limits.get()));
        <A as Application>::schema(version).or_else(|| (limits != LimitsHash::NONE).then(of_limits))
    }

    fn declared_tables() -> Vec<Schema> {
        Vec::new()
    }

    fn stored_tables(&self) -> Option<StoredTables> {
        None
    }

    fn version_of(command: &Self::Command) -> u8 {
        <A as Application>::version_of(command)
    }

    fn migrate(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        Application::migrate(self, entry);
        Ok(())
    }

    fn take_events(&mut self) -> Vec<Event> {
        Application::take_events(self)
    }

    fn digest(&self, version: u8) -> Result<Option<u64>, StateError> {
        Ok(Application::digest(self, version))
    }

    fn freeze_digest(&self, version: u8) -> Option<FrozenDigest> {
        Application::freeze_digest(self, version)
    }

    fn encoding_check(&self, version: u8) -> Option<EncodingCheck> {
        let copy = A::CHECKS_SNAPSHOTS.then(|| encoding::copy(self, version))?;
        copy.map_or_else(|invalid| Some(Box::new(move || Err(invalid)) as _), |copy| copy.check)
    }

    fn copy_once(&mut self, version: u8, needs_writer: bool) -> Result<StateCopy, StateError> {
        if !needs_writer && !A::CHECKS_SNAPSHOTS {
            return Ok(StateCopy::default());
        }
        match encoding::copy(self, version) {
            Err(invalid) if !needs_writer => {
                Ok(StateCopy { check: Some(Box::new(move || Err(invalid))), ..StateCopy::default() })
            }
            copy => Ok(copy?),
        }
    }

    fn size_bytes(&self, version: u8) -> Option<u64> {
        encoding::size_unless_large(self, version)
    }

    fn deadline(&self) -> Option<Timestamp> {
        Application::deadline(self)
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        Application::wall_deadline(self)
    }

    fn tick(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        Application::tick(self, entry);
        while self.next_notification().is_some() {}
        Ok(())
    }

    fn default_name() -> String {
        crate::internals::short_name::<A>().into()
    }

    fn damage(&self) -> Option<DamagedState> {
        None
    }

    fn shrink(&mut self) -> Result<(), StateError> {
        Ok(())
    }
}
