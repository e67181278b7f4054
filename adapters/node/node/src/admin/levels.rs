//! The level of a cluster and those of its members' releases, as operators see them.

use quorate::NodeId;
use quorate::cluster::{Level, Status};
use serde::{Deserialize, Serialize};

/// What each level adds.
const GAINS: [(Level, &str); 7] = [
    (Level::TICK_INDEXES, "the separate indexes for the ticks of a `Replica`"),
    (Level::TICK_INDEXES, "the checks of values in rows, transactions and sagas"),
    (Level::TICK_INDEXES, "the marks of `Transactions`"),
    (Level::TICK_INDEXES, "`LOCK.BREAK` of the lock server"),
    (Level::TICK_INDEXES, "the higher limits and `quorate limits`"),
    (Level::TICK_INDEXES, "the separate limit for ended sagas"),
    (Level::RUNS, "the shared log entries for runs of commands and for locks"),
];

/// The progress of an upgrade of the library. The default describes a node of the first release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Levels {
    /// The level that the cluster uses.
    pub active: Level,
    /// The latest level that each running member supports.
    pub supported: Vec<(NodeId, Level)>,
}

impl Levels {
    /// The levels in the status of a node.
    #[must_use]
    pub fn of(status: &Status) -> Self {
        let supported = status.nodes.iter().filter_map(|node| Some((node.row.id, node.level?)));
        Self { active: status.level, supported: supported.collect() }
    }

    /// Says what the cluster lacks, and the next step. `None` unless a member supports a later level.
    #[must_use]
    pub fn pending_upgrade(&self) -> Option<String> {
        let active = self.active;
        let latest =
            self.supported.iter().map(|(_, level)| *level).max().filter(|latest| *latest > active)?;

        let gains = GAINS.iter().filter(|(level, _)| *level > active);
        let lacks = String::from_iter(gains.map(|(_, gain)| format!(", without {gain}")));
        let outdated = self.supported.iter().filter(|(_, level)| *level < latest);
        let next_step = match Vec::from_iter(outdated.map(|(id, _)| id.get().to_string())).join(", ").as_str()
        {
            "" => format!("`quorate upgrade` or `finish_upgrade` activates level {latest}"),
            nodes => format!("node {nodes} cannot run level {latest} yet"),
        };
        Some(format!("level {active} of the library is active{lacks}; {next_step}."))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(active: Level, supported: [Level; 3]) -> Option<String> {
        Levels { active, supported: (1..).map(NodeId::new).zip(supported).collect() }.pending_upgrade()
    }

    #[test]
    fn pending_upgrade_names_what_is_missing_and_the_next_step() {
        let [old, new] = [Level::FIRST, Level::TICK_INDEXES];
        assert_eq!(pending(old, [old; 3]), None);
        assert_eq!(pending(new, [new; 3]), None);

        let mixed = pending(old, [old, new, old]).expect("one member is new");
        assert!(mixed.contains("ticks") && mixed.ends_with("node 1, 3 cannot run level 1 yet."), "{mixed}");
        let unfinished = pending(old, [new; 3]).expect("all members are new");
        assert!(unfinished.contains("`quorate upgrade`"), "{unfinished}");
    }
}
