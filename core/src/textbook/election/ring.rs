//! The ring algorithm (E. Chang, R. Roberts, *An Improved Algorithm for Decentralized Extrema-Finding in
//! Circular Configurations of Processes*, CACM 22(5), 1979).

use super::{Algorithm, Context};
use crate::machine::quorum::NodeSet;
use crate::{NodeId, Space};
use serde::{Deserialize, Serialize};

/// A node forwards IDs that are greater than its own, and replaces smaller ones by its own. The node whose ID
/// comes back is the leader, and sends its ID around the ring once more to announce that.
///
/// The receiver confirms each message. A node that fails to confirm is skipped.
#[derive(Debug, Default)]
pub struct Ring {
    /// The message for the next node, kept until that node has confirmed it.
    passing: Option<RingMessage>,
    is_sent: bool,
    /// The first node after this one that is not silent.
    next: usize,
    /// Peers whose message this node has yet to confirm.
    unconfirmed: NodeSet,
}

/// Message of the [`Ring`] algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RingMessage {
    /// Confirms a message.
    Received,
    /// The greatest ID so far.
    Election(NodeId),
    /// The ID of the new leader.
    Leader(NodeId),
}

impl Ring {
    /// Passes a message to the successor of `after`, which is this node or a silent one.
    fn pass<S: Space>(&mut self, node: &mut Context<S>, message: RingMessage, after: usize) {
        // If a message is still unconfirmed, only the greater of the two messages is passed on. A later node
        // would discard the smaller message anyway.
        let message = self.passing.take().map_or(message, |pending| pending.max(message));

        self.next = (after + 1) % node.config.nodes.len();
        if self.next == node.config.own_index() {
            self.receive(node, message);
            return;
        }

        self.passing = Some(message);
        self.is_sent = false;
        node.wait(1);
    }

    /// Applies the ring algorithm's rule to a message that has reached this node. A greater ID is forwarded,
    /// a smaller ID is replaced by this node's, and this node's own ID makes it the leader.
    fn receive<S: Space>(&mut self, node: &mut Context<S>, message: RingMessage) {
        let own_id = node.config.id;
        let own_index = node.config.own_index();
        match message {
            RingMessage::Election(id) if id == own_id => {
                node.set_leader(own_id);
                self.pass(node, RingMessage::Leader(own_id), own_index);
            }
            RingMessage::Election(id) if id > own_id => self.pass(node, message, own_index),
            RingMessage::Election(_) => self.elect(node),
            RingMessage::Leader(id) if id != own_id => {
                node.set_leader(id);
                self.pass(node, message, own_index);
            }
            RingMessage::Leader(_) | RingMessage::Received => {}
        }
    }
}

impl Algorithm for Ring {
    type Message = RingMessage;

    fn elect<S: Space>(&mut self, node: &mut Context<S>) {
        if self.passing.is_none() {
            self.pass(node, RingMessage::Election(node.config.id), node.config.own_index());
        }
    }

    fn on_message<S: Space>(&mut self, node: &mut Context<S>, from: usize, message: RingMessage) {
        match message {
            RingMessage::Election(id) | RingMessage::Leader(id) => {
                self.unconfirmed.insert(from);
                // A message with an unknown ID is dropped, because it could circulate for ever.
                if node.config.index_of(id).is_some() {
                    self.receive(node, message);
                }
            }
            RingMessage::Received if from == self.next && self.is_sent => {
                self.passing = None;
                node.deadline = None;
            }
            RingMessage::Received => {}
        }
    }

    fn on_timeout<S: Space>(&mut self, node: &mut Context<S>) {
        let silent = node.config.node(self.next);
        match self.passing {
            // The message is dropped, because it carries the ID of the silent node. If the message skipped
            // that node, it could circulate for ever.
            Some(RingMessage::Election(id) | RingMessage::Leader(id)) if id == silent => self.passing = None,
            Some(message) => self.pass(node, message, self.next),
            None => {}
        }
    }

    fn next_message<S: Space>(&mut self, _: &Context<S>) -> Option<(usize, RingMessage)> {
        if let Some(peer) = self.unconfirmed.next_wrapping(0) {
            self.unconfirmed.remove(peer);
            return Some((peer, RingMessage::Received));
        }

        if self.is_sent {
            return None;
        }

        let message = self.passing?;
        self.is_sent = true;
        Some((self.next, message))
    }
}
