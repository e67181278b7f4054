//! Passes the time since the last entry from node to node, so that a restart does not lose it.
//!
//! A chip logs the time rarely, to spare its flash. In between, only the running nodes know how much time has
//! passed. A node that restarts regains that time from a peer, and logs it if it becomes the leader. This
//! costs no write. `docs/internals/decisions.md` has the proof.

use super::Replicated;
use crate::raft::Content;
use crate::space::Profile;
use crate::{Application, Index, Instant, Space, Timestamp};
use serde::{Deserialize, Serialize};

/// A node's estimate of cluster time, as of its last sign of a leader.
///
/// Readings are ordered by their value to a receiver: first by the entry, and then by the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClockReading {
    /// A committed entry, so its index determines its term. A timestamp in a later entry voids the reading.
    pub index: Index,
    /// The last timestamp up to that entry, plus the time that has passed since.
    pub time: Timestamp,
}

/// The best reading that a peer has sent, and the local time of its arrival.
#[derive(Debug, Default)]
pub(super) struct PeerClock {
    reading: ClockReading,
    received_at: Instant,
}

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// The reading to send to a peer that has restarted, or was cut off. It has to arrive before this node's
    /// vote, or that peer may become a leader whose timers are late by a whole
    /// [`tick_interval`](super::Settings::tick_interval).
    #[doc(hidden)]
    pub fn clock_reading(&self) -> ClockReading {
        let heard_at = self.clock.heard_at();
        let own = ClockReading { index: self.applied.index, time: self.clock.estimate(heard_at) };
        let [PeerClock { reading, received_at }] = self.peer_clock.as_ref() else { return own };

        // The time since the last sign of a leader does not count, because no lease can be renewed in it.
        let time = reading.time.after(heard_at.since(*received_at));
        // Rule clock.peer: The reading of a peer counts only until the next timestamp.
        let is_void = self.may_have_timestamp_between(reading.index, own.index.next());
        if is_void || time <= own.time {
            return own;
        }
        ClockReading { index: reading.index.max(own.index), time }
    }

    /// Handles the [reading](Self::clock_reading) of a member. A reading may be delayed or repeated, which
    /// can only make timers late. This method compiles only in the [`Compact`](crate::space::Compact)
    /// profile.
    #[doc(hidden)]
    pub fn handle_clock_reading(&mut self, now: Instant, reading: ClockReading) {
        const { assert!(S::Profile::IS_COMPACT, "only the profile `Compact` keeps the readings of peers") };

        let is_better = reading > self.clock_reading();
        if is_better && let [peer_clock] = self.peer_clock.as_mut() {
            *peer_clock = PeerClock { reading, received_at: now };
        }
    }

    /// Returns true unless the log shows that no entry strictly between two indexes has a timestamp.
    pub(super) fn may_have_timestamp_between(&self, after: Index, before: Index) -> bool {
        let may_have_timestamp = |offset| {
            let entry = self.raft.entry(after.forward(offset));
            entry.is_none_or(|entry| matches!(entry.content, Content::Command(_)))
        };
        (1..before.since(after)).any(may_have_timestamp)
    }
}
