//! A job queue with named queues, leases with fencing tokens, retries, dependencies and delays.

use crate::{Service, has};
use arbitrary::{Arbitrary, Unstructured};
use quorate::codec::{self, Malformed};
use quorate::{EntryMeta, Event, State, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

const MAX_NAME_BYTES: usize = 32;
const MAX_PAYLOAD_BYTES: usize = 1024;
const MAX_DEPENDENCIES: usize = 8;
const MAX_DELAY_SECS: u32 = 86_400;

/// Identifies a job.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct JobId(u64);

/// The fencing token of a lease. A later lease has a greater token.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token(u64);

/// Identifies the dead letter of a job that has used all attempts. Only the event `dead/<queue>` carries it.
#[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LetterId(u64);

/// A request of a producer, a worker or an operator.
#[derive(Arbitrary, Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Command {
    /// Creates a queue that leases at most `max_running` jobs at a time, from 1 to 1,000.
    CreateQueue { name: String, max_running: u32 },
    /// Deletes a queue that has no jobs.
    DeleteQueue { name: String },
    /// Adds a job with 1 to 10 attempts. Its delay starts once all jobs in `after` are done.
    Submit { queue: String, payload: Vec<u8>, max_attempts: u32, delay_secs: Option<u32>, after: Vec<JobId> },
    /// Leases the oldest ready job, for 100 ms to an hour.
    Lease { queue: String, lease_ms: u64 },
    /// Lets a lease expire `lease_ms` from now.
    Extend { job: JobId, token: Token, lease_ms: u64 },
    /// Marks a leased job as done.
    Complete { job: JobId, token: Token },
    /// Gives up a lease. The next attempt follows after a backoff.
    Fail { job: JobId, token: Token },
    /// Removes a job that is not leased, and that no blocked job depends on.
    Cancel { job: JobId },
    /// Gives a dead job all its attempts again.
    Revive { letter: LetterId },
    /// Removes the jobs of a queue that are done, unless a blocked job depends on them.
    Purge { queue: String },
}

/// The result of an accepted command.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Outcome {
    /// The command has taken effect.
    Applied,
    /// The ID of the new job.
    Submitted { job: JobId },
    /// The job to work on, and the token that later commands of the worker need.
    Leased { job: JobId, token: Token, payload: Vec<u8> },
}

/// Why a command has had no effect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Error {
    /// A field is outside its limits.
    InvalidArgument,
    /// The queue, the job or the dead letter does not exist.
    NotFound,
    /// Another queue has this name.
    NameTaken,
    /// The queue or the job is still needed.
    InUse,
    /// No job is ready, or the queue has reached its limit of leases.
    NoWork,
    /// The token does not belong to the current lease of the job.
    StaleToken,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Status {
    Blocked,
    Delayed { until: Timestamp },
    Ready,
    Running { token: Token, until: Timestamp },
    Done,
    Dead { letter: LetterId },
}

#[derive(Debug, Serialize, Deserialize)]
struct Job {
    queue: String,
    payload: Vec<u8>,
    attempts: u32,
    max_attempts: u32,
    delay: Duration,
    after: Vec<JobId>,
    status: Status,
}

#[derive(Debug, Serialize, Deserialize)]
struct Queue {
    max_running: u32,
    running: u32,
    ready: VecDeque<JobId>,
}

/// All queues and their jobs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Jobs {
    queues: BTreeMap<String, Queue>,
    jobs: BTreeMap<JobId, Job>,
    /// The ends of delays and leases.
    timers: BTreeSet<(Timestamp, JobId)>,
    letters: BTreeMap<LetterId, JobId>,
    last_job: u64,
    last_token: u64,
    last_letter: u64,
    #[serde(skip)]
    events: Vec<Event>,
}

impl State for Jobs {
    type Command = Command;
    type Reply = Result<Outcome, Error>;

    fn apply(&mut self, entry: EntryMeta, command: &Command) -> Self::Reply {
        let now = entry.time;
        match *command {
            Command::CreateQueue { ref name, max_running } => {
                require((1..=MAX_NAME_BYTES).contains(&name.len()), Error::InvalidArgument)?;
                require((1..=1000).contains(&max_running), Error::InvalidArgument)?;
                require(!self.queues.contains_key(name), Error::NameTaken)?;
                self.queues.insert(name.clone(), Queue { max_running, running: 0, ready: VecDeque::new() });
            }
            Command::DeleteQueue { ref name } => {
                let queue = self.queues.get(name).ok_or(Error::NotFound)?;
                let is_idle = queue.ready.is_empty() && queue.running == 0;
                let is_empty = self.jobs.values().all(|job| job.queue != *name);
                require(if has(2) { is_idle } else { is_empty }, Error::InUse)?;
                self.queues.remove(name);
            }
            Command::Submit { ref queue, ref payload, max_attempts, delay_secs, ref after } => {
                let delay_secs = delay_secs.unwrap_or(0);
                require(payload.len() <= MAX_PAYLOAD_BYTES, Error::InvalidArgument)?;
                require((1..=10).contains(&max_attempts), Error::InvalidArgument)?;
                require(delay_secs <= MAX_DELAY_SECS, Error::InvalidArgument)?;
                require(after.len() <= MAX_DEPENDENCIES, Error::InvalidArgument)?;
                require(self.queues.contains_key(queue), Error::NotFound)?;
                require(after.iter().all(|id| self.jobs.contains_key(id)), Error::NotFound)?;

                let micros = if has(1) {
                    u64::from(delay_secs * 1_000_000)
                } else {
                    u64::from(delay_secs) * 1_000_000
                };
                let job = Job {
                    queue: queue.clone(),
                    payload: payload.clone(),
                    attempts: 0,
                    max_attempts,
                    delay: Duration::from_micros(micros),
                    after: after.clone(),
                    status: Status::Blocked,
                };
                return Ok(Outcome::Submitted { job: self.submit(job, now) });
            }
            Command::Lease { ref queue, lease_ms } => return self.lease(queue, lease_end(now, lease_ms)?),
            Command::Extend { job, token, lease_ms } => {
                let until = lease_end(now, lease_ms)?;
                let old_end = self.current_lease(job, token)?;
                if !has(3) {
                    self.timers.remove(&(old_end, job));
                }
                self.timers.insert((until, job));
                self.job_mut(job).status = Status::Running { token, until };
            }
            Command::Complete { job, token } => {
                self.release(job, token)?;
                self.job_mut(job).status = Status::Done;
                for dependent in self.dependents(job) {
                    if has(9) || self.can_start(&self.jobs[&dependent]) {
                        self.schedule(dependent, now, self.jobs[&dependent].delay);
                    }
                }
            }
            Command::Fail { job, token } => {
                self.release(job, token)?;
                self.retry(job, now);
            }
            Command::Cancel { job } => self.cancel(job)?,
            Command::Revive { letter } => {
                let job = self.letters.remove(&letter).ok_or(Error::NotFound)?;
                if !has(8) {
                    self.job_mut(job).attempts = 0;
                }
                self.schedule(job, now, Duration::ZERO);
            }
            Command::Purge { ref queue } => {
                require(self.queues.contains_key(queue), Error::NotFound)?;
                let blocked = self.jobs.values().filter(|job| job.status == Status::Blocked);
                let needed: BTreeSet<JobId> = blocked.flat_map(|job| job.after.iter().copied()).collect();
                self.jobs.retain(|id, job| {
                    job.queue != *queue || job.status != Status::Done || (!has(10) && needed.contains(id))
                });
            }
        }
        Ok(Outcome::Applied)
    }

    fn deadline(&self) -> Option<Timestamp> {
        let next = if has(4) { self.timers.last() } else { self.timers.first() };
        next.map(|&(time, _)| time)
    }

    fn tick(&mut self, entry: EntryMeta) {
        while let Some(&(time, id)) = self.timers.first()
            && time <= entry.time
        {
            self.timers.pop_first();
            if let Status::Running { .. } = self.jobs[&id].status {
                if !has(5) {
                    self.queue_of(id).running -= 1;
                }
                self.retry(id, entry.time);
            } else {
                self.schedule(id, entry.time, Duration::ZERO);
            }
        }
    }

    fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    fn decode(_: u8, bytes: &[u8]) -> Result<Self, Malformed> {
        let mut state: Self = codec::decode_exact(bytes)?;
        if has(7) {
            state.letters.clear();
        }
        Ok(state)
    }
}

impl Jobs {
    fn submit(&mut self, job: Job, now: Timestamp) -> JobId {
        self.last_job += 1;
        let id = JobId(self.last_job);
        let can_start = self.can_start(&job);
        let delay = job.delay;
        self.jobs.insert(id, job);
        if can_start {
            self.schedule(id, now, delay);
        }
        id
    }

    fn lease(&mut self, name: &str, until: Timestamp) -> Result<Outcome, Error> {
        let queue = self.queues.get_mut(name).ok_or(Error::NotFound)?;
        let has_slot = queue.running < queue.max_running || (has(6) && queue.running == queue.max_running);
        require(has_slot, Error::NoWork)?;
        let id = queue.ready.pop_front().ok_or(Error::NoWork)?;
        queue.running += 1;

        self.last_token += 1;
        let token = Token(self.last_token);
        self.timers.insert((until, id));
        let job = self.job_mut(id);
        job.attempts += 1;
        job.status = Status::Running { token, until };
        Ok(Outcome::Leased { job: id, token, payload: job.payload.clone() })
    }

    fn release(&mut self, id: JobId, token: Token) -> Result<(), Error> {
        let until = self.current_lease(id, token)?;
        self.timers.remove(&(until, id));
        self.queue_of(id).running -= 1;
        Ok(())
    }

    fn cancel(&mut self, id: JobId) -> Result<(), Error> {
        let status = self.jobs.get(&id).ok_or(Error::NotFound)?.status;
        require(self.dependents(id).is_empty(), Error::InUse)?;
        match status {
            Status::Running { .. } => return Err(Error::InUse),
            Status::Delayed { until } => _ = self.timers.remove(&(until, id)),
            Status::Ready => self.queue_of(id).ready.retain(|&other| other != id),
            Status::Dead { letter } => _ = self.letters.remove(&letter),
            Status::Blocked | Status::Done => {}
        }
        self.jobs.remove(&id);
        Ok(())
    }

    fn retry(&mut self, id: JobId, now: Timestamp) {
        let job = &self.jobs[&id];
        if job.attempts < job.max_attempts {
            return self.schedule(id, now, Duration::from_millis(500 << job.attempts));
        }

        self.last_letter += 1;
        let letter = LetterId(self.last_letter);
        self.events.push(Event::new(format!("dead/{}", job.queue), &letter));
        self.letters.insert(letter, id);
        self.job_mut(id).status = Status::Dead { letter };
    }

    fn schedule(&mut self, id: JobId, now: Timestamp, delay: Duration) {
        if delay.is_zero() {
            self.job_mut(id).status = Status::Ready;
            self.queue_of(id).ready.push_back(id);
        } else {
            let until = now.after(delay);
            self.job_mut(id).status = Status::Delayed { until };
            self.timers.insert((until, id));
        }
    }

    /// Returns the end of the lease that has this token.
    fn current_lease(&self, id: JobId, claimed: Token) -> Result<Timestamp, Error> {
        let status = self.jobs.get(&id).ok_or(Error::NotFound)?.status;
        let Status::Running { token, until } = status else { return Err(Error::StaleToken) };
        require(token == claimed, Error::StaleToken).map(|()| until)
    }

    /// A dependency that no longer exists was done before its removal.
    fn can_start(&self, job: &Job) -> bool {
        job.after.iter().filter_map(|id| self.jobs.get(id)).all(|other| other.status == Status::Done)
    }

    fn dependents(&self, id: JobId) -> Vec<JobId> {
        let blocked = self.jobs.iter().filter(|(_, job)| job.status == Status::Blocked);
        blocked.filter(|(_, job)| job.after.contains(&id)).map(|(&id, _)| id).collect()
    }

    fn job_mut(&mut self, id: JobId) -> &mut Job {
        self.jobs.get_mut(&id).expect("indexes name existing jobs")
    }

    fn queue_of(&mut self, id: JobId) -> &mut Queue {
        self.queues.get_mut(&self.jobs[&id].queue).expect("a queue outlives its jobs")
    }
}

fn require(condition: bool, error: Error) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(error) }
}

fn lease_end(now: Timestamp, lease_ms: u64) -> Result<Timestamp, Error> {
    require((100..=3_600_000).contains(&lease_ms), Error::InvalidArgument)?;
    Ok(now.after(Duration::from_millis(lease_ms)))
}

impl Service for Jobs {
    const MISTAKES: [&str; 10] = [
        "a long delay overflows in microseconds",
        "a queue is deleted with jobs that are neither ready nor leased",
        "an extension keeps the old timer",
        "the deadline is the last timer",
        "an expired lease keeps its slot",
        "a queue grants one lease too many",
        "a snapshot loses the dead letters",
        "a revived job keeps its count of attempts",
        "the first finished dependency starts a job",
        "a purge removes a dependency of a blocked job",
    ];

    fn is_valid(&self) -> bool {
        let jobs_are_valid = self.jobs.iter().all(|(&id, job)| {
            let Some(queue) = self.queues.get(&job.queue) else { return false };
            let is_indexed = match job.status {
                Status::Blocked => job.after.iter().all(|id| self.jobs.contains_key(id)),
                Status::Delayed { until } | Status::Running { until, .. } => {
                    self.timers.contains(&(until, id))
                }
                Status::Ready => queue.ready.contains(&id),
                Status::Done => true,
                Status::Dead { letter } => self.letters.get(&letter) == Some(&id),
            };
            let is_blocked = job.status == Status::Blocked;
            is_indexed && job.attempts <= job.max_attempts && is_blocked != self.can_start(job)
        });
        let queues_are_valid = self.queues.iter().all(|(name, queue)| {
            let statuses = || self.jobs.values().filter(|job| job.queue == *name).map(|job| job.status);
            let running = statuses().filter(|status| matches!(status, Status::Running { .. })).count();
            let ready = statuses().filter(|&status| status == Status::Ready).count();
            queue.running as usize == running
                && queue.running <= queue.max_running
                && queue.ready.len() == ready
        });
        let has_timer = |job: &&Job| matches!(job.status, Status::Delayed { .. } | Status::Running { .. });
        jobs_are_valid
            && queues_are_valid
            && self.timers.len() == self.jobs.values().filter(has_timer).count()
    }

    fn generate(input: &mut Unstructured<'_>) -> arbitrary::Result<Command> {
        let queue = |input: &mut Unstructured<'_>| input.choose(&["mail", "video"]).map(ToString::to_string);
        let job = |input: &mut Unstructured<'_>| input.int_in_range(1..=4).map(JobId);
        let token = |input: &mut Unstructured<'_>| input.int_in_range(1..=4).map(Token);
        let lease_ms = |input: &mut Unstructured<'_>| input.choose(&[0, 100, 5_000, 60_000]).copied();
        Ok(match input.int_in_range(0..=13)? {
            0 | 1 => Command::CreateQueue { name: queue(input)?, max_running: input.int_in_range(0..=3)? },
            2 => Command::DeleteQueue { name: queue(input)? },
            3..=5 => Command::Submit {
                queue: queue(input)?,
                payload: vec![input.arbitrary()?],
                max_attempts: input.int_in_range(1..=3)?,
                delay_secs: *input.choose(&[None, None, Some(1), Some(30)])?,
                after: (0..input.int_in_range(0..=2)?).map(|_| job(input)).collect::<Result<_, _>>()?,
            },
            6 | 7 => Command::Lease { queue: queue(input)?, lease_ms: lease_ms(input)? },
            8 => Command::Extend { job: job(input)?, token: token(input)?, lease_ms: lease_ms(input)? },
            9 => Command::Complete { job: job(input)?, token: token(input)? },
            10 => Command::Fail { job: job(input)?, token: token(input)? },
            11 => Command::Cancel { job: job(input)? },
            12 => Command::Revive { letter: LetterId(input.int_in_range(1..=2)?) },
            _ => Command::Purge { queue: queue(input)? },
        })
    }
}
