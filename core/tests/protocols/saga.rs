//! Saga table, tested through [`quorate::Application`] only.

mod outcomes;

use core::time::Duration;
use quickcheck::{Arbitrary, Gen};
use quorate::codec::{self, Malformed};
use quorate::lock_service::{Name, Token, Ttl};
use quorate::saga::{
    Answer, Command, Decision, Operation, Query, QueryReply, Reply, STUCK_ATTEMPTS, SagaStatus, SagaTable,
    Step, StepStatus, Task, Work,
};
use quorate::space::{Fixed, Heap};
use quorate::{Application, Command as _, CommandIndex, EntryMeta, Timestamp};
use quorate_support::quickcheck;

type Table = SagaTable<Heap<4, 64>, Name, 6, 3>;
type InlineTable = SagaTable<Fixed<4, 64>, Name, 6, 3>;
type SagaCommand = Command<Name, 3>;

const TTL: Duration = Duration::from_secs(10);
/// Shorter than a lease.
const TIMEOUT: Duration = Duration::from_secs(4);
const KEEP: Duration = Duration::from_secs(60);
/// Longer than the pause after any failure.
const PAUSE: Duration = Duration::from_secs(60);

fn text(text: &str) -> Name {
    Name::new(text).expect("short enough")
}

fn start(saga: &str, queues: &[&str], pivot: Option<u32>) -> SagaCommand {
    start_with(saga, queues, pivot, None)
}

fn start_with(saga: &str, queues: &[&str], pivot: Option<u32>, timeout: Option<Duration>) -> SagaCommand {
    let steps = queues.iter().map(|queue| Step { queue: text(queue), payload: text("in") }).collect();
    Command::Start { saga: text(saga), steps, pivot, timeout, keep: KEEP }
}

fn claim(work: Work) -> SagaCommand {
    Command::Claim { worker: text("w"), ttl: Ttl::new(TTL).expect("within the limits"), work }
}

/// A table with the index and time of its last entry.
#[derive(Default)]
struct Script {
    table: Table,
    entry: u64,
    time: Timestamp,
}

impl Script {
    /// A table with the saga "s".
    fn of(queues: &[&str], pivot: Option<u32>) -> Self {
        let mut script = Self::default();
        assert_eq!(script.apply(start("s", queues, pivot)), Reply::Started);
        script
    }

    /// A table with the saga "s", which has a deadline.
    fn with_timeout(queues: &[&str], pivot: Option<u32>) -> Self {
        let mut script = Self::default();
        assert_eq!(script.apply(start_with("s", queues, pivot, Some(TIMEOUT))), Reply::Started);
        script
    }

    fn apply(&mut self, command: SagaCommand) -> Reply {
        self.entry += 1;
        let now = EntryMeta::new(CommandIndex::new(self.entry), self.time);
        self.table.tick(now);
        let reply = self.table.apply(now, &command);
        assert_eq!(self.table.check_invariants(), Ok(()));
        reply
    }

    fn wait(&mut self, time: Duration) -> &mut Self {
        self.time = self.time.after(time);
        self
    }

    fn claim(&mut self, queue: &str) -> Option<Task> {
        match self.apply(claim(Work::Queue(text(queue)))) {
            Reply::Claimed(task) => Some(task),
            reply => {
                assert_eq!(reply, Reply::Idle);
                None
            }
        }
    }

    /// Claims a step and checks its operation.
    fn claimed(&mut self, queue: &str, operation: Operation) -> Token {
        let task = self.claim(queue).expect("it waits for a worker");
        assert_eq!(task.operation, operation);
        task.token
    }

    fn answer(&mut self, token: Token, answer: Answer) -> Reply {
        self.apply(Command::Answer { saga: text("s"), token, answer })
    }

    fn done(&mut self, token: Token) {
        assert_eq!(self.answer(token, Answer::Done(text("out"))), Reply::Accepted);
    }

    fn failed(&mut self, token: Token) {
        assert_eq!(self.answer(token, Answer::Failed(text("no"))), Reply::Accepted);
    }

    fn renew(&mut self, token: Token) -> Reply {
        self.apply(Command::Renew { saga: text("s"), token, ttl: Ttl::MAX })
    }

    fn has_timed_out(&self) -> bool {
        self.table.sagas().any(|saga| saga.has_timed_out)
    }

    fn abort(&mut self) -> Reply {
        self.apply(Command::Abort { saga: text("s") })
    }

    fn resolve(&mut self, decision: Decision) -> Reply {
        self.apply(Command::Resolve { saga: text("s"), decision })
    }

    /// Continues in a new cluster. This many of the last entries are not known to be committed.
    fn recover(&mut self, uncommitted: u64) {
        self.table.doubt_decisions_after(CommandIndex::new(self.entry - uncommitted));
        self.table = Table::restore(&snapshot(&self.table)).expect("its own state");
    }

    fn state(&self) -> Option<(SagaStatus, Vec<StepStatus>)> {
        match self.table.query(self.time, &Query::Saga { saga: text("s") }) {
            QueryReply::Saga(saga) => {
                saga.map(|(saga, steps)| (saga.status, steps.iter().map(|step| step.status).collect()))
            }
            other => panic!("a saga, not {other:?}"),
        }
    }

    fn status(&self) -> Option<SagaStatus> {
        self.state().map(|(status, _)| status)
    }
}

#[test]
fn actions_run_in_order_and_end_the_saga() {
    let mut script = Script::of(&["a", "b"], None);
    assert_eq!(script.claim("b"), None);
    let first = script.claimed("a", Operation::Action);
    assert_eq!((script.claim("a"), script.claim("b")), (None, None));
    assert_eq!(script.apply(claim(Work::Saga(text("s")))), Reply::Idle, "one step has one worker");
    script.done(first);
    let second = script.claimed("b", Operation::Action);
    assert!(second > first);
    assert_eq!(script.status(), Some(SagaStatus::Running));
    script.done(second);
    assert_eq!(script.state(), Some((SagaStatus::Done, vec![StepStatus::Done; 2])));
}

#[test]
fn oldest_step_of_a_queue_is_claimed_first() {
    let mut script = Script::of(&["q"], None);
    for saga in ["z", "a"] {
        script.apply(start(saga, &["q"], None));
    }
    let sagas = [(); 3].map(|()| script.claim("q").expect("three wait").saga);
    assert_eq!(sagas, ["s", "z", "a"].map(text));
}

#[test]
fn final_failure_compensates_earlier_steps_in_reverse() {
    let mut script = Script::of(&["a", "b", "c"], None);
    for queue in ["a", "b"] {
        let token = script.claimed(queue, Operation::Action);
        script.done(token);
    }
    let token = script.claimed("c", Operation::Action);
    script.failed(token);
    assert_eq!(script.status(), Some(SagaStatus::Compensating));
    for queue in ["b", "a"] {
        assert_eq!(script.claim("c"), None, "its only attempt had no effect");
        let task = script.claim(queue).expect("it waits for a worker");
        assert_eq!((task.operation, task.result), (Operation::Compensation, Some(text("out"))));
        script.done(task.token);
    }
    let steps = vec![StepStatus::Undone, StepStatus::Undone, StepStatus::Failed];
    assert_eq!(script.state(), Some((SagaStatus::Undone, steps)));
}

#[test]
fn retry_and_expired_lease_repeat_the_action() {
    let mut script = Script::of(&["a"], None);
    let first = script.claimed("a", Operation::Action);
    assert_eq!(script.answer(first, Answer::Retry(text("timeout"))), Reply::Accepted);
    assert_eq!(script.claim("a"), None, "a failure is followed by a pause");
    let second = script.wait(Duration::from_millis(100)).claimed("a", Operation::Action);
    assert_eq!(script.wait(TTL - Duration::from_micros(1)).claim("a"), None, "the lease is valid");
    let third = script.wait(Duration::from_micros(1)).claimed("a", Operation::Action);
    assert!(first < second && second < third);
    assert_eq!(script.answer(second, Answer::Done(text("late"))), Reply::Stale);
    script.done(third);
    assert_eq!(script.status(), Some(SagaStatus::Done));
}

#[test]
fn action_without_an_answer_is_compensated() {
    let mut script = Script::of(&["a"], None);
    script.claimed("a", Operation::Action);
    assert_eq!(script.wait(TTL).abort(), Reply::Accepted);
    let task = script.claim("a").expect("it may have taken effect");
    assert_eq!((task.operation, task.result), (Operation::Compensation, None));
}

#[test]
fn final_failure_after_an_unanswered_attempt_is_compensated() {
    let mut script = Script::of(&["a"], None);
    script.claimed("a", Operation::Action);
    let token = script.wait(TTL).claimed("a", Operation::Action);
    script.failed(token);
    let token = script.claimed("a", Operation::Compensation);
    script.done(token);
    assert_eq!(script.state(), Some((SagaStatus::Undone, vec![StepStatus::Undone])));
}

#[test]
fn abort_lets_the_running_action_end_first() {
    for answer in [None, Some(Answer::Done(text("out"))), Some(Answer::Retry(text("timeout")))] {
        let mut script = Script::of(&["a", "b"], None);
        let token = script.claimed("a", Operation::Action);
        assert_eq!([script.abort(), script.abort()], [Reply::Accepted, Reply::Accepted]);
        assert_eq!(script.claim("a"), None);
        match answer {
            Some(answer) => assert_eq!(script.answer(token, answer), Reply::Accepted),
            None => _ = script.wait(TTL),
        }
        let token = script.claimed("a", Operation::Compensation);
        script.done(token);
        assert_eq!(script.state(), Some((SagaStatus::Undone, vec![StepStatus::Undone, StepStatus::Waiting])));
    }
}

#[test]
fn aborted_saga_without_effects_is_undone_at_once() {
    let mut script = Script::of(&["a"], None);
    assert_eq!(script.abort(), Reply::Accepted);
    assert_eq!(script.status(), Some(SagaStatus::Undone));
    assert_eq!(script.apply(Command::Abort { saga: text("unknown") }), Reply::Stale);
}

#[test]
fn saga_only_goes_forward_after_its_pivot() {
    let mut script = Script::of(&["a", "pivot", "c"], Some(1));
    let token = script.claimed("a", Operation::Action);
    script.done(token);
    let token = script.claimed("pivot", Operation::Action);
    assert_eq!(script.abort(), Reply::TooLate, "the pivot may have taken effect");
    script.done(token);
    let token = script.claimed("c", Operation::Action);
    script.failed(token);
    assert_eq!(script.abort(), Reply::TooLate);
    let token = script.wait(PAUSE).claimed("c", Operation::Action);
    script.done(token);
    assert_eq!((script.status(), script.abort()), (Some(SagaStatus::Done), Reply::TooLate));
}

#[test]
fn saga_without_a_worker_is_undone_at_its_deadline() {
    let mut script = Script::with_timeout(&["a", "b"], Some(1));
    let token = script.claimed("a", Operation::Action);
    script.wait(TIMEOUT / 2).done(token);
    assert_eq!(script.apply(start_with("s", &["a", "b"], Some(1), Some(TIMEOUT))), Reply::Started);
    assert_eq!(script.table.deadline(), Some(Timestamp::default().after(TIMEOUT)), "the first start counts");
    assert_eq!(script.wait(TIMEOUT / 2).claim("b"), None);
    let token = script.claimed("a", Operation::Compensation);
    script.done(token);
    assert_eq!((script.status(), script.has_timed_out()), (Some(SagaStatus::Undone), true));
}

#[test]
fn action_that_answers_after_the_deadline_is_compensated() {
    let mut script = Script::with_timeout(&["a"], None);
    let token = script.claimed("a", Operation::Action);
    assert_eq!(script.wait(TIMEOUT).claim("a"), None, "the action keeps its lease");
    script.done(token);
    let task = script.claim("a").expect("it waits for a worker");
    assert_eq!((task.operation, task.result), (Operation::Compensation, Some(text("out"))));
}

#[test]
fn only_compensations_are_renewed_after_the_deadline() {
    let mut script = Script::with_timeout(&["a"], None);
    let action = script.claimed("a", Operation::Action);
    assert_eq!(script.wait(TIMEOUT).renew(action), Reply::TooLate);
    let compensation = script.wait(TTL - TIMEOUT).claimed("a", Operation::Compensation);
    assert_eq!(script.renew(compensation), Reply::Accepted);
}

#[test]
fn deadline_lapses_when_the_pivot_starts() {
    let mut script = Script::with_timeout(&["a"], Some(0));
    let token = script.claimed("a", Operation::Action);
    assert_eq!(script.wait(TIMEOUT).renew(token), Reply::Accepted);
    script.done(token);
    assert_eq!((script.status(), script.has_timed_out()), (Some(SagaStatus::Done), false));
}

#[test]
fn failed_pivot_is_not_compensated() {
    let mut script = Script::of(&["a", "pivot"], Some(1));
    let token = script.claimed("a", Operation::Action);
    script.done(token);
    script.claimed("pivot", Operation::Action);
    let token = script.wait(TTL).claimed("pivot", Operation::Action);
    script.failed(token);
    assert_eq!(script.claim("pivot"), None);
    script.claimed("a", Operation::Compensation);
}

#[test]
fn compensation_is_repeated_until_it_is_done() {
    let mut script = Script::of(&["a", "b"], None);
    let token = script.claimed("a", Operation::Action);
    script.done(token);
    script.abort();
    for attempt in 0..2 * STUCK_ATTEMPTS {
        let is_stuck = script.status() == Some(SagaStatus::Stuck);
        assert_eq!(is_stuck, attempt >= STUCK_ATTEMPTS, "attempt {attempt}");
        let token = script.wait(PAUSE).claimed("a", Operation::Compensation);
        script.failed(token);
    }
    let stuck = Query::Sagas { status: Some(SagaStatus::Stuck), after: None };
    let QueryReply::Sagas(sagas) = script.table.query(script.time, &stuck) else { panic!("a page of sagas") };
    assert_eq!((sagas.len(), &sagas[0].saga), (1, &text("s")));

    // An operator has undone the step by hand, and need not wait for the next attempt.
    let Reply::Claimed(task) = script.apply(claim(Work::Saga(text("s")))) else { panic!("a step") };
    script.done(task.token);
    assert_eq!(script.status(), Some(SagaStatus::Undone));
}

#[test]
fn repeated_command_has_no_further_effect() {
    let mut script = Script::of(&["a", "b"], None);
    assert_eq!(script.apply(start("s", &["a", "b"], None)), Reply::Started);
    assert_eq!(script.apply(start("s", &["a"], None)), Reply::Exists);
    assert_eq!(script.apply(start("s", &["a", "b"], Some(0))), Reply::Exists);
    let token = script.claimed("a", Operation::Action);
    script.done(token);
    assert_eq!(script.answer(token, Answer::Failed(text("no"))), Reply::Accepted);
    assert_eq!(script.state(), Some((SagaStatus::Running, vec![StepStatus::Done, StepStatus::Waiting])));
    assert_eq!(script.answer(Token::new(99), Answer::Done(text(""))), Reply::Stale);
}

#[test]
fn renewal_extends_the_lease() {
    let mut script = Script::of(&["a"], None);
    let token = script.claimed("a", Operation::Action);
    let renew =
        |token| Command::Renew { saga: text("s"), token, ttl: Ttl::new(TTL).expect("within the limits") };
    assert_eq!(script.wait(TTL / 2).apply(renew(token)), Reply::Accepted);
    assert_eq!(script.wait(TTL / 2).claim("a"), None);
    assert_eq!(script.wait(TTL / 2).apply(renew(token)), Reply::Stale);
}

#[test]
fn ended_saga_stays_for_a_while_and_frees_its_slot() {
    let mut script = Script::of(&["a", "b", "c"], None);
    assert_eq!(script.apply(start("t", &["a", "b", "c"], None)), Reply::Started);
    assert_eq!(script.apply(start("u", &["a"], None)), Reply::Full);
    script.abort();
    assert_eq!(script.wait(KEEP - Duration::from_micros(1)).apply(start("u", &["a"], None)), Reply::Full);
    assert_eq!(script.status(), Some(SagaStatus::Undone));
    assert_eq!(script.wait(Duration::from_micros(1)).apply(start("u", &["a"], None)), Reply::Started);
    assert_eq!((script.status(), script.table.step_count()), (None, 4));
}

#[test]
fn each_ready_step_is_announced() {
    let mut script = Script::of(&["a", "b"], None);
    let mut announced = || script.table.next_notification().map(|notification| notification.queue);
    assert_eq!((announced(), announced()), (Some(text("a")), None));
    let token = script.claimed("a", Operation::Action);
    assert_eq!(script.table.next_notification(), None);
    script.done(token);
    assert_eq!(script.table.next_notification().map(|notification| notification.queue), Some(text("b")));
    script.claimed("b", Operation::Action);
    assert_eq!(script.table.deadline(), Some(script.time.after(TTL)));
    script.wait(TTL).apply(Command::Abort { saga: text("unknown") });
    assert_eq!(script.table.next_notification().map(|notification| notification.queue), Some(text("b")));
}

fn encoded<T: serde::Serialize>(item: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    codec::encode(item, &mut bytes).expect("a vector takes all");
    bytes
}

#[test]
fn command_and_reply_bytes_are_stable() {
    let (saga, token) = (text("s"), Token::new(300));
    let ttl = Ttl::new(Duration::from_millis(1)).expect("within the limits");
    let worker = text("w");
    let commands: [(SagaCommand, &[u8]); 8] = [
        (
            start_with("s", &["a"], Some(0), Some(TIMEOUT)),
            &[0, 1, b's', 1, 1, b'a', 2, b'i', b'n', 1, 0, 1, 4, 0, 60, 0],
        ),
        (
            Command::Claim { worker: worker.clone(), ttl, work: Work::Queue(text("a")) },
            &[1, 1, b'w', 0xE8, 7, 0, 1, b'a'],
        ),
        (Command::Claim { worker, ttl, work: Work::Saga(saga.clone()) }, &[1, 1, b'w', 0xE8, 7, 1, 1, b's']),
        (Command::Renew { saga: saga.clone(), token, ttl }, &[2, 1, b's', 0xAC, 2, 0xE8, 7]),
        (
            Command::Answer { saga: saga.clone(), token, answer: Answer::Done(text("x")) },
            &[3, 1, b's', 0xAC, 2, 0, 1, b'x'],
        ),
        (
            Command::Answer { saga: saga.clone(), token, answer: Answer::Failed(text("")) },
            &[3, 1, b's', 0xAC, 2, 2, 0],
        ),
        (Command::Abort { saga: saga.clone() }, &[4, 1, b's']),
        (Command::Resolve { saga: saga.clone(), decision: Decision::Abort }, &[5, 1, b's', 1]),
    ];
    for (command, golden) in commands {
        assert_eq!(encoded(&command), golden, "{command:?}");
        assert_eq!(codec::decode_exact(golden), Ok(command.clone()));
        assert_eq!(command.size_bytes(), golden.len());
    }
    let (operation, payload) = (Operation::Compensation, text("in"));
    let task = Task { saga, step: 2, operation, token, payload, result: None };
    let replies: [(Reply, &[u8]); 8] = [
        (Reply::Started, &[0]),
        (Reply::Exists, &[1]),
        (Reply::Claimed(task), &[2, 1, b's', 2, 1, 0xAC, 2, 2, b'i', b'n', 0]),
        (Reply::Idle, &[3]),
        (Reply::Accepted, &[4]),
        (Reply::Stale, &[5]),
        (Reply::TooLate, &[6]),
        (Reply::Full, &[7]),
    ];
    for (reply, golden) in replies {
        assert_eq!(encoded(&reply), golden, "{reply:?}");
        assert_eq!(codec::decode_exact(golden), Ok(reply));
    }
}

fn snapshot(table: &impl Application) -> Vec<u8> {
    let mut bytes = Vec::new();
    table.write_snapshot(&mut bytes).expect("a vector takes all");
    bytes
}

/// The saga "s" with a step in each of two queues. A worker has claimed the first one.
const STATE: &[u8] = &[
    1, 1, // version, number of sagas
    1, b's', 0, 1, 0x80, 0x92, 0xF4, 1, // name, pivot, deadline
    60, 0, 0, 1, 0, // time to keep it (seconds and nanoseconds), operation, attempts, last answer
    1, 0, 1, b'w', 2, 0x80, 0xAD, 0xE2, 4, // running: operation, worker, token, end of the lease
    2, // number of steps
    1, b'a', 2, b'i', b'n', 1, 0, 0, // queue, payload, status, result, error
    1, b'b', 2, b'i', b'n', 0, 0, 0,
];

#[test]
fn snapshot_bytes_are_stable_and_damage_is_detected() {
    let mut script = Script::with_timeout(&["a", "b"], None);
    script.claimed("a", Operation::Action);
    assert_eq!(snapshot(&script.table), STATE);
    assert_eq!(snapshot(&Table::restore(STATE).expect("a state")), STATE);
    assert_eq!(snapshot(&Table::default()), [1, 0]);
    for cut in 0..STATE.len() {
        assert!(Table::restore(&STATE[..cut]).is_err(), "cut at {cut}");
    }
    assert_eq!(Table::restore(&[STATE, &[0]].concat()).err(), Some(Malformed::Trailing));
    let changed = |at: usize, byte: u8| {
        let mut bytes = STATE.to_vec();
        bytes[at] = byte;
        Table::restore(&bytes).err()
    };
    assert_eq!(changed(0, 3), Some(Malformed::Version(3)));
    // It can be undone, but not performed, after all steps were undone.
    let first_status = STATE.len() - 11;
    assert_eq!((changed(first_status, 2), changed(first_status, 9)), (None, Some(Malformed::Content)));
    let ended = [&STATE[..15], &[3, 0], &STATE[24..]].concat();
    assert_eq!(Table::restore(&ended).err(), Some(Malformed::Content), "it has ended before its steps");
    let twice = [&[1, 2], &STATE[2..], &STATE[2..]].concat();
    assert_eq!(Table::restore(&twice).err(), Some(Malformed::Content), "two have one name");
}

#[test]
fn bytes_of_a_doubt_and_of_its_commit_are_stable() {
    let mut script = Script::of(&["a"], None);
    script.recover(0);
    assert_eq!(snapshot(&script.table)[5..12], [0, 60, 0, 0, 0, 0, 4], "from the deadline to the state");

    script.resolve(Decision::Commit);
    assert_eq!(snapshot(&script.table)[5..12], [3, 60, 0, 0, 0, 0, 0]);
}

#[test]
fn removed_saga_leaves_no_deadline() {
    let mut script = Script::with_timeout(&["a"], None);
    assert!(script.table.remove(EntryMeta::default(), &text("s")));
    assert_eq!(script.table.check_invariants(), Ok(()));
}

#[test]
fn only_an_operator_moves_a_saga_in_doubt() {
    let mut script = Script::with_timeout(&["a", "b"], Some(1));
    let token = script.claimed("a", Operation::Action);
    script.recover(0);

    assert_eq!(script.answer(token, Answer::Failed(text("no"))), Reply::Stale);
    assert_eq!(script.abort(), Reply::TooLate);
    assert_eq!(script.wait(PAUSE).claim("a"), None);
    assert_eq!(script.apply(claim(Work::Saga(text("s")))), Reply::Idle);
    assert_eq!((script.status(), script.table.deadline()), (Some(SagaStatus::InDoubt), None));
}

#[test]
fn nothing_undoes_a_saga_that_an_operator_has_committed() {
    let mut script = Script::with_timeout(&["a", "b"], Some(1));
    script.recover(0);
    assert_eq!(script.resolve(Decision::Commit), Reply::Accepted);
    script.recover(0);

    assert_eq!((script.abort(), script.resolve(Decision::Abort)), (Reply::TooLate, Reply::Stale));
    let token = script.claimed("a", Operation::Action);
    script.failed(token);
    script.wait(PAUSE).claimed("a", Operation::Action);
}

#[test]
fn abort_of_a_doubt_compensates_each_step_before_the_pivot() {
    let mut script = Script::of(&["a", "b", "c"], Some(2));
    script.recover(0);
    assert_eq!(script.resolve(Decision::Abort), Reply::Accepted);

    for queue in ["b", "a"] {
        let token = script.claimed(queue, Operation::Compensation);
        script.done(token);
    }
    assert_eq!(script.status(), Some(SagaStatus::Undone));
}

#[test]
fn new_cluster_trusts_only_the_committed_decision_of_a_saga() {
    for (answer, opposite, status) in [
        (Answer::Done(text("out")), Decision::Abort, SagaStatus::Running),
        (Answer::Failed(text("no")), Decision::Commit, SagaStatus::Compensating),
    ] {
        let [mut committed, mut uncommitted] = [0, 1].map(|uncommitted| {
            let mut script = Script::of(&["a", "b", "c"], Some(1));
            let token = script.claimed("a", Operation::Action);
            script.done(token);
            let token = script.claimed("b", Operation::Action);
            script.answer(token, answer.clone());
            script.recover(uncommitted);
            script
        });

        assert_eq!((committed.resolve(opposite), committed.status()), (Reply::Stale, Some(status)));
        assert_eq!(uncommitted.status(), Some(SagaStatus::InDoubt));
        assert_eq!(uncommitted.resolve(Decision::Commit), Reply::Accepted);
    }
}

#[test]
fn operator_cannot_abort_a_saga_whose_pivot_is_done() {
    let mut script = Script::of(&["a", "b"], Some(0));
    let token = script.claimed("a", Operation::Action);
    script.done(token);
    script.recover(1);

    assert_eq!(script.resolve(Decision::Abort), Reply::Stale);
    assert_eq!(script.status(), Some(SagaStatus::InDoubt));
}

#[test]
fn operator_cannot_commit_a_saga_with_a_compensated_step() {
    let mut script = Script::of(&["a", "b"], Some(1));
    let token = script.claimed("a", Operation::Action);
    script.done(token);
    script.abort();
    let token = script.claimed("a", Operation::Compensation);
    script.done(token);
    script.recover(3);

    assert_eq!(script.resolve(Decision::Commit), Reply::Stale);
    assert_eq!(script.status(), Some(SagaStatus::InDoubt));
}

/// A random entry: its command, and the time since the last entry.
#[derive(Clone, Debug)]
struct Entry(SagaCommand, Duration);

impl Arbitrary for Entry {
    fn arbitrary(g: &mut Gen) -> Self {
        let choose = |g: &mut Gen, from: &[&'static str]| *g.choose(from).expect("not empty");
        let saga = text(choose(g, &["s", "t", "u"]));
        let queue = choose(g, &["a", "b"]);
        let token = Token::new(u64::from(u8::arbitrary(g) % 64));
        let command = match u8::arbitrary(g) % 12 {
            0..2 => {
                let queues: Vec<_> = (0..u8::arbitrary(g) % 4).map(|_| choose(g, &["a", "b"])).collect();
                let name = choose(g, &["s", "t", "u"]);
                let pivot = Option::<u8>::arbitrary(g).map(|pivot| u32::from(pivot % 3));
                start_with(name, &queues, pivot, bool::arbitrary(g).then_some(TIMEOUT))
            }
            2..5 => claim(Work::Queue(text(queue))),
            5 => claim(Work::Saga(saga)),
            6 => Command::Renew { saga, token, ttl: Ttl::MIN },
            7..9 => Command::Answer { saga, token, answer: Answer::Done(text("out")) },
            9 => Command::Answer { saga, token, answer: Answer::Retry(text("again")) },
            10 => Command::Answer { saga, token, answer: Answer::Failed(text("no")) },
            _ => Command::Abort { saga },
        };
        Self(command, Duration::from_secs(u64::from(u8::arbitrary(g) % 4)))
    }
}

quickcheck! {
    /// Entries give the same replies and states inline, on the heap, and after a restart.
    fn replicas_are_identical(entries: Vec<Entry>) -> bool {
        let (mut heap, mut inline, mut time) =
            (Table::default(), Box::new(InlineTable::default()), Timestamp::default());
        entries.iter().zip(1..).all(|(Entry(command, pause), index)| {
            time = time.after(*pause);
            let now = EntryMeta::new(CommandIndex::new(index), time);
            // Its notifications are no part of the state.
            heap = Table::restore(&snapshot(&heap)).expect("its own state");
            heap.tick(now);
            inline.tick(now);
            let replies = (heap.apply(now, command), inline.apply(now, command));
            replies.0 == replies.1
                && heap.check_invariants().is_ok()
                && snapshot(&heap) == snapshot(&*inline)
                && heap.deadline() == inline.deadline()
        })
    }

    /// Whatever happened before, workers that complete each operation end all sagas.
    fn sagas_end(entries: Vec<Entry>) -> bool {
        let mut script = Script::default();
        for Entry(command, pause) in entries {
            script.wait(pause).apply(command);
        }
        for _ in 0..20 {
            script.wait(PAUSE);
            for queue in ["a", "b"] {
                while let Some(task) = script.claim(queue) {
                    let Task { saga, token, .. } = task;
                    script.apply(Command::Answer { saga, token, answer: Answer::Done(text("out")) });
                }
            }
        }
        script.table.step_count() == 0
    }
}
