//! How a cluster follows a list that all its nodes share, as the pods of a set do.
//!
//! A longer list adds members to the cluster that exists, and bootstraps nothing. New pods start while the
//! members still run with the old list, so growth cannot wait for the members to have the new one.
//!
//! A shorter list removes nobody. An operator removes a node, and the node's own list does not undo that. The
//! node is *delisted* once all voters run with a list that lacks it. Only then may a list add it again.

use super::controller::Controller;
use super::member::LocalNode;
use super::peers::{Peer, address_id};
use super::settings::Start;
use super::table::{Command, Removal, Role, Row};
use crate::NodeId;
use alloc::vec::Vec;

/// What the list of a peer that asks for an ID entitles the peer to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Growth {
    /// The peer becomes an additional member.
    Admitted,
    /// The peer becomes an additional member once these listed nodes ask too.
    Awaits(Vec<NodeId>),
}

impl Controller {
    /// Decides whether the list of a peer adds that peer to the cluster. `None` if the list does not. The
    /// peer may then still replace a member.
    pub(super) fn growth(&self, node: &LocalNode, peer: &Peer) -> Option<Growth> {
        let table = self.table();
        let request = self.request_of(node, peer)?;
        let Start::Listed { id, nodes } = &request.start else { return None };

        let is_listed = |row: &Row| nodes.values().any(|address| *address == row.node.address);
        // Rule cluster.grow.voters: A list that lacks a voter is outdated, or meant for another cluster.
        let names_all_voters = self.voters().all(is_listed);
        let mut earlier_rows = table.rows.iter().filter(|row| row.node.address == peer.address);
        // Rule cluster.grow.removed: A removed node is not added by a list until it has been delisted.
        let is_barred = earlier_rows.clone().any(|row| self.awaits_delisting(row));
        if nodes.get(id) != Some(&peer.address) || !names_all_voters || is_barred {
            return None;
        }

        let is_shared_by_voter = self.voters().any(|voter| node.runs_with(voter.id, peer.list()));
        if let Some((_, previous)) = request.previous {
            let is_wanted_back = table.delisted.contains(&previous)
                // Rule cluster.grow.relisted: A retired machine that boots with its old list stays out.
                && is_shared_by_voter;
            return is_wanted_back.then_some(Growth::Admitted);
        }
        let is_new_address = earlier_rows.next_back().is_none_or(|row| table.delisted.contains(&row.id));
        if !is_new_address {
            return None;
        }

        let strangers = nodes.iter().filter(|(_, address)| node.hears_stranger_at(address));
        let strangers: Vec<_> = strangers.map(|(id, _)| *id).collect();
        // This cluster may be a backup of the other one, which was restored by mistake.
        // Rule cluster.grow.stranger: A list adds no node while another cluster answers at a listed address.
        if !strangers.is_empty() {
            return Some(Growth::Awaits(strangers));
        }

        let absent = nodes.iter().filter(|(_, address)| !self.is_accounted_for(node, address, peer.list()));
        let absent: Vec<_> = absent.map(|(id, _)| *id).collect();
        // This cluster may merely have taken over an address in the list of another one. An emptied node of
        // that cluster would then join the wrong one.
        // Rule cluster.grow.all: A list that no voter has adds nodes only after all listed nodes have met.
        let is_meant_for_this_cluster = is_shared_by_voter || absent.is_empty();
        Some(if is_meant_for_this_cluster { Growth::Admitted } else { Growth::Awaits(absent) })
    }

    /// The command that delists a removed node, if there is one that the voters no longer list.
    pub(super) fn delisting(&self, node: &LocalNode) -> Option<Command> {
        let Start::Listed { nodes, .. } = &self.config.start else { return None };
        let mut removed = self.table().rows.iter().filter(|row| self.awaits_delisting(row));
        let row = removed.find(|row| nodes.values().all(|address| *address != row.node.address))?;

        // Rule cluster.grow.delisted: A node is delisted only while all voters run with a list that lacks it.
        let is_shared_by_all = self.voters().all(|voter| node.runs_with(voter.id, node.peers.list));
        (is_shared_by_all && self.has_left(node, row.id)).then_some(Command::Delist(row.id))
    }

    fn awaits_delisting(&self, row: &Row) -> bool {
        row.removal == Some(Removal::Requested) && !self.table().delisted.contains(&row.id)
    }

    /// Returns true if an address belongs to a member, or to a node with this list that asks for an ID.
    fn is_accounted_for(&self, node: &LocalNode, address: &str, list: Option<u64>) -> bool {
        let is_asking = |peer: &Peer| peer.list() == list && self.request_of(node, peer).is_some();
        self.table().members().any(|row| row.node.address == address)
            || node.peers.get(address_id(address)).is_some_and(is_asking)
    }

    fn voters(&self) -> impl Iterator<Item = &Row> {
        self.table().members().filter(|row| row.is_active(Role::Voter))
    }
}

impl LocalNode {
    /// Returns true if a member of another cluster runs at an address.
    fn hears_stranger_at(&self, address: &str) -> bool {
        let peer = self.peers.get(address_id(address)).filter(|peer| peer.is_live(self.now));
        peer.and_then(Peer::as_member).is_some_and(|greeting| greeting.cluster != self.identity().cluster)
    }

    /// Returns true if the member `id` is this node or a running peer, and its list has this hash.
    fn runs_with(&self, id: NodeId, list: Option<u64>) -> bool {
        if id == self.id() {
            return self.peers.list == list;
        }
        self.live_members().any(|(peer, greeting)| greeting.id == id && peer.list() == list)
    }
}
