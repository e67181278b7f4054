//! The messages between a client and a node. `C` is a call, `A` its answer, and `E` an error.

use crate::{ClusterId, CommandIndex};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// One attempt at a call. A call with several commands or queries is a run of requests with consecutive
/// numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request<C> {
    /// The reply repeats this number. The first is 1.
    pub number: u64,
    /// The ID of the first command. `None` for a call that does no harm if it is executed twice.
    pub id: Option<CommandId>,
    /// The call. Each of its requests is the same in all attempts.
    pub call: C,
}

/// Identifies a command in all its attempts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandId {
    /// An index that was committed before the first attempt. No entry up to this index contains the command.
    pub since: CommandIndex,
    /// The name that all attempts share.
    pub name: CommandName,
}

impl CommandId {
    /// The idempotency key, if the command has one.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        match &self.name {
            CommandName::Key(key) => Some(key),
            CommandName::Numbered { .. } => None,
        }
    }

    /// Turns the ID of a command into that of the command `count` places later in its run.
    pub const fn advance(&mut self, count: usize) {
        self.name.advance(count);
    }
}

/// The name of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandName {
    /// A sequence number in the session of a client.
    Numbered {
        /// The random ID of the client.
        client: u64,
        /// The number of the command, from 1 on.
        sequence: u64,
        /// The client has finished with all commands up to this number.
        acknowledged: u64,
    },
    /// An idempotency key that the caller has chosen. All clients share one namespace of keys.
    Key(String),
}

impl CommandName {
    pub(super) const fn advance(&mut self, count: usize) {
        if let Self::Numbered { sequence, .. } = self {
            *sequence = sequence.saturating_add(count as u64);
        }
    }
}

/// A message from a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response<A, E> {
    /// The node can serve, and these are the addresses of the members. A node sends `Ready`, `NotReady`,
    /// `Stalled` or `Busy` at least twice a second.
    Ready(Heartbeat, Vec<String>),
    /// The node cannot serve at the moment.
    NotReady(E),
    /// The result of an attempt.
    Reply {
        /// The number of the request.
        number: u64,
        /// The active version of the application, which the answer may depend on.
        version: u8,
        /// A refusal says whether to try again, and where.
        result: Result<A, Refusal<E>>,
    },
    /// The application of the node is stalled, so the node serves only [urgent](super::Kind::Urgent)
    /// requests.
    Stalled(Heartbeat, E),
    /// The request with this number keeps the application busy. The request would keep any other node busy as
    /// well.
    Slow(u64),
    /// The application of the node is busy with a snapshot, and another node serves. This node serves only
    /// [urgent](super::Kind::Urgent) requests, and the client leaves it soon even if it has some.
    Busy(Heartbeat, E),
    /// A value that a node of this cluster sends to all its clients, even while it cannot serve.
    Announcement(ClusterId, A),
    /// The first message on a connection, by which the driver of a client decides whether to use the node.
    Welcome(A),
    /// The answers to consecutive requests.
    Answers {
        /// The number of the first request.
        number: u64,
        /// As in a [`Reply`](Self::Reply).
        version: u8,
        /// One answer for each request.
        answers: Vec<A>,
    },
}

/// A node's view of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// A client stays with the first cluster that has served it, or with its
    /// [successors](ClusterId::successor).
    pub cluster: ClusterId,
    /// The active version of the application.
    pub version: u8,
    /// An entry that is committed.
    pub index: CommandIndex,
}

/// A node's report that an attempt has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal<E> {
    /// The error that the caller gets if this attempt is the last one.
    pub error: E,
    /// This attempt has taken effect, or still may.
    pub is_in_doubt: bool,
    /// What the client does next.
    pub remedy: Remedy,
}

/// What the client does after a [`Refusal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remedy {
    /// Give up: the log has refused this attempt, and would refuse every other attempt at the command in the
    /// same way.
    Final,
    /// Give up: the request is not valid.
    None,
    /// Retry on the same node, after a pause.
    Later,
    /// Retry on another node.
    Elsewhere,
    /// Retry on another node, unless all nodes have refused the request in this way.
    AnyOther,
    /// Retry with a later [`CommandId::since`], unless an earlier attempt is in doubt.
    NewId,
}
