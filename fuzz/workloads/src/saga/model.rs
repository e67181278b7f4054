//! Model of the saga table: each saga by itself, without an agenda.

use super::workload::{LENGTH, STEPS, SagaCommand, Table};
use crate::checks::replicated::{Model, agree};
use quorate::codec::{ByteCounter, encode};
use quorate::lock_service::{Name, Token};
use quorate::saga::{
    Answer, Command, Notification, Operation, PAGE_LEN, Query, QueryReply, Reply, SagaStatus, SagaSummary,
    StepState, StepStatus, Task, Work,
};
use quorate::{Application, CommandIndex, EntryMeta, Timestamp};
use quorate_sim::{BrokenInvariant, Check};
use std::collections::BTreeMap;
use std::time::Duration;

/// What a saga waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    Ready { since: CommandIndex },
    Running { operation: Operation, worker: Name, token: Token, until: Timestamp },
    Paused { until: Timestamp },
    Ended { until: Timestamp },
}

#[derive(Debug)]
struct Saga {
    steps: Vec<StepState>,
    pivot: Option<usize>,
    times_out_at: Option<Timestamp>,
    has_timed_out: bool,
    keep: Duration,
    operation: Operation,
    attempts: u32,
    answered: Option<Token>,
    phase: Phase,
}

#[derive(Debug, Default)]
pub(crate) struct SagaModel {
    /// All sagas stay whole, also those of which the table has only the outcome.
    sagas: BTreeMap<Name, Saga>,
    /// `None` until the table keeps outcomes.
    max_outcome_bytes: Option<u64>,
}

impl Model<Table> for SagaModel {
    fn check_entry(
        &mut self,
        now: EntryMeta,
        executed: Option<(&SagaCommand, &Reply)>,
        notifications: &[Notification],
        table: &Table,
    ) -> Check {
        table.check_invariants().map_err(|rule| BrokenInvariant::new(rule, now.index))?;

        self.sagas.values_mut().for_each(|saga| saga.tick(now));
        self.remove_ended(now);
        if let Some((command, reply)) = executed {
            agree("the reply", now, (command, reply), (command, &self.apply(now, command)))?;
            self.remove_ended(now);
            self.check_queries(now, command, table)?;
        }
        for queue in self
            .sagas
            .values()
            .filter(|saga| saga.phase == Phase::Ready { since: now.index })
            .filter_map(Saga::queue)
        {
            let is_reported = notifications.iter().any(|notification| notification.queue == *queue);
            agree("the notification of a ready step", now, is_reported, true)?;
        }
        agree("the deadline", now, table.deadline(), self.sagas.values().filter_map(Saga::deadline).min())?;
        let outcomes = table.outcome_totals().map(|totals| (totals.bytes, totals.max_bytes));
        let expected = self.max_outcome_bytes.map(|max_bytes| (self.outcome_bytes(), max_bytes));
        agree("the size and the limit of the outcomes", now, outcomes, expected)?;
        agree("the number of steps", now, table.step_count(), self.step_count())
    }
}

impl SagaModel {
    /// The token of the running attempt of a saga, or of the last one that was answered.
    pub(super) fn token(&self, name: &Name) -> Option<Token> {
        let saga = self.sagas.get(name)?;
        if let Phase::Running { token, .. } = saga.phase { Some(token) } else { saga.answered }
    }

    pub(super) const fn keeps_outcomes(&self) -> bool {
        self.max_outcome_bytes.is_some()
    }

    const fn is_outcome(&self, saga: &Saga) -> bool {
        self.keeps_outcomes() && matches!(saga.phase, Phase::Ended { .. })
    }

    fn step_count(&self) -> usize {
        self.sagas.values().filter(|saga| !self.is_outcome(saga)).map(|saga| saga.steps.len()).sum()
    }

    fn outcome_bytes(&self) -> u64 {
        self.sagas.iter().filter_map(|(name, saga)| saga.outcome_bytes(name)).sum()
    }

    /// The steps of a saga as a query shows them.
    fn shown_steps(&self, saga: &Saga) -> impl Iterator<Item = StepState> {
        saga.steps.iter().cloned().map(|mut state| {
            if self.is_outcome(saga) {
                state.step.payload = Name::new("").expect("short enough");
            }
            state
        })
    }

    fn remove_ended(&mut self, now: EntryMeta) {
        self.sagas.retain(|_, saga| !matches!(saga.phase, Phase::Ended { until } if until <= now.time));
    }

    /// The saga that has waited longest in a queue.
    fn first_ready(&self, queue: &Name) -> Option<&Name> {
        let ready = self.sagas.iter().filter_map(|(name, saga)| match saga.phase {
            Phase::Ready { since } if saga.queue() == Some(queue) => Some((since, name)),
            _ => None,
        });
        ready.min().map(|(_, name)| name)
    }

    fn apply(&mut self, now: EntryMeta, command: &SagaCommand) -> Reply {
        let accepted = |is_accepted| if is_accepted { Reply::Accepted } else { Reply::Stale };
        match command {
            Command::Start { saga: name, steps, pivot, timeout, keep } => {
                let pivot = pivot.map(|pivot| pivot as usize);
                if let Some(saga) = self.sagas.get(name) {
                    let is_same = saga.steps.iter().map(|state| &state.step).eq(steps) && saga.pivot == pivot;
                    return if is_same { Reply::Started } else { Reply::Exists };
                }
                let are_outcomes_full = self.max_outcome_bytes.is_some_and(|max| self.outcome_bytes() >= max);
                if are_outcomes_full || self.step_count() + steps.len() > STEPS {
                    return Reply::Full;
                }
                let state = |step| StepState { step, status: StepStatus::Waiting, result: None, error: None };
                let (steps, phase) =
                    (steps.iter().cloned().map(state).collect(), Phase::Ready { since: now.index });
                let operation = Operation::Action;
                let saga = Saga {
                    steps,
                    pivot,
                    times_out_at: timeout.map(|timeout| now.time.after(timeout)),
                    has_timed_out: false,
                    keep: *keep,
                    operation,
                    attempts: 0,
                    answered: None,
                    phase,
                };
                self.sagas.insert(name.clone(), saga);
                Reply::Started
            }
            Command::Claim { worker, ttl, work } => {
                let name = match work {
                    Work::Queue(queue) => self.first_ready(queue).cloned(),
                    Work::Saga(name) => Some(name.clone()),
                };
                let until = now.time.after(ttl.duration());
                let task = name.and_then(|name| self.sagas.get_mut(&name)?.claim(name, now, worker, until));
                task.map_or(Reply::Idle, Reply::Claimed)
            }
            Command::Renew { saga, token, ttl } => {
                match self.sagas.get_mut(saga).map(|saga| (&mut saga.phase, saga.has_timed_out)) {
                    Some((Phase::Running { token: valid, operation: Operation::Action, .. }, true))
                        if valid == token =>
                    {
                        Reply::TooLate
                    }
                    Some((Phase::Running { token: valid, until, .. }, _)) if valid == token => {
                        *until = now.time.after(ttl.duration()).max(*until);
                        Reply::Accepted
                    }
                    _ => Reply::Stale,
                }
            }
            Command::Answer { saga, token, answer } => {
                accepted(self.sagas.get_mut(saga).is_some_and(|saga| saga.answer(now, *token, answer)))
            }
            Command::Abort { saga } => self.sagas.get_mut(saga).map_or(Reply::Stale, |saga| saga.abort(now)),
            Command::KeepOutcomes { max_bytes, overrides } => {
                self.max_outcome_bytes = self.max_outcome_bytes.filter(|_| !overrides).or(Some(*max_bytes));
                Reply::Accepted
            }
            Command::Resolve { .. } => unreachable!("only the operator of a new cluster decides"),
        }
    }

    /// Compares the replies to the queries about the saga or the queue of a command.
    fn check_queries(&self, now: EntryMeta, command: &SagaCommand, table: &Table) -> Check {
        let check = |query, expected: QueryReply<Name, LENGTH>| {
            agree("a query", now, table.query(now.time, &query), expected)
        };
        let name = match command {
            Command::Claim { work: Work::Queue(queue), .. } => {
                return check(
                    Query::Ready { queue: queue.clone() },
                    QueryReply::Ready(self.first_ready(queue).is_some()),
                );
            }
            Command::KeepOutcomes { .. } => return Ok(()),
            Command::Claim { work: Work::Saga(saga), .. }
            | Command::Start { saga, .. }
            | Command::Renew { saga, .. }
            | Command::Answer { saga, .. }
            | Command::Resolve { saga, .. }
            | Command::Abort { saga } => saga,
        };
        let found = self.sagas.get(name).map(|saga| (saga.summary(name), self.shown_steps(saga).collect()));
        if let Command::Start { pivot, .. } = command {
            let statuses = [SagaStatus::Running, SagaStatus::Done, SagaStatus::Undone];
            let status = pivot.and_then(|pivot| statuses.get(pivot as usize).copied());
            let later =
                self.sagas.iter().filter(|(other, _)| *other > name).map(|(name, saga)| saga.summary(name));
            let page = later.filter(|saga| status.is_none_or(|status| status == saga.status)).take(PAGE_LEN);
            check(Query::Sagas { status, after: Some(name.clone()) }, QueryReply::Sagas(page.collect()))?;
        }
        check(Query::Saga { saga: name.clone() }, QueryReply::Saga(found))
    }
}

impl Saga {
    /// The first step that is not done, or the last one that has to be compensated.
    fn current(&self) -> Option<usize> {
        match self.operation {
            Operation::Action => self.steps.iter().position(|step| step.status != StepStatus::Done),
            Operation::Compensation => self.steps.iter().rposition(may_have_effect),
        }
    }

    fn queue(&self) -> Option<&Name> {
        self.current().map(|at| &self.steps[at].step.queue)
    }

    fn is_too_late_to_abort(&self) -> bool {
        let is_pivot_started =
            self.pivot.and_then(|pivot| self.steps.get(pivot)).is_some_and(may_have_effect);
        is_pivot_started || self.current().is_none()
    }

    fn pending_timeout(&self) -> Option<Timestamp> {
        self.times_out_at.filter(|_| self.operation == Operation::Action && !self.is_too_late_to_abort())
    }

    fn deadline(&self) -> Option<Timestamp> {
        let due = match self.phase {
            Phase::Ready { .. } => None,
            Phase::Running { until, .. } | Phase::Paused { until } | Phase::Ended { until } => Some(until),
        };
        due.into_iter().chain(self.pending_timeout()).min()
    }

    fn tick(&mut self, now: EntryMeta) {
        match self.phase {
            Phase::Running { operation, until, .. } if until <= now.time && operation != self.operation => {
                self.begin_operation(now);
            }
            Phase::Running { until, .. } | Phase::Paused { until } if until <= now.time => {
                self.phase = Phase::Ready { since: now.index };
            }
            _ => {}
        }
        if self.pending_timeout().is_some_and(|at| at <= now.time) {
            self.has_timed_out = true;
            self.abort(now);
        }
    }

    /// Advances to the next action or compensation, or ends.
    fn begin_operation(&mut self, now: EntryMeta) {
        self.attempts = 0;
        self.phase = match self.current() {
            Some(_) => Phase::Ready { since: now.index },
            None => Phase::Ended { until: now.time.after(self.keep) },
        };
    }

    fn claim(&mut self, saga: Name, now: EntryMeta, worker: &Name, until: Timestamp) -> Option<Task> {
        let at =
            self.current().filter(|_| matches!(self.phase, Phase::Ready { .. } | Phase::Paused { .. }))?;
        let (operation, token, step) = (self.operation, Token::new(now.index.get()), &mut self.steps[at]);
        if operation == Operation::Action {
            step.status = StepStatus::Started;
        }
        self.attempts += 1;
        self.phase = Phase::Running { operation, worker: worker.clone(), token, until };
        let (payload, result) = (step.step.payload.clone(), step.result.clone());
        Some(Task { saga, step: at as u32, operation, token, payload, result })
    }

    /// Returns whether the answer took effect, now or before.
    fn answer(&mut self, now: EntryMeta, token: Token, answer: &Answer) -> bool {
        let (operation, at) = match (&self.phase, self.current()) {
            (Phase::Running { operation, token: valid, .. }, Some(at)) if *valid == token => (*operation, at),
            _ => return self.answered == Some(token),
        };
        self.answered = Some(token);
        let step = &mut self.steps[at];
        match (answer, operation) {
            (Answer::Done(result), Operation::Action) => {
                (step.status, step.result, step.error) = (StepStatus::Done, Some(result.clone()), None);
            }
            (Answer::Done(_), Operation::Compensation) => step.status = StepStatus::Undone,
            (Answer::Failed(reason), Operation::Action) if self.pivot.is_none_or(|pivot| at <= pivot) => {
                (step.error, self.operation) = (Some(reason.clone()), Operation::Compensation);
                if self.attempts == 1 || self.pivot == Some(at) {
                    step.status = StepStatus::Failed;
                }
            }
            (Answer::Retry(reason) | Answer::Failed(reason), _) => step.error = Some(reason.clone()),
        }
        if matches!(answer, Answer::Done(_)) || operation != self.operation {
            self.begin_operation(now);
        } else {
            let pause = Duration::from_millis(100 << (self.attempts - 1).min(9));
            self.phase = Phase::Paused { until: now.time.after(pause) };
        }
        true
    }

    fn abort(&mut self, now: EntryMeta) -> Reply {
        if self.operation == Operation::Action {
            if self.is_too_late_to_abort() {
                return Reply::TooLate;
            }
            self.operation = Operation::Compensation;
            if !matches!(self.phase, Phase::Running { .. }) {
                self.begin_operation(now);
            }
        }
        Reply::Accepted
    }

    /// `None` unless the saga has ended.
    fn outcome_bytes(&self, name: &Name) -> Option<u64> {
        // The decision, whether it has timed out, the hash of the plan, the owner, and the overhead.
        const FIXED_BYTES: usize = 1 + 1 + 8 + 1 + 128;
        let Phase::Ended { until } = self.phase else { return None };
        let steps =
            self.steps.iter().map(|state| (&state.step.queue, state.status, &state.result, &state.error));

        let mut counter = ByteCounter(FIXED_BYTES);
        encode(&(name, until, self.answered, Vec::from_iter(steps)), &mut counter).ok()?;
        Some(counter.0 as u64)
    }

    fn summary(&self, name: &Name) -> SagaSummary {
        let status = match (self.current(), self.operation) {
            (None, Operation::Action) => SagaStatus::Done,
            (None, Operation::Compensation) => SagaStatus::Undone,
            (Some(_), _) if self.attempts >= 10 => SagaStatus::Stuck,
            (Some(_), Operation::Action) => SagaStatus::Running,
            (Some(_), Operation::Compensation) => SagaStatus::Compensating,
        };
        let worker =
            if let Phase::Running { worker, .. } = &self.phase { Some(worker.clone()) } else { None };
        SagaSummary {
            saga: name.clone(),
            status,
            attempts: self.attempts,
            worker,
            has_timed_out: self.has_timed_out,
        }
    }
}

const fn may_have_effect(step: &StepState) -> bool {
    matches!(step.status, StepStatus::Started | StepStatus::Done)
}
