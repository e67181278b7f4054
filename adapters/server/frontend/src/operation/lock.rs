//! Commands of the lock service, whose sessions span groups.

mod acquire;
pub(crate) mod queries;
pub(crate) mod sets;

use crate::acl::Caller;
use crate::command;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::GroupId;
use quorate::lock_service::{Name, Query, QueryReply, Reply, SessionId};
use quorate_kv::lock_sessions::{LockGroups, LockSessions, SubsessionCache};
use quorate_kv::numbering::{Issuer, Numbering};
use quorate_kv::service::LockCommand;

/// A view of the lock tables of all groups as one table.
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

/// Translates a client's session number to the ID in the lock tables.
pub(crate) fn table_session(node: &Node, number: SessionId) -> SessionId {
    SessionId::new(node.numbering().to_table(number.get()))
}

/// Translates a session ID of the lock tables to the number that its client knows.
fn client_number(numbering: Numbering, session: SessionId) -> SessionId {
    SessionId::new(numbering.to_client(session.get()))
}

/// The effect of a command on a session.
#[derive(Clone, Copy, Debug)]
enum Effect<'n> {
    /// The command renews the session, or acquires several locks.
    Extends,
    /// The command acquires this lock, unless the session already holds it.
    Acquires(&'n Name),
    /// The command releases or changes what the session already has.
    ReleasesOrChanges,
}

/// Checks that a session belongs to this cluster. If the caller's keys are restricted, the session must also
/// belong to the caller.
async fn check_session(
    node: &Node,
    caller: Option<&Caller>,
    session: SessionId,
    effect: Effect<'_>,
) -> Result<(), Value> {
    let (group, index) = sessions(node).opened_at(session);
    let is_usable = match (node.issuer(group, index).await?, effect) {
        (Issuer::This, _) => true,
        // `Issuer::Earlier` means that the session was restored from a backup. Its client may still be using
        // the old cluster, so the session can neither be renewed nor acquire further locks here.
        (Issuer::Earlier, Effect::Extends) => false,
        (Issuer::Earlier, Effect::Acquires(name)) => holds(node, session, name).await?,
        (Issuer::Earlier, Effect::ReleasesOrChanges) => sessions(node).client(session).await?.is_some(),
        (Issuer::Other, _) => false,
    };
    if !is_usable {
        return Err(command::lock::wrong_cluster());
    }

    let Some(owner) = caller.and_then(Caller::session_owner) else { return Ok(()) };
    let belongs_to_caller =
        sessions(node).client(session).await?.is_some_and(|client| owner.has_marked(client));
    if belongs_to_caller {
        Ok(())
    } else {
        Err(command::lock::reply_value(&Reply::SessionExpired, node.account))
    }
}

/// Returns true if a session holds the lock `name`, according to a linearizable read.
async fn holds(node: &Node, session: SessionId, name: &Name) -> Result<bool, Unavailable> {
    let group = node.placement.group(name);
    let name = name.clone();
    let Some(session) = sessions(node).session_in(group, session).await? else { return Ok(false) };
    node.read_locks(group, move |table, _| {
        table.holders(&name).iter().any(|holder| holder.session == session)
    })
    .await
}

/// Executes a client's lock command. Checks that the caller may use the session, and translates session
/// numbers between the client and the lock tables.
pub(crate) async fn execute(node: &Node, caller: Option<&Caller>, mut command: LockCommand) -> Value {
    let owner = caller.and_then(Caller::session_owner);
    let session_use = match &mut command {
        LockCommand::Open { client, .. } => {
            *client = owner.map_or(*client, |owner| owner.mark(*client));
            None
        }
        LockCommand::Renew { session } => Some((session, Effect::Extends)),
        LockCommand::Acquire { session, name, .. } | LockCommand::AcquireWith { session, name, .. } => {
            Some((session, Effect::Acquires(name)))
        }
        LockCommand::Close { session }
        | LockCommand::Update { session, .. }
        | LockCommand::Release { session, .. }
        | LockCommand::Cancel { session, .. }
        | LockCommand::Abandon { session, .. } => Some((session, Effect::ReleasesOrChanges)),
    };

    if let Some((session, effect)) = session_use {
        *session = table_session(node, *session);
        if let Err(refusal) = check_session(node, caller, *session, effect).await {
            return refusal;
        }
    }

    match sessions(node).execute(command.clone()).await {
        // The cycle may name locks of other users. It is explained only to a caller with access to all names,
        // for whom `owner` is `None`.
        Ok(Reply::Deadlock) if owner.is_none() => queries::explain_deadlock(node, command).await,
        Ok(Reply::Opened { session }) => {
            let session = client_number(node.numbering(), session);
            command::lock::reply_value(&Reply::Opened { session }, node.account)
        }
        Ok(reply) => command::lock::reply_value(&reply, node.account),
        Err(unavailable) => Value::from(unavailable),
    }
}
