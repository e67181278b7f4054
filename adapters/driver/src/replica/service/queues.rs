//! The way of a request into the log. It waits in a queue until there is a leader and the application keeps
//! up, and is then pending until the log has its outcome.

use std::collections::VecDeque;

use quorate::cluster::{self, Cluster};
use quorate::replicated::{self, Failure, Ticket};
use quorate::{Index, Instant, Machine};

use super::{Difference, MAX_QUEUED_BYTES, MAX_WAITERS, PERIODS_PER_TIMEOUT, StateService};
use crate::replica::backlog::Waiter;
use crate::replica::call::Call;
use crate::replica::log::{CommandLog, Feed, Operation, Verdict};
use crate::replica::submission::{Request, RequestKind, Submission};
use crate::replica::{Error, ErrorKind, StateMachine};

impl<S: StateMachine> StateService<S> {
    fn waiters(&self) -> usize {
        let queued = self.queued.iter().map(VecDeque::len).sum::<usize>();
        queued + self.pending.len() + self.backlog.waiters()
    }

    /// Clients leave some room for the callers in this process.
    pub(super) fn has_room_for_clients(&self, is_urgent: bool) -> bool {
        self.waiters() < MAX_WAITERS - MAX_WAITERS / if is_urgent { 8 } else { 4 }
    }

    pub(super) fn take_request(&mut self, request: Request<S>) {
        let is_for_lock = matches!(request.0, RequestKind::Call(Call::Lock(_), _));
        if self.waiters() >= MAX_WAITERS || self.queued_bytes >= MAX_QUEUED_BYTES && !is_for_lock {
            return request.fail(Error::overloaded());
        }
        let arrived_at = self.now;
        match request.0 {
            RequestKind::Command(command, reply) => {
                self.queue(Submission::Command(command, Waiter { arrived_at, reply }))
            }
            RequestKind::Call(call, reply) => self.on_call(call, Waiter { arrived_at, reply }),
            RequestKind::Read(read, reply) => {
                self.queue(Submission::Read(read, Waiter { arrived_at, reply }))
            }
            RequestKind::LocalRead(read, reply) => self.backlog.add_read(read, Waiter { arrived_at, reply }),
            RequestKind::Freeze(reply) => self.freezes.push(reply),
        }
    }

    pub(super) fn queue(&mut self, submission: Submission<S>) {
        self.queued_bytes += submission.size_bytes();
        self.queued[usize::from(!matches!(submission, Submission::Lock(..)))].push_back(submission);
    }

    /// Submits the queued requests in their order, as far as the machine and the application keep up.
    pub(super) fn submit(&mut self, queue: usize, machine: &mut Cluster<CommandLog>) {
        // A request that waits here for a leader surely has no effect if none comes.
        let is_open = self.is_open();
        let overflowing = machine.machine().filter(|_| self.overflow.is_some());
        let in_log =
            overflowing.map_or(0, |log| log.status().commit.get().saturating_sub(log.applied().get()));
        // Rule replica.overload.others: The entries of other nodes take the time of the application too.
        let is_behind = (self.backlog.unapplied_commands() as u64 + in_log) / u64::from(PERIODS_PER_TIMEOUT)
            >= self.backlog.pace as u64;
        while let Some(submission) = self.queued[queue].pop_front() {
            let is_paced =
                is_behind || self.pending_commands + self.backlog.waiting_commands() >= self.backlog.pace;
            let submitted = match &submission {
                _ if !submission.is_wanted() => Err(Some(Error::new(ErrorKind::Refused, "it was dropped"))),
                _ if submission.arrived_at().after(self.timeout) <= self.now => Err(Some(self.unavailable())),
                // Rule replica.locks.stall: Locks do not wait for the application.
                Submission::Lock(call, _) if self.applies_log() => {
                    propose(machine, self.now, Operation::Lock(call.clone()))
                }
                Submission::Lock(..) => Err(None),
                _ if !is_open => Err(None),
                Submission::Command(..) | Submission::Read(..) if self.difference.is_some() => Err(None),
                // Rule replica.overload: The log gets no more commands than the application applies in time.
                Submission::Command(..) if is_paced => Err(None),
                Submission::Command(command, _) => {
                    propose(machine, self.now, Operation::Command(command.clone()))
                }
                Submission::Read(..) if self.awaits_first_entry() => Err(None),
                Submission::Read(..) => request(machine, self.now, replicated::Request::Query(())),
            };
            let submitted = match submitted {
                Ok(ticket) => Ok(ticket),
                Err(Some(error)) => Err(error),
                Err(None) => return self.queued[queue].push_front(submission),
            };
            self.queued_bytes -= submission.size_bytes();
            match submitted {
                Ok(ticket) => {
                    self.pending_commands += usize::from(matches!(submission, Submission::Command(..)));
                    self.pending.insert(ticket, submission);
                }
                Err(error) => submission.fail(error),
            }
        }
    }

    pub(super) fn on_outcome(&mut self, ticket: Ticket, outcome: replicated::Outcome<Feed>) {
        let Some(submission) = self.pending.remove(&ticket) else { return };
        self.pending_commands -= usize::from(matches!(submission, Submission::Command(..)));
        self.is_queue_due = true;
        match (submission, outcome) {
            (Submission::Command(_, waiter), replicated::Outcome::Applied { entry, reply }) => {
                self.observer.on_committed(self.now.since(waiter.arrived_at));
                self.on_verdict(entry.index, &reply, waiter);
            }
            (
                Submission::Lock(call, waiter),
                replicated::Outcome::Applied { reply: Verdict::Lock(reply), .. },
            ) => {
                self.on_lock_reply(&call, reply, waiter);
            }
            (Submission::Read(read, waiter), replicated::Outcome::Queried(())) => {
                self.backlog.add_read(read, waiter)
            }
            (submission @ Submission::Read(..), _)
            | (submission, replicated::Outcome::Failed(Failure::TooLarge)) => {
                submission.fail(self.unavailable());
            }
            (submission, _) => submission.fail(self.unavailable().in_doubt()),
        }
    }

    /// Returns true while reads have to wait for the first entry of a cluster. A new cluster runs its
    /// migrations in it. Before it, a restored cluster shows an old index, from which no watch can start.
    pub(super) fn awaits_first_entry(&self) -> bool {
        let first = self.cluster.map(|cluster| cluster.first_index(self.committed)).unwrap_or_default();
        let awaits_migrations = self.delivered.index == Index::default() && self.cluster_version > 1;
        // Rule replica.restore.index: A restored cluster serves no read before its own first entry.
        awaits_migrations || self.delivered.index < first
    }

    /// Proposes the entries that no caller asks for.
    pub(super) fn propose_own(&mut self, machine: &mut Cluster<CommandLog>) {
        let (is_leader, is_ready) = (self.report.status.is_leader, self.is_open());
        // An idle cluster would never append that entry, and a comparison changes no state.
        if is_ready && is_leader && self.awaits_first_entry() {
            let _ = propose(machine, self.now, Operation::Compare);
        }
        // Only a later comparison ends a dispute, and no caller gets a command into the log meanwhile.
        let is_disputed = self.difference.as_ref().is_some_and(Difference::is_disputed);
        if is_disputed {
            self.comparisons.on_command(self.now);
        }
        let is_due =
            self.comparisons.is_due(self.now, is_leader || is_disputed) || self.needs_confirmation(machine);
        // Rule replica.compare: Replicas compare their digests now and then.
        if is_ready && is_due && propose(machine, self.now, Operation::Compare).is_ok() {
            self.comparisons.on_proposed(self.now);
            self.await_confirmation();
        }
    }

    pub(super) fn fail_queued(&mut self, error: &Error) {
        self.queued
            .iter_mut()
            .flat_map(|queue| queue.drain(..))
            .for_each(|submission| submission.fail(error.clone()));
        self.queued_bytes = 0;
    }
}

fn propose(
    machine: &mut Cluster<CommandLog>,
    now: Instant,
    operation: Operation,
) -> Result<Ticket, Option<Error>> {
    request(machine, now, replicated::Request::Command(operation))
}

/// The error is `None` if the machine may take the request later.
fn request(
    machine: &mut Cluster<CommandLog>,
    now: Instant,
    request: replicated::Request<Feed>,
) -> Result<Ticket, Option<Error>> {
    match machine.request(now, cluster::Request::Machine(request)) {
        Ok(cluster::Ticket::Machine(ticket)) => Ok(ticket),
        Ok(_) => unreachable!("the request was for the machine"),
        Err(cluster::Refusal::Machine(refusal)) => Err((refusal.reason != replicated::Reason::Busy)
            .then(|| Error::new(ErrorKind::Refused, refusal.reason))),
        Err(cluster::Refusal::Cluster(refusal)) => {
            Err((refusal.reason != cluster::Reason::NotMember).then(|| refusal.reason.into()))
        }
    }
}
