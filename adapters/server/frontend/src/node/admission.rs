//! Admission control: limits the requests in flight on a node, and queues the others.

use super::machine::{IN_FLIGHT, REQUESTS};
use super::tenant::Unpaid;
use super::{SHARES, Unavailable};
use crate::sync::{Permit, Semaphore, Timers};
use quorate::replicated::Request;
use quorate::{Command as _, Instant, saga};
use quorate_kv::keyspace::limits::ITEM_BYTES;
use quorate_kv::keyspace::{self, Transaction};
use quorate_kv::service::{Command, LockCommand, Service};
use std::time::Duration;

/// Time limit of a request, including its time in the queue.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A request that is in flight for longer than this indicates overload.
const SLOW: Duration = Duration::from_secs(1);
/// Slow requests never reduce a lane to fewer permits than this.
const MIN_PERMITS: usize = 8;

/// Maximum number of commands in flight, and of commits of scripts. Together they leave part of the machine's
/// capacity free, because a command that has timed out stays in the machine without a permit.
const MAX_COMMANDS: usize = IN_FLIGHT / 8 * 3;
const MAX_SCRIPTS: usize = MAX_COMMANDS / 2;
/// The part of [`MAX_COMMANDS`] that is reserved for commands that add no data: see [`has_priority`].
const MAX_PRIORITY: usize = MAX_COMMANDS / 4;
/// Maximum number of queries in flight.
const MAX_QUERIES: usize = REQUESTS - REQUESTS / 4;
/// Maximum total size of the commands in flight, and separately of the commits of scripts. If many large
/// requests started at once, none would finish in time.
const COMMANDS_BYTES: usize = 3 << 20;

/// The admission permits of a node. Each class of requests has a separate pool of permits, called a lane.
#[derive(Debug)]
pub(super) struct Admissions {
    commands: Lane,
    priority: Lane,
    scripts: Lane,
    queries: Lane,
}

/// The permits for one class of requests. A request needs one permit, plus one for each `bytes_per_permit` of
/// its size.
///
/// A lane shrinks while its requests are slow. On an overloaded node, requests therefore wait in the lanes,
/// where one class cannot delay another class. If they waited in the log instead, all classes would share one
/// queue.
#[derive(Debug)]
struct Lane {
    permits: Semaphore,
    max_permits: usize,
    bytes_per_permit: usize,
}

impl Lane {
    fn new(max_permits: usize, bytes: usize) -> Self {
        Self { permits: Semaphore::new(max_permits), max_permits, bytes_per_permit: bytes / max_permits }
    }

    fn share(&self) -> Self {
        Self { permits: self.permits.share(self.max_permits / SHARES), ..*self }
    }
}

/// The permits of a request in flight.
#[derive(Debug)]
pub(super) struct Admitted {
    permit: Permit,
    max_permits: usize,
    pub(super) admitted_at: Instant,
    /// Deadline of a request that had to queue. `None` if the request was admitted immediately, in which case
    /// only the machine's timeout applies.
    pub(super) deadline: Option<Instant>,
    /// For a tenant's request, the cost that is charged when the outcome arrives.
    pub(super) unpaid: Option<Box<Unpaid>>,
}

impl Admissions {
    pub(super) fn new() -> Self {
        Self {
            commands: Lane::new(MAX_COMMANDS - MAX_PRIORITY, COMMANDS_BYTES / 4 * 3),
            priority: Lane::new(MAX_PRIORITY, COMMANDS_BYTES / 4),
            scripts: Lane::new(MAX_SCRIPTS, COMMANDS_BYTES),
            queries: Lane::new(MAX_QUERIES, MAX_QUERIES),
        }
    }

    /// The part of each lane that one tenant may fill.
    pub(super) fn share(&self) -> Self {
        Self {
            commands: self.commands.share(),
            priority: self.priority.share(),
            scripts: self.scripts.share(),
            queries: self.queries.share(),
        }
    }

    /// Waits for the permits of a request. Fails with [`Unavailable::Busy`] after [`REQUEST_TIMEOUT`].
    pub(super) async fn admit(
        &self,
        request: &Request<Service>,
        timers: &Timers,
    ) -> Result<Admitted, Unavailable> {
        let (lane, bytes) = self.lane(request);
        let permit_count = (1 + bytes / lane.bytes_per_permit).min(lane.max_permits);

        let (permit, deadline) = match lane.permits.try_acquire(permit_count) {
            Some(permit) => (permit, None),
            None => {
                let deadline = timers.after(REQUEST_TIMEOUT);
                let permit = timers.timeout_at(deadline, lane.permits.acquire(permit_count)).await;
                (permit.ok_or(Unavailable::Busy)?, Some(deadline))
            }
        };
        Ok(Admitted {
            permit,
            max_permits: lane.max_permits,
            admitted_at: timers.now(),
            deadline,
            unpaid: None,
        })
    }

    /// The lane of a request, and its size in bytes.
    fn lane(&self, request: &Request<Service>) -> (&Lane, usize) {
        let Request::Command(command) = request else { return (&self.queries, 0) };
        let bytes = command.size_bytes();

        match command {
            Command::Keyspace(keyspace::Command::Optimistic(transaction), _) => {
                (&self.scripts, bytes + key_overhead_bytes(transaction))
            }
            command if has_priority(command) => (&self.priority, bytes),
            _ => (&self.commands, bytes),
        }
    }
}

impl Admitted {
    /// Releases the permits of a request that was in flight for `time`, and adapts the capacity of its lane.
    ///
    /// A slow request shrinks the lane by its number of permits, but not below half the capacity that the
    /// lane had when the request was admitted. A fast request grows the lane by one permit. So a full lane of
    /// slow requests halves the capacity, and a full lane of fast requests doubles the capacity.
    pub(super) fn release(self, time: Duration) {
        let count = self.permit.count;
        let min_capacity = MIN_PERMITS.max(self.permit.capacity_at_acquire / 2);

        self.permit.release(|capacity| match capacity.checked_sub(count) {
            Some(reduced) if time > SLOW && reduced >= min_capacity => reduced,
            _ if time < SLOW / 2 => self.max_permits.min(capacity + 1),
            _ => capacity,
        });
    }
}

/// Returns true if a command uses the priority lane. Commands that renew, release or delete something have
/// separate permits, so that a flood of commands that add data cannot delay them.
fn has_priority(command: &Command) -> bool {
    match command {
        Command::Keyspace(command, _) => !command.adds_data(),
        Command::Lock(command, _) => {
            command.acquires().is_none() && !matches!(command, LockCommand::Open { .. })
        }
        Command::Saga(command, _) => !matches!(**command, saga::Command::Start { .. }),
        Command::TimeOfDay(_)
        | Command::SetUsers(_)
        | Command::ExpireHolders(_)
        | Command::BreakLock(_)
        | Command::SetLimits(_)
        | Command::DeleteSaga(_) => true,
    }
}

/// A surcharge for the keys of a script. Each key costs a validation or a write, however short it is.
fn key_overhead_bytes(transaction: &Transaction) -> usize {
    let mut bytes = 0;
    transaction.keys(&mut |_| bytes += ITEM_BYTES);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::Time;
    use futures_util::FutureExt;
    use quorate_kv::keyspace::WriteOperation;
    use std::task::Waker;

    fn request(write: WriteOperation) -> Request<Service> {
        Request::Command(Command::Keyspace(keyspace::Command::Write(write), quorate_kv::Account::ADMIN))
    }

    fn add() -> Request<Service> {
        request(WriteOperation::Add { key: "n".into(), delta: 1 })
    }

    fn fill(admissions: &Admissions, timers: &Timers) -> Vec<Admitted> {
        std::iter::from_fn(|| admissions.admit(&add(), timers).now_or_never()?.ok()).collect()
    }

    #[test]
    fn flood_of_writes_times_out_and_does_not_block_releases() {
        let admissions = Admissions::new();
        let timers = Timers::new(Waker::noop().clone());
        let add = add();

        let _flood = fill(&admissions, &timers);
        let mut queued = admissions.admit(&add, &timers).boxed();
        assert!((&mut queued).now_or_never().is_none());

        let release = request(WriteOperation::CompareDelete { keys: vec!["n".into()], value: "me".into() });
        assert!(matches!(admissions.admit(&release, &timers).now_or_never(), Some(Ok(_))));

        timers.set(Time { now: timers.after(REQUEST_TIMEOUT), ..Time::default() });
        assert!(matches!(queued.now_or_never(), Some(Err(Unavailable::Busy))));
    }

    #[test]
    fn slow_requests_halve_the_permits_and_fast_ones_double_them() {
        let admissions = Admissions::new();
        let timers = Timers::new(Waker::noop().clone());
        let round = |time| {
            let admitted = fill(&admissions, &timers);
            let count = admitted.len();
            for request in admitted {
                request.release(time);
            }
            count
        };

        let all = MAX_COMMANDS - MAX_PRIORITY;
        let slow = SLOW * 2;
        let fast = Duration::ZERO;
        assert_eq!(
            [slow, slow, fast, fast, fast, fast].map(round),
            [all, all / 2, all / 4, all / 2, all, all]
        );
    }
}
