//! What a connection has to do for a request.

use crate::command::lock::{LockQuery, LockSet};
use crate::command::saga::SagaRequest;
use crate::command::{AnswerFormat, Awaited, Login, NodeCommand, ReplyFormat, Scan, refusal_error};
use crate::node::pubsub::Start;
use crate::resp::Value;
use crate::script::ScriptTransaction;
use quorate_kv::keyspace::{Blob, Command, Query};
use quorate_kv::service::{LockCommand, SagaCommand};
use std::time::Duration;

/// The call that executes a request, on the node or on the connection itself.
#[derive(Debug)]
pub(crate) enum Call {
    /// A reply that needs no further work.
    Reply(Value),
    Command(Command, ReplyFormat),
    Query(Query, AnswerFormat),
    /// A script, or a transaction with scripts, for the interpreter.
    Script(ScriptTransaction),
    /// A command that goes through all keys.
    Scan(Scan),
    /// The renewal of a lock session.
    Renew(LockCommand),
    StartSaga(Box<SagaCommand>),
    Node(NodeCommand),
    /// A call that completes before the next request is handled.
    Blocking(BlockingCall),
    /// New subscriptions, and their confirmations. The confirmations are sent once this node has applied all
    /// earlier messages.
    Subscribe(Start, Vec<Value>),
    /// The unread messages of a subscriber, followed by the confirmations of `UNSUBSCRIBE`.
    Push(Vec<Value>),
    /// Send a reply and close the connection.
    Close(Value),
}

/// A call that may take long, or that changes the connection.
#[derive(Debug)]
pub(crate) enum BlockingCall {
    /// A blocking command and its timeout. `None` stands for no limit.
    Wait(Awaited, Option<Duration>),
    Lock(LockCommand),
    LockQuery(LockQuery),
    /// Several locks at once.
    LockSet(LockSet),
    Saga(SagaRequest),
    /// Check and store a script.
    LoadScript(Blob),
    /// Query the revisions of these keys for `WATCH`, and store them in the connection's state.
    Watch(Vec<Blob>),
    /// The next block of a backup.
    Backup,
    /// Check a password. If it is correct, log the connection in, and apply the arguments of `HELLO`.
    LogIn(Login, Option<Hello>),
}

/// The arguments of `HELLO`, apart from the login.
#[derive(Debug)]
pub(crate) struct Hello {
    pub(super) version: Option<i64>,
    pub(super) name: Option<Blob>,
}

impl Call {
    pub(super) fn command(command: Command, format: ReplyFormat) -> Self {
        match command.check_limits() {
            Ok(()) => Self::Command(command, format),
            Err(refused) => Self::Reply(refusal_error(refused)),
        }
    }

    pub(super) fn query(query: Query, format: AnswerFormat) -> Self {
        match query.check_limits() {
            Ok(()) => Self::Query(query, format),
            Err(refused) => Self::Reply(refusal_error(refused)),
        }
    }

    /// Returns true if the call can make a keyspace or a saga table larger.
    pub(crate) fn adds_data(&self) -> bool {
        match self {
            Self::Command( command, _) => command.adds_data(),
            Self::StartSaga(..) => true,
            Self::Reply(_)
            | Self::Query(..)
            // Scripts check the space on the disks themselves.
            | Self::Script(_)
            | Self::Scan(_)
            | Self::Renew(_)
            | Self::Node(_)
            | Self::Blocking(_)
            | Self::Subscribe(..)
            | Self::Push(_)
            | Self::Close(_) => false,
        }
    }
}
