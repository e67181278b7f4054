//! Tests of the shares of tenants, in small tables.

use super::*;
use crate::keyspace::limits::VALUE_BYTES;
use crate::keyspace::{OperationError, Transaction};
use lock_service::{Limit, Reply as LockReply};
use quorate::{NodeId, Rng};

const ANN: Account = Account(1);
const BOB: Account = Account(2);
const DAY: u64 = 86_400;

/// A tenant has 4 sessions, 4 locks, and by default 1,000 bytes.
#[derive(Default)]
struct Group<const BYTES: u64 = 4_000> {
    service: Service<BYTES, 16, 16, 16>,
    index: u64,
    seconds: u64,
}

impl<const BYTES: u64> Group<BYTES> {
    fn tick(&mut self, seconds: u64) -> EntryMeta {
        self.index += 1;
        self.seconds += seconds;
        let now = meta(self.index, 1 + self.seconds);
        self.service.tick(now);
        now
    }

    fn apply(&mut self, account: Account, mut command: Command) -> Reply {
        if let Command::Keyspace(_, of) | Command::Lock(_, of) | Command::Saga(_, of) = &mut command {
            *of = account;
        }
        let now = self.tick(0);
        self.service.apply(now, &command)
    }

    fn lock(&mut self, account: Account, command: LockCommand) -> LockReply {
        let Reply::Lock(reply) = self.apply(account, Command::Lock(command, account)) else {
            panic!("no key has the name")
        };
        reply
    }

    fn open(&mut self, account: Account, client: u64, seconds: u64) -> Option<SessionId> {
        self.apply(account, open(client, seconds));
        self.service.locks.session(client)
    }

    /// Asks for a lock with a delay of a minute.
    fn acquire(&mut self, account: Account, session: SessionId, lock: u64) -> LockReply {
        let options =
            LockOptions { delay: Ttl::new(Duration::from_secs(60)), ..LockOptions::default() }.into();
        self.lock(
            account,
            LockCommand::AcquireWith { options, session, name: name(lock), wait: Wait::Unlimited },
        )
    }

    fn write(&mut self, account: Account, key: u64, bytes: usize) -> bool {
        let reply =
            self.apply(account, Command::Keyspace(keyspace::Command::Write(sized(key, bytes)), account));
        reply == Reply::Keyspace(keyspace::Reply::Operation(OperationReply::Done))
    }

    fn prepare(&mut self, account: Account, key: u64, bytes: usize) -> Result<(TxId, WriteSet), AbortReason> {
        let transaction = Transaction { watched: Vec::new(), operations: [sized(key, bytes).into()].into() };
        let now = self.tick(0);
        let write_set = WriteSet { transaction, requires_all: true, account };
        let tx = TxId { coordinator: NodeId::new(1), number: self.index };
        self.service.prepare(now, tx, &write_set).map(|_| (tx, write_set))
    }

    fn decide(&mut self, (tx, write_set): (TxId, WriteSet), commit: bool) {
        let now = self.tick(0);
        self.service.apply_decision(now, tx, &write_set, commit);
    }

    fn usage(&self, account: Account) -> [u64; 5] {
        self.service.usage().map(|(_, usage)| usage.of(account))
    }

    /// Continues from a snapshot, which counts all entries again.
    fn restart(&mut self) {
        let usage = self.service.usage();
        let mut bytes = Vec::new();
        self.service.write_snapshot(&mut bytes).expect("a vector is never full");
        self.service = Service::restore(&bytes).expect("a snapshot");
        assert_eq!(self.service.usage(), usage);
    }
}

fn name(lock: u64) -> Name {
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
    let mut group = <Group>::default();
    let opened = [1, 2, 3, 4, 5, 6, 0].map(|user| {
        (0..16).filter_map(|client| group.open(Account(user), u64::from(user) * 100 + client, 9)).count()
    });
    assert_eq!(opened, [4, 4, 3, 1, 1, 0, 3]);

    let session = SessionId::new(1);
    assert_eq!(group.apply(ANN, open(100, 9)), Reply::Lock(LockReply::Opened { session }));
    assert_eq!(group.lock(ANN, LockCommand::Renew { session }), LockReply::Renewed);
    group.lock(Account::ADMIN, LockCommand::Close { session });
    assert_eq!(group.usage(ANN), [3, 0, 0, 0, 0]);
}

#[test]
fn grants_waits_and_delays_count_as_locks() {
    let mut group = <Group>::default();
    let [first, second] =
        [(1, 9), (2, DAY)].map(|(client, ttl)| group.open(ANN, client, ttl).expect("within the share"));
    let requests = [(first, 0), (first, 1), (first, 2), (second, 0)];
    let replies = requests.map(|(session, lock)| group.acquire(ANN, session, lock));
    assert_eq!(requests.map(|(session, lock)| group.acquire(ANN, session, lock)), replies);

    group.tick(9);
    group.restart();
    assert_eq!(group.acquire(ANN, second, 3), LockReply::Full(Limit::Locks));
    assert_eq!(group.acquire(ANN, first, 3), LockReply::SessionExpired);
    assert_eq!(group.apply(Account::ADMIN, Command::BreakLock(name(0))), Reply::Changed(true));
    assert!(matches!(group.acquire(ANN, second, 3), LockReply::Granted { .. }));
    assert_eq!(group.service.locks.owner(&name(0)).map(|owner| owner.session), Some(second));
    group.tick(60);
    assert_eq!(group.usage(ANN), [1, 2, 0, 0, 0]);
}

#[test]
fn only_the_wait_of_a_tenant_ends_after_a_day() {
    let mut group = <Group>::default();
    let users = [(BOB, 1), (ANN, 2), (Account::ADMIN, 3)];
    for (seconds, waiters) in [(DAY - 1, 2), (1, 1)] {
        for (account, client) in users {
            let session = group.open(account, client, DAY).expect("within the share");
            group.acquire(account, session, 0);
        }
        group.tick(seconds);
        assert_eq!(group.service.locks.totals().waiters, waiters);
    }
    assert_eq!(group.usage(ANN), [1, 0, 0, 0, 0]);
}

#[test]
fn stuck_saga_of_a_tenant_is_reported_and_removed() {
    let mut group = <Group>::default();
    group.apply(ANN, start_saga("trip"));
    group.apply(Account::ADMIN, start_saga("other"));
    let claim =
        saga::Command::Claim { worker: "w".into(), ttl: Ttl::MIN, work: saga::Work::Saga("trip".into()) };
    group.apply(BOB, Command::Saga(claim.into(), BOB));

    group.tick(30 * DAY - 1);
    group.restart();
    assert_eq!((group.usage(ANN), group.service.deadline()), ([0, 0, 1, 0, 0], Some(group.tick(1).time)));
    let dropped = Notification::SagaDropped("trip".into(), ["flights".into()].into());
    assert_eq!(group.service.next_notification(), Some(dropped));
    assert_eq!((group.usage(ANN), group.service.sagas.step_count()), ([0; 5], 1));
}

#[test]
fn prepared_growth_counts_towards_the_share_of_keys() {
    let mut group = <Group>::default();
    let prepared = group.prepare(ANN, 0, 600).expect("within the share");
    group.restart();
    assert_eq!(group.prepare(ANN, 1, 401), Err(AbortReason::Error(OperationError::ShareFull)));
    assert!(!group.write(ANN, 1, 401) && group.write(ANN, 1, 400) && group.write(BOB, 2, 1_000));
    group.decide(prepared, false);
    assert!(group.write(ANN, 1, 1_000));
}

#[test]
#[cfg_attr(miri, ignore = "so large a state takes an interpreter too long")]
fn tenant_has_a_quarter_of_the_space_for_prepared_transactions() {
    let mut group = Group::<STATE_BYTES>::default();
    let bytes = VALUE_BYTES - 128;
    let mut prepared: Vec<_> =
        (0..32).map(|key| group.prepare(ANN, key, bytes).expect("within the share")).collect();
    assert_eq!(group.prepare(ANN, 32, 136), Err(AbortReason::Error(OperationError::PreparedShareFull)));
    assert!(group.prepare(BOB, 33, bytes).is_ok());
    group.decide(prepared.remove(0), true);
    assert!(group.prepare(ANN, 32, bytes).is_ok());
}

#[test]
#[cfg_attr(miri, ignore = "so many snapshots take an interpreter too long")]
fn usage_equals_a_recount_and_stays_within_the_share() {
    let mut group = <Group>::default();
    let mut rng = Rng::new(1);
    let mut prepared = Vec::new();
    let mut most = [0; 5];

    for _ in 0..5_000 {
        let account = Account(rng.below(3) as u32);
        let at = rng.below(8);
        let bytes = 200 * (1 + rng.below(3) as usize);
        let client = rng.below(12);
        let saga = format!("saga{at}");
        let session = group.service.locks.session(client).unwrap_or(SessionId::NONE);
        let abort = Command::Saga(saga::Command::Abort { saga: saga.as_str().into() }.into(), account);

        match rng.below(16) {
            0..=2 => _ = group.open(account, client, 40),
            3..=5 => _ = group.acquire(account, session, at),
            6 => _ = group.lock(account, LockCommand::Close { session }),
            7 => _ = group.apply(account, Command::BreakLock(name(at))),
            8 => _ = group.apply(account, start_saga(&saga)),
            9 => _ = group.apply(account, abort),
            10 => _ = group.apply(account, Command::DeleteSaga(saga.as_str().into())),
            11 | 12 => _ = group.write(account.max(ANN), at, bytes),
            13 => prepared.extend(group.prepare(account.max(ANN), 8 + prepared.len() as u64, bytes)),
            14 => {
                for transaction in prepared.drain(..) {
                    group.decide(transaction, rng.below(2) == 0);
                }
            }
            _ => _ = group.tick(at),
        }
        group.restart();
        most = core::array::from_fn(|table| most[table].max(group.usage(ANN)[table]));
    }
    assert!(matches!(most, [4, 4, (1..), 1_000, (1..)]), "{most:?}");

    for transaction in prepared {
        group.decide(transaction, true);
    }
    group.tick(DAY);
    group.tick(30 * DAY);
    assert_eq!([ANN, BOB].map(|tenant| group.usage(tenant)), [[0; 5]; 2]);
}

#[test]
fn key_is_billed_to_the_last_user_who_has_made_it_larger() {
    let mut group = <Group>::default();
    let mut rng = Rng::new(2);
    let mut keys = [(Account::ADMIN, 0); 8];
    let sum =
        |keys: &[(Account, u64)], of| keys.iter().filter(|key| key.0 == of).map(|key| key.1).sum::<u64>();

    for _ in 0..if cfg!(miri) { 50 } else { 2_000 } {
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
            0 => group.write(account, key, bytes as usize),
            _ => match group.prepare(account, key, bytes as usize) {
                Ok(transaction) => {
                    group.decide(transaction, true);
                    true
                }
                Err(_) => false,
            },
        };
        assert_eq!(is_written, bytes <= before || fits, "{keys:?} to {next:?}");
        if is_written {
            keys = next;
        }
        assert_eq!(group.usage(ANN), [0, 0, 0, sum(&keys, ANN), 0]);
    }
}
