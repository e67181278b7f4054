//! Tests of the limits that an entry sets, in small tables.

use super::shares::{ANN, BOB, Tables, name};
use super::*;
use core::num::NonZeroU32;
use lock_service::{Capacity, Limit, Reply as LockReply};
use quorate::Rng;

const ADMIN: Account = Account::ADMIN;

impl Tables {
    fn set(&mut self, new: NewLimits) {
        assert_eq!(self.apply(ADMIN, Command::SetLimits(new.into())), Reply::Done);
    }

    /// Acquires locks from `first` on until one is refused, and returns their number.
    fn fill(&mut self, account: Account, first: u64) -> usize {
        let session = self.open(account, first, 9).expect("within the share");
        let is_refused = |lock| matches!(self.acquire(account, session, lock), LockReply::Full(_));
        (first..first + 1_000).position(is_refused).expect("a limit is reached")
    }

    fn snapshot(&self) -> Vec<u8> {
        let [mut written, mut frozen] = [Vec::new(), Vec::new()];
        self.service.write_snapshot(&mut written).expect("a vector is never full");
        self.service.freeze(1).expect("a copy").write(&mut frozen).expect("a vector is never full");
        assert_eq!(written, frozen);
        written
    }
}

fn locks(limit: u32) -> NewLimits {
    NewLimits { locks: Some(limit), ..NewLimits::DEFAULTS }
}

fn key_bytes(limit: u64) -> NewLimits {
    NewLimits { key_bytes: Some(limit), ..NewLimits::DEFAULTS }
}

#[test]
fn change_of_limits_has_these_bytes() {
    let defaults = Capacity { sessions: 1, locks: 2, waiters: 3 };
    let new = NewLimits {
        defaults,
        sessions: Some(4),
        locks: None,
        waiters: Some(5),
        key_bytes: Some(6),
        default_outcome_bytes: 7,
    };
    let mut bytes = Vec::new();
    codec::encode(&Command::SetLimits(new.into()), &mut bytes).expect("a vector is never full");
    assert_eq!(bytes, [8, 1, 2, 3, 1, 4, 0, 1, 5, 1, 6, 7]);

    let mut tables = Tables::default();
    assert_eq!(tables.snapshot()[..3], [2, 0, 0]);
    tables.set(new);
    assert_eq!(tables.snapshot()[..13], [3, 6, 0, 0, 0, 0, 0, 0, 2, 4, 2, 5, 0]);
}

#[test]
fn old_limits_apply_until_an_entry_sets_others() {
    let mut tables = Tables::default();
    assert_eq!([tables.fill(ANN, 0), tables.fill(ADMIN, 1_000)], [4, 12]);

    tables.set(locks(20));
    tables.restart();
    assert_eq!(tables.fill(ADMIN, 2_000), 4);
}

#[test]
fn defaults_never_replace_a_setting() {
    let mut tables = Tables::default();
    tables.set(NewLimits { key_bytes: Some(9_000), ..locks(7) });
    tables.restart();
    tables.set(NewLimits { waiters: Some(8), ..NewLimits::DEFAULTS });
    tables.set(NewLimits::DEFAULTS);

    assert_eq!(tables.service.locks.capacity(), Capacity { locks: 7, waiters: 8, sessions: 100_000 });
    assert_eq!(tables.service.keyspace.limit_bytes(), 9_000);
}

#[test]
fn keys_above_a_lowered_limit_stay_and_do_not_grow() {
    let mut tables = Tables::default();
    tables.set(key_bytes(10_000));
    assert!((0..5).all(|key| tables.write(ADMIN, key, 2_000)) && !tables.write(ADMIN, 5, 200));

    tables.set(key_bytes(1_000));
    tables.restart();
    for account in [ADMIN, ANN] {
        assert!(!tables.write(account, 5, 200) && !tables.write(account, 0, 2_001));
        assert!(tables.write(account, 0, 2_000) && tables.write_by_script(account, 1, 1_000));
    }
    assert_eq!(tables.service.keyspace.stats().bytes, 9_000);
}

#[test]
fn share_of_the_keys_follows_their_limit() {
    let mut tables = Tables::default();
    tables.set(key_bytes(8_000));
    assert!(tables.write(ANN, 0, 2_000) && !tables.write(ANN, 1, 200));
}

#[test]
fn limit_of_the_keys_is_part_of_the_digest() {
    let digests = [5_000, 5_001].map(|limit| {
        let mut tables = Tables::default();
        tables.set(key_bytes(limit));
        tables.service.digest(1)
    });
    assert_ne!(digests[0], digests[1]);
}

#[test]
fn tenant_holds_half_of_the_locks_and_leaves_some_to_others() {
    let mut tables = Tables::default();
    tables.set(locks(80));
    let session = tables.open(ADMIN, 0, 9).expect("the table is empty");
    for lock in 0..10 {
        tables.acquire(ADMIN, session, lock);
    }

    let users = [(ANN, 1_000), (BOB, 2_000), (Account(3), 3_000), (ADMIN, 4_000)];
    assert_eq!(users.map(|(account, first)| tables.fill(account, first)), [40, 13, 5, 12]);
}

#[test]
fn tenant_cannot_take_all_waiters() {
    let mut tables = Tables::default();
    tables.set(NewLimits { waiters: Some(8), ..NewLimits::DEFAULTS });
    let [holder, ann, bob] =
        [ADMIN, ANN, BOB].map(|of| tables.open(of, of.0.into(), 9).expect("it has space"));
    for lock in 0..5 {
        tables.acquire(ADMIN, holder, lock);
    }

    const QUEUED: LockReply = LockReply::Queued { ahead: 0 };
    let replies = [0, 1, 2, 3, 4, 0].map(|lock| tables.acquire(ANN, ann, lock));
    assert_eq!(replies, [QUEUED, QUEUED, QUEUED, QUEUED, LockReply::Full(Limit::Waiters), QUEUED]);
    assert!(matches!(tables.acquire(ANN, ann, 5), LockReply::Granted { .. }));
    assert_eq!(tables.acquire(BOB, bob, 4), QUEUED);
}

#[test]
fn session_that_ends_in_steps_is_refunded_at_its_end() {
    let mut tables = Tables::default();
    tables.set(NewLimits::DEFAULTS);
    let session = tables.open(ANN, 1, 60).expect("within the share");
    for lock in 0..2_100 {
        tables.acquire(ANN, session, lock);
    }

    tables.lock(ANN, LockCommand::Close { session });
    tables.tick(1);
    assert_eq!(tables.usage(ANN), [1, 52, 0, 0]);
    tables.tick(1);
    assert_eq!(tables.usage(ANN), [0; 4]);
}

#[test]
fn frozen_lock_table_ignores_later_changes() {
    let mut tables = Tables::default();
    tables.set(locks(100));
    tables.fill(ANN, 0);
    let waiter = tables.open(BOB, 1, 60).expect("within the share");
    tables.acquire(BOB, waiter, 7);
    let (expected, frozen) = (tables.snapshot(), tables.service.freeze(1).expect("a copy"));

    tables.tick(9);
    tables.fill(ADMIN, 1_000);
    let mut written = Vec::new();
    frozen.write(&mut written).expect("a vector is never full");
    assert!(written == expected && written != tables.snapshot());
}

#[test]
fn digests_of_successive_rounds_cover_each_lock_once() {
    let digests = |last| {
        let mut tables = Tables::default();
        tables.set(NewLimits::DEFAULTS);
        let session = tables.open(ADMIN, 0, 9).expect("the table is empty");
        for lock in (1_000..1_600).chain([last]) {
            tables.acquire(ADMIN, session, lock);
        }
        let digests = [0, 1, 2].map(|round| tables.service.digest(round));
        tables.restart();
        assert_eq!(digests, [0, 1, 2].map(|round| tables.service.digest(round)));
        digests
    };
    let [left, right] = [2_000, 2_001].map(digests);
    assert_eq!([0, 1, 2].map(|round| left[round] == right[round]), [true, true, false]);
}

#[test]
fn counted_locks_equal_a_scan_of_the_table() {
    let mut tables = Tables::default();
    let mut rng = Rng::new(3);
    let accounts = [ADMIN, ANN, BOB, Account(u32::MAX)];

    for step in 0..3_000 {
        let account = accounts[rng.below(4) as usize];
        let client = rng.below(8);
        let session = tables.service.locks.session(client).unwrap_or(SessionId::NONE);
        let name = name(rng.below(4));
        let max_holders = NonZeroU32::new(1 + rng.below(3) as u32).expect("at least 1");
        let delay = Ttl::new(Duration::from_secs(rng.below(2)));
        let options = LockOptions { max_holders, delay, ..LockOptions::default() }.into();

        match rng.below(10) {
            0 if step > 1_500 => tables.set(locks(4 + rng.below(20) as u32)),
            0..=2 => _ = tables.open(account, client, 5),
            3 => _ = tables.lock(account, LockCommand::Acquire { session, name, wait: Wait::Unlimited }),
            4..=7 => {
                tables.lock(
                    account,
                    LockCommand::AcquireWith { options, session, name, wait: Wait::Unlimited },
                );
            }
            8 => _ = tables.lock(account, LockCommand::Close { session }),
            _ => _ = tables.tick(1),
        }

        let (holders, waiters) = tables.service.locks.requests();
        let waits = waiters.filter_map(|waiter| waiter.options.as_ref());
        let waits = waits.filter(|options| options.1.is_tenant() || options.max_holders.get() > 1);
        let billed = holders.map(|holder| holder.options.as_ref()).chain(waits.map(Some));
        let billed = Vec::from_iter(billed.map(|options| options.map_or(ADMIN, |options| options.1)));
        assert_eq!(tables.service.locks.billed_locks(), billed.len());
        for tenant in &accounts[1..] {
            assert_eq!(tables.usage(*tenant)[1], billed.iter().filter(|of| *of == tenant).count() as u64);
        }
        tables.restart();
    }
}
