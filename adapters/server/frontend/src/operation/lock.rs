//! Commands of the lock service.

mod acquire;
pub(crate) mod queries;
pub(crate) mod sets;

use crate::acl::Caller;
use crate::command;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use futures_util::future::{FutureExt, try_join_all};
use quorate::Index;
use quorate::lock_service::{Attempt, LockOptions, Name, Query, QueryReply, Reply, SessionId};
use quorate_kv::numbering::{Issuer, Numbering};
use quorate_kv::service::LockCommand;

/// Translates a client's session number to the ID in the lock table.
pub(crate) fn table_session(node: &Node, number: SessionId) -> SessionId {
    SessionId::new(node.numbering().to_table(number.get()))
}

/// Translates a session ID of the lock table to the number that its client knows.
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
    let opened_at = Index::new(session.get());
    let is_usable = match (node.issuer(opened_at).await?, effect) {
        (Issuer::This, _) => true,
        // `Issuer::Earlier` means that the session was restored from a backup. Its client may still be using
        // the old cluster, so the session can neither be renewed nor acquire further locks here.
        (Issuer::Earlier, Effect::Extends) => false,
        (Issuer::Earlier, Effect::Acquires(name)) => holds(node, session, name).await?,
        (Issuer::Earlier, Effect::ReleasesOrChanges) => client_of(node, session).await?.is_some(),
        (Issuer::Other, _) => false,
    };
    if !is_usable {
        return Err(command::lock::wrong_cluster());
    }

    let Some(owner) = caller.and_then(Caller::session_owner) else { return Ok(()) };
    let belongs_to_caller = client_of(node, session).await?.is_some_and(|client| owner.has_marked(client));
    if belongs_to_caller { Ok(()) } else { Err(command::lock::reply_value(&Reply::SessionExpired)) }
}

/// The number that the client of a session chose; `None` if the session has ended.
async fn client_of(node: &Node, session: SessionId) -> Result<Option<u64>, Unavailable> {
    match node.lock_query(Query::Session { session }).await? {
        QueryReply::Session(lease) => Ok(lease.map(|lease| lease.client)),
        _ => Ok(None),
    }
}

/// Returns true if a session holds the lock `name`, according to a linearizable read.
async fn holds(node: &Node, session: SessionId, name: &Name) -> Result<bool, Unavailable> {
    let name = name.clone();
    node.read_locks(move |table, _| table.grant(session, &name).is_some()).await
}

/// Executes a client's lock command. Checks that the caller may use the session, and translates session
/// numbers between the client and the lock table.
pub(crate) async fn execute(node: &Node, caller: Option<&Caller>, mut command: LockCommand) -> Value {
    let owner = caller.and_then(Caller::session_owner);
    #[deny(clippy::wildcard_enum_match_arm)]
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
        _ => unreachable!("each command has its arm"),
    };

    if let Some((session, effect)) = session_use {
        *session = table_session(node, *session);
        if let Err(refusal) = check_session(node, caller, *session, effect).await {
            return refusal;
        }
    }

    match acquire::execute(node, command.clone()).await {
        // The cycle may name locks of other users. It is explained only to a caller with access to all names,
        // for whom `owner` is `None`.
        Ok(Reply::Deadlock) if owner.is_none() => queries::explain_deadlock(node, command).await,
        Ok(Reply::Opened { session }) => {
            let session = client_number(node.numbering(), session);
            command::lock::reply_value(&Reply::Opened { session })
        }
        Ok(reply) => explained_value(node, reply).await,
        Err(unavailable) => Value::from(unavailable),
    }
}

/// The client's reply for a reply of the lock table. That of a full table names the present limit.
async fn explained_value(node: &Node, reply: Reply) -> Value {
    let Reply::Full(limit) = reply else { return command::lock::reply_value(&reply) };

    let account = node.account;
    let error = node.inspect_service(move |service, _| command::lock::limit_error(service, limit, account));
    error.boxed().await.unwrap_or_else(|_| command::lock::reply_value(&reply))
}

/// Tags an acquire command with an attempt, so that [`abandon`] can undo the command. Other commands are
/// returned unchanged.
pub(crate) fn with_attempt(command: LockCommand, attempt: Attempt) -> LockCommand {
    let (mut options, session, name, wait) = match command {
        LockCommand::Acquire { session, name, wait } => (Box::<LockOptions>::default(), session, name, wait),
        LockCommand::AcquireWith { options, session, name, wait } => (options, session, name, wait),
        command => return command,
    };
    options.attempt = Some(attempt);
    LockCommand::AcquireWith { options, session, name, wait }
}

/// Undoes an attempt to acquire these locks, when the client will not receive their tokens. The call is safe
/// no matter how late it takes effect.
pub(crate) async fn abandon(
    node: &Node,
    session: SessionId,
    names: &[Name],
    attempt: u64,
) -> Result<(), Unavailable> {
    let abandon_one = |name: &Name| {
        let command = LockCommand::Abandon { session, name: name.clone(), attempt };
        async move {
            // A log entry cannot release a lock that the same entry has granted. In that case, a second
            // command releases the lock.
            match acquire::execute(node, command.clone()).await? {
                Reply::Granted { .. } => acquire::execute(node, command).await,
                reply => Ok(reply),
            }
        }
    };
    try_join_all(names.iter().map(abandon_one)).await?;
    Ok(())
}
