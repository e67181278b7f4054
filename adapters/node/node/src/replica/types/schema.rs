//! The schemas of an application's types, and their check between a client and its node.

use std::collections::{BTreeSet, VecDeque};
use std::panic::catch_unwind;

use quorate::codec::{self, Schema, SchemaChange, Severity};
use quorate::exactly_once::sequencer::{Build, Schemas};
use quorate_state::internals::StoredTables;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::table_schema::{self, TableSchema};
use crate::error::Error;
use crate::replica::StateMachine;

/// All schemas of a node.
pub(crate) struct NodeTypes {
    pub(crate) build: Build,
    pub(crate) interface: Interface,
    /// The tables that the program declares.
    tables: Vec<TableSchema>,
}

/// The types that a client and a node exchange. A node sends them first on each connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Interface {
    pub(crate) release: u8,
    command: Schema,
    reply: Schema,
    accepted_changes: Vec<String>,
}

impl NodeTypes {
    /// This calls the application, and may block.
    pub(crate) fn of<S: StateMachine>() -> Self {
        let interface = Interface::of::<S>();
        let build = Build {
            release: S::VERSION,
            command: interface.command.clone(),
            states: (1..=S::VERSION).map(|version| catch_unwind(|| S::schema(version)).ok()?).collect(),
            accepted_changes: S::ACCEPTED_CHANGES,
        };

        log_unchecked(&build.command);
        if let Some(state) = build.state(S::VERSION) {
            log_unchecked(state);
        }
        for version in (1..=S::VERSION).filter(|version| !S::IS_DURABLE && build.state(*version).is_none()) {
            info!(
                "a changed type would go unnoticed in the state of version {version}: see `decoded_schema`"
            );
        }
        let tables = S::declared_tables().iter().filter_map(TableSchema::unpack).collect();
        Self { build, interface, tables }
    }

    /// Checks that each [`Since`](quorate::Since) marker can work where it is.
    pub(crate) fn check_markers(&self) -> Result<(), Error> {
        let Build { release, command, states, .. } = &self.build;
        let tables = self.tables.iter().map(|table| &table.value);
        let mut schemas = std::iter::once(command).chain(states.iter().flatten()).chain(tables);
        schemas.try_for_each(|schema| schema.check_markers(*release)).map_err(Error::setup_from)
    }

    /// Checks that this build reads the data of a cluster as they were written, and that the `stored` tables
    /// of this node have the cluster's types.
    pub(crate) fn check(&self, recorded: &Schemas, stored: Option<&StoredTables>) -> Result<(), String> {
        recorded.check(&self.build).map_err(|mismatch| mismatch.to_string())?;

        table_schema::check_declared(recorded, &self.tables, &self.build)?;
        stored.map_or(Ok(()), |it| table_schema::check_stored(recorded, &it.schemas, &self.build))
    }

    /// Builds with other types may hash equal values differently, so they get different
    /// [schemes](quorate::cluster::Digest::scheme).
    pub(crate) fn digest_scheme(&self) -> u64 {
        // Notes change no hash, and the first release has none.
        let states = self.build.states.iter().map(|state| state.as_ref().map(Schema::without_notes));
        codec::digest(&(&Vec::from_iter(states), &self.interface.reply.without_notes()))
    }

    /// Unlike the scheme of digests, these stay the same in a new version whose types are unchanged. A replay
    /// then reveals new behaviour that lacks its test of the version.
    pub(crate) fn replay_schemes(&self) -> Schemes {
        // Whether order counts depends on the names of these types, which a compiler may change.
        let sample =
            codec::digest(&(vec![1, 2], VecDeque::from([1, 2]), &[1, 2][..], BTreeSet::from([1, 2])));
        let scheme = |schema: Option<&Schema>| {
            let known = schema.filter(|schema| schema.unchecked_places().next().is_none());
            codec::digest(&(sample, schema, known.is_none().then_some(self.build.release)))
        };

        // The state of an earlier version may be converted before it is hashed.
        let latest = self.build.state(self.build.release);
        let is_converted = (1..self.build.release).any(|version| self.build.state(version) != latest);
        let state = codec::digest(&(scheme(latest), is_converted.then_some(self.build.release)));
        Schemes { state, replies: scheme(Some(&self.interface.reply)) }
    }
}

impl Interface {
    pub(crate) fn of<S: StateMachine>() -> Self {
        Self {
            release: S::VERSION,
            command: describe::<S::Command>("Command"),
            reply: describe::<S::Reply>("Reply"),
            accepted_changes: S::ACCEPTED_CHANGES.iter().map(|change| (*change).into()).collect(),
        }
    }

    /// The types without the fields that are later than `version`.
    pub(crate) fn in_version(&self, version: u8) -> Self {
        Self {
            command: self.command.in_version(version),
            reply: self.reply.in_version(version),
            ..self.clone()
        }
    }

    /// Checks that this client and a node read each other rightly.
    pub(crate) fn check(&self, node: &Self) -> Result<(), SchemaChange> {
        // A client of `Locks` suits any application: its only command has no bytes to misread.
        if self.command == Schema::of::<()>("Command") {
            return Ok(());
        }

        // No command has the fields that only the later release knows.
        let version = self.release.min(node.release);
        let (client, node) = (self.in_version(version), node.in_version(version));
        match client.first_change_since(&node) {
            // The node may be the later build, which accepts the change.
            Some(change) if node.first_change_since(&client).is_some() => Err(change),
            Some(_) | None => Ok(()),
        }
    }

    fn first_change_since(&self, old: &Self) -> Option<SchemaChange> {
        let mut changes = old.command.changes_to(&self.command);
        // Another release may have another type of replies. Their fingerprints show that, except for a clock.
        let counts = |change: &SchemaChange| self.release == old.release || change.is_of_clock();
        changes.extend(old.reply.changes_to(&self.reply).into_iter().filter(counts));

        // A value that does not decode fails only its own request.
        changes.retain(|change| change.severity == Severity::Misread);
        changes.into_iter().find(|change| !self.accepted_changes.contains(&change.what))
    }
}

/// A `Deserialize` may panic at the values that the probe makes up. Its type is then unknown.
pub(crate) fn describe<T: DeserializeOwned>(root: &str) -> Schema {
    catch_unwind(|| Schema::of::<T>(root)).unwrap_or_else(|_| Schema::unknown(root))
}

pub(crate) fn log_unchecked(schema: &Schema) {
    let places = Vec::from_iter(schema.unchecked_places());
    if !places.is_empty() {
        info!("a changed type would go unnoticed within `{}`", places.join("`, `"));
    }
}

/// Name the ways in which a build hashes its state and its replies. Builds with other types, or of another
/// compiler, may hash equal values differently.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Schemes {
    pub(crate) state: u64,
    pub(crate) replies: u64,
}
