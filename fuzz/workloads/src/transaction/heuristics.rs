//! An operator who resolves in-doubt transactions by hand, and the notifications about mixed outcomes.

use super::operation::Operation;
use super::write_history::WriteHistory;
use quorate::{GroupId, NodeId, TxId};
use quorate_sim::{Check, SimRng, ensure};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of in-doubt transactions that the operator keeps.
const MAX_IN_DOUBT: usize = 16;

/// A transaction that is in doubt in some group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InDoubtTransaction {
    pub(super) node: NodeId,
    pub(super) group: GroupId,
    pub(super) tx: TxId,
    /// Tag of the operation.
    pub(super) tag: u64,
}

/// The operator's knowledge and decisions.
#[derive(Debug, Default)]
pub(super) struct HeuristicDecisions {
    /// True if this run has an operator.
    pub(super) is_enabled: bool,
    in_doubt: Vec<InDoubtTransaction>,
    requested: BTreeMap<u64, (InDoubtTransaction, bool)>,
    /// Heuristic decisions, by group and transaction.
    decided: BTreeMap<(GroupId, TxId), (u64, bool)>,
    mixed_outcomes: BTreeSet<(GroupId, TxId)>,
}

impl HeuristicDecisions {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }

    pub(super) fn on_in_doubt(&mut self, in_doubt: InDoubtTransaction) {
        if !self.in_doubt.contains(&in_doubt) {
            self.in_doubt.truncate(MAX_IN_DOUBT - 1);
            self.in_doubt.insert(0, in_doubt);
        }
    }

    /// Makes a random heuristic decision. Its request has the given number.
    pub(super) fn random_decision(
        &mut self,
        number: u64,
        rng: &mut SimRng,
    ) -> Option<(InDoubtTransaction, bool)> {
        if self.in_doubt.is_empty() {
            return None;
        }
        let in_doubt = self.in_doubt.swap_remove(rng.below(self.in_doubt.len() as u64) as usize);
        let commit = rng.below(2) == 0;
        self.requested.insert(number, (in_doubt, commit));
        Some((in_doubt, commit))
    }

    /// Returns true if there was, or may have been, a heuristic decision.
    pub(super) fn any_requested(&self) -> bool {
        !self.requested.is_empty()
    }

    /// Returns true if a heuristic decision may have affected an operation.
    pub(super) fn affects(&self, tag: u64) -> bool {
        self.requested.values().any(|(in_doubt, _)| in_doubt.tag == tag)
    }

    /// The operator receives a result. Returns whether the decision took effect.
    pub(super) fn on_result(
        &mut self,
        number: u64,
        settled: Option<bool>,
    ) -> Result<bool, quorate_sim::BrokenInvariant> {
        let Some((in_doubt, commit)) = self.requested.get(&number) else { return Ok(false) };
        ensure(
            settled.is_none_or(|settled| settled == *commit),
            "a heuristic decision takes effect as requested",
            || format!("{in_doubt:?}: {settled:?}"),
        )?;
        if settled.is_some() {
            self.decided.insert((in_doubt.group, in_doubt.tx), (in_doubt.tag, *commit));
        }
        Ok(settled.is_some())
    }

    pub(super) fn on_mixed_outcome(&mut self, group: GroupId, tx: TxId, forced: bool) -> Check {
        self.mixed_outcomes.insert((group, tx));
        let mut request = self.requested.values();
        ensure(
            request.any(|(in_doubt, commit)| (in_doubt.group, in_doubt.tx, *commit) == (group, tx, forced)),
            "a heuristic mixed outcome follows a heuristic decision",
            || format!("{tx} in {group}: {forced}"),
        )
    }

    /// At the end of the run: each heuristic decision that differs from the actual outcome was reported.
    pub(super) fn check(&self, operations: &BTreeMap<u64, Operation>, ledger: &WriteHistory) -> Check {
        for ((group, tx), (tag, commit)) in &self.decided {
            let Some(operation) = operations.get(tag) else { continue };
            let by_hand = |group| {
                self.requested.values().any(|(in_doubt, _)| in_doubt.group == group && in_doubt.tx == *tx)
            };
            // A read-only participant reports no mixed outcome. An operation with several transaction IDs
            // may have been committed by the operator.
            let is_another = |(doubt, _): &(InDoubtTransaction, bool)| doubt.tag == *tag && doubt.tx != *tx;
            if !operation.deltas().any(|(of, ..)| of == *group) || self.requested.values().any(is_another) {
                continue;
            }
            let others = operation.deltas().filter(|(group, ..)| !by_hand(*group));
            let done: Vec<_> =
                others.map(|(group, account, _)| ledger.version(*tag, group, account).is_some()).collect();
            let here = operation.deltas().filter(|(of, ..)| of == group);
            let done_here =
                here.map(|(of, account, _)| ledger.version(*tag, of, account)).any(|done| done.is_some());
            // An operation that was aborted and retried may have committed with another transaction ID.
            let Some(decided) = done.first().copied().filter(|_| done_here == *commit) else { continue };
            ensure(
                decided == *commit || self.mixed_outcomes.contains(&(*group, *tx)),
                "a heuristic mixed outcome is reported",
                || format!("{group} was forced to {commit} for {tx}: {operation:?}, others: {done:?}"),
            )?;
        }
        Ok(())
    }
}
