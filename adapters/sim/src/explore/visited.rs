//! The visited states, in the order in which the search reached them.

use super::hash_of;
use super::node::Step;
use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::ops::Index;
use std::rc::Rc;

/// Maximum number of nodes in a search.
pub(super) const MAX_NODES: usize = 5;

/// The end of a list of positions.
const END: u32 = u32::MAX;

/// A state of the cluster, except for the messages in flight.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct State {
    /// Numbers of the nodes' states.
    pub(super) nodes: [u32; MAX_NODES],
    /// Hash of the workload.
    pub(super) workload: u64,
    pub(super) timeouts: u8,
    pub(super) requests: u8,
    pub(super) restarts: u8,
    /// Number of nodes that have taken a step since all have started.
    pub(super) active_nodes: u8,
}

/// A state, and the last step of the shortest schedule that leads to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reached {
    pub(super) state: State,
    /// Number of the set of messages in flight.
    pub(super) in_flight: u32,
    /// Position of the state before the step. The first state refers to itself.
    pub(super) previous: u32,
    pub(super) step: Step,
}

#[derive(Debug, Default)]
pub(super) struct Visited {
    reached: Vec<Reached>,
    /// For each state the position of an earlier one that differs in the messages in flight only.
    earlier: Vec<u32>,
    /// Position of the latest of these, by the hash of [`State`].
    latest: HashMap<u64, u32>,
}

impl Visited {
    pub(super) fn len(&self) -> usize {
        self.reached.len()
    }

    /// Position of the last state.
    pub(super) fn last(&self) -> u32 {
        self.reached.len() as u32 - 1
    }

    pub(super) fn get(&self, at: u32) -> &Reached {
        &self.reached[at as usize]
    }

    /// Loses all messages in flight in the last state. `none` is the number of the empty set.
    pub(super) fn lose_messages(&mut self, none: u32) {
        if let Some(last) = self.reached.last_mut() {
            last.in_flight = none;
        }
    }

    /// Adds a state, unless a known one differs from it only by more messages in flight. Since messages can
    /// be lost, its successors include those of the new one.
    pub(super) fn insert(&mut self, reached: Reached, sets: &Numbered<[u32]>) {
        let latest = self.latest.entry(hash_of(&reached.state)).or_insert(END);
        let mut known = *latest;
        while known != END {
            if is_subset(&sets[reached.in_flight], &sets[self.reached[known as usize].in_flight]) {
                return;
            }
            known = self.earlier[known as usize];
        }
        self.earlier.push(std::mem::replace(latest, self.reached.len() as u32));
        self.reached.push(reached);
    }
}

/// Compares sorted lists.
fn is_subset(some: &[u32], all: &[u32]) -> bool {
    let mut rest = all.iter();
    some.len() <= all.len() && some.iter().all(|item| rest.any(|other| other == item))
}

/// Distinct items, by number.
#[derive(Debug)]
pub(super) struct Numbered<T: ?Sized> {
    items: Vec<Rc<T>>,
    numbers: HashMap<Rc<T>, u32>,
}

impl<T: ?Sized + Eq + Hash> Numbered<T> {
    /// An empty list. Its first item gets the number 0.
    pub(super) fn new() -> Self {
        Self { items: Vec::new(), numbers: HashMap::new() }
    }

    /// Equal items have the same number.
    pub(super) fn number_of(&mut self, item: impl Borrow<T> + Into<Rc<T>>) -> u32 {
        if let Some(&number) = self.numbers.get(item.borrow()) {
            return number;
        }
        let (item, number) = (item.into(), self.items.len() as u32);
        self.items.push(Rc::clone(&item));
        self.numbers.insert(item, number);
        number
    }
}

impl<T: ?Sized> Index<u32> for Numbered<T> {
    type Output = T;

    fn index(&self, number: u32) -> &T {
        &self.items[number as usize]
    }
}
