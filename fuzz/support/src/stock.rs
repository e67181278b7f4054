//! A replicated document: a counter, a quota, and the nodes that are online.

use quorate::crdt::{Actor, BoundedCounter, Document, Full, OrSet, PnCounter, SpendError, Versions};
use quorate::{NodeId, Space};
use serde::{Deserialize, Serialize};

/// Nine nodes can each have added their own element and the shared ones.
pub type OnlineSet<S> = OrSet<NodeId, S, 27>;

/// A document with each type. The tables suffice for nine nodes.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Stock<S: Space> {
    pub count: PnCounter<S, 18>,
    pub quota: BoundedCounter<S, 99>,
    pub online: OnlineSet<S>,
}

impl<S: Space> Default for Stock<S> {
    fn default() -> Self {
        Self { count: PnCounter::default(), quota: BoundedCounter::default(), online: OrSet::default() }
    }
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
    /// Gives this number of permissions to another node.
    Transfer(Actor, u8),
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

impl<S: Space> Document for Stock<S> {
    type Versions = (Versions<S>, Versions<S>, Versions<S>);
    type Command = Command;
    type Reply = Result<(), SpendError>;

    fn apply(&mut self, actor: Actor, command: Command) -> Self::Reply {
        match command {
            Command::Count(change @ 0..) => self.count.increment(actor, u32::from(change.unsigned_abs()))?,
            Command::Count(change) => self.count.decrement(actor, u32::from(change.unsigned_abs()))?,
            Command::Increment(amount) => self.quota.increment(actor, amount.into())?,
            Command::Decrement(amount) => self.quota.decrement(actor, amount.into())?,
            Command::Transfer(to, amount) => self.quota.transfer(actor, to, amount.into())?,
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
