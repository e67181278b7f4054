//! The document: a counter, a quota, and the nodes that are online.

use super::Space;
use quorate::NodeId;
use quorate::crdt::{Actor, BoundedCounter, Document, Full, OrSet, PnCounter, SpendError, Versions};
use serde::{Deserialize, Serialize};

/// Elements of the set that belong to no node.
pub(super) const SHARED: [NodeId; 2] = [NodeId::new(100), NodeId::new(101)];

/// Nine nodes can each have added their own element and the shared ones.
pub(super) type OnlineSet = OrSet<NodeId, Space, 27>;

/// A document with each type. The tables suffice for nine nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Stock {
    pub(super) count: PnCounter<Space, 18>,
    pub(super) quota: BoundedCounter<Space, 99>,
    pub(super) online: OnlineSet,
}

/// A command of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Changes the counter.
    Count(i8),
    /// Adds to the quota.
    Increment(u8),
    /// Spends a part of the quota.
    Decrement(u8),
    /// Gives half of the own permissions to another node.
    Share(Actor),
    /// Adds the node to the set, or removes it.
    SetOnline {
        /// The node that executes the command, or one of two elements that all nodes add and remove.
        node: NodeId,
        /// True to add it.
        is_online: bool,
    },
}

impl Document for Stock {
    type Versions = (Versions<Space>, Versions<Space>, Versions<Space>);
    type Command = Command;
    type Reply = Result<(), SpendError>;

    fn apply(&mut self, actor: Actor, command: Command) -> Self::Reply {
        match command {
            Command::Count(change @ 0..) => self.count.increment(actor, u32::from(change.unsigned_abs()))?,
            Command::Count(change) => self.count.decrement(actor, u32::from(change.unsigned_abs()))?,
            Command::Increment(amount) => self.quota.increment(actor, amount.into())?,
            Command::Decrement(amount) => self.quota.decrement(actor, amount.into())?,
            Command::Share(to) => self.quota.transfer(actor, to, self.quota.permissions(actor) as u32 / 2)?,
            Command::SetOnline { node, is_online: true } => self.online.insert(actor, node)?,
            Command::SetOnline { node, is_online: false } => _ = self.online.remove(actor, &node)?,
        }
        Ok(())
    }

    fn versions(&self) -> Self::Versions {
        (self.count.versions(), self.quota.versions(), self.online.versions())
    }

    fn delta_since(&self, (count, quota, online): &Self::Versions) -> Self {
        Self {
            count: self.count.delta_since(count),
            quota: self.quota.delta_since(quota),
            online: self.online.delta_since(online),
        }
    }

    fn merge(&mut self, delta: &Self) -> Result<(), Full> {
        self.count.merge(&delta.count)?;
        self.quota.merge(&delta.quota)?;
        self.online.merge(&delta.online)
    }
}
