//! Typed tables. All their rows are in one table of redb, so a copy of the state cannot miss a table.

use std::any::type_name;
use std::cell::RefCell;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use quorate::codec::{self, EncodingError, Schema, digest, stored_digest_in};
use quorate::{CommandIndex, Event};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Result;
use super::key::{Key, write_terminated};
use super::row::Row;
use super::schemas::{Access, Checks, describe_table};
use super::store::{Bounds, Found, Store};
use crate::error::{Error, ErrorKind};
use crate::replica::Refusal;

/// Maximum size of a row: the name of its table, its key, and the encoding of its value.
pub const MAX_ROW_BYTES: usize = 16 << 20;

/// The name and the types of a map that is sorted by its keys. It is empty until a row is inserted.
///
/// A value has any type that [postcard can decode again](codec::round_trip). A table records its types with
/// its first write. A node whose [`TABLES`](super::RedbState::TABLES) would misread the rows does not become
/// ready. A read with such types fails, and a command with such types stops its node.
///
/// A new field needs only [`Since`](quorate::Since), and no row is rewritten. Any other change of the types
/// needs a migration, which reads with the old ones and writes with the new ones.
pub struct Table<K, V> {
    name: &'static str,
    types: PhantomData<fn() -> (K, V)>,
}

/// A [`Table`] with any types, in the list [`TABLES`](super::RedbState::TABLES).
pub trait AnyTable {
    /// The name and the types of the table.
    #[doc(hidden)]
    fn schema(&self) -> Schema;
}

impl<K: Key, V: DeserializeOwned> AnyTable for Table<K, V> {
    fn schema(&self) -> Schema {
        describe_table::<K, V>(self.name).pack()
    }
}

impl<K: Key, V: DeserializeOwned> Table<K, V> {
    /// The table with this name. Each row stores the name, so keep it short.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { name, types: PhantomData }
    }

    /// The key of a row in redb.
    fn path(self, key: &K) -> Vec<u8> {
        let mut path = Vec::with_capacity(64);
        write_terminated(self.name.as_bytes(), &mut path);
        key.write(&mut path);
        path
    }

    /// Decodes the key in a path, after the name of the table. `None` unless the key takes exactly the
    /// remaining bytes.
    fn key_of(mut path: &[u8]) -> Option<K> {
        let (_, key) = <(Vec<u8>, K)>::read(&mut path)?;
        path.is_empty().then_some(key)
    }

    /// Encodes a row as its path and its stored bytes. Errors are deterministic: all replicas get the same
    /// error.
    fn encode(self, key: &K, value: &V, write: &Transaction) -> Result<(Vec<u8>, Vec<u8>), Error>
    where
        V: Serialize,
    {
        let path = self.path(key);
        // A key that would be read back as another one is not stored.
        if Self::key_of(&path).is_none_or(|copy| self.path(&copy) != path) {
            let cause = "its `Key::read` does not undo its `Key::write`: correct one of them";
            return Err(Error::encoding(&format!("a key of {self:?}"), cause));
        }

        // A value that could not be read back is not stored.
        let version = write.version;
        let bytes = codec::encode_checked_in(version, value).or_else(|invalid| {
            let mut bytes = Vec::new();
            let is_tolerated = invalid.cause == EncodingError::LostInJson && !write.checks_json;
            if is_tolerated && codec::encode_in(version, value, &mut bytes).is_ok() {
                Ok(bytes)
            } else {
                Err(invalid)
            }
        });
        let bytes =
            bytes.map_err(|invalid| Error::encoding(&format!("a row of {:?}", self.name), invalid))?;
        if path.len() + bytes.len() > MAX_ROW_BYTES {
            let message = format!("a row of {self:?} has more than {MAX_ROW_BYTES} bytes: split it");
            return Err(Error::new(ErrorKind::Refused, message));
        }

        // The hash is computed from the typed value and not from `bytes`, because the encoding of a hash map
        // differs between nodes.
        let hash = digest(&(&path, stored_digest_in(version, value)));
        // A row without marked fields has the same bytes in each version.
        let stored_version = if version > 1 { codec::equivalent_version(version, value) } else { 1 };
        let stored = Row::seal_in(stored_version, &path, bytes, hash);
        Ok((path, stored))
    }

    fn decode(self, found: &Found) -> Result<(K, V)> {
        let row = Self::key_of(&found.path).zip(codec::decode_in(found.version, &found.value).ok());
        Ok(row.ok_or_else(|| {
            format!(
                "a row does not decode as one of {self:?}: if these types have changed, raise `VERSION`, use \
                 the old ones in earlier versions, and rewrite the rows in `migrate`"
            )
        })?)
    }
}

/// The range of all rows of a table.
pub(super) fn bounds_of(name: &str) -> Bounds {
    let mut prefix = Vec::new();
    write_terminated(name.as_bytes(), &mut prefix);

    // The encoded name ends with a zero. With a 1 in its place, it sorts after all rows of the table.
    let next_table = [&prefix[..prefix.len() - 1], &[1]].concat();
    [Bound::Included(prefix), Bound::Excluded(next_table)]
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

/// All tables as they were after one entry. Any thread can read it, while commands continue.
///
/// The file grows with each command while a view exists, so drop the view after use. A view does not keep its
/// node running. Reads fail once the node has stopped, or has replaced its state by a snapshot. They also
/// fail if the disk does, or if a row does not have the types of its table. A row that is not as it was
/// written gives a [`DamagedState`](crate::replica::DamagedState).
#[derive(derive_more::Debug)]
#[debug("View({})", self.index)]
pub struct View {
    pub(super) store: Store,
    pub(super) checks: Checks,
    pub(super) index: CommandIndex,
    pub(super) version: u8,
}

#[allow(clippy::missing_errors_doc, reason = "the type has them")]
impl View {
    /// The last entry that the view includes.
    #[must_use]
    pub const fn index(&self) -> CommandIndex {
        self.index
    }

    /// The active version at the view's last entry. No later [migration](super::RedbState::migrate) has run.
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
        let bounds = [(0, keys.start_bound()), (1, keys.end_bound())].map(|(end, bound)| match bound {
            Bound::Unbounded => bounds_of(table.name)[end].clone(),
            bound => bound.map(|key| table.path(key)),
        });
        Rows { view: self, table, bounds: Some(bounds) }
    }
}

/// An iterator over a [range](View::range) of keys with their values, from either end. It ends after an
/// error.
#[derive(Debug)]
#[must_use = "iterators are lazy"]
pub struct Rows<'v, K, V> {
    view: &'v View,
    table: Table<K, V>,
    /// The range that was not returned yet, or `None` at the end. Each step starts a new search, because an
    /// open cursor of redb would forbid writes.
    bounds: Option<Bounds>,
}

impl<K: Key, V: DeserializeOwned> Rows<'_, K, V> {
    /// Returns the first remaining row, or the last one if `is_backward` is true, and narrows the range to
    /// exclude that row.
    fn step(&mut self, is_backward: bool) -> Result<Option<(K, V)>> {
        let Some(mut bounds) = self.bounds.take() else { return Ok(None) };
        let found = self.view.store.find(&bounds, is_backward)?;
        // A migration may look for a row of the new types before it has written one.
        if found.is_some() || !self.view.checks.is_migration {
            self.view.check_table::<K, V>(self.table.name, Access::Read)?;
        }

        let Some(found) = found else { return Ok(None) };
        let row = self.table.decode(&found);
        let row = row.inspect_err(|error| self.view.store.note_failure(error))?;

        let advanced_end = usize::from(is_backward);
        bounds[advanced_end] = Bound::Excluded(found.path);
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
/// If [`apply`](super::RedbState::apply) or [`tick`](super::RedbState::tick) returns a [`Refusal`], the
/// writes and the events of that call are undone.
#[derive(Debug, derive_more::Deref)]
pub struct Transaction {
    #[deref]
    pub(super) view: View,
    pub(super) events: RefCell<Vec<Event>>,
    /// A row that loses a part in JSON is refused.
    pub(super) checks_json: bool,
}

impl Transaction {
    /// Sets the value of a key.
    ///
    /// # Errors
    /// As a [`View`]. Or a [`Refusal`] if the row exceeds [`MAX_ROW_BYTES`], or if its key or its value could
    /// not be decoded again. Pass that on with `?` to fail only this command.
    pub fn insert<K: Key, V>(&self, table: Table<K, V>, key: &K, value: &V) -> Result<()>
    where
        V: Serialize + DeserializeOwned,
    {
        self.view.check_table::<K, V>(table.name, Access::Write)?;
        let (path, stored) = table.encode(key, value, self).map_err(Refusal::caused_by)?;
        self.view.put_row(table.name, &path, Some(&stored))
    }

    /// Removes a row, and returns its value.
    ///
    /// # Errors
    /// As a [`View`].
    pub fn remove<K: Key, V: DeserializeOwned>(&self, table: Table<K, V>, key: &K) -> Result<Option<V>> {
        let value = self.get(table, key)?;
        if value.is_some() {
            self.view.put_row(table.name, &table.path(key), None)?;
        }
        Ok(value)
    }

    /// Passes an [`Event`] to the [watchers](crate::replica::ClientHandle::watch) of its key.
    pub fn emit(&self, key: impl Into<String>, value: &impl Serialize) {
        self.events.borrow_mut().push(Event::new(key, value));
    }
}
