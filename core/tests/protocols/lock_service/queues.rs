//! Wait queues.

use super::script::{Script, granted_notification, name};
use core::time::Duration;
use quorate::lock_service::{
    Command, Limit, LockStatus, Name, Notification, PAGE_LEN, Query, QueryReply, Reply, SessionId, Totals,
    Wait,
};
use quorate::space::Heap;
use quorate::{Application, CommandIndex, EntryMeta, Timestamp};

/// Ann holds "a". Bob and Cid wait for it, in this order.
fn one_holder_two_waiters() -> (Script, [SessionId; 3]) {
    let mut script = Script::new();
    let (ann, bob, cid) = (script.open(7), script.open(8), script.open(9));
    script.granted(ann, "a");
    assert_eq!(script.acquire(bob, "a"), Reply::Queued { ahead: 0 });
    assert_eq!(script.acquire(cid, "a"), Reply::Queued { ahead: 1 });
    (script, [ann, bob, cid])
}

fn release(script: &mut Script, session: SessionId) -> Vec<Notification> {
    let token = script.token("a").expect("it is held");
    let (reply, notifications) = script.release(session, "a", token);
    assert_eq!(reply, Reply::Released);
    notifications
}

fn cancel(script: &mut Script, session: SessionId) -> (Reply, Vec<Notification>) {
    script.apply(Command::Cancel { session, name: name("a") })
}

#[test]
fn waiters_are_granted_in_fifo_order() {
    let (mut script, [ann, bob, cid]) = one_holder_two_waiters();
    assert_eq!(release(&mut script, ann), [granted_notification(bob, "a", script.last_token())]);
    assert_eq!(release(&mut script, bob), [granted_notification(cid, "a", script.last_token())]);
    assert_eq!(release(&mut script, cid), []);
    assert_eq!(script.holder("a"), None);
}

#[test]
fn wait_queue_order_survives_a_restart() {
    let (mut script, [ann, bob, cid]) = one_holder_two_waiters();
    script.restart();
    assert_eq!(script.wait_queue("a"), [bob, cid]);
    assert_eq!(release(&mut script, ann), [granted_notification(bob, "a", script.last_token())]);
}

/// Curator #1046 (CURATOR-527), Redisson #5761: the predecessor left between the check and the wait, and the
/// wake-up was lost.
#[test]
fn entry_that_frees_a_lock_grants_it_to_the_next_waiter() {
    let (mut script, [ann, bob, _]) = one_holder_two_waiters();
    assert_eq!(release(&mut script, ann), [granted_notification(bob, "a", script.last_token())]);

    let (mut script, [ann, bob, _]) = one_holder_two_waiters();
    assert_eq!(
        script.close(ann),
        [Notification::Closed { session: ann }, granted_notification(bob, "a", script.last_token())],
        "closed"
    );

    let (mut script, [ann, bob, _]) = one_holder_two_waiters();
    script.at_seconds(9).renew(bob);
    let notifications = script.at_seconds(10).tick();
    assert!(notifications.contains(&Notification::Expired { session: ann }));
    assert!(notifications.contains(&granted_notification(bob, "a", script.last_token())), "expired");
}

#[test]
fn waiters_move_up_when_one_cancels() {
    let (mut script, [ann, bob, cid]) = one_holder_two_waiters();
    let left = vec![Notification::Cancelled { session: bob, name: name("a") }];
    assert_eq!(cancel(&mut script, bob), (Reply::Cancelled, left));
    assert_eq!(script.acquire(cid, "a"), Reply::Queued { ahead: 0 });
    assert_eq!(release(&mut script, ann), [granted_notification(cid, "a", script.last_token())]);
}

#[test]
fn cancel_removes_only_its_own_session() {
    let (mut script, [_, bob, cid]) = one_holder_two_waiters();
    assert_eq!(cancel(&mut script, cid).1, [Notification::Cancelled { session: cid, name: name("a") }]);
    assert_eq!(script.wait_queue("a"), [bob]);
}

#[test]
fn cancel_is_idempotent() {
    let (mut script, [_, bob, cid]) = one_holder_two_waiters();
    cancel(&mut script, bob);
    assert_eq!(cancel(&mut script, bob), (Reply::Cancelled, vec![]));
    assert_eq!(script.wait_queue("a"), [cid]);
}

/// etcd #9921: a waiter got the lock after its lease had expired.
#[test]
fn expired_waiter_is_not_granted() {
    let (mut script, [ann, bob, cid]) = one_holder_two_waiters();
    script.at_seconds(9).renew(ann);
    script.renew(cid);
    script.at_seconds(10);
    assert_eq!(
        release(&mut script, ann),
        [Notification::Expired { session: bob }, granted_notification(cid, "a", script.last_token())]
    );
}

/// etcd #19597: a waiter whose session had ended kept waiting until the holder left.
#[test]
fn waiter_leaves_the_queue_when_its_session_ends() {
    let (mut script, [ann, bob, cid]) = one_holder_two_waiters();
    assert_eq!(script.close(bob), [Notification::Closed { session: bob }]);
    assert_eq!(script.wait_queue("a"), [cid]);

    script.at_seconds(9).renew(ann);
    assert_eq!(script.at_seconds(10).tick(), [Notification::Expired { session: cid }]);
    assert_eq!(script.wait_queue("a"), []);
    assert_eq!(script.holder("a"), Some(ann));
}

/// Curator #566 (CURATOR-45): a retry after a lost reply created a second node, and the client waited behind
/// its own first one.
#[test]
fn retried_acquire_keeps_its_queue_position() {
    let (mut script, [_, bob, cid]) = one_holder_two_waiters();
    let before = script.snapshot();
    for wait in [Wait::Unlimited, Wait::No] {
        assert_eq!(script.acquire_within(bob, "a", wait), Reply::Queued { ahead: 0 });
    }
    assert_eq!(script.wait_queue("a"), [bob, cid]);
    assert_eq!(script.snapshot(), before);
}

/// kazoo PR 170: after a reconnection, all clients waited for a watch that did not exist.
#[test]
fn waiter_can_query_its_queue_position() {
    let (mut script, [ann, bob, cid]) = one_holder_two_waiters();
    let ask = |script: &Script, session| {
        script.table.query(Timestamp::default(), &Query::Status { session, name: name("a") })
    };
    assert_eq!(ask(&script, cid), QueryReply::Status(LockStatus::Waiting { ahead: 1 }));
    release(&mut script, ann);
    assert_eq!(ask(&script, ann), QueryReply::Status(LockStatus::NotRequested));
    assert_eq!(ask(&script, bob), QueryReply::Status(LockStatus::Held(script.last_token())));
}

#[test]
fn acquire_without_waiting_reports_held() {
    let (mut script, _) = one_holder_two_waiters();
    let ann = script.holder("a").expect("Ann");
    release(&mut script, ann);
    assert_eq!(script.acquire_within(ann, "a", Wait::No), Reply::Held);
    assert!(!script.wait_queue("a").contains(&ann));
}

#[test]
fn wait_times_out_and_later_waiters_move_up() {
    let mut script = Script::new();
    let (ann, bob, cid) = (script.open(7), script.open(8), script.open(9));
    let token = script.granted(ann, "a");
    let limit = Wait::AtMost(Duration::from_secs(5));
    assert_eq!(script.at_seconds(1).acquire_within(bob, "a", limit), Reply::Queued { ahead: 0 });
    script.acquire(cid, "a");
    assert_eq!(script.table.deadline(), Some(Timestamp::from_micros(6_000_000)));
    assert_eq!(
        script.at_seconds(5).acquire_within(bob, "a", limit),
        Reply::Queued { ahead: 0 },
        "no new limit"
    );
    let timed_out = Notification::TimedOut { session: bob, name: name("a") };
    assert_eq!(
        script.at_seconds(6).release(ann, "a", token),
        (Reply::Released, vec![timed_out, granted_notification(cid, "a", script.last_token())])
    );
}

#[test]
fn wait_that_times_out_with_the_holder_is_not_granted() {
    let (mut script, [ann, bob, cid]) = one_holder_two_waiters();
    cancel(&mut script, bob);
    script.acquire_within(bob, "a", Wait::AtMost(Duration::from_secs(10)));
    cancel(&mut script, cid);
    script.at_seconds(9).renew(bob);
    assert_eq!(
        script.at_seconds(10).tick(),
        [
            Notification::Expired { session: ann },
            Notification::Expired { session: cid },
            Notification::TimedOut { session: bob, name: name("a") },
        ]
    );
    assert_eq!(script.holder("a"), None);
}

#[test]
fn full_wait_queue_refuses_until_a_wait_ends() {
    let (mut script, [ann, bob, cid]) = one_holder_two_waiters();
    script.granted(ann, "b");
    script.acquire(bob, "b");
    script.acquire(cid, "b");
    script.granted(bob, "c");
    assert_eq!(script.acquire(cid, "c"), Reply::Full(Limit::Waiters));
    assert_eq!(script.acquire(cid, "b"), Reply::Queued { ahead: 1 }, "a retry needs no capacity");
    release(&mut script, ann);
    assert_eq!(script.acquire(cid, "c"), Reply::Queued { ahead: 0 });
    assert_eq!(
        script.table.query(Timestamp::default(), &Query::Totals),
        QueryReply::Totals(Totals { sessions: 3, locks: 3, waiters: 4 })
    );
}

#[test]
fn locks_are_listed_in_pages() {
    type Table = quorate::lock_service::LockTable<Heap<4, 64>, 1, 20, 1>;
    let mut table = Table::default();
    let mut apply = |entry, command: Command| {
        table.apply(EntryMeta::new(CommandIndex::new(entry), Timestamp::default()), &command)
    };
    apply(1, super::script::open_command(7));
    let session = SessionId::new(1);
    for lock in (0..20).rev() {
        let name = name(&format!("{lock:02}"));
        apply(100 - lock, Command::Acquire { session, name, wait: Wait::No });
    }
    let mut seen: Vec<Name> = Vec::new();
    loop {
        let after = seen.last().cloned();
        let QueryReply::Locks(page) = table.query(Timestamp::default(), &Query::Locks { after }) else {
            panic!("a page");
        };
        seen.extend(page.iter().map(|held| held.name.clone()));
        if page.len() < PAGE_LEN {
            break;
        }
    }
    assert_eq!(seen, (0..20).map(|lock| name(&format!("{lock:02}"))).collect::<Vec<_>>());
}

#[test]
fn unread_notifications_are_dropped_at_the_next_entry() {
    let (mut script, [ann, bob, cid]) = one_holder_two_waiters();
    let mut close = |entry, session| {
        let now = EntryMeta::new(CommandIndex::new(entry), Timestamp::default());
        script.table.apply(now, &Command::Close { session })
    };
    close(100, ann);
    close(101, bob);
    let notifications: Vec<_> = core::iter::from_fn(|| script.table.next_notification()).collect();
    let token = quorate::lock_service::Token::new(101);
    let changed = Notification::Changed { name: Some(name("a")) };
    assert_eq!(
        notifications,
        [Notification::Closed { session: bob }, granted_notification(cid, "a", token), changed]
    );
}
