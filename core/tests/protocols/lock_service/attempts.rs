//! Attempts at a request, and what is left when one of them is abandoned.

use super::script::{Script, name};
use core::num::NonZeroU32;
use quorate::lock_service::Grant::{Confirmed, Final, Tentative};
use quorate::lock_service::{Attempt, Command, Grant, LockOptions, Notification, Reply, SessionId, Wait};

impl Script {
    fn attempt(&mut self, session: SessionId, id: u64, grant: Grant) -> Reply {
        let options = LockOptions { attempt: Some(Attempt { id, grant }), ..LockOptions::default() };
        self.apply(Command::AcquireWith { options, session, name: name("a"), wait: Wait::Unlimited }).0
    }

    fn abandon(&mut self, session: SessionId, attempt: u64) -> (Reply, Vec<Notification>) {
        self.apply(Command::Abandon { session, name: name("a"), attempt })
    }
}

#[test]
fn attempt_releases_only_a_lock_that_no_other_one_relies_on() {
    // The requests of attempts 1 and 2 in the order of the log, and the attempt that can release the lock
    // then.
    for (requests, releasing) in [
        (&[(1, Tentative)][..], Some(1)),
        (&[(1, Tentative), (1, Confirmed), (1, Confirmed)], Some(1)),
        (&[(1, Final)], None),
        (&[(1, Tentative), (2, Tentative)], Some(2)),
        (&[(1, Tentative), (2, Final)], None),
        (&[(2, Confirmed), (1, Tentative)], Some(2)),
        (&[(2, Final), (1, Tentative)], None),
        (&[(1, Confirmed), (2, Confirmed)], None),
        (&[(1, Confirmed), (2, Final)], None),
    ] {
        for abandoned in [1, 2] {
            let mut script = Script::new();
            let ann = script.open(7);
            requests.iter().for_each(|&(id, grant)| _ = script.attempt(ann, id, grant));
            script.restart();
            script.abandon(ann, abandoned);
            assert_eq!(
                script.holder("a").is_none(),
                releasing == Some(abandoned),
                "{abandoned}: {requests:?}"
            );
        }
    }
}

#[test]
fn grant_is_final_once_any_command_has_shown_its_token() {
    for at in 0..3 {
        let mut script = Script::new();
        let session = script.open(7);
        let Reply::Granted { token } = script.attempt(session, 1, Tentative) else { panic!("it is free") };
        let commands = [
            Command::Acquire { session, name: name("a"), wait: Wait::No },
            Command::Cancel { session, name: name("a") },
            Command::Update { options: LockOptions::default(), session, name: name("a"), token },
        ];
        script.apply(commands[at].clone());
        script.abandon(session, 1);
        assert_eq!(script.holder("a"), Some(session), "{:?}", commands[at]);
    }
}

#[test]
fn only_the_latest_attempt_ends_a_wait() {
    let mut script = Script::new();
    let (ann, bob) = (script.open(7), script.open(8));
    script.granted(bob, "a");
    script.attempt(ann, 1, Final);
    script.attempt(ann, 2, Final);
    assert_eq!(script.abandon(ann, 1), (Reply::Cancelled, vec![]));
    let ended = Notification::TimedOut { session: ann, name: name("a") };
    assert_eq!(script.abandon(ann, 2), (Reply::Cancelled, vec![ended]));
}

#[test]
fn grant_is_final_if_any_waiting_request_returns_it() {
    for (first, second) in [(Final, Tentative), (Tentative, Final)] {
        let mut script = Script::new();
        let (ann, bob) = (script.open(7), script.open(8));
        script.granted(bob, "a");
        script.attempt(ann, 1, first);
        script.attempt(ann, 2, second);
        script.apply(Command::Close { session: bob });
        script.abandon(ann, 2);
        assert_eq!(script.holder("a"), Some(ann), "{first:?}");
    }
}

#[test]
fn abandoned_upgrade_keeps_the_lock() {
    let mut script = Script::new();
    let session = script.open(7);
    let options = LockOptions { max_holders: NonZeroU32::MAX, ..LockOptions::default() };
    script.apply(Command::AcquireWith { options, session, name: name("a"), wait: Wait::No });
    script.attempt(session, 1, Tentative);
    script.abandon(session, 1);
    assert_eq!(script.holder("a"), Some(session));
}

#[test]
fn entry_that_grants_a_lock_does_not_abandon_it() {
    let mut script = Script::new();
    let bob = script.open(8);
    script.granted(bob, "a");
    let ann = script.at_seconds(5).open(7);
    script.attempt(ann, 1, Tentative);
    // Bob's lease expires in this entry. The next holder would get Ann's token.
    assert!(matches!(script.at_seconds(10).abandon(ann, 1).0, Reply::Granted { .. }));
    assert_eq!(script.abandon(ann, 1).0, Reply::Released);
}
