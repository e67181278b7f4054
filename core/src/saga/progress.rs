//! Rules for a single saga.

#[cfg(feature = "alloc")]
use super::outcomes::{Ending, Outcome, PlanHash};
use super::{Answer, Operation, Reply, SagaStatus, SagaSummary, Step, StepState, StepStatus, Task, Text};
use crate::base::decision::{Decision, is_in_doubt};
use crate::codec::{self, BufferFull, Malformed, Sink};
use crate::lock_service::snapshot::SnapshotRow;
use crate::lock_service::{Token, Ttl};
use crate::space::List;
use crate::{CommandIndex, EntryMeta, Space, Timestamp};
use core::time::Duration;
use serde::{Deserialize, Serialize};

/// Number of unsuccessful attempts at an operation after which a saga is [`Stuck`](SagaStatus::Stuck).
pub const STUCK_ATTEMPTS: u32 = 10;
/// Pause after the first failure of an operation. Each further failure doubles it, up to `MAX_DOUBLINGS`
/// times.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const MAX_DOUBLINGS: u32 = 9;

#[derive(Debug)]
pub(super) struct Saga<S: Space, T: Text, const LENGTH: usize> {
    pub(super) name: T,
    pub(super) steps: S::Items<StepState<T>, LENGTH>,
    pivot: Option<u32>,
    deadline: Deadline,
    keep: Duration,
    /// The direction of the saga: all steps are performed in order, or those with effects are undone in
    /// reverse.
    operation: Operation,
    /// Attempts at the current operation of the current step.
    attempts: u32,
    /// Token of the last attempt that was answered, so that a repeated answer gets the same reply.
    answered: Option<Token>,
    pub(super) state: State<T>,
    /// The index of the entry that decided the saga, or zero. Snapshots omit the index, because they cover
    /// only committed entries.
    pub(super) decided_in: CommandIndex,
}

/// The time limit of a saga.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Deadline {
    Never,
    At(Timestamp),
    /// The deadline has aborted the saga.
    Missed,
    /// An operator has committed the saga, so neither time nor anything else undoes it.
    Waived,
}

/// State of a saga, by the event that it waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum State<T> {
    /// The current step has been waiting for a worker since the entry `since`.
    Ready { queue: T, since: CommandIndex },
    /// A worker holds the current step until it answers or its lease expires. An abort does not change the
    /// `operation` of this attempt.
    Running { operation: Operation, worker: T, token: Token, expires_at: Timestamp },
    /// An attempt has failed, and the next one waits for the end of a pause.
    Paused { until: Timestamp },
    /// The saga has ended, and is removed at this time.
    Ended { until: Timestamp },
    /// The saga waits for an operator.
    InDoubt,
}

impl<S: Space, T: Text, const LENGTH: usize> Saga<S, T, LENGTH> {
    pub(super) fn new(
        now: EntryMeta,
        name: &T,
        steps: &[Step<T>],
        pivot: Option<u32>,
        timeout: Option<Duration>,
        keep: Duration,
    ) -> Self {
        let mut saga = Self {
            name: name.clone(),
            steps: S::Items::from_items(steps.iter().cloned().map(StepState::new)),
            pivot,
            deadline: timeout.map_or(Deadline::Never, |timeout| Deadline::At(now.time.after(timeout))),
            keep,
            operation: Operation::Action,
            attempts: 0,
            answered: None,
            state: State::Paused { until: now.time },
            decided_in: CommandIndex::default(),
        };
        saga.await_worker(now);
        saga
    }

    /// Returns true if both sagas have the same steps and pivot, whatever their progress.
    pub(super) fn has_steps_of(&self, other: &Self) -> bool {
        let others = other.steps.iter().map(|state| &state.step);
        self.steps.iter().map(|state| &state.step).eq(others) && self.pivot == other.pivot
    }

    /// Leases the current step to a worker, unless another worker holds it or the saga has ended.
    pub(super) fn claim(&mut self, now: EntryMeta, worker: &T, ttl: Ttl) -> Option<Task<T>> {
        // Rule saga.exclusive: A step that is running is not given to a second worker.
        if matches!(self.state, State::Running { .. }) {
            return None;
        }
        // Rule saga.doubt.claim: No step of a saga in doubt runs.
        if self.state == State::InDoubt {
            return None;
        }

        let position = self.current_position()?;
        let operation = self.operation;
        let token = Token::new(now.index.get());
        let step = self.steps.get_mut(position)?;
        if operation == Operation::Action {
            // The step is marked as started now, because the worker may perform the action and never answer.
            // The step would then still need its compensation.
            // Rule saga.started: The log says that an action was started before its worker learns of it.
            step.status = StepStatus::Started;
        }

        let task = Task {
            saga: self.name.clone(),
            step: u32::try_from(position).unwrap_or(u32::MAX),
            operation,
            token,
            payload: step.step.payload.clone(),
            result: step.result.clone(),
        };

        self.attempts = self.attempts.saturating_add(1);
        let expires_at = now.time.after(ttl.duration());
        self.state = State::Running { operation, worker: worker.clone(), token, expires_at };
        Some(task)
    }

    /// Extends the lease of an attempt.
    pub(super) fn renew(&mut self, now: EntryMeta, token: Token, ttl: Ttl) -> Reply<T> {
        match &mut self.state {
            State::Running { operation, token: current_token, expires_at, .. } if *current_token == token => {
                // Rule saga.deadline.renewal: An action that hangs cannot postpone the compensation by
                // renewing its lease.
                if self.deadline == Deadline::Missed && *operation == Operation::Action {
                    return Reply::TooLate;
                }
                *expires_at = now.time.after(ttl.duration()).max(*expires_at);
                Reply::Accepted
            }
            State::Running { .. }
            | State::Ready { .. }
            | State::Paused { .. }
            | State::Ended { .. }
            | State::InDoubt => Reply::Stale,
        }
    }

    /// Ends an attempt with the answer of its worker. Returns true if the answer is accepted, or repeats the
    /// last accepted one. Returns false if the token is stale.
    pub(super) fn answer(&mut self, now: EntryMeta, token: Token, answer: &Answer<T>) -> bool {
        // Rule saga.token: Only the worker that holds the step can answer.
        if matches!(&self.state, State::Running { token: current_token, .. } if *current_token == token) {
            self.answered = Some(token);
            self.end_attempt(now, Some(answer));
        }
        self.answered == Some(token)
    }

    /// The way in which the saga ends, once that cannot change any more.
    pub(super) fn decision(&self) -> Option<Decision> {
        if self.state == State::InDoubt {
            return None;
        }
        if self.operation == Operation::Compensation {
            return Some(Decision::Abort);
        }

        let decisive_step = self.pivot_step().or(self.steps.last());
        let is_done = decisive_step.is_none_or(|step| step.status == StepStatus::Done);
        (is_done || self.deadline == Deadline::Waived).then_some(Decision::Commit)
    }

    /// Puts the saga in doubt, unless an entry up to `committed` has decided it.
    pub(super) fn doubt_decision_after(&mut self, committed: CommandIndex) {
        if is_in_doubt(self.decision().map(|_| self.decided_in), committed) {
            self.state = State::InDoubt;
            self.operation = Operation::Action;
            self.deadline = Deadline::Never;
            self.attempts = 0;
        }
    }

    /// Applies the decision of an operator. Returns true if the saga has this decision afterwards.
    pub(super) fn resolve(&mut self, now: EntryMeta, decision: Decision) -> bool {
        // Rule saga.resolve.final: An operator decides only a saga that is in doubt.
        if self.state == State::InDoubt && !self.rules_out(decision) {
            match decision {
                Decision::Commit => {
                    // Rule saga.resolve.commit: The old cluster may have passed the pivot, so nothing undoes
                    // the saga any more.
                    self.deadline = Deadline::Waived;
                }
                Decision::Abort => self.compensate_all(),
            }
            self.await_worker(now);
        }
        self.decision() == Some(decision)
    }

    /// Returns true if a worker has reported an effect that contradicts a decision. The effect is real,
    /// whether or not the old cluster has committed the report.
    fn rules_out(&self, decision: Decision) -> bool {
        match decision {
            Decision::Commit => self.steps.iter().any(|step| step.status == StepStatus::Undone),
            Decision::Abort => self.pivot_step().is_some_and(|pivot| pivot.status == StepStatus::Done),
        }
    }

    /// Undoes all steps before the pivot. The operator has found that the pivot has had no effect.
    fn compensate_all(&mut self) {
        self.operation = Operation::Compensation;

        for (position, step) in (0..).zip(self.steps.iter_mut()) {
            let can_be_undone = self.pivot.is_none_or(|pivot| position < pivot);
            if can_be_undone && !step.may_have_effect() {
                // Rule saga.doubt.steps: The old cluster may have performed steps that these data lack.
                step.status = StepStatus::Started;
            } else if !can_be_undone && step.may_have_effect() {
                step.status = StepStatus::Failed;
            }
        }
    }

    fn pivot_step(&self) -> Option<&StepState<T>> {
        self.steps.get(usize::try_from(self.pivot?).ok()?)
    }

    /// Returns true if the saga is performing its actions, and can still be undone.
    fn can_abort(&self) -> bool {
        // Rule saga.abort.pivot: A pivot that may have taken effect is never undone.
        let is_pivot_started = self.pivot_step().is_some_and(StepState::may_have_effect);
        let is_active = !matches!(self.state, State::Ended { .. } | State::InDoubt);
        is_active && self.decision().is_none() && !is_pivot_started
    }

    /// Switches the saga to compensation. Returns true if the saga is being undone or has been undone, also
    /// because of an earlier call. Returns false if it is too late to abort.
    pub(super) fn abort(&mut self, now: EntryMeta) -> bool {
        if self.can_abort() {
            self.operation = Operation::Compensation;
            // Rule saga.abort.lease: A step is not compensated while a worker performs its action.
            if !matches!(self.state, State::Running { .. }) {
                self.attempts = 0;
                self.await_worker(now);
            }
        }
        self.operation == Operation::Compensation
    }

    pub(super) fn deadline(&self) -> Option<Timestamp> {
        let Deadline::At(deadline) = self.deadline else { return None };
        // Rule saga.deadline.lapses: Only a saga that can be aborted times out.
        if self.can_abort() { Some(deadline) } else { None }
    }

    pub(super) fn on_deadline(&mut self, now: EntryMeta) {
        self.deadline = Deadline::Missed;
        // Rule saga.deadline: A saga that misses its deadline is undone.
        self.abort(now);
    }

    /// Handles the saga's timer. If a lease has expired, ends that attempt. If a pause is over, offers the
    /// step to workers again.
    pub(super) fn on_due(&mut self, now: EntryMeta) {
        match self.state {
            State::Running { .. } => self.end_attempt(now, None),
            State::Paused { .. } => self.await_worker(now),
            State::Ready { .. } | State::Ended { .. } | State::InDoubt => {}
        }
    }

    /// Ends the running attempt: records its result in the step, then moves to the next operation or
    /// schedules a retry. `answer` is `None` if the lease has expired.
    fn end_attempt(&mut self, now: EntryMeta, answer: Option<&Answer<T>>) {
        let State::Running { operation, .. } = self.state else { return };
        let Some(position) = self.current_position() else { return };
        let pivot = self.pivot.and_then(|pivot| usize::try_from(pivot).ok());
        let decision = self.decision();
        let Some(step) = self.steps.get_mut(position) else { return };

        match answer {
            Some(Answer::Done(result)) if operation == Operation::Action => {
                step.status = StepStatus::Done;
                step.result = Some(result.clone());
                step.error = None;
            }
            Some(Answer::Done(_)) => step.status = StepStatus::Undone,
            Some(Answer::Retry(reason)) => step.error = Some(reason.clone()),
            Some(Answer::Failed(reason)) => {
                step.error = Some(reason.clone());
                // Rule saga.pivot: After the pivot, a saga only goes forward.
                let can_be_undone = decision != Some(Decision::Commit);
                // Rule saga.repeat: A compensation is repeated until it is done.
                let is_action = operation == Operation::Action;
                if is_action && can_be_undone {
                    self.operation = Operation::Compensation;

                    // A step with the status `Failed` is not compensated. An ordinary step gets that status
                    // only if its first attempt fails. The pivot gets the status after any failed attempt,
                    // because the pivot has no compensation. The pivot's service therefore has to block late
                    // attempts before it reports a failure.
                    // Rule saga.earlier-attempt: A step that fails in a later attempt is compensated, since
                    // an earlier attempt may have taken effect.
                    if self.attempts == 1 || pivot == Some(position) {
                        step.status = StepStatus::Failed;
                    }
                }
            }
            None => {}
        }

        let is_repeated = self.operation == operation && self.current_position() == Some(position);
        if !is_repeated {
            self.attempts = 0;
        }
        // An operation that has failed is repeated after a pause. An operation whose lease has expired is
        // repeated at once.
        if is_repeated && answer.is_some() {
            let doublings = self.attempts.saturating_sub(1).min(MAX_DOUBLINGS);
            self.state = State::Paused { until: now.time.after(FIRST_PAUSE * (1 << doublings)) };
        } else {
            self.await_worker(now);
        }
    }

    /// Makes the current step available to workers. Ends the saga if no step is left.
    fn await_worker(&mut self, now: EntryMeta) {
        self.state = match self.current_position().and_then(|position| self.steps.get(position)) {
            Some(state) => State::Ready { queue: state.step.queue.clone(), since: now.index },
            None => State::Ended { until: now.time.after(self.keep) },
        };
    }

    /// Position of the step whose operation is next; `None` if there is none.
    fn current_position(&self) -> Option<usize> {
        match self.operation {
            Operation::Action => self.steps.iter().position(|step| step.status != StepStatus::Done),
            // Rule saga.reverse: Steps are compensated from the last one to the first.
            Operation::Compensation => self.steps.iter().rposition(StepState::may_have_effect),
        }
    }

    pub(super) const fn status(&self) -> SagaStatus {
        match (&self.state, self.operation) {
            (State::Ended { .. }, Operation::Action) => SagaStatus::Done,
            (State::Ended { .. }, Operation::Compensation) => SagaStatus::Undone,
            (State::InDoubt, _) => SagaStatus::InDoubt,
            _ if self.attempts >= STUCK_ATTEMPTS => SagaStatus::Stuck,
            (_, Operation::Action) => SagaStatus::Running,
            (_, Operation::Compensation) => SagaStatus::Compensating,
        }
    }

    pub(super) fn summary(&self) -> SagaSummary<T> {
        let status = self.status();
        let worker = match &self.state {
            State::Running { worker, .. } => Some(worker.clone()),
            State::Ready { .. } | State::Paused { .. } | State::Ended { .. } | State::InDoubt => None,
        };
        let has_timed_out = self.deadline == Deadline::Missed;
        SagaSummary { saga: self.name.clone(), status, attempts: self.attempts, worker, has_timed_out }
    }

    /// `None` unless the saga has ended.
    #[cfg(feature = "alloc")]
    pub(super) fn outcome(&self) -> Option<Outcome> {
        let State::Ended { until } = self.state else { return None };
        let ending = Ending {
            decision: self.decision()?,
            has_timed_out: self.deadline == Deadline::Missed,
            kept_until: until,
            answered: self.answered,
            plan: PlanHash::of(self.steps.iter().map(|state| &state.step), self.pivot),
            owner: 0,
        };
        Some(Outcome::new(&self.name, ending, &self.steps))
    }

    /// Checks the invariants, also for restored snapshots. The error names the broken rule.
    pub(super) fn check_invariants(&self) -> Result<(), &'static str> {
        let current_step = self.current_position().and_then(|position| self.steps.get(position));
        let is_consistent = match &self.state {
            State::Ready { queue, .. } => current_step.is_some_and(|state| state.step.queue == *queue),
            State::Running { .. } | State::Paused { .. } => current_step.is_some(),
            State::Ended { .. } => current_step.is_none(),
            State::InDoubt => self.operation == Operation::Action && self.deadline == Deadline::Never,
        };
        if is_consistent {
            Ok(())
        } else {
            Err("a saga waits for its next operation, and ends after the last")
        }
    }
}

impl<S: Space, T: Text, const LENGTH: usize> SnapshotRow for Saga<S, T, LENGTH> {
    fn encode(&self, sink: &mut dyn Sink) -> Result<(), BufferFull> {
        let Self { name, steps, pivot, deadline, keep, operation, attempts, answered, state, decided_in: _ } =
            self;
        codec::encode(&(name, pivot, deadline, keep, operation, attempts, answered, state, &**steps), sink)
    }

    fn decode(input: &mut &[u8]) -> Result<Self, Malformed> {
        let (name, pivot, deadline, keep, operation, attempts, answered, state, steps) =
            codec::decode(input)?;
        let steps: heapless::Vec<_, LENGTH> = steps;
        let steps = S::Items::from_items(steps);
        let decided_in = CommandIndex::default();
        Ok(Self { name, steps, pivot, deadline, keep, operation, attempts, answered, state, decided_in })
    }
}
