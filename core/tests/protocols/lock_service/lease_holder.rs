//! The holder of a lease, with a real lock table.

use super::script::{Script, TTL, name};
use core::time::Duration;
use quorate::Instant;
use quorate::lock_service::lease_holder::{Action, Call, Input, LeaseHolder, Reason, Status};
use quorate::lock_service::{Limit, Ttl, Wait};

const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// A holder that wants the lock "printer", and its clock.
struct Client {
    holder: LeaseHolder,
    script: Script,
    now: Instant,
    wait: Wait,
}

impl Client {
    fn new() -> Self {
        let (now, ttl) = (Instant::default(), Ttl::new(TTL).expect("within the limits"));
        let holder = LeaseHolder::new(now, 7, ttl, OPEN_TIMEOUT);
        Self { holder, script: Script::new(), now, wait: Wait::Unlimited }
    }

    fn at_millis(&mut self, millis: u64) -> &mut Self {
        self.now = Instant::from_micros(millis * 1_000);
        self
    }

    fn call(&mut self) -> Call {
        self.holder.poll(self.now).expect("a call is due")
    }

    /// Executes a call, and returns the reply that is on its way.
    fn execute(&mut self, call: Call) -> Input {
        Input::Replied(call, self.script.apply(call.command(&name("printer"), self.wait)).0)
    }

    fn send(&mut self) -> Input {
        let call = self.call();
        self.execute(call)
    }

    fn handle(&mut self, input: Input) -> Status {
        self.holder.handle(self.now, input);
        self.holder.status()
    }

    /// Executes all calls that are due.
    fn run(&mut self) -> Status {
        while let Some(call) = self.holder.poll(self.now) {
            let reply = self.execute(call);
            self.handle(reply);
        }
        self.holder.status()
    }

    /// Fails all calls until the holder finishes. Returns their number.
    fn fail_all(&mut self, failure: fn(Call) -> Input) -> usize {
        let mut count = 0;
        while let Some(deadline) = self.holder.deadline() {
            self.now = deadline;
            if let Some(call) = self.holder.poll(deadline) {
                self.handle(failure(call));
                count += 1;
            }
        }
        count
    }

    fn release(&mut self) -> Status {
        self.holder.release(self.now);
        self.holder.status()
    }

    fn sessions(&self) -> u32 {
        self.script.table.totals().sessions
    }
}

#[test]
fn lease_runs_from_the_sending_of_its_renewal() {
    let mut client = Client::new();
    client.run();
    assert_eq!(client.holder.deadline(), Some(Instant::from_micros(2_400_000)));
    let renewed = client.at_millis(3_000).send();
    let status = client.at_millis(5_000).handle(renewed);
    assert_eq!(status.remaining(client.now), Duration::from_millis(7_900));
}

#[test]
fn grant_brings_a_rare_renewal_forward() {
    let mut client = Client::new();
    client.holder = client.holder.renewing_rarely();
    let opened = client.send();
    client.handle(opened);
    let granted = client.send();
    assert_eq!(client.holder.deadline(), Some(Instant::from_micros(7_400_000)));
    client.at_millis(5_000).handle(granted);
    assert_eq!(client.run().remaining(client.now), Duration::from_millis(9_900));
    assert_eq!(client.holder.deadline(), Some(Instant::from_micros(8_233_333)));
}

#[test]
fn copy_of_the_status_has_no_time_left_after_a_suspend() {
    let mut client = Client::new();
    let status = client.run();
    assert!(status.remaining(client.at_millis(9_900).now).is_zero());
    assert_eq!(client.release(), Status::Closing(Reason::Lapsed));
    assert_eq!((client.run(), client.sessions()), (Status::Closed(Reason::Lapsed), 0));
}

#[test]
fn reply_after_the_lease_has_expired_does_not_count() {
    // The reply is that to the open, to the acquire, and to a renewal.
    for late in 0..3 {
        let mut client = Client::new();
        for _ in 0..late {
            let reply = client.send();
            client.handle(reply);
        }
        let reply = client.at_millis(late / 2 * 3_000).send();
        assert_eq!(client.at_millis(9_900).handle(reply), Status::Closing(Reason::Lapsed));
    }
}

#[test]
fn release_at_any_point_leaves_nothing_behind() {
    // The call is the open, the acquire, and a renewal. It has taken effect or not, and its reply may be
    // lost.
    for (earlier, outcome) in (0..3).flat_map(|earlier| (0..8).map(move |outcome| (earlier, outcome))) {
        let mut client = Client::new();
        for _ in 0..earlier {
            let reply = client.send();
            client.handle(reply);
        }
        let call = client.at_millis(earlier / 2 * 3_000).call();
        let input = match outcome / 2 {
            0 => client.execute(call),
            1 => Input::Refused(call),
            2 => Input::InDoubt(call),
            _ => {
                client.execute(call);
                Input::InDoubt(call)
            }
        };
        if outcome % 2 == 0 {
            client.release();
        }
        client.handle(input);
        client.release();
        let status = client.at_millis(3_200).run();
        assert_eq!((status, client.sessions()), (Status::Closed(Reason::Released), 0), "{earlier} {outcome}");
    }
}

#[test]
fn refusal_does_not_end_the_doubt_about_an_earlier_open() {
    let mut client = Client::new();
    let first = client.call();
    client.execute(first);
    client.handle(Input::InDoubt(first));
    let second = client.at_millis(200).call();
    client.release();
    assert_eq!(client.handle(Input::Refused(second)), Status::Closing(Reason::Released));
    client.at_millis(400).run();
    assert_eq!(client.sessions(), 0);
}

#[test]
fn release_opens_no_session_if_none_can_exist() {
    assert_eq!(Client::new().release(), Status::Closed(Reason::Released));
    let mut client = Client::new();
    let open = client.call();
    client.release();
    assert_eq!(client.handle(Input::Refused(open)), Status::Closed(Reason::Released));
}

#[test]
fn retries_end_without_a_cluster() {
    let [mut refused, mut in_doubt, mut holding] = [(); 3].map(|()| Client::new());
    holding.run();
    assert_eq!(refused.fail_all(Input::Refused), 3 * 64);
    assert_eq!(refused.holder.status(), Status::Closed(Reason::Unavailable));
    assert_eq!(in_doubt.fail_all(Input::InDoubt), 4 * 64);
    assert_eq!(in_doubt.holder.status(), Status::Abandoned(Reason::Unavailable));
    assert_eq!(holding.fail_all(Input::InDoubt), 48 + 64);
    assert_eq!(holding.holder.status(), Status::Abandoned(Reason::Lapsed));
}

#[test]
fn waiter_learns_of_its_grant_with_or_without_the_notification() {
    for is_missed in [false, true] {
        let mut client = Client::new();
        let other = client.script.open(8);
        client.script.granted(other, "printer");
        assert_eq!(client.run(), Status::Pending);
        let notifications = client.script.close(other);
        let (session, granted) = Input::from_notification(&notifications[1]).expect("it is about a session");
        assert_eq!(Some(session), client.holder.session());
        client.handle(if is_missed { Input::NotificationsMissed } else { granted });
        let Status::Held { token, .. } = client.run() else { panic!("it is granted") };
        assert_eq!(Some(token), client.script.token("printer"));
    }
}

#[test]
fn lease_is_renewed_while_the_acquire_is_in_flight() {
    let mut client = Client::new();
    let opened = client.send();
    client.handle(opened);
    assert!(matches!(client.call().action, Action::Acquire(_)));
    assert!(matches!(client.at_millis(2_400).call().action, Action::Renew(_)));
}

#[test]
fn holder_ends_with_the_reason_of_the_table() {
    let mut denied = Client { wait: Wait::No, ..Client::new() };
    let other = denied.script.open(8);
    denied.script.granted(other, "printer");
    assert_eq!((denied.run(), denied.sessions()), (Status::Closed(Reason::Denied), 1));

    let mut full = Client::new();
    let _ = [1, 2, 3].map(|other| full.script.open(other));
    assert_eq!(full.run(), Status::Closed(Reason::Full(Limit::Sessions)));

    let mut closed = Client::new();
    closed.run();
    closed.script.close(closed.holder.session().expect("it holds the lock"));
    assert_eq!(closed.at_millis(2_400).run(), Status::Closed(Reason::SessionEnded));
}
