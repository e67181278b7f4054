//! Paces commands while a follower receives a snapshot, in the [compact](crate::space::Compact) profile.
//!
//! The follower then needs all entries after that snapshot. If a short log fills first, the next snapshot
//! restarts the transfer, maybe for ever. So the leader spreads the free slots of its log over the transfer.
//!
//! Commands never stop: at least one passes in each quarter of the request timeout. So the log overtakes a
//! transfer that stalls, and that transfer slows no commands until the next snapshot.

use super::Replicated;
use crate::time::duration_to_micros;
use crate::{Application, Space};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Returns true if the next command has to wait, so that a follower's snapshot transfer can keep up with
    /// the log. The next chunk or heartbeat repeats the check.
    pub(super) fn is_waiting_for_snapshot_transfer(&self) -> bool {
        self.is_paced(0)
    }

    /// Returns true if the next tick has to wait for a follower's snapshot transfer. Ticks stop one entry
    /// earlier than commands, because a command also advances cluster time.
    pub(super) fn is_tick_waiting_for_snapshot_transfer(&self) -> bool {
        self.is_paced(1)
    }

    /// Returns true if the leader delays new entries, because its log, with `reserved_entries` more, is
    /// growing faster than a follower receives a snapshot. A pause lasts at most a quarter of the request
    /// timeout.
    fn is_paced(&self, reserved_entries: usize) -> bool {
        if !S::PACING {
            return false;
        }

        let pause_micros = self.time().as_micros().saturating_sub(self.last_stamp.as_micros());
        // A slow transfer does not stop the commands.
        if pause_micros >= duration_to_micros(self.limits.request_timeout) / 4 {
            return false;
        }

        // The log grows no faster than a follower receives the snapshot before it.
        self.raft.is_log_just_ahead_of_transfer(reserved_entries)
    }
}
