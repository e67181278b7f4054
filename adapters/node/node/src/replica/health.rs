//! Notices an application that is slow or hangs, and decides which requests the node can serve.

use std::time::Duration;

use quorate::cluster::{self, Cluster};
use quorate::machine::group::Stall;
use quorate::{Index, Instant, Machine};

use super::applier::Applier;
use super::applier::pauses::Pauses;
use super::types::PERIODS_PER_TIMEOUT;
use super::types::cluster::{LogView, lacks_majority};
use super::types::log::CommandLog;
use super::types::report::Report;
use super::types::status::Status;
use super::types::updates::Publisher;
use crate::admin::{self, Verdict};
use crate::error::{Error, ErrorKind};
use crate::node::{Conditions, StopReason};
use crate::problem::{self, Kind, Part, Problem};

/// The time between two checks of the application and of the callers' deadlines. The cluster wakes an idle
/// node at the same interval.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A node cannot see whether a `Serialize` advances. So a pause for a cheap state counts as a hang only after
/// this many timeouts.
const SHORT_PAUSE_TIMEOUTS: u32 = 12;
/// The same for a long pause, and for work on a copy of the state.
const LONG_PAUSE_TIMEOUTS: u32 = 120;
/// The longest text of a problem that is sent to peers.
const MAX_PROBLEM_BYTES: usize = 1024;

/// The problem of a node whose requests wait for a snapshot.
pub(super) const BUSY: &str = "this node is busy with a snapshot or a hash of its state: use another node \
    meanwhile; a state that implements `freeze` needs no such pause";

const BEHIND: &str = "this node joins, leaves or is behind the others: use another one";
const HANG: cluster::Problem = cluster::Problem::Stalled { stall: Stall::Application };
const LONG_MIGRATION: &str =
    "this node is still migrating its state: check that `migrate` advances; a restart begins it again";
const MIGRATING: &str = "this node is migrating its state to the new version: wait until that has ended";

/// The results of the node's health checks, and the report that was last published to its handles.
pub(super) struct Health {
    pub(super) publisher: Publisher,
    pub(super) timeout: Duration,
    /// The last report that was published.
    pub(super) report: Report,
    pub(super) is_report_due: bool,
    /// The time of the next [check](Self::check).
    pub(super) check_at: Instant,
    /// At the last check, the application had kept the node waiting for a timeout.
    pub(super) is_stalled: bool,
    /// At the last check, the application was slow or hung, and no snapshot explained that.
    pub(super) is_hung: bool,
    pub(super) pauses: Pauses,
    pub(super) has_serving_peer: bool,
    /// As far as the cluster can tell, this node [can serve](cluster::Status::can_serve).
    is_current: bool,
    /// The defect of the state, for the next report.
    defect: Option<Error>,
    /// The time since which the log has been nearly full while a snapshot is being written.
    full_since: Option<Instant>,
    /// The time since which a snapshot is being written.
    writing_since: Option<Instant>,
    overflow: Option<Overflow>,
}

/// A committed entry that waits in the log, because the backlog is full.
#[derive(Clone, Copy)]
struct Overflow {
    index: Index,
    since: Instant,
}

impl Health {
    pub(super) fn new(publisher: Publisher, timeout: Duration) -> Self {
        Self {
            publisher,
            timeout,
            report: Report::default(),
            is_report_due: true,
            check_at: Instant::default(),
            is_stalled: false,
            is_hung: false,
            pauses: Pauses::default(),
            has_serving_peer: false,
            is_current: false,
            defect: None,
            full_since: None,
            writing_since: None,
            overflow: None,
        }
    }

    pub(super) const fn has_overflow(&self) -> bool {
        self.overflow.is_some()
    }

    pub(super) fn set_defect(&mut self, defect: Option<Error>) {
        self.is_report_due |= self.defect != defect;
        self.defect = defect;
    }

    pub(super) const fn on_log_stopped(&mut self) {
        self.overflow = None;
        self.is_report_due = true;
    }

    /// Checks the lag of the application. If the application lags, a leader transfers its leadership, and a
    /// follower declines to become the leader.
    pub(super) fn check(
        &mut self,
        now: Instant,
        log: &LogView,
        applier: &Applier,
        checking_since: Option<Instant>,
        machine: &mut Cluster<CommandLog>,
    ) {
        self.check_at = now.after(CHECK_INTERVAL);
        self.is_report_due = true;

        let lag = self.lag(now, applier);
        let is_stalled = lag >= self.timeout;
        self.is_stalled = is_stalled;
        self.is_hung = self.is_hung(now, applier, checking_since);

        // A follower declines the leadership at half the lag at which a leader hands over, so an application
        // that is slow on all nodes causes no election.
        let declines_leadership = !log.is_leader() && lag >= self.timeout / 2;
        // A leader whose application hangs hands over.
        if is_stalled || declines_leadership {
            // The machine refuses this request while an earlier handover continues.
            let _ = machine.request(now, cluster::Request::HandOver);
        }

        // Peers learn the first problem that the cluster cannot detect itself.
        let problems = self.publisher.0.problems.of(|part| matches!(part, Part::Application | Part::Service));
        let text = problems.iter().find(|problem| problem.kind.is_some()).map(ToString::to_string);
        machine.set_application_problem(
            text.map(|text| text[..text.floor_char_boundary(MAX_PROBLEM_BYTES)].into()),
        );
    }

    /// Returns true if the application has kept the node waiting for a timeout apart from its pauses, or if
    /// its work on a snapshot does not end.
    fn is_hung(&self, now: Instant, applier: &Applier, checking_since: Option<Instant>) -> bool {
        let timeout = self.timeout;
        let exceeds = |since: Option<Instant>, timeouts| {
            since.is_some_and(|since| now.since(since) >= timeout.saturating_mul(timeouts))
        };

        if applier.backlog.migrating_since().is_some() {
            return false;
        }

        let paused_since = applier.backlog.paused_since();
        let pause_timeouts =
            if applier.backlog.is_in_long_pause() { LONG_PAUSE_TIMEOUTS } else { SHORT_PAUSE_TIMEOUTS };
        // A state on disk may be of any size, so the time for writing it counts only once the log is full.
        let writing_since =
            if applier.backlog.is_state_durable { self.full_since } else { self.writing_since };
        // An encoder that never returns is reported.
        let is_endless = exceeds(paused_since, pause_timeouts)
            || exceeds(checking_since, LONG_PAUSE_TIMEOUTS)
            || exceeds(writing_since, LONG_PAUSE_TIMEOUTS);

        let Some(due_since) = self.due_since(applier) else { return is_endless };
        // A snapshot is not reported as a hang.
        let waited = paused_since.unwrap_or(now).since(due_since);
        is_endless || waited.saturating_sub(self.pauses.time_since(due_since)) >= timeout
    }

    /// Records since when the log has been blocked by the application: by a full backlog, or by an unfinished
    /// snapshot while the log is nearly full.
    pub(super) fn note_waits(
        &mut self,
        now: Instant,
        applier: &Applier,
        machine: &Cluster<CommandLog>,
        conditions: Conditions<'_>,
    ) {
        if let Some(log) = machine.machine() {
            self.note_overflow(now, applier, log);
        }

        let is_writing = conditions.is_writing_snapshot();
        self.writing_since = is_writing.then(|| self.writing_since.unwrap_or(now));
        let is_full = is_writing && machine.machine().is_some_and(CommandLog::is_log_nearly_full);
        self.full_since = is_full.then(|| self.full_since.unwrap_or(now));
    }

    /// Notes since when a committed entry waits in the log for space in the backlog.
    ///
    /// The backlog is small, and gigabytes of committed entries may wait behind it in the log. The age of the
    /// backlog alone would therefore understate the lag of the application.
    fn note_overflow(&mut self, now: Instant, applier: &Applier, log: &CommandLog) {
        let is_unapplied = |overflow: &Overflow| overflow.index > log.applied() && !applier.lacks_state();
        // An entry also waits for the application while the backlog is full.
        let is_full = !applier.backlog.has_capacity();
        let new_overflow = is_full.then(|| Overflow { index: log.status().commit, since: now });
        // An earlier overflow stays, with its start time, until its entry has left the log.
        self.overflow = self.overflow.filter(is_unapplied).or(new_overflow.filter(is_unapplied));
    }

    /// The time for which the application has kept the node waiting.
    fn lag(&self, now: Instant, applier: &Applier) -> Duration {
        let since = self.due_since(applier).into_iter().chain(self.full_since).min();
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// The time since which the oldest entry or task waits for the application.
    fn due_since(&self, applier: &Applier) -> Option<Instant> {
        let overflow_since = self.overflow.map(|overflow| overflow.since);
        applier.backlog.due_since().into_iter().chain(overflow_since).min()
    }

    pub(super) fn on_status(&mut self, log: &LogView, cluster: &cluster::Status) {
        self.is_current = cluster.can_serve();
        self.has_serving_peer = log.serving_voters(cluster).next().is_some();
    }

    /// Publishes a report. Returns true if it differs from the last one.
    pub(super) fn publish(&mut self, report: Report) -> bool {
        self.is_report_due = false;
        let has_changed = report != self.report;
        if has_changed {
            self.publisher.on_report(&report);
            self.report = report;
        }
        has_changed
    }
}

/// The life cycle of the service. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Running,
    /// The service refuses new requests, and finishes those that the log has accepted.
    ShuttingDown,
    /// The last machine has stopped. The only work left is to close the state.
    Ended,
}

/// The node as an input of its parts: they read it, and only the service changes it.
#[derive(Clone, Copy)]
pub(super) struct NodeView<'n> {
    pub(super) now: Instant,
    pub(super) phase: Phase,
    pub(super) log: &'n LogView,
    pub(super) applier: &'n Applier,
    pub(super) health: &'n Health,
}

impl NodeView<'_> {
    /// Puts the problems of the application on the node's list, and builds the report for the handles.
    pub(super) fn report(
        &self,
        cluster: &cluster::Status,
        conditions: Conditions<'_>,
        encoding_error: Option<&Error>,
    ) -> Report {
        let list = &self.health.publisher.0.problems;
        list.set(Part::Application, self.application_problems(encoding_error));

        let current = self.current_status(cluster);
        let mut problems = problem::of_cluster(&current);
        problems.extend(list.of(|part| matches!(part, Part::Snapshots | Part::Application)));
        let obstacle = problems.iter().find(|problem| problem.health == admin::Health::Unavailable);

        let connection_errors = conditions.connection_errors();
        let shown_errors = if current.problems.is_empty() { Vec::new() } else { connection_errors.clone() };
        Report {
            cluster_verdict: Some(Verdict::of(&current)),
            status: Status::new(cluster, self.log.leader, current.problems, shown_errors),
            can_serve: self.can_serve(),
            problem: obstacle.map(ToString::to_string),
            delay: self.delay().filter(|_| !lacks_majority(cluster)),
            is_migrating: self.applier.backlog.migrating_since().is_some(),
            defect: encoding_error.or(self.health.defect.as_ref()).cloned(),
            connection_errors,
        }
    }

    fn application_problems(&self, encoding_error: Option<&Error>) -> impl Iterator<Item = Problem> {
        let Health { is_hung, is_stalled, defect, .. } = self.health;
        let hang = is_hung.then(|| Problem::unavailable(Kind::ApplicationDefect, HANG));
        let pause = (*is_stalled && !is_hung).then(|| Problem::transient(self.pause().unwrap_or(BUSY)));
        let limit = self.health.timeout.saturating_mul(LONG_PAUSE_TIMEOUTS);
        let migration =
            self.applier.backlog.migrating_since().filter(|since| self.now.since(*since) >= limit);
        let migration = migration.map(|_| Problem::unavailable(Kind::ApplicationDefect, LONG_MIGRATION));
        let encoding = encoding_error.map(|error| Problem::degraded(Kind::SnapshotRefused, error));
        // The state has refused a tick, or else it is damaged.
        let defect = defect.as_ref().map(|error| {
            let kind =
                if error.kind() == ErrorKind::Refused { Kind::ApplicationDefect } else { Kind::LostData };
            Problem::degraded(kind, error)
        });
        [hang, migration, pause, encoding, defect].into_iter().flatten()
    }

    /// The status of the cluster, with what only the application knows.
    fn current_status(&self, cluster: &cluster::Status) -> cluster::Status {
        let mut current = cluster.clone();
        // The cluster reports a lost state until its next tick after the restore.
        current
            .problems
            .retain(|problem| self.applier.lacks_state() || *problem != cluster::Problem::LostState);
        if self.health.is_hung {
            // A lost directory stays first, because the application may be waiting for it.
            current.problems.insert(usize::from(cluster.lost_directory().is_some()), HANG);
        }
        current
    }

    /// The work for which the application applies no entry at the moment.
    fn pause(&self) -> Option<&'static str> {
        let backlog = &self.applier.backlog;
        backlog.migrating_since().and(Some(MIGRATING)).or(backlog.paused_since().and(Some(BUSY)))
    }

    /// A cause for which requests are late at this node, although its cluster has a leader.
    fn delay(&self) -> Option<&'static str> {
        self.log.leader?;
        if let Some(pause) = self.pause() {
            Some(pause)
        } else if self.applier.gate.is_unchecked() {
            Some("this node replays its log: try again")
        } else if self.is_slow() {
            Some("the application of this node is behind its log: use another node, or lower the load")
        } else {
            (!self.health.is_current).then_some(BEHIND)
        }
    }

    /// Returns true if the application lags by more than a twentieth of the timeout.
    fn is_slow(&self) -> bool {
        self.health.lag(self.now, self.applier) > self.health.timeout / (4 * PERIODS_PER_TIMEOUT)
    }

    /// Returns true if the log has a leader, and the application keeps up with the log.
    pub(super) fn can_submit(&self) -> bool {
        self.applies_log() && self.health.lag(self.now, self.applier) < self.health.timeout
    }

    /// Returns true if lock calls can make progress: there is a leader, this node has its state, and the
    /// backlog has space for further entries.
    pub(super) fn applies_log(&self) -> bool {
        self.log.leader.is_some() && !self.applier.lacks_state() && self.applier.backlog.has_capacity()
    }

    /// Returns true if this node serves all requests. `ready`, `health`, clients and watches rely on this.
    pub(super) fn can_serve(&self) -> bool {
        self.can_serve_locks()
            && !self.health.is_stalled
            && self.applier.is_trusted()
            && self.applier.recording.is_done()
    }

    /// Returns true if this node serves lock calls. Unlike [`can_serve`](Self::can_serve), this also holds
    /// while the application is stalled or its state is disputed, because the lock table is separate from the
    /// application.
    pub(super) fn can_serve_locks(&self) -> bool {
        let is_running =
            self.log.leader.is_some() && !self.applier.lacks_state() && self.phase == Phase::Running;
        // A node that is behind its cluster serves no client and no watch.
        let is_current = self.health.is_current;
        is_running
            && match self.applier.difference() {
                Some(difference) => difference.is_disputed(),
                None => is_current,
            }
    }

    /// The reason why this node cannot serve.
    pub(super) fn obstacle(&self) -> Error {
        if self.phase != Phase::Running {
            return StopReason::Shutdown.into();
        }

        let cause = match (&self.health.report.problem, self.log.leader) {
            (Some(problem), _) => problem,
            (None, None) => "this node knows no leader: check that a majority of the voters runs",
            (None, Some(_)) => self.delay().unwrap_or(BEHIND),
        };
        Error::new(ErrorKind::Unavailable, cause)
    }

    /// The error for a request that has timed out before the log had its outcome.
    pub(super) fn unavailable(&self) -> Error {
        let report = &self.health.report;
        if self.is_slow() && report.problem.is_none() && !report.is_migrating {
            Error::overloaded()
        } else {
            report.unavailable(self.health.timeout)
        }
    }
}
