//! One shard: the hosts that should run it, and the members that it has reported.

use super::REPLICAS;
use crate::{ClusterId, NodeId, Timestamp};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

const MAX_SUPERSEDED: usize = 16;

/// The row of a shard in the [`Assignment`](super::Assignment).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// `None` until the shard is bootstrapped. No request is sent to the shard before that.
    pub cluster: Option<ClusterId>,
    /// The assigned hosts. There are three, except after a restore.
    pub hosts: BTreeSet<String>,
    /// The host that should lead the shard whenever it can.
    pub preferred_leader: Option<String>,
    /// The members that have not left, as far as the shard has reported them.
    pub members: BTreeMap<NodeId, Member>,
    /// The latest move, until the members match the assigned hosts.
    pub moving: Option<Move>,
    /// The greatest ID that the shard has reported.
    last_id: NodeId,
    /// The clusters that were replaced or abandoned, the latest one first. Their replicas never run again.
    pub superseded: Vec<ClusterId>,
}

/// A member of the cluster of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The address of the host, and not that of the replica.
    pub host: String,
    /// The latest stage that the member is known to have reached.
    pub stage: Stage,
}

/// The stages of a member, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// The member copies the data.
    Joining,
    /// The member has the data, and votes.
    Voter,
    /// Any replica of the shard may remove the member, at any later time.
    Leaving,
}

/// A change of the assigned hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// `None` if the shard gains a replica after a restore.
    pub from: Option<String>,
    /// The newly assigned host.
    pub to: String,
    /// The cluster time of the shard map at which the move began.
    pub since: Timestamp,
}

/// The progress of a [`Move`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The target is not a member yet.
    Starting,
    /// The target receives the data.
    Copying,
    /// The target votes, and the source has not left yet.
    Removing,
}

/// The committed members of a shard, as one of its replicas has seen them at any earlier time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The cluster of the replica.
    pub cluster: ClusterId,
    /// The greatest ID that the replica knows. Any member up to this ID that is not listed has left.
    pub last_id: NodeId,
    /// The members that have not left.
    pub members: BTreeMap<NodeId, Member>,
}

impl Shard {
    /// A shard without a cluster.
    pub(super) fn on(hosts: BTreeSet<String>) -> Self {
        Self { hosts, ..Self::default() }
    }

    /// Adds an observation to what is known about the members. Observations may arrive in any order.
    pub fn observe(&mut self, observation: &Observation) {
        let has_voter = |host: &String| votes(&observation.members, host);
        let is_bootstrapped = !self.hosts.is_empty() && self.hosts.iter().all(has_voter);
        // Rule shards.bootstrap.once: No observation replaces the cluster of a shard.
        if self.cluster.is_none() && is_bootstrapped {
            self.cluster = Some(observation.cluster);
        }
        // Rule shards.observe.cluster: The members of any other cluster do not count.
        if self.cluster != Some(observation.cluster) {
            return;
        }

        self.members.retain(|id, _| *id > observation.last_id || observation.members.contains_key(id));
        for (id, observed) in &observation.members {
            self.observe_member(*id, observed);
        }
        self.last_id = self.last_id.max(observation.last_id);
        self.advance();
    }

    /// Continues with a cluster that was made from old data. The assigned hosts join it.
    pub(super) fn replace(&mut self, cluster: ClusterId) {
        let hosts = core::mem::take(&mut self.hosts);
        let superseded = core::mem::take(&mut self.superseded);
        let old = self.cluster;

        *self = Self { cluster: Some(cluster), superseded, ..Self::on(hosts) };
        if let Some(old) = old {
            self.supersede(old);
        }
    }

    pub(super) fn supersede(&mut self, cluster: ClusterId) {
        if self.cluster != Some(cluster) && !self.superseded.contains(&cluster) {
            self.superseded.insert(0, cluster);
            self.superseded.truncate(MAX_SUPERSEDED);
        }
    }

    fn observe_member(&mut self, id: NodeId, observed: &Member) {
        // Rule shards.observe.left: A late observation does not bring back a member that has left.
        if self.has_left(id) {
            return;
        }

        let member = self.members.entry(id).or_insert_with(|| observed.clone());
        // The removal of a leaving member may still be on its way to the shard. If that member counted as a
        // voter again, another one would be removed too, and two voters would be left.
        // Rule shards.observe.stage: A member never returns to an earlier stage.
        if observed.stage > member.stage {
            member.stage = observed.stage;
        }
    }

    pub(super) fn begin(&mut self, new_move: Move) {
        if let Some(source) = &new_move.from {
            self.hosts.remove(source);
        }
        self.hosts.insert(new_move.to.clone());
        self.moving = Some(new_move);
        self.advance();
    }

    /// Tells the members on other than the assigned hosts to leave, and ends the move once they have left.
    fn advance(&mut self) {
        // Rule shards.move.votes: No member leaves before all assigned hosts vote.
        if !self.do_all_vote() {
            return;
        }

        // Rule shards.move.three: A restored shard keeps its members until it has three hosts.
        if self.hosts.len() >= REPLICAS {
            for member in self.members.values_mut().filter(|member| !self.hosts.contains(&member.host)) {
                member.stage = Stage::Leaving;
            }
        }
        if self.is_settled() {
            self.moving = None;
        }
    }

    /// Returns true if the shard is bootstrapped, and its members are one voter on each assigned host.
    pub fn is_settled(&self) -> bool {
        self.cluster.is_some() && self.members.len() == self.hosts.len() && self.do_all_vote()
    }

    /// Returns true if each assigned host has a voter.
    pub(super) fn do_all_vote(&self) -> bool {
        self.hosts.iter().all(|host| self.votes(host))
    }

    /// The progress of the move, if there is one.
    pub fn phase(&self) -> Option<Phase> {
        let target = &self.moving.as_ref()?.to;
        Some(if self.votes(target) {
            Phase::Removing
        } else if has_member(&self.members, target, Stage::Joining) {
            Phase::Copying
        } else {
            Phase::Starting
        })
    }

    /// The assigned hosts, and those that still have a member.
    pub fn all_hosts(&self) -> BTreeSet<&str> {
        let with_member = self.members.values().map(|member| &member.host);
        self.hosts.iter().chain(with_member).map(String::as_str).collect()
    }

    /// The hosts whose member has voted, and has not been told to leave.
    pub fn voters(&self) -> BTreeSet<&str> {
        let voters = self.members.values().filter(|member| member.stage == Stage::Voter);
        voters.map(|member| member.host.as_str()).collect()
    }

    /// Returns true if a host should run a replica, even an empty one. The source of a move does until it
    /// may leave, because the move may take long.
    pub fn needs(&self, host: &str) -> bool {
        self.hosts.contains(host) || has_member(&self.members, host, Stage::Voter)
    }

    /// Returns true if a host is not ready without its replica. Neither the target of a move nor a source
    /// that may leave needs one, unless it has lost the data of a member.
    pub fn relies_on(&self, host: &str, has_kept_data: bool) -> bool {
        let mut own_members = self.members.values().filter(|member| member.host == host);
        // A member may have its vote before that is reported, and keeps it until it has left. With two lost
        // voters of four, the shard could not replace them.
        if !has_kept_data && own_members.clone().next().is_some() {
            return true;
        }

        let is_target = self.moving.iter().any(|moving| moving.to == host && moving.from.is_some());
        self.needs(host) && !(is_target && own_members.all(|member| member.stage == Stage::Joining))
    }

    /// Returns true if the shard has reported the removal of a member, so that its files may be deleted. The
    /// answer of an old shard map is safe too.
    pub fn has_removed(&self, cluster: ClusterId, id: NodeId) -> bool {
        self.cluster == Some(cluster) && self.has_left(id)
    }

    fn has_left(&self, id: NodeId) -> bool {
        // Rule shards.delete.known: The absence of a member proves nothing before its ID was reported.
        let was_reported = id <= self.last_id;
        was_reported && !self.members.contains_key(&id)
    }

    pub(super) fn votes(&self, host: &str) -> bool {
        votes(&self.members, host)
    }
}

/// Returns true if a host has a voter. A joining member beside it shows that the voter has lost its data.
fn votes(members: &BTreeMap<NodeId, Member>, host: &str) -> bool {
    has_member(members, host, Stage::Voter) && !has_member(members, host, Stage::Joining)
}

fn has_member(members: &BTreeMap<NodeId, Member>, host: &str, stage: Stage) -> bool {
    members.values().any(|member| member.host == host && member.stage == stage)
}
