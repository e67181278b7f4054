//! The schemas of an application's types, and their check between a client and its node.

use std::panic::catch_unwind;

use quorate::codec::{self, Schema, SchemaChange, Severity};
use quorate::exactly_once::sequencer::Build;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::StateMachine;

/// All schemas of a node.
pub(crate) struct NodeTypes {
    pub(crate) build: Build,
    pub(crate) interface: Interface,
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
        Self { build, interface }
    }

    /// Builds with other types may hash equal values differently, so they get different
    /// [schemes](quorate::cluster::Digest::scheme).
    pub(crate) fn digest_scheme(&self) -> u64 {
        codec::digest(&(&self.build.states, &self.interface.reply))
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

    /// Checks that this client and a node read each other rightly.
    pub(crate) fn check(&self, node: &Self) -> Result<(), SchemaChange> {
        // A client of `Locks` suits any application: its only command has no bytes to misread.
        if self.command == Schema::of::<()>("Command") {
            return Ok(());
        }

        match self.first_change_since(node) {
            // The node may be the later build, which accepts the change.
            Some(change) if node.first_change_since(self).is_some() => Err(change),
            Some(_) | None => Ok(()),
        }
    }

    fn first_change_since(&self, old: &Self) -> Option<SchemaChange> {
        let mut changes = old.command.changes_to(&self.command);
        // Each reply of another release is checked by its fingerprint.
        if self.release == old.release {
            changes.extend(old.reply.changes_to(&self.reply));
        }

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
