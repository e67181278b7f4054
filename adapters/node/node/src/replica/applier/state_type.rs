//! The type of a state, as a value.
//!
//! The node is the same code for all applications, so a program does not compile it again for each type of
//! state. Only the handles, [`any_state`](super::any_state) and the functions of this file know that type.

use std::io::Read;
use std::path::Path;

use quorate::CommandIndex;
use quorate::codec::{self, InvalidValue};

use super::any_state::{AnyState, AppliedCommands, CommandsOf};
use super::worker::{Value, downcast};
use crate::error::Error;
use crate::replica::types::nesting;
use crate::replica::types::parcel::Parcel;
use crate::replica::types::schema::NodeTypes;
use crate::replica::{StateError, StateMachine};

type Opened = Result<Box<dyn AnyState>, StateError>;

/// The constants of a [`StateMachine`], and the functions that need its types.
#[derive(Clone, Copy)]
pub(crate) struct StateType {
    pub(crate) is_durable: bool,
    /// The [`VERSION`](StateMachine::VERSION) of this program.
    pub(crate) release: u8,
    pub(crate) describe: fn() -> NodeTypes,
    pub(crate) open: fn(&Path) -> Opened,
    pub(crate) restore: fn(&Path, u8, &mut dyn Read) -> Opened,
    pub(crate) new_commands: fn() -> Box<dyn AppliedCommands>,
    /// Fails if no value of the command's type can be decoded.
    pub(crate) check_command_type: fn() -> Result<(), InvalidValue>,
    /// Decodes the command of a client, and returns the first version that knows it. `None` if the bytes are
    /// no command. Fails if they are nested too deeply.
    pub(crate) version_of: fn(&[u8]) -> Result<Option<u8>, Error>,
    /// Encodes the reply to a command for a client.
    pub(crate) pack_reply: fn(Value) -> Result<Parcel, Error>,
    /// Decodes a reply that the journal has cached.
    pub(crate) unpack_reply: fn(&Parcel) -> Result<Value, Error>,
    /// Tells a recovered state which of its entries are known to be committed.
    pub(crate) on_recovery: fn(&mut dyn AnyState, CommandIndex),
}

impl StateType {
    pub(crate) fn of<S: StateMachine>() -> Self {
        Self {
            is_durable: S::IS_DURABLE,
            release: S::VERSION,
            describe: NodeTypes::of::<S>,
            open: |directory| Ok(Box::new(S::open(directory)?)),
            restore: |directory, version, from| Ok(Box::new(S::restore(directory, version, from)?)),
            new_commands: || Box::new(CommandsOf::<S>::new()),
            check_command_type: codec::check_type::<S::Command>,
            version_of: |bytes| Ok(nesting::decode("the command", bytes)?.as_ref().map(S::version_of)),
            pack_reply: |reply| Parcel::of_reply::<S>(&downcast(reply)),
            unpack_reply: |parcel| Ok(Box::new(parcel.unpack_reply::<S>()?)),
            on_recovery: |_, _| {},
        }
    }
}
