//! Typed tables. All their rows are in one table of redb, so no copy of the state can miss any.

use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, Deref, RangeBounds};
use std::sync::Arc;

use quorate::codec::{self, digest};
use quorate::{Event, Index};
use redb::{ReadOnlyTable, ReadableTable, TableDefinition, WriteTransaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::key::{Key, write_terminated};
use super::{Result, failed};

/// Maximum size of a row: the name of its table, its key, and the encoding of its value.
pub const MAX_ROW_BYTES: usize = 16 << 20;

pub(super) const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");

pub(super) type Committed = ReadOnlyTable<&'static [u8], &'static [u8]>;
type Bounds = [Bound<Vec<u8>>; 2];

/// The name and the types of a map that is sorted by its keys. It is empty until a row is inserted.
///
/// A value has any type that [postcard can decode again](codec::round_trip). Only the name is stored, so a
/// migration reads a table with its old types, and writes it with the new ones.
pub struct Table<K, V> {
    name: &'static str,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K: Key, V: DeserializeOwned> Table<K, V> {
    /// The table with this name. Each row stores the name, so keep it short.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { name, types: PhantomData }
    }

    /// The key of a row in redb, or what all of them begin with.
    fn path(self, key: Option<&K>) -> Vec<u8> {
        let mut path = Vec::with_capacity(64);
        write_terminated(self.name.as_bytes(), &mut path);
        key.inspect(|key| key.write(&mut path));
        path
    }

    fn decode(self, mut path: &[u8], value: &[u8]) -> Result<(K, V)> {
        let key = <(Vec<u8>, K)>::read(&mut path).filter(|_| path.is_empty());
        let row = key.and_then(|(_, key)| Some((key, codec::decode_exact(value).ok()?)));
        Ok(row.ok_or_else(|| {
            format!(
                "a row does not decode as one of {self:?}: if these types have changed, raise `VERSION`, use \
                 the old ones in earlier versions, and rewrite the rows in `migrate`"
            )
        })?)
    }
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for Table<K, V> {}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Table<{}, {}>({:?})", type_name::<K>(), type_name::<V>(), self.name)
    }
}

/// All tables as they were after one entry. Any thread can read it, while commands go on.
///
/// The file grows with each command while a view exists, so drop it when you have read it. It does not keep
/// its node running. Its reads fail once the node has stopped, or has replaced its state by a snapshot. They
/// also fail if the disk does, or if a row does not have the types of its table.
pub struct View {
    pub(super) source: Source,
    pub(super) index: Index,
    pub(super) version: u8,
}

pub(super) enum Source {
    Committed(Arc<Committed>),
    Open(Box<WriteTransaction>),
}

#[allow(clippy::missing_errors_doc, reason = "the type has them")]
impl View {
    /// The last entry that the view has.
    #[must_use]
    pub const fn index(&self) -> Index {
        self.index
    }

    /// The version in force at that entry. No later [migration](super::RedbState::migrate) has run.
    #[must_use]
    pub const fn version(&self) -> u8 {
        self.version
    }

    /// The value of a key.
    pub fn get<K: Key, V: DeserializeOwned>(&self, table: Table<K, V>, key: &K) -> Result<Option<V>> {
        Ok(self.range(table, key..=key).next().transpose()?.map(|(_, value)| value))
    }

    /// The row with the least key.
    pub fn first<K: Key, V: DeserializeOwned>(&self, table: Table<K, V>) -> Result<Option<(K, V)>> {
        self.range(table, ..).next().transpose()
    }

    /// The row with the greatest key.
    pub fn last<K: Key, V: DeserializeOwned>(&self, table: Table<K, V>) -> Result<Option<(K, V)>> {
        self.range(table, ..).next_back().transpose()
    }

    /// The rows with these keys, in their order: all of them for `..`. A [`Transaction`] may change the table
    /// meanwhile, and the iterator sees the changes ahead of it.
    pub fn range<K: Key, V: DeserializeOwned>(
        &self,
        table: Table<K, V>,
        keys: impl RangeBounds<K>,
    ) -> Rows<'_, K, V> {
        let mut bounds = [keys.start_bound(), keys.end_bound()].map(|at| at.map(|key| table.path(Some(key))));
        if bounds[0] == Bound::Unbounded {
            bounds[0] = Bound::Included(table.path(None));
        }
        if bounds[1] == Bound::Unbounded {
            let mut next_table = table.path(None);
            next_table.last_mut().into_iter().for_each(|zero| *zero = 1);
            bounds[1] = Bound::Excluded(next_table);
        }
        Rows { view: self, table, bounds: Some(bounds) }
    }
}

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "View({})", self.index)
    }
}

/// An iterator over a [range](View::range) of keys with their values, from either end. It ends after an
/// error.
#[derive(Debug)]
#[must_use = "iterators are lazy"]
pub struct Rows<'v, K, V> {
    view: &'v View,
    table: Table<K, V>,
    /// The rows that are left. Each step searches anew, because a cursor of redb would forbid writes.
    bounds: Option<Bounds>,
}

impl<K: Key, V: DeserializeOwned> Rows<'_, K, V> {
    fn step(&mut self, is_backward: bool) -> Result<Option<(K, V)>> {
        let Some(bounds) = self.bounds.take() else { return Ok(None) };
        match &self.view.source {
            Source::Committed(rows) => self.step_in(&**rows, bounds, is_backward),
            Source::Open(write) => {
                self.step_in(&write.open_table(ROWS).map_err(failed)?, bounds, is_backward)
            }
        }
    }

    fn step_in(
        &mut self,
        rows: &impl ReadableTable<&'static [u8], &'static [u8]>,
        mut bounds: Bounds,
        is_backward: bool,
    ) -> Result<Option<(K, V)>> {
        let [start, end] = bounds.each_ref().map(|bound| bound.as_ref().map(Vec::as_slice));
        let mut range = rows.range((start, end)).map_err(failed)?;
        let found = if is_backward { range.next_back() } else { range.next() };
        let Some((path, value)) = found.transpose().map_err(failed)? else { return Ok(None) };
        let row = self.table.decode(path.value(), value.value())?;
        bounds[usize::from(is_backward)] = Bound::Excluded(path.value().to_vec());
        self.bounds = Some(bounds);
        Ok(Some(row))
    }
}

impl<K: Key, V: DeserializeOwned> Iterator for Rows<'_, K, V> {
    type Item = Result<(K, V)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step(false).transpose()
    }
}

impl<K: Key, V: DeserializeOwned> DoubleEndedIterator for Rows<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.step(true).transpose()
    }
}

/// The tables while an entry is applied. It is also a [`View`], which sees all writes so far.
///
/// No write is undone, so check a command before the first one.
#[derive(Debug)]
pub struct Transaction {
    pub(super) view: View,
    /// The sum of the hashes of all rows.
    pub(super) digest: Cell<u64>,
    /// An estimate of the pages that were written since the last durable commit.
    pub(super) unsynced_bytes: Cell<usize>,
    pub(super) events: RefCell<Vec<Event>>,
}

impl Transaction {
    /// Sets the value of a key.
    ///
    /// # Errors
    /// The disk has failed, the row exceeds [`MAX_ROW_BYTES`], or the value could not be decoded again.
    pub fn insert<K: Key, V>(&self, table: Table<K, V>, key: &K, value: &V) -> Result<()>
    where
        V: Serialize + DeserializeOwned,
    {
        // Rule redb.row.decodes: A value that could not be read back is not stored.
        codec::round_trip(value)
            .map_err(|error| format!("{table:?} cannot store a value, because {error}"))?;
        let (path, mut bytes) = (table.path(Some(key)), Vec::new());
        codec::encode(value, &mut bytes)?;
        if path.len() + bytes.len() > MAX_ROW_BYTES {
            return Err(format!("a row of {table:?} has more than {MAX_ROW_BYTES} bytes: split it").into());
        }
        self.put(&path, Some(&bytes))
    }

    /// Removes a row, and returns its value.
    ///
    /// # Errors
    /// As a [`View`].
    pub fn remove<K: Key, V: DeserializeOwned>(&self, table: Table<K, V>, key: &K) -> Result<Option<V>> {
        let value = self.get(table, key)?;
        self.put(&table.path(Some(key)), None).map(|()| value)
    }

    /// Passes an [`Event`] to the [watchers](crate::replica::ClientHandle::watch) of its key.
    pub fn emit(&self, key: impl Into<String>, value: &impl Serialize) {
        self.events.borrow_mut().push(Event::new(key, value));
    }

    /// All changes pass through here.
    pub(super) fn put(&self, path: &[u8], value: Option<&[u8]>) -> Result<()> {
        let Source::Open(write) = &self.view.source else { unreachable!("a transaction is open") };
        let mut rows = write.open_table(ROWS).map_err(failed)?;
        let old = if let Some(value) = value { rows.insert(path, value) } else { rows.remove(path) };
        let old = old.map_err(failed)?;
        let values = [old.as_ref().map(|old| old.value()), value];
        let [old_hash, new_hash] = values.map(|value| value.map_or(0, |value| hash_of_row(path, value)));
        // Rule redb.digest.rows: The digest depends on the rows, and not on their history.
        self.digest.update(|sum| sum.wrapping_sub(old_hash));
        self.digest.update(|sum| sum.wrapping_add(new_hash));
        let bytes: usize = values.into_iter().flatten().map(<[u8]>::len).sum();
        self.unsynced_bytes.update(|sum| sum.saturating_add(super::PAGE_BYTES + path.len() + bytes));
        Ok(())
    }
}

impl Deref for Transaction {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

/// Ignores the order of the bytes in the value, which differs between nodes for a hash map. A hash of the
/// typed value would do that too, but would differ between releases that store the same bytes from other
/// types.
fn hash_of_row(path: &[u8], value: &[u8]) -> u64 {
    let sum = value.iter().map(digest).fold(0, u64::wrapping_add);
    path.iter().fold(sum, |hash, byte| digest(&(hash, byte)))
}
