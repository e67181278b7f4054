//! Messages and records.

use super::Register;
use crate::Space;
use crate::StoreOwner;
use crate::paxos::synod::{Acceptor, Ballot, Conflict};
use crate::space::List;
use core::fmt;

/// A message between two nodes.
#[derive(Clone, Debug)]
pub enum Message<V, S: Space> {
    /// To an acceptor.
    Request {
        /// Random number that the answer repeats.
        id: u64,
        /// Number of the register.
        register: u16,
        /// The request. A ballot in it has to belong to the sender.
        request: AcceptorRequest<V, S>,
    },
    /// From an acceptor.
    Answer {
        /// ID of the request.
        id: u64,
        /// The answer. It is ignored unless `id` belongs to the latest request of an operation.
        answer: Answer<V, S>,
    },
}

/// A request to an acceptor.
#[derive(Clone, Debug)]
pub enum AcceptorRequest<V, S: Space> {
    /// Asks for the accepted value, and changes nothing.
    Read,
    /// Phase 1: asks for a promise.
    Prepare(Ballot),
    /// Phase 2: proposes a value.
    Accept(Ballot, Contents<V, S>),
}

impl<V, S: Space> AcceptorRequest<V, S> {
    pub(super) const fn ballot(&self) -> Option<Ballot> {
        match *self {
            Self::Read => None,
            Self::Prepare(ballot) | Self::Accept(ballot, _) => Some(ballot),
        }
    }
}

/// The answer of an acceptor. The state that it reports is durable.
#[derive(Clone, Debug)]
pub enum Answer<V, S: Space> {
    /// The accepted value and its ballot. In reply to `Prepare`, this is also the promise.
    Contents(Ballot, Contents<V, S>),
    /// The proposed value is accepted.
    Accepted,
    /// A higher ballot is promised.
    Conflict(Conflict),
}

/// The value of a register, and the latest change of each node that the value includes.
pub struct Contents<V, S: Space> {
    pub(super) value: V,
    /// For each node, the ballot of its latest change that `value` includes. A proposer that missed the
    /// answers looks for its ballot here, to learn whether its change took effect.
    pub(super) changes: S::PeerList<Ballot>,
}

impl<V, S: Space> Contents<V, S> {
    /// The application's part of the contents.
    pub const fn value(&self) -> &V {
        &self.value
    }

    /// Returns true if the value includes the change that was proposed at `ballot`, and no later change of
    /// the same proposer.
    pub fn contains(&self, ballot: Ballot) -> bool {
        self.changes.contains(&ballot)
    }

    /// Replaces the value, and records `ballot` as the latest change of its proposer.
    pub(super) fn update(&mut self, ballot: Ballot, value: V) {
        self.value = value;

        let is_same_proposer = |change: &&mut Ballot| change.proposer() == ballot.proposer();
        if let Some(change) = self.changes.iter_mut().find(is_same_proposer) {
            *change = ballot;
            return;
        }

        // The list can be full only if it still has the ballot of a node that has left the cluster. The new
        // ballot then replaces the oldest one.
        let is_full = self.changes.push(ballot).is_err();
        if is_full && let Some(oldest) = self.changes.iter_mut().min() {
            *oldest = ballot;
        }
    }
}

impl<V: Default, S: Space> Default for Contents<V, S> {
    fn default() -> Self {
        Self { value: V::default(), changes: Default::default() }
    }
}

impl<V: Clone, S: Space> Clone for Contents<V, S> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), changes: List::from_items(self.changes.iter().copied()) }
    }
}

impl<V: fmt::Debug, S: Space> fmt::Debug for Contents<V, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?}", self.value, self.changes)
    }
}

/// The state of consecutive registers: one register after a change, or all registers for a checkpoint. The
/// latest record of a register replaces the earlier ones.
pub struct Record<'a, V, S: Space> {
    pub(super) owner: StoreOwner,
    pub(super) first: usize,
    pub(super) registers: &'a [Register<V, S>],
    /// True if the record contains all registers, so that earlier records are obsolete.
    pub is_checkpoint: bool,
}

impl<V, S: Space> Record<'_, V, S> {
    /// Calls `visit` with the number of each register, and what its acceptor has promised and accepted.
    pub fn for_each(&self, mut visit: impl FnMut(u16, &Acceptor<Contents<V, S>>)) {
        for (offset, register) in self.registers.iter().enumerate() {
            visit((self.first + offset) as u16, &register.acceptor);
        }
    }
}

impl<V: fmt::Debug, S: Space> fmt::Debug for Record<'_, V, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = f.debug_map();
        self.for_each(|register, acceptor| {
            map.entry(&register, acceptor);
        });
        map.finish()
    }
}
