//! Checks the outputs of a node against its received messages and durable records.

use super::super::Operations;
use super::application::ParticipantState;
use super::{History, ME};
use quorate::codec::decode;
use quorate::two_phase::coordinator::{self, Outcome};
use quorate::two_phase::{Message, PrepareId, Record, Vote, participant};
use quorate::{NodeId, TxId};

/// A fact in a record that other nodes rely on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DurableFact {
    NumbersReserved(u64),
    Committed(TxId),
    Prepared(TxId, PrepareId),
    HeuristicDecision(TxId),
    Ended(TxId),
}

pub(super) fn facts(record: &Record<'_, Operations>, facts: &mut Vec<DurableFact>) {
    match *record {
        Record::NumbersReserved { below } => facts.push(DurableFact::NumbersReserved(below)),
        Record::Committed { tx, .. } => facts.push(DurableFact::Committed(tx)),
        Record::Prepared { tx, prepare_id, .. } => facts.push(DurableFact::Prepared(tx, prepare_id)),
        Record::HeuristicDecision { tx, .. } => facts.push(DurableFact::HeuristicDecision(tx)),
        Record::End { tx } | Record::OnePhaseCommitted { tx } | Record::VotedAbort { tx } => {
            facts.push(DurableFact::Ended(tx))
        }
        Record::AppliedThrough { .. } => {}
        Record::Checkpoint(ref records) => records.for_each(&mut |record| self::facts(&record, facts)),
    }
}

impl History {
    /// Returns true if the node has the receipt for a record with this fact.
    fn is_confirmed_durable(&self, log: usize, is: impl Fn(&DurableFact) -> bool) -> bool {
        let sure = self.entries.iter().take(self.confirmed_through[log]).filter(|entry| entry.log == log);
        sure.flat_map(|entry| &entry.facts).any(is)
    }

    pub(super) fn check_message(&mut self, to: NodeId, message: &Message<'_, Operations>, bytes: &[u8]) {
        assert!(to != ME, "a node sends no message to itself");
        let tx = message.tx();
        if let Message::Vote { vote: Vote::Prepared(_), .. } = message {
            let mut rest = bytes;
            let numbers: [u64; 5] = decode(&mut rest).expect("a vote contains numbers only");
            self.received.iter_mut().filter(|(known, _)| *known == tx).for_each(|(_, of)| *of = numbers[4]);
        }
        if self.has_foreign_disk {
            return;
        }
        assert!([2, 3].contains(&to.get()), "messages go to peers");
        match *message {
            Message::Prepare { .. } => {
                let is_used = |fact: &DurableFact| {
                    matches!(
                        fact,
                        DurableFact::NumbersReserved(through) if *through > tx.number
                    )
                };
                assert!(
                    self.is_confirmed_durable(0, is_used),
                    "{tx} is named before it is durable that it may be"
                );
                let incarnation = *self.named_in.entry(tx).or_insert(self.incarnation);
                assert_eq!(incarnation, self.incarnation, "{tx} begins twice");
            }
            Message::Vote { vote: Vote::Prepared(promise), .. } => {
                let is_it = |fact: &DurableFact| *fact == DurableFact::Prepared(tx, promise);
                assert!(self.is_confirmed_durable(1, is_it), "a yes in {tx} before it is durable");
            }
            Message::Vote { vote: Vote::ReadOnly, .. } => {
                let of = PrepareId::default();
                let is_it = |fact: &DurableFact| {
                    [DurableFact::Prepared(tx, of), DurableFact::Ended(tx)].contains(fact)
                };
                assert!(
                    self.is_confirmed_durable(1, is_it),
                    "{tx} holds its reads before the vote is durable"
                );
            }
            Message::Vote { vote: Vote::Abort, .. } => {
                // The reply can precede the notification, because the node may just have received the
                // decision.
                let is_over = match self.states.get(&tx) {
                    None | Some(ParticipantState::Preparing | ParticipantState::Released) => true,
                    Some(ParticipantState::Prepared) => self.is_decided(tx, false),
                    Some(ParticipantState::PreparedReadOnly) => self.is_ended(tx),
                    Some(ParticipantState::Committing) => false,
                };
                assert!(is_over, "an abort vote for {tx} after a yes vote");
            }
            Message::Decision { commit: true, prepare_id, .. } if tx.coordinator == ME => {
                let is_it = prepare_id == PrepareId::default()
                    || self.is_confirmed_durable(0, |fact| *fact == DurableFact::Committed(tx));
                assert!(is_it, "{tx} is decided before it is durable");
            }
            Message::Decision { commit, .. } if tx.coordinator != ME => {
                let is_it = |fact: &DurableFact| *fact == DurableFact::Ended(tx);
                // A refusal has to be durable only while the coordinator can still decide otherwise.
                let has_ended = self.ended_below.get(&tx.coordinator).is_some_and(|below| tx.number < *below);
                let is_refused =
                    !commit && (self.is_confirmed_durable(1, is_it) || has_ended && self.facts().any(is_it));
                assert!(
                    is_refused || self.received_decisions.contains(&(tx, commit)),
                    "{tx} is decided by who only takes part"
                );
            }
            Message::Ack { commit: true, .. } if !self.heuristic.contains(&tx) => {
                assert!(self.states.get(&tx) != Some(&ParticipantState::Committing), "{tx} is not complete");
                let is_old = self.committed_earlier.contains(&tx) || !self.finished.contains_key(&tx);
                assert!(is_old || self.is_finished(tx), "{tx} is acknowledged before it is durable");
            }
            Message::Decision { .. }
            | Message::Ack { .. }
            | Message::DecisionRequest { .. }
            | Message::Wound { .. } => {}
        }
    }

    pub(super) fn on_coordinator(&mut self, event: &coordinator::Event) {
        match *event {
            coordinator::Event::Ended { tx, outcome, .. } => {
                let is_begun = self.begun.contains(&tx);
                let is_news = self.ended.insert(tx);
                if self.has_foreign_disk {
                    return;
                }
                assert!(is_begun && is_news, "{tx} ends once, in the incarnation in which it began");
                let is_it = |fact: &DurableFact| *fact == DurableFact::Committed(tx);
                match outcome {
                    Outcome::Committed => {
                        let is_recorded = self.facts().any(is_it);
                        assert!(
                            !is_recorded || self.is_confirmed_durable(0, is_it),
                            "the outcome of {tx} is reported before it is durable"
                        );
                        assert!(
                            is_recorded || self.needs_no_record(tx),
                            "the outcome of {tx} is reported but not recorded"
                        );
                    }
                    // The outcome can become known later.
                    Outcome::Unknown => {}
                    Outcome::Aborted(_) => {
                        assert!(!self.facts().any(is_it), "the decision for {tx} changed");
                    }
                }
            }
            coordinator::Event::HeuristicMixed { .. } => {}
        }
    }

    /// Returns true if the node has the receipt for the completion of a transaction.
    pub(super) fn is_finished(&self, tx: TxId) -> bool {
        self.finished.get(&tx).is_some_and(|at| self.confirmed_through[1] > *at)
    }

    /// The ID of the last prepare, if there was one.
    fn last_prepare_id(&self, tx: TxId) -> Option<PrepareId> {
        let promises = self.facts().filter_map(|fact| match *fact {
            DurableFact::Prepared(of, promise) if of == tx => Some(promise),
            _ => None,
        });
        promises.last()
    }

    /// Returns true if the node received this decision for the last prepare. The default ID aborts all of
    /// them.
    fn is_decided(&self, tx: TxId, commit: bool) -> bool {
        let is_it = |of| self.last_prepare_id(tx) == Some(of) || !commit && of == PrepareId::default();
        self.authoritative_decisions.iter().any(|&(id, so, of)| (id, so) == (tx, commit) && is_it(of))
    }

    /// Returns true if the node received the end of a transaction, with any outcome. A reader then releases
    /// its locks.
    fn is_ended(&self, tx: TxId) -> bool {
        self.authoritative_decisions.iter().any(|(id, ..)| *id == tx)
    }

    pub(super) fn facts(&self) -> impl Iterator<Item = &DurableFact> {
        self.entries.iter().flat_map(|entry| &entry.facts)
    }

    /// Returns true if there was a single participant, or readers only. Then no record is needed.
    fn needs_no_record(&self, tx: TxId) -> bool {
        let Some(parts) = self.participants.get(&tx) else { return false };
        parts.len() == 1 || parts.iter().all(|node| self.read_only.contains(&(*node, tx)))
    }

    pub(super) fn on_participant(&mut self, event: &participant::Event<'_, Operations>) {
        match *event {
            participant::Event::ReacquireLocks { tx, .. } => {
                assert!(!self.is_ready, "restored transactions are reported first");
                let is_read = self.last_prepare_id(tx) == Some(PrepareId::default());
                self.states.insert(
                    tx,
                    if is_read { ParticipantState::PreparedReadOnly } else { ParticipantState::Prepared },
                );
            }
            participant::Event::Recovered => self.is_ready = true,
            participant::Event::Prepare { tx, .. } => {
                assert!(self.is_ready, "restored transactions are reported first");
                self.authoritative_decisions.retain(|(of, ..)| *of != tx);
                let before = self.states.insert(tx, ParticipantState::Preparing);
                assert!(before.is_none(), "{tx} is prepared once");
            }
            participant::Event::Decision { tx, commit, .. } => {
                let before = self.states.remove(&tx);
                if commit {
                    self.states.insert(tx, ParticipantState::Committing);
                }
                if !self.has_foreign_disk {
                    self.assert_decided(tx, commit, before);
                }
            }
            participant::Event::HeuristicMixed { .. } => {}
        }
    }

    fn assert_decided(&self, tx: TxId, commit: bool, previous: Option<ParticipantState>) {
        let was_forced = self.heuristic.contains(&tx);
        let is_forced =
            was_forced && self.is_confirmed_durable(1, |fact| *fact == DurableFact::HeuristicDecision(tx));
        let is_own = tx.coordinator == ME;
        if !commit {
            let is_over = match previous {
                _ if is_own || is_forced => true,
                // The decision can answer the query of a prepared peer.
                Some(ParticipantState::Preparing | ParticipantState::Released) => true,
                Some(ParticipantState::Prepared) => self.is_decided(tx, false),
                Some(ParticipantState::PreparedReadOnly) => self.is_ended(tx) || self.one_phase.contains(&tx),
                Some(ParticipantState::Committing) | None => false,
            };
            assert!(is_over, "{tx} is released without a lock or without an abort");
            return;
        }
        assert!(previous == Some(ParticipantState::Prepared) || is_forced, "{tx} has no yes vote");
        let is_alone = self.one_phase.contains(&tx)
            || is_own && self.participants.get(&tx).is_some_and(|parts| parts.len() == 1);
        let is_promised =
            self.is_confirmed_durable(1, |fact| matches!(fact, DurableFact::Prepared(of, _) if *of == tx));
        assert!(is_promised || is_alone, "{tx} is applied before its yes vote is durable");
        let is_recorded = is_own && self.is_confirmed_durable(0, |fact| *fact == DurableFact::Committed(tx));
        let is_decided = self.is_decided(tx, true) || is_recorded || is_forced || is_alone;
        assert!(is_decided, "nobody decided {tx}");
    }
}
