//! Applies committed entries to the state of the application, and knows whether that state may be shown.
//!
//! The inputs are entries, snapshots, tasks and waiting callers. The outputs are jobs, which may run beside
//! the node, and the [effects](worker::Effects) of those jobs.

pub(super) mod any_state;
pub(super) mod backlog;
mod difference;
mod diverged;
mod gate;
mod journal;
pub(super) mod pauses;
mod recording;
pub(super) mod refusal;
pub(super) mod replay;
pub(super) mod results;
pub(super) mod state_directory;
pub(super) mod state_type;
pub(super) mod waiter;
pub(super) mod worker;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::{Cluster, Fact, Problem};
use quorate::exactly_once::sequencer::Entry;
use quorate::{ClusterId, CommandIndex, Index, Instant, NodeId, Timestamp, WallTime};
use quorate_disk::Anchor;

use super::types::log::CommandLog;
use super::types::schema::NodeTypes;
use super::types::{END_OF_TIME, PERIODS_PER_TIMEOUT};
use crate::error::Error;
use crate::start::directory::state_directory;
use crate::storage::StoredBody;
use backlog::Backlog;
use difference::Difference;
use gate::Gate;
use recording::Recording;
use replay::ReplayCheck;
use results::{Agreement, Place, ResultWrites, Results, ResultsFile};
use state_type::StateType;
use worker::{Done, Outcome, Task};

/// The cluster decides about a comparison long before this many more have followed.
const KEPT_COMPARISONS: usize = 128;

pub(super) struct Applier {
    pub(super) backlog: Backlog,
    pub(super) gate: Gate,
    pub(super) recording: Recording,
    pub(super) result_writes: ResultWrites,
    /// The data directory.
    directory: Anchor,
    /// The results of an earlier run, and the member whose results they are.
    earlier_results: Option<((ClusterId, NodeId), Results)>,
    agreement: Agreement,
    /// The latest comparisons in the log, oldest first.
    comparisons: VecDeque<Place>,
    difference: Option<Difference>,
    /// The log has a leader's snapshot, which has yet to replace the state that differs.
    has_copy: bool,
    /// The state is lost or damaged, and the node waits for a copy.
    lacks_state: bool,
    /// The body of the snapshot whose head the machine loads in this step.
    loading: Option<StoredBody>,
    /// The cluster time and the time of day at which the application has work to do.
    deadlines: (Option<Timestamp>, Option<WallTime>),
}

impl Applier {
    /// This reads a file, and may block.
    pub(super) fn new(
        state_type: StateType,
        types: NodeTypes,
        directory: Anchor,
        timeout: Duration,
        backlog_bytes: usize,
    ) -> Self {
        let backlog =
            Backlog::new(state_type, types.digest_scheme(), timeout / PERIODS_PER_TIMEOUT, backlog_bytes);
        Self {
            backlog: backlog.within(directory.clone()),
            gate: Gate::default(),
            recording: Recording::new(Arc::new(types)),
            result_writes: ResultWrites::default(),
            earlier_results: Results::read(directory.path()),
            directory,
            agreement: Agreement::default(),
            comparisons: VecDeque::new(),
            difference: None,
            has_copy: false,
            lacks_state: false,
            loading: None,
            deadlines: (None, None),
        }
    }

    /// Opens the state of a member, and chooses the results of the earlier run that this run has to repeat.
    pub(super) fn open(
        &mut self,
        now: Instant,
        member: (ClusterId, NodeId),
        last: Index,
        machine: &mut Cluster<CommandLog>,
    ) {
        let earlier = self.earlier_results.take().filter(|(owner, _)| *owner == member);
        let earlier = earlier.map(|(_, results)| results).unwrap_or_default();
        let acceptance = earlier.acceptance();
        let schemes = self.recording.types.replay_schemes();
        self.agreement = earlier.agreement;
        machine.set_confirmed_snapshots(self.agreement.snapshot_bound);

        // The program that corrects a difference between replicas has to replay differently.
        let is_doubted =
            self.agreement.is_doubted || machine.status().problems.iter().any(Problem::distrusts_state);
        let is_accepted = self.recording.types.build.accepted_changes.contains(&acceptance.as_str());
        let mut expected = earlier.comparable(schemes);
        // A log that is an old copy may continue with other entries.
        expected.retain(|mark| mark.place.log_index <= last && !is_doubted && !is_accepted);

        let file = Arc::new(ResultsFile::new(self.directory.clone(), member, schemes, expected.clone()));
        self.gate = Gate::new(&expected, last);
        self.result_writes = ResultWrites::new(Arc::clone(&file));
        let replay = Box::new(ReplayCheck::new(expected, acceptance, Some(file)));
        self.backlog.add_task(now, Task::Open(state_directory(self.directory.path(), member), replay));
    }

    pub(super) fn on_entry(&mut self, now: Instant, entry: Entry) {
        if entry.comparison.is_some() {
            self.comparisons.push_back(Place { index: entry.meta.index, log_index: entry.log_index });
            self.comparisons.drain(..self.comparisons.len().saturating_sub(KEPT_COMPARISONS));
        }
        self.gate.on_entry(&entry);
        self.backlog.add_entry(now, entry);
    }

    pub(super) fn on_body(&mut self, body: StoredBody) {
        self.loading = Some(body);
    }

    /// Loads the body of the snapshot whose head the machine has loaded, and which ends with the entry
    /// `last`.
    pub(super) fn on_snapshot(&mut self, now: Instant, last: CommandIndex) {
        let Some(body) = self.loading.take() else { return };
        // A copy replaces a wrong state, even if that has the same entries.
        let task = if self.has_copy { Task::Repair(last, body) } else { Task::Restore(last, body) };
        self.backlog.add_task(now, task);
    }

    /// Keeps what the comparisons have shown. Only one at `confirms_from` or later confirms the last copy for
    /// a snapshot.
    pub(super) fn note_agreement(&mut self, confirms_from: Index, machine: &mut Cluster<CommandLog>) {
        let Some(log) = machine.machine() else { return };
        let mut agreement = Agreement { is_doubted: log.is_state_doubted(), ..self.agreement };
        if machine.confirmed() > agreement.confirmed.log_index
            && let Some(place) = self.comparison_at(machine.confirmed())
        {
            agreement.confirmed = place;
        }
        if machine.confirmed() >= confirms_from.max(log.compacted().next()) {
            agreement.snapshot_bound = log.compacted().next();
        }

        if agreement != self.agreement {
            self.agreement = agreement;
            self.result_writes.set_agreement(agreement);
            machine.set_confirmed_snapshots(agreement.snapshot_bound);
        }
    }

    /// Adopts what the cluster has concluded about the state. Returns true if the difference has changed.
    pub(super) fn follow(&mut self, machine: &Cluster<CommandLog>) -> bool {
        let difference = Difference::after(self.difference.as_ref(), machine);
        let has_changed = difference != self.difference;
        if has_changed {
            self.set_difference(difference);
        }

        let is_outvoted = self.difference.as_ref().is_some_and(Difference::is_outvoted);
        self.has_copy = is_outvoted && machine.machine().is_some_and(|log| !log.lacks_state());
        has_changed
    }

    fn set_difference(&mut self, difference: Option<Difference>) {
        self.backlog.set_refusal(difference.as_ref().map(Difference::error));
        self.difference = difference;
        self.has_copy = false;
    }

    /// Ends a step, after the machine's last output.
    pub(super) fn end_step(&mut self, now: Instant, timeout: Duration, machine: &Cluster<CommandLog>) {
        self.loading = None;
        self.gate.advance(now, timeout, machine);
        self.backlog.holds_reads = self.gate.hides_state();
    }

    /// Checks the result of a job, before any other part sees its effects.
    pub(super) fn check(&mut self, done: &mut Done) {
        let Done { worker, effects, outcome } = done;
        self.deadlines = worker.deadlines;

        if self.backlog.running_job().is_cancelled() {
            // The job ran for a machine that has stopped. Its digests and its damage concern the old state,
            // and could make the next machine discard a healthy state.
            effects.digests.clear();
            effects.damage = None;
        } else if outcome.is_ok() {
            match self.recording.check_tables(&worker.tables) {
                Ok(()) if self.gate.is_unchecked() => self.gate.on_job_done(worker, effects),
                Ok(()) => {}
                Err(mismatch) => *outcome = Err(mismatch),
            }
        }

        if effects.commands > 0 || matches!(outcome, Ok(Outcome::Compared(_))) {
            self.result_writes.on_change();
        }
    }

    /// Answers the callers of a job that has passed its [check](Self::check).
    pub(super) fn on_done(&mut self, now: Instant, done: Done) -> Result<Outcome, Error> {
        self.lacks_state |= done.effects.damage.is_some();
        let outcome = self.backlog.on_done(now, done)?;

        if matches!(outcome, Outcome::Repaired) {
            self.set_difference(None);
        }
        if matches!(outcome, Outcome::Replaced | Outcome::Repaired | Outcome::Lost) {
            self.lacks_state = matches!(outcome, Outcome::Lost);
        }
        Ok(outcome)
    }

    /// Fails all callers of a machine that has stopped, and closes the state.
    pub(super) fn close(&mut self, now: Instant, error: &Error) {
        self.set_difference(None);
        self.backlog.fail_waiters(END_OF_TIME, &|| error.clone());
        self.backlog.close(now);

        self.gate = Gate::default();
        self.recording = Recording::new(Arc::clone(&self.recording.types));
        self.result_writes = ResultWrites::default();
        self.lacks_state = false;
        self.loading = None;
        self.deadlines = (None, None);
    }

    /// The times at which the leader has to append a tick.
    pub(super) const fn deadlines(&self) -> [Fact; 2] {
        [Fact::Deadline(self.deadlines.0), Fact::WallDeadline(self.deadlines.1)]
    }

    pub(super) const fn difference(&self) -> Option<&Difference> {
        self.difference.as_ref()
    }

    /// Logs the commands among which the cause of the difference lies.
    pub(super) fn log_suspects(&self) {
        let Some(difference) = &self.difference else { return };
        let last = difference.index().and_then(|index| self.comparison_at(index));
        difference::log_suspects(self.agreement.confirmed, last.map(|place| place.index));
    }

    fn comparison_at(&self, log_index: Index) -> Option<Place> {
        self.comparisons.iter().rfind(|place| place.log_index == log_index).copied()
    }

    /// Returns true if a dispute keeps this node from sending its snapshot, although a peer might have a
    /// confirmed one.
    pub(super) fn withholds_snapshot(&self, log: &CommandLog) -> bool {
        self.is_disputed()
            && !self.backlog.is_state_durable
            && log.compacted() >= self.agreement.snapshot_bound
    }

    pub(super) fn is_disputed(&self) -> bool {
        self.difference.as_ref().is_some_and(Difference::is_disputed)
    }

    pub(super) const fn lacks_state(&self) -> bool {
        self.lacks_state
    }

    /// Returns true if no comparison and no unchecked replay casts doubt on the state.
    pub(super) fn is_trusted(&self) -> bool {
        self.difference.is_none() && !self.gate.is_unchecked()
    }
}
