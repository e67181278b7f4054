//! Customers and workers. Each has one command at a time.

use super::workload::{LENGTH, QUEUES, SagaCommand};
use quorate::lock_service::{Name, Ttl};
use quorate::saga::{Answer, Command, Step, Task, Work};
use quorate_sim::SimRng;
use std::time::Duration;

/// Time for which a saga stays in the table after its end. Longer than a command can be in flight: otherwise
/// a late start command repeats the saga.
const KEEP: Duration = Duration::from_secs(60);

/// A command without a reply.
#[derive(Clone, Debug)]
pub(super) struct PendingCommand {
    pub(super) id: u64,
    pub(super) command: SagaCommand,
    /// Time of the first and of the last attempt.
    pub(super) first_sent_micros: u64,
    pub(super) last_sent_micros: u64,
}

/// A step that a worker performs.
#[derive(Clone, Debug)]
pub(super) struct Job {
    pub(super) task: Task,
    /// Time of the last renewal, as the worker calculates it.
    pub(super) renewed_micros: u64,
    /// Time at which the worker calls the service.
    pub(super) performs_at_micros: u64,
    /// One worker in four forgets to renew its lease.
    pub(super) dozes: bool,
    pub(super) answer: Option<Answer>,
}

#[derive(Debug)]
pub(super) enum Role {
    /// Starts sagas, and aborts some.
    Customer { started: Option<Name> },
    /// Performs the steps of a queue.
    Worker { queue: usize, job: Option<Box<Job>> },
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) role: Role,
    pub(super) ttl_micros: u64,
    pub(super) pending: Option<PendingCommand>,
}

/// A random saga with one to three steps. One in three has a deadline, which may be all that ends it.
pub(super) fn random_saga(saga: Name, rng: &mut SimRng) -> SagaCommand {
    let count = 1 + rng.below(LENGTH as u64);
    let mut steps: Vec<_> = (0..count)
        .map(|_| Step { queue: queue(rng.below(QUEUES) as usize), payload: saga.clone() })
        .collect();
    let pivot = (rng.below(3) == 0).then(|| rng.below(count) as u32);
    let timeout = (rng.below(3) == 0).then(|| Duration::from_millis(rng.below(3_000)));
    if timeout.is_some() && rng.below(3) == 0 {
        // No worker serves this queue. The step is the pivot at the latest.
        steps[rng.below(pivot.map_or(count, |pivot| u64::from(pivot) + 1)) as usize].queue =
            queue(QUEUES as usize);
    }
    Command::Start { saga, steps: steps.into_iter().collect(), pivot, timeout, keep: KEEP }
}

fn queue(number: usize) -> Name {
    Name::new([b'a' + number as u8]).expect("short enough")
}

impl Client {
    pub(super) fn new(number: usize, rng: &mut SimRng) -> Self {
        // There is a worker for each queue, and then a customer for each worker.
        let role = match number / QUEUES as usize % 2 {
            0 => Role::Worker { queue: number % QUEUES as usize, job: None },
            _ => Role::Customer { started: None },
        };
        Self { role, ttl_micros: 300_000 + rng.below(2_000_000), pending: None }
    }

    /// Forgets everything, as after a crash.
    pub(super) fn restart(&mut self) {
        self.pending = None;
        match &mut self.role {
            Role::Customer { started } => *started = None,
            Role::Worker { job, .. } => *job = None,
        }
    }

    pub(super) fn ttl(&self) -> Ttl {
        Ttl::new(Duration::from_micros(self.ttl_micros)).expect("within the limits")
    }

    /// Selects the next command of a worker, if there is one.
    pub(super) fn work(&self, now_micros: u64) -> Option<SagaCommand> {
        let (Role::Worker { queue: number, job }, ttl) = (&self.role, self.ttl()) else { return None };
        let Some(Job { task, renewed_micros, dozes, answer, .. }) = job.as_deref() else {
            let worker = Name::new(b"worker").expect("short enough");
            return Some(Command::Claim { worker, ttl, work: Work::Queue(queue(*number)) });
        };
        let (saga, token) = (task.saga.clone(), task.token);
        match answer {
            Some(answer) => Some(Command::Answer { saga, token, answer: answer.clone() }),
            None if !dozes && now_micros > renewed_micros + self.ttl_micros / 3 => {
                Some(Command::Renew { saga, token, ttl })
            }
            None => None,
        }
    }
}
