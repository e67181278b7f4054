//! Commands of the lock service, whose sessions span groups.

mod acquire;
pub(crate) mod queries;
pub(crate) mod sets;

use crate::acl::Caller;
use crate::command;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::GroupId;
use quorate::lock_service::{self, Query, QueryReply, Reply, SessionId};
use quorate_kv::lock_sessions::{LockGroups, LockSessions, SubsessionCache};
use quorate_kv::service::LockCommand;

/// The lock tables of all groups as one.
pub(crate) const fn sessions(node: &Node) -> LockSessions<Tables<'_>> {
    LockSessions::new(Tables(node))
}

/// The lock tables that a node reaches.
#[derive(Debug)]
pub(crate) struct Tables<'n>(&'n Node);

impl LockGroups for Tables<'_> {
    type Error = Unavailable;

    fn count(&self) -> u64 {
        self.0.placement.count()
    }

    fn group_of(&self, name: &[u8]) -> GroupId {
        self.0.placement.group(name)
    }

    async fn command(&self, group: GroupId, command: LockCommand) -> Result<Reply, Unavailable> {
        acquire::execute(self.0, group, command).await
    }

    async fn query(&self, group: GroupId, query: Query) -> Result<QueryReply, Unavailable> {
        self.0.lock_query(group, query).await
    }

    fn cache<T>(&self, access: impl FnOnce(&mut SubsessionCache) -> T) -> T {
        access(&mut self.0.subsessions.lock())
    }
}

/// Returns the reply to a user who may not use all names, and uses a session that is not its own.
pub(crate) async fn refuse_session(
    node: &Node,
    caller: Option<&Caller>,
    session: SessionId,
) -> Option<Value> {
    let owner = caller.and_then(Caller::session_owner)?;
    match sessions(node).client(session).await {
        Ok(Some(client)) if owner.has_marked(client) => None,
        Ok(_) => Some(command::lock::reply_value(&lock_service::Reply::SessionExpired)),
        Err(unavailable) => Some(Value::from(unavailable)),
    }
}

/// Executes a command of the lock table.
pub(crate) async fn execute(node: &Node, caller: Option<&Caller>, mut command: LockCommand) -> Value {
    let owner = caller.and_then(Caller::session_owner);
    match (&mut command, owner) {
        (LockCommand::Open { client, .. }, Some(owner)) => *client = owner.mark(*client),
        (LockCommand::Open { .. }, None) => {}
        (
            LockCommand::Renew { session }
            | LockCommand::Close { session }
            | LockCommand::Acquire { session, .. }
            | LockCommand::AcquireWith { session, .. }
            | LockCommand::Update { session, .. }
            | LockCommand::Release { session, .. }
            | LockCommand::Cancel { session, .. }
            | LockCommand::Abandon { session, .. },
            _,
        ) => {
            if let Some(refusal) = refuse_session(node, caller, *session).await {
                return refusal;
            }
        }
    }
    match sessions(node).execute(command.clone()).await {
        // Others may use names that this user may not know.
        Ok(lock_service::Reply::Deadlock) if owner.is_none() => {
            queries::explain_deadlock(node, command).await
        }
        Ok(reply) => command::lock::reply_value(&reply),
        Err(unavailable) => Value::from(unavailable),
    }
}
