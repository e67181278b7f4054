//! Bills sessions, locks and sagas to [accounts](crate::account), and refuses tenants beyond their shares.
//!
//! A command that adds no entry is never refused. Keys are billed by the keyspace.

use super::{LockCommand, Notification, SAGA_STEPS, SagaCommand, Service};
use crate::account::{Account, Share, Usage};
use crate::keyspace::Blob;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::borrow::{Borrow, BorrowMut};
use core::num::NonZeroU32;
use core::ops::{Deref, RangeInclusive};
use core::time::Duration;
use quorate::codec::{Malformed, decode};
use quorate::lock_service::{Command, Limit, LockOptions, OptionsStorage, Reply, SessionId, Ttl, Wait};
use quorate::saga::{self, SagaStatus, StepStatus};
use quorate::{Application, EntryMeta, Timestamp};
use serde::{Deserialize, Serialize};

/// Time after which the saga of a tenant is removed, even if it has not ended.
pub const SAGA_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// The options of a request for a lock, and the billed account. The account is stored with the options
/// because a lock outlives its session during the lock delay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BilledOptions(pub Box<LockOptions>, pub Account);

impl Deref for BilledOptions {
    type Target = LockOptions;

    fn deref(&self) -> &LockOptions {
        &self.0
    }
}

impl Borrow<LockOptions> for BilledOptions {
    fn borrow(&self) -> &LockOptions {
        &self.0
    }
}

impl BorrowMut<LockOptions> for BilledOptions {
    fn borrow_mut(&mut self) -> &mut LockOptions {
        &mut self.0
    }
}

impl OptionsStorage for BilledOptions {
    fn account(&self) -> Option<NonZeroU32> {
        NonZeroU32::new(self.1.0)
    }
}

/// The accounts that own sessions and sagas. Snapshots omit the fields that are derived from the others.
#[derive(Debug, Default, Serialize)]
pub(super) struct Owners {
    sessions: BTreeMap<SessionId, Account>,
    sagas: BTreeMap<Blob, SagaOwner>,
    #[serde(skip)]
    session_usage: Usage,
    #[serde(skip)]
    step_usage: Usage,
    #[serde(skip)]
    saga_ends: BTreeSet<(Timestamp, Blob)>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SagaOwner {
    account: Account,
    steps: u8,
    ends_at: Timestamp,
}

impl Owners {
    pub(super) fn decode(input: &mut &[u8]) -> Result<Self, Malformed> {
        let (sessions, sagas): (_, BTreeMap<_, _>) = decode(input)?;
        let mut owners = Self { sessions, ..Self::default() };

        for account in owners.sessions.values() {
            owners.session_usage.add(*account, 1);
        }
        for (name, owner) in sagas {
            owners.add_saga(name, owner);
        }
        Ok(owners)
    }

    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.saga_ends.first().map(|(ends_at, _)| *ends_at)
    }

    fn add_saga(&mut self, name: Blob, owner: SagaOwner) {
        self.step_usage.add(owner.account, owner.steps.into());
        self.saga_ends.insert((owner.ends_at, name.clone()));
        self.sagas.insert(name, owner);
    }
}

impl<const BYTES: u64, const SESSIONS: usize, const LOCKS: usize, const WAITERS: usize>
    Service<BYTES, SESSIONS, LOCKS, WAITERS>
{
    /// The name of each table, with the usage of the tenants in that table.
    #[must_use]
    pub fn usage(&self) -> [(&'static str, Usage); 5] {
        let mut locks = Usage::default();
        self.count_locks(NonZeroU32::MIN..=NonZeroU32::MAX, &mut locks);

        let mut outcomes = Usage::default();
        for (owner, bytes) in self.sagas.outcome_bytes_by_owner() {
            outcomes.add(Account(*owner), *bytes);
        }

        [
            ("sessions", self.owners.session_usage.clone()),
            ("locks", locks),
            ("saga-steps", self.owners.step_usage.clone()),
            ("key-bytes", self.keyspace.usage().clone()),
            ("saga-outcome-bytes", outcomes),
        ]
    }

    /// Returns true if the outcomes of ended sagas keep an account from starting a saga: they are at their
    /// limit, or the account's own are at its share.
    #[must_use]
    pub fn are_outcomes_full(&self, account: Account) -> bool {
        let Some(totals) = self.sagas.outcome_totals() else { return false };
        let tenant_usage = self.sagas.outcome_bytes_by_owner().get(&account.0).copied().unwrap_or(0);
        let is_within_share = Share::Quarter.admits(1, tenant_usage, totals.bytes, totals.max_bytes);
        totals.is_full() || account.is_tenant() && !is_within_share
    }

    /// The share of a tenant in one part of the lock table. `None` if only the whole table limits it.
    #[must_use]
    pub fn share_of(&self, limit: Limit) -> Option<Share> {
        // Old entries keep the shares of the first release. Its limit for waiters is so high that the shares
        // of the locks protect it too.
        match (limit, self.locks.is_adjusted()) {
            (Limit::Locks | Limit::Waiters, true) => Some(Share::Half),
            (Limit::Waiters, false) => None,
            (_, _) => Some(Share::Quarter),
        }
    }

    /// The account that has opened a session.
    #[must_use]
    pub fn session_account(&self, session: SessionId) -> Account {
        self.owners.sessions.get(&session).copied().unwrap_or_default()
    }

    pub(super) fn all_billed_entries_exist(&self) -> bool {
        self.owners.sessions.keys().all(|session| self.locks.client(*session).is_some())
            && self.owners.sagas.keys().all(|name| self.sagas.contains(name))
    }

    /// Advances the time of the lock table, and subtracts the sessions that have ended from the usage of
    /// their accounts.
    pub(super) fn tick_locks(&mut self, now: EntryMeta) {
        self.locks.tick(now);

        for session in Vec::from_iter(self.locks.ended_sessions(now)) {
            self.refund_session(session);
        }
    }

    /// Applies a command to the lock table, unless a tenant would exceed its share. Updates the usage of the
    /// account if the command opens or closes a session.
    pub(super) fn apply_lock(&mut self, now: EntryMeta, command: &LockCommand, account: Account) -> Reply {
        let mut command = billed(command.clone(), account);
        if account.is_tenant()
            && let Some(limit) = self.exceeded_share(&command, account)
        {
            return Reply::Full(limit);
        }

        // A tenant without space for another wait still gets a lock that is free.
        if let Command::AcquireWith { wait: wait @ (Wait::AtMost(_) | Wait::Unlimited), .. } = &mut command
            && !self.may_wait(account)
        {
            *wait = Wait::No;
            let reply = self.locks.apply(now, &command);
            return if reply == Reply::Held { Reply::Full(Limit::Waiters) } else { reply };
        }

        let sessions_before = self.locks.totals().sessions;
        let reply = self.locks.apply(now, &command);

        if let Command::Close { session } = command {
            self.refund_session(session);
        } else if let Reply::Opened { session } = reply
            && account.is_tenant()
            && self.locks.totals().sessions > sessions_before
        {
            self.owners.sessions.insert(session, account);
            self.owners.session_usage.add(account, 1);
        }
        reply
    }

    /// Returns the limit (sessions or locks) of which the tenant would exceed its share with this command. A
    /// repeated request adds no entry to the lock table, and so exceeds no limit.
    fn exceeded_share(&self, command: &Command<64, BilledOptions>, account: Account) -> Option<Limit> {
        if let Command::Open { client, .. } = command {
            let tenant_usage = self.owners.session_usage.of(account);
            let total_usage = self.locks.totals().sessions.into();
            let fits =
                self.admits(Limit::Sessions, tenant_usage, total_usage, self.locks.capacity().sessions)
                    || self.locks.session(*client).is_some();
            return (!fits).then_some(Limit::Sessions);
        }

        let Command::AcquireWith { options, session, name, .. } = command else { return None };
        // The lock table itself refuses a session that has expired.
        self.locks.client(*session)?;

        let holder = self.locks.grant(*session, name);
        // A request that allows fewer holders than the session's grant is an upgrade, not a repetition.
        let is_already_held = holder.is_some_and(|holder| {
            holder.options.as_ref().is_none_or(|granted| granted.max_holders <= options.max_holders)
        });
        if is_already_held || self.locks.wait(*session, name).is_some() {
            return None;
        }

        // Every waiter of a tenant counts as a lock, because the later grant to a waiter cannot be refused.
        let (held, waiting) = self.requests_of(account);
        let total_usage = self.locks.billed_locks() as u64;
        let fits =
            self.admits(Limit::Locks, (held + waiting) as u64, total_usage, self.locks.capacity().locks);
        (!fits).then_some(Limit::Locks)
    }

    /// Returns false if another wait would exceed the share of a tenant.
    fn may_wait(&self, account: Account) -> bool {
        let (_, waiting) = self.requests_of(account);
        let total_usage = self.locks.totals().waiters.into();
        !account.is_tenant()
            || self.admits(Limit::Waiters, waiting as u64, total_usage, self.locks.capacity().waiters)
    }

    /// Returns true if a tenant may add one entry to a part of the lock table.
    fn admits(&self, limit: Limit, tenant_usage: u64, total_usage: u64, capacity: usize) -> bool {
        self.share_of(limit).is_none_or(|share| share.admits(1, tenant_usage, total_usage, capacity as u64))
    }

    /// The number of locks that a tenant holds, and the number for which it waits.
    fn requests_of(&self, account: Account) -> (usize, usize) {
        NonZeroU32::new(account.0).map_or((0, 0), |tenant| self.locks.requests_billed_to(tenant..=tenant))
    }

    /// Adds the holders and waiters of these tenants to `usage`. Halves the range, and skips an empty half.
    fn count_locks(&self, tenants: RangeInclusive<NonZeroU32>, usage: &mut Usage) {
        let (held, waiting) = self.locks.requests_billed_to(tenants.clone());
        let (first, last) = tenants.into_inner();
        if first == last {
            usage.add(Account(first.get()), (held + waiting) as u64);
        } else if held + waiting > 0 {
            let middle = first.midpoint(last);
            self.count_locks(first..=middle, usage);
            self.count_locks(middle.saturating_add(1)..=last, usage);
        }
    }

    /// Subtracts a session from the usage of its account, if the session has ended.
    fn refund_session(&mut self, session: SessionId) {
        if self.locks.client(session).is_none()
            && let Some(account) = self.owners.sessions.remove(&session)
        {
            self.owners.session_usage.subtract(account, 1);
        }
    }

    /// Advances the time of the saga table, and refunds the accounts of sagas that have left the table. Then
    /// deletes the sagas of tenants that have exceeded `SAGA_LIFETIME`.
    pub(super) fn tick_sagas(&mut self, now: EntryMeta) {
        let affected_sagas: Vec<_> = self.sagas.due(now.time).cloned().collect();
        self.sagas.tick(now);
        for name in &affected_sagas {
            self.refund_saga(name);
        }

        self.dropped_sagas.clear();
        while self.owners.deadline().is_some_and(|ends_at| ends_at <= now.time) {
            let Some((_, name)) = self.owners.saga_ends.pop_first() else { break };
            self.expire_saga(now, name);
        }
    }

    /// Deletes a saga at the end of its lifetime. One that waits for an operator gets another lifetime.
    fn expire_saga(&mut self, now: EntryMeta, name: Blob) {
        let found = self.sagas.query(now.time, &saga::Query::Saga { saga: name.clone() });
        if let saga::QueryReply::Saga(Some((summary, _))) = found
            && summary.status == SagaStatus::InDoubt
            && let Some(owner) = self.owners.sagas.get_mut(&name)
        {
            owner.ends_at = now.time.after(SAGA_LIFETIME);
            self.owners.saga_ends.insert((owner.ends_at, name));
        } else {
            self.delete_saga(now, &name);
        }
    }

    /// Applies a command to the saga table. A new saga of a tenant is billed first, and refused if it exceeds
    /// the tenant's share. The bill is refunded if the saga is not in the table after the command.
    pub(super) fn apply_saga(
        &mut self,
        now: EntryMeta,
        command: &SagaCommand,
        account: Account,
    ) -> saga::Reply<Blob> {
        if let saga::Command::Start { saga, steps, .. } = command
            && account.is_tenant()
            && !self.sagas.is_taken(now.time, saga)
        {
            let tenant_usage = self.owners.step_usage.of(account);
            let total_usage = self.sagas.step_count() as u64;
            let fits =
                Share::Quarter.admits(steps.len() as u64, tenant_usage, total_usage, SAGA_STEPS as u64);
            if !fits || self.are_outcomes_full(account) {
                return saga::Reply::Full;
            }

            let owner =
                SagaOwner { account, steps: steps.len() as u8, ends_at: now.time.after(SAGA_LIFETIME) };
            self.owners.add_saga(saga.clone(), owner);
        }

        let kept_outcomes = self.sagas.outcome_totals().is_some();
        let reply = self.sagas.apply(now, command);

        if let Some(saga) = command.saga() {
            self.refund_saga(saga);
        } else if !kept_outcomes && self.sagas.outcome_totals().is_some() {
            // All sagas that had ended have just become outcomes.
            for saga in Vec::from_iter(self.owners.sagas.keys().cloned()) {
                self.refund_saga(&saga);
            }
        }
        reply
    }

    /// Removes a saga, and emits a notification if the saga had not finished. Returns false if the saga does
    /// not exist.
    pub(super) fn delete_saga(&mut self, now: EntryMeta, name: &Blob) -> bool {
        let found = self.sagas.query(now.time, &saga::Query::Saga { saga: name.clone() });
        if let saga::QueryReply::Saga(Some((summary, steps))) = found
            && !matches!(summary.status, SagaStatus::Done | SagaStatus::Undone)
        {
            let started = steps
                .into_iter()
                .filter(|step| matches!(step.status, StepStatus::Started | StepStatus::Done));
            let queues = started.map(|state| state.step.queue).collect();
            self.dropped_sagas.push(Notification::SagaDropped(summary.saga, queues));
        }

        let is_removed = self.sagas.remove(now, name);
        self.refund_saga(name);
        is_removed
    }

    /// Subtracts the steps of a saga from the usage of its account, if they have left the table. The account
    /// is then billed for the outcome, if there is one.
    fn refund_saga(&mut self, name: &Blob) {
        if self.owners.sagas.contains_key(name)
            && (!self.sagas.contains(name) || self.sagas.has_outcome(name))
            && let Some((name, owner)) = self.owners.sagas.remove_entry(name)
        {
            self.sagas.assign_outcome(&name, owner.account.0);
            self.owners.step_usage.subtract(owner.account, owner.steps.into());
            self.owners.saga_ends.remove(&(owner.ends_at, name));
        }
    }
}

/// Adds the account to a request for a lock, and limits the wait of a tenant to a day.
fn billed(command: LockCommand, account: Account) -> Command<64, BilledOptions> {
    let acquire = |options, session, name, wait| {
        let wait = match wait {
            Wait::AtMost(time) if account.is_tenant() => Wait::AtMost(time.min(Ttl::MAX.duration())),
            Wait::Unlimited if account.is_tenant() => Wait::AtMost(Ttl::MAX.duration()),
            Wait::No | Wait::AtMost(_) | Wait::Unlimited => wait,
        };
        Command::AcquireWith { options: BilledOptions(options, account), session, name, wait }
    };

    #[deny(clippy::wildcard_enum_match_arm)]
    match command {
        Command::AcquireWith { options, session, name, wait } => acquire(options, session, name, wait),
        Command::Acquire { session, name, wait } if account.is_tenant() => {
            acquire(Box::default(), session, name, wait)
        }
        Command::Acquire { session, name, wait } => Command::Acquire { session, name, wait },
        // An update keeps the account of a grant that has options. A grant without options belongs to an
        // administrator.
        Command::Update { options, session, name, token } => {
            Command::Update { options: BilledOptions(options, Account::ADMIN), session, name, token }
        }
        Command::Open { client, ttl } => Command::Open { client, ttl },
        Command::Renew { session } => Command::Renew { session },
        Command::Close { session } => Command::Close { session },
        Command::Release { session, name, token } => Command::Release { session, name, token },
        Command::Cancel { session, name } => Command::Cancel { session, name },
        Command::Abandon { session, name, attempt } => Command::Abandon { session, name, attempt },
        _ => unreachable!("each command has its arm"),
    }
}
