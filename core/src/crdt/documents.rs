//! Documents that consist of one counter or one quota.

use super::{Actor, BoundedCounter, Counter, Document, Full, PnCounter, SpendError, Versions};
use crate::{NodeId, Space};
use serde::{Deserialize, Serialize};

/// A command is an amount to add, which may be negative.
impl<S: Space, const TOTALS: usize> Document for PnCounter<S, TOTALS> {
    type Versions = Versions<S>;
    type Command = i32;
    type Reply = Result<(), Full>;

    fn apply(&mut self, actor: Actor, amount: i32) -> Self::Reply {
        let change = if amount < 0 { Self::decrement } else { Self::increment };
        change(self, actor, amount.unsigned_abs())
    }

    fn versions(&self) -> Versions<S> {
        Self::versions(self)
    }

    fn delta_since(&self, versions: &Versions<S>) -> Self {
        Self::delta_since(self, versions)
    }

    fn merge(&mut self, delta: &Self) -> Result<(), Full> {
        Self::merge(self, delta)
    }

    fn for_each_counter(&mut self, mut visit: impl FnMut(&mut dyn Counter)) {
        visit(self);
    }
}

/// A document with a quota. It also records which actor of each node receives transfers.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Quota<S: Space, const TOTALS: usize> {
    /// Identifies the latest actor of each node. A new actor increments its own count until it ranks above
    /// its predecessors.
    ranks: PnCounter<S, TOTALS>,
    parts: BoundedCounter<S, TOTALS>,
}

/// A change of a [`Quota`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaCommand {
    /// Creates permissions.
    Create(u32),
    /// Spends permissions.
    Spend(u32),
    /// Transfers permissions.
    Give(Actor, u32),
    /// [Inherits](BoundedCounter::inherit) from the retired actors of this node.
    Inherit,
    /// Makes this actor the [recipient](Quota::recipient) for its node. Repeat it from time to time.
    Announce,
}

impl<S: Space, const TOTALS: usize> Quota<S, TOTALS> {
    /// The permissions of all actors.
    pub const fn parts(&self) -> &BoundedCounter<S, TOTALS> {
        &self.parts
    }

    /// The latest known actor of a node.
    pub fn recipient(&self, node: NodeId) -> Option<Actor> {
        let ranks = self.ranks.versions();
        let actors_of_node = ranks.iter().filter(|(actor, _)| actor.node == node);
        actors_of_node.max_by_key(|&(actor, rank)| (rank, actor)).map(|(actor, _)| actor)
    }
}

impl<S: Space, const TOTALS: usize> Default for Quota<S, TOTALS> {
    fn default() -> Self {
        Self { ranks: PnCounter::default(), parts: BoundedCounter::default() }
    }
}

impl<S: Space, const TOTALS: usize> Document for Quota<S, TOTALS> {
    type Versions = (Versions<S>, Versions<S>);
    type Command = QuotaCommand;
    /// False if the actor had too few permissions, or if there was nothing to inherit.
    type Reply = Result<bool, Full>;

    fn apply(&mut self, actor: Actor, command: QuotaCommand) -> Self::Reply {
        let spending_reply = |result| match result {
            Ok(()) => Ok(true),
            Err(SpendError::InsufficientPermissions { .. }) => Ok(false),
            Err(SpendError::Full) => Err(Full),
        };

        match command {
            QuotaCommand::Create(amount) => self.parts.increment(actor, amount).map(|()| true),
            QuotaCommand::Spend(amount) => spending_reply(self.parts.decrement(actor, amount)),
            QuotaCommand::Give(to, amount) => spending_reply(self.parts.transfer(actor, to, amount)),
            QuotaCommand::Inherit => self.parts.inherit(actor).map(|amount| amount > 0),
            QuotaCommand::Announce if self.recipient(actor.node) == Some(actor) => Ok(true),
            QuotaCommand::Announce => self.ranks.increment(actor, 1).map(|()| true),
        }
    }

    fn versions(&self) -> Self::Versions {
        (self.ranks.versions(), self.parts.versions())
    }

    fn delta_since(&self, (ranks, parts): &Self::Versions) -> Self {
        Self { ranks: self.ranks.delta_since(ranks), parts: self.parts.delta_since(parts) }
    }

    fn merge(&mut self, delta: &Self) -> Result<(), Full> {
        // `parts` is merged even if merging `ranks` fails.
        let ranks = self.ranks.merge(&delta.ranks);
        let parts = self.parts.merge(&delta.parts);
        ranks.and(parts)
    }

    fn for_each_counter(&mut self, mut visit: impl FnMut(&mut dyn Counter)) {
        visit(&mut self.ranks);
        visit(&mut self.parts);
    }
}
