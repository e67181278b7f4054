//! An operator breaks one lock.

use super::script::{Script, TTL, granted_notification, name, open_command};
use quorate::Rng;
use quorate::lock_service::{Command, Notification, Reply, SessionId, Token, Wait};
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn other_locks_stay_until_the_lease_ends() {
    let mut script = Script::new();
    let [ann, bob] = [1, 2].map(|client| script.open(client));
    for lock in ["report", "payments"] {
        script.granted(ann, lock);
        script.acquire(bob, lock);
    }

    let broken = script.at_seconds(1).break_lock("report");
    assert_eq!(broken, (true, vec![granted_notification(bob, "report", script.last_token())]));
    assert_eq!(script.changed, Some(Some(name("report"))));

    script.restart();
    assert_eq!(script.at_seconds(9).renew(ann), Reply::SessionExpired);
    assert_eq!(script.renew(bob), Reply::Renewed);
    assert_eq!(script.holder("payments"), Some(ann));
    script.at_seconds(10).tick();
    assert_eq!(script.holder("payments"), Some(bob));
}

#[test]
fn broken_session_gets_no_further_lock() {
    let mut script = Script::new();
    let [ann, bob] = [1, 2].map(|client| script.open(client));
    script.granted(ann, "report");
    script.granted(bob, "payments");
    script.acquire(ann, "payments");

    let timed_out = Notification::TimedOut { session: ann, name: name("payments") };
    assert_eq!(script.break_lock("report"), (true, vec![timed_out]));
    assert_eq!(script.acquire(ann, "report"), Reply::SessionExpired);
    assert_eq!(script.break_lock("report"), (false, vec![]));
}

#[test]
fn client_of_a_broken_session_opens_a_new_one() {
    let mut script = Script::new();
    let old = script.open(1);
    script.granted(old, "report");
    let token = script.granted(old, "payments");
    script.break_lock("report");

    let new = script.open(1);
    script.restart();
    assert_ne!(new, old);
    assert_eq!(script.open(1), new);
    assert_eq!(script.acquire_within(new, "payments", Wait::No), Reply::Held);
    assert_eq!(script.release(old, "payments", token).0, Reply::Released);
}

#[test]
fn grant_of_the_same_entry_is_not_broken() {
    let mut script = Script::new();
    let ann = script.open(1);
    script.granted(ann, "report");
    let [bob, eve] = [2, 3].map(|client| script.at_seconds(5).open(client));
    script.acquire(bob, "report");
    script.acquire(eve, "report");

    assert!(!script.at_seconds(10).break_lock("report").0);
    assert_eq!(script.holder("report"), Some(bob));
}

const LOCKS: [&str; 3] = ["a", "b", "c"];

/// What clients may believe, from the replies and notifications alone.
#[derive(Default)]
struct Beliefs {
    /// The second until which each session may rely on its locks.
    lease_ends: BTreeMap<SessionId, u64>,
    holders: BTreeMap<&'static str, (SessionId, Token)>,
    broken: BTreeSet<SessionId>,
}

impl Beliefs {
    fn on_granted(&mut self, second: u64, lock: &'static str, session: SessionId, token: Token) {
        assert!(!self.broken.contains(&session), "a broken session gets {lock}");
        if let Some((earlier, earlier_token)) = self.holders.insert(lock, (session, token))
            && earlier != session
        {
            assert!(self.lease_ends[&earlier] <= second, "{lock} has two holders");
            assert!(earlier_token < token);
        }
    }

    fn on_notifications(&mut self, second: u64, notifications: &[Notification]) {
        for notification in notifications {
            if let Notification::Granted { session, name: granted, token } = notification {
                let lock = LOCKS.into_iter().find(|lock| name(lock) == *granted).expect("one of ours");
                self.on_granted(second, lock, *session, *token);
            }
        }
    }
}

#[test]
fn no_lock_has_two_holders_unless_it_was_broken() {
    let mut breaks_beside_other_locks = 0;

    for seed in 0..500 {
        let mut rng = Rng::new(seed);
        let mut script = Script::new();
        let mut beliefs = Beliefs::default();
        let mut sessions = [SessionId::NONE; 3];
        let mut second = 0;

        for _ in 0..100 {
            second += rng.below(3) / 2;
            let client = rng.below(3);
            let session = &mut sessions[client as usize];
            let lock = LOCKS[rng.below(3) as usize];
            let command = match rng.below(12) {
                0..=2 => Some(open_command(client)),
                3..=5 => Some(Command::Renew { session: *session }),
                6..=10 => {
                    Some(Command::Acquire { session: *session, name: name(lock), wait: Wait::Unlimited })
                }
                _ => None,
            };

            // The grants of an expiry come first, so that the holder of a broken lock is known.
            let mut notifications = script.at_seconds(second).tick();
            beliefs.on_notifications(second, &notifications);

            if let Some(command) = command {
                let reply;
                (reply, notifications) = script.apply(command);
                if let Reply::Opened { session: opened } = reply {
                    *session = opened;
                }
                match reply {
                    Reply::Opened { .. } | Reply::Renewed => {
                        assert!(!beliefs.broken.contains(session), "a broken session is renewed");
                        beliefs.lease_ends.insert(*session, second + TTL.as_secs());
                    }
                    Reply::Granted { token } => beliefs.on_granted(second, lock, *session, token),
                    _ => {}
                }
            } else {
                let was_held;
                (was_held, notifications) = script.break_lock(lock);
                if was_held && let Some((holder, _)) = beliefs.holders.remove(lock) {
                    beliefs.broken.insert(holder);
                    let has_other_lock = beliefs.holders.values().any(|(other, _)| *other == holder);
                    breaks_beside_other_locks += u32::from(has_other_lock);
                }
            }
            beliefs.on_notifications(second, &notifications);
            script.restart();
        }
    }
    assert!(breaks_beside_other_locks > 500, "{breaks_beside_other_locks}");
}
