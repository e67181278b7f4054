//! A client's session against the table of executions, over connections that fail at any point.

use quorate::exactly_once::{
    Action, Cause, CommandId, CommandName, Executions, Failure, Heartbeat, Input, KeyLimits, Kind,
    MAX_REQUESTS, Precedent, Refusal, Remedy, Request, Response, Session, WINDOW_BYTES,
};
use quorate::{ClusterId, CommandIndex, Instant, Rng, codec};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

type Client = Session<u64, CommandIndex, ()>;

const TIMEOUT: Duration = Duration::from_secs(10);

const CLUSTER: ClusterId = ClusterId::new(9);
/// The first index of a cluster that was restored in 2027.
const RESTORED_AT: CommandIndex = CommandIndex::new(1_800_000_000 << 20);

const fn heartbeat(index: u64) -> Heartbeat {
    Heartbeat { cluster: CLUSTER, version: 1, index: CommandIndex::new(index) }
}

const fn successor() -> Heartbeat {
    Heartbeat { cluster: CLUSTER.successor(RESTORED_AT.to_log()), version: 1, index: RESTORED_AT }
}

fn failure(cause: Cause, is_in_doubt: bool) -> Result<CommandIndex, Failure<()>> {
    Err(Failure { error: None, cause, is_in_doubt })
}

fn ready(index: u64, nodes: &[&str]) -> Input<CommandIndex, ()> {
    let nodes = nodes.iter().map(ToString::to_string).collect();
    Input::Response(Response::Ready(heartbeat(index), nodes))
}

fn refusal(number: u64, remedy: Remedy) -> Input<CommandIndex, ()> {
    Input::Response(Response::Reply {
        number,
        version: 1,
        result: Err(Refusal { error: (), is_in_doubt: false, remedy }),
    })
}

/// A session whose nodes are all ready.
struct Script(Client, Instant, Vec<String>);

impl Script {
    /// A session with a command in flight, which has the number 1. It knows the nodes "seed", "a" and "b".
    fn with_command() -> Self {
        let mut script = Self::new();
        script.request(Kind::Command);
        assert!(matches!(script.next(), Action::Send(..)));
        script
    }

    fn request(&mut self, kind: Kind) -> u64 {
        self.0.request(self.1, 7, 1, kind).expect("there is capacity")
    }

    fn respond(&mut self, response: Response<CommandIndex, ()>) {
        self.0.handle(self.1, Input::Response(response));
    }

    fn new() -> Self {
        Self(
            Client::new(Instant::default(), 1, 1, vec!["seed".into()], TIMEOUT),
            Instant::default(),
            Vec::new(),
        )
    }

    /// Waits for the next request or outcome.
    fn next(&mut self) -> Action<u64, CommandIndex, ()> {
        self.next_with(|_, index| ready(index, &["a", "b"]))
    }

    /// The same, among nodes that greet the session as this function says, given their address and an index.
    fn next_with(
        &mut self,
        greet: impl Fn(&str, u64) -> Input<CommandIndex, ()>,
    ) -> Action<u64, CommandIndex, ()> {
        loop {
            match self.0.poll(self.1) {
                Some(Action::Connect(address)) => {
                    self.0.handle(self.1, greet(&address, self.2.len() as u64 + 1));
                    self.2.push(address);
                }
                Some(Action::Disconnect) => {}
                Some(action) => return action,
                None => self.1 = self.0.deadline(),
            }
        }
    }
}

#[test]
fn session_learns_the_members_and_asks_each_before_it_gives_up() {
    let mut script = Script::new();
    let number = script.0.request(script.1, 7, 1, Kind::Idempotent).expect("there is capacity");
    while let Action::Send(..) = script.next() {
        script.0.handle(script.1, refusal(number, Remedy::AnyOther));
    }
    assert_eq!(script.2, ["seed", "a", "b", "seed"]);
}

#[test]
fn request_beyond_the_window_waits_and_times_out_without_an_effect() {
    let mut script = Script::with_command();
    script.0.set_window(2);
    let kinds = [Kind::LongPoll, Kind::Idempotent, Kind::Command, Kind::Command];
    let [poll, query, next, last] = kinds.map(|kind| script.request(kind));
    let sent = |script: &mut Script| {
        let actions = std::iter::from_fn(|| script.0.poll(script.1));
        Vec::from_iter(actions.filter_map(|action| match action {
            Action::Send(request, _) => Some(request.number),
            _ => None,
        }))
    };
    assert_eq!(sent(&mut script), [poll, query]);

    let renewal = script.request(Kind::Urgent);
    assert_eq!(sent(&mut script), [renewal]);
    script.respond(Response::Reply { number: query, version: 1, result: Ok(CommandIndex::new(1)) });
    assert_eq!(sent(&mut script), [next]);

    script.1 = script.1.after(TIMEOUT);
    let outcomes = Vec::from_iter((0..5).map(|_| script.next()));
    assert!(outcomes.contains(&Action::Complete(next, failure(Cause::TimedOut, true))));
    assert!(outcomes.contains(&Action::Complete(last, failure(Cause::TimedOut, false))));
}

#[test]
fn each_request_of_a_run_has_its_own_outcome() {
    let mut script = Script::new();
    script.0.set_window(4);
    script.0.request_run(script.1, 7, 6, 60, Kind::Command);
    let sent = |action| match action {
        Action::Send(Request { number, id: Some(CommandId { name, .. }), .. }, part) => {
            let CommandName::Numbered { sequence, acknowledged, .. } = name else { panic!("{name:?}") };
            (number, sequence, acknowledged, part)
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(sent(script.next()), (1, 1, 0, 0..4));

    script.0.handle(script.1, refusal(2, Remedy::Final));
    let refused = Failure { error: Some(()), cause: Cause::Refused, is_in_doubt: false };
    assert_eq!(script.next(), Action::Complete(2, Err(refused)));
    script.0.cancel(3);
    script.0.cancel(5);
    assert_eq!(sent(script.next()), (6, 6, 0, 5..6));

    let answers = [11, 12, 13, 14].map(CommandIndex::new);
    script.respond(Response::Answers { number: 1, version: 1, answers: answers.into() });
    assert_eq!(
        [script.next(), script.next()],
        [1, 4].map(|n| Action::Complete(n, Ok(CommandIndex::new(10 + n))))
    );
    // The node is silent, so the last command goes to the next one.
    assert_eq!(sent(script.next()), (6, 6, 5, 5..6));
}

#[test]
fn limit_of_a_session_counts_the_requests_of_a_run() {
    let mut script = Script::new();
    script.0.request_run(script.1, 7, MAX_REQUESTS - 3, 1, Kind::Command);
    assert_eq!(script.0.capacity(&Kind::Command), 3);
}

#[test]
fn renewal_does_not_wait_for_the_pause_after_a_refusal() {
    let mut script = Script::with_command();
    script.0.handle(script.1, refusal(1, Remedy::Later));
    let renewal = script.request(Kind::Urgent);
    assert!(matches!(script.0.poll(script.1), Some(Action::Send(request, _)) if request.number == renewal));

    // A renewal that is refused itself does wait.
    script.0.handle(script.1, refusal(renewal, Remedy::Later));
    assert_eq!(script.0.poll(script.1), None);
}

#[test]
fn command_keeps_the_index_that_its_caller_has_chosen() {
    let mut script = Script::new();
    let since = CommandIndex::new(0);
    let number = script.request(Kind::KeyedSince("rent".into(), since));
    let Action::Send(request, _) = script.next() else { panic!("the node is ready") };
    assert_eq!(request.id, Some(CommandId { since, name: CommandName::Key("rent".into()) }));

    script.0.handle(script.1, refusal(number, Remedy::NewId));
    assert!(matches!(script.next(), Action::Complete(_, Err(Failure { cause: Cause::Refused, .. }))));
}

#[test]
fn request_for_another_node_lets_the_others_finish() {
    let mut script = Script::new();
    let [bad, good] =
        [1, 2].map(|call| script.0.request(script.1, call, 1, Kind::Command).expect("there is capacity"));
    let _sent = (script.next(), script.next());
    script.0.handle(script.1, refusal(bad, Remedy::AnyOther));
    assert_eq!(script.0.poll(script.1), None);
    script.0.handle(
        script.1,
        Input::Response(Response::Reply { number: good, version: 1, result: Ok(CommandIndex::new(7)) }),
    );
    assert_eq!(script.next(), Action::Complete(good, Ok(CommandIndex::new(7))));
    assert!(matches!(script.next(), Action::Send(Request { call: 1, .. }, _)) && script.2.len() == 2);
}

#[test]
fn command_does_not_acknowledge_an_earlier_one_without_a_reply() {
    let mut script = Script::new();
    for call in [1, 2] {
        script.0.request(script.1, call, 1, Kind::Command).expect("there is capacity");
        let Action::Send(Request { id: Some(id), .. }, _) = script.next() else { panic!("it is sent") };
        assert!(matches!(id.name, CommandName::Numbered { acknowledged: 0, .. }), "{id:?}");
    }
}

#[test]
fn refusal_of_the_log_ends_the_doubt_and_no_other_does() {
    for (remedy, is_in_doubt) in [(Remedy::Final, false), (Remedy::None, true), (Remedy::NewId, true)] {
        let mut script = Script::new();
        let number = script.0.request(script.1, 7, 1, Kind::Command).expect("there is capacity");
        // The first node is silent.
        assert_eq!(script.next(), script.next());
        script.0.handle(script.1, refusal(number, remedy));
        let failure = Failure { error: Some(()), cause: Cause::Refused, is_in_doubt };
        assert_eq!(script.next(), Action::Complete(number, Err(failure)));
    }
}

#[test]
fn session_limits_its_requests_and_the_bytes_in_flight() {
    let (mut script, now) = (Script::new(), Instant::default());
    let taken =
        (0..).take_while(|call| script.0.request(now, *call, WINDOW_BYTES / 512, Kind::Command).is_ok());
    assert_eq!(taken.count(), MAX_REQUESTS);
    script.next();
    assert_eq!(std::iter::from_fn(|| script.0.poll(now)).count(), 511);
    script.0.request(now, 9999, 1, Kind::Urgent).expect("it has a reserve");
    assert!(matches!(script.0.poll(now), Some(Action::Send(Request { call: 9999, .. }, _))));
}

fn greeting(heartbeat: Heartbeat) -> Input<CommandIndex, ()> {
    Input::Response(Response::Ready(heartbeat, Vec::new()))
}

#[test]
fn session_sends_nothing_to_an_unrelated_cluster() {
    let other = ClusterId::new(u64::MAX);
    for (cluster, index) in
        [(other, CommandIndex::new(5)), (other.successor(RESTORED_AT.to_log()), RESTORED_AT)]
    {
        let mut script = Script::with_command();
        let outcome = script.next_with(|_, _| greeting(Heartbeat { cluster, version: 1, index }));
        assert_eq!(outcome, Action::Complete(1, failure(Cause::OtherCluster, true)));
    }
}

#[test]
fn outage_beside_an_unrelated_cluster_is_a_timeout() {
    let mut script = Script::with_command();
    let stranger = Heartbeat { cluster: ClusterId::new(u64::MAX), ..heartbeat(5) };
    let greet = |address: &str, _| match address {
        "a" => greeting(stranger),
        _ => Input::Response(Response::NotReady(())),
    };
    assert_eq!(script.next_with(greet), Action::Complete(1, failure(Cause::TimedOut, true)));
}

#[test]
fn session_follows_a_successor_and_never_returns() {
    let mut script = Script::with_command();
    let outcome = script.next_with(|_, _| greeting(successor()));
    assert_eq!(outcome, Action::Complete(1, failure(Cause::Restored, true)));
    script.0.on_restore_reported();

    let number = script.request(Kind::Command);
    assert!(matches!(script.next(), Action::Send(..)));
    assert_eq!(script.next(), Action::Complete(number, failure(Cause::OtherCluster, true)));
}

#[test]
fn session_prefers_its_cluster_to_a_restored_copy() {
    let mut script = Script::with_command();
    let greet = |address: &str, index| if address == "b" { ready(index, &[]) } else { greeting(successor()) };
    assert!(matches!(script.next_with(greet), Action::Send(..)));
    assert_eq!((script.0.cluster(), script.2.concat()), (Some(CLUSTER), "seedab".into()));
}

#[test]
fn idle_session_reports_a_restore_until_a_caller_has_seen_it() {
    let mut script = Script::with_command();
    script.0.cancel(1);
    script.0.handle(script.1, Input::Disconnected);
    for background in [Kind::Urgent, Kind::LongPoll].map(|kind| script.request(kind)) {
        let outcome = script.next_with(|_, _| greeting(successor()));
        assert!(matches!(outcome, Action::Complete(number, Err(_)) if number == background));
    }

    for number in [(); 2].map(|()| script.request(Kind::Command)) {
        assert_eq!(script.next(), Action::Complete(number, failure(Cause::Restored, false)));
    }

    script.0.on_restore_reported();
    let number = script.request(Kind::Command);
    assert!(matches!(script.next(), Action::Send(request, _) if request.number == number));
}

#[test]
fn session_of_an_earlier_release_gets_no_answer_of_a_later_version() {
    let mut script = Script::with_command();
    script.respond(Response::Reply { number: 1, version: 2, result: Ok(CommandIndex::new(7)) });
    assert_eq!(script.next(), Action::Complete(1, failure(Cause::Outdated(2), true)));

    let number = script.request(Kind::Command);
    assert_eq!(script.next(), Action::Complete(number, failure(Cause::Outdated(2), false)));
}

#[test]
fn slow_query_stays_with_its_node_and_the_others_move() {
    let mut script = Script::new();
    let [slow, waiting] = [(); 2].map(|()| script.request(Kind::Idempotent));
    let _sent = (script.next(), script.next());
    script.respond(Response::Slow(slow));

    assert_eq!(script.next(), Action::Complete(slow, failure(Cause::Slow, true)));
    assert!(matches!(script.next(), Action::Send(request, _) if request.number == waiting));
}

#[test]
fn stalled_node_gets_only_urgent_requests() {
    let mut script = Script::new();
    let stalled = |_: &str, index| Input::Response(Response::Stalled(heartbeat(index), ()));
    let command = script.request(Kind::Command);
    let renewal = script.request(Kind::Urgent);
    assert!(matches!(script.next_with(stalled), Action::Send(request, _) if request.number == renewal));

    script.respond(Response::Reply { number: renewal, version: 1, result: Ok(CommandIndex::new(7)) });
    assert_eq!(script.next_with(stalled), Action::Complete(renewal, Ok(CommandIndex::new(7))));
    assert_eq!(script.next_with(stalled), Action::Complete(command, failure(Cause::TimedOut, false)));
}

#[test]
fn busy_node_is_left_soon_despite_an_urgent_request() {
    let mut script = Script::with_command();
    script.request(Kind::Urgent);
    script.respond(Response::Busy(heartbeat(1), ()));
    let began_at = script.1;

    let sent = [(); 3].map(|()| script.next());
    assert!(matches!(&sent, [_, _, Action::Send(command, _)] if command.number == 1), "{sent:?}");
    assert!(script.1.since(began_at) < Duration::from_millis(250));
}

/// Records a command. The table has space for two keys, which expire at once.
fn record<const ROWS: usize>(
    table: &mut Executions<ROWS>,
    id: &CommandId,
    command: &[u8],
    index: CommandIndex,
) -> Vec<CommandIndex> {
    let mut limits = KeyLimits::default();
    limits.retention = Duration::ZERO;
    limits.table_bytes = 2 * KeyLimits::KEY_BYTES;
    table.record(id, [(index, command)], Default::default(), limits).expect("all keys have expired")
}

#[test]
fn other_command_under_the_same_number_is_a_conflict() {
    let name = CommandName::Numbered { client: 9, sequence: 1, acknowledged: 0 };
    let id = CommandId { since: CommandIndex::new(2), name };
    let mut table = <Executions>::default();
    record(&mut table, &id, b"add 1", CommandIndex::new(6));
    assert_eq!(table.find(&id, b"add 100"), Precedent::Conflict);
}

#[test]
fn messages_and_table_have_their_golden_bytes() {
    fn bytes(value: &impl serde::Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        codec::encode(value, &mut bytes).map(|()| bytes).expect("a vector is never full")
    }
    let name = CommandName::Numbered { client: 9, sequence: 4, acknowledged: 3 };
    let id = CommandId { since: CommandIndex::new(2), name };
    assert_eq!(bytes(&Request { number: 5, id: Some(id.clone()), call: 7_u8 }), [5, 1, 2, 0, 9, 4, 3, 7]);
    let responses = [ready(2, &["a"]), refusal(5, Remedy::NewId)].map(|input| match input {
        Input::Response(response) => bytes(&response),
        other => panic!("{other:?}"),
    });
    assert_eq!(responses, [&[0, 9, 1, 2, 1, 1, b'a'][..], &[2, 5, 1, 1, 0, 5]]);
    let others = [Response::<(), ()>::Stalled(heartbeat(2), ()), Response::Slow(5)];
    assert_eq!(bytes(&others), [3, 9, 1, 2, 4, 5]);
    assert_eq!(bytes(&Response::<(), ()>::Busy(heartbeat(2), ())), [5, 9, 1, 2]);
    let answers = Response::<u8, ()>::Answers { number: 5, version: 1, answers: vec![3, 4] };
    assert_eq!(bytes(&answers), [8, 5, 1, 2, 3, 4]);
    let mut table = <Executions>::default();
    record(&mut table, &id, b"", CommandIndex::new(6));
    let hash = bytes(&codec::digest(""));
    assert_eq!(bytes(&table), [&[1, 9, 0, 6, 3, 1, 6, 9, 1, 9, 4, 6], &*hash, &[0; 5]].concat());
}

/// Clients and a log with a table so small that it forgets all the time. Requests reach it in any order.
#[derive(Default)]
struct World {
    table: Executions<6>,
    last: CommandIndex,
    /// With their client, and the number of their connection.
    in_flight: Vec<(usize, u64, Request<u64>)>,
    executed: BTreeMap<u64, CommandIndex>,
    /// The entries whose replies a node would still have.
    replies: BTreeSet<CommandIndex>,
    without_effect: BTreeSet<u64>,
}

impl World {
    fn execute(&mut self, request: &Request<u64>) -> Result<CommandIndex, Refusal<()>> {
        let (id, command) = (request.id.as_ref().expect("it is a command"), request.call.to_le_bytes());
        self.last = self.last.next();
        match self.table.find(id, &command) {
            Precedent::None => {
                assert!(!self.without_effect.contains(&request.call), "a refused command has no effect");
                assert_eq!(
                    self.executed.insert(request.call, self.last),
                    None,
                    "no command is applied twice"
                );
                self.replies.insert(self.last);
                record(&mut self.table, id, &command, self.last)
                    .iter()
                    .for_each(|old| assert!(self.replies.remove(old)));
                assert!(self.replies.len() <= 6 + 2, "the replies are bounded");
                Ok(self.last)
            }
            Precedent::Executed(index) => Ok(*self.replies.get(&index).expect("its reply is kept")),
            Precedent::Unknown => Err(Refusal { error: (), is_in_doubt: false, remedy: Remedy::NewId }),
            Precedent::Conflict => panic!("each command has its own key"),
        }
    }
}

#[test]
fn commands_take_effect_once_whatever_the_table_forgets() {
    let mut outcomes = [0; 3];
    for seed in 0..1000 {
        let (mut rng, mut now, mut world) = (Rng::new(seed), Instant::default(), World::default());
        let new = |seed| (Client::new(now, seed, 1, vec!["a".into()], TIMEOUT), 0, BTreeMap::new());
        let mut clients = [(); 4].map(|()| new(rng.next()));
        for call in 0..600 {
            now = now.after(Duration::from_millis(rng.below(seed % 5 * 60 + 2)));
            let at = rng.below(4) as usize;
            let (client, _, calls) = &mut clients[at];
            match rng.below(12) {
                0 | 1 => {
                    let kind = if rng.below(4) == 0 { Kind::Keyed(call.to_string()) } else { Kind::Command };
                    let count = if kind == Kind::Command { 1 + rng.below(3) } else { 1 };
                    let first = client.request_run(now, 3 * call, count as usize, 1, kind);
                    calls.extend((0..count).map(|offset| (first + offset, 3 * call + offset)));
                }
                2 => client.handle(now, Input::Disconnected),
                3..6 => client.handle(now, ready(world.last.get(), &[])),
                _ if !world.in_flight.is_empty() => {
                    let (at, connection, request) =
                        world.in_flight.remove(rng.below(world.in_flight.len() as u64) as usize);
                    let reply = Response::Reply {
                        number: request.number,
                        version: 1,
                        result: world.execute(&request),
                    };
                    if clients[at].1 == connection {
                        clients[at].0.handle(now, Input::Response(reply));
                    }
                }
                _ => {}
            }
            let (client, connection, calls) = &mut clients[at];
            while let Some(action) = client.poll(now) {
                match action {
                    Action::Connect(_) | Action::Disconnect => *connection += 1,
                    Action::Send(Request { number, mut id, call }, part) => {
                        for (number, offset) in (number..).zip(part) {
                            let request = Request { number, id: id.clone(), call: call + offset as u64 };
                            world.in_flight.push((at, *connection, request));
                            id.as_mut().expect("it is a command").advance(1);
                        }
                    }
                    Action::Complete(number, result) => {
                        let call = calls.remove(&number).expect("a request ends once");
                        let executed = world.executed.get(&call).copied();
                        outcomes[result.as_ref().map_or_else(|it| 1 + usize::from(it.is_in_doubt), |_| 0)] +=
                            1;
                        match result {
                            Ok(index) => assert_eq!(Some(index), executed, "a reply is the first one"),
                            Err(Failure { is_in_doubt: true, .. }) => {}
                            Err(_) => assert!(executed.is_none() && world.without_effect.insert(call)),
                        }
                    }
                }
            }
            assert!(client.deadline() > now, "a session does not spin");
        }
    }
    assert!(outcomes.iter().all(|count| *count > 100), "{outcomes:?}");
}

#[test]
fn redirected_client_uses_only_the_named_cluster() {
    let now = Instant::default();
    let mut client = Client::new(now, 1, 1, Vec::new(), TIMEOUT);
    client.request(now, 7, 1, Kind::Command).expect("there is capacity");
    assert_eq!(client.poll(now), None);

    client.redirect(now, ClusterId::new(u64::MAX), vec!["a".into()]);
    client.redirect(now, CLUSTER, vec!["a".into(), "b".into()]);
    assert_eq!(client.poll(now), Some(Action::Connect("a".into())));
    let unrelated = Heartbeat { cluster: ClusterId::new(u64::MAX), ..heartbeat(1) };
    client.handle(now, Input::Response(Response::Ready(unrelated, Vec::new())));
    assert_eq!(client.poll(now), Some(Action::Disconnect));

    let now = client.deadline();
    assert_eq!(client.poll(now), Some(Action::Connect("b".into())));
    client.handle(now, ready(1, &[]));
    assert!(matches!(client.poll(now), Some(Action::Send(..))));
}

#[test]
fn redirected_client_leaves_a_replaced_cluster_that_serves() {
    let now = Instant::default();
    let mut client = Client::new(now, 1, 1, vec!["old".into()], TIMEOUT);
    assert_eq!(client.poll(now), Some(Action::Connect("old".into())));
    client.handle(now, ready(1, &["old"]));

    client.redirect(now, successor().cluster, vec!["new".into()]);
    client.request(now, 7, 1, Kind::Command).expect("there is capacity");
    assert_eq!(client.poll(now), Some(Action::Disconnect));

    let now = client.deadline();
    assert_eq!(client.poll(now), Some(Action::Connect("new".into())));
    client.handle(now, Input::Response(Response::Ready(successor(), Vec::new())));
    assert_eq!(client.poll(now), Some(Action::Complete(1, failure(Cause::Restored, false))));
}

#[test]
fn redirected_client_follows_no_restore_by_itself() {
    let mut script = Script::new();
    script.0.redirect(script.1, CLUSTER, vec!["seed".into()]);
    script.request(Kind::Command);

    let outcome = script.next_with(|_, _| Input::Response(Response::Ready(successor(), Vec::new())));
    assert_eq!(outcome, Action::Complete(1, failure(Cause::OtherCluster, false)));
}
