//! The facts in the records of each node, and which of them are durable.

use quorate::two_phase::{ByRole, Message, PrepareId, Record, Vote};
use quorate::{NodeId, TxId};
use quorate_sim::explore::hash_of;
use quorate_sim::internals::Value;
use quorate_sim::{At, Check, ensure};
use std::collections::{HashSet, VecDeque};
use std::fmt::Debug;
use std::hash::{Hash, Hasher};

/// A fact in a record that a message depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum DurableFact {
    Prepared(TxId, PrepareId),
    Committed(TxId),
    /// The transaction is complete: applied in one phase, or as decided.
    Finished(TxId),
    /// All transactions up to this ID are complete.
    FinishedUpTo(TxId),
    /// An operator made a heuristic decision.
    HeuristicDecision(TxId, bool),
}

#[derive(Clone, Debug, Default)]
struct FactLog {
    unsynced: VecDeque<Vec<DurableFact>>,
    durable: HashSet<DurableFact>,
}

impl Hash for FactLog {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.unsynced.hash(hasher);
        // A set has no order.
        self.durable.iter().map(hash_of).fold(0, u64::wrapping_add).hash(hasher);
    }
}

/// The records of all nodes.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct DurableFacts {
    disks: Vec<FactLog>,
}

impl DurableFacts {
    pub(super) fn of(nodes: usize) -> Self {
        Self { disks: (0..nodes).map(|_| FactLog::default()).collect() }
    }

    fn disk(&mut self, node: NodeId) -> &mut FactLog {
        &mut self.disks[node.get() as usize - 1]
    }

    pub(super) fn on_record<W>(&mut self, node: NodeId, record: &ByRole<Record<'_, W>, Record<'_, W>>) {
        let mut notes = Vec::new();
        match record {
            ByRole::Coordinator(record) => collect_facts(record, &mut notes),
            ByRole::Participant(record) => collect_facts(record, &mut notes),
        }
        self.disk(node).unsynced.push_back(notes);
    }

    pub(super) fn on_durable(&mut self, node: NodeId, count: usize) {
        let disk = self.disk(node);
        for fact in disk.unsynced.drain(..count).flatten() {
            // After a second yes vote, an operator may decide otherwise than after the first.
            if let DurableFact::HeuristicDecision(tx, commit) = fact {
                disk.durable.remove(&DurableFact::HeuristicDecision(tx, !commit));
            }
            disk.durable.insert(fact);
        }
    }

    pub(super) fn on_crash(&mut self, node: NodeId) {
        self.disk(node).unsynced.clear();
    }

    /// The durable heuristic decision of a node.
    pub(super) fn heuristic_decision(&self, node: NodeId, tx: TxId) -> Option<bool> {
        let disk = &self.disks[node.get() as usize - 1];
        [false, true]
            .into_iter()
            .find(|&commit| disk.durable.contains(&DurableFact::HeuristicDecision(tx, commit)))
    }

    /// Returns true if the completion of a transaction is durable at a node.
    pub(super) fn is_finished(&self, node: NodeId, tx: TxId) -> bool {
        let durable = &self.disks[node.get() as usize - 1].durable;
        let reaches = |past: &TxId| past.coordinator == tx.coordinator && past.number >= tx.number;
        durable.contains(&DurableFact::Finished(tx))
            || durable.iter().any(|note| matches!(note, DurableFact::FinishedUpTo(past) if reaches(past)))
    }

    /// Returns true if a node may have forgotten that it voted yes. It keeps only the greatest complete ID.
    pub(super) fn may_have_forgotten(&self, node: NodeId, tx: TxId) -> bool {
        let disk = &self.disks[node.get() as usize - 1];
        disk.durable.iter().chain(disk.unsynced.iter().flatten()).any(|note| match note {
            DurableFact::Finished(over) | DurableFact::FinishedUpTo(over) => {
                over.coordinator == tx.coordinator && over.number >= tx.number
            }
            DurableFact::Prepared(..) | DurableFact::Committed(_) | DurableFact::HeuristicDecision(..) => {
                false
            }
        })
    }

    /// Returns true if the commit decision is durable at the coordinator.
    pub(super) fn is_decided(&self, tx: TxId) -> bool {
        self.disks[tx.coordinator.get() as usize - 1].durable.contains(&DurableFact::Committed(tx))
    }

    /// A message is sent only after the records that it depends on are durable. `writes` is false for a
    /// read-only participant.
    pub(super) fn on_sent<W: Debug>(&self, at: At, writes: bool, message: &Message<'_, W>) -> Check {
        let has = |note| self.disks[at.node.get() as usize - 1].durable.contains(&note);
        let is_over = |tx| self.is_finished(at.node, tx);
        let is_durable = match *message {
            Message::Vote { tx, vote: Vote::Prepared(promise), .. } => {
                has(DurableFact::Prepared(tx, promise))
            }
            Message::Vote { tx, vote: Vote::ReadOnly, .. } => {
                has(DurableFact::Prepared(tx, PrepareId::default())) || is_over(tx)
            }
            // A read-only participant writes no record.
            Message::Decision { tx, commit: true, prepare_id } if prepare_id != PrepareId::default() => {
                self.is_decided(tx)
            }
            Message::Ack { tx, commit: false } => has(DurableFact::HeuristicDecision(tx, false)),
            Message::Ack { tx, commit: true } => !writes || is_over(tx),
            Message::Vote { .. }
            | Message::Decision { .. }
            | Message::Prepare { .. }
            | Message::DecisionRequest { .. }
            | Message::Wound { .. } => true,
        };
        ensure(is_durable, "a message is sent after its records are durable", || {
            format!(
                "{at} sends {}, which its disk does not have yet",
                Value::parse(&format!("{message:?}")).short()
            )
        })
    }
}

fn collect_facts<W>(record: &Record<'_, W>, notes: &mut Vec<DurableFact>) {
    match *record {
        Record::Prepared { tx, prepare_id, .. } => notes.push(DurableFact::Prepared(tx, prepare_id)),
        Record::Committed { tx, .. } => notes.push(DurableFact::Committed(tx)),
        Record::End { tx } | Record::OnePhaseCommitted { tx } => notes.push(DurableFact::Finished(tx)),
        Record::Checkpoint(ref records) => records.for_each(&mut |record| collect_facts(&record, notes)),
        Record::AppliedThrough { coordinator, number } => {
            notes.push(DurableFact::FinishedUpTo(TxId { coordinator, number }))
        }
        Record::HeuristicDecision { tx, commit } => notes.push(DurableFact::HeuristicDecision(tx, commit)),
        Record::NumbersReserved { .. } | Record::VotedAbort { .. } => {}
    }
}
