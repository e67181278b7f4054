//! Checks that a replay of the log gives the [results](super::results) of the earlier run, and collects the
//! results for the next one.
//!
//! A replay starts at the latest snapshot, or at the last commit that a state on disk has kept. The replies
//! have one running hash, so the results also have its value at each such entry. A replay that starts
//! elsewhere takes up the hash at the next of those entries.
//!
//! Only the replies of a state on disk are checked. Its hash needs a commit, which would store a wrong state.

use std::sync::Arc;

use quorate::{CommandIndex, FrozenDigest, Index};

use super::results::{Place, Results, ResultsFile};
use super::state_directory::OpenState;
use crate::replica::{SnapshotCost, StateError};

/// A node that stops hashes its state only up to this size, unless the state says that this is cheap.
const MAX_FINAL_STATE_BYTES: u64 = 32 << 20;

#[derive(Clone, Default)]
pub(crate) struct ReplayCheck {
    /// The results of the earlier run that the replay has yet to reach.
    expected: Results,
    /// The item that accepts a difference.
    acceptance: String,
    /// `None` if the results of this run are not kept.
    file: Option<Arc<ResultsFile>>,
    /// The last entry that this run has applied to the present state.
    last: Option<Place>,
    /// The running hash of the replies, unless the replay has yet to take it up.
    pub(crate) replies_hash: Option<u64>,
    /// A later replay may start at the entry at which the hash of the replies was last kept.
    is_at_start: bool,
}

/// A replay has given other results than the earlier run.
#[derive(Debug, thiserror::Error)]
#[error(
    "its log now gives {what} up to entry {} than in the last run: `apply` has changed without a new \
     `VERSION`, or is not deterministic; the data are unchanged, so start the previous build, or raise \
     `VERSION` and keep the old behaviour for entries of the old version; to replace results that callers \
     have seen, add \"{acceptance}\" to `ACCEPTED_CHANGES`",
    index.get()
)]
pub(crate) struct OtherResults {
    what: &'static str,
    index: CommandIndex,
    acceptance: String,
}

impl ReplayCheck {
    pub(crate) fn new(expected: Results, acceptance: String, file: Option<Arc<ResultsFile>>) -> Self {
        Self { expected, acceptance, file, ..Self::default() }
    }

    /// Returns true until the replay has passed all results of the earlier run. Until then, the state may be
    /// wrong, and is neither stored nor shown.
    pub(crate) fn is_unchecked(&self) -> bool {
        !self.expected.is_empty()
    }

    /// Continues with a state that was opened or restored, and has the entries up to `applied`.
    pub(crate) fn on_loaded(&mut self, applied: CommandIndex) {
        let mark = self.expected.replies.iter().find(|mark| mark.place.index == applied);
        self.replies_hash = mark.map(|mark| mark.hash);
        self.expected.retain(|mark| mark.place.index > applied);
        self.last = None;
        self.is_at_start = true;

        if let (None, [], Some(file)) = (self.replies_hash, &self.expected.replies[..], &self.file) {
            self.replies_hash = Some(0);
            file.restart_replies(Place { index: applied, ..Place::default() });
        }
    }

    /// Checks the results after an entry, if the earlier run has left a hash there.
    pub(crate) fn on_entry(&mut self, place: Place, state: &mut OpenState) -> Result<(), StateError> {
        self.last = Some(place);
        if !self.is_unchecked() {
            return Ok(());
        }

        let differs = |what| OtherResults { what, index: place.index, acceptance: self.acceptance.clone() };
        if let Some(mark) = self.expected.replies.first().filter(|mark| mark.place.index == place.index)
            && *self.replies_hash.get_or_insert(mark.hash) != mark.hash
        {
            return Err(differs("other replies").into());
        }
        if let Some(mark) = self.expected.state.filter(|mark| mark.place == place)
            && state.digest()?.is_some_and(|hash| hash != mark.hash)
        {
            return Err(differs("another state").into());
        }

        self.expected.retain(|mark| mark.place.index > place.index);
        Ok(())
    }

    /// Returns true if the state is hashed after the entry with this log index.
    pub(crate) fn hashes_state_at(&self, log_index: Index) -> bool {
        self.expected.state.is_some_and(|mark| mark.place.log_index == log_index)
    }

    /// Keeps the hash of the replies so far.
    pub(crate) fn keep_replies(&mut self, state: &OpenState) {
        if let (Some((file, place)), Some(hash)) = (self.destination(), self.replies_hash) {
            file.set_replies(place, hash, self.is_at_start);
            self.is_at_start = state.is_stored();
        }
    }

    /// Keeps the hash of the state after the last entry.
    pub(crate) fn keep_state(&self, hash: Option<u64>) {
        if let Some((file, place)) = self.destination() {
            file.set_state(place, hash);
        }
    }

    /// As [`keep_state`](Self::keep_state), once another thread has computed the hash.
    pub(crate) fn keep_frozen_state(&self, compute: FrozenDigest) -> FrozenDigest {
        let Some((file, place)) = self.destination() else { return compute };
        let file = Arc::clone(file);
        Box::new(move || {
            let hash = compute();
            file.set_state(place, hash);
            hash
        })
    }

    /// Writes the final results of a node that stops.
    pub(crate) fn finish(mut self, state: &mut OpenState) -> Result<(), StateError> {
        self.keep_replies(state);
        let Some((file, place)) = self.destination() else { return Ok(()) };
        let is_hashed = file.latest().state.is_some_and(|mark| mark.place == place);
        let is_cheap = |state: &OpenState| {
            state.snapshot_cost() == SnapshotCost::Low
                || state.size_bytes().is_some_and(|bytes| bytes <= MAX_FINAL_STATE_BYTES)
        };
        if !is_hashed && !state.is_durable() && is_cheap(state) {
            self.keep_state(state.digest()?);
        }

        file.write();
        Ok(())
    }

    /// The file and the place for the present results. Those of the earlier run stay until they are checked.
    fn destination(&self) -> Option<(&Arc<ResultsFile>, Place)> {
        self.file.as_ref().zip(self.last).filter(|_| !self.is_unchecked())
    }
}
