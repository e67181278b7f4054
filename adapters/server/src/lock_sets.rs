//! Several locks at once, in any groups: a session gets all of them or none.

use crate::command::error_reply;
use crate::command::lock::{LockSet, reply_value};
use crate::execute::refuse_session;
use crate::resp::Value;
use crate::server::Server;
use crate::store::Store;
use crate::users::Caller;
use quorate::lock_service::Wait;
use std::time::Duration;
use tokio::time::Instant;

/// Acquires all locks of a set within one wait time. Returns their tokens in the order of the request. After an
/// error of the cluster, the session can hold some of them, and the request can be repeated.
pub(crate) async fn acquire<S: Store>(
    server: &Server<S>,
    caller: Option<&Caller>,
    set: &LockSet,
    attempt: u64,
) -> Value {
    let started = Instant::now();
    if let Some(refusal) = refuse_session(server, caller, set.session).await {
        return refusal;
    }
    let wait = || match set.wait.saturating_sub(started.elapsed()) {
        Duration::ZERO => Wait::No,
        rest => Wait::AtMost(rest),
    };
    match server.lock_sessions().acquire_all(set.session, &set.names, attempt, wait).await {
        Ok(Ok(tokens)) => Value::Array(tokens.into_iter().map(|token| Value::integer(token.get())).collect()),
        Ok(Err(refusal)) => reply_value(&refusal),
        Err(unavailable) => error_reply(unavailable),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory_store::MemoryStore;
    use futures_util::FutureExt;
    use quorate::GroupId;
    use quorate::lock_service::{Name, Query, QueryReply, Reply, SessionId, Ttl};
    use quorate_kv::service::LockCommand;
    use std::pin::pin;
    use std::sync::Arc;

    const GROUP: GroupId = GroupId::new(0);

    async fn execute(store: &MemoryStore, command: LockCommand) -> Reply {
        let Ok(reply) = store.lock_command(GROUP, command).await else { panic!("the store is in memory") };
        reply
    }

    async fn open(store: &MemoryStore, client: u64) -> SessionId {
        match execute(store, LockCommand::Open { client, ttl: Ttl::MAX }).await {
            Reply::Opened { session } => session,
            reply => panic!("expected a session: {reply:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_request_returns_no_token_that_the_first_one_released() {
        let store = Arc::new(MemoryStore::default().with_frozen_clock());
        let server = Server::new(Arc::clone(&store));
        let [a, b] = ["a", "b"].map(|name| Name::new(name).expect("short enough"));
        let (ann, bob) = (open(&store, 1).await, open(&store, 2).await);
        let acquire_b = LockCommand::Acquire { session: ann, name: b.clone(), wait: Wait::No };
        let Reply::Granted { token } = execute(&store, acquire_b).await else { panic!("the lock is free") };

        let set = |seconds| LockSet {
            session: bob,
            names: vec![a.clone(), b.clone()],
            wait: Duration::from_secs(seconds),
        };
        let (short, long) = (set(1), set(60));
        let (mut first, mut repeated) =
            (pin!(acquire(&server, None, &short, 1)), pin!(acquire(&server, None, &long, 2)));
        assert_eq!(first.as_mut().now_or_never(), None);
        assert_eq!(repeated.as_mut().now_or_never(), None);
        tokio::time::advance(short.wait).await;
        store.advance_clock(short.wait);
        open(&store, 3).await;
        assert_eq!(first.await, Value::Null);
        assert_eq!(repeated.as_mut().now_or_never(), None, "it has more time");

        execute(&store, LockCommand::Release { session: ann, name: b.clone(), token }).await;
        let Some(Value::Array(tokens)) = repeated.now_or_never() else { panic!("both locks are free") };
        for (name, token) in [a, b].into_iter().zip(tokens) {
            let Ok(QueryReply::Owner(Some(owner))) = store.lock_query(GROUP, Query::Owner { name }).await
            else {
                panic!("the session holds both locks");
            };
            assert_eq!((owner.session, Value::integer(owner.token.get())), (bob, token));
        }
    }
}
