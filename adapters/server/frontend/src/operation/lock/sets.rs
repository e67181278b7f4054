//! Several locks at once, in any groups: a session gets all of them or none.

use super::{Effect, check_session, sessions, table_session};
use crate::acl::Caller;
use crate::command::lock::{LockSet, reply_value};
use crate::node::Node;
use crate::resp::Value;
use quorate::lock_service::Wait;
use std::time::Duration;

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
    match sessions(node).acquire_all(session, &set.names, attempt, remaining_wait).await {
        Ok(Ok(tokens)) => Value::Array(tokens.into_iter().map(|token| Value::integer(token.get())).collect()),
        Ok(Err(refusal)) => reply_value(&refusal, node.account),
        Err(unavailable) => Value::from(unavailable),
    }
}
