//! The way of a request into the log.
//!
//! A request is *queued* until there is a leader and the application keeps up. A request that fails while
//! queued has had no effect. Once submitted to the log, the request is *pending* until the log reports its
//! outcome.
//!
//! Requests that are queued together are submitted as a *batch*: commands share a log entry, and reads share
//! a read index. A batch never waits for further requests.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate::Instant;
use quorate::cluster::{Cluster, Level};
use quorate::exactly_once::KeyLimits;
use quorate::exactly_once::sequencer::{Commands, Operation, Run, Sequencer};
use quorate::replicated::{self, Ticket};

use super::request::Request;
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

/// The commands, lock calls and linearizable reads that wait for the log.
#[derive(Default)]
pub(super) struct Queue {
    keys: KeyLimits,
    /// One queue for each [`Lane`].
    queues: [VecDeque<Admitted>; 3],
    queued_bytes: usize,
    /// The log may accept a queued request now, so the node needs another step.
    is_retry_due: bool,
    /// The batches that the log has accepted, and not completed yet.
    pending: BTreeMap<Ticket, Batch>,
    /// The number of pending requests of each [`Lane`].
    pending_counts: [usize; 3],
}

/// Requests that share a request to the log, oldest first.
pub(super) struct Batch {
    lane: Lane,
    pub(super) requests: Vec<Admitted>,
}

pub(super) struct Admitted {
    pub(super) arrived_at: Instant,
    pub(super) request: Request,
}

/// The queue in which a request waits. Lock calls have a separate queue. In a shared queue, a renewal could
/// wait behind the commands of an overloaded node until its lease has expired.
#[derive(Clone, Copy)]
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

    /// Queues a command, a lock call or a linearizable read.
    pub(super) fn push(&mut self, now: Instant, request: Request) {
        let lane = match request {
            Request::Lock(..) | Request::BreakLock(..) | Request::SetLimits(..) => Lane::Locks,
            Request::Command(..) => Lane::Commands,
            Request::Read(..) => Lane::Reads,
            Request::LocalRead(..) | Request::Watch { .. } | Request::Freeze(_) => {
                unreachable!("only requests for the log are queued")
            }
        };
        self.queued_bytes += request.size_bytes();
        self.queues[lane as usize].push_back(Admitted { arrived_at: now, request });
    }

    /// Removes the first `count` requests of a queue.
    fn take(&mut self, lane: Lane, count: usize) -> Batch {
        let requests = Vec::from_iter(self.queues[lane as usize].drain(..count));
        self.queued_bytes -= requests.iter().map(|admitted| admitted.request.size_bytes()).sum::<usize>();
        Batch { lane, requests }
    }

    fn add_pending(&mut self, ticket: Ticket, batch: Batch) {
        self.pending_counts[batch.lane as usize] += batch.requests.len();
        self.pending.insert(ticket, batch);
    }

    pub(super) fn remove_pending(&mut self, ticket: Ticket) -> Option<Batch> {
        let batch = self.pending.remove(&ticket)?;
        self.pending_counts[batch.lane as usize] -= batch.requests.len();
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
        self.queued_bytes = 0;
    }

    pub(super) fn fail_queued_commands(&mut self, error: &Error) {
        self.take(Lane::Commands, self.queues[Lane::Commands as usize].len()).fail(error);
    }

    /// Fails the pending batches whose oldest request has waited for a timeout.
    pub(super) fn fail_late_pending(&mut self, node: NodeView<'_>) {
        let is_late = |oldest: &Admitted| oldest.arrived_at.after(node.health.timeout) <= node.now;
        for (_, batch) in self.pending.extract_if(.., |_, batch| batch.requests.first().is_some_and(is_late))
        {
            self.pending_counts[batch.lane as usize] -= batch.requests.len();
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

    pub(super) fn len(&self) -> usize {
        self.queues.iter().map(VecDeque::len).chain(self.pending_counts).sum()
    }

    pub(super) fn assert_invariants(&self) {
        if self.pending.is_empty() {
            assert_eq!(self.pending_counts, [0; 3], "only pending requests are counted");
        }
        if self.queues[Lane::Commands as usize].is_empty() {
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
            if let Some(error) = first.reason_to_drop(node) {
                self.take(lane, 1).fail(&error);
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

    /// The request to the log for the front of a queue, and the number of queued requests that share it.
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
                let operation = queue.front()?.request.lock_operation()?;
                Some((replicated::Request::Command(operation), 1))
            }
            Lane::Locks => None,
            // Without a leader, the request stays in the queue. If it times out there, it is known to have
            // had no effect.
            Lane::Commands | Lane::Reads if !load.can_submit || node.applier.difference().is_some() => None,
            Lane::Commands if !node.applier.recording.is_done() || node.applier.gate.is_unchecked() => None,
            Lane::Commands => {
                let version = queue.front()?.request.command()?.version;
                if !node.applier.recording.admits(version, node.log) {
                    return None;
                }

                let operation = self.next_commands(node, load, level)?;
                let count = operation.commands()?.count();
                Some((replicated::Request::Command(operation), count))
            }
            Lane::Reads if node.log.awaits_first_entry() => None,
            Lane::Reads => Some((replicated::Request::Query(()), queue.len())),
        }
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
        let max_count = capacity.min(node.applier.backlog.commands_per_job());
        let queue = self.queues[Lane::Commands as usize].iter().map(|admitted| &admitted.request);
        let further = queue.clone().take(max_count.min(Commands::MAX_COUNT.into())).skip(1);
        let wanted_count = 1 + further.take_while(|request| request.is_wanted()).count();
        let runs =
            Vec::from_iter(queue.take(wanted_count).filter_map(Request::command).cloned().map(Run::from));
        Some(Commands::pack(level, &runs, wanted_count, self.keys))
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
    /// The error for a queued request that has expired, or whose caller has left.
    fn reason_to_drop(&self, node: NodeView<'_>) -> Option<Error> {
        if !self.request.is_wanted() {
            return Some(Error::dropped());
        }
        let has_expired = self.arrived_at.after(node.health.timeout) <= node.now;
        has_expired.then(|| node.unavailable())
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
