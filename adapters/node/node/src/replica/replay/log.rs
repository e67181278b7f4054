//! Reads the steps of a stopped node's log, in portions that fit into memory.

use std::collections::VecDeque;

use quorate::exactly_once::sequencer::{Accepted, Delivery, Entry, Step};
use quorate::replicated::{DetachedState, Replayed};
use quorate::{CommandIndex, EntryMeta, Index};

use crate::backup::Survivor;
use crate::replica::StateError;
use crate::replica::types::log::CommandLog;
use crate::replica::types::schema::NodeTypes;
use crate::storage::StorageError;

/// A [`Step`] that outlives its entry.
pub(super) struct LoggedStep {
    pub(super) meta: EntryMeta,
    pub(super) tick_index: CommandIndex,
    pub(super) previous_version: u8,
    pub(super) command: Option<Accepted>,
    forgotten: Vec<CommandIndex>,
    /// The log index of the entry, if this is its last step.
    pub(super) ends_entry: Option<Index>,
    pub(super) is_committed: bool,
}

pub(super) struct StoredLog {
    node: Survivor,
    machine: Box<CommandLog>,
    known_commit: Index,
    /// The entry that was last read from the disk.
    last_read: Option<Index>,
    /// What the machine has passed on, and why nothing follows that.
    deliveries: VecDeque<Delivery>,
    end: Option<Result<(), StorageError>>,
    /// The remaining steps of the current entry.
    steps: VecDeque<LoggedStep>,
}

impl LoggedStep {
    pub(super) fn as_step(&self) -> Step<'_> {
        let Self { meta, tick_index, previous_version, ref command, ref forgotten, .. } = *self;
        Step { meta, tick_index, previous_version, command: command.as_ref(), forgotten }
    }

    /// Returns true if the state gets the same calls in both steps.
    pub(super) fn has_input_of(&self, other: &Self) -> bool {
        let bytes = |step: &Self| step.command.as_ref().map(|command| command.bytes.clone());
        self.meta == other.meta && bytes(self) == bytes(other)
    }
}

impl StoredLog {
    /// Takes a machine that has loaded its snapshot, and has applied no entry.
    pub(super) fn new(node: Survivor, machine: Box<CommandLog>) -> Self {
        Self {
            node,
            known_commit: DetachedState::known_commit(&machine, []),
            machine,
            last_read: None,
            deliveries: VecDeque::new(),
            end: None,
            steps: VecDeque::new(),
        }
    }

    /// Checks the types against the first schemas of the cluster. Without a snapshot, ticks precede those.
    pub(super) fn check_first_schemas(&mut self, types: &NodeTypes) -> Result<(), StateError> {
        self.read_portion();
        let first = self.deliveries.iter().find_map(|delivery| {
            let Delivery::Schemas(schemas) = delivery else { return None };
            (schemas.version() > 0).then_some(schemas)
        });
        Ok(first.map_or(Ok(()), |schemas| types.check(schemas, None))?)
    }

    /// Fails at the schemas of entries that the `types` would misread, and at damage.
    pub(super) fn next(&mut self, types: &NodeTypes) -> Result<Option<LoggedStep>, StateError> {
        // Bounded by the length of the log.
        while self.steps.is_empty() {
            match (self.deliveries.pop_front(), &self.end) {
                (Some(Delivery::Entry(entry)), _) => self.split(entry),
                (Some(Delivery::Schemas(schemas)), _) => types.check(&schemas, None)?,
                // Locks and turns do not pass through the application.
                (Some(_), _) => {}
                (None, Some(end)) => return Ok(end.clone().map(|()| None)?),
                (None, None) => self.read_portion(),
            }
        }
        Ok(self.steps.pop_front())
    }

    fn read_portion(&mut self) {
        let has_more = self.node.apply_portion(&mut self.machine, &mut self.last_read, |replayed| {
            if let Replayed::Notification(delivery) = replayed {
                self.deliveries.push_back(delivery);
            }
        });

        // A log that ends at its damage must not look complete.
        let damage = self.node.reader.damage().map(|it| format!("the rest of the log is lost: {it}"));
        self.end = match has_more {
            Ok(true) => None,
            Ok(false) => Some(damage.map_or(Ok(()), |damage| Err(StorageError::damaged(damage)))),
            Err(error) => Some(Err(error)),
        };
    }

    fn split(&mut self, entry: Entry) {
        let last = entry.last().index;
        self.steps.extend(entry.steps().map(|step| LoggedStep {
            meta: step.meta,
            tick_index: step.tick_index,
            previous_version: step.previous_version,
            command: None,
            forgotten: step.forgotten.into(),
            ends_entry: (step.meta.index == last).then_some(entry.log_index),
            is_committed: entry.log_index <= self.known_commit,
        }));

        for (step, command) in self.steps.iter_mut().zip(entry.commands) {
            step.command = Some(command);
        }
    }
}
