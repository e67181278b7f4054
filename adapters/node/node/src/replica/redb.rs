//! A replicated state in [redb](https://www.redb.org), for which you write only [`apply`](RedbState::apply).
//!
//! Declare each [`Table`] as a constant, implement [`RedbState`] for a type `T`, and run a
//! `Replica<Redb<T>>`. Commands change the tables through a [`Transaction`]. Any thread reads them through a
//! [`View`].
//!
//! The library commits batches with their index, syncs, streams snapshots, and keeps a digest that replicas
//! compare. Memory does not grow with the state, and a start after a crash does not scan it. Each row has a
//! checksum, so damage is found when the row is read or copied.
//!
//! ```
//! use quorate::EntryMeta;
//! use quorate_node::replica::redb::{AnyTable, Redb, RedbState, Result, Table, Transaction};
//! use quorate_node::replica::StateMachine;
//!
//! const GUESTS: Table<u32, String> = Table::new("guests");
//!
//! struct Seats;
//!
//! impl RedbState for Seats {
//!     const TABLES: &[&dyn AnyTable] = &[&GUESTS];
//!
//!     type Command = (u32, String);
//!     type Reply = bool;
//!
//!     fn apply(write: &Transaction, _: EntryMeta, (seat, guest): &(u32, String)) -> Result<bool> {
//!         let is_free = write.get(GUESTS, seat)?.is_none();
//!         if is_free {
//!             write.insert(GUESTS, seat, guest)?;
//!         }
//!         Ok(is_free)
//!     }
//! }
//!
//! // A replica makes these calls.
//! let directory = tempfile::tempdir()?;
//! let entry = EntryMeta::default();
//! let mut seats = Redb::<Seats>::open(directory.path())?;
//! assert!(seats.apply(entry, &(7, "Ann".into()))?);
//! seats.commit(entry.index)?;
//! assert_eq!(seats.view().first(GUESTS)?, Some((7, "Ann".into())));
//! # Ok::<(), quorate_node::replica::StateError>(())
//! ```

mod compaction;
mod file;
mod key;
mod row;
mod schemas;
mod store;
mod tables;
#[cfg(test)]
mod tests;

pub use key::Key;
pub use tables::{AnyTable, MAX_ROW_BYTES, Rows, Table, Transaction, View};

use std::fmt;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::marker::PhantomData;
use std::path::Path;
use std::sync::Arc;

use quorate::codec::{Schema, decode_exact, encode};
use quorate::{CommandIndex, EntryMeta, Event, FrozenDigest, Timestamp, WallTime};
use quorate_state::internals::{StateCopy, StoredTables};
use quorate_state::{EncodingCheck, SnapshotCost};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::short_name;
use super::{DamagedState, Refusal, ReplicaHandle, StateError, StateMachine, StateWriter};
use crate::error::Error;
use compaction::Compaction;
use file::DatabaseFile;
use row::{Row, TRAILER_BYTES};
use schemas::{Catalog, Checks};
use store::{Batch, Committed, Guard, ROWS, Source, Store, failed};

/// The version of the file and of snapshots.
const FORMAT: u8 = 3;
const FILE: &str = "state.redb";
/// The table that stores the [`Header`] under the key [`FORMAT`], with the same checksums as a row.
const HEADER: TableDefinition<'_, u8, &[u8]> = TableDefinition::new("header");
/// The path of an empty row without a hash, which exists from the first command of level 1 on. The log does
/// not say at which level a tick or a migration runs, so the state remembers it.
const CHECKS_JSON: [u8; 2] = [0, 2];
/// A commit is made durable once about this many bytes of pages were written. Redb reuses replaced pages only
/// after a durable commit.
const MAX_UNSYNCED_BYTES: usize = 64 << 20;

/// The result of a call that may be [refused](Refusal), or fail on this node alone.
pub type Result<T, E = StateError> = std::result::Result<T, E>;

/// An application whose whole state is in [tables](Table). [`Redb`] runs it.
///
/// The application has to be deterministic. [`State`](quorate::State) describes that requirement, and how
/// upgrades work.
///
/// Pass the errors of the tables on with `?`. To fail a command and undo its writes, return a [`Refusal`], as
/// [`Transaction::insert`] does for a row that cannot be stored. **Any other error stops the node.**
#[allow(clippy::missing_errors_doc, reason = "each error is a `StateError`")]
pub trait RedbState: 'static {
    /// The version of this release, from 1 on.
    const VERSION: u8 = 1;
    /// Overrides false alarms about changed types, as [that of a `State`](quorate::State::ACCEPTED_CHANGES).
    const ACCEPTED_CHANGES: &'static [&'static str] = &[];
    /// All tables of this build. A node whose list would misread the rows of its cluster stops before it is
    /// ready. A table that is missing here is checked only at its use, which may stop all nodes at once.
    ///
    /// If a [migration](Self::migrate) changes the types of a table, list both of its declarations.
    const TABLES: &'static [&'static dyn AnyTable] = &[];
    /// The memory for pages of the database. The operating system caches the file too.
    const CACHE_BYTES: usize = 32 << 20;

    /// A request to change the state. Any type that [postcard can decode again](quorate::codec::round_trip).
    type Command: Clone + Serialize + DeserializeOwned + Send + Sync + 'static;
    /// The result of a command.
    type Reply: Clone + Serialize + DeserializeOwned + Send + Sync + 'static;

    /// Executes a command. `entry` has its index, which only rises and so makes a good ID, and the time.
    fn apply(write: &Transaction, entry: EntryMeta, command: &Self::Command) -> Result<Self::Reply>;

    /// The time at which [`tick`](Self::tick) has work to do, such as the [first](View::first) key of a
    /// table.
    fn deadline(_view: &View) -> Result<Option<Timestamp>> {
        Ok(None)
    }

    /// The time of day at which [`tick`](Self::tick) has work to do, as
    /// [`State::wall_deadline`](quorate::State::wall_deadline).
    fn wall_deadline(_view: &View) -> Result<Option<WallTime>> {
        Ok(None)
    }

    /// Executes what is due at `entry.time`. Called before each command, and when a deadline has passed.
    /// After a [`Refusal`] its writes are undone, as [`StateMachine::tick`] describes.
    fn tick(_write: &Transaction, _entry: EntryMeta) -> Result<()> {
        Ok(())
    }

    /// The first version that knows a command.
    fn version_of(_command: &Self::Command) -> u8 {
        1
    }

    /// Brings the tables to `entry.version`, as [`State::migrate`](quorate::State::migrate). Until then, all
    /// methods and readers use the old types of the tables: [`View::version`] says which. Any error stops
    /// the node, also a [`Refusal`]. So does a table that it rewrites only in part. A table that it does not
    /// write keeps its types until the next version.
    ///
    /// ```
    /// # use quorate_node::replica::redb::{Result, Table, Transaction, View};
    /// const OLD_PRICES: Table<String, u64> = Table::new("prices");
    /// const PRICES: Table<String, (u64, String)> = Table::new("prices");
    ///
    /// fn migrate(write: &Transaction) -> Result<()> {
    ///     write.range(OLD_PRICES, ..).try_for_each(|row| {
    ///         let (item, cents) = row?;
    ///         write.insert(PRICES, &item, &(cents, "EUR".into()))
    ///     })
    /// }
    ///
    /// // Each write needs the same branch.
    /// fn price(view: &View, item: &String) -> Result<Option<(u64, String)>> {
    ///     match view.version() {
    ///         1 => Ok(view.get(OLD_PRICES, item)?.map(|cents| (cents, "EUR".into()))),
    ///         _ => view.get(PRICES, item),
    ///     }
    /// }
    /// ```
    fn migrate(_write: &Transaction, _entry: EntryMeta) -> Result<()> {
        Ok(())
    }
}

/// The [`StateMachine`] that keeps the tables of `T` in a file. Its default name is `Redb<T>`, without
/// modules.
pub struct Redb<T> {
    /// The open transaction, with the changes since the last commit. The other fields describe that commit.
    open: Option<Transaction>,
    /// `None` only during a compaction, which allows no reader.
    committed: Option<Arc<Committed>>,
    database: Database,
    guard: Guard,
    catalog: Arc<Catalog>,
    header: Header,
    /// `None` until the state is opened or restored whole.
    tables: Option<StoredTables>,
    unsynced_bytes: usize,
    compaction: Compaction,
    deadline: Option<Timestamp>,
    wall_deadline: Option<WallTime>,
    events: Vec<Event>,
    /// The row [`CHECKS_JSON`] exists, at least in the open transaction.
    checks_json: bool,
    last_tick: Option<CommandIndex>,
    application: PhantomData<fn() -> T>,
}

/// What each commit stores beside the rows.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Header {
    applied: CommandIndex,
    version: u8,
    digest: u64,
}

impl<T: RedbState> Redb<T> {
    /// The tables as of the last commit. In a read of a replica, that is the present state.
    #[must_use]
    pub fn view(&self) -> View {
        let Header { applied: index, version, .. } = self.header;
        let source = Source::Committed(self.rows());
        View {
            store: Store { guard: self.guard.clone(), source },
            checks: Checks::new(&self.catalog),
            index,
            version,
        }
    }

    fn rows(&self) -> Arc<Committed> {
        self.committed.clone().expect("a state whose compaction has failed is not used again")
    }

    /// Opens the file without calling the application.
    fn load(directory: &Path) -> Result<Self> {
        let file = directory.join(FILE);
        // A crash during the creation would leave a file that redb cannot open. So the database is created
        // under another name first.
        if !file.try_exists()? {
            let temporary_file = directory.join("new.redb");
            File::create(&temporary_file)?;
            let database = Database::create(&temporary_file).map_err(failed)?;
            let header = Header { applied: CommandIndex::default(), version: 1, digest: 0 };
            let is_durable = false;
            write_commit(database.begin_write().map_err(failed)?, header, is_durable)?;
            database.close().map_err(failed)?;
            fs::rename(temporary_file, &file)?;
        }
        quorate_disk::sync_directory(directory)?;

        let guard = Guard::default();
        guard.run(|| {
            // An empty file becomes a database without tables, which counts as damage below.
            let backend = DatabaseFile::open(&file)?;
            let database = Database::builder()
                .set_cache_size(T::CACHE_BYTES)
                .create_with_backend(backend)
                .map_err(failed)?;
            Ok(Self {
                open: None,
                committed: Some(read_rows(&database)?),
                header: read_header(&database)?,
                database,
                guard: guard.clone(),
                catalog: Catalog::of::<T>(),
                tables: None,
                unsynced_bytes: 0,
                compaction: Compaction::new(file),
                deadline: None,
                wall_deadline: None,
                events: Vec::new(),
                checks_json: false,
                last_tick: None,
                application: PhantomData,
            })
        })
    }

    /// Checks the declared tables against the rows, and reads what the state keeps in memory.
    fn inspect(mut self) -> Result<Self> {
        let view = self.view();
        view.check_declared_tables()?;
        self.tables = Some(view.stored_tables()?);
        self.checks_json = view.store.get(&CHECKS_JSON)?.is_some();
        self.read_deadlines()?;
        Ok(self)
    }

    /// From now on, refuses rows that lose a part in JSON. The first release has stored them, so this begins
    /// with level 1: there a command no longer shares its index with the tick before it.
    fn check_json_from(&mut self, command: EntryMeta) -> Result<()> {
        if self.checks_json || self.last_tick == Some(command.index) {
            return Ok(());
        }

        let write = self.begin()?;
        write.store.put(&CHECKS_JSON, Some(&Row::seal(&CHECKS_JSON, Vec::new(), 0)))?;
        self.put_back(write);
        self.checks_json = true;
        Ok(())
    }

    /// Returns the open transaction, or a new one. The caller puts it back or commits it.
    fn begin(&mut self) -> Result<Transaction> {
        if let Some(open) = self.open.take() {
            return Ok(open);
        }

        let write = self.guard.run(|| self.database.begin_write().map_err(failed))?;
        let mut view = self.view();
        view.store.source =
            Source::Open(Box::new(Batch::new(write, self.header.digest, self.unsynced_bytes)));
        Ok(Transaction { view, events: Default::default(), checks_json: self.checks_json })
    }

    fn begin_entry(&mut self, entry: EntryMeta) -> Result<Transaction> {
        let mut write = self.begin()?;
        write.view.index = entry.index;
        write.view.version = entry.version;
        write.checks_json = self.checks_json;
        Ok(write)
    }

    /// Calls the application, and undoes the call if it is refused. Any other error drops the whole batch.
    fn change<R>(&mut self, entry: EntryMeta, change: impl FnOnce(&Transaction) -> Result<R>) -> Result<R> {
        let write = self.begin_entry(entry)?;
        write.store.begin_call();
        let result = change(&write);

        // A local database failure is returned as an error, even if the application has turned it into a
        // reply or a refusal.
        write.store.check()?;
        match &result {
            Ok(_) => write.store.end_call()?,
            Err(error) if Refusal::find(&**error).is_some() => {
                // A refused call leaves no rows.
                write.store.roll_back()?;
                write.checks.clear();
                write.events.take();
            }
            Err(_) => return result,
        }

        self.put_back(write);
        result
    }

    /// Collects the events of a transaction, and leaves the transaction open for the next call.
    fn put_back(&mut self, mut write: Transaction) {
        self.events.append(write.events.get_mut());
        self.open = Some(write);
    }

    /// Commits a transaction with its header. The commit is durable if `is_sync` is true, if it has new
    /// types, or if many bytes were written since the last durable commit.
    fn commit_transaction(&mut self, write: Transaction, is_sync: bool) -> Result<()> {
        let View { store: Store { source: Source::Open(batch), .. }, index: applied, version, .. } =
            write.view
        else {
            unreachable!("a transaction is open")
        };
        let header = Header { applied, version, digest: batch.digest.get() };
        let unsynced_bytes = batch.unsynced_bytes.get();

        let is_durable = is_sync || batch.needs_sync();
        let has_other_tables = batch.has_new_schema.get() || version != self.header.version;
        self.committed = self.guard.run(|| {
            write_commit(batch.write, header, is_durable)?;
            read_rows(&self.database).map(Some)
        })?;
        if header.digest != self.header.digest {
            self.compaction.on_changed(unsynced_bytes - self.unsynced_bytes);
        }
        self.header = header;
        self.unsynced_bytes = if is_durable { 0 } else { unsynced_bytes };
        if has_other_tables {
            self.tables = Some(self.view().stored_tables()?);
        }
        Ok(())
    }

    fn read_deadlines(&mut self) -> Result<()> {
        let view = self.view();
        self.deadline = T::deadline(&view)?;
        self.wall_deadline = T::wall_deadline(&view)?;
        Ok(())
    }
}

#[deny(clippy::missing_trait_methods)]
impl<T: RedbState> StateMachine for Redb<T> {
    const IS_DURABLE: bool = true;
    const VERSION: u8 = T::VERSION;
    const ACCEPTED_CHANGES: &'static [&'static str] = T::ACCEPTED_CHANGES;

    type Command = T::Command;
    type Reply = T::Reply;

    fn default_name() -> String {
        format!("Redb<{}>", short_name::<T>())
    }

    fn open(directory: &Path) -> Result<Self> {
        Self::load(directory)?.inspect()
    }

    fn applied(&self) -> CommandIndex {
        self.header.applied
    }

    fn apply(&mut self, entry: EntryMeta, command: &T::Command) -> Result<T::Reply> {
        self.check_json_from(entry)?;
        self.change(entry, |write| T::apply(write, entry, command))
    }

    fn commit(&mut self, applied: CommandIndex) -> Result<()> {
        let mut write = self.begin()?;
        write.view.index = applied;
        let is_sync = false;
        self.commit_transaction(write, is_sync)?;
        self.read_deadlines()
    }

    fn may_commit_durably(&self) -> bool {
        self.open.as_ref().is_none_or(|write| write.view.store.batch().needs_sync())
    }

    fn sync(&mut self) -> Result<()> {
        let write = self.begin()?;
        let is_sync = true;
        self.commit_transaction(write, is_sync)
    }

    /// Ignores `_version`: the rows always have the layout of the active version, which every running release
    /// can read.
    fn snapshot(&mut self, _version: u8) -> Result<StateWriter> {
        let rows = self.rows();
        let guard = self.guard.clone();
        let header = self.header;
        Ok(Box::new(move |to| guard.run(|| write_snapshot(&rows, header, to))))
    }

    fn restore(directory: &Path, _version: u8, from: &mut dyn Read) -> Result<Self> {
        let [format, version] = read_array(from)?;
        if format != FORMAT {
            return Err("it is not of a state in redb, or another release of quorate has written it".into());
        }

        let mut state = Self::load(directory)?;
        state.header.version = version;
        let mut write = state.begin()?;

        // Each row is two blocks: its path and its stored bytes. An empty path marks the end of the rows.
        while let path @ [_, ..] = &*read_block(from)? {
            write.store.put(path, Some(&read_block(from)?))?;
            // Sync in portions. One large sync at the end would delay the writes of logs on the same disk.
            if write.store.batch().unsynced_bytes.get() >= MAX_UNSYNCED_BYTES {
                let is_sync = true;
                state.commit_transaction(write, is_sync)?;
                write = state.begin()?;
            }
        }
        let is_sync = false;
        state.commit_transaction(write, is_sync)?;

        if state.header.digest != u64::from_le_bytes(read_array(from)?) {
            return Err("its rows do not match its digest".into());
        }
        state.inspect()
    }

    /// Each table records its own schema.
    fn schema(_version: u8) -> Option<Schema> {
        None
    }

    fn declared_tables() -> Vec<Schema> {
        T::TABLES.iter().map(|table| table.schema()).collect()
    }

    fn stored_tables(&self) -> Option<StoredTables> {
        self.tables.clone()
    }

    fn version_of(command: &T::Command) -> u8 {
        T::version_of(command)
    }

    fn migrate(&mut self, entry: EntryMeta) -> Result<()> {
        // A migration cannot be refused, so it needs no undo log.
        let mut write = self.begin_entry(entry)?;
        write.view.checks = Checks::for_migration(&self.catalog);
        let result = T::migrate(&write, entry);
        write.store.check().and(result)?;
        write.checks.finish_migration()?;

        write.view.checks = Checks::new(&self.catalog);
        self.put_back(write);
        Ok(())
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    fn digest(&self, _version: u8) -> Result<Option<u64>> {
        Ok(Some(self.header.digest))
    }

    fn shrink(&mut self) -> Result<()> {
        self.compact_if_due()
    }

    fn damage(&self) -> Option<DamagedState> {
        self.guard.damage().cloned()
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.deadline
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        self.wall_deadline
    }

    fn tick(&mut self, entry: EntryMeta) -> Result<()> {
        self.last_tick = Some(entry.index);
        self.change(entry, |write| T::tick(write, entry))
    }

    fn snapshot_cost(&self, _version: u8) -> SnapshotCost {
        SnapshotCost::Low
    }

    /// Each commit updates the digest, so nothing is left to compute.
    fn freeze_digest(&self, _version: u8) -> Option<FrozenDigest> {
        None
    }

    /// A snapshot copies the stored bytes of the rows, and a restore does not decode them.
    fn copy_once(&mut self, version: u8, needs_writer: bool) -> Result<StateCopy, StateError> {
        StateCopy::separately(self, version, needs_writer)
    }

    fn encoding_check(&self, _version: u8) -> Option<EncodingCheck> {
        None
    }

    /// The node takes the size of the file.
    fn size_bytes(&self, _version: u8) -> Option<u64> {
        None
    }
}

impl<T> fmt::Debug for Redb<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Redb").field(&self.header).finish()
    }
}

impl<T: RedbState> ReplicaHandle<Redb<T>> {
    /// Returns a view with all commands that any node has answered before. This is linearizable. Reading the
    /// view does not block commands.
    ///
    /// # Errors
    /// No majority has answered in time, or this node has stopped.
    pub async fn view(&self) -> Result<View, Error> {
        self.read(Redb::view).await
    }

    /// Returns a view once this node has applied the entry `index`, without asking any other node. Callers
    /// that pass the index of their last command or view get read-your-writes and monotonic reads, on any
    /// node.
    ///
    /// # Errors
    /// This node has not reached the index in time, or has stopped.
    pub async fn view_at_least(&self, index: CommandIndex) -> Result<View, Error> {
        self.read_at_least(index, Redb::view).await
    }
}

fn read_rows(database: &Database) -> Result<Arc<Committed>> {
    Ok(Arc::new(database.begin_read().map_err(failed)?.open_table(ROWS).map_err(failed)?))
}

fn read_header(database: &Database) -> Result<Header> {
    let table = database.begin_read().map_err(failed)?.open_table(HEADER).map_err(failed)?;
    let stored =
        table.get_owned(FORMAT).map_err(failed)?.ok_or("another release of quorate has written it")?;
    let row = Row::verify(&[FORMAT], stored.value());
    Ok(decode_exact(row.map_err(|_| DamagedState::new("its header does not match its checksum"))?.value)?)
}

/// Stores the header in a transaction, and commits the transaction.
fn write_commit(mut write: redb::WriteTransaction, header: Header, is_durable: bool) -> Result<()> {
    let mut bytes = Vec::new();
    encode(&header, &mut bytes)?;
    let bytes = Row::seal(&[FORMAT], bytes, 0);
    write.open_table(HEADER).map_err(failed)?.insert(FORMAT, &*bytes).map_err(failed)?;
    // Opening the table creates it, so that readers find the table even before the first row.
    write.open_table(ROWS).map_err(failed)?;

    write.set_durability(if is_durable { Durability::Immediate } else { Durability::None })?;
    // A start after a crash does not scan the file.
    write.set_quick_repair(is_durable);
    write.commit().map_err(failed)
}

/// Writes a snapshot, and verifies each row. After damage, the snapshot lacks its end mark and its digest, so
/// it cannot be restored.
fn write_snapshot(rows: &Committed, header: Header, to: &mut dyn Write) -> Result<()> {
    to.write_all(&[FORMAT, header.version])?;

    let mut digest = 0_u64;
    for row in rows.iter().map_err(failed)? {
        let (path, stored) = row.map_err(failed)?;
        digest = digest.wrapping_add(Row::verify(path.value(), stored.value())?.hash);
        write_block(to, path.value())?;
        write_block(to, stored.value())?;
    }

    // A state that has lost a row, or has an old one, is not copied.
    if digest != header.digest {
        return Err(DamagedState::new("its rows do not match its digest").into());
    }
    write_block(to, &[])?;
    Ok(to.write_all(&digest.to_le_bytes())?)
}

fn write_block(to: &mut dyn Write, bytes: &[u8]) -> Result<()> {
    to.write_all(&u32::try_from(bytes.len())?.to_le_bytes())?;
    Ok(to.write_all(bytes)?)
}

fn read_block(from: &mut dyn Read) -> Result<Vec<u8>> {
    let length = u32::from_le_bytes(read_array(from)?) as usize;
    if length > MAX_ROW_BYTES + size_of::<u8>() + TRAILER_BYTES {
        return Err("a row is too large".into());
    }

    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_array<const N: usize>(from: &mut dyn Read) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}
