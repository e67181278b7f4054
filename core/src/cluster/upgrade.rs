//! Finishes a rolling upgrade: raises the version of the application, and the [level](super::level).
//!
//! All nodes first have to answer a round of greetings with a release that supports both. The table then
//! records the version. Once that entry is committed, this node's table names every node that was admitted
//! before, so this node records the level. The upgrade is finished when its peers have followed.

use super::controller::Controller;
use super::level::Level;
use super::member::LocalNode;
use super::peers::Round;
use super::relations::is_quorum;
use super::table::Rejection;
use crate::NodeId;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// The nodes that keep an upgrade from being finished.
#[derive(Debug, Default)]
pub(super) struct Laggards {
    outdated: Vec<NodeId>,
    silent: Vec<NodeId>,
}

impl Laggards {
    pub(super) const fn have_all_answered(&self) -> bool {
        self.silent.is_empty()
    }

    /// `None` if there are no such nodes.
    pub(super) fn into_rejection(self) -> Option<Rejection> {
        let Self { outdated, silent } = self;
        let is_blocked = !outdated.is_empty() || !silent.is_empty();
        is_blocked.then_some(Rejection::NotUpgraded { outdated, silent })
    }
}

impl Controller {
    /// The nodes that have not answered a round, or whose release is too old for `version` or for the level
    /// of another member. There are none if the upgrade would change nothing.
    pub(super) fn laggards(&self, node: &LocalNode, version: u8, round: Round) -> Laggards {
        let peer_levels = node.live_members().map(|(peer, _)| peer.levels().supported);
        let level = peer_levels.fold(self.config.level, Level::max);

        let mut laggards = Laggards::default();
        if version <= node.identity().version && level <= node.record.level {
            return laggards;
        }

        let answered = node.answers_to(round);
        for id in self.remaining_ids(node) {
            let has_version = node.info_of(id).is_some_and(|info| info.version >= version);
            // Rule cluster.version.all: The version rises only while all nodes run and can run it. A node
            // that is down may return with an earlier release.
            let has_answered = answered.contains(&id);
            if !has_answered {
                laggards.silent.push(id);
            } else if !has_version || node.supported_level_of(id) < Some(level) {
                laggards.outdated.push(id);
            }
        }
        laggards
    }

    /// Returns true once the table shows that all members can run `version`. It learns of a new release a
    /// moment after this node, and would reject the upgrade until then.
    pub(super) fn table_allows(&self, version: u8) -> bool {
        let has_rows = !self.table().rows.is_empty();
        has_rows && self.is_current() && self.table().members().all(|row| row.node.version >= version)
    }

    /// Records the level of this release, after the table has committed an upgrade to `version`. Returns true
    /// once a majority and all running members use both.
    pub(super) fn complete_upgrade(&self, node: &mut LocalNode, version: u8) -> bool {
        let level = self.config.level;
        // Rule cluster.level.all: The level rises only if all nodes support it, also one that has joined
        // since the round.
        let is_supported = self.remaining_ids(node).all(|id| node.supported_level_of(id) >= Some(level));
        if is_supported {
            node.record_level(level);
        }

        let mut upgraded = BTreeSet::from([node.id()]);
        for (peer, member) in node.live_members() {
            // The caller may send a new command through any member next.
            if member.version < version || peer.levels().active < level {
                return false;
            }
            upgraded.insert(member.id);
        }

        let is_own_done = node.identity().version >= version && node.level() >= level;
        is_own_done && is_quorum(self.table_group().members(), &BTreeSet::new(), |id| upgraded.contains(&id))
    }

    /// The members, and the removed nodes that a group still counts on.
    fn remaining_ids(&self, node: &LocalNode) -> impl Iterator<Item = NodeId> {
        self.table().rows.iter().map(|row| row.id).filter(|id| !self.has_left(node, *id))
    }
}
