//! Faults that travel with a command, and strike alike on each replica that applies it.

use super::probe::History;
use super::{Cluster, Path};
use crate::checks::application::Checkable;
use crate::{Check, ensure};
use quorate_node::replica::{Error, ErrorKind};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommandFault {
    /// The application emits the events of the command, and then refuses it.
    Refused,
    /// The command takes effect, and its reply cannot be encoded.
    UnencodableReply,
}

impl CommandFault {
    /// The fault of the command with this number.
    pub(super) const fn of(number: u64) -> Option<Self> {
        match number % 23 {
            5 => Some(Self::Refused),
            14 => Some(Self::UnencodableReply),
            _ => None,
        }
    }
}

/// The last part of each reply. Without its first field, its bytes decode to another value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Seal {
    #[serde(skip_serializing_if = "Option::is_none")]
    first: Option<()>,
    second: u8,
    third: Option<u8>,
}

impl Seal {
    pub(super) fn of(number: u64) -> Self {
        let is_encodable = CommandFault::of(number) != Some(CommandFault::UnencodableReply);
        Self { first: is_encodable.then_some(()), second: 0, third: Some(0) }
    }
}

impl History {
    /// Returns true if the application has accepted the command with this number.
    pub(super) fn is_accepted(&self, number: u64) -> bool {
        self.indexes.contains_key(&number) && !self.refusals.contains_key(&number)
    }

    /// Returns true if an error is the answer of the application to a command, and not that of a node.
    pub(super) fn is_answer(&self, number: u64, error: &Error) -> bool {
        let is_refusal = error.kind() == ErrorKind::Refused && self.refusals.contains_key(&number);
        is_refusal || error.kind() == ErrorKind::Encoding
    }
}

impl<S: Checkable> Cluster<S> {
    /// Checks an error that [is the answer](History::is_answer) to a command.
    pub(super) fn check_failed_answer(&self, history: &History, number: u64, error: &Error) -> Check {
        let detail = || format!("command {number} gets {error:?}");
        if let Some(reason) = history.refusals.get(&number) {
            self.reach(Path::RefusedByApplication);
            let start = &reason[..reason.floor_char_boundary(100)];
            return ensure(error.to_string().contains(start), "a caller gets its own refusal", detail);
        }

        self.reach(Path::ReplyUnencodable);
        let is_expected = CommandFault::of(number) == Some(CommandFault::UnencodableReply);
        ensure(is_expected, "commands and replies can be encoded", detail)?;
        let names_effect = history.is_accepted(number) && error.may_have_taken_effect();
        ensure(names_effect, "the error for a reply says that its command took effect", detail)
    }
}
