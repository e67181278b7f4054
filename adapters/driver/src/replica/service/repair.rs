//! Follows the verdicts of the cluster on the state of this node: a state that may be wrong serves no caller,
//! and a leader's copy replaces one that a majority has outvoted.

use quorate::Index;
use quorate::cluster::{Cluster, Problem};

use super::{END_OF_TIME, StateService};
use crate::replica::applier::Task;
use crate::replica::{CommandLog, Error, ErrorKind};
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
    pub(super) fn follow_verdict(&mut self, machine: &Cluster<CommandLog>) {
        let Some(log) = machine.machine() else { return };
        // The status shows only after the next tick that a copy has arrived.
        let still_holds =
            |problem: &&Problem| log.lacks_state() || !matches!(problem, Problem::Outvoted { .. });
        let problems = &machine.status().problems;
        let reported = problems.iter().find(|problem| problem.distrusts_state()).filter(still_holds);
        let known = self.difference.as_ref().map(|difference| &difference.problem);

        // The cluster trusts a copy once that is durable, which is before the application has restored it.
        let is_restoring = reported.is_none() && matches!(known, Some(Problem::Outvoted { .. }));
        if reported != known && !is_restoring {
            self.set_difference(reported.cloned());
        }

        if let Some(Difference { problem: Problem::Outvoted { .. }, has_copy }) = &mut self.difference {
            *has_copy = !log.lacks_state();
        }
    }

    pub(super) fn set_difference(&mut self, problem: Option<Problem>) {
        self.difference = problem.map(|problem| Difference { problem, has_copy: false });
        // Rule replica.differs.serves: A state that may be wrong answers no read and no command.
        self.backlog.set_refusal(self.difference.as_ref().map(Difference::error));
        self.admission.retry();
        if self.difference.is_some() {
            self.expire_watches(END_OF_TIME);
        }

        if self.difference.as_ref().is_some_and(Difference::is_disputed) {
            self.comparisons.on_opened(self.now);
        }
    }

    /// Hands the body of a snapshot to the application. The snapshot ends with the entry `last`.
    pub(super) fn load_body(&mut self, last: Index, body: StoredBody) {
        // Rule replica.differs.replaced: A copy replaces a wrong state, even if that has the same entries.
        let is_repair = self.difference.as_ref().is_some_and(|difference| difference.has_copy);
        let task = if is_repair { Task::Repair(last, body) } else { Task::Restore(last, body) };
        self.backlog.add_task(self.now, task);
    }
}
