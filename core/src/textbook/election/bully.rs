//! The bully algorithm (H. Garcia-Molina, *Elections in a Distributed Computing System*, IEEE Transactions on
//! Computers C-31(1), 1982), in the short form of textbooks.

use super::{Algorithm, Context};
use crate::Space;
use crate::machine::quorum::NodeSet;
use serde::{Deserialize, Serialize};

/// A node asks all nodes with greater IDs to take over the election. If none answers in time, it announces
/// itself as the leader to the nodes with smaller IDs.
#[derive(Debug, Default)]
pub struct Bully {
    /// Peers to which `Election` has yet to be sent.
    unasked: NodeSet,
    /// Peers to which `Answer` has yet to be sent.
    owed_answers: NodeSet,
    /// Peers to which `Leader` has yet to be sent.
    unannounced: NodeSet,
    /// True if a node with a greater ID has answered. That node is expected to announce a leader.
    has_answer: bool,
}

/// Message of the [`Bully`] algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BullyMessage {
    /// Asks a node with a greater ID to take over the election.
    Election,
    /// The sender takes over the election.
    Answer,
    /// The sender leads.
    Leader,
}

impl Algorithm for Bully {
    type Message = BullyMessage;

    fn elect<S: Space>(&mut self, node: &mut Context<S>) {
        // A deadline means that an election is already running.
        if node.deadline.is_some() {
            return;
        }

        let own_id = node.config.id;
        self.unasked = node.config.peers(|peer| peer > own_id);
        self.has_answer = false;

        if self.unasked.is_empty() {
            // No node has a greater ID, so this one wins without waiting.
            self.on_timeout(node);
        } else {
            node.wait(1);
        }
    }

    fn on_message<S: Space>(&mut self, node: &mut Context<S>, from: usize, message: BullyMessage) {
        match message {
            BullyMessage::Election => {
                self.owed_answers.insert(from);
                self.elect(node);
            }
            BullyMessage::Answer if node.deadline.is_some() => {
                self.has_answer = true;
                node.wait(2);
            }
            BullyMessage::Answer => {}
            BullyMessage::Leader if node.config.node(from) > node.config.id => {
                node.deadline = None;
                node.set_leader(node.config.node(from));
            }
            BullyMessage::Leader => self.elect(node),
        }
    }

    fn on_timeout<S: Space>(&mut self, node: &mut Context<S>) {
        if self.has_answer {
            // The node that answered has not announced a leader in time.
            self.elect(node);
            return;
        }

        let own_id = node.config.id;
        self.unannounced = node.config.peers(|peer| peer < own_id);
        node.set_leader(own_id);
    }

    fn next_message<S: Space>(&mut self, _: &Context<S>) -> Option<(usize, BullyMessage)> {
        let messages = [
            (&mut self.owed_answers, BullyMessage::Answer),
            (&mut self.unasked, BullyMessage::Election),
            (&mut self.unannounced, BullyMessage::Leader),
        ];
        let (peers, message) = messages.into_iter().find(|(peers, _)| !peers.is_empty())?;
        let to = peers.next_wrapping(0)?;
        peers.remove(to);
        Some((to, message))
    }
}
