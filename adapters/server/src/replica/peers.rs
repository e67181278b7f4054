//! The connections and the Raft members of a node, as the list of nodes wants them.

use super::Replica;
use crate::machine::Machine;
use crate::node_list::{ClusterNode, NodeList};
use crate::store::{Store, Unavailable};
use quorate::raft::{Member, WantedMember, WantedRole};
use quorate::transaction::Request;
use quorate::{GroupId, NodeId};
use quorate_tokio::Addresses;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;

/// Time for which a removed node stays a peer.
const FAREWELL: Duration = Duration::from_secs(10);

impl Replica {
    /// Addresses of the peers that this node has met.
    #[must_use]
    pub fn peer_addresses(&self) -> BTreeMap<NodeId, Addresses> {
        self.handle().lineage().peer_addresses()
    }

    /// Connects to the nodes of a list, and closes the connections to removed ones.
    pub(super) async fn connect_to(&self, nodes: &NodeList) -> Result<(), Unavailable> {
        let groups = self.members().await?;
        let outdated = |machine: &Machine| {
            let followers = machine.groups().iter().flat_map(|(_, group)| group.outdated_followers());
            followers.collect::<BTreeSet<_>>()
        };
        let mut rejected = BTreeSet::new();
        for node in self.inspect(outdated).await? {
            let handle = self.handle().clone();
            // This waits for the disk.
            let rejecting = spawn_blocking(move || handle.lineage().reject(node));
            let Ok(Ok(is_new)) = rejecting.await else { return Err(Unavailable::Stopped) };
            if is_new {
                tracing::error!(code = "Q401", %node, "a node has lost data that it had acknowledged; it has to copy them from the others");
                rejected.insert(node);
            }
        }
        let is_in_use = |address: &str| nodes.members().any(|(_, node)| node.address == address);
        let mut removed_at = self.removed_at.lock().unwrap_or_else(PoisonError::into_inner);
        // A removed node stays a peer for a while, so that it learns of its removal.
        let mut is_leaving = |(id, node): &(NodeId, &ClusterNode)| {
            let mut has_left_lately =
                || removed_at.entry(*id).or_insert_with(Instant::now).elapsed() < FAREWELL;
            is_member(&groups, *id) || !is_in_use(&node.address) && has_left_lately()
        };
        let (leaving, removed): (Vec<_>, Vec<_>) =
            nodes.iter().filter(|(_, node)| node.removed).partition(|node| is_leaving(node));
        let listed = nodes.members().chain(leaving).map(|(id, node)| (id, node.address.clone()));
        // Nodes that this one has met may have another address since, or may not be in its copy of the list yet.
        let met = self.met_nodes().into_iter();
        let met = met.filter(|(id, _)| nodes.get(*id).is_none_or(|node| !node.removed));
        let mut peers: BTreeMap<_, _> = listed.chain(met).collect();
        self.handle().lineage().set_removed_peers(removed.into_iter().map(|(id, _)| id));
        // They learn that they have lost data when this node connects again.
        peers.retain(|node, _| !rejected.contains(node));
        self.handle().set_peers(peers);
        Ok(())
    }

    /// Reports the groups in which this node has committed entries that its leader lacks.
    pub(super) async fn report_divergence(&self) -> Result<(), Unavailable> {
        let diverged = |machine: &Machine| {
            let groups = machine.groups().iter().filter(|(_, group)| group.has_diverged());
            groups.map(|(id, _)| id).collect::<Vec<_>>()
        };
        for group in self.inspect(diverged).await? {
            let mut differences = self.differences.lock().unwrap_or_else(PoisonError::into_inner);
            if differences.insert((group, self.handle().id())) {
                tracing::error!(
                    code = "Q402",
                    %group,
                    "this node has acknowledged writes that the others have lost, and follows them no further; to keep \
                     these writes, stop all nodes and run `quorate recover --from` with its directory; to keep what the \
                     others have done since, run `quorate members remove` for it"
                );
            }
        }
        Ok(())
    }

    /// Brings the members of all groups in line with a list of nodes. Stops this node if it was removed.
    pub(super) async fn set_roles(&self, nodes: &NodeList) -> Result<(), Unavailable> {
        let own_id = self.handle().id();
        let is_removed = nodes.get(own_id).is_some_and(|node| node.removed);
        if is_removed && !is_member(&self.members().await?, own_id) {
            self.handle().retire().await;
            return Err(Unavailable::Stopped);
        }
        let role = |node: &ClusterNode| match node {
            ClusterNode { removed: true, .. } => WantedRole::Removed,
            ClusterNode { spare: true, .. } => WantedRole::Learner,
            ClusterNode { .. } => WantedRole::Voter,
        };
        let wanted = nodes.iter().map(|(id, node)| WantedMember { id, role: role(node) }).collect();
        let set = self.handle().request(Request::SetMembers(wanted)).await;
        set.map(|_| ()).map_err(|_| Unavailable::Stopped)
    }
}

/// Returns true if a node is a member of any group.
fn is_member(groups: &[(GroupId, Vec<Member>)], id: NodeId) -> bool {
    groups.iter().flat_map(|(_, members)| members).any(|member| member.id == id && member.role.is_member())
}
