//! The members of a group, as the entries of its log define them (Raft 6), and the invariants of their
//! changes.

use super::history::History;
use quorate::raft::{Content, Member, MemberRole, MembershipChange, Role, Status};
use quorate::{Index, NodeId, Position};
use quorate_sim::{At, Check, ensure, node_index};

/// The members after an entry, with one bit for each node. The simulator derives them with rules of its own,
/// and compares them with what the machines believe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Configuration {
    voters: u64,
    /// The voters before the change that is in progress, or 0.
    old_voters: u64,
    /// The learners once that change is complete.
    learners: u64,
}

/// A change in the log.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct ConfigurationEntry {
    index: Index,
    /// The members from this entry on.
    members: Configuration,
}

fn bits(nodes: impl IntoIterator<Item = NodeId>) -> u64 {
    nodes.into_iter().fold(0, |bits, node| bits | 1 << node_index(node))
}

const fn has_majority(voters: u64, nodes: u64) -> bool {
    (voters & nodes).count_ones() * 2 > voters.count_ones()
}

impl Configuration {
    pub(crate) fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self { voters: bits(voters), ..Self::default() }
    }

    /// The members that a machine knows.
    pub(crate) fn of_members(members: &[Member]) -> Self {
        let in_roles = |roles: &[MemberRole]| {
            bits(members.iter().filter(|member| roles.contains(&member.role)).map(|member| member.id))
        };
        let is_joint = in_roles(&[MemberRole::Incoming, MemberRole::Outgoing, MemberRole::Demoting]) != 0;
        Self {
            voters: in_roles(&[MemberRole::Voter, MemberRole::Incoming]),
            old_voters: if is_joint {
                in_roles(&[MemberRole::Voter, MemberRole::Outgoing, MemberRole::Demoting])
            } else {
                0
            },
            learners: in_roles(&[MemberRole::Learner, MemberRole::Demoting]),
        }
    }

    pub(crate) fn has_voter(self, node: NodeId) -> bool {
        (self.voters | self.old_voters) & bits([node]) != 0
    }

    pub(crate) fn has_member(self, node: NodeId) -> bool {
        self.has_voter(node) || self.learners & bits([node]) != 0
    }

    pub(crate) const fn is_joint(self) -> bool {
        self.old_voters != 0
    }

    const fn is_quorum(self, nodes: u64) -> bool {
        has_majority(self.voters, nodes) && (self.old_voters == 0 || has_majority(self.old_voters, nodes))
    }

    /// The voters once the change in progress is complete.
    pub(super) fn voters(self) -> impl Iterator<Item = usize> {
        (1..=64).filter(move |id| self.voters >> (id - 1) & 1 == 1)
    }

    /// The members if the change in progress is taken back. `None` without such a change.
    pub(super) fn reversed(self) -> Option<Self> {
        self.is_joint().then_some(Self { voters: self.old_voters, ..self })
    }

    /// The members after an entry, if it changes them.
    fn after<C>(self, content: &Content<C>) -> Option<Self> {
        let Self { mut voters, old_voters, mut learners } = self;
        let change = match content {
            Content::Noop | Content::Placeholder | Content::Command(_) => return None,
            Content::LeaveJoint => return Some(Self { old_voters: 0, ..self }),
            Content::Membership(change) => change.get(),
        };
        let node = bits([change.node()]);
        let before = if old_voters == 0 { voters } else { old_voters };
        match change {
            MembershipChange::AddLearner(_) => return Some(Self { learners: learners | node, ..self }),
            MembershipChange::RemoveLearner(_) => return Some(Self { learners: learners & !node, ..self }),
            MembershipChange::AddVoter(_) => (voters, learners) = (voters | node, learners & !node),
            MembershipChange::RemoveVoter(_) => {
                // A node that has not become a voter yet is a learner again.
                (voters, learners) = (voters & !node, learners & !node | (node & !before));
            }
            MembershipChange::DemoteVoter(_) => (voters, learners) = (voters & !node, learners | node),
        }
        Some(Self { voters, old_voters: if before == voters { 0 } else { before }, learners })
    }
}

impl History {
    /// Lets the members change. These voters start the group.
    #[must_use]
    pub(crate) fn with_first_voters(mut self, voters: &[NodeId]) -> Self {
        self.first_members = Some(Configuration::of_voters(voters.iter().copied()));
        self.among(voters)
    }

    /// The changes in the log that ends at `end`, newest first. The last item is the first configuration.
    fn changes_before(&self, end: Position) -> impl Iterator<Item = ConfigurationEntry> {
        let mut rest = self.first_members.map(|first| (end, first));
        std::iter::from_fn(move || {
            let (mut end, first) = rest?;
            while end.index > Index::default() {
                let term = self.term_history(end.term)?;
                if let Some(entry) = term.changes.iter().rfind(|entry| entry.index <= end.index) {
                    let index = Index::new(entry.index.get() - 1);
                    rest = Some((Position { index, ..end }, first));
                    return Some(*entry);
                }
                end = term.previous;
            }
            rest = None;
            Some(ConfigurationEntry { index: Index::default(), members: first })
        })
    }

    /// The members at the end of a node's log. No members if the members never change.
    pub(crate) fn members_of(&self, node: NodeId) -> Configuration {
        self.members_at(self.last_log(node))
    }

    /// The members after the last entry that any node knows to be committed.
    pub(crate) fn committed_members(&self) -> Configuration {
        let index = self.committed();
        self.members_at(Position { term: self.committed_term(index).unwrap_or_default(), index })
    }

    pub(super) fn members_at(&self, end: Position) -> Configuration {
        self.changes_before(end).next().map(|newest| newest.members).unwrap_or_default()
    }

    /// Returns true if these nodes can elect a leader: a candidate has a quorum of the members in its log,
    /// all with logs that are not newer. Voters are candidates, and so is each node whose newer log is in the
    /// way of a candidate.
    pub(crate) fn can_elect(&self, up: &[NodeId]) -> bool {
        let mut by_log = up.to_vec();
        by_log.sort_by_key(|node| self.last_log(*node));
        let mut in_the_way = 0;
        by_log.into_iter().any(|node| {
            let members = self.members_of(node);
            if !members.has_voter(node) && in_the_way & bits([node]) == 0 {
                return false;
            }
            let votes = bits(up.iter().copied().filter(|other| self.last_log(*other) <= self.last_log(node)));
            in_the_way |= (members.voters | members.old_voters) & !votes;
            members.is_quorum(votes)
        })
    }

    /// Returns true if a node is a member of any configuration in the log that ends at `end`.
    fn has_joined(&self, node: NodeId, end: Position) -> bool {
        self.changes_before(end).any(|entry| entry.members.has_member(node))
    }

    /// An entry is in a log for the first time.
    pub(super) fn on_new_entry<C>(
        &mut self,
        at: At,
        previous: Position,
        entry: Position,
        content: &Content<C>,
    ) -> Check {
        let Some(members) = self.members_at(previous).after(content) else { return Ok(()) };
        if let Content::Membership(change) = content
            && let MembershipChange::AddLearner(node) = change.get()
        {
            ensure(!self.has_joined(node, previous), "no ID is used twice", || {
                format!("{} adds {node} again at {entry}", at.node)
            })?;
        }
        self.term(entry.term).changes.push(ConfigurationEntry { index: entry.index, members });
        Ok(())
    }

    /// A node leads for the first time in a term.
    pub(super) fn check_leader_votes(&self, at: At) -> Check {
        let may_lead = self.first_members.is_none() || self.has_joined(at.node, self.last_log(at.node));
        ensure(may_lead, "no node leads under a configuration from before it joined", || {
            format!("{} leads, and its log ends at {}", at.node, self.last_log(at.node))
        })
    }

    /// Compares the members that a machine knows with those in its log.
    ///
    /// # Errors
    /// A candidate or leader has other members.
    pub(crate) fn check_members(
        &self,
        at: At,
        status: &Status,
        members: &[Member],
        outdated: Option<NodeId>,
    ) -> Check {
        ensure(outdated.is_none(), "no follower loses acknowledged entries", || {
            format!("{} takes {outdated:?} for a node that has lost its data", at.node)
        })?;
        // A follower may still have to load them from its snapshot.
        if self.first_members.is_none() || status.role == Role::Follower {
            return Ok(());
        }
        let (known, logged) = (Configuration::of_members(members), self.members_of(at.node));
        ensure(known == logged, "a node uses the newest configuration in its log", || {
            format!("{} uses {known:?}, its log has {logged:?}", at.node)
        })
    }
}
