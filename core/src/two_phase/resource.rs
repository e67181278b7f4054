//! The order of the calls to a resource that prepares transactions itself, as a database does with `PREPARE
//! TRANSACTION`.
//!
//! Source: The Open Group, *Distributed Transaction Processing: The XA Specification*, 1991, section 2.3 and
//! `xa_recover`.
//!
//! # Guarantees
//!
//! - The calls for one transaction never overlap. Those for different ones may.
//! - A commit follows only a vote for which the resource has prepared the transaction.
//! - A commit or an abort is repeated until it succeeds, also after a restart.
//! - An *orphan* gets the decision of its coordinator: the resource has prepared it, but no vote is recorded.
//! - A transaction is not aborted because a log is lost or an old copy. It stays prepared if no log can
//!   decide it. The exception is a copy of the coordinator's log from a moment at which it collected the
//!   votes for that very transaction, which looks like a crash.
//!
//! # Assumptions
//!
//! A prepared transaction survives a crash of the resource. Committing or aborting one that is not prepared
//! succeeds without an effect. All nodes set [`has_resources`](super::Config::has_resources).

use super::participant::{Event, Request};
use crate::TxId;
use alloc::collections::{BTreeMap, VecDeque};

/// A call to the resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call<W> {
    /// Prepares these writes.
    Prepare(W),
    /// Commits what is prepared.
    Commit,
    /// Undoes what is prepared, if anything is.
    Abort,
}

/// Turns the events of a [`Participant`](super::Participant) into calls, and their results into its requests.
///
/// ```
/// use quorate::two_phase::participant::{Event, Request};
/// use quorate::two_phase::resource::{Call, Calls};
/// use quorate::{NodeId, TxId, TxTimestamp};
///
/// let (mut calls, tx) = (Calls::default(), TxId { coordinator: NodeId::new(1), number: 8 });
/// calls.on_event(&Event::Prepare { tx, timestamp: TxTimestamp::new(1), write_set: &100 });
/// assert_eq!(calls.next_call(), Some((tx, Call::Prepare(100))));
///
/// // The coordinator gives up meanwhile. The abort waits for the call in progress.
/// calls.on_event(&Event::Decision { tx, commit: false, write_set: &100 });
/// assert_eq!(calls.next_call(), None);
/// assert_eq!(calls.on_result(tx, true), None);
/// assert_eq!(calls.next_call(), Some((tx, Call::Abort)));
/// ```
#[derive(Debug)]
pub struct Calls<W> {
    /// Bounded by the participant, and by the number of transactions that the resource can have prepared.
    transactions: BTreeMap<TxId, Transaction<W>>,
}

/// A transaction without calls waits for its decision.
#[derive(Debug)]
struct Transaction<W> {
    calls: VecDeque<Call<W>>,
    /// The first call is in progress.
    is_running: bool,
}

impl<W: Clone> Calls<W> {
    /// Processes an event of the participant.
    pub fn on_event(&mut self, event: &Event<'_, W>) {
        match *event {
            Event::ReacquireLocks { tx, .. } => _ = self.transaction(tx),
            Event::Prepare { tx, write_set, .. } => self.push(tx, Call::Prepare(write_set.clone())),
            Event::Decision { tx, commit, .. } | Event::OrphanDecision { tx, commit } => {
                self.push(tx, if commit { Call::Commit } else { Call::Abort })
            }
            Event::Recovered | Event::HeuristicMixed { .. } => {}
        }
    }

    /// Returns the request for a transaction that the resource lists as prepared, if it may be an orphan.
    /// List them regularly, because a call that was given up may succeed later.
    pub fn on_prepared(&self, tx: TxId) -> Option<Request> {
        (!self.transactions.contains_key(&tx)).then_some(Request::Inquire(tx))
    }

    /// Reports that the participant has refused a request. No decision follows then.
    pub fn on_refusal(&mut self, request: Request) {
        if let Request::VotePrepared(tx) = request {
            self.push(tx, Call::Abort);
        }
    }

    /// The next call to begin.
    pub fn next_call(&mut self) -> Option<(TxId, Call<W>)> {
        self.transactions.iter_mut().find_map(|(tx, transaction)| {
            // Rule 2pc.resource.order: A call begins after the earlier ones of its transaction have ended.
            let call = transaction.calls.front().filter(|_| !transaction.is_running)?;
            transaction.is_running = true;
            Some((*tx, call.clone()))
        })
    }

    /// Reports the end of a call. Returns the request for the participant, if one follows. A commit or an
    /// abort that has failed is due again at once, so report a failure after a pause.
    pub fn on_result(&mut self, tx: TxId, is_ok: bool) -> Option<Request> {
        let transaction = self.transactions.get_mut(&tx).filter(|transaction| transaction.is_running)?;
        transaction.is_running = false;
        // Rule 2pc.resource.repeat: A decision stays until the resource has applied it.
        if !is_ok && !matches!(transaction.calls.front(), Some(Call::Prepare(_))) {
            return None;
        }
        let (call, is_last) = (transaction.calls.pop_front()?, transaction.calls.is_empty());
        match call {
            Call::Prepare(_) if !is_last => None,
            Call::Prepare(_) if is_ok => Some(Request::VotePrepared(tx)),
            Call::Prepare(_) => {
                // The resource may have prepared it all the same.
                transaction.calls.push_back(Call::Abort);
                Some(Request::VoteAbort(tx))
            }
            Call::Commit | Call::Abort => {
                if is_last {
                    self.transactions.remove(&tx);
                }
                matches!(call, Call::Commit).then_some(Request::Acknowledge(tx))
            }
        }
    }

    fn push(&mut self, tx: TxId, call: Call<W>) {
        self.transaction(tx).calls.push_back(call);
    }

    fn transaction(&mut self, tx: TxId) -> &mut Transaction<W> {
        self.transactions
            .entry(tx)
            .or_insert_with(|| Transaction { calls: VecDeque::new(), is_running: false })
    }
}

impl<W> Default for Calls<W> {
    fn default() -> Self {
        Self { transactions: BTreeMap::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeId, TxTimestamp};

    const TX: TxId = TxId { coordinator: NodeId::new(1), number: 8 };
    const PREPARE: Event<'_, u8> = Event::Prepare { tx: TX, timestamp: TxTimestamp::new(1), write_set: &7 };

    fn after(events: &[Event<'_, u8>]) -> Calls<u8> {
        let mut calls = Calls::default();
        events.iter().for_each(|event| calls.on_event(event));
        calls
    }

    /// Makes the next call, which is alone, and returns it with the request that follows.
    fn call(calls: &mut Calls<u8>, is_ok: bool) -> Option<(Call<u8>, Option<Request>)> {
        let (tx, call) = calls.next_call()?;
        assert_eq!(calls.next_call(), None);
        Some((call, calls.on_result(tx, is_ok)))
    }

    #[test]
    fn commit_is_repeated_and_acknowledged_once_it_succeeds() {
        let mut calls = after(&[Event::Recovered, PREPARE]);
        assert_eq!(call(&mut calls, true), Some((Call::Prepare(7), Some(Request::VotePrepared(TX)))));
        calls.on_event(&Event::Decision { tx: TX, commit: true, write_set: &7 });
        assert_eq!(call(&mut calls, false), Some((Call::Commit, None)));
        assert_eq!(call(&mut calls, true), Some((Call::Commit, Some(Request::Acknowledge(TX)))));
        assert!(calls.transactions.is_empty());
    }

    #[test]
    fn prepare_that_fails_or_whose_vote_is_refused_is_undone() {
        let mut calls = after(&[Event::Recovered, PREPARE]);
        assert_eq!(call(&mut calls, false), Some((Call::Prepare(7), Some(Request::VoteAbort(TX)))));
        calls.on_event(&PREPARE);
        assert_eq!(call(&mut calls, true), Some((Call::Abort, None)));
        assert_eq!(call(&mut calls, true), Some((Call::Prepare(7), Some(Request::VotePrepared(TX)))));
        calls.on_refusal(Request::VotePrepared(TX));
        assert_eq!(call(&mut calls, true), Some((Call::Abort, None)));
        assert!(calls.transactions.is_empty());
    }

    #[test]
    fn orphan_waits_for_the_decision_of_its_coordinator() {
        let mut calls = after(&[]);
        assert_eq!((calls.on_prepared(TX), calls.next_call()), (Some(Request::Inquire(TX)), None));
        calls.on_event(&Event::OrphanDecision { tx: TX, commit: true });
        assert_eq!(calls.on_prepared(TX), None);
        assert_eq!(call(&mut calls, true), Some((Call::Commit, Some(Request::Acknowledge(TX)))));
    }
}
