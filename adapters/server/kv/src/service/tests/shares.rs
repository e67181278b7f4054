//! Tests of the shares of tenants, in small tables.

use super::*;
use crate::keyspace::Transaction;
use lock_service::{Limit, Reply as LockReply};
use quorate::Rng;

pub(super) const ANN: Account = Account(1);
pub(super) const BOB: Account = Account(2);
const DAY: u64 = 86_400;

/// A tenant has 4 sessions, 4 locks, and 1,000 bytes.
#[derive(Default)]
pub(super) struct Tables {
    pub(super) service: Service<4_000, 16, 16, 16>,
    index: u64,
    seconds: u64,
}

impl Tables {
    pub(super) fn tick(&mut self, seconds: u64) -> EntryMeta {
        self.index += 1;
        self.seconds += seconds;
        let now = meta(self.index, 1 + self.seconds);
        self.service.tick(now);
        now
    }

    pub(super) fn apply(&mut self, account: Account, mut command: Command) -> Reply {
        if let Command::Keyspace(_, of) | Command::Lock(_, of) | Command::Saga(_, of) = &mut command {
            *of = account;
        }
        let now = self.tick(0);
        self.service.apply(now, &command)
    }

    pub(super) fn lock(&mut self, account: Account, command: LockCommand) -> LockReply {
        let Reply::Lock(reply) = self.apply(account, Command::Lock(command, account)) else {
            panic!("no key has the name")
        };
        reply
    }

    pub(super) fn open(&mut self, account: Account, client: u64, seconds: u64) -> Option<SessionId> {
        self.apply(account, open(client, seconds));
        self.service.locks.session(client)
    }

    /// Asks for a lock with a delay of a minute.
    pub(super) fn acquire(&mut self, account: Account, session: SessionId, lock: u64) -> LockReply {
        let options =
            LockOptions { delay: Ttl::new(Duration::from_secs(60)), ..LockOptions::default() }.into();
        self.lock(
            account,
            LockCommand::AcquireWith { options, session, name: name(lock), wait: Wait::Unlimited },
        )
    }

    pub(super) fn write(&mut self, account: Account, key: u64, bytes: usize) -> bool {
        let reply =
            self.apply(account, Command::Keyspace(keyspace::Command::Write(sized(key, bytes)), account));
        reply == Reply::Keyspace(keyspace::Reply::Operation(OperationReply::Done))
    }

    pub(super) fn write_by_script(&mut self, account: Account, key: u64, bytes: usize) -> bool {
        let transaction = Transaction { watched: Vec::new(), operations: [sized(key, bytes).into()].into() };
        let reply =
            self.apply(account, Command::Keyspace(keyspace::Command::Optimistic(transaction), account));
        matches!(reply, Reply::Keyspace(keyspace::Reply::Transaction(_)))
    }

    pub(super) fn usage(&self, account: Account) -> [u64; 4] {
        let [sessions, locks, steps, keys, _] = self.service.usage().map(|(_, usage)| usage.of(account));
        [sessions, locks, steps, keys]
    }

    /// Continues from a snapshot, which counts all entries again.
    pub(super) fn restart(&mut self) {
        let usage = self.service.usage();
        let mut bytes = Vec::new();
        self.service.write_snapshot(&mut bytes).expect("a vector is never full");
        self.service = Service::restore(&bytes).expect("a snapshot");
        assert_eq!(self.service.usage(), usage);
    }
}

pub(super) fn name(lock: u64) -> Name {
    Name::new(format!("lock{lock}")).expect("short enough")
}

/// Writes a key that counts with this size, and lives for a minute.
fn sized(key: u64, bytes: usize) -> WriteOperation {
    let key = key.to_be_bytes()[..].into();
    let value = alloc::vec![0; bytes - 136].into();
    let expiry = Expiry::In { millis: 60_000 };
    WriteOperation::Set { key, value, condition: Condition::Always, expiry, return_previous: false }
}

#[test]
fn tenants_leave_sessions_for_newcomers_and_administrators() {
    let mut tables = Tables::default();
    let opened = [1, 2, 3, 4, 5, 6, 0].map(|user| {
        (0..16).filter_map(|client| tables.open(Account(user), u64::from(user) * 100 + client, 9)).count()
    });
    assert_eq!(opened, [4, 4, 3, 1, 1, 0, 3]);

    let session = SessionId::new(1);
    assert_eq!(tables.apply(ANN, open(100, 9)), Reply::Lock(LockReply::Opened { session }));
    assert_eq!(tables.lock(ANN, LockCommand::Renew { session }), LockReply::Renewed);
    tables.lock(Account::ADMIN, LockCommand::Close { session });
    assert_eq!(tables.usage(ANN), [3, 0, 0, 0]);
}

#[test]
fn grants_waits_and_delays_count_as_locks() {
    let mut tables = Tables::default();
    let [first, second] =
        [(1, 9), (2, DAY)].map(|(client, ttl)| tables.open(ANN, client, ttl).expect("within the share"));
    let requests = [(first, 0), (first, 1), (first, 2), (second, 0)];
    let replies = requests.map(|(session, lock)| tables.acquire(ANN, session, lock));
    assert_eq!(requests.map(|(session, lock)| tables.acquire(ANN, session, lock)), replies);

    tables.tick(9);
    tables.restart();
    assert_eq!(tables.acquire(ANN, second, 3), LockReply::Full(Limit::Locks));
    assert_eq!(tables.acquire(ANN, first, 3), LockReply::SessionExpired);
    assert_eq!(tables.apply(Account::ADMIN, Command::BreakLock(name(0))), Reply::Changed(true));
    assert!(matches!(tables.acquire(ANN, second, 3), LockReply::Granted { .. }));
    assert_eq!(tables.service.locks.owner(&name(0)).map(|owner| owner.session), Some(second));
    tables.tick(60);
    assert_eq!(tables.usage(ANN), [1, 2, 0, 0]);
}

#[test]
fn only_the_wait_of_a_tenant_ends_after_a_day() {
    let mut tables = Tables::default();
    let users = [(BOB, 1), (ANN, 2), (Account::ADMIN, 3)];
    for (seconds, waiters) in [(DAY - 1, 2), (1, 1)] {
        for (account, client) in users {
            let session = tables.open(account, client, DAY).expect("within the share");
            tables.acquire(account, session, 0);
        }
        tables.tick(seconds);
        assert_eq!(tables.service.locks.totals().waiters, waiters);
    }
    assert_eq!(tables.usage(ANN), [1, 0, 0, 0]);
}

#[test]
fn stuck_saga_of_a_tenant_is_reported_and_removed() {
    let mut tables = Tables::default();
    tables.apply(ANN, start_saga("trip"));
    tables.apply(Account::ADMIN, start_saga("other"));
    let claim =
        saga::Command::Claim { worker: "w".into(), ttl: Ttl::MIN, work: saga::Work::Saga("trip".into()) };
    tables.apply(BOB, Command::Saga(claim.into(), BOB));

    tables.tick(30 * DAY - 1);
    tables.restart();
    assert_eq!((tables.usage(ANN), tables.service.deadline()), ([0, 0, 1, 0], Some(tables.tick(1).time)));
    let dropped = Notification::SagaDropped("trip".into(), ["flights".into()].into());
    assert_eq!(tables.service.next_notification(), Some(dropped));
    assert_eq!((tables.usage(ANN), tables.service.sagas.step_count()), ([0; 4], 1));
}

#[test]
fn tenant_is_billed_for_outcomes_instead_of_their_steps() {
    let mut tables = Tables::default();
    let end = |tables: &mut Tables, account, saga: &str| {
        let reply = tables.apply(account, start_saga(saga));
        tables.apply(account, Command::Saga(saga::Command::Abort { saga: saga.into() }.into(), account));
        reply == Reply::Saga(saga::Reply::Started.into())
    };
    let billed = |tables: &Tables| (tables.usage(ANN)[2], tables.service.usage()[4].1.of(ANN));

    end(&mut tables, ANN, "a");
    assert_eq!(billed(&tables), (1, 0));
    let limits = NewLimits { default_outcome_bytes: 1_000, ..NewLimits::DEFAULTS };
    tables.apply(Account::ADMIN, Command::SetLimits(limits.into()));
    let (0, outcome_bytes @ 1..250) = billed(&tables) else { panic!("{:?}", billed(&tables)) };

    assert!(end(&mut tables, ANN, "b"));
    tables.restart();
    assert_eq!(billed(&tables), (0, 2 * outcome_bytes));
    assert_eq!(["a", "c"].map(|saga| end(&mut tables, ANN, saga)), [true, false]);
    assert!(end(&mut tables, BOB, "c"));

    tables.tick(7);
    assert_eq!((billed(&tables), tables.service.deadline()), ((0, 0), None));
}

#[test]
fn saga_with_the_name_of_an_expired_outcome_is_billed() {
    let mut tables = Tables::default();
    tables.apply(Account::ADMIN, Command::SetLimits(NewLimits::DEFAULTS.into()));
    for saga in (0..=saga::EXPIRIES_PER_ENTRY).map(|number| format!("{number:04}")) {
        tables.apply(BOB, start_saga(&saga));
        tables.apply(BOB, Command::Saga(saga::Command::Abort { saga: saga.as_str().into() }.into(), BOB));
    }

    tables.seconds += 7;
    tables.apply(ANN, start_saga(&format!("{:04}", saga::EXPIRIES_PER_ENTRY)));
    assert_eq!(tables.usage(ANN), [0, 0, 1, 0]);
}

#[test]
fn usage_equals_a_recount_and_stays_within_the_share() {
    let mut tables = Tables::default();
    let mut rng = Rng::new(1);
    let mut most = [0; 4];

    for _ in 0..5_000 {
        let account = Account(rng.below(3) as u32);
        let at = rng.below(8);
        let bytes = 200 * (1 + rng.below(3) as usize);
        let client = rng.below(12);
        let saga = format!("saga{at}");
        let session = tables.service.locks.session(client).unwrap_or(SessionId::NONE);
        let abort = Command::Saga(saga::Command::Abort { saga: saga.as_str().into() }.into(), account);

        match rng.below(16) {
            0..=2 => _ = tables.open(account, client, 40),
            3..=5 => _ = tables.acquire(account, session, at),
            6 => _ = tables.lock(account, LockCommand::Close { session }),
            7 if client < 6 => _ = tables.apply(account, Command::ExpireHolders(name(at))),
            7 => _ = tables.apply(account, Command::BreakLock(name(at))),
            8 => _ = tables.apply(account, start_saga(&saga)),
            9 => _ = tables.apply(account, abort),
            10 => _ = tables.apply(account, Command::DeleteSaga(saga.as_str().into())),
            11 | 12 => _ = tables.write(account.max(ANN), at, bytes),
            13 | 14 => _ = tables.write_by_script(account.max(ANN), at, bytes),
            _ => _ = tables.tick(at),
        }
        tables.restart();
        most = core::array::from_fn(|table| most[table].max(tables.usage(ANN)[table]));
    }
    assert!(matches!(most, [4, 4, (1..), 1_000]), "{most:?}");

    tables.tick(DAY);
    tables.tick(30 * DAY);
    assert_eq!([ANN, BOB].map(|tenant| tables.usage(tenant)), [[0; 4]; 2]);
}

#[test]
fn key_is_billed_to_the_last_user_who_has_made_it_larger() {
    let mut tables = Tables::default();
    let mut rng = Rng::new(2);
    let mut keys = [(Account::ADMIN, 0); 8];
    let sum =
        |keys: &[(Account, u64)], of| keys.iter().filter(|key| key.0 == of).map(|key| key.1).sum::<u64>();

    for _ in 0..2_000 {
        let account = Account(rng.below(4) as u32);
        let key = rng.below(8);
        let bytes = 200 + 100 * rng.below(6);

        let (owner, before) = keys[key as usize];
        let mut next = keys;
        next[key as usize] = (if bytes > before { account } else { owner }, bytes);
        let own = sum(&next, account);
        let total = next.iter().map(|key| key.1).sum::<u64>();
        // A key that changes hands counts for both while the write is checked.
        let taken = if owner == account { 0 } else { before };
        let fits =
            if account.is_tenant() { own <= 1_000 && total + taken + own <= 3_500 } else { total <= 4_000 };

        let is_written = match rng.below(2) {
            0 => tables.write(account, key, bytes as usize),
            _ => tables.write_by_script(account, key, bytes as usize),
        };
        assert_eq!(is_written, bytes <= before || fits, "{keys:?} to {next:?}");
        if is_written {
            keys = next;
        }
        assert_eq!(tables.usage(ANN), [0, 0, 0, sum(&keys, ANN)]);
    }
}
