//! Synod: the rules by which a majority of acceptors chooses a value (L. Lamport, *The Part-Time Parliament*,
//! ACM TOCS 16(2), 1998; *Paxos Made Simple*, 2001).
//!
//! An [`Acceptor`] is the state of one node, or one cell of a store with compare-and-set. A [`Proposer`]
//! counts the answers to one ballot, and a [`Reader`] counts the answers to a read. None of these types sends
//! messages, waits, or writes to disk.
//!
//! ```text
//! proposer   prepare ballot --> a majority promises --> accept value --> a majority accepts: chosen
//!                  ^                                                              |
//!                  |  conflict or silence: wait, then take a higher ballot        |
//!                  '--------------------------------------------------------------'
//!                        the acceptance reserves the next ballot: skip the promises
//! ```
//!
//! The rules are safe if an acceptor keeps its state when it restarts, and answers only after the change is
//! durable. Proposers may forget everything.
//!
//! ```
//! use quorate::paxos::synod::{Acceptor, Ballot, Proposer};
//! use quorate::machine::quorum::{NodeSet, Quorum};
//!
//! let mut acceptors = [(); 3].map(|()| Acceptor::<u32>::default());
//! let mut proposer = Proposer::new(Ballot::ZERO.next(7), Quorum::new(NodeSet::first(3)));
//!
//! for (at, acceptor) in acceptors.iter_mut().enumerate() {
//!     match acceptor.prepare(proposer.ballot()) {
//!         Ok(()) => proposer.on_promise(at, acceptor.accepted(), *acceptor.value()),
//!         Err(conflict) => proposer.on_conflict(at, conflict),
//!     }
//! }
//! assert!(proposer.has_quorum(), "otherwise wait, and start again with `next_ballot`");
//!
//! proposer.propose(proposer.value() + 1);
//! for (at, acceptor) in acceptors.iter_mut().enumerate() {
//!     match acceptor.accept(proposer.ballot(), *proposer.value()) {
//!         Ok(()) => proposer.on_accepted(at),
//!         Err(conflict) => proposer.on_conflict(at, conflict),
//!     }
//! }
//! assert!(proposer.has_quorum(), "the value 1 is chosen, and stays in every later value");
//! ```

use crate::machine::quorum::{NodeSet, Quorum};
use core::fmt;
use serde::{Deserialize, Serialize};

/// The number of an attempt to choose a value. Ballots are ordered by round, then by proposer.
///
/// Two proposers should not have the same number. If they do, they can delay each other, but the rules stay
/// safe, because an acceptor promises each ballot once.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ballot(u64);

impl Ballot {
    /// Precedes all ballots: nothing is promised or accepted.
    pub const ZERO: Self = Self(0);

    /// The ballot of `proposer` in the next round. Saturates after 2^48 rounds, which no real sequence
    /// reaches. Acceptors then refuse the ballot.
    #[must_use]
    #[cfg_attr(target_pointer_width = "32", inline(never))]
    pub const fn next(self, proposer: u16) -> Self {
        // The low 16 bits are the proposer. Setting them all and adding 1 carries into the round.
        Self((self.0 | u16::MAX as u64).saturating_add(1) | proposer as u64)
    }

    pub(super) const fn from_number(number: u64) -> Self {
        Self(number)
    }

    pub(super) const fn get(self) -> u64 {
        self.0
    }

    /// The number of the round.
    pub const fn round(self) -> u64 {
        self.0 >> u16::BITS
    }

    /// The proposer that may use this ballot.
    pub const fn proposer(self) -> u16 {
        self.0 as u16
    }

    /// The next ballot of the same proposer. An acceptor that accepts this ballot also promises the returned
    /// one, so that the proposer can skip phase 1.
    #[must_use]
    pub const fn reserved(self) -> Self {
        self.next(self.proposer())
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b{}.{}", self.round(), self.proposer())
    }
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The refusal of an acceptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The ballot that the acceptor has promised. Only higher ballots can succeed.
    pub promised: Ballot,
}

/// The promise of one acceptor, and its accepted value. The state must survive a crash, and an answer must
/// not be sent before the change is durable.
///
/// The default is the state of an acceptor that was never asked. Each change raises `promised`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acceptor<V> {
    promised: Ballot,
    accepted: Ballot,
    value: V,
}

impl<V> Acceptor<V> {
    /// The acceptor with the state of its latest record.
    pub(super) const fn restore(promised: Ballot, accepted: Ballot, value: V) -> Self {
        Self { promised, accepted, value }
    }

    /// The lowest ballot that may still be accepted.
    pub const fn promised(&self) -> Ballot {
        self.promised
    }

    /// The ballot at which [`value`](Self::value) was accepted.
    pub const fn accepted(&self) -> Ballot {
        self.accepted
    }

    /// The accepted value. It may not be chosen yet.
    pub const fn value(&self) -> &V {
        &self.value
    }

    /// Phase 1: promises to accept nothing below `ballot`. The proposer needs [`accepted`](Self::accepted)
    /// and [`value`](Self::value) with the promise.
    ///
    /// # Errors
    /// An equal or higher ballot is promised.
    pub fn prepare(&mut self, ballot: Ballot) -> Result<(), Conflict> {
        // Rule synod.promise: An acceptor promises only a ballot above all earlier ones. So no ballot is
        // promised twice, even if a proposer forgets which ones it has used.
        if ballot <= self.promised {
            return Err(Conflict { promised: self.promised });
        }

        self.promised = ballot;
        Ok(())
    }

    /// Phase 2: accepts a value, and promises the [next ballot](Ballot::reserved) of its proposer. Accepts a
    /// repeated message again, without a change.
    ///
    /// # Errors
    /// A higher ballot is promised.
    pub fn accept(&mut self, ballot: Ballot, value: V) -> Result<(), Conflict> {
        if ballot == self.accepted {
            return Ok(());
        }
        // Rule synod.accept: An acceptor keeps its promise, and accepts nothing below it.
        if ballot < self.promised {
            return Err(Conflict { promised: self.promised });
        }

        *self = Self { promised: ballot.reserved(), accepted: ballot, value };
        Ok(())
    }
}

/// Acceptors that have answered yes or no.
#[derive(Clone, Copy, Debug)]
struct Tally {
    quorum: Quorum,
    yes: NodeSet,
    no: NodeSet,
}

impl Tally {
    const fn new(quorum: Quorum) -> Self {
        Self { quorum, yes: NodeSet::EMPTY, no: NodeSet::EMPTY }
    }

    /// Returns true if the acceptors that have not answered no are too few for a quorum.
    const fn is_lost(&self) -> bool {
        !self.quorum.is_met(NodeSet::first(NodeSet::MAX_NODES).difference(self.no))
    }
}

/// One ballot of a proposer. Start with [`new`](Self::new). When a majority has promised, call
/// [`propose`](Self::propose); when a majority has accepted, the value is chosen.
///
/// Acceptors are numbered from 0. Pass in only the answers to this proposer's requests of the current phase.
/// The ballot is not enough to identify them: a late answer to an earlier attempt may have the same ballot,
/// if a crash made the node forget that attempt.
#[derive(Clone, Debug)]
pub struct Proposer<V> {
    ballot: Ballot,
    is_proposing: bool,
    /// Highest ballot at which an acceptor has accepted a value.
    accepted: Ballot,
    /// In phase 1, the value that was accepted at the ballot `accepted`. In phase 2, the proposed value.
    value: V,
    tally: Tally,
    /// Highest ballot that an acceptor has promised.
    highest: Ballot,
}

impl<V> Proposer<V> {
    /// Starts phase 1 of a ballot.
    pub fn new(ballot: Ballot, quorum: Quorum) -> Self
    where
        V: Default,
    {
        let value = V::default();
        Self {
            ballot,
            is_proposing: false,
            accepted: Ballot::ZERO,
            value,
            tally: Tally::new(quorum),
            highest: ballot,
        }
    }

    /// Creates a proposer that skips phase 1. A majority must have accepted `chosen` at the ballot
    /// `accepted`, which has [reserved](Ballot::reserved) the next ballot for this proposer.
    pub const fn reserved(accepted: Ballot, quorum: Quorum, chosen: V) -> Self {
        let ballot = accepted.reserved();
        // All acceptors count as having promised, so that `has_quorum` is true.
        let yes = NodeSet::first(NodeSet::MAX_NODES);
        let tally = Tally { quorum, yes, no: NodeSet::EMPTY };
        Self { ballot, is_proposing: false, accepted, value: chosen, tally, highest: ballot }
    }

    /// The ballot for the requests of both phases.
    pub const fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// The ballot for another attempt, above all ballots that acceptors have reported.
    pub const fn next_ballot(&self) -> Ballot {
        self.highest.next(self.ballot.proposer())
    }

    /// In phase 1, once a majority has promised, the value on which the proposal must be based. In phase 2,
    /// the proposed value.
    pub const fn value(&self) -> &V {
        &self.value
    }

    /// Returns true in phase 2.
    pub const fn is_proposing(&self) -> bool {
        self.is_proposing
    }

    /// Returns true if a majority has promised the ballot, or accepted the value in phase 2.
    pub const fn has_quorum(&self) -> bool {
        self.tally.quorum.is_met(self.tally.yes)
    }

    /// Returns true if so many acceptors have refused that no majority is left. The proposed value may still
    /// be chosen, if another proposer finds it at an acceptor.
    pub const fn is_lost(&self) -> bool {
        self.tally.is_lost()
    }

    /// Counts a promise, with the value that the acceptor has accepted before.
    pub fn on_promise(&mut self, acceptor: usize, accepted: Ballot, value: V) {
        if self.is_proposing {
            return;
        }

        self.tally.yes.insert(acceptor);
        // Rule synod.value: A proposer continues from the value with the highest ballot, because that value
        // may already be chosen.
        if accepted > self.accepted {
            self.accepted = accepted;
            self.value = value;
        }
    }

    /// Starts phase 2 with this value.
    ///
    /// # Panics
    /// If no majority has promised the ballot.
    pub fn propose(&mut self, value: V) {
        assert!(!self.is_proposing && self.has_quorum(), "a majority promises before a value is proposed");

        self.is_proposing = true;
        self.value = value;
        self.tally.yes = NodeSet::EMPTY;
    }

    /// Counts an acceptance.
    pub fn on_accepted(&mut self, acceptor: usize) {
        if self.is_proposing {
            self.tally.yes.insert(acceptor);
        }
    }

    /// Counts a refusal.
    pub fn on_conflict(&mut self, acceptor: usize, conflict: Conflict) {
        self.highest = self.highest.max(conflict.promised);
        // A duplicated `Prepare` conflicts with the promise that the acceptor made for the first copy. A
        // conflict with this proposer's own ballot therefore does not count as a refusal.
        if conflict.promised != self.ballot {
            self.tally.no.insert(acceptor);
        }
    }
}

/// A read, which changes nothing at the acceptors. It succeeds if a majority names the same ballot.
#[derive(Clone, Debug)]
pub struct Reader<V> {
    accepted: Ballot,
    value: V,
    tally: Tally,
}

impl<V: Default> Reader<V> {
    /// Starts a read.
    pub fn new(quorum: Quorum) -> Self {
        Self { accepted: Ballot::ZERO, value: V::default(), tally: Tally::new(quorum) }
    }

    /// Counts the state of an acceptor, which must be durable and not older than the read.
    pub fn on_answer(&mut self, acceptor: usize, accepted: Ballot, value: V) {
        if accepted > self.accepted {
            // The acceptors that reported the previous highest ballot now count as disagreeing.
            self.tally.no = self.tally.no.union(self.tally.yes);
            self.tally.yes = NodeSet::EMPTY;
            self.accepted = accepted;
            self.value = value;
        }

        let is_highest = accepted == self.accepted;
        let voters = if is_highest { &mut self.tally.yes } else { &mut self.tally.no };
        voters.insert(acceptor);
    }

    /// The chosen value. `None` while it is not certain: an acceptor may have a value that is not chosen yet.
    pub fn chosen(&self) -> Option<&V> {
        // Rule synod.read: A value is read only if a majority has accepted its ballot. Otherwise a later read
        // could return an older value.
        self.tally.quorum.is_met(self.tally.yes).then_some(&self.value)
    }

    /// Returns true if the acceptors disagree. Read again, or choose the value again with a [`Proposer`].
    pub const fn is_lost(&self) -> bool {
        self.tally.is_lost()
    }

    /// Returns true if a majority has answered, whether or not the answers agree.
    pub const fn is_answered(&self) -> bool {
        self.tally.quorum.is_met(self.tally.yes.union(self.tally.no))
    }
}

#[cfg(test)]
mod tests {
    extern crate std;
    use super::*;
    use crate::Rng;
    use std::vec::Vec;

    /// The value lists all changes that it includes, so each chosen value has to extend the previous one.
    type History = Vec<u64>;

    enum Message {
        Prepare(Ballot),
        Accept(Ballot, History),
        Promise(Ballot, History),
        Accepted,
        Conflict(Conflict),
    }

    /// Three acceptors, and clients over a network that loses, repeats and reorders messages.
    struct Cluster {
        rng: Rng,
        acceptors: [Acceptor<History>; 3],
        clients: Vec<(u64, Proposer<History>)>,
        /// Messages with the client, the number of its request, and the acceptor.
        network: Vec<(usize, u64, usize, Message)>,
        last_request: u64,
        chosen: Vec<History>,
    }

    impl Cluster {
        fn new(seed: u64) -> Self {
            let mut cluster = Self {
                rng: Rng::new(seed),
                acceptors: Default::default(),
                clients: Vec::new(),
                network: Vec::new(),
                last_request: 0,
                chosen: Vec::new(),
            };

            // The first two proposers have the same number.
            for (client, number) in [7, 7, 8].into_iter().enumerate() {
                let proposer = Proposer::new(Ballot::ZERO.next(number), Quorum::new(NodeSet::first(3)));
                cluster.clients.push((0, proposer));
                cluster.send(client);
            }
            cluster
        }

        fn send(&mut self, client: usize) {
            self.last_request += 1;
            let (request, proposer) = &mut self.clients[client];
            *request = self.last_request;

            for acceptor in 0..3 {
                let message = if proposer.is_proposing() {
                    Message::Accept(proposer.ballot(), proposer.value().clone())
                } else {
                    Message::Prepare(proposer.ballot())
                };
                self.network.push((client, *request, acceptor, message));
            }
        }

        fn step(&mut self) {
            let client = self.rng.below(3) as usize;
            match self.rng.below(40) {
                0 => {
                    // A client that restarts has forgotten the ballots that it has seen.
                    let proposer = &self.clients[client].1;
                    let forgets = self.rng.below(3) == 0;
                    let first = Ballot::ZERO.next(proposer.ballot().proposer());
                    let ballot = if forgets { first } else { proposer.next_ballot() };
                    self.clients[client].1 = Proposer::new(ballot, Quorum::new(NodeSet::first(3)));
                    self.send(client);
                }
                1..4 if !self.network.is_empty() => {
                    let lost = self.rng.below(self.network.len() as u64) as usize;
                    self.network.swap_remove(lost);
                }
                _ if !self.network.is_empty() => self.deliver(),
                _ => {}
            }
        }

        fn deliver(&mut self) {
            let at = self.rng.below(self.network.len() as u64) as usize;
            let (client, request, acceptor, message) = self.network.swap_remove(at);
            let cell = &mut self.acceptors[acceptor];

            let result = match message {
                Message::Prepare(ballot) => {
                    if self.rng.below(8) == 0 {
                        self.network.push((client, request, acceptor, Message::Prepare(ballot)));
                    }
                    cell.prepare(ballot).map(|()| Message::Promise(cell.accepted(), cell.value().clone()))
                }
                Message::Accept(ballot, value) => {
                    if self.rng.below(8) == 0 {
                        self.network.push((
                            client,
                            request,
                            acceptor,
                            Message::Accept(ballot, value.clone()),
                        ));
                    }
                    cell.accept(ballot, value).map(|()| Message::Accepted)
                }
                answer => return self.on_answer(client, request, acceptor, answer),
            };

            self.network.push((client, request, acceptor, result.unwrap_or_else(Message::Conflict)));
        }

        fn on_answer(&mut self, client: usize, request: u64, acceptor: usize, answer: Message) {
            let (current, proposer) = &mut self.clients[client];
            if *current != request {
                return;
            }

            match answer {
                Message::Promise(accepted, value) => proposer.on_promise(acceptor, accepted, value),
                Message::Accepted => proposer.on_accepted(acceptor),
                Message::Conflict(conflict) => proposer.on_conflict(acceptor, conflict),
                Message::Prepare(_) | Message::Accept(..) => {}
            }
            if !proposer.has_quorum() {
                return;
            }

            let mut value = proposer.value().clone();
            if proposer.is_proposing() {
                self.chosen.push(value.clone());
                value.push(request);
                *proposer =
                    Proposer::reserved(proposer.ballot(), Quorum::new(NodeSet::first(3)), value.clone());
            }
            value.push(request);
            proposer.propose(value);
            self.send(client);
        }

        /// Reads from random acceptors. A read that succeeds must return the latest chosen value, or a later
        /// one.
        fn read(&mut self) -> Option<History> {
            let mut reader = Reader::new(Quorum::new(NodeSet::first(3)));
            for _ in 0..2 {
                let acceptor = self.rng.below(3) as usize;
                let cell = &self.acceptors[acceptor];
                reader.on_answer(acceptor, cell.accepted(), cell.value().clone());
            }
            reader.chosen().cloned()
        }
    }

    #[test]
    fn chosen_values_continue_each_other() {
        let mut longest = 0;
        for seed in 0..2_000 {
            let mut cluster = Cluster::new(seed);
            for _ in 0..400 {
                cluster.step();
                if let Some(value) = cluster.read() {
                    assert!(cluster.chosen.iter().all(|chosen| value.starts_with(chosen)), "seed {seed}");
                    cluster.chosen.push(value);
                }
            }

            cluster.chosen.sort_by_key(Vec::len);
            assert!(cluster.chosen.is_sorted_by(|earlier, later| later.starts_with(earlier)), "seed {seed}");
            longest = longest.max(cluster.chosen.last().map_or(0, Vec::len));
        }
        assert!(longest > 10, "only {longest} changes in the longest run");
    }

    #[test]
    fn ballots_are_ordered_by_round_and_saturate() {
        let first = Ballot::ZERO.next(9);
        assert!(first < first.next(1) && Ballot::ZERO.next(8) < first);
        assert_eq!((first.proposer(), first.reserved().proposer()), (9, 9));

        let last = Ballot(u64::MAX);
        assert_eq!(last.next(3), last);
        assert!(Acceptor { promised: last, accepted: last, value: () }.prepare(last.next(3)).is_err());
    }

    #[test]
    fn proposer_is_lost_when_a_majority_refuses() {
        let mut proposer = Proposer::<()>::new(Ballot::ZERO.next(1), Quorum::new(NodeSet::first(3)));
        let conflict = Conflict { promised: Ballot::ZERO.next(2) };

        proposer.on_conflict(0, Conflict { promised: proposer.ballot() });
        proposer.on_conflict(1, conflict);
        assert!(!proposer.is_lost(), "the first refused a repeated message only");

        proposer.on_conflict(0, conflict);
        assert!(proposer.is_lost() && proposer.next_ballot() > conflict.promised);
    }
}
