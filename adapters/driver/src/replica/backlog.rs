//! What the application has yet to do, in its order, and the callers who wait for that.
//!
//! One job at a time has the state. The callers stay here, so they get an answer in time although a job
//! hangs.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate::{Index, Instant, Timestamp};

use super::applier::{Applied, Applier, Done, Effects, Job, Outcome, Reader, Task, Value};
use super::log::{Comparison, Entry};
use super::{Error, StateMachine};
use crate::node::Reply;

/// What an entry counts without its command.
const ENTRY_BYTES: usize = 128;
/// A task counts as `max_bytes / MAX_TASKS`, so this many fill the backlog.
const MAX_TASKS: usize = 4;
/// Commands that are taken as the pace of an application which has not applied any.
const FIRST_PACE: usize = 64;
/// Jobs into which the commands of one period are divided, so that their replies do not wait for each other.
const JOBS_PER_PERIOD: usize = 16;
/// Entries, and reads, in one job.
const MAX_BATCH: usize = 4096;
/// Time after which a task is repeated that has lacked file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct Backlog<S: StateMachine> {
    applier: Place<S>,
    /// Each with the time since which it waits.
    steps: VecDeque<(Instant, Step<S>)>,
    /// The size of the waiting steps and of those in the running job. The machine applies no further entry
    /// beyond `max_bytes`.
    size_bytes: usize,
    max_bytes: usize,
    /// The number of waiting steps that have a command.
    unapplied_commands: usize,
    /// The number of steps that jobs have taken.
    taken: u64,
    /// In the order of their entries.
    commands: VecDeque<(Index, CommandWaiter<S>)>,
    /// Each follows this number of steps.
    reads: VecDeque<(u64, Reader<S>, Waiter<Value>)>,
    /// The commands that the application applies in a `period`, as far as that is known.
    pub(super) pace: usize,
    period: Duration,
    retry_at: Option<Instant>,
    last_comparison: Index,
    /// Callers get this error while the state is not trusted.
    refusal: Option<Error>,
}

/// A caller, with the time at which its request has come.
pub(super) struct Waiter<T> {
    pub(super) arrived_at: Instant,
    pub(super) reply: Reply<Result<T, Error>>,
}

/// Waits for a reply, and the index of its entry.
pub(super) type CommandWaiter<S> = Waiter<(<S as StateMachine>::Reply, Index)>;

enum Step<S> {
    Entry(Entry),
    Task(Task<S>),
}

/// Where the state is.
enum Place<S> {
    Here(Box<Applier<S>>),
    Lent(Lent),
}

/// What a running job has.
struct Lent {
    began_at: Instant,
    /// The time since which its oldest work waits.
    due_since: Instant,
    size_bytes: usize,
    /// After it, the state has this entry, or has skipped it.
    through: Index,
    /// `None` for a caller who has had an error meanwhile.
    readers: Vec<Option<Waiter<Value>>>,
    is_cancelled: Arc<AtomicBool>,
}

impl<S: StateMachine> Backlog<S> {
    pub(super) fn new(period: Duration, max_bytes: usize) -> Self {
        Self {
            applier: Place::Here(Box::new(Applier::new())),
            steps: VecDeque::new(),
            size_bytes: 0,
            max_bytes,
            unapplied_commands: 0,
            taken: 0,
            commands: VecDeque::new(),
            reads: VecDeque::new(),
            pace: FIRST_PACE,
            period,
            retry_at: None,
            last_comparison: Index::default(),
            refusal: None,
        }
    }

    pub(super) fn add_entry(&mut self, now: Instant, entry: Entry) {
        if entry.comparison.is_some() {
            self.last_comparison = entry.meta.index;
        }
        self.unapplied_commands += usize::from(entry.command.is_some());
        self.add(now, Step::Entry(entry));
    }

    pub(super) fn add_task(&mut self, now: Instant, task: Task<S>) {
        self.add(now, Step::Task(task));
    }

    fn add(&mut self, now: Instant, step: Step<S>) {
        self.size_bytes += step.size_bytes(self.max_bytes);
        self.steps.push_back((now, step));
    }

    /// A caller waits for the reply to the command with this index.
    pub(super) fn add_command(&mut self, index: Index, waiter: CommandWaiter<S>) {
        match &self.refusal {
            Some(error) => waiter.fail(error.clone().in_doubt()),
            None => self.commands.push_back((index, waiter)),
        }
    }

    pub(super) fn add_read(&mut self, read: Reader<S>, waiter: Waiter<Value>) {
        if let Some(error) = &self.refusal {
            return waiter.fail(error.clone());
        }
        // Rule replica.read.inline: A read passes no entry that waits for the application.
        if let (Place::Here(applier), true) = (&self.applier, read.is_inline && self.steps.is_empty())
            && let Some(seen) = applier.show(Timestamp::default())
        {
            waiter.reply.answer(read.call(seen));
            return;
        }
        // Rule replica.read.order: A read follows all entries that the machine has applied.
        self.reads.push_back((self.taken + self.steps.len() as u64, read, waiter));
    }

    /// Fails all present and future callers with this error, or serves them again without one.
    pub(super) fn set_refusal(&mut self, refusal: Option<Error>) {
        if let Some(error) = &refusal {
            self.fail_waiters(Instant::from_micros(u64::MAX), &|| error.clone());
        }
        self.refusal = refusal;
    }

    /// The next job, unless one is running. `time` is that of the cluster.
    pub(super) fn poll(&mut self, now: Instant, time: Timestamp) -> Option<Job<S>> {
        self.retry_at.take_if(|at| *at <= now);
        let Place::Here(applier) = &self.applier else { return None };
        // A state on disk commits in a job of its own, for which no reply waits.
        let commits =
            !applier.is_committed() || self.reads.front().is_some_and(|(after, ..)| *after <= self.taken);
        if self.retry_at.is_some() || !commits && self.steps.is_empty() {
            return None;
        }
        let due_since = self.steps.front().map_or(now, |(since, _)| *since);
        let (readers, is_cancelled) = (Vec::new(), Arc::<AtomicBool>::default());
        let mut lent = Lent {
            began_at: now,
            due_since,
            size_bytes: 0,
            through: Index::default(),
            readers,
            is_cancelled,
        };
        let task = match self.steps.front() {
            Some((_, Step::Task(_))) if !commits => self.take_task(&mut lent),
            Some((_, Step::Entry(..))) if !(commits && S::IS_DURABLE) => {
                let entries = self.take_entries(&mut lent);
                Task::Apply { entries, reads: (!S::IS_DURABLE).then(|| self.take_reads(&mut lent)), time }
            }
            Some(_) | None => {
                Task::Apply { entries: Vec::new(), reads: Some(self.take_reads(&mut lent)), time }
            }
        };
        let is_cancelled = Arc::clone(&lent.is_cancelled);
        match std::mem::replace(&mut self.applier, Place::Lent(lent)) {
            Place::Here(applier) => Some(Job { applier, task, is_cancelled }),
            Place::Lent(_) => unreachable!("the state was here"),
        }
    }

    fn take_task(&mut self, lent: &mut Lent) -> Task<S> {
        let Some((_, Step::Task(task))) = self.steps.pop_front() else { unreachable!("a task is next") };
        (self.taken, lent.size_bytes) = (self.taken + 1, self.max_bytes / MAX_TASKS);
        if let Task::Restore(last, _) | Task::Repair(last, _) = task {
            lent.through = last;
        }
        task
    }

    fn take_entries(&mut self, lent: &mut Lent) -> Vec<Entry> {
        let count = self.batch_len();
        self.taken += count as u64;
        let take = |(_, step): (_, Step<S>)| {
            lent.size_bytes += step.size_bytes(self.max_bytes);
            let Step::Entry(mut entry) = step else { unreachable!("only entries were counted") };
            lent.through = entry.meta.index;
            self.unapplied_commands -= usize::from(entry.command.is_some());
            // A node that replays its log may find thousands of comparisons. It hashes its state only for the
            // last one.
            if entry.meta.index < self.last_comparison {
                entry.comparison = entry.comparison.and(Some(Comparison::Replies));
            }
            entry
        };
        self.steps.drain(..count).map(take).collect()
    }

    /// The number of entries for the next job.
    ///
    /// Only commands count against the pace, because only commands measure it. Otherwise one slow command
    /// would give each tick a commit of its own, until the ticks alone overload the application.
    fn batch_len(&self) -> usize {
        let mut commands_left = (self.pace / JOBS_PER_PERIOD).max(1);
        let mut count = 0;

        for (_, step) in self.steps.iter().take(MAX_BATCH) {
            let Step::Entry(entry) = step else { break };
            count += 1;
            // Rule replica.batch.commands: Entries without a command share a job, however low the pace is.
            commands_left -= usize::from(entry.command.is_some());
            if commands_left == 0 {
                break;
            }
        }
        count
    }

    fn take_reads(&mut self, lent: &mut Lent) -> Vec<Reader<S>> {
        let count = self.reads.partition_point(|(after, ..)| *after <= self.taken).min(MAX_BATCH);
        // All reads of a job see one state, in any order. No other read follows a tracked one.
        self.reads.make_contiguous()[..count].sort_by_key(|(_, read, _)| read.is_tracked);
        let wanted = self.reads.drain(..count).filter(|(.., waiter)| waiter.reply.is_waiting());
        let reads;
        (reads, lent.readers) = wanted.map(|(_, read, waiter)| (read, Some(waiter))).unzip();
        reads
    }

    /// Takes the state back, and answers the callers. `observe` sees the commands before that. Returns what
    /// is left to do.
    pub(super) fn on_done(
        &mut self,
        now: Instant,
        Done { applier, mut effects, outcome }: Done<S>,
        observe: impl FnOnce(&mut Effects<S>, &Applier<S>, Duration),
    ) -> Result<Outcome<S>, String> {
        if let Place::Lent(lent) = &self.applier {
            // The digests of an earlier machine could make a later one give up its state.
            effects.digests.retain(|_| !lent.is_cancelled.load(Ordering::Relaxed));
            effects.damage.take_if(|_| lent.is_cancelled.load(Ordering::Relaxed));
            observe(&mut effects, &applier, now.since(lent.began_at));
        }
        let Effects { applied, .. } = effects;
        let Place::Lent(mut lent) = std::mem::replace(&mut self.applier, Place::Here(applier)) else {
            unreachable!("a job has had the state")
        };
        self.size_bytes -= lent.size_bytes;
        // Rule replica.outdated: The job for an earlier machine answers no caller of a later one.
        if lent.is_cancelled.load(Ordering::Relaxed) {
            return outcome.map(|_| Outcome::Unchanged);
        }
        if !applied.is_empty() {
            let (period, took) = (self.period.as_micros(), now.since(lent.began_at).as_micros());
            self.pace =
                usize::try_from(applied.len() as u128 * period / took.max(1)).unwrap_or(usize::MAX).max(1);
        }
        for Applied { entry, reply, .. } in applied {
            self.answer_commands(entry.index, Some(reply));
        }
        match outcome {
            Ok(Outcome::Postponed(task)) => {
                (self.taken, self.size_bytes) =
                    (self.taken - 1, self.size_bytes + self.max_bytes / MAX_TASKS);
                self.steps.push_front((lent.due_since, Step::Task(task)));
                self.retry_at = Some(now.after(RETRY_DELAY));
                Ok(Outcome::Unchanged)
            }
            Ok(mut outcome) => {
                self.answer_commands(lent.through, None);
                if let Outcome::Read(values) = &mut outcome {
                    let readers = lent.readers.into_iter().zip(values.drain(..));
                    readers.for_each(|(waiter, value)| _ = waiter.map(|waiter| waiter.reply.answer(value)));
                }
                Ok(outcome)
            }
            Err(failure) => {
                // The node stops now. The readers return to the queue, where they get its reason.
                let unread = || Reader::new(|_| ());
                self.reads
                    .extend(lent.readers.drain(..).flatten().map(|waiter| (self.taken, unread(), waiter)));
                Err(failure)
            }
        }
    }

    /// Answers the callers of all commands up to an entry, whose `reply` may be known.
    fn answer_commands(&mut self, through: Index, mut reply: Option<Result<S::Reply, Error>>) {
        while self.commands.front().is_some_and(|(index, _)| *index <= through)
            && let Some((index, waiter)) = self.commands.pop_front()
        {
            // Rule replica.reply.own: A caller gets the reply to its own command, or none.
            let own = reply.take_if(|_| index == through).unwrap_or_else(|| Err(Error::reply_lost()));
            waiter.reply.answer(own.map(|reply| (reply, index)));
        }
    }

    /// Ends the waits of the callers who have come up to a time, and forgets those who have left.
    pub(super) fn fail_waiters(&mut self, arrived_until: Instant, error: &dyn Fn() -> Error) {
        for (index, waiter) in std::mem::take(&mut self.commands) {
            self.commands
                .extend(waiter.unless_late(arrived_until, || error().in_doubt()).map(|it| (index, it)));
        }
        for (after, read, waiter) in std::mem::take(&mut self.reads) {
            self.reads.extend(waiter.unless_late(arrived_until, error).map(|waiter| (after, read, waiter)));
        }
        if let Place::Lent(Lent { readers, .. }) = &mut self.applier {
            readers
                .iter_mut()
                .for_each(|it| *it = it.take().and_then(|it| it.unless_late(arrived_until, error)));
        }
    }

    /// Drops all work for a machine that has ended, and closes its state.
    pub(super) fn close(&mut self, now: Instant) {
        self.size_bytes -=
            self.steps.drain(..).map(|(_, step)| step.size_bytes(self.max_bytes)).sum::<usize>();
        self.unapplied_commands = 0;
        self.retry_at = None;
        self.last_comparison = Index::default();
        if let Place::Lent(lent) = &self.applier {
            lent.is_cancelled.store(true, Ordering::Relaxed);
        }
        self.add_task(now, Task::Open(None));
    }

    /// The time since which the oldest work waits for the application.
    pub(super) fn due_since(&self) -> Option<Instant> {
        match &self.applier {
            Place::Lent(lent) => Some(lent.due_since),
            Place::Here(_) => self.steps.front().map(|(since, _)| *since),
        }
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) const fn has_room(&self) -> bool {
        self.size_bytes < self.max_bytes
    }

    /// The number of commands that no job has taken.
    pub(super) const fn unapplied_commands(&self) -> usize {
        self.unapplied_commands
    }

    pub(super) fn waiting_commands(&self) -> usize {
        self.commands.len()
    }

    pub(super) fn waiters(&self) -> usize {
        let readers =
            if let Place::Lent(lent) = &self.applier { lent.readers.iter().flatten().count() } else { 0 };
        self.commands.len() + self.reads.len() + readers
    }
}

impl<T> Waiter<T> {
    pub(super) fn fail(self, error: Error) {
        self.reply.answer(Err(error));
    }

    fn unless_late(self, arrived_until: Instant, error: impl FnOnce() -> Error) -> Option<Self> {
        if self.arrived_at > arrived_until {
            return Some(self).filter(|waiter| waiter.reply.is_waiting());
        }
        self.fail(error());
        None
    }
}

impl<S> Step<S> {
    fn size_bytes(&self, max_bytes: usize) -> usize {
        match self {
            Self::Entry(entry) => ENTRY_BYTES + entry.command.as_ref().map_or(0, |bytes| bytes.len()),
            Self::Task(_) => max_bytes / MAX_TASKS,
        }
    }
}
