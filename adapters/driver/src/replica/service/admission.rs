//! The way of a request into the log.
//!
//! A request is *queued* until there is a leader and the application keeps up. A request that fails while
//! queued has had no effect. Once submitted to the log, the request is *pending* until the log reports its
//! outcome.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate::client::feed::{Feed, Operation, Verdict};
use quorate::cluster::{self, Cluster};
use quorate::replicated::{self, Failure, Ticket};
use quorate::{Index, Instant, Machine};

use super::{Difference, PERIODS_PER_TIMEOUT, StateService};
use crate::replica::log::CommandLog;
use crate::replica::request::{Request, Waiter};
use crate::replica::{Error, ErrorKind};

/// The most callers that wait at a node. Further ones are refused.
pub(in crate::replica) const MAX_WAITERS: usize = 1 << 16;
/// The most bytes of queued commands.
const MAX_QUEUED_BYTES: usize = 256 << 20;

/// The commands, lock calls and linearizable reads that wait for the log.
#[derive(Default)]
pub(super) struct Admission {
    /// One queue for each [`Lane`].
    queues: [VecDeque<Admitted>; 2],
    queued_bytes: usize,
    /// The log may accept a queued request now, so the node needs another step.
    is_retry_due: bool,
    /// The requests that the log has accepted, and not completed yet. The machine limits their number.
    pending: BTreeMap<Ticket, Admitted>,
    pending_commands: usize,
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
    Others,
}

/// The result of offering a request to the log.
enum Offer {
    Accepted(Ticket),
    /// The log may accept the request later.
    Postponed,
    Refused(Error),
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
        let lane = if matches!(request, Request::Lock(..)) { Lane::Locks } else { Lane::Others };
        self.queued_bytes += request.size_bytes();
        self.queues[lane as usize].push_back(Admitted { arrived_at: now, request });
    }

    fn pop(&mut self, lane: Lane) -> Admitted {
        let admitted = self.queues[lane as usize].pop_front().expect("the first request was just offered");
        self.queued_bytes -= admitted.request.size_bytes();
        admitted
    }

    fn add_pending(&mut self, ticket: Ticket, admitted: Admitted) {
        if admitted.request.is_command() {
            self.pending_commands += 1;
        }
        self.pending.insert(ticket, admitted);
    }

    fn remove_pending(&mut self, ticket: Ticket) -> Option<Admitted> {
        let admitted = self.pending.remove(&ticket)?;
        if admitted.request.is_command() {
            self.pending_commands -= 1;
        }
        Some(admitted)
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

    /// Fails all pending requests, because the log has stopped. Another node may still commit a pending
    /// write, so writes fail as in doubt.
    pub(super) fn fail_pending(&mut self, error: &Error) {
        for Admitted { request, .. } in std::mem::take(&mut self.pending).into_values() {
            let error = if request.is_write() { error.clone().in_doubt() } else { error.clone() };
            request.fail(error);
        }
        self.pending_commands = 0;
    }

    /// The tickets of the pending requests that have waited for `timeout`.
    pub(super) fn late_tickets(&self, now: Instant, timeout: Duration) -> Vec<Ticket> {
        let late = self.pending.iter().filter(|(_, admitted)| admitted.arrived_at.after(timeout) <= now);
        late.map(|(ticket, _)| *ticket).collect()
    }

    /// The time at which a queued request has to be offered again, or expires.
    pub(super) fn deadline(&self, timeout: Duration) -> Option<Instant> {
        let wait = if self.is_retry_due { Duration::ZERO } else { timeout };
        self.queues.iter().filter_map(VecDeque::front).map(|first| first.arrived_at.after(wait)).min()
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    fn len(&self) -> usize {
        self.queues.iter().map(VecDeque::len).sum::<usize>() + self.pending.len()
    }

    pub(super) fn assert_invariants(&self) {
        assert!(self.pending_commands <= self.pending.len(), "only pending commands are counted");
        if self.queues[Lane::Others as usize].is_empty() {
            assert_eq!(self.queued_bytes, 0, "only the bytes of queued commands are counted");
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
            Request::Command(..) | Request::Lock(..) | Request::Read(..) => {
                self.admission.push(self.now, request);
            }
            Request::LocalRead(read, reply) => {
                self.backlog.add_read(read, Waiter { arrived_at: self.now, reply });
            }
            Request::Watch { key, after, timeout, reply } => {
                let until = self.now.after(timeout.min(self.config.timeout));
                self.add_watcher(key, after, until, reply);
            }
            Request::Freeze(reply) => self.snapshots.backups.push(reply),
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

        let Some(granting_cluster) = request.granting_cluster() else { return Ok(()) };
        let cluster = self.log.cluster.ok_or_else(|| self.unavailable())?;
        // Rule replica.grant.cluster: A lock is valid only in the cluster that has granted it.
        if granting_cluster != cluster {
            return Err(Error::lock_lost("another cluster has granted it, or this one before its restore"));
        }
        Ok(())
    }

    fn waiters(&self) -> usize {
        self.admission.len() + self.backlog.waiters()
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
        for lane in [Lane::Locks, Lane::Others] {
            while let Some(first) = self.admission.queues[lane as usize].front() {
                match self.offer(first, load, machine) {
                    Offer::Accepted(ticket) => {
                        let admitted = self.admission.pop(lane);
                        self.admission.add_pending(ticket, admitted);
                    }
                    Offer::Refused(error) => self.admission.pop(lane).request.fail(error),
                    Offer::Postponed => break,
                }
            }
        }
    }

    /// Estimates the load of the application from the commands in the backlog. If the backlog has overflowed,
    /// the committed entries that wait in the log are added.
    fn load(&self, machine: &Cluster<CommandLog>) -> Load {
        let waiting_in_log = match machine.machine() {
            Some(log) if self.health.has_overflow() => {
                log.status().commit.get().saturating_sub(log.applied().get())
            }
            Some(_) | None => 0,
        };
        let unapplied = self.backlog.unapplied_commands() as u64 + waiting_in_log;

        // Rule replica.overload.others: The entries of other nodes take the time of the application too.
        let is_behind = unapplied / u64::from(PERIODS_PER_TIMEOUT) >= self.backlog.pace() as u64;
        Load { can_submit: self.can_submit(), is_behind }
    }

    /// Submits a queued request to the log, unless the request has expired, its caller has left, or it has to
    /// wait.
    fn offer(&self, admitted: &Admitted, load: Load, machine: &mut Cluster<CommandLog>) -> Offer {
        if !admitted.request.is_wanted() {
            return Offer::Refused(Error::new(ErrorKind::Refused, "it was dropped"));
        }
        if admitted.arrived_at.after(self.config.timeout) <= self.now {
            return Offer::Refused(self.unavailable());
        }

        let commands_in_progress = self.admission.pending_commands + self.backlog.waiting_commands();
        let is_at_capacity = load.is_behind || commands_in_progress >= self.backlog.pace();
        match &admitted.request {
            // Rule replica.locks.stall: Locks do not wait for the application.
            Request::Lock(call, _) if self.applies_log() => {
                propose(machine, self.now, Operation::Lock(call.clone()))
            }
            Request::Lock(..) => Offer::Postponed,
            // Without a leader, the request stays in the queue. If it times out there, it is known to have
            // had no effect.
            _ if !load.can_submit || self.difference.is_some() => Offer::Postponed,
            // Rule replica.overload: The log gets no more commands than the application applies in time.
            Request::Command(..) if is_at_capacity => Offer::Postponed,
            Request::Command(command, _) => propose(machine, self.now, Operation::Command(command.clone())),
            Request::Read(..) if self.awaits_first_entry() => Offer::Postponed,
            Request::Read(..) => submit(machine, self.now, replicated::Request::Query(())),
            Request::LocalRead(..) | Request::Watch { .. } | Request::Freeze(_) => {
                unreachable!("only requests for the log are queued")
            }
        }
    }

    /// Handles the log's outcome for a pending request. A failed read has had no effect, nor has a request
    /// that was too large. Any other failure leaves the request in doubt.
    pub(super) fn on_outcome(&mut self, ticket: Ticket, outcome: replicated::Outcome<Feed>) {
        use replicated::Outcome::{Applied, Failed, Queried};

        let Some(Admitted { arrived_at, request }) = self.admission.remove_pending(ticket) else { return };
        self.admission.retry();

        match (request, outcome) {
            (Request::Command(_, reply), Applied { entry, reply: verdict }) => {
                self.health.publisher.on_committed(self.now.since(arrived_at));
                self.on_verdict(entry.index, &verdict, Waiter { arrived_at, reply });
            }
            (Request::Lock(call, reply), Applied { reply: Verdict::Lock(outcome), .. }) => {
                self.on_lock_outcome(&call, outcome, reply);
            }
            (Request::Read(read, reply), Queried(())) => {
                self.backlog.add_read(read, Waiter { arrived_at, reply });
            }
            (request @ Request::Read(..), _) | (request, Failed(Failure::TooLarge)) => {
                request.fail(self.unavailable());
            }
            (request, _) => request.fail(self.unavailable().in_doubt()),
        }
    }

    /// Returns true while reads have to wait for the first entry of a cluster. A new cluster runs its
    /// migrations in that entry. A restored cluster reports an old index until that entry, and no watch could
    /// start from the old index.
    pub(super) fn awaits_first_entry(&self) -> bool {
        let log = &self.log;
        let first_index = log.cluster.map(|cluster| cluster.first_index(log.committed)).unwrap_or_default();
        let awaits_migrations = log.delivered.index == Index::default() && log.cluster_version > 1;
        // Rule replica.restore.index: A restored cluster serves no read before its own first entry.
        let awaits_restore = log.delivered.index < first_index;
        awaits_migrations || awaits_restore
    }

    /// Proposes a comparison of digests when one is due, or when reads wait for the first entry of the
    /// cluster.
    pub(super) fn propose_due_comparisons(&mut self, machine: &mut Cluster<CommandLog>) {
        let is_leader = self.health.is_leader();
        let can_submit = self.can_submit();

        // An idle cluster would never append the first entry, for which reads wait. A comparison serves as
        // that entry, because it changes no state.
        if can_submit && is_leader && self.awaits_first_entry() {
            propose(machine, self.now, Operation::Compare);
        }

        // A dispute (the replicas' digests differ) ends only with a later comparison. Normally a command
        // makes a comparison due, but no command enters the log during a dispute. So the node acts as if it
        // had seen a command.
        let is_disputed = self.difference.as_ref().is_some_and(Difference::is_disputed);
        if is_disputed {
            self.comparisons.on_command(self.now);
        }
        let is_due =
            self.comparisons.is_due(self.now, is_leader || is_disputed) || self.needs_confirmation(machine);
        // Rule replica.compare: Replicas compare their digests now and then.
        if can_submit && is_due {
            self.propose_comparison(machine);
        }
    }

    fn propose_comparison(&mut self, machine: &mut Cluster<CommandLog>) {
        if let Offer::Accepted(_) = propose(machine, self.now, Operation::Compare) {
            self.comparisons.on_proposed(self.now);
            self.snapshots.on_comparison(self.now);
        }
    }
}

fn propose(machine: &mut Cluster<CommandLog>, now: Instant, operation: Operation) -> Offer {
    submit(machine, now, replicated::Request::Command(operation))
}

fn submit(machine: &mut Cluster<CommandLog>, now: Instant, request: replicated::Request<Feed>) -> Offer {
    match machine.request(now, cluster::Request::Machine(request)) {
        Ok(cluster::Ticket::Machine(ticket)) => Offer::Accepted(ticket),
        Ok(_) => unreachable!("the request was for the machine"),
        Err(cluster::Refusal::Machine(refusal)) => match refusal.reason {
            replicated::Reason::Busy => Offer::Postponed,
            reason => Offer::Refused(Error::new(ErrorKind::Refused, reason)),
        },
        Err(cluster::Refusal::Cluster(refusal)) => match refusal.reason {
            cluster::Reason::NotMember => Offer::Postponed,
            reason => Offer::Refused(reason.into()),
        },
    }
}
