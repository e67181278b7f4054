//! The type of a state, as a value.
//!
//! The node is the same code for all applications, so a program does not compile it again for each type of
//! state. Only the handles, [`any_state`](super::any_state) and the functions of this file know that type.

use std::io::Read;
use std::path::Path;

use quorate::CommandIndex;
use quorate::codec::{self, InvalidValue};

use super::any_state::{AnyState, AppliedCommands, CommandsOf};
use crate::error::Error;
use crate::replica::types::callers::{Value, downcast};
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
    /// Decodes a command that a client has encoded in a version, and returns the version for its log entry.
    /// `None` if the bytes are no command. Fails if they are nested too deeply.
    pub(crate) version_of: fn(u8, &[u8]) -> Result<Option<u8>, Error>,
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
            version_of: version_of::<S>,
            pack_reply: |reply| Parcel::of_reply::<S>(&downcast(reply)),
            unpack_reply: |parcel| Ok(Box::new(parcel.unpack_reply::<S>()?)),
            on_recovery: |_, _| {},
        }
    }
}

fn version_of<S: StateMachine>(sent_version: u8, bytes: &[u8]) -> Result<Option<u8>, Error> {
    let Some(command) = nesting::decode("the command", Some(sent_version), bytes)? else {
        return Ok(None);
    };

    // A later release may give a new meaning to bytes that this one can decode.
    let version = S::version_of(&command);
    if version <= sent_version {
        return Ok(Some(sent_version));
    }

    // Rule since.raised: A command enters the log only with a version in which its bytes are the same.
    let keeps_bytes = codec::equivalent_version(version, &command) <= sent_version.max(1);
    Ok(keeps_bytes.then_some(version))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::{EntryMeta, Since, State};
    use serde::{Deserialize, Serialize};

    #[derive(Clone, Debug, Serialize, Deserialize)]
    enum Command {
        Cancel(u8),
        Submit(u8, #[serde(with = "Since::<2>")] u8),
    }

    /// Gives all commands a new meaning.
    #[derive(Debug, Default, Serialize, Deserialize)]
    struct Jobs;

    impl State for Jobs {
        const VERSION: u8 = 2;
        type Command = Command;
        type Reply = ();

        fn apply(&mut self, _: EntryMeta, _: &Command) {}

        fn version_of(_: &Command) -> u8 {
            2
        }
    }

    #[test]
    fn version_of_a_command_rises_only_if_its_bytes_keep_their_meaning() {
        let logged = version_of::<Jobs>;

        assert_eq!(logged(1, &[0, 7]), Ok(Some(2)));
        assert_eq!(logged(1, &[1, 7]), Ok(None));
        assert_eq!(logged(2, &[1, 7, 3]), Ok(Some(2)));
    }
}
