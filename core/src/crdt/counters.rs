//! A counter, and a quota.

use super::totals::{Key, Totals};
use super::{Actor, Full};
use crate::Space;
use core::fmt;
use serde::{Deserialize, Serialize};

/// Counter that each node can increase and decrease (PN-counter).
///
/// An actor uses two of the `TOTALS` entries if it counts in both directions.
///
/// ```
/// use quorate::crdt::{Actor, PnCounter};
/// use quorate::{NodeId, space::Fixed};
///
/// let [a, b] = [1, 2].map(|id| Actor { node: NodeId::new(id), incarnation: 1 });
/// let mut here = PnCounter::<Fixed, 8>::default();
/// let mut there = PnCounter::default();
/// here.increment(a, 5)?;
/// there.decrement(b, 2)?;
/// here.merge(&there.delta_since(&here.versions()))?;
/// assert_eq!(here.value(), 3);
/// # Ok::<(), quorate::crdt::Full>(())
/// ```
pub type PnCounter<S, const TOTALS: usize> = Totals<Direction, S, TOTALS>;

/// Names the totals of a [`PnCounter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// Increments.
    Up,
    /// Decrements.
    Down,
}

impl Key for Direction {
    const IS_QUOTA: bool = false;

    fn tag(self) -> u64 {
        self as u64
    }

    fn recipient(&mut self) -> Option<&mut Actor> {
        None
    }
}

impl<S: Space, const TOTALS: usize> PnCounter<S, TOTALS> {
    /// Adds to the value.
    ///
    /// # Errors
    /// There is no space for another actor.
    pub fn increment(&mut self, actor: Actor, amount: u32) -> Result<(), Full> {
        self.add(actor, Direction::Up, amount.into())
    }

    /// Subtracts from the value.
    ///
    /// # Errors
    /// There is no space for another actor.
    pub fn decrement(&mut self, actor: Actor, amount: u32) -> Result<(), Full> {
        self.add(actor, Direction::Down, amount.into())
    }

    /// The sum of all known changes.
    pub fn value(&self) -> i64 {
        let total = |wanted| self.sum(|_, direction| direction == wanted);
        0_i64.saturating_add_unsigned(total(Direction::Up)).saturating_sub_unsigned(total(Direction::Down))
    }
}

/// Quota that never falls below zero. Each actor has permissions, and spends them without asking others.
///
/// An actor uses two of the `TOTALS` entries, and one more for each actor that it has given permissions to.
///
/// If the store of an actor is lost, nobody can spend its permissions until the next actor of the same node
/// [inherits](Self::inherit) them. If the node is gone for good, one other node may transfer them to itself,
/// after all remaining nodes have exchanged their changes: `transfer(lost, own, permissions(lost))`.
///
/// ```
/// use quorate::crdt::{Actor, BoundedCounter, SpendError};
/// use quorate::{NodeId, space::Fixed};
///
/// let [a, b] = [1, 2].map(|id| Actor { node: NodeId::new(id), incarnation: 1 });
/// let mut quota = BoundedCounter::<Fixed, 8>::default();
/// quota.increment(a, 10)?;
/// quota.transfer(a, b, 4)?;
/// assert_eq!(quota.decrement(b, 5), Err(SpendError::InsufficientPermissions { available: 4 }));
/// quota.decrement(b, 4)?;
/// assert_eq!((quota.value(), quota.permissions(a), quota.permissions(b)), (6, 6, 0));
/// # Ok::<(), SpendError>(())
/// ```
pub type BoundedCounter<S, const TOTALS: usize> = Totals<Permissions, S, TOTALS>;

/// Names the totals of a [`BoundedCounter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Permissions {
    /// Created by increments.
    Created,
    /// Spent by decrements.
    Spent,
    /// Transferred to this actor.
    GivenTo(Actor),
}

impl Key for Permissions {
    const IS_QUOTA: bool = true;

    fn tag(self) -> u64 {
        match self {
            Self::Created => 0,
            Self::Spent => 1,
            Self::GivenTo(_) => 2,
        }
    }

    fn recipient(&mut self) -> Option<&mut Actor> {
        match self {
            Self::Created | Self::Spent => None,
            Self::GivenTo(actor) => Some(actor),
        }
    }
}

/// The reason why permissions were not spent or transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpendError {
    /// The actor has too few permissions. Other actors may have some to transfer.
    InsufficientPermissions {
        /// The permissions of the actor.
        available: u64,
    },
    /// There is no space for another actor.
    Full,
}

impl From<Full> for SpendError {
    fn from(Full: Full) -> Self {
        Self::Full
    }
}

impl fmt::Display for SpendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InsufficientPermissions { available } => {
                write!(f, "this node can spend {available} at most, until others transfer permissions to it")
            }
            Self::Full => Full.fmt(f),
        }
    }
}

impl core::error::Error for SpendError {}

impl<S: Space, const TOTALS: usize> BoundedCounter<S, TOTALS> {
    /// Adds to the value, and gives the permissions to the actor.
    ///
    /// # Errors
    /// There is no space for another actor.
    pub fn increment(&mut self, actor: Actor, amount: u32) -> Result<(), Full> {
        self.add(actor, Permissions::Created, amount.into())
    }

    /// Subtracts from the value.
    ///
    /// # Errors
    /// The actor has too few permissions, or there is no space for its total.
    pub fn decrement(&mut self, actor: Actor, amount: u32) -> Result<(), SpendError> {
        self.spend(actor, Permissions::Spent, amount.into())
    }

    /// Gives permissions to another actor.
    ///
    /// # Errors
    /// The actor has too few permissions, or there is no space for another transfer.
    pub fn transfer(&mut self, from: Actor, to: Actor, amount: u32) -> Result<(), SpendError> {
        self.spend(from, Permissions::GivenTo(to), amount.into())
    }

    /// Gives `heir` the remaining permissions of the [retired](Self::retire) actors of its node, and returns
    /// their number. If a retired actor's spending never reached another node, those permissions can be spent
    /// a second time.
    ///
    /// # Errors
    /// There is no space for another transfer.
    pub fn inherit(&mut self, heir: Actor) -> Result<u64, Full> {
        let Some(retired) = self.last_retired(heir.node).filter(|&last| last < heir) else { return Ok(0) };
        let remaining = self.balance(retired);
        self.add(retired, Permissions::GivenTo(heir), remaining)?;
        Ok(remaining)
    }

    fn spend(&mut self, actor: Actor, purpose: Permissions, amount: u64) -> Result<(), SpendError> {
        let available = self.permissions(actor);
        // Rule crdt.permissions: An actor spends only permissions that it has.
        if amount > available {
            return Err(SpendError::InsufficientPermissions { available });
        }
        Ok(self.add(actor, purpose, amount)?)
    }

    /// The permissions that an actor can spend. For the actor of another node, the number may be outdated.
    pub fn permissions(&self, actor: Actor) -> u64 {
        // Rule crdt.retire.permissions: A retired actor spends nothing, since it shares its totals with the
        // other retired actors of its node.
        if self.is_retired(actor) {
            return 0;
        }
        self.balance(actor)
    }

    /// The permissions that an actor has created or received, minus those that it has spent or transferred.
    fn balance(&self, actor: Actor) -> u64 {
        let gained = self.sum(|owner, key| {
            key == Permissions::GivenTo(actor) || (owner == actor && key == Permissions::Created)
        });
        let used = self.sum(|owner, key| owner == actor && key != Permissions::Created);
        gained.saturating_sub(used)
    }

    /// The permissions that all actors together have left, according to the changes that this state contains.
    pub fn value(&self) -> u64 {
        let total = |wanted| self.sum(|_, key| key == wanted);
        total(Permissions::Created).saturating_sub(total(Permissions::Spent))
    }
}
