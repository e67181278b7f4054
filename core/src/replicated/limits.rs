//! The limits under which a log is applied.
//!
//! A full table refuses a command, and a replay with a larger table would execute it. So the log names the
//! limits of the application and of the sessions before its first command, and in each upgrade. Each snapshot
//! names them too. A node with other limits stops there, whether it has restarted or has joined without data.

use super::{LogOperation, Replicated};
use crate::raft::Content;
use crate::{Application, Index, LimitsHash, Space};

impl<A: Application, S: Space, const SESSIONS: usize, const REPLIES: usize>
    Replicated<A, S, SESSIONS, REPLIES>
{
    /// The [limits](Application::limits) of this build in a version, with those of its sessions.
    pub fn limits_in(version: u8) -> LimitsHash {
        A::limits(version).with(SESSIONS as u64).with(REPLIES as u64)
    }

    pub(super) fn upgrade_to(version: u8) -> LogOperation<A::Command> {
        LogOperation::Upgrade { version, limits: Self::limits_in(version) }
    }

    /// Returns true if an operation sets other limits than this build has. Once a session exists, only an
    /// upgrade sets limits, so a leader with wrong ones stops nobody else.
    pub(super) fn sets_other_limits(&self, operation: &LogOperation<A::Command>) -> bool {
        let (version, limits) = match *operation {
            LogOperation::OpenSession { limits, .. } if S::FORWARDING => (1, limits),
            LogOperation::Upgrade { version, limits } => (version, limits),
            LogOperation::OpenSession { .. }
            | LogOperation::Tick
            | LogOperation::Apply { .. }
            | LogOperation::Call { .. } => return false,
        };
        (self.sessions.is_empty() || version > self.version()) && limits != Self::limits_in(version)
    }

    /// Returns true if the first session of a restored log has other limits. The start can then be refused,
    /// without a wait for a leader.
    pub(super) fn log_begins_with_other_limits(&self) -> bool {
        let committed = 1..=self.last_known_committed().index.get();
        for entry in committed.map_while(|index| self.raft.entry(Index::new(index))) {
            if let Content::Command(stamped) = &entry.content
                && let LogOperation::OpenSession { limits, .. } = stamped.operation
            {
                return limits != Self::limits_in(1);
            }
        }
        false
    }
}
