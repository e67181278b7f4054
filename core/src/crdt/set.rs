//! An observed-remove set.

use super::{Actor, Full, Versions};
use crate::Space;
use crate::space::{List, retain};
use core::fmt::Debug;
use serde::{Deserialize, Serialize};

/// Identifies one change: its actor and its number. An element carries the dot of its last addition.
type Dot = (Actor, u64);

/// Set without tombstones. If one node adds an element while another removes it, the addition wins.
///
/// ```
/// use quorate::crdt::{Actor, OrSet};
/// use quorate::{NodeId, space::Fixed};
///
/// let [a, b] = [1, 2].map(|id| Actor { node: NodeId::new(id), incarnation: 1 });
/// let mut here = OrSet::<&str, Fixed, 8>::default();
/// let mut there = OrSet::default();
/// here.insert(a, "pump")?;
/// there.merge(&here)?;
/// there.remove(b, &"pump")?;
/// here.insert(a, "valve")?;
/// here.merge(&there.delta_since(&here.versions()))?;
/// assert_eq!(here.iter().collect::<Vec<_>>(), [&"valve"]);
/// # Ok::<(), quorate::crdt::Full>(())
/// ```
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound(serialize = "E: Serialize + Debug", deserialize = "E: Deserialize<'de> + Debug"))]
pub struct OrSet<E: Debug, S: Space, const ELEMENTS: usize> {
    #[serde(with = "crate::space::sequence")]
    elements: S::Items<(Dot, E), ELEMENTS>,
    /// This state has seen every change (dot) up to these versions, except the dots in `unknown`. If a dot
    /// was seen but is not in `elements`, its element was removed.
    versions: Versions<S>,
    /// Dots about which this state says nothing. A delta lists here the elements that its recipient already
    /// has, so that their absence does not count as a removal.
    #[serde(with = "crate::space::sequence")]
    unknown: S::Items<Dot, ELEMENTS>,
}

impl<E: Debug, S: Space, const ELEMENTS: usize> Default for OrSet<E, S, ELEMENTS> {
    fn default() -> Self {
        Self { elements: S::Items::default(), versions: Versions::default(), unknown: S::Items::default() }
    }
}

impl<E, S, const ELEMENTS: usize> OrSet<E, S, ELEMENTS>
where
    E: Clone + Debug + PartialEq,
    S: Space,
{
    /// Adds an element. Even if the element is already in the set, this addition wins over a concurrent
    /// removal.
    ///
    /// # Errors
    /// There is no space for the element or for another actor.
    pub fn insert(&mut self, actor: Actor, element: E) -> Result<(), Full> {
        if self.elements.len() == ELEMENTS && !self.contains(&element) {
            return Err(Full);
        }

        let dot = self.next_dot(actor)?;
        retain(&mut self.elements, |(_, other)| *other != element);
        self.elements.push((dot, element)).map_err(|_| Full)
    }

    /// Removes an element. Returns whether it was in the set.
    ///
    /// # Errors
    /// There is no space for another actor.
    pub fn remove(&mut self, actor: Actor, element: &E) -> Result<bool, Full> {
        let is_present = self.contains(element);
        if is_present {
            // The removal consumes a dot, so that the versions change and peers ask for the new state.
            self.next_dot(actor)?;
            retain(&mut self.elements, |(_, other)| other != element);
        }
        Ok(is_present)
    }

    /// Returns true if the element is in the set.
    pub fn contains(&self, element: &E) -> bool {
        self.elements.iter().any(|(_, other)| other == element)
    }

    /// Iterates over the elements. An element that several nodes have added concurrently occurs several
    /// times.
    pub fn iter(&self) -> impl Iterator<Item = &E> {
        self.elements.iter().map(|(_, element)| element)
    }

    /// The versions that this state contains.
    pub fn versions(&self) -> Versions<S> {
        let mut versions = self.versions.clone();
        for &(actor, number) in self.unknown.iter() {
            // A version covers all dots up to its number, so it has to stay below each unknown dot.
            let lowered = versions.change(actor, |version| version.min(number - 1));
            assert!(lowered.is_ok(), "the actor of a dot has a version");
        }
        versions
    }

    /// The changes that a state with these versions lacks. The delta has a dot for each element, but omits
    /// the elements that the recipient already has.
    pub fn delta_since(&self, versions: &Versions<S>) -> Self {
        let recipient_knows = |dot: &Dot| dot.1 <= versions.get(dot.0);
        let known_dots = || self.elements.iter().map(|(dot, _)| *dot).filter(recipient_knows);

        // If the dots do not all fit into `unknown`, the delta repeats the elements instead.
        let dots_fit = self.unknown.len() + known_dots().count() <= ELEMENTS;
        let is_left_out = |dot: &Dot| dots_fit && recipient_knows(dot);

        Self {
            elements: S::Items::from_items(
                self.elements.iter().filter(|(dot, _)| !is_left_out(dot)).cloned(),
            ),
            versions: self.versions.clone(),
            unknown: S::Items::from_items(
                self.unknown.iter().copied().chain(known_dots().filter(is_left_out)),
            ),
        }
    }

    /// Adds the changes of another state or delta.
    ///
    /// # Errors
    /// There is no space for all elements and actors. The set is unchanged.
    pub fn merge(&mut self, delta: &Self) -> Result<(), Full> {
        let mut versions = self.versions.clone();
        for (actor, version) in delta.versions.iter() {
            versions.change(actor, |local_version| local_version.max(version))?;
        }
        let unknown = self.unknown_after_merge(delta)?;

        // Rule crdt.set.removed: An element is removed if the other state knows its dot but no longer has it.
        let is_retained =
            |(dot, _): &&(Dot, E)| !delta.knows(dot) || delta.elements.iter().any(|(other, _)| other == dot);
        // Rule crdt.set.added: An element is added unless it was removed here.
        let is_added = |(dot, _): &&(Dot, E)| !self.knows(dot);
        let merged =
            || self.elements.iter().filter(is_retained).chain(delta.elements.iter().filter(is_added));
        if merged().count() > ELEMENTS {
            return Err(Full);
        }

        self.elements = S::Items::from_items(merged().cloned());
        self.versions = versions;
        self.unknown = unknown;
        Ok(())
    }

    /// The dots that neither this state nor `delta` knows.
    fn unknown_after_merge(&self, delta: &Self) -> Result<S::Items<Dot, ELEMENTS>, Full> {
        let unknown_here = self.unknown.iter().filter(|dot| !delta.knows(dot));
        // A dot above the versions of its own delta is malformed, and is ignored.
        let unknown_in_delta = delta.unknown.iter().filter(|dot| {
            dot.1 <= delta.versions.get(dot.0) && !self.knows(dot) && !self.unknown.contains(dot)
        });

        let mut unknown = S::Items::default();
        for dot in unknown_here.chain(unknown_in_delta) {
            unknown.push(*dot).map_err(|_| Full)?;
        }
        Ok(unknown)
    }

    /// Returns true if this state has seen the change that `dot` identifies.
    fn knows(&self, dot: &Dot) -> bool {
        dot.1 <= self.versions.get(dot.0) && !self.unknown.contains(dot)
    }

    fn next_dot(&mut self, actor: Actor) -> Result<Dot, Full> {
        let number = self.versions.get(actor) + 1;
        self.versions.change(actor, |_| number)?;
        Ok((actor, number))
    }
}
