//! The rows as bytes. Each read is checked for damage, and the writes of one call can be undone.
//!
//! Redb trusts its file: it verifies no page that it reads, and may panic on a damaged one. So each row has
//! checksums, and each call of redb is [guarded](Guard).

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::ops::{Bound, RangeBounds};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use redb::{ReadOnlyTable, ReadableTable, TableDefinition, WriteTransaction};

use super::Result;
use super::row::Row;
use crate::node::reason::panic_message;
use crate::replica::{DamagedState, StateError};

pub(super) const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
/// The rows of an [`UndoLog`] that were spilled from memory. No commit contains this table.
const UNDO: TableDefinition<'_, &[u8], Option<&[u8]>> = TableDefinition::new("undo");
/// The size of a page. Redb copies at least one page for each change.
pub(super) const PAGE_BYTES: usize = 4096;
/// The memory limit of an undo log. Each row is charged `UNDO_ROW_BYTES` in addition to its bytes.
pub(super) const MAX_UNDO_BYTES: usize = 4 << 20;
const UNDO_ROW_BYTES: usize = 64;

pub(super) type Committed = ReadOnlyTable<&'static [u8], &'static [u8]>;
pub(super) type Bounds = [Bound<Vec<u8>>; 2];

pub(super) struct Store {
    pub(super) guard: Guard,
    pub(super) source: Source,
}

pub(super) enum Source {
    Committed(Arc<Committed>),
    Open(Box<Batch>),
}

/// The changes since the last commit.
pub(super) struct Batch {
    pub(super) write: WriteTransaction,
    /// The sum of the hashes of all rows.
    pub(super) digest: Cell<u64>,
    /// An estimate of the pages that were written since the last durable commit.
    pub(super) unsynced_bytes: Cell<usize>,
    /// The batch has changed the row with the schemas of a table.
    pub(super) has_new_schema: Cell<bool>,
    /// It has recorded types that no earlier commit has. If a crash undid that, a replay would accept those
    /// of any build.
    pub(super) has_new_types: Cell<bool>,
    /// `None` outside a call that may be refused.
    undo: RefCell<Option<UndoLog>>,
    /// The first failure of the database in this batch. The batch records the failure, because the
    /// application may ignore the returned error.
    failure: RefCell<Option<String>>,
}

/// The rows as they were before the writes of the present call, or `None` for those that were absent.
#[derive(Default)]
struct UndoLog {
    latest: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    size_bytes: usize,
    /// The earlier rows are in the table [`UNDO`].
    has_spilled: bool,
}

pub(super) struct Found {
    pub(super) path: Vec<u8>,
    pub(super) value: Vec<u8>,
    /// The version in which the value is encoded.
    pub(super) version: u8,
}

/// Remembers the first damage that any reader of a file has found.
#[derive(Clone, Default)]
pub(super) struct Guard(Arc<OnceLock<DamagedState>>);

impl Guard {
    pub(super) fn damage(&self) -> Option<&DamagedState> {
        self.0.get()
    }

    /// Calls redb through `access`, unless the file is known to be damaged, and records any damage that the
    /// call finds. `access` runs no code of the application, so a panic is treated as damage too.
    pub(super) fn run<T>(&self, access: impl FnOnce() -> Result<T>) -> Result<T> {
        if let Some(damage) = self.damage() {
            return Err(damage.clone().into());
        }

        let result = catch_unwind(AssertUnwindSafe(access)).unwrap_or_else(|panic| {
            Err(DamagedState::new(format!("redb has panicked: {}", panic_message(&*panic))).into())
        });
        if let Some(damage) = result.as_ref().err().and_then(|error| error.downcast_ref::<DamagedState>()) {
            self.0.get_or_init(|| damage.clone());
        }
        result
    }
}

impl Store {
    /// Returns the first row within the bounds, or the last such row if `is_backward` is true.
    pub(super) fn find(&self, bounds: &Bounds, is_backward: bool) -> Result<Option<Found>> {
        match &self.source {
            Source::Committed(rows) => self.guard.run(|| find(&**rows, bounds, is_backward)),
            Source::Open(_) => self
                .in_batch(|batch| find(&batch.write.open_table(ROWS).map_err(failed)?, bounds, is_backward)),
        }
    }

    pub(super) fn get(&self, path: &[u8]) -> Result<Option<Found>> {
        self.find(&[path; 2].map(|path| Bound::Included(path.into())), false)
    }

    /// Sets a row to [sealed](Row::seal) bytes, or removes it.
    pub(super) fn put(&self, path: &[u8], stored: Option<&[u8]>) -> Result<()> {
        self.in_batch(|batch| batch.put(path, stored))
    }

    /// Begins a call whose writes [`roll_back`](Self::roll_back) can undo.
    pub(super) fn begin_call(&self) {
        self.batch().undo.replace(Some(UndoLog::default()));
    }

    /// Ends the present call, and keeps its writes.
    pub(super) fn end_call(&self) -> Result<()> {
        let undo = self.batch().undo.take();
        if undo.is_some_and(|undo| undo.has_spilled) {
            self.in_batch(|batch| batch.write.delete_table(UNDO).map_err(failed))?;
        }
        Ok(())
    }

    /// Ends the present call, and undoes its writes.
    pub(super) fn roll_back(&self) -> Result<()> {
        self.in_batch(Batch::roll_back)
    }

    /// Fails if any access of this batch has failed.
    pub(super) fn check(&self) -> Result<()> {
        if let Some(damage) = self.guard.damage() {
            return Err(damage.clone().into());
        }
        self.batch().failure.take().map_or(Ok(()), |failure| Err(failure.into()))
    }

    pub(super) fn batch(&self) -> &Batch {
        let Source::Open(batch) = &self.source else { unreachable!("only a transaction writes") };
        batch
    }

    /// Calls redb with the open batch, and records the first failure for `check`.
    pub(super) fn in_batch<T>(&self, access: impl FnOnce(&Batch) -> Result<T>) -> Result<T> {
        self.guard.run(|| access(self.batch())).inspect_err(|error| self.note_failure(error))
    }

    /// Makes an open batch fail, whatever the application does with this error.
    pub(super) fn note_failure(&self, error: &StateError) {
        if let Source::Open(batch) = &self.source {
            batch.failure.borrow_mut().get_or_insert_with(|| error.to_string());
        }
    }
}

impl Batch {
    pub(super) fn new(write: WriteTransaction, digest: u64, unsynced_bytes: usize) -> Self {
        Self {
            write,
            digest: digest.into(),
            unsynced_bytes: (unsynced_bytes + PAGE_BYTES).into(),
            has_new_schema: false.into(),
            has_new_types: false.into(),
            undo: RefCell::default(),
            failure: RefCell::default(),
        }
    }

    /// Returns true if the commit of this batch has to be durable. The file must not grow without a limit
    /// between two syncs.
    pub(super) const fn needs_sync(&self) -> bool {
        self.unsynced_bytes.get() >= super::MAX_UNSYNCED_BYTES || self.has_new_types.get()
    }

    /// Sets a row to `new`, or removes the row for `None`. Also updates the digest, the estimate of unsynced
    /// bytes, and the undo log.
    fn put(&self, path: &[u8], new: Option<&[u8]>) -> Result<()> {
        let hash_of = |stored: Option<&[u8]>| {
            stored.map_or(Ok(0), |stored| Row::verify(path, stored).map(|row| row.hash))
        };
        let new_hash = hash_of(new)?;

        let mut rows = self.write.open_table(ROWS).map_err(failed)?;
        let old = if let Some(new) = new { rows.insert(path, new) } else { rows.remove(path) };
        let old = old.map_err(failed)?;
        let old = old.as_ref().map(|old| old.value());
        let old_hash = hash_of(old)?;

        // The digest depends on the rows, and not on their history.
        self.digest.update(|sum| sum.wrapping_sub(old_hash));
        self.digest.update(|sum| sum.wrapping_add(new_hash));
        let bytes = path.len() + old.map_or(0, <[u8]>::len) + new.map_or(0, <[u8]>::len);
        self.unsynced_bytes.update(|sum| sum.saturating_add(PAGE_BYTES + bytes));

        match &mut *self.undo.borrow_mut() {
            Some(undo) => undo.add(&self.write, path, old),
            None => Ok(()),
        }
    }

    /// Restores the rows that the current call has changed, newest change first. The spilled rows are the
    /// oldest, so they come last.
    fn roll_back(&self) -> Result<()> {
        let Some(undo) = self.undo.take() else { return Ok(()) };
        for (path, old) in undo.latest.iter().rev() {
            self.put(path, old.as_deref())?;
        }

        if undo.has_spilled {
            for row in self.write.open_table(UNDO).map_err(failed)?.iter().map_err(failed)? {
                let (path, old) = row.map_err(failed)?;
                self.put(path.value(), old.value())?;
            }
            self.write.delete_table(UNDO).map_err(failed)?;
        }
        Ok(())
    }
}

impl UndoLog {
    /// Records the `old` value of a row. Beyond the memory limit, spills all recorded rows to the table
    /// `UNDO`.
    fn add(&mut self, write: &WriteTransaction, path: &[u8], old: Option<&[u8]>) -> Result<()> {
        self.latest.push((path.to_vec(), old.map(<[u8]>::to_vec)));
        self.size_bytes += UNDO_ROW_BYTES + path.len() + old.map_or(0, <[u8]>::len);
        if self.size_bytes <= MAX_UNDO_BYTES {
            return Ok(());
        }

        // One command may change more rows than fit in memory. If a row was changed several times, the table
        // keeps only its oldest value.
        let mut spilled = write.open_table(UNDO).map_err(failed)?;
        for (path, old) in self.latest.drain(..) {
            if spilled.get(path.as_slice()).map_err(failed)?.is_none() {
                spilled.insert(path.as_slice(), old.as_deref()).map_err(failed)?;
            }
        }
        self.size_bytes = 0;
        self.has_spilled = true;
        Ok(())
    }
}

/// Returns the first row within the bounds, or the last one if the search `is_backward`.
///
/// Redb's search trusts the stored keys, so a damaged key can lead the search past intact rows. A misled
/// search ends next to the damaged key, or between two rows that do not enclose the start bound. So unless
/// the search hits the start key exactly, the rows on both sides of the start bound are verified.
fn find(
    rows: &impl ReadableTable<&'static [u8], &'static [u8]>,
    bounds: &Bounds,
    is_backward: bool,
) -> Result<Option<Found>> {
    // Returns the row nearest to `from` in one direction. Fails if the row's key is damaged, or lies on the
    // wrong side of `from`.
    let seek = |from: Bound<&[u8]>, descends: bool| {
        let range = if descends { (Bound::Unbounded, from) } else { (from, Bound::Unbounded) };
        let mut cursor = rows.range(range).map_err(failed)?;
        let row = if descends { cursor.next_back() } else { cursor.next() };
        let Some((path, stored)) = row.transpose().map_err(failed)? else { return Result::<_>::Ok(None) };

        Row::verify_path(path.value(), stored.value())?;
        if !RangeBounds::<[u8]>::contains(&range, path.value()) {
            return Err(DamagedState::new("its keys are out of order").into());
        }
        Ok(Some((path, stored)))
    };

    let [lower, upper] = bounds.each_ref().map(|bound| bound.as_ref().map(Vec::as_slice));
    let start = if is_backward { upper } else { lower };
    let nearest = seek(start, is_backward)?;

    let is_exact = nearest.as_ref().is_some_and(|(path, _)| start == Bound::Included(path.value()));
    // A damaged key does not make a row look absent.
    if !is_exact {
        // Seek in the opposite direction, only to verify the neighbour on the other side of `start`.
        match start {
            Bound::Included(path) => drop(seek(Bound::Excluded(path), !is_backward)?),
            Bound::Excluded(path) => drop(seek(Bound::Included(path), !is_backward)?),
            Bound::Unbounded => {}
        }
    }

    let Some((path, stored)) = nearest else { return Ok(None) };
    if !RangeBounds::<[u8]>::contains(&(lower, upper), path.value()) {
        return Ok(None);
    }
    let Row { value, version, .. } = Row::verify(path.value(), stored.value())?;
    Ok(Some(Found { path: path.value().to_vec(), value: value.to_vec(), version }))
}

/// Converts an error of redb, and reports damage as a [`DamagedState`]. An I/O error is unwrapped, because
/// the errors of redb have no `source` and the node has to recognize a lack of file descriptors.
pub(super) fn failed(error: impl Into<redb::Error>) -> StateError {
    use redb::Error::{
        Corrupted, DatabaseClosed, Io, TableDoesNotExist, TableIsMultimap, TableTypeMismatch,
        TypeDefinitionChanged,
    };

    match error.into() {
        Io(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {
            DamagedState::new(error).into()
        }
        Io(error) => error.into(),
        // The first commit creates the tables, and their types never change. A missing or different table
        // therefore means damage.
        error @ (Corrupted(_)
        | TableDoesNotExist(_)
        | TableIsMultimap(_)
        | TableTypeMismatch(_)
        | TypeDefinitionChanged(_)) => DamagedState::new(error).into(),
        DatabaseClosed => {
            "the node has stopped or has replaced its state since this view was taken: take a new one".into()
        }
        error => error.into(),
    }
}
