//! Reacts when a comparison of digests shows that the state of this node differs from other replicas. A state
//! that may be wrong serves no caller. If a majority agrees on another state, a copy from the leader replaces
//! this node's state.

use quorate::CommandIndex;
use quorate::cluster::{Cluster, Problem};

use super::{END_OF_TIME, StateService};
use crate::error::{Error, ErrorKind};
use crate::replica::applier::worker::Task;
use crate::replica::types::log::CommandLog;
use crate::storage::StoredBody;

/// The reason why this node does not trust its state.
pub(super) struct Difference {
    problem: Problem,
    /// The log has a leader's snapshot, which has yet to replace the state.
    has_copy: bool,
}

impl Difference {
    pub(super) fn error(&self) -> Error {
        Error::new(ErrorKind::Unavailable, self.problem.to_string())
    }

    pub(super) const fn is_disputed(&self) -> bool {
        matches!(self.problem, Problem::Disputed { .. })
    }
}

impl StateService {
    /// Updates `difference` from the cluster's status, which reports whether this node's state is disputed or
    /// outvoted.
    pub(super) fn follow_verdict(&mut self, machine: &Cluster<CommandLog>) {
        let Some(log) = machine.machine() else { return };
        // The status still reports `Outvoted` until the next tick after a copy has arrived. That stale
        // problem is ignored.
        let still_holds =
            |problem: &&Problem| log.lacks_state() || !matches!(problem, Problem::Outvoted { .. });
        let problems = &machine.status().problems;
        let reported = problems.iter().find(|problem| problem.distrusts_state()).filter(still_holds);
        let recorded = self.difference.as_ref().map(|difference| &difference.problem);

        // The cluster stops reporting the problem once the copy is durable. The application restores the copy
        // later, so the difference stays set until then.
        let is_restoring = reported.is_none() && matches!(recorded, Some(Problem::Outvoted { .. }));
        if reported != recorded && !is_restoring {
            self.set_difference(reported.cloned());
        }

        if let Some(Difference { problem: Problem::Outvoted { .. }, has_copy }) = &mut self.difference {
            *has_copy = !log.lacks_state();
        }
    }

    /// Records why this node distrusts its state, and fails the waiting callers and watches. `None` makes the
    /// node trust its state again.
    pub(super) fn set_difference(&mut self, problem: Option<Problem>) {
        self.difference = problem.map(|problem| Difference { problem, has_copy: false });
        // A state that may be wrong answers no read and no command.
        self.backlog.set_refusal(self.difference.as_ref().map(Difference::error));
        self.admission.retry();
        if self.difference.is_some() {
            self.expire_watches(END_OF_TIME);
        }

        if self.difference.as_ref().is_some_and(Difference::is_disputed) {
            // Only a new comparison can end the dispute, so schedule one as after a start.
            self.comparisons.on_opened(self.now);
        }
    }

    /// Hands the body of a snapshot to the application. The snapshot ends with the entry `last`.
    pub(super) fn load_body(&mut self, last: CommandIndex, body: StoredBody) {
        // A copy replaces a wrong state, even if that has the same entries.
        let is_repair = self.difference.as_ref().is_some_and(|difference| difference.has_copy);
        let task = if is_repair { Task::Repair(last, body) } else { Task::Restore(last, body) };
        self.backlog.add_task(self.now, task);
    }
}
