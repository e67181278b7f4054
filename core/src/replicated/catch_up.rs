//! Paces commands while a follower receives a snapshot, in the [compact](crate::space::Compact) profile.
//!
//! The follower then needs all entries after that snapshot. If a short log fills first, the next snapshot
//! restarts the transfer, maybe for ever. So the leader spreads the free places of its log over the transfer.
//!
//! Commands never stop. One passes after each quarter of the request timeout. A transfer that stalls
//! therefore falls behind the log, and slows nothing until the next snapshot.

use super::Replicated;
use crate::time::duration_to_micros;
use crate::{Application, Space};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// Returns true if the next command has to wait. The next chunk or heartbeat causes another call.
    pub(super) fn is_waiting_for_transfer(&self) -> bool {
        self.is_paced(0)
    }

    /// The same for a tick. It leaves a place to commands, which advance the time as well.
    pub(super) fn is_tick_waiting_for_transfer(&self) -> bool {
        self.is_paced(1)
    }

    fn is_paced(&self, reserved: usize) -> bool {
        if !S::PACING {
            return false;
        }
        let pause = self.time().as_micros().saturating_sub(self.last_stamp.as_micros());
        // Rule replicated.pace.pause: A slow transfer does not stop the commands.
        if pause >= duration_to_micros(self.limits.request_timeout) / 4 {
            return false;
        }
        // Rule replicated.pace.transfer: The log grows no faster than a follower receives the snapshot before
        // it.
        self.raft.is_log_just_ahead_of_transfer(reserved)
    }
}
