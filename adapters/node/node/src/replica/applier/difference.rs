//! A difference between the state of this node and those of other replicas. A state that may be wrong serves
//! no caller. If a majority agrees on another state, a copy from the leader replaces this node's state.

use quorate::Index;
use quorate::cluster::{Cluster, Problem};

use crate::error::{Error, ErrorKind};
use crate::problem::{Kind, log_problem};
use crate::replica::types::log::CommandLog;

/// The reason why this node does not trust its state.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Difference {
    problem: Problem,
}

impl Difference {
    /// The difference that follows `known`, according to the cluster.
    pub(super) fn after(known: Option<&Self>, machine: &Cluster<CommandLog>) -> Option<Self> {
        let Some(log) = machine.machine() else { return known.cloned() };
        // The status still reports `Outvoted` until the next tick after a copy has arrived.
        let still_holds =
            |problem: &&Problem| log.lacks_state() || !matches!(problem, Problem::Outvoted { .. });
        let problems = &machine.status().problems;
        let reported = problems.iter().find(|problem| problem.distrusts_state()).filter(still_holds);

        // The cluster stops reporting the problem once the copy is durable. The application restores the copy
        // later, so the difference stays until then.
        let restoring = known.filter(|known| known.is_outvoted());
        reported.map(|problem| Self { problem: problem.clone() }).or_else(|| restoring.cloned())
    }

    /// Logs where to look for the cause: between the entry `agreed` and the one that the problem names.
    pub(crate) fn log_last_agreement(&self, agreed: Index) {
        match agreed.get() {
            0 => log_problem!(Kind::Divergence, "no majority has confirmed the state of this node yet"),
            agreed => log_problem!(
                Kind::Divergence,
                agreed,
                "the replicas last agreed at entry {agreed}: look for the cause after that entry"
            ),
        }
    }

    pub(crate) fn error(&self) -> Error {
        Error::new(ErrorKind::Unavailable, self.problem.to_string())
    }

    pub(crate) const fn is_disputed(&self) -> bool {
        matches!(self.problem, Problem::Disputed { .. })
    }

    pub(super) const fn is_outvoted(&self) -> bool {
        matches!(self.problem, Problem::Outvoted { .. })
    }
}
