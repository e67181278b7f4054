//! Checks the types of this node against the schemas of its cluster, and records them there.

use quorate::cluster::Cluster;
use quorate::exactly_once::sequencer::{Operation, Schemas};
use quorate::replicated::Ticket;
use quorate_state::internals::StoredTables;

use super::StateService;
use super::admission::{Offer, propose};
use crate::error::{Error, ErrorKind};
use crate::replica::types::log::CommandLog;

/// The way of this node's schemas into the log.
#[derive(Default)]
pub(super) struct Recording {
    /// The latest version of the application for which the log has them, or 0.
    version: u8,
    pub(super) proposal: Option<Ticket>,
    /// How this node would misread the data. It stops at once: a joiner that greeted again could get a vote.
    pub(super) mismatch: Option<Error>,
    /// The latest revision that the log has delivered.
    recorded: Schemas,
    /// The types with which this node has written its rows.
    tables: Option<StoredTables>,
    /// The log may lack some of those.
    has_new_tables: bool,
}

impl Recording {
    /// Returns true if the node may serve: each reader of the log meets its schemas before its commands.
    pub(super) const fn is_done(&self) -> bool {
        self.version > 0
    }
}

impl StateService {
    pub(super) fn check_types(&self, schemas: &Schemas) -> Result<(), Error> {
        let checked = self.config.types.check(schemas, self.log.recording.tables.as_ref());
        checked.map_err(|mismatch| Error::new(ErrorKind::Stopped, mismatch))
    }

    /// The application gets no entry and no snapshot after schemas that its types contradict.
    pub(super) fn on_schemas(&mut self, schemas: Schemas) {
        let build = &self.config.types.build;
        if let Err(mismatch) = self.check_types(&schemas) {
            self.log.recording.mismatch = Some(mismatch);
        } else if schemas.with_build(build, schemas.version()).is_none() {
            self.log.recording.version = schemas.version();
        }
        self.log.recording.recorded = schemas;
        self.log.recording.has_new_tables = self.log.recording.tables.is_some();

        self.health.is_report_due = true;
        self.admission.retry();
    }

    /// Checks the tables of the state after a job, before any read of that job is answered.
    pub(super) fn check_tables(&mut self, tables: &Option<StoredTables>) -> Result<(), Error> {
        let recording = &mut self.log.recording;
        if recording.tables == *tables {
            return Ok(());
        }

        recording.tables.clone_from(tables);
        recording.has_new_tables = true;
        self.check_types(&self.log.recording.recorded)
    }

    /// Proposes this node's schemas, if the log lacks them for the active version. After that, a leader
    /// proposes those of its tables.
    pub(super) fn record_schemas(&mut self, machine: &mut Cluster<CommandLog>) {
        let version = self.log.cluster_version.max(self.log.delivered.version);
        let recording = &self.log.recording;
        if recording.proposal.is_some() || self.log.replaying.is_unchecked() {
            return;
        }
        if recording.version >= version {
            return self.record_tables(machine);
        }

        // A node that is behind may yet find its schemas in the log.
        let is_needed = machine.status().can_serve() || self.admission.has_queued_commands();
        let Some(log) = machine.machine().filter(|_| is_needed && self.applies_log()) else { return };
        let recorded = log.application().schemas();
        let Some(next) = recorded.with_build(&self.config.types.build, version) else { return };

        match propose(machine, self.now, Operation::Schemas(Box::new(next))) {
            Offer::Accepted(ticket) => self.log.recording.proposal = Some(ticket),
            Offer::Refused(error) => self.admission.fail_queued_commands(&error),
            Offer::Postponed => {}
        }
    }

    /// Only a leader records its tables. A node that has replayed its log may have written them with wrong
    /// types, and its record would stop all others.
    fn record_tables(&mut self, machine: &mut Cluster<CommandLog>) {
        let Recording { has_new_tables, tables, recorded, .. } = &self.log.recording;
        if !(*has_new_tables && self.health.is_leader() && self.applies_log() && self.difference.is_none()) {
            return;
        }

        // Until the state has migrated, its tables have the types of the previous version.
        let tables = tables.as_ref().filter(|tables| tables.version == recorded.version());
        let Some(next) = tables.and_then(|tables| recorded.with_tables(&tables.schemas)) else {
            self.log.recording.has_new_tables = false;
            return;
        };
        if let Offer::Accepted(ticket) = propose(machine, self.now, Operation::Schemas(Box::new(next))) {
            self.log.recording.proposal = Some(ticket);
        }
    }
}
