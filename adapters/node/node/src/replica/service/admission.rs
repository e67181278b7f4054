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
use quorate::cluster::{Cluster, Level, Problem};
use quorate::exactly_once::sequencer::{Commands, Operation, Reply, Sequencer};
use quorate::replicated::{self, Failure, Ticket};

use super::StateService;
use super::request::Request;
use crate::error::{Error, ErrorKind};
use crate::replica::applier::waiter::Waiter;
use crate::replica::types::PERIODS_PER_TIMEOUT;
use crate::replica::types::cluster::{Offer, has_difference, propose, submit};
use crate::replica::types::log::{CommandLog, batch_at};

/// The most callers that wait at a node. Further ones are refused.
pub(crate) const MAX_WAITERS: usize = 1 << 16;
/// The most bytes of queued commands.
const MAX_QUEUED_BYTES: usize = 256 << 20;
/// A step submits no further batch after this many bytes of commands. The disk and the peers then begin with
/// these, while the next step packs more.
const STEP_BYTES: usize = Commands::MAX_BYTES * 3 / 2;

/// The commands, lock calls and linearizable reads that wait for the log.
#[derive(Default)]
pub(super) struct Admission {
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
struct Batch {
    lane: Lane,
    requests: Vec<Admitted>,
}

struct Admitted {
    arrived_at: Instant,
    request: Request,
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
    /// See [`StateService::can_submit`].
    can_submit: bool,
    /// The application would need a whole timeout to apply the commands that are committed already.
    is_behind: bool,
}

impl Admission {
    /// Queues a command, a lock call or a linearizable read.
    pub(super) fn push(&mut self, now: Instant, request: Request) {
        let lane = match request {
            Request::Lock(..) | Request::BreakLock(..) => Lane::Locks,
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

    fn remove_pending(&mut self, ticket: Ticket) -> Option<Batch> {
        let batch = self.pending.remove(&ticket)?;
        self.pending_counts[batch.lane as usize] -= batch.requests.len();
        Some(batch)
    }

    /// Asks for another step, because an obstacle for the queued requests may be gone.
    pub(super) const fn retry(&mut self) {
        self.is_retry_due = true;
    }

    pub(super) const fn on_step(&mut self) {
        self.is_retry_due = false;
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

    /// Fails all pending requests, because the log has stopped.
    pub(super) fn fail_pending(&mut self, error: &Error) {
        for batch in std::mem::take(&mut self.pending).into_values() {
            batch.fail_in_doubt(error);
        }
        self.pending_counts = Default::default();
    }

    /// The tickets of the pending batches whose oldest request has waited for `timeout`.
    pub(super) fn late_tickets(&self, now: Instant, timeout: Duration) -> Vec<Ticket> {
        let is_late = |oldest: &Admitted| oldest.arrived_at.after(timeout) <= now;
        let late = self.pending.iter().filter(|(_, batch)| batch.requests.first().is_some_and(is_late));
        late.map(|(ticket, _)| *ticket).collect()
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

    fn len(&self) -> usize {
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
}

impl Batch {
    /// Fails requests that have had no effect.
    fn fail(self, error: &Error) {
        for admitted in self.requests {
            admitted.request.fail(error.clone());
        }
    }

    /// Fails requests that another node may still commit. A read has no effect even then.
    fn fail_in_doubt(self, error: &Error) {
        match self.lane {
            Lane::Locks | Lane::Commands => self.fail(&error.clone().in_doubt()),
            Lane::Reads => self.fail(error),
        }
    }
}

impl StateService {
    /// Accepts a request of a handle or of a client.
    pub(super) fn accept(&mut self, request: Request) {
        if let Err(error) = self.check_request(&request) {
            request.fail(error);
            return;
        }

        match request {
            Request::Command(..) | Request::Lock(..) | Request::BreakLock(..) | Request::Read(..) => {
                self.admission.push(self.now, request);
            }
            // Services act on what they read, and another cluster may serve in place of this one.
            Request::LocalRead(..) if self.log.awaits_list => request.fail(self.view().obstacle()),
            Request::LocalRead(read, reply) => {
                self.applier.backlog.add_read(read, Waiter { arrived_at: self.now, reply });
            }
            Request::Watch { key, after, timeout, reply } => {
                let until = self.now.after(timeout.min(self.config.timeout));
                self.add_watcher(key, after, until, reply);
            }
            Request::Freeze(reply) => self.snapshots.backups.push((reply, None)),
        }
    }

    /// Refuses a request if the node is overloaded, or if the request relies on a lock that another cluster
    /// has granted.
    fn check_request(&self, request: &Request) -> Result<(), Error> {
        let lacks_space =
            self.admission.queued_bytes >= MAX_QUEUED_BYTES && !matches!(request, Request::Lock(..));
        if self.waiters() >= MAX_WAITERS || lacks_space {
            return Err(Error::overloaded());
        }

        // The leader could commit a write, but this node would never apply it.
        if let Some(Problem::LostDirectory(cause)) = self.health.report.status.problems.first()
            && request.is_write()
        {
            return Err(Error::new(ErrorKind::Unavailable, cause));
        }

        let Some(granting_cluster) = request.granting_cluster() else { return Ok(()) };
        let cluster = self.log.cluster.ok_or_else(|| self.view().unavailable())?;
        // A lock is valid only in the cluster that has granted it.
        if granting_cluster != cluster {
            return Err(Error::lock_lost(
                "another cluster or shard has granted it, or this one before its restore",
            ));
        }
        Ok(())
    }

    fn waiters(&self) -> usize {
        self.admission.len() + self.applier.backlog.waiters()
    }

    /// Returns true if the node can accept a further call of a client. Lock calls of clients may fill up to
    /// 7/8 of the capacity, and other calls of clients up to 3/4. The remainder is reserved for callers in
    /// this process.
    pub(super) fn has_capacity_for_client(&self, is_lock_call: bool) -> bool {
        let reserved = if is_lock_call { MAX_WAITERS / 8 } else { MAX_WAITERS / 4 };
        self.waiters() < MAX_WAITERS - reserved
    }

    /// Submits the queued requests in their order, as far as the log and the application keep up.
    pub(super) fn submit_queued(&mut self, machine: &mut Cluster<CommandLog>) {
        let load = self.load(machine);
        for lane in [Lane::Locks, Lane::Commands, Lane::Reads] {
            self.submit_lane(lane, load, machine);
        }
    }

    fn submit_lane(&mut self, lane: Lane, load: Load, machine: &mut Cluster<CommandLog>) {
        let queued_before = self.admission.queued_bytes;
        while let Some(first) = self.admission.queues[lane as usize].front() {
            if queued_before - self.admission.queued_bytes >= STEP_BYTES {
                self.admission.retry();
                return;
            }
            if let Some(error) = self.reason_to_drop(first) {
                self.admission.take(lane, 1).fail(&error);
                continue;
            }

            let Some((request, count)) = self.next_batch(lane, load, machine.status().level) else { return };
            match submit(machine, self.now, request) {
                Offer::Accepted(ticket) => {
                    let batch = self.admission.take(lane, count);
                    self.admission.add_pending(ticket, batch);
                }
                Offer::Refused(error) => self.admission.take(lane, count).fail(&error),
                Offer::Postponed => return,
            }
        }
    }

    /// Estimates the load of the application from the commands in the backlog. If the backlog has overflowed,
    /// the committed commands that wait in the log are added.
    fn load(&self, machine: &Cluster<CommandLog>) -> Load {
        let overflowing_log = machine.machine().filter(|_| self.health.has_overflow());
        let commands_in_log = overflowing_log.map_or(0, CommandLog::committed_backlog);
        let unapplied = commands_in_log.saturating_add(self.applier.backlog.unapplied_commands() as u64);

        // The entries of other nodes take the time of the application too.
        let is_behind = unapplied / u64::from(PERIODS_PER_TIMEOUT) >= self.applier.backlog.pace() as u64;
        Load { can_submit: self.view().can_submit(), is_behind }
    }

    /// The error for a queued request that has expired, or whose caller has left.
    fn reason_to_drop(&self, admitted: &Admitted) -> Option<Error> {
        if !admitted.request.is_wanted() {
            return Some(Error::new(ErrorKind::Refused, "it was dropped"));
        }
        let has_expired = admitted.arrived_at.after(self.config.timeout) <= self.now;
        has_expired.then(|| self.view().unavailable())
    }

    /// The request to the log for the front of a queue, and the number of queued requests that share it.
    /// `None` if the queue has to wait.
    fn next_batch(
        &self,
        lane: Lane,
        load: Load,
        level: Level,
    ) -> Option<(replicated::Request<Sequencer>, usize)> {
        let queue = &self.admission.queues[lane as usize];
        match lane {
            // Locks do not wait for the application.
            Lane::Locks if self.view().applies_log() => {
                let operation = queue.front()?.request.lock_operation()?;
                Some((replicated::Request::Command(operation), 1))
            }
            Lane::Locks => None,
            // Without a leader, the request stays in the queue. If it times out there, it is known to have
            // had no effect.
            Lane::Commands | Lane::Reads if !load.can_submit || self.applier.difference().is_some() => None,
            Lane::Commands if !self.applier.recording.is_done() || self.applier.gate.is_unchecked() => None,
            Lane::Commands => {
                let commands = self.next_commands(load)?;
                let count = commands.count();
                Some((replicated::Request::Command(batch_at(level, commands)), count))
            }
            Lane::Reads if self.log.awaits_first_entry() => None,
            Lane::Reads => Some((replicated::Request::Query(()), queue.len())),
        }
    }

    /// Packs the first queued commands, unless the application has enough work.
    fn next_commands(&self, load: Load) -> Option<Commands> {
        let in_progress =
            self.admission.pending_counts[Lane::Commands as usize] + self.applier.backlog.waiting_commands();
        let capacity =
            if load.is_behind { 0 } else { self.applier.backlog.pace().saturating_sub(in_progress) };
        // The log gets no more commands than the application applies in time.
        if capacity == 0 {
            return None;
        }

        // A job applies whole entries, so a batch must not take longer than a job should.
        let max_count = capacity.min(self.applier.backlog.commands_per_job());
        let queue = self.admission.queues[Lane::Commands as usize].iter().map(|admitted| &admitted.request);
        let further = queue.clone().take(max_count.min(Commands::MAX_COUNT.into())).skip(1);
        let wanted_count = 1 + further.take_while(|request| request.is_wanted()).count();
        Some(Commands::pack(queue.take(wanted_count).filter_map(Request::command), self.config.keys))
    }

    /// Handles the log's outcome for a pending batch.
    pub(super) fn on_outcome(&mut self, ticket: Ticket, outcome: replicated::Outcome<Sequencer>) {
        use replicated::Outcome::{Applied, Failed, MembersChanged, Queried};

        let Some(batch) = self.admission.remove_pending(ticket) else { return };
        self.admission.retry();

        match outcome {
            Applied { .. } | Queried(()) => {
                for (offset, admitted) in batch.requests.into_iter().enumerate() {
                    self.complete(admitted, offset, &outcome);
                }
            }
            Failed(Failure::TooLarge) => batch.fail(&self.view().unavailable()),
            Failed(_) | MembersChanged => batch.fail_in_doubt(&self.view().unavailable()),
        }
    }

    /// Passes on the request at `offset` in a batch that has succeeded.
    fn complete(&mut self, admitted: Admitted, offset: usize, outcome: &replicated::Outcome<Sequencer>) {
        use replicated::Outcome::{Applied, Queried};

        let Admitted { arrived_at, request } = admitted;
        match (request, outcome) {
            (Request::Command(_, reply), Applied { reply: Reply::Commands(verdicts), .. })
                if offset < verdicts.len() =>
            {
                self.health.publisher.on_committed(self.now.since(arrived_at));
                self.on_verdict(verdicts[offset], Waiter { arrived_at, reply });
            }
            (Request::Lock(call, reply), Applied { reply: Reply::Lock(outcome), .. }) => {
                self.on_lock_outcome(&call, outcome.clone(), reply);
            }
            (Request::BreakLock(_, reply), Applied { reply: Reply::BreakLock(was_held), .. }) => {
                reply.answer(Ok(*was_held));
            }
            (Request::Read(read, reply), Queried(())) => {
                self.applier.backlog.add_read(read, Waiter { arrived_at, reply });
            }
            // Only a faulty peer can make the log reply to another operation than this node has submitted.
            (request, _) => request.fail(self.view().unavailable().in_doubt()),
        }
    }

    /// Proposes a comparison of digests when one is due, or when reads wait for the first entry of the
    /// cluster.
    pub(super) fn propose_due_comparisons(&mut self, machine: &mut Cluster<CommandLog>) {
        let is_leader = self.log.is_leader();
        let can_submit = self.view().can_submit();

        // An idle cluster would never append the first entry, for which reads wait. A comparison serves as
        // that entry, because it changes no state.
        if can_submit && is_leader && self.log.awaits_first_entry() {
            propose(machine, self.now, Operation::Compare { spared: None });
        }

        // A dispute (the replicas' digests differ) ends only with a later comparison. Normally a command
        // makes a comparison due, but no command enters the log during a dispute. So the node acts as if it
        // had seen a command.
        let is_disputed = self.applier.is_disputed();
        if is_disputed {
            self.comparisons.on_command(self.now);
        }
        // While one node pauses for its turn, a comparison could pause all the others.
        let is_scheduled = self.comparisons.is_due(self.now, is_leader || is_disputed)
            && (is_disputed || !self.turns.is_taken());
        // If the nodes that have hashed differ, the spared one decides at once.
        let is_undecided = self.comparisons.is_partial && has_difference(machine.status());
        let is_due = is_scheduled
            || is_undecided
            || self.needs_confirmation(machine)
            || self.applier.gate.needs_comparison(self.now);
        // Replicas compare their digests now and then.
        if can_submit && is_due {
            self.propose_comparison(machine);
        }
    }

    fn propose_comparison(&mut self, machine: &mut Cluster<CommandLog>) {
        let spared = self.peer_to_spare(machine.status());
        if let Offer::Accepted(_) = propose(machine, self.now, Operation::Compare { spared }) {
            self.comparisons.on_proposed(self.now);
            self.applier.gate.on_proposed(self.now);
            self.snapshots.on_comparison(self.now);
        }
    }
}
