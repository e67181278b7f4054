//! Checks tokens, owners and wait queues in all replies.

use quorate::Index;
use quorate::lock_service::{SessionId, Token};
use quorate_sim::{Check, ensure};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of waits per lock that the checker keeps.
const MAX_WAITS: usize = 64;

/// History of one lock.
#[derive(Debug, Default)]
struct LockHistory {
    /// The sessions that received each token, and whether one of them excludes others.
    tokens: BTreeMap<Token, (BTreeSet<SessionId>, bool)>,
    /// Waits by the log entry that queued them, with the token that ended each wait.
    waits: BTreeMap<Index, (SessionId, Option<Token>)>,
    /// The greatest tokens that the resource behind the lock has accepted: of any holder, and of one that
    /// excludes others.
    highest_used: [Option<Token>; 2],
}

/// History of all locks, by number.
#[derive(Debug, Default)]
pub(crate) struct GrantChecker {
    locks: Vec<LockHistory>,
}

impl GrantChecker {
    pub(crate) fn of(locks: usize) -> Self {
        Self { locks: (0..locks).map(|_| LockHistory::default()).collect() }
    }

    /// A session was granted a lock.
    pub(crate) fn on_granted(
        &mut self,
        lock: usize,
        session: SessionId,
        token: Token,
        is_exclusive: bool,
    ) -> Check {
        let lock = &mut self.locks[lock];
        let (sessions, excludes) = lock.tokens.entry(token).or_default();
        sessions.insert(session);
        *excludes |= is_exclusive;
        ensure(
            sessions.len() == 1 || !*excludes,
            "only sessions that share a lock have the same token",
            || format!("{token:?} to {sessions:?}"),
        )?;
        let entry = Index::new(token.get());
        let mut earlier = lock.waits.range_mut(..entry).rev();
        let wait = earlier.find(|(_, (who, end))| *who == session && end.is_none_or(|end| end == token));
        let Some((&since, (_, end))) = wait else { return Ok(()) };
        *end = Some(token);
        lock.check_fifo(since, token)
    }

    /// A log entry queued a session for a lock.
    pub(super) fn on_queued(&mut self, lock: usize, session: SessionId, entry: Index) {
        let waits = &mut self.locks[lock].waits;
        waits.entry(entry).or_insert((session, None));
        if waits.len() > MAX_WAITS {
            waits.pop_first();
        }
    }

    /// A client uses the resource behind a lock. Returns whether the resource accepts the token: it must not
    /// be lower than that of a holder that excluded this one.
    pub(super) fn use_token(&mut self, lock: usize, token: Token, is_exclusive: bool) -> bool {
        let [any, exclusive] = &mut self.locks[lock].highest_used;
        let passes = if is_exclusive { *any } else { *exclusive } <= Some(token);
        *any = (*any).max(Some(token));
        if is_exclusive {
            *exclusive = (*exclusive).max(Some(token));
        }
        passes
    }
}

impl LockHistory {
    /// Locks are granted in the order of the wait queue.
    fn check_fifo(&self, since: Index, token: Token) -> Check {
        let overtakes = |(&other, &(_, end)): (&Index, &(SessionId, Option<Token>))| {
            end.is_some_and(|end| other < since && end > token || other > since && end < token)
        };
        ensure(!self.waits.iter().any(overtakes), "locks are granted in the order of the wait queue", || {
            format!("{token:?} was granted to the waiter of entry {since}: {:?}", self.waits)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_out_of_order_is_detected() {
        let mut grants = GrantChecker::of(1);
        let [ann, bob] = [1, 2].map(SessionId::new);
        grants.on_queued(0, ann, Index::new(10));
        grants.on_queued(0, bob, Index::new(11));
        assert_eq!(grants.on_granted(0, bob, Token::new(12), true), Ok(()));
        assert!(grants.on_granted(0, ann, Token::new(13), true).is_err());
    }

    #[test]
    fn reused_token_is_detected() {
        let mut grants = GrantChecker::of(1);
        let [ann, bob] = [1, 2].map(SessionId::new);
        assert_eq!(grants.on_granted(0, ann, Token::new(3), true), Ok(()));
        assert!(grants.on_granted(0, bob, Token::new(3), false).is_err());
    }

    #[test]
    fn resource_rejects_a_stale_token() {
        let mut grants = GrantChecker::of(1);
        assert!(grants.use_token(0, Token::new(34), true));
        assert!(!grants.use_token(0, Token::new(33), true));
        assert!(!grants.use_token(0, Token::new(33), false));
        assert!(grants.use_token(0, Token::new(36), false));
        assert!(grants.use_token(0, Token::new(35), false), "another reader");
        assert!(!grants.use_token(0, Token::new(35), true));
    }
}
