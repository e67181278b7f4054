//! Requests for an ID: when a member makes one, and how it answers the requests of its peers.
//!
//! An *invitation* is the answer that grants a request. It contains the peer's new identity.

use super::controller::Controller;
use super::member::LocalNode;
use super::message::{Answer, JoinRequest};
use super::peers::{LIVE_TIME, Peer};
use super::relations::{Relation, Standing};
use super::settings::Identity;
use super::table::{Command, Join, Rejection, Row};
use crate::{NodeId, raft};

impl Controller {
    /// The request for a new ID that this node sends to a peer, if any.
    ///
    /// A member that is removed, isolated or suspended may need a new ID. This node's own table may be
    /// outdated, so the node leaves that decision to the running peers that share its history.
    pub(super) fn own_request(&self, node: &LocalNode, peer: &Peer) -> Option<JoinRequest> {
        let Identity { cluster, id, .. } = *node.identity();
        let is_removed = self.table().row(id).is_some_and(|row| row.removal.is_some());
        // A healthy member must not ask: the answer of a peer with another history could make it discard its
        // data.
        // Rule cluster.answer.serving: A member in good standing that has a leader asks nobody for an ID.
        let is_isolated = self.is_isolated();
        let is_in_doubt = is_removed || is_isolated || node.condition.standing == Standing::Suspended;
        let may_ask_peer = match peer.relation {
            Relation::Accepted | Relation::Accuser | Relation::TooNew => peer.is_live(node.now),
            Relation::Outsider | Relation::Forked | Relation::Duplicate | Relation::Moved => false,
            Relation::Departed | Relation::TooOld | Relation::Suspended => false,
        };
        if !is_in_doubt || !may_ask_peer {
            return None;
        }

        let rejoins = self.config.rejoins
            // Rule cluster.join.running: A node that is removed while it runs does not rejoin.
            && !self.has_had_leader;
        Some(JoinRequest {
            cluster: Some(cluster),
            previous: Some(id),
            role: self.config.role,
            replaces: None,
            rejoins,
        })
    }

    /// The request for an ID in a peer's latest greeting, if this node should answer it. That is the case for
    /// a running peer that wants to join this cluster, and is not a healthy member of it already.
    pub(super) fn request_of<'p>(&self, node: &LocalNode, peer: &'p Peer) -> Option<&'p JoinRequest> {
        match peer.relation {
            _ if !peer.is_live(node.now) => None,
            Relation::Outsider => peer.as_joiner().filter(|request| {
                // Rule cluster.join.meant: An empty node at a member's address may want another cluster.
                request.cluster == Some(node.identity().cluster)
            }),
            // Both the peer and this node are accused of having outdated data. The accuser may be the node
            // with the wrong data, so the peer is not given a new ID.
            Relation::Suspended if node.condition.standing != Standing::Undisputed => None,
            // Rule cluster.join.dispensable: An accused node gives up its data only if no group needs its
            // vote.
            Relation::Suspended if !node.hears_quorums_without(peer.as_member()?.id) => None,
            Relation::Duplicate | Relation::Departed | Relation::TooOld | Relation::Suspended => {
                peer.as_member()?.request.as_ref()
            }
            Relation::Accepted
            | Relation::Accuser
            | Relation::Forked
            | Relation::Moved
            | Relation::TooNew => None,
        }
    }

    /// Decides on the request of a peer for an ID. Returns the command that grants one, or the reason for a
    /// rejection. Returns `None` if the peer has no request, was granted an ID already, or has to wait.
    pub(super) fn decide(&self, node: &LocalNode, peer: &Peer) -> Option<Result<Command, Rejection>> {
        let request = self.request_of(node, peer)?;
        if self.invitation(node, peer).is_some() {
            return None;
        }
        let previous_id = request.previous;

        // A joiner that is granted an ID restarts under that ID. This node may still store the joiner's last
        // request, while another peer already receives greetings from the new member. That request is
        // ignored.
        let mut joining = self.table().members().filter(|row| row.joining.is_some());
        // Rule cluster.join.stale: The last request of a dead process does not displace the next process.
        if previous_id.is_none()
            && joining.any(|row| node.heard_addresses(row.id).any(|address| address == peer.address))
        {
            return None;
        }

        if let Some(id) = previous_id
            && self.is_copy_of(node, peer, id)
        {
            // A node that has just moved still counts as live at its former address, and looks like a
            // duplicate. So the rejection waits until the greetings from the former address have expired.
            if node.now < peer.met_at.after(2 * LIVE_TIME) {
                return None;
            }
            let original = node.info_of(id)?;
            return Some(Err(Rejection::Duplicate(original.address.clone())));
        }

        let join = self.join_for(peer, request)?;
        // Rule cluster.join.replaced: A node that was replaced does not return in the place of a joiner.
        if self.table().readmits_replaced(&join) {
            return Some(Err(Rejection::Removed));
        }

        let command = Command::Join(join);
        if let Err(rejection) = self.table().after(&command) {
            return Some(Err(rejection));
        }

        // Rule cluster.join.level: A node joins only if it supports the level of the cluster.
        let is_too_old = peer.levels().supported < node.record.level;
        // Every release can decode this rejection.
        Some(if is_too_old { Err(Rejection::Undecodable(node.id())) } else { Ok(command) })
    }

    /// Returns true if a peer has the data of the member `id`, which still runs at another address.
    fn is_copy_of(&self, node: &LocalNode, peer: &Peer, id: NodeId) -> bool {
        let is_at_member_address = self.table().members().any(|row| row.node.address == peer.address);
        peer.relation == Relation::Duplicate
            || (!is_at_member_address && node.heard_addresses(id).any(|address| address != peer.address))
    }

    /// Builds the `Join` command for a peer's request: whether the peer may become an additional member, with
    /// which role, and which member it replaces. `None` if the peer has not greeted.
    fn join_for(&self, peer: &Peer, request: &JoinRequest) -> Option<Join> {
        let is_empty = request.previous.is_none();
        Some(Join {
            node: peer.info().clone(),
            process: peer.process()?,
            previous: request.previous,
            as_new: (is_empty || request.rejoins).then_some(request.role),
            // The instruction to replace a member applies only to the first start.
            relieves: request.replaces.filter(|_| is_empty),
            max_members: self.config.max_members,
        })
    }

    /// This node's reply to a peer's request for an ID: a new identity, or a rejection. `None` while the
    /// request is pending.
    pub(super) fn answer(&self, node: &LocalNode, peer: &Peer) -> Option<Answer> {
        let request = self.request_of(node, peer)?;
        if node.condition.standing == Standing::Suspended {
            return None;
        }
        if let Some(identity) = self.invitation(node, peer) {
            return Some(Answer::Invitation(identity));
        }

        // A rejection stops the peer, so it has to be based on a current table. Only the table's leader knows
        // that its table is current, and only while it has no change pending.
        let is_current_leader = self.table_group().status().role == raft::Role::Leader && self.is_current();
        // Rule cluster.answer.behind: A leader whose table has not reached the ID of a node was deposed.
        let is_table_behind = request.previous.is_some_and(|id| id > self.table().last_id);
        let may_reject =
            is_current_leader && !is_table_behind && self.proposal.is_none() && !self.table().rows.is_empty();

        let rejection = self.decide(node, peer)?.err()?;
        // Any member rejects a duplicate, because the copied node may be the leader itself.
        let is_duplicate = matches!(rejection, Rejection::Duplicate(_));
        (may_reject || is_duplicate).then_some(Answer::Rejected(rejection))
    }

    /// The identity that the table has granted to a joiner, if any.
    fn invitation(&self, node: &LocalNode, peer: &Peer) -> Option<Identity> {
        let process = peer.process()?;
        // Rule cluster.join.process: An ID goes only to the process that has asked for it.
        let row = self.table().members().find(|row| row.joining == Some(process))?;

        let identity = node.identity();
        let contacts = identity.contacts.iter().chain([&self.config.node.address]).cloned().collect();
        Some(Identity { id: row.id, founders: [].into(), contacts, ..identity.clone() })
    }

    /// Returns true if the member `id` does not run, and a joiner or a replacement has taken its address.
    pub(super) fn is_lost(&self, node: &LocalNode, id: NodeId) -> bool {
        let Some(row) = self.table().row(id) else { return false };
        let is_running = node.condition_of(id).is_some();
        if is_running {
            return false;
        }

        let peer = node.peers.get(super::address_id(&row.node.address));

        // A member whose ID is greater than all IDs in this node's table has joined recently. It is a
        // replacement too, although this node has not applied its row yet.
        let is_newcomer = |peer: &Peer| match peer.as_member() {
            Some(greeting) => peer.relation == Relation::Accepted && greeting.id > self.table().last_id,
            None => self.request_of(node, peer).is_some() && self.invitation(node, peer).is_none(),
        };
        // A group without a majority cannot add the replacement, even if that already has an ID. The old
        // member is therefore reported as lost for as long as any group lists it.
        let is_successor = |candidate: &Row| {
            candidate.node.address == row.node.address
                && (candidate.replaces.contains(&id) || row.removal.is_some())
        };

        peer.is_some_and(|peer| peer.is_live(node.now) && is_newcomer(peer))
            || self.table().members().any(is_successor)
    }
}
