//! Checks that the random commands reach these rare cases.

use core::sync::atomic::{AtomicU32, Ordering};
use quorate::EntryMeta;
use quorate::lock_service::{Command, Limit, LockOptions, Notification, Reply, SessionId, Token};
use quorate_support::lock_table_model::Model;

static COUNTS: [AtomicU32; 13] = [const { AtomicU32::new(0) }; 13];

const CASES: [&str; 13] = [
    "the second waiter cancels",
    "a token is guessed of a grant by the same entry",
    "a session is closed by the entry that granted it a lock",
    "no capacity for a session",
    "no capacity for a lock",
    "the wait queues are full",
    "a wait takes too long",
    "one entry ends two sessions",
    "two sessions share a lock",
    "a holder waits to exclude the others",
    "two holders wait to exclude each other",
    "a lock is unavailable after its holder has expired",
    "an update admits a waiter",
];

/// Records the cases that an entry covers.
pub(crate) fn record_cases(
    before: &Model,
    now: EntryMeta,
    command: Option<&Command<64, LockOptions>>,
    reply: Option<&Reply>,
    notifications: &[Notification],
) {
    let fresh = |session: &SessionId| {
        let token = Token::new(now.index.get());
        notifications.iter().any(|notification| match notification {
            Notification::Granted { session: to, token: with, .. } => (to, *with) == (session, token),
            _ => false,
        })
    };
    let ended = notifications.iter().filter(|notice| matches!(notice, Notification::Expired { .. })).count();
    let cases = [
        matches!(command, Some(Command::Cancel { session, name })
            if before.waiters(name).skip(1).any(|waiter| waiter.session == *session)),
        matches!((command, reply), (Some(Command::Release { session, token, .. }), Some(Reply::NotHeld))
            if token.get() == now.index.get() && fresh(session)),
        matches!(command, Some(Command::Close { session }) if fresh(session)),
        reply == Some(&Reply::Full(Limit::Sessions)),
        reply == Some(&Reply::Full(Limit::Locks)),
        reply == Some(&Reply::Full(Limit::Waiters)),
        notifications.iter().any(|notice| matches!(notice, Notification::TimedOut { .. })),
        ended > 1,
        before.locks.keys().any(|name| before.holders(name).count() > 1),
        before.locks.keys().any(|name| {
            before.waiters(name).any(|waiter| before.holders(name).any(|held| held.session == waiter.session))
        }),
        reply == Some(&Reply::Deadlock),
        before.locks.keys().any(|name| before.holders(name).any(|held| held.session == SessionId::NONE)),
        reply == Some(&Reply::Updated)
            && notifications.iter().any(|notice| matches!(notice, Notification::Granted { .. })),
    ];
    for (seen, case) in COUNTS.iter().zip(cases) {
        seen.fetch_add(case.into(), Ordering::Relaxed);
    }
}

/// The first case that has not come up yet.
pub(crate) fn unseen_case() -> Option<&'static str> {
    let unseen = COUNTS.iter().zip(CASES).find(|(seen, _)| seen.load(Ordering::Relaxed) == 0);
    unseen.map(|(_, case)| case)
}
