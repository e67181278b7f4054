//! A difference between the state of this node and those of other replicas. A state that may be wrong serves
//! no caller. If a majority agrees on another state, a copy from the leader replaces this node's state.

use quorate::cluster::{Cluster, Problem};
use quorate::{CommandIndex, Index};

use super::results::Place;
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

    /// The log index of the comparison that has shown the difference.
    pub(super) const fn index(&self) -> Option<Index> {
        let (Problem::Disputed { index } | Problem::Outvoted { index } | Problem::Quarantined { index }) =
            self.problem
        else {
            return None;
        };
        Some(index)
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

/// Logs where to look for the cause of a difference. Programs see the indexes of commands, and not those of
/// the log.
pub(super) fn log_suspects(agreed: Place, last: Option<CommandIndex>) {
    if agreed == Place::default() {
        return log_problem!(
            Kind::Divergence,
            "no majority has confirmed this node yet: see the other nodes"
        );
    }

    let up_to = last.map(|last| format!(", and at most {}", last.get())).unwrap_or_default();
    log_problem!(
        Kind::Divergence,
        "the replicas last agreed at entry {}: look at the commands whose `EntryMeta::index` is above \
         {}{up_to}",
        agreed.log_index.get(),
        agreed.index.get()
    );
}
