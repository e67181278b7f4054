//! Checks that a replay of the log gives the [results](super::results) of the earlier run, and collects the
//! results for the next one.
//!
//! A replay begins at the latest snapshot, so only the replies since then can be computed again. Their hash
//! therefore starts anew at the first comparison after each snapshot, which is the same entry in each run.
//!
//! Only the replies of a state on disk are checked. Its hash needs a commit, which would store a wrong state.

use std::fmt;
use std::sync::Arc;

use quorate::{CommandIndex, FrozenDigest, Index};

use super::results::{Place, Results, ResultsFile};
use super::state_directory::OpenState;
use crate::replica::{SnapshotCost, StateError};

/// A node that stops hashes its state only up to this size, unless the state says that this is cheap.
const MAX_FINAL_STATE_BYTES: u64 = 32 << 20;

#[derive(Clone, Default)]
pub(crate) struct Replay {
    /// The results of the earlier run that the replay has yet to reach.
    expected: Results,
    /// The item that accepts a difference.
    acceptance: String,
    /// `None` if the results of this run are not kept.
    file: Option<Arc<ResultsFile>>,
    /// The last entry that this run has applied to the present state.
    last: Option<Place>,
    replies: Option<ReplySum>,
    /// The state was copied for a snapshot since the last comparison.
    has_new_snapshot: bool,
}

/// A hash of all replies after a log entry.
#[derive(Clone, Copy, Default)]
struct ReplySum {
    since: Index,
    sum: u64,
}

/// A replay has given other results than the earlier run.
#[derive(Debug)]
pub(crate) struct OtherResults {
    what: &'static str,
    index: CommandIndex,
    acceptance: String,
}

impl Replay {
    pub(crate) fn new(expected: Results, acceptance: String, file: Option<Arc<ResultsFile>>) -> Self {
        Self { expected, acceptance, file, ..Self::default() }
    }

    /// Returns true until the replay has passed all results of the earlier run. Until then, the state may be
    /// wrong, and is neither stored nor shown.
    pub(crate) fn is_unchecked(&self) -> bool {
        self.expected.last().is_some()
    }

    /// Continues with a state that was opened or restored, and has the entries up to `applied`.
    pub(crate) fn on_loaded(&mut self, applied: CommandIndex) {
        self.expected = self.expected.filter(|mark| mark.place.index > applied);
        self.last = None;
        self.replies = (applied == CommandIndex::default()).then(ReplySum::default);
    }

    pub(crate) const fn on_snapshot(&mut self) {
        self.has_new_snapshot = true;
    }

    /// Takes the hash of the replies since the last comparison, after each command.
    pub(crate) const fn on_reply(&mut self, hash: u64) {
        if let Some(replies) = &mut self.replies {
            replies.sum = replies.sum.wrapping_add(hash);
        }
    }

    /// Checks the results after an entry, if the earlier run has left a hash there.
    pub(crate) fn on_entry(
        &mut self,
        place: Place,
        is_comparison: bool,
        state: &mut OpenState,
    ) -> Result<(), StateError> {
        self.last = Some(place);
        if self.is_unchecked() {
            self.check(place, state)?;
        }

        let is_expected_start = || self.expected.replies.is_some_and(|(since, _)| since == place.log_index);
        if is_comparison && (self.has_new_snapshot || self.replies.is_none() || is_expected_start()) {
            self.has_new_snapshot = false;
            self.replies = Some(ReplySum { since: place.log_index, sum: 0 });
        }
        Ok(())
    }

    fn check(&mut self, place: Place, state: &mut OpenState) -> Result<(), StateError> {
        let differs = |what| OtherResults { what, index: place.index, acceptance: self.acceptance.clone() };

        if let (Some((since, mark)), Some(replies)) = (self.expected.replies, self.replies)
            && (since, mark.place) == (replies.since, place)
            && mark.hash != replies.sum
        {
            return Err(differs("other replies").into());
        }
        if let Some(mark) = self.expected.state.filter(|mark| mark.place == place)
            && state.digest()?.is_some_and(|hash| hash != mark.hash)
        {
            return Err(differs("another state").into());
        }

        self.expected = self.expected.filter(|mark| mark.place.index > place.index);
        Ok(())
    }

    /// Returns true if the state is hashed after the entry with this log index.
    pub(crate) fn hashes_state_at(&self, log_index: Index) -> bool {
        self.expected.state.is_some_and(|mark| mark.place.log_index == log_index)
    }

    /// Keeps the hash of the replies so far.
    pub(crate) fn keep_replies(&self) {
        if let (Some((file, place)), Some(replies)) = (self.destination(), self.replies) {
            file.set_replies(replies.since, place, replies.sum);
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
    pub(crate) fn finish(&self, state: &mut OpenState) -> Result<(), StateError> {
        let Some((file, place)) = self.destination() else { return Ok(()) };
        let is_hashed = file.latest().state.is_some_and(|mark| mark.place == place);
        let is_cheap = |state: &OpenState| {
            state.snapshot_cost() == SnapshotCost::Low
                || state.size_bytes().is_some_and(|bytes| bytes <= MAX_FINAL_STATE_BYTES)
        };
        if !is_hashed && !state.is_durable() && is_cheap(state) {
            self.keep_state(state.digest()?);
        }

        self.keep_replies();
        file.write();
        Ok(())
    }

    /// The file and the place for the present results. Those of the earlier run stay until they are checked.
    fn destination(&self) -> Option<(&Arc<ResultsFile>, Place)> {
        self.file.as_ref().zip(self.last).filter(|_| !self.is_unchecked())
    }
}

impl fmt::Display for OtherResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, index, acceptance } = self;
        write!(
            f,
            "its log now gives {what} up to entry {} than in the last run: `apply` has changed without a new \
             `VERSION`, or is not deterministic; the data are unchanged, so start the previous build, or \
             raise `VERSION` and keep the old behaviour for entries of the old version; to replace results \
             that callers have seen, add \"{acceptance}\" to `ACCEPTED_CHANGES`",
            index.get()
        )
    }
}

impl std::error::Error for OtherResults {}
