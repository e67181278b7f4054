//! Totals that only grow. Both kinds of counter consist of them.
//!
//! The last retired actor of a node represents all retired actors of that node: their totals are added up
//! under its name. The addition happens within one state or delta, which contains no change twice. So no
//! total exceeds the true sum, and a merge can still keep the greater of two totals.

use super::{Actor, Full, Versions};
use crate::rng::mix;
use crate::space::List;
use crate::{NodeId, Space};
use core::fmt::Debug;
use serde::{Deserialize, Serialize};

/// Totals that only grow: a [`PnCounter`](super::PnCounter) or a [`BoundedCounter`](super::BoundedCounter).
///
/// Only one actor writes each total, so the greater of two values of a total is the more recent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound(serialize = "K: Serialize", deserialize = "K: Deserialize<'de>"))]
pub struct Totals<K: Debug, S: Space, const TOTALS: usize> {
    #[serde(with = "crate::space::sequence")]
    totals: S::Items<Total<K>, TOTALS>,
    /// The last retired actor of each node that has one.
    #[serde(with = "crate::space::sequence")]
    retired: S::PeerList<Actor>,
}

/// Names a total of an actor.
pub trait Key: Copy + Debug + PartialEq {
    /// True if the totals are permissions.
    const IS_QUOTA: bool;

    /// A number that identifies the variant, for hashing.
    fn tag(self) -> u64;

    /// The actor that this key names as the recipient of a transfer, if any.
    fn recipient(&mut self) -> Option<&mut Actor>;
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Total<K> {
    actor: Actor,
    key: K,
    sum: u64,
}

impl<K: Key> Total<K> {
    /// Applies `new_name` to the total's actor and, for a transfer, to its recipient.
    fn renamed(mut self, new_name: impl Fn(Actor) -> Actor) -> Self {
        self.actor = new_name(self.actor);
        if let Some(recipient) = self.key.recipient() {
            *recipient = new_name(*recipient);
        }
        self
    }

    fn recipient(mut self) -> Option<Actor> {
        self.key.recipient().copied()
    }

    fn has_same_actor_and_key(&self, other: &Self) -> bool {
        self.actor == other.actor && self.key == other.key
    }

    fn hash(&self) -> u64 {
        hash([hash_actor(self.actor), self.key.tag(), self.recipient().map_or(0, hash_actor), self.sum])
    }
}

fn hash<const N: usize>(numbers: [u64; N]) -> u64 {
    numbers.into_iter().fold(mix(N as u64), |hash, number| mix(hash ^ number))
}

fn hash_actor(actor: Actor) -> u64 {
    hash([actor.node.get(), actor.incarnation.into()])
}

impl<K: Debug, S: Space, const TOTALS: usize> Default for Totals<K, S, TOTALS> {
    fn default() -> Self {
        Self { totals: S::Items::default(), retired: S::PeerList::default() }
    }
}

impl<K: Key, S: Space, const TOTALS: usize> Totals<K, S, TOTALS> {
    /// The versions that this state contains. The version of an actor is the sum of its totals, which grows
    /// with each change.
    pub fn versions(&self) -> Versions<S> {
        let mut versions = Versions::default();
        versions.retired = self.retired.iter().fold(0, |hash, &last| hash ^ hash_actor(last));

        for total in self.totals.iter() {
            if self.is_retired(total.actor) {
                versions.retired ^= total.hash();
            } else {
                let added = versions.change(total.actor, |version| version.saturating_add(total.sum));
                assert!(added.is_ok(), "the actors were counted");
            }
        }
        versions
    }

    /// The changes that a state with these versions lacks.
    pub fn delta_since(&self, versions: &Versions<S>) -> Self {
        let local_versions = self.versions();
        let changed = local_versions.iter().filter(|&(actor, version)| version > versions.get(actor));
        let changed = S::PeerList::from_items(changed.map(|(actor, _)| actor));

        let is_needed = |total: &&Total<K>| {
            // Rule crdt.retire.delta: If one actor has changed, the totals of all actors of its node are
            // sent. The recipient may have retired these actors, and then needs all their totals to form the
            // sum.
            let has_changed = changed.iter().any(|actor| actor.node == total.actor.node);
            has_changed || (local_versions.retired != versions.retired && self.is_retired(total.actor))
        };

        Self {
            totals: S::Items::from_items(self.totals.iter().filter(is_needed).copied()),
            retired: S::PeerList::from_items(self.retired.iter().copied()),
        }
    }

    /// Adds the changes of another state or delta.
    ///
    /// # Errors
    /// Some changes did not fit. Merge them again when there is space.
    pub fn merge(&mut self, delta: &Self) -> Result<(), Full> {
        for &last in delta.retired.iter() {
            self.retire(last)?;
        }

        // The sum of the retired actors may already include a total that arrives late. Adding that total
        // would count it twice.
        // Rule crdt.retire.late: A late total of a retired actor is compared with the sum, not added to it.
        let totals = delta.renamed(|actor| self.name_of(actor));

        // A total that does not fit must not keep the later ones from being merged.
        let mut result = Ok(());
        for total in totals.iter() {
            if let Err(full) = self.raise(*total) {
                result = Err(full);
            }
        }
        result
    }

    /// Retires an actor, and all actors of its node with lower incarnations. From now on they share one set
    /// of totals, and can spend nothing. The value stays the same. Merging spreads the retirement to other
    /// states.
    ///
    /// No change ever counts twice. No change is lost either, provided that some state had all changes of
    /// these actors when it retired them. So retire an actor only after an exchange with all nodes, and give
    /// the later actors of its node higher incarnations. A [`Peer`](super::Peer) does both
    /// automatically.
    ///
    /// ```
    /// use quorate::crdt::{Actor, PnCounter};
    /// use quorate::{NodeId, space::Fixed};
    ///
    /// let mut counter = PnCounter::<Fixed, 2>::default();
    /// for incarnation in 0..100 {
    ///     let actor = Actor { node: NodeId::new(1), incarnation };
    ///     counter.increment(actor, 1)?;
    ///     counter.retire(actor)?;
    /// }
    /// assert_eq!(counter.value(), 100);
    /// # Ok::<(), quorate::crdt::Full>(())
    /// ```
    ///
    /// # Errors
    /// `S::PEERS` other nodes have retired actors.
    pub fn retire(&mut self, actor: Actor) -> Result<(), Full> {
        match self.retired.iter_mut().find(|last| last.node == actor.node) {
            Some(last) if actor <= *last => return Ok(()),
            Some(last) => *last = actor,
            None => self.retired.push(actor).map_err(|_| Full)?,
        }

        self.totals = self.renamed(|actor| self.name_of(actor));
        Ok(())
    }

    /// Returns this state if it has space for another actor.
    ///
    /// # Errors
    /// A table is full, so the value may lack changes that were merged.
    pub fn unless_full(&self) -> Result<&Self, Full> {
        let actors = self.versions().iter().count().max(self.retired.len());
        if actors < S::PEERS && self.totals.len() < TOTALS { Ok(self) } else { Err(Full) }
    }

    /// Returns true if this state knows that the actor is retired.
    pub fn is_retired(&self, actor: Actor) -> bool {
        self.last_retired(actor.node).is_some_and(|last| actor <= last)
    }

    pub(super) fn last_retired(&self, node: NodeId) -> Option<Actor> {
        self.retired.iter().copied().find(|last| last.node == node)
    }

    /// The actor under whose name the totals of `actor` are kept.
    fn name_of(&self, actor: Actor) -> Actor {
        self.last_retired(actor.node).map_or(actor, |last| last.max(actor))
    }

    /// Returns the totals with each actor replaced by `new_name(actor)`. Totals that then have the same actor
    /// and key are added up.
    fn renamed(&self, new_name: impl Fn(Actor) -> Actor) -> S::Items<Total<K>, TOTALS> {
        let mut totals = S::Items::<Total<K>, TOTALS>::default();
        for total in self.totals.iter().map(|total| total.renamed(&new_name)) {
            if let Some(existing) = totals.iter_mut().find(|existing| existing.has_same_actor_and_key(&total))
            {
                existing.sum = existing.sum.saturating_add(total.sum);
            } else {
                let added = totals.push(total);
                assert!(added.is_ok(), "there are no more totals than before");
            }
        }
        totals
    }

    pub(super) fn sum(&self, predicate: impl Fn(Actor, K) -> bool) -> u64 {
        let totals = self.totals.iter().filter(|total| predicate(total.actor, total.key));
        totals.fold(0, |sum, total| sum.saturating_add(total.sum))
    }

    /// Increases the total of `actor` and `key` by `amount`. A retired actor is replaced by the last retired
    /// actor of its node.
    pub(super) fn add(&mut self, actor: Actor, key: K, amount: u64) -> Result<(), Full> {
        let change = Total { actor, key, sum: amount }.renamed(|actor| self.name_of(actor));
        let before = self.sum(|actor, key| actor == change.actor && key == change.key);
        self.raise(Total { sum: before.saturating_add(amount), ..change })
    }

    /// Merges one total: keeps the greater of the stored sum and the new sum, or inserts the total if it is
    /// new.
    fn raise(&mut self, total: Total<K>) -> Result<(), Full> {
        match self.totals.iter_mut().find(|stored| stored.has_same_actor_and_key(&total)) {
            // Rule crdt.maximum: The greater of two values of a total is the more recent.
            Some(stored) => stored.sum = stored.sum.max(total.sum),
            None if total.sum == 0 => {}
            None => {
                // Check that the version vector has space for the actor, because `versions` panics otherwise.
                if !self.is_retired(total.actor) {
                    self.versions().change(total.actor, |version| version)?;
                }
                self.totals.push(total).map_err(|_| Full)?;
            }
        }
        Ok(())
    }
}

/// A [`PnCounter`](super::PnCounter) or a [`BoundedCounter`](super::BoundedCounter) of any size, for
/// [`Document::for_each_counter`](super::Document::for_each_counter).
pub trait Counter: Actors {}

impl<K: Key, S: Space, const TOTALS: usize> Counter for Totals<K, S, TOTALS> {}

/// The methods by which a replica retires the actors of a counter.
pub trait Actors {
    /// Returns true if the actors have permissions.
    fn is_quota(&self) -> bool;

    /// Visits each actor that the counter names, at least once. The second argument of `visit` is true for a
    /// retired actor.
    fn for_each_actor(&self, visit: &mut dyn FnMut(Actor, bool));

    /// Hash of the totals of `last` and of the earlier actors of its node. Retiring `last` adds up these
    /// totals.
    fn hash_through(&self, last: Actor) -> u64;

    /// See [`Totals::retire`].
    fn retire(&mut self, actor: Actor) -> Result<(), Full>;

    /// Renames an actor that no other state knows.
    fn rename(&mut self, from: Actor, to: Actor);

    /// Removes the totals of an actor that no other state knows.
    fn remove(&mut self, actor: Actor);
}

impl<K: Key, S: Space, const TOTALS: usize> Actors for Totals<K, S, TOTALS> {
    fn is_quota(&self) -> bool {
        K::IS_QUOTA
    }

    fn for_each_actor(&self, visit: &mut dyn FnMut(Actor, bool)) {
        let named = self.totals.iter().flat_map(|total| total.recipient().into_iter().chain([total.actor]));
        for actor in named.chain(self.retired.iter().copied()) {
            visit(actor, self.is_retired(actor));
        }
    }

    fn hash_through(&self, last: Actor) -> u64 {
        let totals = self.totals.iter().filter(|total| total.actor.node == last.node && total.actor <= last);
        totals.fold(0, |hash, total| hash ^ total.hash())
    }

    fn retire(&mut self, actor: Actor) -> Result<(), Full> {
        Self::retire(self, actor)
    }

    fn remove(&mut self, actor: Actor) {
        self.totals = S::Items::from_items(self.totals.iter().filter(|total| total.actor != actor).copied());
    }

    fn rename(&mut self, from: Actor, to: Actor) {
        self.totals = self.renamed(|actor| if actor == from { to } else { actor });
    }
}
