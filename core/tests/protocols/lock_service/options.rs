//! Shared locks, semaphores, values, delays, observers and deadlocks.

use super::script::{Script, granted_notification, name};
use core::time::Duration;
use quorate::lock_service::{
    Command, Limit, LockOptions, Name, Notification, Reply, Revision, SessionId, Token, Ttl, Value, Wait,
};

const EXCLUSIVE: u32 = 1;
const SHARED: u32 = u32::MAX;

fn options(max_holders: u32) -> LockOptions {
    LockOptions { max_holders: max_holders.try_into().expect("not zero"), ..LockOptions::default() }
}

impl Script {
    fn acquire_with(&mut self, options: LockOptions, session: SessionId, lock: &str) -> Reply {
        self.apply(Command::AcquireWith { options, session, name: name(lock), wait: Wait::Unlimited }).0
    }

    /// Requests a lock that at most `max_holders` sessions can hold.
    fn limited(&mut self, max_holders: u32, session: SessionId, lock: &str) -> Reply {
        self.acquire_with(options(max_holders), session, lock)
    }

    fn update(
        &mut self,
        options: LockOptions,
        session: SessionId,
        lock: &str,
        token: Token,
    ) -> (Reply, Vec<Notification>) {
        self.apply(Command::Update { options, session, name: name(lock), token })
    }

    fn holders(&self, lock: &str) -> Vec<SessionId> {
        self.table.holders(&name(lock)).iter().map(|holder| holder.session).collect()
    }

    /// Sessions that wait for each other and for an exclusive request, and the locks that they wait for.
    fn cycle(&self, session: SessionId, lock: &str) -> Vec<(SessionId, Name)> {
        let cycle = self.table.cycle(session, &name(lock), &options(EXCLUSIVE));
        cycle.iter().map(|waiter| (waiter.session, waiter.name.clone())).collect()
    }

    const fn granted_now(&self) -> Reply {
        Reply::Granted { token: self.last_token() }
    }
}

fn three_sessions() -> (Script, [SessionId; 3]) {
    let mut script = Script::new();
    let sessions = [7, 8, 9].map(|client| script.open(client));
    (script, sessions)
}

#[test]
fn readers_share_a_lock_and_exclude_a_writer() {
    let (mut script, [ann, bob, cid]) = three_sessions();
    for reader in [ann, bob] {
        assert_eq!(script.limited(SHARED, reader, "a"), script.granted_now());
    }
    assert_eq!(script.acquire(cid, "a"), Reply::Queued { ahead: 0 });
    assert_eq!(script.release(ann, "a", Token::new(4)), (Reply::Released, vec![]));
    assert_eq!(
        script.release(bob, "a", Token::new(5)).1,
        [granted_notification(cid, "a", script.last_token())]
    );
}

#[test]
fn semaphore_has_as_many_holders_as_permits() {
    let (mut script, [ann, bob, cid]) = three_sessions();
    assert_eq!(script.limited(2, ann, "a"), script.granted_now());
    assert_eq!(script.limited(2, bob, "a"), script.granted_now());
    assert_eq!(script.limited(SHARED, cid, "a"), Reply::Queued { ahead: 0 }, "the others tolerate two");
    script.close(ann);
    assert_eq!(script.holders("a"), [bob, cid]);
}

/// A reader that passes a waiting writer is the classic way to starve writers (Courtois 1971).
#[test]
fn later_readers_wait_behind_a_writer() {
    let (mut script, [ann, bob, cid]) = three_sessions();
    script.limited(SHARED, ann, "a");
    script.acquire(bob, "a");
    assert_eq!(script.limited(SHARED, cid, "a"), Reply::Queued { ahead: 1 });
    script.release(ann, "a", Token::new(4));
    assert_eq!(script.holders("a"), [bob]);
}

#[test]
fn readers_get_the_lock_when_the_writer_before_them_leaves_the_queue() {
    type End = fn(&mut Script, SessionId) -> Vec<Notification>;
    let ends: [End; 3] = [
        |script, writer| script.apply(Command::Cancel { session: writer, name: name("a") }).1,
        |script, writer| script.close(writer),
        |script, _| script.at_seconds(5).tick(),
    ];
    for end in ends {
        let (mut script, [ann, bob, cid]) = three_sessions();
        script.limited(SHARED, ann, "a");
        script.acquire_within(bob, "a", Wait::AtMost(Duration::from_secs(5)));
        script.limited(SHARED, cid, "a");
        let notifications = end(&mut script, bob);
        assert!(notifications.contains(&granted_notification(cid, "a", script.last_token())));
        assert_eq!(script.holders("a"), [ann, cid]);
    }
}

#[test]
fn upgrade_is_first_in_the_queue_and_gets_a_new_token() {
    let (mut script, [ann, bob, cid]) = three_sessions();
    script.limited(SHARED, ann, "a");
    script.limited(SHARED, bob, "a");
    script.acquire(cid, "a");
    assert_eq!(script.limited(EXCLUSIVE, ann, "a"), Reply::Queued { ahead: 0 });
    script.restart();
    assert_eq!(
        script.release(bob, "a", Token::new(5)).1,
        [granted_notification(ann, "a", script.last_token())]
    );
    assert_eq!(script.holders("a"), [ann]);
    assert_eq!(script.release(ann, "a", Token::new(4)).0, Reply::NotHeld, "the token of the shared lock");
    assert_eq!(script.wait_queue("a"), [cid]);
}

#[test]
fn only_holder_upgrades_before_all_waiters() {
    let (mut script, [ann, bob, _]) = three_sessions();
    script.limited(SHARED, ann, "a");
    script.acquire(bob, "a");
    assert_eq!(script.limited(EXCLUSIVE, ann, "a"), script.granted_now());
}

#[test]
fn second_upgrade_is_refused() {
    let (mut script, [ann, bob, _]) = three_sessions();
    script.limited(SHARED, ann, "a");
    script.limited(SHARED, bob, "a");
    script.limited(EXCLUSIVE, ann, "a");
    assert_eq!(script.limited(EXCLUSIVE, bob, "a"), Reply::Deadlock);
    assert_eq!(script.acquire_within(bob, "a", Wait::No), Reply::Held, "who does not wait is in no deadlock");
    assert_eq!(script.cycle(bob, "a"), [(ann, name("a"))]);
    assert_eq!(script.holders("a"), [ann, bob], "the refusal changed nothing");
    script.release(bob, "a", Token::new(5));
    assert_eq!(script.table.owner(&name("a")).map(|owner| owner.token), Some(script.last_token()));
}

#[test]
fn upgrade_that_times_out_leaves_the_shared_lock() {
    let (mut script, [ann, bob, cid]) = three_sessions();
    let held = script.limited(SHARED, ann, "a");
    script.limited(SHARED, bob, "a");
    script.acquire_within(ann, "a", Wait::AtMost(Duration::from_secs(5)));
    script.limited(SHARED, cid, "a");
    script.at_seconds(5);
    assert_eq!(script.limited(SHARED, ann, "a"), held);
    assert_eq!(script.holders("a"), [ann, bob, cid]);
}

/// A command can arrive twice, over two nodes, and the second time after later commands.
#[test]
fn late_request_for_a_shared_lock_does_not_weaken_an_exclusive_one() {
    let (mut script, [ann, bob, _]) = three_sessions();
    let held = script.limited(EXCLUSIVE, ann, "a");
    assert_eq!(script.limited(SHARED, ann, "a"), held);
    assert_eq!(script.limited(SHARED, bob, "a"), Reply::Queued { ahead: 0 });
}

#[test]
fn downgrade_admits_readers_and_keeps_the_token() {
    let (mut script, [ann, bob, cid]) = three_sessions();
    let token = script.granted(ann, "a");
    script.limited(SHARED, bob, "a");
    script.limited(SHARED, cid, "a");
    let (reply, notifications) = script.update(options(SHARED), ann, "a", token);
    let shared = script.last_token();
    assert_eq!(reply, Reply::Updated);
    assert_eq!(notifications, [bob, cid].map(|reader| granted_notification(reader, "a", shared)));

    assert_eq!(script.update(options(EXCLUSIVE), ann, "a", token).0, Reply::Updated);
    assert_eq!(script.holders("a"), [ann, bob, cid], "an update does not exclude anybody");
    assert_eq!(script.update(options(SHARED), ann, "a", shared).0, Reply::NotHeld, "a token of others");
    assert_eq!(script.release(ann, "a", token).0, Reply::Released);
}

#[test]
fn queued_readers_have_capacity_to_hold_the_lock_together() {
    let (mut script, [ann, bob, cid]) = three_sessions();
    let token = script.granted(ann, "a");
    script.granted(ann, "b");
    assert_eq!(script.limited(SHARED, bob, "a"), Reply::Queued { ahead: 0 });
    assert_eq!(script.limited(SHARED, cid, "a"), Reply::Full(Limit::Locks));
    assert_eq!(script.acquire(cid, "c"), Reply::Full(Limit::Locks));
    assert_eq!(script.acquire(cid, "a"), Reply::Queued { ahead: 1 }, "it needs the capacity of the others");
    script.release(ann, "a", token);
    assert_eq!(script.holders("a"), [bob]);
}

/// Chubby, section 2.4: without tokens, a late request of the last holder could reach the resource.
#[test]
fn lock_of_an_expired_session_is_available_after_its_delay() {
    let (mut script, [ann, bob, _]) = three_sessions();
    let delayed = || LockOptions { delay: Ttl::new(Duration::from_secs(60)), ..LockOptions::default() };
    let held = script.acquire_with(delayed(), ann, "a");
    assert_eq!(held, script.granted_now());
    let long = Ttl::new(Duration::from_secs(1_000)).expect("within the limits");
    script.apply(Command::Open { client: 8, ttl: long });
    assert_eq!(script.acquire(bob, "a"), Reply::Queued { ahead: 0 });
    script.at_seconds(10).tick();
    assert_eq!(script.holders("a"), [SessionId::NONE]);
    script.restart();
    assert_eq!(script.at_seconds(69).tick(), []);
    assert_eq!(script.at_seconds(70).tick(), [granted_notification(bob, "a", script.last_token())]);

    let cid = script.open(7);
    script.acquire_with(delayed(), cid, "b");
    script.close(cid);
    assert_eq!(script.holders("b"), [], "a session that is closed has stopped");
}

#[test]
fn observer_sees_each_lasting_state_once() {
    let (mut script, [ann, bob, _]) = three_sessions();
    let mut seen = Revision::default();
    let mut observe = |script: &Script| {
        let before = seen;
        seen = script.table.observe(&name("a"), seen)?;
        assert!(seen > before);
        assert_eq!(script.table.observe(&name("a"), seen), None);
        let value =
            |options: &Option<LockOptions>| options.as_ref().and_then(|options| options.value.clone());
        Some(script.table.holders(&name("a")).iter().map(|holder| value(&holder.options)).collect::<Vec<_>>())
    };
    let value = |text: &str| LockOptions { value: Value::new(text), ..options(SHARED) };
    let values = |texts: &[&str]| Some(texts.iter().map(Value::new).collect::<Vec<_>>());

    assert_eq!(observe(&script), values(&[]), "the present first");
    script.acquire_with(value("host1"), ann, "a");
    assert_eq!(script.changed, Some(Some(name("a"))));
    assert_eq!(observe(&script), values(&["host1"]));
    script.acquire_with(value("host2"), bob, "a");
    assert_eq!(observe(&script), values(&["host1", "host2"]));
    script.update(value("host3"), ann, "a", Token::new(4));
    assert_eq!(script.changed, Some(Some(name("a"))));
    script.restart();
    assert_eq!(observe(&script), values(&["host3", "host2"]));
    script.granted(ann, "b");
    assert_eq!(observe(&script), None, "another lock");
    script.release(bob, "a", Token::new(5));
    assert_eq!(observe(&script), values(&["host3"]));
    script.close(ann);
    assert_eq!(script.changed, Some(None), "several locks");
    assert_eq!(observe(&script), values(&[]));
    script.acquire_with(value("host4"), bob, "a");
    script.release(bob, "a", script.last_token());
    assert_eq!(observe(&script), None, "free, as before");
}

fn detecting(max_holders: u32) -> LockOptions {
    LockOptions { detect_deadlock: true, ..options(max_holders) }
}

#[test]
fn wait_that_closes_a_cycle_is_refused() {
    let (mut script, sessions @ [ann, bob, cid]) = three_sessions();
    for (session, lock) in sessions.into_iter().zip(["a", "b", "c"]) {
        script.granted(session, lock);
    }
    assert_eq!(script.acquire_with(detecting(EXCLUSIVE), ann, "b"), Reply::Queued { ahead: 0 });
    assert_eq!(script.acquire_with(detecting(EXCLUSIVE), bob, "c"), Reply::Queued { ahead: 0 });
    assert_eq!(script.acquire_with(detecting(EXCLUSIVE), cid, "a"), Reply::Deadlock);
    assert_eq!(script.cycle(cid, "a"), [(ann, name("b")), (bob, name("c"))]);
    assert_eq!(script.acquire(cid, "a"), Reply::Queued { ahead: 0 }, "unless nobody asks for detection");
}

/// The reader tolerates the holder, but waits behind a writer that does not.
#[test]
fn cycle_through_the_order_of_a_queue_is_detected() {
    let (mut script, [ann, bob, cid]) = three_sessions();
    script.limited(SHARED, ann, "a");
    script.granted(cid, "b");
    script.acquire(bob, "a");
    assert_eq!(script.acquire_with(detecting(EXCLUSIVE), ann, "b"), Reply::Queued { ahead: 0 });
    assert_eq!(script.acquire_with(detecting(SHARED), cid, "a"), Reply::Deadlock);
}

#[test]
fn session_that_can_release_while_it_waits_is_no_part_of_a_cycle() {
    let (mut script, [ann, bob, _]) = three_sessions();
    script.granted(ann, "a");
    script.granted(bob, "b");
    assert_eq!(script.acquire(ann, "b"), Reply::Queued { ahead: 0 }, "another of its threads can release");
    assert_eq!(script.acquire_with(detecting(EXCLUSIVE), bob, "a"), Reply::Queued { ahead: 0 });
}
