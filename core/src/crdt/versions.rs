//! Version vectors.

use super::{Actor, Full};
use crate::Space;
use crate::space::List;
use serde::{Deserialize, Serialize};

/// The number of changes that a state contains, for each of up to `S::PEERS` actors.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Versions<S: Space> {
    #[serde(with = "crate::space::sequence")]
    actors: S::PeerList<(Actor, u64)>,
    /// Hash of the retired actors and their totals. Those totals have no single writer that could number
    /// their changes, so they are compared by hash.
    pub(super) retired: u64,
}

impl<S: Space> Versions<S> {
    /// The number of known changes of an actor.
    pub fn get(&self, actor: Actor) -> u64 {
        self.iter().find(|(listed, _)| *listed == actor).map_or(0, |(_, version)| version)
    }

    /// All actors with at least one change, except for retired ones.
    pub fn iter(&self) -> impl Iterator<Item = (Actor, u64)> {
        self.actors.iter().copied()
    }

    /// Changes the version of an actor. An actor that is not yet listed starts at version 0.
    pub(super) fn change(&mut self, actor: Actor, change: impl Fn(u64) -> u64) -> Result<(), Full> {
        match self.actors.iter_mut().find(|(listed, _)| *listed == actor) {
            Some((_, version)) => *version = change(*version),
            None => self.actors.push((actor, change(0))).map_err(|_| Full)?,
        }
        Ok(())
    }
}

impl<S: Space> Default for Versions<S> {
    fn default() -> Self {
        Self { actors: S::PeerList::default(), retired: 0 }
    }
}

impl<S: Space> Clone for Versions<S> {
    fn clone(&self) -> Self {
        Self { actors: S::PeerList::from_items(self.iter()), retired: self.retired }
    }
}

/// The order of actors does not matter.
impl<S: Space> PartialEq for Versions<S> {
    fn eq(&self, other: &Self) -> bool {
        let is_covered =
            |ours: &Self, theirs: &Self| ours.iter().all(|(actor, version)| version <= theirs.get(actor));
        self.retired == other.retired && is_covered(self, other) && is_covered(other, self)
    }
}
