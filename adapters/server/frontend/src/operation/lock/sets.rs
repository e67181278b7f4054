//! Several locks at once: a session gets all of them or none.

use super::{Effect, abandon, check_session, explained_value, table_session, with_attempt};
use crate::acl::Caller;
use crate::command::lock::LockSet;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use futures_util::future::try_join_all;
use quorate::lock_service::{Attempt, Grant, Name, Reply, SessionId, Token, Wait};
use quorate_kv::service::LockCommand;
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum number of rounds of a request. A round is repeated if another attempt of the same request has
/// released one of the locks meanwhile.
const MAX_ROUNDS: usize = 3;

/// Acquires all locks of a set within one timeout. Returns their tokens in the order of the request. After a
/// cluster error, the session may hold some of the locks, and the client can repeat the request.
pub(crate) async fn acquire(node: &Node, caller: Option<&Caller>, set: &LockSet, attempt: u64) -> Value {
    let started = node.timers.now();
    let session = table_session(node, set.session);
    if let Err(refusal) = check_session(node, caller, session, Effect::Extends).await {
        return refusal;
    }

    let remaining_wait = || match set.wait.saturating_sub(node.timers.now().since(started)) {
        Duration::ZERO => Wait::No,
        remaining => Wait::AtMost(remaining),
    };
    match acquire_all(node, session, &set.names, attempt, remaining_wait).await {
        Ok(Ok(tokens)) => Value::Array(tokens.into_iter().map(|token| Value::integer(token.get())).collect()),
        Ok(Err(refusal)) => explained_value(node, refusal).await,
        Err(unavailable) => Value::from(unavailable),
    }
}

/// Acquires exclusive locks, all or none. Returns their tokens in the order of `names`, or the reply that
/// refused a lock. After a refusal, the session keeps only the locks that it held before. `wait` returns the
/// remaining time to wait, and `id` identifies the [`Attempt`].
async fn acquire_all(
    node: &Node,
    session: SessionId,
    names: &[Name],
    id: u64,
    wait: impl Fn() -> Wait,
) -> Result<Result<Vec<Token>, Reply>, Unavailable> {
    let acquire = |name: &Name, grant, wait| {
        let command = LockCommand::Acquire { session, name: name.clone(), wait };
        super::acquire::execute(node, with_attempt(command, Attempt { id, grant }))
    };

    for _ in 0..MAX_ROUNDS {
        // Acquire in the order of the names, so that two such requests cannot deadlock.
        for name in names.iter().collect::<BTreeSet<_>>() {
            let reply = acquire(name, Grant::Tentative, wait()).await?;
            if !matches!(reply, Reply::Granted { .. }) {
                abandon(node, session, names, id).await?;
                return Ok(Err(reply));
            }
        }

        // A tentative grant can still be released when an earlier attempt is abandoned late. The client would
        // then use a token for a lock that it no longer holds.
        let confirmations = names.iter().map(|name| acquire(name, Grant::Confirmed, Wait::No));
        let token = |reply| if let Reply::Granted { token } = reply { Some(token) } else { None };
        let replies = try_join_all(confirmations).await?;
        if let Some(tokens) = replies.into_iter().map(token).collect() {
            return Ok(Ok(tokens));
        }

        abandon(node, session, names, id).await?;
    }
    Ok(Err(Reply::Held))
}
