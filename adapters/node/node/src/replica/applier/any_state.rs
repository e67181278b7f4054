//! A state and its commands, without their types. A program compiles this file for each type of state, so
//! the code here only forwards.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;

use quorate::exactly_once::sequencer::Accepted;
use quorate::{CommandIndex, EntryMeta, Event, FrozenDigest, Timestamp, WallTime, codec};
use quorate_state::internals::{StateCopy, StoredTables};
use serde::Serialize;

use crate::error::Error;
use crate::replica::types::callers::Value;
use crate::replica::types::parcel::Parcel;
use crate::replica::types::updates::{AnyChange, Change};
use crate::replica::{DamagedState, SnapshotCost, StateError, StateMachine};

/// The methods of a [`StateMachine`] that name none of its types.
pub(crate) trait AnyState: Any + Send {
    fn applied(&self) -> CommandIndex;
    fn migrate(&mut self, entry: EntryMeta) -> Result<(), StateError>;
    fn tick(&mut self, entry: EntryMeta) -> Result<(), StateError>;
    fn take_events(&mut self) -> Vec<Event>;
    fn deadline(&self) -> Option<Timestamp>;
    fn wall_deadline(&self) -> Option<WallTime>;

    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError>;
    fn may_commit_durably(&self) -> bool;
    fn sync(&mut self) -> Result<(), StateError>;
    fn shrink(&mut self) -> Result<(), StateError>;
    fn size_bytes(&self, version: u8) -> Option<u64>;
    fn damage(&self) -> Option<DamagedState>;
    fn stored_tables(&self) -> Option<StoredTables>;

    fn copy(&mut self, version: u8, needs_writer: bool) -> Result<StateCopy, StateError>;
    fn snapshot_cost(&self, version: u8) -> SnapshotCost;
    fn digest(&self, version: u8) -> Result<Option<u64>, StateError>;
    fn freeze_digest(&self, version: u8) -> Option<FrozenDigest>;
}

/// The commands that a job has applied, with their replies. They keep their types, so that a reply is boxed
/// only if a caller on this node waits for it.
pub(crate) trait AppliedCommands: Send {
    /// Decodes a command, applies it to `state`, and adds it with its reply. Adds nothing after an error.
    /// Returns `None` if the bytes are no command.
    fn apply(
        &mut self,
        state: &mut dyn AnyState,
        entry: EntryMeta,
        accepted: &Accepted,
    ) -> Option<Result<(), StateError>>;

    /// Adds a command that the state has refused.
    fn add_refused(&mut self, entry: EntryMeta, refusal: Error);

    /// Encodes the reply to the last command, or returns its refusal.
    fn pack_last_reply(&self) -> Result<Parcel, Error>;

    /// Continues `hash` with the reply to the last command.
    fn hash_last_reply(&self, hash: u64) -> u64;

    /// Copies the commands that the state has not refused.
    fn changes(&self) -> Vec<AnyChange>;

    /// Returns the reply to the command at `index`, if that is among these commands. Discards the commands
    /// up to `index`.
    fn take_reply(&mut self, index: CommandIndex) -> Option<Result<Value, Error>>;

    fn clear(&mut self);
}

pub(super) struct CommandsOf<S: StateMachine>(VecDeque<(EntryMeta, Result<Applied<S>, Error>)>);

struct Applied<S: StateMachine> {
    /// Stays encoded. A command that is dropped right after `apply` leaves its memory to the next one.
    command: Accepted,
    reply: S::Reply,
}

impl<S: StateMachine> AnyState for S {
    fn applied(&self) -> CommandIndex {
        StateMachine::applied(self)
    }

    fn migrate(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        StateMachine::migrate(self, entry)
    }

    fn tick(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        StateMachine::tick(self, entry)
    }

    fn take_events(&mut self) -> Vec<Event> {
        StateMachine::take_events(self)
    }

    fn deadline(&self) -> Option<Timestamp> {
        StateMachine::deadline(self)
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        StateMachine::wall_deadline(self)
    }

    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError> {
        StateMachine::commit(self, applied)
    }

    fn may_commit_durably(&self) -> bool {
        StateMachine::may_commit_durably(self)
    }

    fn sync(&mut self) -> Result<(), StateError> {
        StateMachine::sync(self)
    }

    fn shrink(&mut self) -> Result<(), StateError> {
        StateMachine::shrink(self)
    }

    fn size_bytes(&self, version: u8) -> Option<u64> {
        StateMachine::size_bytes(self, version)
    }

    fn damage(&self) -> Option<DamagedState> {
        StateMachine::damage(self)
    }

    fn stored_tables(&self) -> Option<StoredTables> {
        StateMachine::stored_tables(self)
    }

    fn copy(&mut self, version: u8, needs_writer: bool) -> Result<StateCopy, StateError> {
        StateMachine::copy_once(self, version, needs_writer)
    }

    fn snapshot_cost(&self, version: u8) -> SnapshotCost {
        StateMachine::snapshot_cost(self, version)
    }

    fn digest(&self, version: u8) -> Result<Option<u64>, StateError> {
        StateMachine::digest(self, version)
    }

    fn freeze_digest(&self, version: u8) -> Option<FrozenDigest> {
        StateMachine::freeze_digest(self, version)
    }
}

impl dyn AnyState {
    pub(crate) fn downcast<S: StateMachine>(&mut self) -> &mut S {
        (self as &mut dyn Any).downcast_mut().expect("a node has one type of state")
    }
}

impl<S: StateMachine> CommandsOf<S> {
    pub(super) const fn new() -> Self {
        Self(VecDeque::new())
    }

    fn last_reply(&self) -> Result<&S::Reply, &Error> {
        let (_, outcome) = self.0.back().expect("a command was added");
        outcome.as_ref().map(|applied| &applied.reply)
    }
}

impl<S: StateMachine> AppliedCommands for CommandsOf<S> {
    fn apply(
        &mut self,
        state: &mut dyn AnyState,
        entry: EntryMeta,
        accepted: &Accepted,
    ) -> Option<Result<(), StateError>> {
        let command = decode_command::<S>(accepted)?;
        let reply = state.downcast::<S>().apply(entry, &command);
        let applied = reply.map(|reply| Applied { command: accepted.clone(), reply });
        Some(applied.map(|applied| self.0.push_back((entry, Ok(applied)))))
    }

    fn add_refused(&mut self, entry: EntryMeta, refusal: Error) {
        self.0.push_back((entry, Err(refusal)));
    }

    fn pack_last_reply(&self) -> Result<Parcel, Error> {
        Parcel::of_reply::<S>(self.last_reply().map_err(Error::clone)?)
    }

    fn hash_last_reply(&self, hash: u64) -> u64 {
        // The hash leaves out the text of a refusal. That text may differ between builds, for example if it
        // names a type.
        let (entry, outcome) = self.0.back().expect("a command was added");
        hash_reply(entry.version, hash, outcome.as_ref().ok().map(|applied| &applied.reply))
    }

    fn changes(&self) -> Vec<AnyChange> {
        let mut changes = Vec::new();
        for (entry, outcome) in &self.0 {
            let Ok(Applied { command, reply }) = outcome else { continue };
            let size_bytes = command.bytes.len() + codec::encoded_bytes(reply);
            let change = decode_command::<S>(command).map_or(Change::Skipped, |command| Change::Applied {
                entry: *entry,
                command,
                reply: reply.clone(),
            });
            changes.push(AnyChange::Applied { change: Arc::new(change), size_bytes });
        }
        changes
    }

    fn take_reply(&mut self, index: CommandIndex) -> Option<Result<Value, Error>> {
        while self.0.front()?.0.index < index {
            self.0.pop_front();
        }

        // A caller gets the reply to its own command, or none.
        let is_own = self.0.front()?.0.index == index;
        if !is_own {
            return None;
        }
        let (_, outcome) = self.0.pop_front()?;
        Some(outcome.map(|applied| Box::new(applied.reply) as Value))
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

/// Decodes a command of the log. Returns `None` if the bytes are no command.
pub(crate) fn decode_command<S: StateMachine>(accepted: &Accepted) -> Option<S::Command> {
    codec::decode_in(accepted.version, &accepted.bytes).ok()
}

/// The digest of both arguments as a pair. A flag in place of the `Option` saves a fifth of the work.
fn hash_reply(version: u8, hash: u64, reply: Option<&impl Serialize>) -> u64 {
    match reply {
        // Until its version is active, a marked field depends on when the replica has loaded a snapshot.
        Some(reply) => codec::digest_in(version, &(hash, true, reply)),
        None => codec::digest(&(hash, false)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn marked_field_of_a_reply_counts_from_its_version_on() {
        #[derive(Serialize)]
        struct Job(#[serde(with = "quorate::Since::<2>")] u32);

        let hashes = |version| [0, 1].map(|attempts| hash_reply(version, 5, Some(&Job(attempts))));
        assert!(matches!([1, 2].map(hashes), [[a, b], [c, d]] if a == b && c != d));
    }

    #[test]
    fn reply_is_hashed_as_in_the_first_release() {
        let reply = (7_u8, vec![2_u8, 1], HashSet::from([3_u16, 4]), "text");
        for reply in [Some(&reply), None] {
            assert_eq!(hash_reply(1, 5, reply), codec::digest(&(5_u64, reply)));
        }
    }
}
