//! The way of a request into the log.
//!
//! A request is *queued* until there is a leader and the application keeps up. A request that fails while
//! queued has had no effect. Once submitted to the log, the request is *pending* until the log reports its
//! outcome.
//!
//! Requests that are queued together are submitted as a *batch*: runs of commands share a log entry, as do
//! the calls of lock sessions, and reads share a read index. A batch never waits for further requests. It may
//! end within a run, whose rest stays in the queue.
//!
//! A command of a version that is not active joins the reads first. This node may have missed the end of an
//! upgrade, and only a linearizable read tells whether the command is too early.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate::Instant;
use quorate::cluster::{Cluster, Level};
use quorate::exactly_once::KeyLimits;
use quorate::exactly_once::sequencer::{Commands, LockBatch, Operation, Packing, Sequencer};
use quorate::replicated::{self, Ticket};

use super::request::{ReadKind, Request};
use crate::error::Error;
use crate::replica::health::NodeView;
use crate::replica::types::PERIODS_PER_TIMEOUT;
use crate::replica::types::cluster::{Offer, submit};
use crate::replica::types::log::CommandLog;

/// The most bytes of queued commands.
const MAX_QUEUED_BYTES: usize = 256 << 20;
/// A step submits no further batch after this many bytes of commands. The disk and the peers then begin with
/// these, while the next step packs more.
const STEP_BYTES: usize = Commands::MAX_BYTES * 3 / 2;
/// A call of a lock session counts as this many steps besides its own, towards the steps of one entry.
const STEPS_PER_CALL: usize = 4;

/// The commands, lock calls and linearizable reads that wait for the log.
#[derive(Default)]
pub(super) struct Queue {
    keys: KeyLimits,
    /// One queue for each [`Lane`].
    queues: [VecDeque<Admitted>; 3],
    /// The number of callers in each queue.
    queued_counts: [usize; 3],
    queued_bytes: usize,
    /// The log may accept a queued request now, so the node needs another step.
    is_retry_due: bool,
    /// The batches that the log has accepted, and not completed yet.
    pending: BTreeMap<Ticket, Batch>,
    /// The number of callers in the pending batches of each [`Lane`].
    pending_counts: [usize; 3],
}

/// Requests that share a request to the log, oldest first.
pub(super) struct Batch {
    lane: Lane,
    /// The number of callers.
    count: usize,
    pub(super) requests: Vec<Admitted>,
}

pub(super) struct Admitted {
    pub(super) arrived_at: Instant,
    pub(super) request: Request,
}

/// The queue in which a request waits. Lock calls have a separate queue. In a shared queue, a renewal could
/// wait behind the commands of an overloaded node until its lease has expired.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Locks,
    Commands,
    Reads,
}

/// The load of the application at the start of a step.
#[derive(Clone, Copy)]
struct Load {
    /// See [`NodeView::can_submit`].
    can_submit: bool,
    /// The application would need a whole timeout to apply the commands that are committed already.
    is_behind: bool,
}

impl Queue {
    pub(super) fn new(keys: KeyLimits) -> Self {
        Self { keys, ..Self::default() }
    }

    /// Queues commands, a lock call or linearizable reads.
    pub(super) fn push(&mut self, now: Instant, request: Request) {
        let lane = match request {
            Request::Lock(..) | Request::BreakLock(..) | Request::SetLimits(..) => Lane::Locks,
            Request::Commands(..) => Lane::Commands,
            Request::Reads(ReadKind::Linearizable, ..) => Lane::Reads,
            Request::Reads(ReadKind::Local, ..) | Request::Watch { .. } | Request::Freeze(_) => {
                unreachable!("only requests for the log are queued")
            }
        };
        self.queued_counts[lane as usize] += request.count();
        self.queued_bytes += request.size_bytes();
        self.queues[lane as usize].push_back(Admitted { arrived_at: now, request });
    }

    /// Queues commands again, because their read has shown that their version is active.
    pub(super) fn resume(&mut self, commands: Admitted) {
        self.insert(Lane::Commands, commands);
    }

    /// Puts a request that has waited already into a queue, at the place of its arrival.
    fn insert(&mut self, lane: Lane, admitted: Admitted) {
        self.queued_counts[lane as usize] += admitted.request.count();
        self.queued_bytes += admitted.request.size_bytes();

        let queue = &mut self.queues[lane as usize];
        let place = queue.partition_point(|other| other.arrived_at <= admitted.arrived_at);
        queue.insert(place, admitted);
    }

    /// Removes the requests of the first `count` callers from a queue.
    fn take(&mut self, lane: Lane, count: usize) -> Batch {
        let queue = &mut self.queues[lane as usize];
        let mut requests = Vec::new();
        let mut count_left = count;
        while let Some(whole) = queue.pop_front_if(|first| first.request.count() <= count_left) {
            count_left -= whole.request.count();
            requests.push(whole);
        }
        if let Some(Admitted { arrived_at, request }) = queue.front_mut().filter(|_| count_left > 0) {
            requests.push(Admitted { arrived_at: *arrived_at, request: request.split_to(count_left) });
        }

        self.queued_counts[lane as usize] -= count;
        self.queued_bytes -= requests.iter().map(|admitted| admitted.request.size_bytes()).sum::<usize>();
        Batch { lane, count, requests }
    }

    fn add_pending(&mut self, ticket: Ticket, batch: Batch) {
        self.pending_counts[batch.lane as usize] += batch.count;
        self.pending.insert(ticket, batch);
    }

    pub(super) fn remove_pending(&mut self, ticket: Ticket) -> Option<Batch> {
        let batch = self.pending.remove(&ticket)?;
        self.pending_counts[batch.lane as usize] -= batch.count;
        Some(batch)
    }

    /// Asks for another step, because an obstacle for the queued requests may be gone.
    pub(super) const fn retry(&mut self) {
        self.is_retry_due = true;
    }

    pub(super) fn fail_queued(&mut self, error: &Error) {
        for admitted in self.queues.iter_mut().flat_map(|queue| queue.drain(..)) {
            admitted.request.fail(error.clone());
        }
        self.queued_counts = Default::default();
        self.queued_bytes = 0;
    }

    pub(super) fn fail_queued_commands(&mut self, error: &Error) {
        self.take(Lane::Commands, self.queued_counts[Lane::Commands as usize]).fail(error);
    }

    /// Fails the pending batches whose oldest request has waited for a timeout.
    pub(super) fn fail_late_pending(&mut self, node: NodeView<'_>) {
        let is_late = |oldest: &Admitted| oldest.arrived_at.after(node.health.timeout) <= node.now;
        for (_, batch) in self.pending.extract_if(.., |_, batch| batch.requests.first().is_some_and(is_late))
        {
            self.pending_counts[batch.lane as usize] -= batch.count;
            self.is_retry_due = true;
            batch.fail_in_doubt(&node.unavailable());
        }
    }

    /// Fails all pending requests, because the log has stopped.
    pub(super) fn fail_pending(&mut self, error: &Error) {
        for batch in std::mem::take(&mut self.pending).into_values() {
            batch.fail_in_doubt(error);
        }
        self.pending_counts = Default::default();
    }

    /// The time at which a queued request has to be offered again, or expires.
    pub(super) fn deadline(&self, timeout: Duration) -> Option<Instant> {
        let wait = if self.is_retry_due { Duration::ZERO } else { timeout };
        self.queues.iter().filter_map(VecDeque::front).map(|first| first.arrived_at.after(wait)).min()
    }

    pub(super) fn has_queued_commands(&self) -> bool {
        !self.queues[Lane::Commands as usize].is_empty()
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) const fn is_full(&self) -> bool {
        self.queued_bytes >= MAX_QUEUED_BYTES
    }

    /// The number of callers whose requests are queued or pending.
    pub(super) fn waiters(&self) -> usize {
        self.queued_counts.iter().chain(&self.pending_counts).sum()
    }

    pub(super) fn assert_invariants(&self) {
        if self.pending.is_empty() {
            assert_eq!(self.pending_counts, [0; 3], "only pending requests are counted");
        }
        if self.queues.iter().all(VecDeque::is_empty) {
            assert_eq!(self.queued_bytes, 0, "only the bytes of queued commands are counted");
        }
    }

    /// Submits the queued requests in their order, as far as the log and the application keep up.
    pub(super) fn submit(&mut self, node: NodeView<'_>, machine: &mut Cluster<CommandLog>) {
        self.is_retry_due = false;
        let load = Load::of(node, machine);
        for lane in [Lane::Locks, Lane::Commands, Lane::Reads] {
            self.submit_lane(node, lane, load, machine);
        }
    }

    fn submit_lane(&mut self, node: NodeView<'_>, lane: Lane, load: Load, machine: &mut Cluster<CommandLog>) {
        let queued_before = self.queued_bytes;
        while let Some(first) = self.queues[lane as usize].front() {
            if queued_before - self.queued_bytes >= STEP_BYTES {
                self.retry();
                return;
            }
            if let Some((count, error)) = first.reason_to_drop(node) {
                self.take(lane, count).fail(&error);
                continue;
            }
            if lane == Lane::Commands && load.can_submit && first.request.is_early(node.log) {
                for commands in self.take(lane, first.request.count()).requests {
                    self.insert(Lane::Reads, commands);
                }
                continue;
            }

            let Some((request, count)) = self.next_batch(node, lane, load, machine.status().level) else {
                return;
            };
            match submit(machine, node.now, request) {
                Offer::Accepted(ticket) => {
                    let batch = self.take(lane, count);
                    self.add_pending(ticket, batch);
                }
                Offer::Refused(error) => self.take(lane, count).fail(&error),
                Offer::Postponed => return,
            }
        }
    }

    /// The request to the log for the front of a queue, and the number of callers that share it.
    /// `None` if the queue has to wait.
    fn next_batch(
        &self,
        node: NodeView<'_>,
        lane: Lane,
        load: Load,
        level: Level,
    ) -> Option<(replicated::Request<Sequencer>, usize)> {
        let queue = &self.queues[lane as usize];
        match lane {
            // Locks do not wait for the application.
            Lane::Locks if node.applies_log() => {
                let (operation, count) = self.next_locks()?;
                Some((replicated::Request::Command(operation), count))
            }
            Lane::Locks => None,
            // Without a leader, the request stays in the queue. If it times out there, it is known to have
            // had no effect.
            Lane::Commands | Lane::Reads if !load.can_submit || node.applier.difference().is_some() => None,
            Lane::Commands if !node.applier.recording.is_done() || node.applier.gate.is_unchecked() => None,
            Lane::Commands => {
                let version = queue.front()?.request.run()?.version;
                if !node.applier.recording.admits(version) {
                    return None;
                }

                let operation = self.next_commands(node, load, level)?;
                let count = operation.commands()?.count();
                Some((replicated::Request::Command(operation), count))
            }
            Lane::Reads if node.log.awaits_first_entry() => None,
            Lane::Reads => Some((replicated::Request::Query(()), self.queued_counts[lane as usize])),
        }
    }

    /// The entry for the first queued lock calls, and their number.
    fn next_locks(&self) -> Option<(Operation, usize)> {
        let queue = &self.queues[Lane::Locks as usize];
        if let Some(operation) = queue.front()?.request.lock_operation() {
            return Some((operation, 1));
        }

        let mut batches = Vec::new();
        let mut steps = 0;
        for Admitted { request, .. } in queue {
            let Some(batch) = request.lock_batch() else { break };
            steps += STEPS_PER_CALL + batch.steps.len();
            let fits = steps <= LockBatch::MAX_STEPS && request.wanted_count(1) > 0;
            if !fits && !batches.is_empty() {
                break;
            }
            batches.push(batch.clone());
        }
        let count = batches.len();
        Some((Operation::Locks(batches), count))
    }

    /// Packs the first queued commands, unless the application has enough work.
    fn next_commands(&self, node: NodeView<'_>, load: Load, level: Level) -> Option<Operation> {
        let in_progress =
            self.pending_counts[Lane::Commands as usize] + node.applier.backlog.waiting_commands();
        let capacity =
            if load.is_behind { 0 } else { node.applier.backlog.pace().saturating_sub(in_progress) };
        // The log gets no more commands than the application applies in time.
        if capacity == 0 {
            return None;
        }

        // A job applies whole entries, so a batch must not take longer than a job should.
        let max_count = capacity.min(node.applier.backlog.commands_per_job()).min(Commands::MAX_COUNT.into());
        let queue = self.queues[Lane::Commands as usize].iter().map(|admitted| &admitted.request);

        // The batch ends before the first command whose caller has left.
        let mut count = 0;
        for request in queue.clone() {
            let wanted_count = request.wanted_count(max_count - count);
            count += wanted_count;
            if wanted_count < request.count() {
                break;
            }
        }
        let packing = if level >= Level::RUNS { Packing::Runs } else { Packing::Singles };
        Some(Commands::pack(packing, queue.filter_map(Request::run), count, self.keys))
    }
}

impl Batch {
    /// Fails requests that have had no effect.
    pub(super) fn fail(self, error: &Error) {
        for admitted in self.requests {
            admitted.request.fail(error.clone());
        }
    }

    /// Fails requests that another node may still commit. A read has no effect even then.
    pub(super) fn fail_in_doubt(self, error: &Error) {
        match self.lane {
            Lane::Locks | Lane::Commands => self.fail(&error.clone().in_doubt()),
            Lane::Reads => self.fail(error),
        }
    }
}

impl Admitted {
    /// The number of callers at the front that have left or have timed out, and their error.
    fn reason_to_drop(&self, node: NodeView<'_>) -> Option<(usize, Error)> {
        if self.request.wanted_count(1) == 0 {
            return Some((1, Error::dropped()));
        }
        let has_expired = self.arrived_at.after(node.health.timeout) <= node.now;
        has_expired.then(|| (self.request.count(), node.unavailable()))
    }
}

impl Load {
    /// Estimates the load of the application from the commands in the backlog. If the backlog has overflowed,
    /// the committed commands that wait in the log are added.
    fn of(node: NodeView<'_>, machine: &Cluster<CommandLog>) -> Self {
        let overflowing_log = machine.machine().filter(|_| node.health.has_overflow());
        let commands_in_log = overflowing_log.map_or(0, CommandLog::committed_backlog);
        let unapplied = commands_in_log.saturating_add(node.applier.backlog.unapplied_commands() as u64);

        // The entries of other nodes take the time of the application too.
        let is_behind = unapplied / u64::from(PERIODS_PER_TIMEOUT) >= node.applier.backlog.pace() as u64;
        Self { can_submit: node.can_submit(), is_behind }
    }
}
