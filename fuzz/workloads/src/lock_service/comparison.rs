//! Compares the lock table with its specification and its model after each entry.

use super::Command;
use super::steps::Steps;
use super::workload::{LIMITS, Table, lock_names};
use crate::checks::replicated::{self, Stamp, agree};
use quorate::lock_service::{
    HeldLock, Lease, LockOptions, LockStatus, Name, Notification, Owner, PAGE_LEN, Query, QueryReply, Reply,
    Revision, SessionId, Token, Totals,
};
use quorate::{Application, EntryMeta, Index};
use quorate_sim::internals::Trace;
use quorate_sim::{BrokenInvariant, Check, ensure};
use quorate_support::lock_table_model::{Model, Request};
use std::collections::BTreeSet;

/// The holders of a lock, as an observer sees them.
type Holders = Vec<(SessionId, Option<Token>, LockOptions)>;

/// The specification, the model, and an observer of each lock.
#[derive(Debug)]
pub(crate) struct Comparison {
    pub(super) steps: Steps,
    pub(super) model: Model,
    /// The last entry that the model has applied.
    pub(super) last: Option<EntryMeta>,
    observed: Vec<(Name, Revision, Holders)>,
}

impl Comparison {
    pub(super) fn new() -> Self {
        let observed = lock_names().into_iter().map(|name| (name, Revision::default(), Vec::new()));
        Self {
            steps: Steps::new(),
            model: Model::new(LIMITS, closes_cycle),
            last: None,
            observed: observed.collect(),
        }
    }

    /// Compares the holders and waiters of each lock. Observers must learn of each change of the holders.
    fn check_locks(&mut self, now: EntryMeta, notifications: &[Notification], table: &Table) -> Check {
        for (name, seen, before) in &mut self.observed {
            // Whether a request detects deadlocks matters only while it waits.
            let held =
                |session, token, options| (session, token, LockOptions { detect_deadlock: false, ..options });
            let holders = table.holders(name).iter().map(|holder| {
                held(
                    holder.session,
                    Some(holder.token),
                    holder.options.as_deref().cloned().unwrap_or_default(),
                )
            });
            let holders: Holders = holders.collect();
            let expected = self
                .model
                .holders(name)
                .map(|holder| held(holder.session, holder.token, holder.options.clone()));
            agree("the holders", now, &holders, &expected.collect())?;
            let waiters: Vec<_> = table.waiters(name).iter().map(|waiter| waiter.session).collect();
            agree(
                "the waiters",
                now,
                waiters,
                self.model.waiters(name).map(|waiter| waiter.session).collect(),
            )?;

            let revision = table.observe(name, *seen);
            let reports = |notification: &Notification| {
                matches!(
                    notification,
                    Notification::Changed { name: of } if of.as_ref().is_none_or(|of| of == name)
                )
            };
            let is_seen = revision > Some(*seen) && notifications.iter().any(reports);
            ensure(visible(before).eq(visible(&holders)) || is_seen, "an observer sees each change", || {
                format!("{before:?} at {seen:?}, then {holders:?} at {revision:?}, with {notifications:?}")
            })?;
            (*seen, *before) = (revision.unwrap_or(*seen), holders);
        }
        Ok(())
    }

    /// Compares the replies to all queries about a session and a lock.
    fn check_queries(&self, now: EntryMeta, session: SessionId, name: &Name, table: &Table) -> Check {
        let model = &self.model;
        let owner = |name| {
            model
                .holders(name)
                .next()
                .and_then(|held| Some(Owner { session: held.session, token: held.token? }))
        };
        let ahead = model.waiters(name).position(|waiter| waiter.session == session);
        let token = model.holders(name).find(|held| held.session == session).and_then(|held| held.token);
        let status = match (ahead, token.filter(|_| session != SessionId::NONE)) {
            (Some(ahead), _) => LockStatus::Waiting { ahead: ahead as u32 },
            (None, Some(token)) => LockStatus::Held(token),
            (None, None) => LockStatus::NotRequested,
        };
        let lease = model.sessions.get(&session).map(|lease| Lease {
            client: lease.client,
            remaining: lease.expires_at.since(now.time),
            ttl: lease.ttl,
        });
        let client = lease.map(|lease| lease.client);
        agree("the client", now, table.client(session), client)?;
        agree("the session", now, client.and_then(|client| table.session(client)), client.map(|_| session))?;
        let names: Vec<_> = model.locks.keys().filter(|other| *other >= name).collect();
        agree("the names", now, table.names(name).collect(), names)?;
        let page = |after: Option<&Name>| {
            let locks = model.locks.keys().filter(|name| Some(*name) > after).filter_map(|name| {
                Some(HeldLock {
                    name: name.clone(),
                    owner: owner(name)?,
                    waiters: model.waiters(name).count() as u32,
                })
            });
            QueryReply::Locks(locks.take(PAGE_LEN).collect())
        };
        let count =
            |holds| model.locks.values().flatten().filter(|request| request.token.is_some() == holds).count();
        let totals = Totals {
            sessions: model.sessions.len() as u32,
            locks: count(true) as u32,
            waiters: count(false) as u32,
        };
        let after = now.index.get().is_multiple_of(2).then_some(name);
        [
            (Query::Owner { name: name.clone() }, QueryReply::Owner(owner(name))),
            (Query::Status { session, name: name.clone() }, QueryReply::Status(status)),
            (Query::Session { session }, QueryReply::Session(lease)),
            (Query::Locks { after: after.cloned() }, page(after)),
            (Query::Totals, QueryReply::Totals(totals)),
        ]
        .into_iter()
        .try_for_each(|(query, expected)| agree("a query", now, table.query(now.time, &query), expected))
    }
}

impl replicated::Model<Table> for Comparison {
    fn check_stamp(&mut self, index: Index, stamp: &Stamp) -> Check {
        self.steps.on_stamp(index, stamp)
    }

    fn check_entry(
        &mut self,
        now: EntryMeta,
        executed: Option<(&Command, &Reply)>,
        notifications: &[Notification],
        table: &Table,
    ) -> Check {
        table.check_invariants().map_err(|rule| BrokenInvariant::new(rule, now.index))?;
        self.steps.on_applied(executed, notifications)?;
        self.last = Some(now);
        let (command, reply) = executed.unzip();
        let (expected_reply, expected) = self.model.step(now, command);
        agree("the reply", now, (command, reply), (command, expected_reply.as_ref()))?;
        let ends =
            notifications.iter().filter(|notification| !matches!(notification, Notification::Changed { .. }));
        let mut ends: Vec<_> = ends.cloned().collect();
        ends.sort_by_key(|end| expected.iter().position(|other| other == end));
        agree("the notifications", now, ends, expected)?;
        // The table may tick too early, but never late.
        let (due, first) = (table.deadline(), self.model.deadline());
        ensure(first.is_none() || due.is_some() && due <= first, "the table ticks in time", || {
            format!("{due:?} instead of {first:?} at {}", now.index)
        })?;
        self.check_locks(now, notifications, table)?;
        match command.and_then(Command::acquires) {
            Some((session, name)) => self.check_queries(now, session, name, table),
            None => Ok(()),
        }
    }

    fn hash_visible(table: &Table, hash: &mut Trace) {
        for name in table.names(&[]) {
            hash.mix(table.observe(name, Revision::default()).unwrap_or_default().get());
        }
    }
}

/// What observers can read of the holders.
fn visible(holders: &Holders) -> impl Iterator<Item = impl PartialEq> {
    holders.iter().map(|(session, token, options)| (session, token, options.max_holders, &options.value))
}

/// Returns true if a new wait would depend on a lock of its own session. A wait depends on the one before it.
/// It also depends on the waits of each holder that has to leave, if they keep this holder from releasing the
/// lock.
fn closes_cycle(model: &Model, _: EntryMeta, session: SessionId, name: &Name, options: &LockOptions) -> bool {
    let is_upgrade = model.holders(name).any(|held| held.session == session);
    let position = if is_upgrade { 0 } else { model.waiters(name).count() };
    let mut waits = vec![(name, position, session, options)];
    let mut visited = BTreeSet::new();
    while let Some((name, position, waiter, options)) = waits.pop() {
        let must_leave = |held: &&Request| {
            held.session != waiter && held.options.max_holders.min(options.max_holders).get() == 1
        };
        let leaving: Vec<_> = model.holders(name).filter(must_leave).map(|held| held.session).collect();
        if leaving.contains(&session) {
            return true;
        }
        for lock in model.locks.keys() {
            for (at, other) in model.waiters(lock).enumerate() {
                let is_before = lock == name && at + 1 == position;
                let blocks = other.options.detect_deadlock || lock == name && other.is_upgrade;
                if (is_before || blocks && leaving.contains(&other.session)) && visited.insert((lock, at)) {
                    waits.push((lock, at, other.session, &other.options));
                }
            }
        }
    }
    false
}
