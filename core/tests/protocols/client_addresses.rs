//! A client's session on networks that hide some addresses.

use quorate::exactly_once::{Action, Heartbeat, Input, Kind, Refusal, Remedy, Response, Session};
use quorate::{ClusterId, CommandIndex, Instant, Rng};
use std::time::Duration;

const MEMBERS: [&str; 5] = ["a", "b", "c", "d", "e"];
const HEARTBEAT: Heartbeat =
    Heartbeat { cluster: ClusterId::new(9), version: 1, index: CommandIndex::new(1) };
const NOT_READY: Input<(), ()> = Input::Response(Response::NotReady(()));
const BUSY: Input<(), ()> = Input::Response(Response::Busy(HEARTBEAT, ()));
const STALLED: Input<(), ()> = Input::Response(Response::Stalled(HEARTBEAT, ()));

/// The first input on a new connection, and its delay in milliseconds. `None` if the address is silent.
type Greeting = Option<(Input<(), ()>, u64)>;

fn ready() -> Input<(), ()> {
    Input::Response(Response::Ready(HEARTBEAT, MEMBERS.map(String::from).into()))
}

struct Client {
    session: Session<(), (), ()>,
    now: Instant,
}

impl Client {
    /// A client that has been served at an address, and has learned the members there.
    fn served_at(address: &str, seed: u64) -> Self {
        let now = Instant::default();
        let session = Session::new(now, seed, 1, vec![address.into()], Duration::from_secs(30));
        let mut client = Self { session, now };
        client.command_after(Input::Progress, |_, _| Some((ready(), 1)));
        client
    }

    /// Returns the milliseconds that a command takes after `event`. `greet` gets an address, and the
    /// milliseconds so far.
    fn command_after(&mut self, event: Input<(), ()>, mut greet: impl FnMut(&str, u64) -> Greeting) -> u64 {
        let began_at = self.now;
        self.session.handle(self.now, event);
        self.session.request(self.now, (), 1, Kind::Command).expect("there is capacity");

        loop {
            let millis = self.now.since(began_at).as_millis() as u64;
            match self.session.poll(self.now) {
                Some(Action::Connect(address)) => self.deliver(greet(&address, millis)),
                Some(Action::Send(request, _)) => self.reply(request.number, Ok(())),
                Some(Action::Complete(_, result)) => return result.map(|()| millis).expect("it is served"),
                Some(Action::Disconnect) => {}
                None => self.now = self.session.deadline(),
            }
        }
    }

    fn deliver(&mut self, greeting: Greeting) {
        let Some((input, millis)) = greeting else { return };
        let arrives_at = self.now.after(Duration::from_millis(millis));
        if arrives_at < self.session.deadline() {
            self.now = arrives_at;
            self.session.handle(self.now, input);
        }
    }

    fn reply(&mut self, number: u64, result: Result<(), Refusal<()>>) {
        self.session.handle(self.now, Input::Response(Response::Reply { number, version: 1, result }));
    }

    /// Sends a request, which the node refuses.
    fn be_refused(&mut self, remedy: Remedy) {
        let number = self.session.request(self.now, (), 1, Kind::Idempotent).expect("there is capacity");
        assert!(matches!(self.session.poll(self.now), Some(Action::Send(..))));
        self.reply(number, Err(Refusal { error: (), is_in_doubt: false, remedy }));
        assert_eq!(self.session.poll(self.now), Some(Action::Disconnect));
        self.session.cancel(number);
    }
}

#[test]
fn closed_connection_is_opened_again_at_the_balancer() {
    let mut client = Client::served_at("balancer", 1);
    for _ in 0..50 {
        client.command_after(Input::Disconnected, |address, _| {
            assert_eq!(address, "balancer");
            Some((ready(), 1))
        });
    }
}

#[test]
fn unreachable_members_add_less_than_a_second_to_an_outage() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let entrance = if seed % 2 == 0 { "balancer" } else { "a" };
        let silent_share = seed % 3;
        let mut client = Client::served_at(entrance, seed);

        for _ in 0..20 {
            let outage_millis = rng.below(1_000);
            let event = if rng.below(2) == 0 { Input::Disconnected } else { BUSY };
            let millis = client.command_after(event, |address, millis| {
                if address != entrance {
                    return (rng.below(2) >= silent_share).then_some((Input::Disconnected, 1));
                }
                let failure = [Input::Disconnected, NOT_READY, BUSY][rng.below(3) as usize].clone();
                Some((if millis < outage_millis { failure } else { ready() }, 1))
            });
            assert!(millis < outage_millis + 1_000, "seed {seed}: {millis} ms for {outage_millis} ms");
        }
    }
}

#[test]
fn request_for_another_node_returns_to_the_balancer() {
    for (remedy, max_millis) in [(Remedy::Elsewhere, 300), (Remedy::AnyOther, 1_100)] {
        let mut client = Client::served_at("balancer", 1);
        client.be_refused(remedy);
        let greet = |address: &str, _| (address == "balancer").then(|| (ready(), 1));
        assert!(client.command_after(Input::Progress, greet) < max_millis);
    }
}

#[test]
fn silent_node_behind_the_balancer_costs_one_timeout() {
    let mut client = Client::served_at("balancer", 1);
    let millis = client.command_after(NOT_READY, |address, _| (address == "balancer").then(|| (ready(), 1)));
    assert!(millis < 2_600, "{millis} ms");
}

#[test]
fn distant_members_take_over_from_the_only_proven_address() {
    for entrance in ["balancer", "a"] {
        for failure in [None, Some(Input::Disconnected), Some(NOT_READY), Some(STALLED)] {
            let mut client = Client::served_at(entrance, 1);
            let millis = client.command_after(Input::Disconnected, |address, _| {
                if address == entrance { Some((failure.clone()?, 1)) } else { Some((ready(), 400)) }
            });
            assert!(millis < 3_000, "{entrance}, {failure:?}: {millis} ms");
        }
    }
}

#[test]
fn restored_copy_does_not_hurry_the_search_for_the_original() {
    let index = CommandIndex::new(1_800_000_000 << 20);
    let copy = Heartbeat { cluster: HEARTBEAT.cluster.successor(index.to_log()), version: 1, index };

    let mut client = Client::served_at("balancer", 1);
    client.command_after(Input::Disconnected, |address, _| match address {
        "balancer" => Some((Input::Response(Response::Ready(copy, Vec::new())), 1)),
        "e" => Some((ready(), 1_500)),
        _ => None,
    });
    assert_eq!(client.session.cluster(), Some(HEARTBEAT.cluster));
}
