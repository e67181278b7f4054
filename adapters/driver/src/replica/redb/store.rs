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
/// The part of an [`UndoLog`] that has left the memory. No commit contains this table.
const UNDO: TableDefinition<'_, &[u8], Option<&[u8]>> = TableDefinition::new("undo");
/// The least that redb copies for a change.
pub(super) const PAGE_BYTES: usize = 4096;
/// The memory of an undo log, and what a row counts there besides its bytes.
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
    /// `None` outside a call that may be refused.
    undo: RefCell<Option<UndoLog>>,
    /// The first failure of the database in this batch. It is kept here, because the application may ignore
    /// it.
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
}

/// Remembers the first damage that any reader of a file has found.
#[derive(Clone, Default)]
pub(super) struct Guard(Arc<OnceLock<DamagedState>>);

impl Guard {
    pub(super) fn damage(&self) -> Option<&DamagedState> {
        self.0.get()
    }

    /// Calls redb, unless the file is known to be damaged. `access` runs no code of the application, so its
    /// panic means damage too.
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
    /// The first row within the bounds, or the last one.
    pub(super) fn find(&self, bounds: &Bounds, is_backward: bool) -> Result<Option<Found>> {
        match &self.source {
            Source::Committed(rows) => self.guard.run(|| find(&**rows, bounds, is_backward)),
            Source::Open(_) => self
                .in_batch(|batch| find(&batch.write.open_table(ROWS).map_err(failed)?, bounds, is_backward)),
        }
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

    pub(super) fn in_batch<T>(&self, access: impl FnOnce(&Batch) -> Result<T>) -> Result<T> {
        let batch = self.batch();
        let result = self.guard.run(|| access(batch));
        if let Err(error) = &result {
            batch.failure.borrow_mut().get_or_insert_with(|| error.to_string());
        }
        result
    }
}

impl Batch {
    pub(super) fn new(write: WriteTransaction, digest: u64, unsynced_bytes: usize) -> Self {
        Self {
            write,
            digest: digest.into(),
            unsynced_bytes: (unsynced_bytes + PAGE_BYTES).into(),
            undo: RefCell::default(),
            failure: RefCell::default(),
        }
    }

    /// All changes pass through here.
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

        // Rule redb.digest.rows: The digest depends on the rows, and not on their history.
        self.digest.update(|sum| sum.wrapping_sub(old_hash));
        self.digest.update(|sum| sum.wrapping_add(new_hash));
        let bytes = path.len() + old.map_or(0, <[u8]>::len) + new.map_or(0, <[u8]>::len);
        self.unsynced_bytes.update(|sum| sum.saturating_add(PAGE_BYTES + bytes));

        match &mut *self.undo.borrow_mut() {
            Some(undo) => undo.add(&self.write, path, old),
            None => Ok(()),
        }
    }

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
    fn add(&mut self, write: &WriteTransaction, path: &[u8], old: Option<&[u8]>) -> Result<()> {
        self.latest.push((path.to_vec(), old.map(<[u8]>::to_vec)));
        self.size_bytes += UNDO_ROW_BYTES + path.len() + old.map_or(0, <[u8]>::len);
        if self.size_bytes <= MAX_UNDO_BYTES {
            return Ok(());
        }

        // One command may remove more rows than the memory holds. The table keeps the oldest value of each.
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
/// A damaged key can mislead a search, so that it misses intact rows. Such a search ends beside the damaged
/// key, or between two rows that do not enclose the start bound. So the rows on both sides of that place are
/// checked.
fn find(
    rows: &impl ReadableTable<&'static [u8], &'static [u8]>,
    bounds: &Bounds,
    is_backward: bool,
) -> Result<Option<Found>> {
    // The first row that follows `start` in one direction.
    let seek = |start: Bound<&[u8]>, is_backward: bool| {
        let range = if is_backward { (Bound::Unbounded, start) } else { (start, Bound::Unbounded) };
        let mut cursor = rows.range(range).map_err(failed)?;
        let row = if is_backward { cursor.next_back() } else { cursor.next() };
        let Some((path, stored)) = row.transpose().map_err(failed)? else { return Result::<_>::Ok(None) };

        Row::verify_path(path.value(), stored.value())?;
        if !RangeBounds::<[u8]>::contains(&range, path.value()) {
            return Err(DamagedState::new("its keys are out of order").into());
        }
        Ok(Some((path, stored)))
    };

    let bounds = bounds.each_ref().map(|bound| bound.as_ref().map(Vec::as_slice));
    let start = bounds[usize::from(is_backward)];
    let next = seek(start, is_backward)?;

    let is_exact = next.as_ref().is_some_and(|(path, _)| start == Bound::Included(path.value()));
    // Rule redb.row.neighbour: A damaged key does not make a row look absent.
    if !is_exact {
        match start {
            Bound::Included(path) => drop(seek(Bound::Excluded(path), !is_backward)?),
            Bound::Excluded(path) => drop(seek(Bound::Included(path), !is_backward)?),
            Bound::Unbounded => {}
        }
    }

    let Some((path, stored)) = next else { return Ok(None) };
    if !RangeBounds::<[u8]>::contains(&(bounds[0], bounds[1]), path.value()) {
        return Ok(None);
    }
    let value = Row::verify(path.value(), stored.value())?.value.to_vec();
    Ok(Some(Found { path: path.value().to_vec(), value }))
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
        // The first commit creates the tables, and their types never change.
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
