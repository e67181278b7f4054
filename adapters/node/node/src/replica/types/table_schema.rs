//! The types of a table, and their check against those that a cluster has recorded.
//!
//! The leader records the schemas with which its own rows were written. Each node compares them with the
//! tables that its program declares, and with its own rows. So a wrong build cannot record its declarations
//! against the data, and a table that nobody has written may still change.

use std::collections::BTreeMap;

use quorate::codec::{Schema, SchemaChange, SchemaHistory, Severity};
use quorate::exactly_once::sequencer::{Build, Schemas};

/// What the layout of a key adds to `u64` for each clock type.
const CLOCKS: [&str; 2] = [" as Timestamp", " as WallTime"];

/// The name and the types of a table.
#[derive(Clone, Debug)]
pub(crate) struct TableSchema {
    pub(crate) name: String,
    /// The layout of the key, if it is known.
    pub(crate) key: Option<String>,
    pub(crate) value: Schema,
}

/// How the types of a table would misread its rows.
pub(crate) enum Misreading {
    /// The change with its advice.
    Key(String),
    Value(SchemaChange),
}

impl Misreading {
    /// The change, and what the release with this `VERSION` can do about it while `version` is active.
    pub(crate) fn explain(self, version: u8, release: u8) -> String {
        let change = match self {
            Self::Key(change) => change,
            Self::Value(change) => {
                let change = change.suggesting_marker(version, release);
                if change.is_of_marker() {
                    return change.to_string();
                }
                change.to_string()
            }
        };
        format!(
            "{change}. Use the old types while version {version} is active, and rewrite the rows in the \
             `migrate` to a later `VERSION`"
        )
    }
}

/// The schemas of each table, by its name and the version that has written it, from the oldest on.
type Tables = BTreeMap<(String, u8), Vec<TableSchema>>;

impl TableSchema {
    /// The schema of the value, with a last line for the name and the key. That line is a note to any other
    /// reader, because it has no colon.
    #[cfg_attr(not(feature = "redb"), allow(dead_code, reason = "only a state in redb has tables"))]
    pub(crate) fn pack(&self) -> Schema {
        let note = serde_json::json!([self.name, self.key]).to_string().replace(':', r"\u003a");
        Schema::from_text(format!("{}{note}", self.value.text()))
    }

    /// Undoes [`pack`](Self::pack). `None` for any other schema.
    pub(crate) fn unpack(schema: &Schema) -> Option<Self> {
        let (value, note) = schema.text().rsplit_once('\n')?;
        let (name, key) = serde_json::from_str(note).ok()?;
        Some(Self { name, key, value: Schema::from_text(format!("{value}\n")) })
    }

    /// The table without the fields that are later than `version`.
    pub(crate) fn in_version(&self, version: u8) -> Self {
        Self { name: self.name.clone(), key: self.key.clone(), value: self.value.in_version(version) }
    }

    /// The first change that keeps this table from reading keys with the `recorded` layouts, with its advice.
    pub(crate) fn key_change(&self, recorded: &[&str], accepted_changes: &[&str]) -> Option<String> {
        // The builds after one with this layout were checked against it.
        let new = self.key.as_deref().filter(|new| !recorded.contains(new))?;
        let is_known = recorded.iter().any(|old| without_clocks(old) == without_clocks(new));

        let what =
            |old: &str, new: &str| format!("the key of `{}` has changed from ({old}) to ({new})", self.name);
        let change = |old: &&str| {
            if without_clocks(old) != without_clocks(new) {
                return (!is_known).then(|| what(&without_clocks(old), &without_clocks(new)));
            }
            let is_clock = |part: &str| CLOCKS.iter().any(|clock| part.contains(clock));
            let mut parts = old.split(", ").zip(new.split(", "));
            parts.any(|(old, new)| old != new && is_clock(old) && is_clock(new)).then(|| what(old, new))
        };
        let what = recorded.iter().filter_map(change).find(|what| !accepted_changes.contains(&&**what))?;
        Some(format!("{what}; keep the old type"))
    }

    /// The first change after which this table would misread a row with one of the `recorded` schemas.
    ///
    /// A type that only fails to decode some rows passes. The leader may be the first node with an appended
    /// variant, and the rows of each node are checked against their own schemas too.
    fn misreading(&self, recorded: &[Self], accepted_changes: &[&str]) -> Option<Misreading> {
        let keys = Vec::from_iter(recorded.iter().filter_map(|table| table.key.as_deref()));
        self.key_change(&keys, accepted_changes).map(Misreading::Key).or_else(|| {
            let mut values = SchemaHistory::default();
            for table in recorded {
                values.record(0, &table.value);
            }

            let mut changes = values.changes_to(0, &self.value).into_iter();
            let change =
                changes.find(|it| it.severity == Severity::Misread && !accepted_changes.contains(&&*it.what));
            change.map(Misreading::Value)
        })
    }
}

/// The layout of a key as the first release names it.
pub(crate) fn without_clocks(key: &str) -> String {
    CLOCKS.iter().fold(key.into(), |key, clock| key.replace(clock, ""))
}

/// Checks the tables that a program declares. It may declare a table several times, for its migrations, and
/// one of those declarations has to fit.
pub(crate) fn check_declared(
    recorded: &Schemas,
    declared: &[TableSchema],
    build: &Build,
) -> Result<(), String> {
    for ((name, version), schemas) in by_table(recorded.tables()) {
        let declarations = declared.iter().filter(|table| table.name == name);
        let changes: Option<Vec<_>> = declarations
            .map(|it| it.in_version(version).misreading(&schemas, build.accepted_changes))
            .collect();
        if let Some(change) = changes.into_iter().flatten().next() {
            return Err(format!(
                "{}. The previous release still starts",
                explain(&name, change, recorded, build)
            ));
        }
    }
    Ok(())
}

/// Checks the types with which this node has written its rows.
pub(crate) fn check_stored(recorded: &Schemas, stored: &[(u8, Schema)], build: &Build) -> Result<(), String> {
    let of_cluster = by_table(recorded.tables());
    for (id, own) in by_table(stored.iter().map(|(version, schema)| (*version, schema))) {
        let schemas = of_cluster.get(&id).zip(own.last());
        if let Some(change) =
            schemas.and_then(|(schemas, own)| own.misreading(schemas, build.accepted_changes))
        {
            return Err(format!(
                "{}. This node has written its own rows with the other types: delete `state-CLUSTER-ID` in \
                 its data directory, and start it with the types of the cluster",
                explain(&id.0, change, recorded, build)
            ));
        }
    }
    Ok(())
}

fn by_table<'s>(schemas: impl Iterator<Item = (u8, &'s Schema)>) -> Tables {
    let mut tables = Tables::new();
    for (version, schema) in schemas {
        if let Some(table) = TableSchema::unpack(schema) {
            tables.entry((table.name.clone(), version)).or_default().push(table);
        }
    }
    tables
}

fn explain(name: &str, change: Misreading, recorded: &Schemas, build: &Build) -> String {
    format!(
        "this build would misread the cluster's table {name:?}: {}. For a false alarm, see \
         `ACCEPTED_CHANGES`",
        change.explain(recorded.version(), build.release)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(key: &str) -> TableSchema {
        TableSchema { name: "a: b".into(), key: Some(key.into()), value: Schema::of::<u8>("a: b") }
    }

    #[test]
    fn packed_table_has_its_golden_text_and_no_further_place() {
        let table = table("u64 as WallTime");
        let packed = table.pack();
        assert_eq!(packed.text(), "a_ b: u8\n[\"a\\u003a b\",\"u64 as WallTime\"]");
        assert_eq!(packed.without_notes(), table.value);
        assert_eq!(TableSchema::unpack(&packed).map(|copy| copy.pack()), Some(packed));
        assert!(TableSchema::unpack(&table.value).is_none());
    }

    #[test]
    fn clock_of_a_key_counts_only_against_another_clock() {
        let change = |recorded: &[&str], key| table(key).key_change(recorded, &[]);
        assert_eq!(change(&["u64, u64"], "u64 as Timestamp, u64"), None);
        assert_eq!(change(&["u64 as Timestamp, u64"], "u64, u64 as WallTime"), None);
        assert!(change(&["u64, u8", "u64 as Timestamp, u8"], "u64 as WallTime, u8").is_some());
        assert!(change(&["u32"], "u64 as WallTime").is_some_and(|it| it.contains("from (u32) to (u64);")));
    }
}
