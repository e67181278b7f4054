//! Fencing tokens.

use super::script::{Script, granted_notification, name};
use quorate::lock_service::{Command, Limit, Notification, Reply, Token, Wait};

/// Kleppmann 2016: A holds the lock with token 33 and pauses for longer than its lease. B gets token 34 and
/// writes. Then A resumes and writes.
#[test]
fn fencing_token_rejects_a_paused_holder() {
    let mut script = Script::new();
    let (ann, bob) = (script.open(7), script.open(8));
    let paused = script.granted(ann, "a");
    script.at_seconds(9).renew(bob);
    let successor = script.at_seconds(10).granted(bob, "a");
    assert!(successor > paused);

    let mut highest = None;
    let mut store_admits = |token: Token| {
        let fresh = highest <= Some(token);
        highest = highest.max(Some(token));
        fresh
    };
    assert!(store_admits(paused));
    assert!(store_admits(successor));
    assert!(!store_admits(paused), "Ann wakes and writes");
}

/// node-redlock PR 369, hazelcast-nodejs #898: a retry after a lost reply failed because the lock was held,
/// by the same client.
#[test]
fn retried_acquire_returns_the_same_token() {
    let mut script = Script::new();
    let ann = script.open(7);
    let token = script.granted(ann, "a");
    for wait in [Wait::No, Wait::Unlimited] {
        assert_eq!(script.acquire_within(ann, "a", wait), Reply::Granted { token });
    }
    script.restart();
    assert_eq!(script.acquire(ann, "a"), Reply::Granted { token });
}

#[test]
fn token_is_the_index_of_the_granting_entry() {
    let mut script = Script::new();
    let (ann, bob) = (script.open(7), script.open(8));
    let token = script.granted(ann, "a");
    assert_eq!(token, Token::new(3));
    script.acquire(bob, "a");
    let (_, notifications) = script.release(ann, "a", token);
    assert_eq!(notifications, [granted_notification(bob, "a", Token::new(5))]);
}

#[test]
fn tokens_increase_across_release_expiry_and_restart() {
    let mut script = Script::new();
    let mut last = Token::new(0);
    for round in 0..20 {
        let session = script.at_seconds(round * 20).open(round);
        let token = script.granted(session, "a");
        assert!(token > last, "{token:?} after {last:?}");
        last = token;
        match round % 3 {
            0 => assert_eq!(script.release(session, "a", token).0, Reply::Released),
            1 => script.restart(),
            _ => drop(script.close(session)),
        }
    }
}

/// Redis, distributed locks: `DEL` by a former owner releases the lock of the next one.
#[test]
fn late_release_does_not_affect_the_next_holder() {
    let mut script = Script::new();
    let (ann, bob) = (script.open(7), script.open(8));
    let first = script.granted(ann, "a");
    script.release(ann, "a", first);
    let second = script.granted(bob, "a");
    let before = script.snapshot();
    for (session, token) in [(ann, first), (ann, second), (bob, first)] {
        assert_eq!(script.release(session, "a", token), (Reply::NotHeld, vec![]));
    }
    assert_eq!(script.snapshot(), before);

    script.release(bob, "a", second);
    let third = script.granted(ann, "a");
    assert_eq!(script.release(ann, "a", first).0, Reply::NotHeld, "its own, but an older grant");
    assert_eq!(script.release(ann, "a", third).0, Reply::Released);
}

/// Curator #1193 (CURATOR-678): a release whose reply was lost kept the lock.
#[test]
fn release_can_be_retried() {
    let mut script = Script::new();
    let ann = script.open(7);
    let token = script.granted(ann, "a");
    assert_eq!(script.release(ann, "a", token).0, Reply::Released);
    assert_eq!(script.release(ann, "a", token).0, Reply::NotHeld);
    assert_eq!(script.holder("a"), None);
}

/// Redisson #7272: a renewal after the release kept a lock without an owner.
#[test]
fn renewal_does_not_restore_a_released_lock() {
    let mut script = Script::new();
    let ann = script.open(7);
    let token = script.granted(ann, "a");
    script.release(ann, "a", token);
    assert_eq!(script.renew(ann), Reply::Renewed);
    assert_eq!(script.holder("a"), None);
}

#[test]
fn session_end_releases_exactly_its_locks() {
    let mut script = Script::new();
    let (ann, bob) = (script.open(7), script.open(8));
    for lock in ["a", "c"] {
        script.granted(ann, lock);
    }
    script.granted(bob, "b");
    script.close(ann);
    assert_eq!(["a", "b", "c"].map(|lock| script.holder(lock)), [None, Some(bob), None]);
    script.at_seconds(10).tick();
    assert_eq!(script.holder("b"), None);
}

#[test]
fn one_entry_grants_several_locks_with_one_token() {
    let mut script = Script::new();
    let (ann, bob) = (script.open(7), script.open(8));
    for lock in ["a", "b"] {
        script.granted(ann, lock);
        script.acquire(bob, lock);
    }
    script.at_seconds(5).renew(bob);
    let notifications = script.at_seconds(10).tick();
    let token = script.last_token();
    let expected = [
        Notification::Expired { session: ann },
        granted_notification(bob, "a", token),
        granted_notification(bob, "b", token),
    ];
    assert_eq!(notifications, expected);
}

#[test]
fn lock_skips_a_waiter_that_expires_with_the_holder() {
    let mut script = Script::new();
    let (ann, bob, cid) = (script.open(7), script.open(8), script.open(9));
    script.granted(ann, "a");
    script.acquire(bob, "a");
    script.acquire(cid, "a");
    script.at_seconds(9).renew(cid);
    let notifications = script.at_seconds(10).tick();
    let ended = [ann, bob].map(|session| Notification::Expired { session });
    assert_eq!(notifications, [&ended[..], &[granted_notification(cid, "a", script.last_token())]].concat());
}

#[test]
fn one_entry_grants_a_lock_only_once() {
    let mut script = Script::new();
    let (ann, bob, cid) = (script.open(7), script.open(8), script.open(9));
    script.granted(ann, "a");
    script.acquire(bob, "a");
    script.acquire(cid, "a");
    script.at_seconds(9).renew(bob);
    script.renew(cid);

    let notifications = script.at_seconds(10).close(bob);
    assert_eq!(
        notifications,
        [Notification::Expired { session: ann }, granted_notification(bob, "a", script.last_token())]
    );
    let first = script.token("a");
    assert_eq!(
        script.tick(),
        [Notification::Expired { session: bob }, granted_notification(cid, "a", script.last_token())]
    );
    assert!(script.token("a") > first);
}

#[test]
fn guessed_token_of_the_same_entry_releases_nothing() {
    let mut script = Script::new();
    let (ann, bob, cid) = (script.open(7), script.open(8), script.open(9));
    script.granted(ann, "a");
    script.acquire(bob, "a");
    script.acquire(cid, "a");
    script.at_seconds(9).renew(bob);
    script.renew(cid);

    let guess = Token::new(script.last_token().get() + 1);
    let (reply, _) = script.at_seconds(10).release(bob, "a", guess);
    assert_eq!((reply, script.token("a"), script.holder("a")), (Reply::NotHeld, Some(guess), Some(bob)));
    assert_eq!(script.release(bob, "a", guess).0, Reply::Released, "once it is known");
}

#[test]
fn full_table_refuses_a_lock_until_one_is_free() {
    let mut script = Script::new();
    let ann = script.open(7);
    let first = script.granted(ann, "a");
    script.granted(ann, "b");
    script.granted(ann, "c");
    assert_eq!(script.acquire(ann, "d"), Reply::Full(Limit::Locks));
    assert_eq!(script.acquire(ann, "a"), Reply::Granted { token: first }, "a retry needs no capacity");
    script.release(ann, "a", first);
    script.granted(ann, "d");
}

#[test]
fn cancel_after_the_grant_returns_the_token() {
    let mut script = Script::new();
    let ann = script.open(7);
    let token = script.granted(ann, "a");
    let cancel = Command::Cancel { session: ann, name: name("a") };
    assert_eq!(script.apply(cancel), (Reply::Granted { token }, vec![]));
    assert_eq!(script.holder("a"), Some(ann));
}
