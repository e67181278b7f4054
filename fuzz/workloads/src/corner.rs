//! Cases that too few seeds reach to be [rare paths](quorate_sim::paths), which 300 seeds have to meet.
//!
//! A test that pins a seed asserts its corner case. So the test fails when a change of the schedule leads the
//! seed elsewhere, and does not pass in vain.

use std::cell::Cell;

/// A case for which a test pins a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corner {
    /// A leader gave up the snapshot transfer to a silent follower without a report.
    TransferExpired,
    /// A node in a joint configuration knew no leader.
    JointWithoutLeader,
    /// A leader stepped down before any output showed its commit index.
    CountBeforeNewTerm,
    /// A node of transactions got a new ID while its program waited until it was ready.
    ReadyUnderNewId,
    /// The proposal after the faults was repeated on a leader with a pending proposal of an earlier term.
    RetryBehindOldProposal,
}

thread_local!(static REACHED: Cell<u32> = const { Cell::new(0) });

impl Corner {
    /// Calls a function, and returns true if a simulation in it has reached this case.
    pub fn is_reached_by(self, run: impl FnOnce()) -> bool {
        REACHED.set(0);
        run();
        REACHED.get() & self.bit() != 0
    }

    pub(crate) fn reach(self) {
        REACHED.set(REACHED.get() | self.bit());
    }

    const fn bit(self) -> u32 {
        1 << self as u32
    }
}
