//! Checks tokens, owners and wait queues in all replies and in the states of all replicas.

use quorate::Index;
use quorate::lock_service::{Holder, LockOptions, SessionId, Token, Value};
use quorate_sim::{Check, ensure};
use std::collections::{BTreeMap, BTreeSet};

/// A session that holds a lock in the state of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) session: SessionId,
    token: Token,
    max_holders: u32,
    value: Option<Value>,
}

impl Held {
    /// All holders of a lock.
    pub(crate) fn all(holders: &[Holder<64, Box<LockOptions>>]) -> Vec<Self> {
        let held = |Holder { session, token, options, .. }: &Holder<64, Box<LockOptions>>| Self {
            session: *session,
            token: *token,
            max_holders: options.as_ref().map_or(1, |options| options.max_holders.get()),
            value: options.as_ref().and_then(|options| options.value.clone()),
        };
        holders.iter().map(held).collect()
    }
}

/// Maximum number of waits per lock, and of states, that the checker keeps.
const MAX_WAITS: usize = 64;
const MAX_STATES: usize = 1_000;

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
    /// Holders of all locks after each log entry, as reported by the first replica that applied it.
    states: BTreeMap<Index, Vec<Vec<Held>>>,
}

impl GrantChecker {
    pub(crate) fn of(locks: usize) -> Self {
        Self { locks: (0..locks).map(|_| LockHistory::default()).collect(), states: BTreeMap::new() }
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

    /// A replica applied the entries up to `applied`. Its holders must equal those of other replicas at this
    /// index, and tolerate each other. Grants after an entry have greater tokens than its index.
    pub(crate) fn on_state(&mut self, applied: Index, state: Vec<Vec<Held>>) -> Check {
        if let Some(known) = self.states.get(&applied) {
            return ensure(*known == state, "replicas with the same applied entries are equal", || {
                format!("after {applied}: {state:?} and {known:?}")
            });
        }
        let tolerates = |lock: &Vec<Held>| lock.iter().all(|held| lock.len() <= held.max_holders as usize);
        ensure(state.iter().all(tolerates), "the holders of a lock tolerate each other", || {
            format!("{state:?}")
        })?;
        let before = self.states.range(..applied).next_back().map(|(at, before)| (*at, before, &state));
        let after = self.states.range(applied..).next().map(|(_, after)| (applied, &state, after));
        for (entry, earlier, later) in [before, after].into_iter().flatten() {
            let rise = earlier.iter().zip(later).all(|(earlier, later)| follows(entry, earlier, later));
            ensure(rise, "the tokens of a lock only increase", || format!("{earlier:?}, then {later:?}"))?;
        }
        self.states.insert(applied, state);
        if self.states.len() > MAX_STATES {
            self.states.pop_first();
        }
        Ok(())
    }
}

/// Holders after `entry` have the tokens that they had then, or greater ones.
fn follows(entry: Index, earlier: &[Held], later: &[Held]) -> bool {
    later
        .iter()
        .all(|held| held.token.get() > entry.get() || earlier.iter().any(|before| before.token == held.token))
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
    fn reused_or_falling_token_is_detected() {
        let mut grants = GrantChecker::of(1);
        let [ann, bob] = [1, 2].map(SessionId::new);
        assert_eq!(grants.on_granted(0, ann, Token::new(3), true), Ok(()));
        assert!(grants.on_granted(0, bob, Token::new(3), false).is_err());
        let held =
            |token| vec![vec![Held { session: ann, token: Token::new(token), max_holders: 1, value: None }]];
        assert_eq!(grants.on_state(Index::new(9), held(8)), Ok(()));
        assert!(grants.on_state(Index::new(10), held(7)).is_err());
        assert!(grants.on_state(Index::new(9), held(7)).is_err());
    }

    #[test]
    fn reader_beside_a_writer_is_detected() {
        let held = |token, max_holders| Held {
            session: SessionId::new(token),
            token: Token::new(token),
            max_holders,
            value: None,
        };
        assert_eq!(GrantChecker::of(1).on_state(Index::new(9), vec![vec![held(7, 2), held(8, 9)]]), Ok(()));
        assert!(GrantChecker::of(1).on_state(Index::new(9), vec![vec![held(7, 1), held(8, 9)]]).is_err());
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
