//! The list of nodes that a cluster should have. Each node brings its groups in line with the version that it knows, as the
//! nodes of the server do.

use crate::rng::SimRng;
use quorate::raft::{Config, WantedMember, WantedRole};
use quorate::{NodeId, Space};

/// The nodes that start a cluster whose members change. The others join later.
pub(crate) fn first_voters(nodes: &[NodeId]) -> &[NodeId] {
    &nodes[..nodes.len().div_ceil(2)]
}

/// The settings of a node in a cluster whose members change.
pub(crate) fn config_of<S: Space>(node: NodeId, nodes: &[NodeId]) -> Config<S> {
    let first = first_voters(nodes);
    if first.contains(&node) { Config::new(node, first) } else { Config::joining(node) }
}

const fn voter(id: NodeId) -> WantedMember {
    WantedMember { id, role: WantedRole::Voter }
}

/// All versions of the list.
#[derive(Debug)]
pub(crate) struct NodeList {
    /// Nodes that have not joined, the next one last.
    new_nodes: Vec<NodeId>,
    /// The latest version is the last.
    versions: Vec<Vec<WantedMember>>,
    /// Members that should remain at least.
    min_members: usize,
}

impl NodeList {
    pub(crate) fn of(nodes: &[NodeId]) -> Self {
        let first = first_voters(nodes);
        Self {
            new_nodes: nodes[first.len()..].iter().rev().copied().collect(),
            versions: vec![first.iter().copied().map(voter).collect()],
            min_members: first.len().div_ceil(2),
        }
    }

    /// The latest version.
    pub(crate) fn latest(&self) -> Vec<WantedMember> {
        self.versions.last().cloned().unwrap_or_default()
    }

    /// The nodes that should be members.
    pub(crate) fn members(&self) -> Vec<NodeId> {
        self.latest()
            .iter()
            .filter(|wanted| wanted.role == WantedRole::Voter)
            .map(|wanted| wanted.id)
            .collect()
    }

    /// A version that a node may know: nodes learn late of changes, and after a restart they know an earlier version for a
    /// while.
    pub(crate) fn some_version(&self, rng: &mut SimRng) -> Vec<WantedMember> {
        let age = rng.below(3).min(self.versions.len() as u64 - 1) as usize;
        self.versions[self.versions.len() - 1 - age].clone()
    }

    /// Lets a new node join, replaces a member, removes, demotes or promotes one. Returns the member that was removed.
    pub(crate) fn change(&mut self, rng: &mut SimRng) -> Option<NodeId> {
        let members = self.members();
        if rng.below(4) == 0 {
            let mut list = self.latest();
            let at = rng.below(list.len() as u64) as usize;
            list[at].role = match list[at].role {
                WantedRole::Voter if members.len() > self.min_members.max(1) => WantedRole::Learner,
                WantedRole::Voter | WantedRole::Learner => WantedRole::Voter,
                WantedRole::Removed => WantedRole::Removed,
            };
            self.versions.push(list);
            return None;
        }
        let (adds, removes) = match rng.below(4) {
            0 => (true, false),
            1 => (false, true),
            _ => (true, true),
        };
        let added = if adds { self.new_nodes.pop() } else { None };
        let may_remove = members.len() + usize::from(added.is_some()) > self.min_members.max(1);
        let removed = (removes && may_remove).then(|| members[rng.below(members.len() as u64) as usize]);
        if added.is_some() || removed.is_some() {
            self.add_version(added, |id| Some(id) != removed);
        }
        removed
    }

    /// Removes the members that will not come back, unless no other is left, and promotes the learners. Returns the voters.
    pub(crate) fn keep(&mut self, healthy: &[NodeId]) -> Vec<NodeId> {
        if self.members().iter().any(|id| healthy.contains(id)) {
            self.add_version(None, |id| healthy.contains(&id));
            let latest = self.versions.last_mut().into_iter().flatten();
            latest
                .filter(|wanted| wanted.role == WantedRole::Learner)
                .for_each(|wanted| wanted.role = WantedRole::Voter);
            self.members()
        } else {
            Vec::new()
        }
    }

    fn add_version(&mut self, added: Option<NodeId>, keeps: impl Fn(NodeId) -> bool) {
        let mut list = self.latest();
        let removed = list.iter_mut().filter(|wanted| !keeps(wanted.id));
        removed.for_each(|wanted| wanted.role = WantedRole::Removed);
        list.extend(added.map(voter));
        self.versions.push(list);
    }
}
