//! Atomic commit as a plain value: a transaction commits when all participants have voted yes in a register.
//!
//! Two-phase commit blocks when its coordinator fails, because only the coordinator knows the decision. Here
//! the decision is in a register, which any majority of the nodes can complete and read. This is Paxos Commit
//! (J. Gray, L. Lamport, *Consensus on Transaction Commit*, ACM TODS 31(1), 2006) with one instance of Paxos
//! for all votes.
//!
//! ```text
//!                    Yes, not from all
//!                    .--------------.
//!                    v              |
//!   earlier ended -> undecided -----'---- Yes, now from all --> committed
//!                    |
//!                    '------------------- No -----------------> aborted
//! ```
//!
//! A register belongs to one coordinator, which numbers its transactions from 1. The coordinator sends the
//! operations of a transaction to the participants. Each participant:
//!
//! 1. makes its operations durable and keeps its locks, so that it can commit whatever happens;
//! 2. votes. The coordinator may also collect the votes, and write them at once;
//! 3. reads the register until it holds a [decision](Transactions::decision). After a timeout the participant
//!    votes no instead. That vote aborts the transaction if it is still undecided, and returns the decision
//!    in either case.
//!
//! The coordinator must never reuse a number for other operations, not even after a restart. Either it stores
//! the number before it sends the operations, or it first votes no in the undecided transaction.
//!
//! A participant votes at most once in each transaction, and only after it knows the decision on the previous
//! one. All transactions of a register have the same participants. Either a node that has nothing to do in a
//! transaction votes yes, or the coordinator uses a separate register for each set of participants.
//!
//! ```
//! use quorate::textbook::paxos_commit::{Transactions, Vote};
//! use quorate::paxos::Change;
//!
//! let yes = |participant: u32| Vote::Yes { transaction: 1, participants: 1 << participant, all: 0b11 };
//! let one = yes(0).apply(&Transactions::default()).expect("it is undecided");
//! assert_eq!(one.decision(1), None);
//! let both = yes(1).apply(&one).expect("it is undecided");
//! assert_eq!(both.decision(1), Some(true));
//! assert_eq!(Vote::No { transaction: 1 }.apply(&both), None, "a decision is final");
//! ```

use crate::paxos::Change;
use serde::{Deserialize, Serialize};

/// The state of one coordinator's transactions. Only the latest transaction is undecided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transactions {
    /// Number of the last decided transaction. The next one is undecided.
    pub decided: u64,
    /// Number of the last committed transaction.
    pub committed: u64,
    /// The participants that have voted yes in the undecided transaction, one bit each.
    pub yes: u32,
}

impl Transactions {
    /// The decision on a transaction, true for commit. `None` if it is undecided, or if a later one has
    /// committed.
    ///
    /// A participant that still waits for a decision cannot miss it, because no later transaction commits
    /// without that participant's vote.
    pub const fn decision(&self, transaction: u64) -> Option<bool> {
        // Rule paxos.commit.known: Decisions before the last commit are forgotten, and must not be mistaken
        // for aborts.
        if self.committed <= transaction && transaction <= self.decided {
            Some(transaction == self.committed)
        } else {
            None
        }
    }
}

/// A vote in the undecided transaction. A vote in any other transaction has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vote {
    /// Some participants can commit, whatever happens.
    Yes {
        /// Number of the transaction.
        transaction: u64,
        /// The participants that vote yes, one bit each.
        participants: u32,
        /// All participants, the same in each transaction of the register.
        all: u32,
    },
    /// A participant cannot commit, or has waited too long for the decision.
    No {
        /// Number of the transaction.
        transaction: u64,
    },
}

impl Change for Vote {
    type Value = Transactions;

    fn apply(&self, value: &Transactions) -> Option<Transactions> {
        let (Self::Yes { transaction, .. } | Self::No { transaction }) = *self;
        // Rule paxos.commit.final: A decision is final.
        if transaction != value.decided.saturating_add(1) {
            return None;
        }

        let aborted = Transactions { decided: transaction, yes: 0, ..*value };
        let Self::Yes { participants, all, .. } = *self else { return Some(aborted) };

        let yes = value.yes | participants;
        // Rule paxos.commit.all: A transaction commits only if all participants have voted yes.
        let is_complete = yes & all == all;
        let committed = Transactions { committed: transaction, ..aborted };
        Some(if is_complete { committed } else { Transactions { yes, ..*value } })
    }
}

#[cfg(test)]
mod tests {
    extern crate std;
    use super::*;
    use crate::Rng;
    use std::collections::BTreeSet;

    #[test]
    fn forgotten_commit_is_not_taken_for_an_abort() {
        // Against the rules, the second transaction has other participants.
        let votes = [(1, 0b001, 0b011), (1, 0b010, 0b011), (2, 0b010, 0b110), (2, 0b100, 0b110)];
        let value = votes.iter().fold(Transactions::default(), |value, &(transaction, participants, all)| {
            Vote::Yes { transaction, participants, all }.apply(&value).expect("it is undecided")
        });
        assert_eq!((value.decision(1), value.decision(2)), (None, Some(true)));
    }

    /// Votes in decided, present and future transactions, in any order.
    #[test]
    fn decision_is_final_and_needs_all_votes_to_commit() {
        let mut commits = 0;
        for seed in 0..500 {
            let mut rng = Rng::new(seed);
            let mut value = Transactions::default();
            let mut voted = BTreeSet::new();
            for _ in 0..100 {
                let transaction = value.decided + rng.below(3);
                let participant = rng.below(3);
                let vote = if rng.below(8) == 0 {
                    Vote::No { transaction }
                } else {
                    voted.insert((transaction, participant));
                    Vote::Yes { transaction, participants: 1 << participant, all: 0b111 }
                };

                let before = value;
                value = vote.apply(&before).unwrap_or(before);

                assert!(value == before || transaction == before.decided + 1, "a decision is final");
                assert!(value.decided - before.decided <= 1 && value.committed >= before.committed);
                if value.committed > before.committed {
                    let votes = voted.iter().filter(|(transaction, _)| *transaction == value.committed);
                    assert_eq!((votes.count(), value.committed), (3, before.decided + 1), "seed {seed}");
                    commits += 1;
                }
            }
        }
        assert!(commits > 1_000, "only {commits} transactions committed");
    }
}
