//! The application of a user behind trait objects.
//!
//! Generic laws would be compiled again after each edit of the state, for a fuzzer with optimization and a
//! sanitizer. In this way only the functions of this file are.

use super::Checkable;
use super::fields::{self, Field};
use crate::checks::application::version_of;
use quorate::codec::{self, BufferFull, Schema};
use quorate::{CommandIndex, EntryMeta, Event, Timestamp, WallTime};
use quorate_state::{StateError, StateMachine, StateWriter};
use serde::Serialize;
use std::any::{Any, type_name};
use std::fmt::{self, Debug};
use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, OnceLock};

const OWN_TYPE: &str = "an application gets only values of its own types";
/// The version that has the marked fields of all others.
pub(super) const ALL_FIELDS: u8 = u8::MAX;

pub(super) type Reply = Box<dyn Data>;
pub(super) type Opened = Result<Box<dyn AnyState>, StateError>;

/// The constants of a state machine, and its functions without `self`.
pub(super) struct Application {
    pub(super) type_name: fn() -> &'static str,
    pub(super) version: u8,
    pub(super) is_durable: bool,
    pub(super) open: fn(&Path) -> Opened,
    pub(super) restore: fn(&Path, u8, &[u8]) -> Opened,
    pub(super) version_of: fn(&Command) -> u8,
    pub(super) command_schema: fn() -> Schema,
    /// Takes a command of this version from the front of the bytes.
    pub(super) take_command: fn(u8, &mut &[u8]) -> Option<Command>,
    pub(super) decode_reply: fn(u8, &[u8]) -> Option<Reply>,
}

impl Application {
    pub(super) const fn of<A: Checkable>() -> &'static Self {
        &const {
            Self {
                type_name: type_name::<A>,
                version: A::VERSION,
                is_durable: A::IS_DURABLE,
                open: |directory| Ok(Box::new(A::open(directory)?)),
                restore: |directory, version, mut bytes| {
                    Ok(Box::new(A::restore(directory, version, &mut bytes)?))
                },
                version_of: |command| version_of::<A>(command.typed()),
                command_schema: || Schema::of::<A::Command>("Command"),
                take_command: |version, bytes| {
                    codec::take_in::<A::Command>(version, bytes).ok().map(Command::new)
                },
                decode_reply: |version, bytes| {
                    Some(Box::new(codec::decode_in::<A::Reply>(version, bytes).ok()?))
                },
            }
        }
    }

    /// The name of the type without its module and its parameters.
    pub(super) fn name(&self) -> &'static str {
        let path = (self.type_name)().split('<').next().unwrap_or_default();
        path.rsplit("::").next().unwrap_or(path)
    }

    /// Returns `None` unless the bytes are exactly one command of this version.
    pub(super) fn decode_command(&self, version: u8, mut bytes: &[u8]) -> Option<Command> {
        let command = (self.take_command)(version, &mut bytes)?;
        bytes.is_empty().then_some(command)
    }
}

/// A command of the application.
#[derive(Clone)]
pub(super) struct Command(Arc<Shared<dyn Data>>);

struct Shared<T: ?Sized> {
    /// The bytes that a generator for `arbitrary` has read from the front of its input for this command.
    tape: Vec<u8>,
    fields: OnceLock<Vec<Field>>,
    value: T,
}

impl Command {
    pub(super) fn new(value: impl Data) -> Self {
        Self::with_tape(value, &[])
    }

    pub(super) fn with_tape(value: impl Data, tape: &[u8]) -> Self {
        Self(Arc::new(Shared { tape: tape.into(), fields: OnceLock::new(), value }))
    }

    pub(super) fn tape(&self) -> &[u8] {
        &self.0.tape
    }

    pub(super) fn fields(&self) -> &[Field] {
        self.0.fields.get_or_init(|| self.0.value.split())
    }

    /// The position of the command's [variant](fields::variant_of), or 0 if it has none.
    pub(super) fn variant(&self) -> u64 {
        fields::variant_of(self.fields()).map_or(0, |field| field.value.hash())
    }

    pub(super) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Deref for Command {
    type Target = dyn Data;

    fn deref(&self) -> &dyn Data {
        &self.0.value
    }
}

impl Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.value.fmt(f)
    }
}

/// A command or a reply.
pub(super) trait Data: Any + Debug + Send + Sync {
    fn encode(&self, version: u8, bytes: &mut Vec<u8>) -> Result<(), BufferFull>;
    fn split(&self) -> Vec<Field>;
}

impl<T: Any + Debug + Send + Sync + Serialize> Data for T {
    fn encode(&self, version: u8, bytes: &mut Vec<u8>) -> Result<(), BufferFull> {
        codec::encode_in(version, self, bytes)
    }

    fn split(&self) -> Vec<Field> {
        fields::split(self)
    }
}

impl dyn Data {
    pub(super) fn typed<T: Any>(&self) -> &T {
        <dyn Any>::downcast_ref(self).expect(OWN_TYPE)
    }

    pub(super) fn to_bytes(&self, version: u8) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        self.encode(version, &mut bytes).ok()?;
        Some(bytes)
    }
}

/// The methods of a [`StateMachine`] that the laws call.
pub(super) trait AnyState: Any + Debug {
    fn applied(&self) -> CommandIndex;
    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Result<Reply, StateError>;
    fn tick(&mut self, entry: EntryMeta) -> Result<(), StateError>;
    fn migrate(&mut self, entry: EntryMeta) -> Result<(), StateError>;
    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError>;
    fn sync(&mut self) -> Result<(), StateError>;
    fn snapshot(&mut self, version: u8) -> Result<StateWriter, StateError>;
    fn take_events(&mut self) -> Vec<Event>;
    fn digest(&self, version: u8) -> Result<Option<u64>, StateError>;
    fn deadline(&self) -> Option<Timestamp>;
    fn wall_deadline(&self) -> Option<WallTime>;
}

impl<A: Checkable> AnyState for A {
    fn applied(&self) -> CommandIndex {
        StateMachine::applied(self)
    }

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Result<Reply, StateError> {
        Ok(Box::new(StateMachine::apply(self, entry, command.typed())?))
    }

    fn tick(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        StateMachine::tick(self, entry)
    }

    fn migrate(&mut self, entry: EntryMeta) -> Result<(), StateError> {
        StateMachine::migrate(self, entry)
    }

    fn commit(&mut self, applied: CommandIndex) -> Result<(), StateError> {
        StateMachine::commit(self, applied)
    }

    fn sync(&mut self) -> Result<(), StateError> {
        StateMachine::sync(self)
    }

    fn snapshot(&mut self, version: u8) -> Result<StateWriter, StateError> {
        StateMachine::snapshot(self, version)
    }

    fn take_events(&mut self) -> Vec<Event> {
        StateMachine::take_events(self)
    }

    fn digest(&self, version: u8) -> Result<Option<u64>, StateError> {
        StateMachine::digest(self, version)
    }

    fn deadline(&self) -> Option<Timestamp> {
        StateMachine::deadline(self)
    }

    fn wall_deadline(&self) -> Option<WallTime> {
        StateMachine::wall_deadline(self)
    }
}

impl dyn AnyState {
    pub(super) fn typed<A: Any>(&self) -> &A {
        <dyn Any>::downcast_ref(self).expect(OWN_TYPE)
    }
}
