//! The work that waits for the application, in its order, and the callers that wait for that work.
//!
//! One job at a time owns the state. The waiting callers stay in the backlog and not in the job, so their
//! requests can time out even if the job hangs.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate::exactly_once::sequencer::{Comparison, Entry, index_in_run};
use quorate::{CommandIndex, Instant, Timestamp};

use super::state_type::StateType;
use super::waiter::Waiters;
use super::worker::{Done, Job, Outcome, Reader, Signals, Task, Worker};
use crate::error::Error;
use crate::replica::types::END_OF_TIME;

/// The size of an entry without commands, and of a command without its encoding.
const ENTRY_BYTES: usize = 128;
/// The number of tasks that fill the backlog. Each task is charged `max_bytes / MAX_TASKS` bytes.
const MAX_TASKS: usize = 4;
/// During a long pause, the backlog may grow to this many times its usual size. The log then continues to
/// deliver entries, and so to renew the locks of this node.
const PAUSE_FACTOR: usize = 8;
/// The number of commands per period that an application is assumed to apply, until a job has measured it.
const FIRST_PACE: usize = 64;
/// The commands of one period are divided into this many jobs. Replies are sent when a job ends, so shorter
/// jobs answer sooner.
const JOBS_PER_PERIOD: usize = 16;
/// A job takes no further entry after this many entries or commands. The same holds for its runs of reads.
const MAX_BATCH: usize = 4096;
/// The delay before a task is retried that has failed for lack of file descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A job counts as short up to this duration, and up to this size.
const SHORT_TIME: Duration = Duration::from_millis(2);
const SHORT_BYTES: usize = 512 << 10;
/// The next job is expected to be short after this many short jobs in a row.
const SHORT_STREAK: u32 = 8;

pub(crate) struct Backlog {
    activity: Activity,
    pub(crate) is_state_durable: bool,
    /// The queued entries and tasks, each with the time at which it was queued.
    steps: VecDeque<(Instant, Step)>,
    /// The total size of the queued steps and of the steps in the running job. Once it reaches `max_bytes`,
    /// the log delivers no further entry.
    size_bytes: usize,
    max_bytes: usize,
    /// The number of commands in the waiting steps.
    unapplied_commands: usize,
    /// The number of steps that jobs have taken.
    taken_steps: u64,
    /// The callers of commands, in the order of their entries. Each run has the index of its first command.
    commands: VecDeque<(CommandIndex, Waiters)>,
    reads: VecDeque<WaitingReads>,
    /// The number of callers in `commands`, and in `reads`.
    command_waiters: usize,
    read_waiters: usize,
    /// The number of commands that the application applies in a `period`, as measured by the last job.
    pace: usize,
    period: Duration,
    /// The number of jobs since the last one that took more than `SHORT_TIME`.
    short_streak: u32,
    retry_at: Option<Instant>,
    /// The last comparison, until a job has finished it. Only this one covers the state.
    comparison: Option<CommandIndex>,
    /// The time at which a job has taken an entry that raises the version, until the state has committed it.
    migrating_since: Option<Instant>,
    /// Callers get this error while the state is not trusted.
    refusal: Option<Error>,
    /// Reads wait, because the replay of the log is not checked yet.
    pub(crate) holds_reads: bool,
}

enum Step {
    Entry(Entry),
    Task(Task),
}

struct WaitingReads {
    /// The reads run once jobs have taken this many steps.
    after_steps: u64,
    reads: Vec<Reader>,
    waiters: Waiters,
}

enum Activity {
    Idle(Box<Worker>),
    /// A job is running, and owns the worker until it ends.
    Running(RunningJob),
}

/// What the backlog remembers about the job that runs.
pub(crate) struct RunningJob {
    pub(crate) began_at: Instant,
    /// The job applies entries, and is no comparison of the state.
    pub(crate) applies_entries: bool,
    /// The time at which the oldest step of the job was queued.
    due_since: Instant,
    size_bytes: usize,
    command_count: usize,
    /// The last entry that the job applies, or skips by loading a snapshot.
    through: CommandIndex,
    /// The length and the callers of each run of reads. `None` for callers that have got an error meanwhile.
    readers: Vec<(usize, Option<Waiters>)>,
    pub(crate) signals: Arc<Signals>,
}

impl RunningJob {
    /// Returns true if the machine of the job has stopped meanwhile.
    pub(crate) fn is_cancelled(&self) -> bool {
        self.signals.is_cancelled.load(Ordering::Relaxed)
    }
}

impl Backlog {
    pub(crate) fn new(state_type: StateType, digest_scheme: u64, period: Duration, max_bytes: usize) -> Self {
        Self {
            activity: Activity::Idle(Box::new(Worker::new(state_type, digest_scheme))),
            is_state_durable: state_type.is_durable,
            steps: VecDeque::new(),
            size_bytes: 0,
            max_bytes,
            unapplied_commands: 0,
            taken_steps: 0,
            commands: VecDeque::new(),
            reads: VecDeque::new(),
            command_waiters: 0,
            read_waiters: 0,
            pace: FIRST_PACE,
            period,
            short_streak: 0,
            retry_at: None,
            comparison: None,
            migrating_since: None,
            refusal: None,
            holds_reads: false,
        }
    }

    /// Keeps the application out of any directory that replaces this data directory.
    pub(crate) fn within(mut self, directory: quorate_disk::Anchor) -> Self {
        self.worker().data_directory = Some(directory);
        self
    }

    pub(crate) fn add_entry(&mut self, now: Instant, entry: Entry) {
        if entry.comparison.is_some() {
            self.comparison = Some(entry.meta.index);
        }
        self.unapplied_commands += entry.commands.len();
        self.add(now, Step::Entry(entry));
    }

    pub(crate) fn add_task(&mut self, now: Instant, task: Task) {
        self.add(now, Step::Task(task));
    }

    fn add(&mut self, now: Instant, step: Step) {
        self.size_bytes += step.size_bytes(self.max_bytes);
        self.steps.push_back((now, step));
    }

    /// Adds the callers of a run, whose first command has the index `first`.
    pub(crate) fn add_commands(&mut self, first: CommandIndex, waiters: Waiters) {
        if let Some(error) = &self.refusal {
            return waiters.fail(&error.clone().in_doubt());
        }

        self.command_waiters += waiters.count();
        self.commands.push_back((first, waiters));
    }

    /// Queues a run of reads behind all queued steps.
    pub(crate) fn add_reads(&mut self, reads: Vec<Reader>, waiters: Waiters) {
        if let Some(error) = &self.refusal {
            return waiters.fail(error);
        }

        // A read follows all entries that the machine has applied.
        let after_steps = self.taken_steps + self.steps.len() as u64;
        self.queue_reads(WaitingReads { after_steps, reads, waiters });
    }

    fn queue_reads(&mut self, waiting: WaitingReads) {
        self.read_waiters += waiting.waiters.count();
        self.reads.push_back(waiting);
    }

    /// Fails all present and future callers with this error. After a call with `None`, callers are served
    /// again.
    pub(crate) fn set_refusal(&mut self, refusal: Option<Error>) {
        if let Some(error) = &refusal {
            self.fail_waiters(END_OF_TIME, &|| error.clone());
        }
        self.refusal = refusal;
    }

    /// Returns the next job, if work is due and no job is running. `time` is the time of the cluster. A
    /// comparison also copies the state if a snapshot `needs_body`.
    pub(crate) fn poll(&mut self, now: Instant, time: Timestamp, needs_body: bool) -> Option<Job> {
        self.retry_at.take_if(|retry_at| *retry_at <= now);
        let Activity::Idle(worker) = &self.activity else { return None };
        let needs_commit = self.due_reads() > 0 || worker.needs_commit();
        let has_work = needs_commit || !self.steps.is_empty();
        if self.retry_at.is_some() || !has_work {
            return None;
        }

        let mut job = RunningJob {
            began_at: now,
            applies_entries: false,
            due_since: self.steps.front().map_or(now, |(since, _)| *since),
            size_bytes: 0,
            command_count: 0,
            through: CommandIndex::default(),
            readers: Vec::new(),
            signals: Arc::default(),
        };
        // A state in memory applies entries and serves reads in one job. A state on disk commits and serves
        // reads in a separate job, so that no reply to a command waits for the commit.
        let task = match self.steps.front() {
            Some((_, Step::Task(_))) if !needs_commit => self.take_task(&mut job),
            Some((_, Step::Entry(entry))) if !self.is_state_durable && !self.hashes_state(entry) => {
                let entries = self.take_entries(&mut job);
                Task::Apply { entries, reads: Some(self.take_reads(&mut job)), time }
            }
            Some((_, Step::Entry(entry))) if !needs_commit && self.compares_state(entry) => {
                Task::Compare { entry: self.take_entries(&mut job).remove(0), needs_body }
            }
            Some((_, Step::Entry(_))) if !needs_commit => {
                Task::Apply { entries: self.take_entries(&mut job), reads: None, time }
            }
            Some(_) | None => {
                Task::Apply { entries: Vec::new(), reads: Some(self.take_reads(&mut job)), time }
            }
        };

        job.applies_entries = matches!(&task, Task::Apply { entries, .. } if !entries.is_empty());
        let is_short = self.is_short(&task, job.size_bytes);
        let signals = Arc::clone(&job.signals);
        match std::mem::replace(&mut self.activity, Activity::Running(job)) {
            Activity::Idle(worker) => Some(Job { worker, task, is_short, signals }),
            Activity::Running(_) => unreachable!("no job was running"),
        }
    }

    /// Returns true if a task only applies a few entries or runs reads, on a state in memory that has been
    /// quick lately.
    fn is_short(&self, task: &Task, size_bytes: usize) -> bool {
        let Task::Apply { entries, .. } = task else { return false };
        let walks_state = entries.iter().any(|entry| self.hashes_state(entry));
        let is_small = size_bytes <= SHORT_BYTES && !walks_state;
        is_small && !self.is_state_durable && self.short_streak >= SHORT_STREAK
    }

    /// Removes the task at the front of the queue, and records its size and its last entry in `job`.
    fn take_task(&mut self, job: &mut RunningJob) -> Task {
        let Some((_, Step::Task(task))) = self.steps.pop_front() else { unreachable!("a task is next") };
        self.taken_steps += 1;

        job.size_bytes = self.max_bytes / MAX_TASKS;
        if let Task::Restore(last, _) | Task::Repair(last, _) = task {
            job.through = last;
        }
        task
    }

    /// Removes the next batch of entries from the queue, and records their size and the last index in `job`.
    fn take_entries(&mut self, job: &mut RunningJob) -> Vec<Entry> {
        let count = self.batch_len();
        self.taken_steps += count as u64;

        let mut entries = Vec::with_capacity(count);
        for (_, step) in self.steps.drain(..count) {
            job.size_bytes += step.size_bytes(self.max_bytes);
            let Step::Entry(entry) = step else { unreachable!("only entries were counted") };
            job.through = entry.last().index;
            if entry.previous_version < entry.last().version {
                self.migrating_since.get_or_insert(job.began_at);
            }
            job.command_count += entry.commands.len();
            self.unapplied_commands -= entry.commands.len();
            entries.push(entry);
        }
        entries
    }

    /// The number of entries for the next job.
    ///
    /// The pace limits only the entries with a command, because the pace is measured in commands. If ticks
    /// counted too, then after one slow command each tick would get a job and a commit of its own. The ticks
    /// alone could then overload the application.
    fn batch_len(&self) -> usize {
        let mut commands_left = self.commands_per_job();
        let mut count = 0;

        for (_, step) in self.steps.iter().take(MAX_BATCH) {
            let Step::Entry(entry) = step else { break };
            // Hashing gets a job of its own, so that no earlier reply waits for it.
            if self.hashes_state(entry) {
                return count.max(1);
            }

            count += 1;
            // Entries without a command share a job, however low the pace is.
            commands_left = commands_left.saturating_sub(entry.commands.len());
            if commands_left == 0 {
                break;
            }
        }
        count
    }

    /// A node that replays its log may find thousands of comparisons, so all but the last cover only the
    /// replies.
    fn compares_state(&self, entry: &Entry) -> bool {
        entry.comparison.is_some_and(|comparison| comparison != Comparison::Replies)
            && self.comparison == Some(entry.meta.index)
    }

    fn hashes_state(&self, entry: &Entry) -> bool {
        let is_checked_here = match &self.activity {
            Activity::Idle(worker) => worker.replay.hashes_state_at(entry.log_index),
            Activity::Running(_) => false,
        };
        self.compares_state(entry) || is_checked_here
    }

    /// The number of runs of reads whose preceding steps have all been taken.
    fn due_reads(&self) -> usize {
        if self.holds_reads {
            0
        } else {
            self.reads.partition_point(|read| read.after_steps <= self.taken_steps)
        }
    }

    /// Removes the reads that are due, and moves their callers to `job`. Drops the reads of callers that have
    /// left.
    fn take_reads(&mut self, job: &mut RunningJob) -> Vec<Reader> {
        let mut run_count = 0;
        let mut read_count = 0;
        for waiting in self.reads.iter().take(self.due_reads()) {
            if read_count >= MAX_BATCH {
                break;
            }
            run_count += 1;
            read_count += waiting.reads.len();
        }
        self.read_waiters -= read_count;

        // All reads of a job see the same state, so they may run in any order. The queries of clients run
        // last. Otherwise a query could be reported as slow because another read hangs after it.
        let is_tracked = |waiting: &WaitingReads| waiting.reads.first().is_some_and(|read| read.is_tracked);
        self.reads.make_contiguous()[..run_count].sort_by_key(is_tracked);

        let mut taken = Vec::with_capacity(read_count);
        for WaitingReads { reads, waiters, .. } in self.reads.drain(..run_count) {
            let wanted = reads.into_iter().zip(waiters.callers.waiting());
            taken.extend(wanted.map(|(read, is_waiting)| if is_waiting { read } else { Reader::dropped() }));
            job.readers.push((waiters.count(), Some(waiters)));
        }
        taken
    }

    /// The job whose result has just arrived.
    pub(crate) fn running_job(&self) -> &RunningJob {
        match &self.activity {
            Activity::Running(job) => job,
            Activity::Idle(_) => unreachable!("a result comes from a job"),
        }
    }

    /// Takes the worker back from a finished job, and answers the job's callers. Returns the outcome that
    /// the service still has to handle.
    pub(crate) fn on_done(&mut self, now: Instant, done: Done) -> Result<Outcome, Error> {
        let Done { worker, effects, outcome } = done;
        let Activity::Running(job) = std::mem::replace(&mut self.activity, Activity::Idle(worker)) else {
            unreachable!("a result comes from a job")
        };
        self.size_bytes -= job.size_bytes;
        if !self.worker().needs_commit() {
            self.migrating_since = None;
        }

        // The job for an earlier machine answers no caller of a later one.
        if job.is_cancelled() {
            self.worker().commands.clear();
            return outcome.map(|_| Outcome::Unchanged);
        }

        self.comparison.take_if(|last| *last <= job.through);
        let took = now.since(job.began_at);
        self.short_streak = if took <= SHORT_TIME { self.short_streak.saturating_add(1) } else { 0 };
        if effects.commands > 0 {
            self.measure_pace(effects.commands, took);
        }

        // A job that has failed has still applied its first commands.
        let is_complete = !matches!(outcome, Ok(Outcome::Postponed(_)) | Err(_));
        self.answer_commands(if is_complete { job.through } else { effects.last_command });

        match outcome {
            Ok(Outcome::Postponed(task)) => {
                // Put the task back at the front of the queue.
                self.taken_steps -= 1;
                self.size_bytes += job.size_bytes;
                self.steps.push_front((job.due_since, Step::Task(task)));
                self.retry_at = Some(now.after(RETRY_DELAY));
                Ok(Outcome::Unchanged)
            }
            Ok(Outcome::Read(values)) => {
                let mut values = values.into_iter();
                for (count, waiters) in job.readers {
                    match waiters {
                        Some(waiters) => waiters.answer(|_| values.next().expect("each read has a result")),
                        None => drop(values.nth(count - 1)),
                    }
                }
                Ok(Outcome::Unchanged)
            }
            Ok(outcome) => Ok(outcome),
            Err(failure) => {
                // The node stops now, and fails all queued reads with the reason. So the callers are queued
                // again, each with a placeholder read.
                for waiters in job.readers.into_iter().filter_map(|(_, waiters)| waiters) {
                    let reads = std::iter::repeat_with(Reader::dropped).take(waiters.count()).collect();
                    self.queue_reads(WaitingReads { after_steps: self.taken_steps, reads, waiters });
                }
                Err(failure)
            }
        }
    }

    fn worker(&mut self) -> &mut Worker {
        match &mut self.activity {
            Activity::Idle(worker) => worker,
            Activity::Running(_) => unreachable!("the job has ended"),
        }
    }

    /// Extrapolates the number of commands per period from one job, which has applied `commands` in the time
    /// `took`.
    fn measure_pace(&mut self, commands: usize, took: Duration) {
        let per_period = commands as u128 * self.period.as_micros() / took.as_micros().max(1);
        self.pace = usize::try_from(per_period).unwrap_or(usize::MAX).max(1);
    }

    /// Answers the callers of all commands up to the index `through`. If the node has skipped a command, for
    /// example by loading a snapshot, its caller gets the error that the reply is lost.
    fn answer_commands(&mut self, through: CommandIndex) {
        while let Some((first, mut waiters)) = self.commands.pop_front_if(|(first, _)| *first <= through) {
            // A job that fails may end within a run.
            let offsets = 0..waiters.count();
            let count = offsets.take_while(|offset| index_in_run(first, *offset) <= through).count();
            let answered = waiters.split_to(count);
            if waiters.count() > 0 {
                self.commands.push_front((index_in_run(first, count), waiters));
            }

            self.command_waiters -= count;
            let commands = &mut self.worker().commands;
            answered.answer(|offset| {
                let index = index_in_run(first, offset);
                Ok((commands.take_reply(index).ok_or_else(Error::reply_lost)??, index))
            });
        }
        self.worker().commands.clear();
    }

    /// Fails the callers that have arrived at `cutoff` or earlier, and forgets the runs whose callers have
    /// left.
    pub(crate) fn fail_waiters(&mut self, cutoff: Instant, error: &dyn Fn() -> Error) {
        self.command_waiters = 0;
        for (first, waiters) in std::mem::take(&mut self.commands) {
            if let Some(waiters) = waiters.unless_late(cutoff, || error().in_doubt()) {
                self.command_waiters += waiters.count();
                self.commands.push_back((first, waiters));
            }
        }

        self.read_waiters = 0;
        for waiting in std::mem::take(&mut self.reads) {
            if let Some(waiters) = waiting.waiters.unless_late(cutoff, error) {
                self.queue_reads(WaitingReads { waiters, ..waiting });
            }
        }

        if let Activity::Running(job) = &mut self.activity {
            for (_, readers) in &mut job.readers {
                *readers = readers.take().and_then(|waiters| waiters.unless_late(cutoff, error));
            }
        }
    }

    /// Drops all work for a machine that has stopped, and closes the state.
    pub(crate) fn close(&mut self, now: Instant) {
        for (_, step) in self.steps.drain(..) {
            self.size_bytes -= step.size_bytes(self.max_bytes);
        }
        self.unapplied_commands = 0;
        self.retry_at = None;
        self.comparison = None;

        if let Activity::Running(job) = &self.activity {
            job.signals.is_cancelled.store(true, Ordering::Relaxed);
        }
        self.add_task(now, Task::Close);
    }

    /// The time at which the oldest unfinished step was queued. For a job without steps, the time at which
    /// the job began.
    pub(crate) fn due_since(&self) -> Option<Instant> {
        match &self.activity {
            Activity::Running(job) => Some(job.due_since),
            Activity::Idle(_) => self.steps.front().map(|(since, _)| *since),
        }
    }

    pub(crate) const fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    /// The time since which the running job copies or hashes the state.
    pub(crate) fn paused_since(&self) -> Option<Instant> {
        let Activity::Running(job) = &self.activity else { return None };
        job.signals.pause.has_begun().then_some(job.began_at)
    }

    pub(crate) const fn migrating_since(&self) -> Option<Instant> {
        self.migrating_since
    }

    pub(crate) const fn has_comparison(&self) -> bool {
        self.comparison.is_some()
    }

    pub(crate) fn is_in_long_pause(&self) -> bool {
        matches!(&self.activity, Activity::Running(job) if job.signals.pause.is_long())
    }

    pub(crate) fn has_capacity(&self) -> bool {
        // A node renews its locks during a long pause.
        let factor = if self.is_in_long_pause() || self.migrating_since.is_some() { PAUSE_FACTOR } else { 1 };
        self.size_bytes < self.max_bytes.saturating_mul(factor)
    }

    pub(crate) const fn pace(&self) -> usize {
        self.pace
    }

    /// The number of commands that the application applies in the time of one job.
    pub(crate) fn commands_per_job(&self) -> usize {
        (self.pace / JOBS_PER_PERIOD).clamp(1, MAX_BATCH)
    }

    /// The number of commands, of any node, that wait here or in the running job.
    pub(crate) const fn unapplied_commands(&self) -> usize {
        match &self.activity {
            // One batch of a faster node can keep a job busy for longer than a timeout.
            Activity::Running(job) => self.unapplied_commands + job.command_count,
            Activity::Idle(_) => self.unapplied_commands,
        }
    }

    /// The number of callers that wait here for the reply to a command.
    pub(crate) const fn waiting_commands(&self) -> usize {
        self.command_waiters
    }

    /// The number of callers that wait for a command or a read, including the reads of the running job.
    pub(crate) fn waiters(&self) -> usize {
        let readers = match &self.activity {
            Activity::Running(job) => {
                job.readers.iter().flat_map(|(_, waiters)| waiters).map(Waiters::count).sum()
            }
            Activity::Idle(_) => 0,
        };
        self.command_waiters + self.read_waiters + readers
    }

    pub(crate) fn assert_invariants(&self) {
        assert!(self.pace > 0, "the log always gets some commands");

        if self.steps.is_empty() {
            let running_bytes = match &self.activity {
                Activity::Running(job) => job.size_bytes,
                Activity::Idle(_) => 0,
            };
            assert_eq!(self.size_bytes, running_bytes, "only the bytes of unfinished steps are counted");
            assert_eq!(self.unapplied_commands, 0, "only waiting commands are counted");
        }
        assert_eq!(self.commands.is_empty(), self.command_waiters == 0, "each run has a caller");
        assert_eq!(self.reads.is_empty(), self.read_waiters == 0, "each run has a caller");
        if self.refusal.is_some() {
            assert!(self.commands.is_empty(), "a state that is not trusted answers no command");
        }
    }
}

impl Step {
    fn size_bytes(&self, max_bytes: usize) -> usize {
        match self {
            Self::Entry(entry) => {
                let sizes = entry.commands.iter().map(|command| ENTRY_BYTES + command.bytes.len());
                sizes.sum::<usize>().max(ENTRY_BYTES)
            }
            Self::Task(_) => max_bytes / MAX_TASKS,
        }
    }
}
