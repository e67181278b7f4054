//! The one path of a command from its caller to the cluster.

use futures_util::future::BoxFuture;
use quorate::CommandIndex;
use quorate::exactly_once::sequencer::Encoded;
use quorate::exactly_once::{CommandId, CommandName, MAX_KEY_BYTES};

use super::client::value_of;
use super::port::Port;
use crate::error::{Error, ErrorKind};
use crate::replica::types::call::{ANY_AGE, check_key};
use crate::replica::types::callers::downcast;
use crate::replica::types::log::encode_command;
use crate::replica::types::parcel::Parcel;
use crate::replica::{ClientHandle, LockGuard, StateMachine};

/// A command with its conditions, from [`ClientHandle::request`]. Await it to get the reply, and the
/// [index](quorate::EntryMeta::index) of the command.
#[derive(derive_more::Debug)]
#[debug("CommandRequest")]
#[must_use = "a request does nothing until it is awaited"]
pub struct CommandRequest<'a, S: StateMachine> {
    handle: &'a ClientHandle<S>,
    command: S::Command,
    id: Option<Box<CommandId>>,
    guard: Option<&'a LockGuard>,
}

impl<S: StateMachine> ClientHandle<S> {
    /// Prepares a [command](Self::command) that may have an [idempotency key](CommandRequest::key), run
    /// [under a lock](CommandRequest::under), or both:
    /// `let (reply, index) = node.request(command).key("order-17").under(&guard).await?`.
    pub const fn request(&self, command: S::Command) -> CommandRequest<'_, S> {
        CommandRequest { handle: self, command, id: None, guard: None }
    }
}

impl<'a, S: StateMachine> CommandRequest<'a, S> {
    /// Sets an idempotency key, as [`command_with_key`](ClientHandle::command_with_key) describes. A
    /// repetition gets the reply and the index of the first execution.
    pub fn key(self, key: impl Into<String>) -> Self {
        self.key_since(key, ANY_AGE)
    }

    /// Sets an idempotency key with which the command never takes effect twice, as
    /// [`command_with_key_since`](ClientHandle::command_with_key_since) describes.
    pub fn key_since(self, key: impl Into<String>, since: CommandIndex) -> Self {
        Self { id: Some(Box::new(CommandId { since, name: CommandName::Key(key.into()) })), ..self }
    }

    /// Makes the command fail unless the guard still holds its lock, as
    /// [`command_under`](ClientHandle::command_under) describes.
    ///
    /// The cluster looks for the key first. So the repetition of a command that was executed gets its reply
    /// even after the lock is lost. A command that fails for its lock does not use its key up.
    pub fn under(self, guard: &'a LockGuard) -> Self {
        Self { guard: Some(guard), ..self }
    }

    /// Executes the command. Awaiting the request does the same.
    ///
    /// # Errors
    /// As [`command`](ClientHandle::command), and as the methods that the key and the guard refer to.
    pub async fn send(self) -> Result<(S::Reply, CommandIndex), Error> {
        let has_key = self.id.is_some();
        let port = &self.handle.access.port;
        let command = self.encode()?;
        let explain = |error: Error| {
            if has_key && error.kind() == ErrorKind::Forgotten { Error::forgotten_key() } else { error }
        };

        match port {
            Port::Node(node) => {
                let (reply, index) = node.command(command).await.map_err(explain)?;
                let reply = downcast(reply);
                // A repeated command gets its reply from the journal, and so fails if the reply cannot be
                // encoded. For consistency, the first call checks the encoding too.
                if has_key {
                    Parcel::of_reply::<S>(&reply)?;
                }
                Ok((reply, index))
            }
            Port::Remote(remote) => {
                let answer = remote.call(command).await.map_err(explain)?;
                let (index, reply) = value_of(answer).map_err(Error::after_effect)?;
                Ok((reply.unpack_reply::<S>()?, index))
            }
        }
    }

    fn encode(self) -> Result<Encoded, Error> {
        let Self { handle, command, id, guard } = self;
        if !handle.accepts_commands {
            let message = "this replica belongs to a service: call the methods of that service instead";
            return Err(Error::new(ErrorKind::Refused, message));
        }

        let fence = guard.map(|guard| Box::new(guard.fence()));
        let command = Encoded { id, fence, ..encode_command::<S>(&command)? };
        if let Some(key) = command.key() {
            check_key(key, MAX_KEY_BYTES)?;
        }
        Ok(command)
    }
}

impl<'a, S: StateMachine> IntoFuture for CommandRequest<'a, S> {
    type Output = Result<(S::Reply, CommandIndex), Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
