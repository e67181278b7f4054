//! Keeps a restarted node from serving until its replay is known to give the acknowledged results.
//!
//! The application first [checks](super::replay) the replay against the hashes that the node has kept. The
//! log may have commands after the last hash of the state, for example after a kill. The node then also
//! compares its state with those of its peers, unless they do not answer in time.

use std::ops::Range;
use std::time::Duration;

use quorate::cluster::Cluster;
use quorate::exactly_once::sequencer::Entry;
use quorate::{CommandIndex, Index, Instant};

use super::results::{Place, Results};
use super::worker::{Effects, Worker};
use crate::replica::types::cluster::has_difference;
use crate::replica::types::log::CommandLog;

/// Hides the state while the replay of the present log is unchecked.
#[derive(Default)]
pub(crate) struct Gate {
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
}

impl Gate {
    /// Creates the gate for a log that ends at `last`, and whose replay has to give the `expected` results.
    pub(super) fn new(expected: &Results, last: Index) -> Self {
        let hashed = expected.state.map(|mark| mark.place.log_index).unwrap_or_default();
        Self { awaits_hashes: !expected.is_empty(), unhashed: hashed.next()..last.next(), ..Self::default() }
    }

    /// Returns true while the state may differ from the one that has given the acknowledged results.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.awaits_hashes || !self.unhashed.is_empty() || self.unconfirmed.is_some()
    }

    /// Returns true while nobody may see the state. A node without a majority replays nothing, and its stored
    /// state still serves stale reads.
    pub(crate) fn hides_state(&self) -> bool {
        self.has_begun && self.is_unchecked()
    }

    pub(crate) fn on_entry(&mut self, entry: &Entry) {
        self.has_begun = true;
        if !entry.commands.is_empty() && self.unhashed.contains(&entry.log_index) {
            self.unconfirmed = Some(Place { index: entry.last().index, log_index: entry.log_index });
            self.waits_since = None;
        }
    }

    pub(crate) fn on_job_done(&mut self, worker: &Worker, effects: &Effects) {
        self.awaits_hashes = worker.replay.is_unchecked();
        self.applied = worker.applied();
        self.loaded = effects.gap.unwrap_or(self.loaded);
    }

    /// Returns true if only a comparison with the peers is missing.
    pub(crate) const fn awaits_peers(&self) -> bool {
        self.unconfirmed.is_some() && self.waits_since.is_some()
    }

    /// Ends the waits that are over. The machine's outputs have to be drained, so that the gate has seen all
    /// applied entries.
    pub(super) fn advance(&mut self, now: Instant, timeout: Duration, machine: &Cluster<CommandLog>) {
        // A leader may replace the end of the log.
        if let (Some(log), Range { start, end }) = (machine.machine(), &mut self.unhashed) {
            *start = log.applied().next().max(*start);
            *end = log.last_entry().index.next().min(*end);
        }
        if let Some(place) = self.unconfirmed {
            self.await_peers(now, place, timeout, machine);
        }
    }

    fn await_peers(&mut self, now: Instant, place: Place, timeout: Duration, machine: &Cluster<CommandLog>) {
        let is_busy = self.applied < place.index || self.awaits_hashes;
        if !is_busy && self.waits_since.is_none() {
            self.waits_since = Some(now);
        }

        // A difference is decided, or becomes a dispute, within the longer time.
        let limit = if has_difference(machine.status()) { timeout } else { timeout / 2 };
        let has_waited = self.waits_since.is_some_and(|since| now.since(since) >= limit);
        let own_id = machine.status().member.map(|(_, id)| id);
        let members = machine.machine().map(CommandLog::members).unwrap_or_default();
        let has_peers = members.iter().any(|member| Some(member.id) != own_id && member.role.is_member());

        let is_replayed = place.index > self.loaded;
        if !is_replayed || machine.confirmed() >= place.log_index || !has_peers || has_waited {
            self.unconfirmed = None;
        }
    }
}
