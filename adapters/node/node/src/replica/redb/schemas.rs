//! Checks the types of a table against those with which its rows were written.
//!
//! Each table has a row with its schemas, so they are committed, undone and copied with its other rows. That
//! row has no hash, because replicas may run different builds. A mismatch concerns only this build, so it is
//! never a refusal.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex};

use quorate::codec::{self, Schema, SchemaHistory};
use quorate_state::internals::StoredTables;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::row::Row;
use super::tables::bounds_of;
use super::{Key, RedbState, Result, View};
use crate::error::Error;
use crate::replica::types::schema::{describe, log_unchecked};
use crate::replica::types::table_schema::{Misreading, TableSchema, without_clocks};
use crate::sync::lock;

/// Precedes the name of a table in the path of its schemas. No encoded name begins like this.
const PREFIX: [u8; 2] = [0, 1];
const AFTER_PREFIX: [u8; 2] = [0, 2];

/// The name of a table, and the name of its types.
type TableId = (&'static str, &'static str);

/// The tables of this build.
pub(super) struct Catalog {
    release: u8,
    accepted_changes: &'static [&'static str],
    declared: Vec<TableSchema>,
    /// The tables that the program has used.
    types: Mutex<BTreeMap<TableId, Arc<TableSchema>>>,
}

/// The tables that a view or a transaction has checked.
pub(super) struct Checks {
    catalog: Arc<Catalog>,
    passed: RefCell<BTreeMap<TableId, Access>>,
    /// A migration may read a table with its old types, and write it with any.
    pub(super) is_migration: bool,
    /// For each table whose types the migration has changed, the number of rows that it has yet to replace.
    old_rows: RefCell<BTreeMap<String, u64>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Read,
    Write,
}

/// The row with the schemas of a table.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Recorded {
    /// The active version at the last write.
    version: u8,
    current: Layout,
    /// The layout before the migration to `version`, if that has changed it.
    previous: Option<Layout>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Layout {
    /// Without its clocks, because the first release compares this text.
    key: Option<String>,
    /// Each schema of a table whose key has a clock is [packed](TableSchema::pack) with that key.
    values: SchemaHistory,
}

pub(super) fn describe_table<K: Key, V: DeserializeOwned>(name: &str) -> TableSchema {
    TableSchema { name: name.into(), key: K::layout(), value: describe::<V>(name) }
}

/// The form of a table's types in [`Layout::values`].
fn stored_form(types: &TableSchema) -> Schema {
    let has_clock = types.key.as_ref().is_some_and(|key| without_clocks(key) != *key);
    if has_clock { types.pack() } else { types.value.clone() }
}

impl Catalog {
    pub(super) fn of<T: RedbState>() -> Arc<Self> {
        Arc::new(Self {
            release: T::VERSION,
            accepted_changes: T::ACCEPTED_CHANGES,
            declared: T::TABLES.iter().filter_map(|table| TableSchema::unpack(&table.schema())).collect(),
            types: Mutex::default(),
        })
    }

    fn types<K: Key, V: DeserializeOwned>(&self, id @ (name, _): TableId) -> Result<Arc<TableSchema>> {
        let mut known = lock(&self.types);
        if let Some(types) = known.get(&id) {
            return Ok(Arc::clone(types));
        }

        let types = describe_table::<K, V>(name);
        types.value.check_markers(self.release)?;
        if self.declared.iter().all(|declared| declared.pack() != types.pack()) {
            info!("a changed type of the table {name:?} would go unnoticed until its use: see `TABLES`");
        }
        if types.key.is_none() {
            log_unchecked(&Schema::unknown(type_name::<K>()));
        }
        log_unchecked(&types.value);
        Ok(Arc::clone(known.entry(id).or_insert(Arc::new(types))))
    }

    /// The first change that this build does not accept. A row stores its hash, so a change counts even if it
    /// affects only that.
    fn first_change(&self, layout: &Layout, types: &TableSchema) -> Option<Misreading> {
        let recorded = layout.tables(&types.name);
        let keys = Vec::from_iter(recorded.iter().filter_map(|table| table.key.as_deref()));
        types.key_change(&keys, self.accepted_changes).map(Misreading::Key).or_else(|| {
            let changes = layout.values.changes_to(self.release, &stored_form(types));
            changes.into_iter().find(|it| !self.accepted_changes.contains(&&*it.what)).map(Misreading::Value)
        })
    }
}

impl Checks {
    pub(super) fn new(catalog: &Arc<Catalog>) -> Self {
        Self {
            catalog: Arc::clone(catalog),
            passed: RefCell::default(),
            is_migration: false,
            old_rows: RefCell::default(),
        }
    }

    pub(super) fn for_migration(catalog: &Arc<Catalog>) -> Self {
        Self { is_migration: true, ..Self::new(catalog) }
    }

    /// Fails if a migration has left rows behind, which the new types would misread.
    pub(super) fn finish_migration(&self) -> Result<()> {
        let old_rows = self.old_rows.borrow();
        let Some((name, count)) = old_rows.iter().find(|(_, count)| **count > 0) else { return Ok(()) };
        Err(format!(
            "it writes the table {name:?} with other types, but leaves {count} rows with the old ones: \
             rewrite or remove each row, or keep the old types"
        )
        .into())
    }

    /// Forgets the passed checks, because the schemas of the tables may have changed.
    pub(super) fn clear(&self) {
        self.passed.take();
    }
}

impl View {
    /// Checks the types of a table at its first use, and records them before a write.
    pub(super) fn check_table<K: Key, V: DeserializeOwned>(
        &self,
        name: &'static str,
        access: Access,
    ) -> Result<()> {
        let id = (name, type_name::<(K, V)>());
        if self.checks.passed.borrow().get(&id) >= Some(&access) {
            return Ok(());
        }

        let types = self.checks.catalog.types::<K, V>(id);
        types
            .and_then(|types| self.check_types(&types, access))
            .inspect_err(|error| self.store.note_failure(error))?;
        self.checks.passed.borrow_mut().insert(id, access);
        Ok(())
    }

    /// Checks the tables that the program declares. One declaration of each table has to fit its rows.
    pub(super) fn check_declared_tables(&self) -> Result<()> {
        let declared = &self.checks.catalog.declared;
        for table in declared {
            if let Err(error) = self.check_types(table, Access::Read) {
                let mut namesakes = declared.iter().filter(|other| other.name == table.name);
                if !namesakes.any(|other| self.check_types(other, Access::Read).is_ok()) {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// The schemas of all tables whose types are fixed in the active version.
    pub(super) fn stored_tables(&self) -> Result<StoredTables> {
        let mut schemas = Vec::new();
        let mut bounds = [Bound::Included(PREFIX.into()), Bound::Excluded(AFTER_PREFIX.into())];
        while let Some(row) = self.store.find(&bounds, false)? {
            let name = std::str::from_utf8(&row.path[PREFIX.len()..])?;
            let recorded: Recorded = codec::decode_exact(&row.value)?;
            if !self.is_free(name, &recorded)? {
                schemas.extend(recorded.current.tables(name).iter().map(|it| (recorded.version, it.pack())));
            }
            bounds[0] = Bound::Excluded(row.path);
        }
        Ok(StoredTables { version: self.version, schemas: Arc::new(schemas) })
    }

    fn check_types(&self, types: &TableSchema, access: Access) -> Result<()> {
        let name = &*types.name;
        let catalog = &self.checks.catalog;
        let path = [&PREFIX, name.as_bytes()].concat();
        let recorded: Recorded = match self.store.get(&path)? {
            Some(row) => codec::decode_exact(&row.value)?,
            None => Recorded::default(),
        };

        // The rows have no field that is later than their last write.
        let known_types = types.in_version(recorded.version);
        let change = catalog.first_change(&recorded.current, &known_types);
        let has_changed = change.is_some();
        if let Some(change) = change
            && !self.allows_other_types(&recorded, types, access)?
        {
            return Err(Error::setup(format!(
                "this build would misread the table {name:?}: {}. The rows are untouched. For a false \
                 alarm, see `ACCEPTED_CHANGES`",
                change.explain(self.version, catalog.release)
            ))
            .into());
        }
        if access == Access::Read {
            return Ok(());
        }

        let mut next = recorded.clone().in_version(self.version);
        if has_changed {
            next.previous.get_or_insert_with(|| recorded.current.clone());
            next.current = Layout::default();
            self.checks.clear();
            self.checks.old_rows.borrow_mut().insert(name.into(), self.count_rows(name)?);
        }
        let types = types.in_version(self.version);
        if types.value != known_types.value {
            next.current.values.restart(catalog.release, &stored_form(&types));
        }
        next.current.key = types.key.as_deref().map(without_clocks).or(next.current.key);
        next.current.values.record(catalog.release, &stored_form(&types));
        if next == recorded {
            return Ok(());
        }

        // A new version and its marked fields need no sync, for which commands would wait. If a crash undoes
        // them, this node is like one that was down during the upgrade, and the cluster's record checks it.
        let known_form = stored_form(&known_types);
        let is_known = next.current.key == recorded.current.key
            && recorded.current.values.iter().any(|(_, schema)| *schema == known_form);
        let batch = self.store.batch();
        batch.has_new_schema.set(true);
        batch.has_new_types.update(|has_new_types| has_new_types || !is_known);
        self.store.put(&path, Some(&Row::seal(&path, codec::encode_checked(&next)?, 0)))
    }

    /// Sets a row of a table, or removes it.
    pub(super) fn put_row(&self, name: &str, path: &[u8], stored: Option<&[u8]>) -> Result<()> {
        if let Some(count @ 1..) = self.checks.old_rows.borrow_mut().get_mut(name) {
            *count -= u64::from(self.store.get(path)?.is_some());
        }
        self.store.put(path, stored)
    }

    fn count_rows(&self, name: &str) -> Result<u64> {
        let mut bounds = bounds_of(name);
        let mut count = 0;
        while let Some(row) = self.store.find(&bounds, false)? {
            bounds[0] = Bound::Excluded(row.path);
            count += 1;
        }
        Ok(count)
    }

    fn allows_other_types(&self, recorded: &Recorded, types: &TableSchema, access: Access) -> Result<bool> {
        let is_of_this_version = recorded.version == self.version;
        if self.checks.is_migration {
            let fits = |layout: &Layout| {
                self.checks.catalog.first_change(layout, &types.in_version(layout.latest_version())).is_none()
            };
            return Ok(
                access == Access::Write || is_of_this_version && recorded.previous.as_ref().is_some_and(fits)
            );
        }

        self.is_free(&types.name, recorded)
    }

    /// Returns true if a table may take any types. A migration that leaves it empty has recorded nothing.
    fn is_free(&self, name: &str, recorded: &Recorded) -> Result<bool> {
        Ok(recorded.version != self.version && self.store.find(&bounds_of(name), false)?.is_none())
    }
}

impl Layout {
    /// No row has a field of a later version.
    fn latest_version(&self) -> u8 {
        self.values.iter().map(|(_, schema)| schema.latest_version()).fold(1, u8::max)
    }

    /// The recorded schemas, each with the present layout of the key, and with the clocks that it had in it.
    fn tables(&self, name: &str) -> Vec<TableSchema> {
        let table = |(_, schema): (u8, &Schema)| match TableSchema::unpack(schema) {
            Some(table) if table.key.as_deref().map(without_clocks) == self.key => table,
            Some(table) => TableSchema { key: self.key.clone(), ..table },
            None => TableSchema { name: name.into(), key: self.key.clone(), value: schema.clone() },
        };
        self.values.iter().map(table).collect()
    }
}

impl Recorded {
    fn in_version(mut self, version: u8) -> Self {
        if self.version < version {
            self.version = version;
            self.previous = None;
            self.current.values.forget_before(version);
        }
        self
    }
}
