//! The type of a state, as a value.
//!
//! The node is the same code for all applications, so a program does not compile it again for each type of
//! state. Only the [applier](super::applier), the handles and the functions of this file know that type.

use quorate::codec::{self, InvalidValue};

use super::applier::{Applier, StateApplier, Value, downcast};
use crate::error::Error;
use crate::replica::StateMachine;
use crate::replica::parcel::Parcel;
use crate::replica::schema::NodeTypes;

/// The constants of a [`StateMachine`], and the functions that need its types.
#[derive(Clone, Copy)]
pub(crate) struct StateType {
    pub(crate) is_durable: bool,
    /// The [`VERSION`](StateMachine::VERSION) of this program.
    pub(crate) release: u8,
    pub(crate) describe: fn() -> NodeTypes,
    /// Takes the [scheme](NodeTypes::digest_scheme) of its digests.
    pub(crate) new_applier: fn(u64) -> Box<dyn Applier>,
    /// Fails if no value of the command's type can be decoded.
    pub(crate) check_command_type: fn() -> Result<(), InvalidValue>,
    /// Decodes a command, and returns the first version that knows it. `None` if the bytes are no command.
    pub(crate) version_of: fn(&[u8]) -> Option<u8>,
    /// Encodes the reply to a command for a client.
    pub(crate) pack_reply: fn(Value) -> Result<Parcel, Error>,
    /// Decodes a reply that the journal has cached.
    pub(crate) unpack_reply: fn(&Parcel) -> Result<Value, Error>,
}

impl StateType {
    pub(crate) fn of<S: StateMachine>() -> Self {
        Self {
            is_durable: S::IS_DURABLE,
            release: S::VERSION,
            describe: NodeTypes::of::<S>,
            new_applier: |scheme| Box::new(StateApplier::<S>::new(scheme)),
            check_command_type: codec::check_type::<S::Command>,
            version_of: |bytes| codec::decode_exact(bytes).ok().map(|command| S::version_of(&command)),
            pack_reply: |reply| Parcel::of_reply::<S>(&downcast(reply)),
            unpack_reply: |parcel| Ok(Box::new(parcel.unpack_stored_reply::<S>()?)),
        }
    }
}
