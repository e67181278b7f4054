//! Keeps a restarted node from serving until its replay is known to give the acknowledged results.
//!
//! The application first checks the replay against the hashes that the node has kept. The log may have
//! commands after the last hash of the state, for example after a kill. The node
//! then also compares its state with those of its peers, unless they do not answer in time.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate::cluster::{Cluster, Problem};
use quorate::exactly_once::sequencer::Entry;
use quorate::{ClusterId, CommandIndex, Index, Instant, NodeId};

use super::StateService;
use super::turns::has_difference;
use crate::replica::applier::replay::Replay;
use crate::replica::applier::results::{Place, Results, ResultsFile};
use crate::replica::applier::worker::{Effects, Worker};
use crate::replica::types::log::CommandLog;

/// The shortest time between two writes of the results. A kill leaves the replies of this time unchecked.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two comparisons for a replay. A peer may have missed one, or have skipped its state.
const COMPARISON_INTERVAL: Duration = Duration::from_millis(500);

/// The results of an earlier run, and the member whose results they are.
pub(super) struct EarlierResults(Option<((ClusterId, NodeId), Results)>);

impl EarlierResults {
    /// This may block.
    pub(super) fn read(directory: &Path) -> Self {
        Self(Results::read(directory))
    }
}

/// The replay of the present log.
#[derive(Default)]
pub(super) struct Replaying {
    /// The application has yet to reach the hashes of the earlier run.
    awaits_hashes: bool,
    /// The log has delivered an entry, so the state is no longer the stored one.
    has_begun: bool,
    /// The entries of the earlier run that the log has yet to deliver, and that no hash of the state covers.
    unhashed: Range<Index>,
    /// The last of those entries with a command, until the peers have confirmed it or the wait has ended.
    unconfirmed: Option<Place>,
    /// The state that the application has loaded includes the entries up to this one.
    loaded: CommandIndex,
    /// The last entry that the application has applied.
    applied: CommandIndex,
    /// The time since which the application is ready for a comparison.
    waits_since: Option<Instant>,
    compare_at: Instant,
    deferred_snapshot: Option<DeferredSnapshot>,
}

/// A snapshot that waits for the check of the replay.
#[derive(Clone, Copy)]
struct DeferredSnapshot {
    needs_state: bool,
    /// The last time at which the replay had work to do.
    progressed_at: Instant,
}

/// Schedules the writes of the results of this run.
#[derive(Default)]
pub(super) struct ResultWrites {
    file: Option<Arc<ResultsFile>>,
    has_changed: bool,
    paused_until: Instant,
}

impl Replaying {
    /// Returns true while the state may differ from the one that has given the acknowledged results.
    pub(super) fn is_unchecked(&self) -> bool {
        self.awaits_hashes || !self.unhashed.is_empty() || self.unconfirmed.is_some()
    }

    /// Returns true while nobody may see the state. A node without a majority replays nothing, and its stored
    /// state still serves stale reads.
    pub(super) fn hides_state(&self) -> bool {
        self.has_begun && self.is_unchecked()
    }

    pub(super) fn on_entry(&mut self, entry: &Entry) {
        self.has_begun = true;
        if !entry.commands.is_empty() && self.unhashed.contains(&entry.log_index) {
            self.unconfirmed = Some(Place { index: entry.last().index, log_index: entry.log_index });
            self.waits_since = None;
        }
    }

    pub(super) fn on_job_done(&mut self, worker: &Worker, effects: &Effects) {
        self.awaits_hashes = worker.replay.is_unchecked();
        self.applied = worker.applied();
        self.loaded = effects.gap.unwrap_or(self.loaded);
    }

    pub(super) fn needs_comparison(&self, now: Instant) -> bool {
        self.unconfirmed.is_some() && self.waits_since.is_some() && now >= self.compare_at
    }

    pub(super) fn on_proposed(&mut self, now: Instant) {
        self.compare_at = now.after(COMPARISON_INTERVAL);
    }

    /// Returns true if a snapshot has to wait. It would replace the log from which a corrected program gets
    /// the right state.
    pub(super) fn defers_snapshot(&mut self, now: Instant, needs_state: bool) -> bool {
        if self.hides_state() {
            self.deferred_snapshot = Some(DeferredSnapshot { needs_state, progressed_at: now });
        }
        self.hides_state()
    }
}

impl ResultWrites {
    pub(super) const fn on_change(&mut self) {
        self.has_changed = true;
    }

    /// Returns the file, if a write is due.
    pub(super) fn poll(&mut self, now: Instant) -> Option<Arc<ResultsFile>> {
        self.deadline().filter(|due| *due <= now)?;
        self.has_changed = false;
        self.paused_until = now.after(WRITE_INTERVAL);
        self.file.clone()
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.has_changed.then_some(self.paused_until)
    }
}

impl StateService {
    /// Chooses the results of the earlier run that this run has to repeat.
    pub(super) fn begin_replay(
        &mut self,
        member: (ClusterId, NodeId),
        log: &CommandLog,
        problems: &[Problem],
    ) -> Replay {
        let earlier = self.earlier_results.0.take().filter(|(owner, _)| *owner == member);
        let earlier = earlier.map(|(_, results)| results).unwrap_or_default();
        let acceptance = earlier.acceptance();
        let schemes = self.config.types.replay_schemes();
        let last = log.last_entry().index;

        // The program that corrects a difference between replicas has to replay differently.
        let is_doubted = problems.iter().any(Problem::distrusts_state);
        let is_accepted = self.config.types.build.accepted_changes.contains(&acceptance.as_str());
        let mut expected = earlier.comparable(schemes);
        // A log that is an old copy may continue with other entries.
        expected.retain(|mark| mark.place.log_index <= last && !is_doubted && !is_accepted);

        let hashed = expected.state.map(|mark| mark.place.log_index).unwrap_or_default();
        self.log.replaying = Replaying {
            awaits_hashes: !expected.is_empty(),
            unhashed: hashed.next()..last.next(),
            ..Replaying::default()
        };
        let file =
            Arc::new(ResultsFile::new(self.config.directory.clone(), member, schemes, expected.clone()));
        self.log.result_writes = ResultWrites { file: Some(Arc::clone(&file)), ..ResultWrites::default() };
        Replay::new(expected, acceptance, Some(file))
    }

    /// Ends the waits that are over, and then lets the held work continue. The machine's outputs have to be
    /// drained, so that the service has seen all applied entries.
    pub(super) fn continue_replay(&mut self, machine: &Cluster<CommandLog>) {
        let was_unchecked = self.log.replaying.is_unchecked();
        // A leader may replace the end of the log.
        if let (Some(log), Range { start, end }) = (machine.machine(), &mut self.log.replaying.unhashed) {
            *start = log.applied().next().max(*start);
            *end = log.last_entry().index.next().min(*end);
        }
        if let Some(place) = self.log.replaying.unconfirmed {
            self.await_peers(place, machine);
        }

        let is_checked = !self.log.replaying.is_unchecked();
        self.continue_snapshot(is_checked);

        let hides_state = self.log.replaying.hides_state();
        if self.backlog.holds_reads != hides_state {
            self.backlog.holds_reads = hides_state;
            self.history.set_held(hides_state);
        }
        if was_unchecked && is_checked {
            self.on_replay_advanced();
        }
    }

    /// Reports the node's readiness and submits its commands, in case the replay has just passed its checks.
    pub(super) const fn on_replay_advanced(&mut self) {
        self.health.is_report_due = true;
        self.admission.retry();
    }

    fn continue_snapshot(&mut self, is_checked: bool) {
        let Some(deferred) = &mut self.log.replaying.deferred_snapshot else { return };
        if self.backlog.due_since().is_some() || self.log.replaying.unconfirmed.is_some() {
            deferred.progressed_at = self.now;
        }

        // The rest of the log may commit only after this snapshot has made space, or has reached a follower.
        let is_stuck = self.now.since(deferred.progressed_at) >= self.config.timeout;
        if is_checked || is_stuck {
            let needs_state = deferred.needs_state;
            self.log.replaying.deferred_snapshot = None;
            self.copy_for_snapshot(needs_state, None);
        }
    }

    fn await_peers(&mut self, place: Place, machine: &Cluster<CommandLog>) {
        let is_busy = self.log.replaying.applied < place.index || self.log.replaying.awaits_hashes;
        if !is_busy && self.log.replaying.waits_since.is_none() {
            self.log.replaying.waits_since = Some(self.now);
            self.health.check_at = self.now;
        }

        // A difference is decided, or becomes a dispute, within the longer time.
        let limit =
            if has_difference(machine.status()) { self.config.timeout } else { self.config.timeout / 2 };
        let has_waited = self.log.replaying.waits_since.is_some_and(|since| self.now.since(since) >= limit);
        let members = machine.machine().map(CommandLog::members).unwrap_or_default();
        let has_peers =
            members.iter().any(|member| member.id != self.log.own_id() && member.role.is_member());

        let is_replayed = place.index > self.log.replaying.loaded;
        if !is_replayed || machine.confirmed() >= place.log_index || !has_peers || has_waited {
            self.log.replaying.unconfirmed = None;
        }
    }
}
