//! Deadlocks in the model: a request is in one if it still waits after all others have released what they
//! can.

use quorate::EntryMeta;
use quorate::lock_service::{Command, LockOptions, Name, SessionId};
use quorate_support::lock_table_model::{Model, Request};
use std::collections::BTreeSet;

/// Returns false if the session has a wait during which it does nothing else.
pub(super) fn can_request(model: &Model, command: &Command<64, LockOptions>) -> bool {
    let (session, detects) = match command {
        Command::Open { .. } | Command::Renew { .. } | Command::Close { .. } => return true,
        Command::AcquireWith { options, session, .. } => (session, options.detect_deadlock),
        Command::Acquire { session, .. }
        | Command::Release { session, .. }
        | Command::Cancel { session, .. }
        | Command::Abandon { session, .. }
        | Command::Update { session, .. } => (session, false),
        _ => unreachable!("this check does not know that command"),
    };
    let mut waits = model.locks.values().flatten().filter(|request| request.token.is_none());
    !waits.any(|wait| wait.session == *session && (wait.options.detect_deadlock || detects))
}

/// Returns true if the session still waits after all others have released what they can.
pub(super) fn would_wait_forever(
    model: &Model,
    now: EntryMeta,
    session: SessionId,
    name: &Name,
    options: &LockOptions,
) -> bool {
    let mut future = model.clone();
    let is_upgrade = model.holders(name).any(|held| held.session == session);
    let requests = future.locks.entry(name.clone()).or_default();
    let at = if is_upgrade { model.holders(name).count() } else { requests.len() };
    requests.insert(at, Request { session, token: None, options: options.clone(), is_upgrade, until: None });
    loop {
        future.grant(now);
        let waits = future.locks.values().flatten().filter(|request| request.token.is_none());
        let blocked = waits.filter(|request| request.options.detect_deadlock).map(|request| request.session);
        let blocked: BTreeSet<_> = blocked.collect();
        let releases = |request: &mut Request| request.token.is_some() && !blocked.contains(&request.session);
        if future.locks.values_mut().map(|requests| requests.extract_if(.., releases).count()).sum::<usize>()
            == 0
        {
            return blocked.contains(&session)
                && future.waiters(name).any(|request| request.session == session);
        }
    }
}
