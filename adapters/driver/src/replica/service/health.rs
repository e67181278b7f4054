//! Notices an application that is slow or hangs, ends late requests, and reports the problems of the node.

use std::time::Duration;

use quorate::cluster::{self, Cluster, DiskState, Problem};
use quorate::groups::Stall;
use quorate::replicated::{self, Failure};
use quorate::{GroupId, Index, Instant, Machine};
use tracing::{info, warn};

use super::repair::Difference;
use super::{PERIODS_PER_TIMEOUT, Report, StateService};
use crate::node::{Conditions, StopReason};
use crate::replica::{CommandLog, Error, ErrorKind, StateMachine, Status};

/// Time between two looks at the deadlines of the callers, and at the application. The cluster wakes an idle
/// node as often.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

impl<S: StateMachine> StateService<S> {
    /// The time for which the application has kept the node waiting.
    fn lag(&self) -> Duration {
        let waits = [self.backlog.due_since(), self.full_since, self.overflow.map(|(_, since)| since)];
        let since = waits.into_iter().flatten().min();
        since.map_or(Duration::ZERO, |since| self.now.since(since))
    }

    /// Ends the requests that are late, and leaves the leadership to nodes whose applications keep up.
    pub(super) fn watch(&mut self, machine: &mut Cluster<CommandLog>) {
        (self.watch_at, self.is_report_due) = (self.now.after(WATCH_INTERVAL), true);
        let is_stalled = self.lag() >= self.timeout;
        match (std::mem::replace(&mut self.is_stalled, is_stalled), is_stalled) {
            (false, true) => warn!(code = "Q101", "{}", Stall::Application),
            (true, false) => info!("the application keeps up again"),
            (false, false) | (true, true) => {}
        }
        // Rule replica.stall.refuse: A follower refuses to take over sooner than a leader hands over, so an
        // application that is slow on all nodes causes no election.
        let refuses = !self.report.status.is_leader && self.lag() >= self.timeout / 2;
        // Rule replica.stall.leader: A leader whose application hangs hands over.
        if is_stalled || refuses {
            // It is refused while an earlier one goes on.
            let _ = machine.request(self.now, cluster::Request::HandOver);
        }
        self.propose_own(machine);
        // Rule replica.stopping.timeout: Requests time out although the last write of their machine hangs.
        if self.is_stopping {
            let late = self.pending.iter().filter(|(_, it)| it.arrived_at().after(self.timeout) <= self.now);
            for ticket in Vec::from_iter(late.map(|(ticket, _)| *ticket)) {
                self.on_outcome(ticket, replicated::Outcome::Failed(Failure::TimedOut));
            }
        }
        self.lock_waits.expire(self.now);
        self.expire_watches(self.now);
        let limit = self.timeout.saturating_mul(2);
        if let Some(micros) =
            self.now.as_micros().checked_sub(limit.as_micros().try_into().unwrap_or(u64::MAX))
        {
            let report = &self.report;
            self.backlog.fail_waiters(Instant::from_micros(micros), &|| report.unavailable(limit));
        }
    }

    /// Returns true if the log has a leader, and the application keeps up with it.
    pub(super) fn is_open(&self) -> bool {
        self.applies_log() && self.lag() < self.timeout
    }

    /// Returns true if the log has a leader, and this node applies its entries to the lock table.
    pub(super) fn applies_log(&self) -> bool {
        self.leader.is_some() && !self.is_lost && self.backlog.has_room()
    }

    /// Returns true if this node serves all requests. `ready`, `health`, clients and watches go by this.
    pub(super) fn can_serve(&self) -> bool {
        self.can_serve_locks() && !self.is_stalled && self.difference.is_none()
    }

    /// As [`can_serve`](Self::can_serve), but the application may be stalled or in dispute. The lock table is
    /// no part of it.
    pub(super) fn can_serve_locks(&self) -> bool {
        let is_running = self.leader.is_some() && !self.is_lost && !self.is_shutting_down;
        // Rule replica.serve.current: A node that is behind its cluster serves no client and no watch.
        let follows_log = self.difference.as_ref().map_or(self.is_current, Difference::is_disputed);
        is_running && follows_log
    }

    /// The reason why this node cannot serve.
    pub(super) fn obstacle(&self) -> Error {
        if self.is_shutting_down {
            return StopReason::Shutdown.into();
        }
        let cause = match (&self.report.problem, self.leader) {
            (Some(problem), _) => problem,
            (None, None) => "this node knows no leader: check that a majority of the voters runs",
            (None, Some(_)) => "this node joins, leaves or is behind the others: use another one",
        };
        Error::new(ErrorKind::Unavailable, cause)
    }

    /// Ends the polls of watches that are due at this time.
    pub(super) fn expire_watches(&mut self, due: Instant) {
        // Rule replica.watch.progress: A node that makes no progress does not tell a watch that it has.
        let is_stuck = !self.can_serve();
        let error = is_stuck.then(|| self.obstacle());
        self.history.expire(due, error.as_ref());
    }

    /// Notes the entries that wait in the log, where they may take gigabytes.
    pub(super) fn note_overflow(&mut self, log: &CommandLog) {
        let waits = |(index, _): &(Index, Instant)| *index > log.applied() && !self.is_lost;
        // Rule replica.overflow: An entry also waits for the application while the backlog has no room for
        // it.
        let is_full = !self.backlog.has_room();
        let latest = is_full.then(|| (log.status().commit, self.now));
        self.overflow = self.overflow.filter(waits).or(latest.filter(waits));
    }

    pub(super) fn note_defect(&mut self, defect: Option<Error>) {
        if let (None, Some(error)) = (&self.defect, &defect) {
            match error.kind() {
                ErrorKind::Encoding => warn!(code = "Q207", "{error}"),
                ErrorKind::Refused => warn!(code = "Q101", "{error}"),
                _ => warn!(code = "Q401", "{error}"),
            }
        }
        self.is_report_due |= self.defect != defect;
        self.defect = defect;
    }

    pub(super) fn update_report(&mut self, cluster: &cluster::Status, conditions: Conditions<'_>) {
        let stall = Problem::Stalled { group: GroupId::default(), stall: Stall::Application };
        // The cluster learns only with its next tick that the state is back.
        let is_current = |problem: &Problem| self.is_lost || *problem != Problem::LostState;
        let others = cluster.problems.iter().filter(|problem| is_current(problem)).cloned();
        let problems = Vec::from_iter(self.is_stalled.then_some(stall).into_iter().chain(others));
        let full = (cluster.disk == DiskState::Full).then_some("the disk of this node is full: make space");
        let problem = full.or(conditions.snapshot_error()).map(str::to_owned);
        let is_of_peer = |problem: &Problem| cluster.member.is_some_and(|(_, id)| problem.concerns_peer(id));
        // Rule replica.health.peer: The problem of a peer does not fail the health of this node.
        let own = problems.iter().find(|problem| !is_of_peer(problem));
        let problem = problem.or_else(|| own.map(ToString::to_string));
        let connection_errors = conditions.connection_errors();
        let shown_errors = if problems.is_empty() { Vec::new() } else { connection_errors.clone() };
        let status = Status::new(cluster, self.leader, problems, shown_errors);
        self.is_current = cluster.can_serve();
        let report = Report {
            status,
            can_serve: self.can_serve(),
            problem,
            defect: self.defect.clone(),
            connection_errors,
        };
        if report != self.report {
            self.observer.on_report(&report);
            (self.report, self.is_queue_due) = (report, true);
        }
    }

    pub(super) fn unavailable(&self) -> Error {
        let is_overloaded =
            self.report.problem.is_none() && self.lag() > self.timeout / (4 * PERIODS_PER_TIMEOUT);
        if is_overloaded { Error::overloaded() } else { self.report.unavailable(self.timeout) }
    }
}
