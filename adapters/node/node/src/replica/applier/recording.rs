//! Checks the types of this node against the schemas of its cluster, and records them there.

use std::sync::Arc;

use quorate::Instant;
use quorate::cluster::Cluster;
use quorate::exactly_once::sequencer::{Operation, Schemas};
use quorate::replicated::{Request, Ticket};
use quorate_state::internals::StoredTables;

use crate::error::{Error, ErrorKind};
use crate::replica::types::cluster::{LogView, Offer, propose};
use crate::replica::types::log::CommandLog;
use crate::replica::types::schema::NodeTypes;

/// The way of this node's schemas into the log.
pub(crate) struct Recording {
    pub(crate) types: Arc<NodeTypes>,
    /// The latest version of the application for which the log has them, or 0.
    version: u8,
    proposal: Option<Ticket>,
    /// How this node would misread the data. It stops at once: a joiner that greeted again could get a vote.
    pub(crate) mismatch: Option<Error>,
    /// The latest revision that the log has delivered.
    recorded: Schemas,
    /// The types with which this node has written its rows.
    tables: Option<StoredTables>,
    /// The log may lack some of those.
    has_new_tables: bool,
}

impl Recording {
    pub(super) fn new(types: Arc<NodeTypes>) -> Self {
        Self {
            types,
            version: 0,
            proposal: None,
            mismatch: None,
            recorded: Schemas::default(),
            tables: None,
            has_new_tables: false,
        }
    }

    /// Returns true if the node may serve: each reader of the log meets its schemas before its commands.
    pub(crate) const fn is_done(&self) -> bool {
        self.version > 0
    }

    /// Returns true if a command of this `version` may enter the log.
    ///
    /// Two builds may add different marked fields in one version, and only their schemas of that version
    /// contradict each other. A command of the build that is then refused would be misread by the other one.
    pub(crate) const fn admits(&self, version: u8) -> bool {
        version <= self.version
    }

    /// Returns true if the outcome is that of this node's proposal. If another revision came first, the next
    /// step proposes again.
    pub(crate) fn on_outcome(&mut self, ticket: Ticket) -> bool {
        self.proposal.take_if(|proposal| *proposal == ticket).is_some()
    }

    pub(crate) fn check_types(&self, schemas: &Schemas) -> Result<(), Error> {
        let checked = self.types.check(schemas, self.tables.as_ref());
        checked.map_err(|mismatch| Error::new(ErrorKind::Stopped, mismatch))
    }

    /// The application gets no entry and no snapshot after schemas that its types contradict.
    pub(crate) fn on_schemas(&mut self, schemas: Schemas) {
        let build = &self.types.build;
        if let Err(mismatch) = self.check_types(&schemas) {
            self.mismatch = Some(mismatch);
        } else if schemas.with_build(build, schemas.version()).is_none() {
            self.version = schemas.version();
        }
        self.recorded = schemas;
        self.has_new_tables = self.tables.is_some();
    }

    /// Checks the tables of the state after a job, before any read of that job is answered.
    pub(crate) fn check_tables(&mut self, tables: &Option<StoredTables>) -> Result<(), Error> {
        if self.tables == *tables {
            return Ok(());
        }

        self.tables.clone_from(tables);
        self.has_new_tables = true;
        self.check_types(&self.recorded)
    }

    /// Returns true if the log lacks this node's schemas for the active version.
    pub(crate) fn is_behind(&self, log: &LogView) -> bool {
        self.version < log.active_version()
    }

    /// Proposes this node's schemas, unless the log has them by now.
    pub(crate) fn record_build(
        &mut self,
        now: Instant,
        log: &LogView,
        machine: &mut Cluster<CommandLog>,
    ) -> Result<(), Error> {
        let Some(running) = machine.machine().filter(|_| self.proposal.is_none()) else { return Ok(()) };
        let version = log.active_version();
        let Some(next) = running.application().schemas().with_build(&self.types.build, version) else {
            return Ok(());
        };

        let operation = Operation::Schemas(Box::new(next));
        if log.awaits_list {
            self.proposal = machine.request_as_founder(now, Request::Command(operation));
            return Ok(());
        }

        match propose(machine, now, operation) {
            Offer::Accepted(ticket) => self.proposal = Some(ticket),
            Offer::Refused(error) => return Err(error),
            Offer::Postponed => {}
        }
        Ok(())
    }

    /// Proposes the schemas of this node's tables, if the log lacks some.
    pub(crate) fn record_tables(&mut self, now: Instant, machine: &mut Cluster<CommandLog>) {
        if !self.has_new_tables || self.proposal.is_some() {
            return;
        }

        // Until the state has migrated, its tables have the types of the previous version.
        let tables = self.tables.as_ref().filter(|tables| tables.version == self.recorded.version());
        let Some(next) = tables.and_then(|tables| self.recorded.with_tables(&tables.schemas)) else {
            self.has_new_tables = false;
            return;
        };
        if let Offer::Accepted(ticket) = propose(machine, now, Operation::Schemas(Box::new(next))) {
            self.proposal = Some(ticket);
        }
    }
}
