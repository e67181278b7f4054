//! Tracks the progress of transactions in the log entries, to count crashes of coordinators at each stage.

use super::accounts::BankWriteSet;
use super::workload::Path;
use quorate::transaction::Command;
use quorate::{GroupId, NodeId, Term, TxId};
use std::collections::{BTreeMap, BTreeSet};

/// Progress of a transaction since its first entry.
#[derive(Debug)]
struct TransactionProgress {
    /// The term in which the commit group prepared the transaction.
    prepared_in: Option<Term>,
    is_decided: bool,
    /// The groups that prepared the transaction and have not received the decision.
    unfinished_groups: BTreeSet<GroupId>,
}

/// All open transactions.
#[derive(Debug, Default)]
pub(super) struct TransactionTracker(BTreeMap<TxId, TransactionProgress>);

impl TransactionTracker {
    /// A node writes an entry. Returns whether it decides a transaction that was prepared under another
    /// leader.
    pub(super) fn on_entry(
        &mut self,
        group: GroupId,
        term: Term,
        command: &Command<BankWriteSet, BankWriteSet>,
    ) -> bool {
        match command {
            Command::Prepare { tx, commit_group, .. } => {
                let stage = || TransactionProgress {
                    prepared_in: None,
                    is_decided: false,
                    unfinished_groups: BTreeSet::new(),
                };
                let stage = self.0.entry(*tx).or_insert_with(stage);
                if *commit_group == group {
                    // The commit group prepared the transaction in an entry before the one that decides.
                    stage.prepared_in = stage.prepared_in.or(Some(term));
                    stage.is_decided = false;
                }
                stage.unfinished_groups.insert(group);
                false
            }
            Command::PrepareAndDecide { tx, .. } => {
                if let Some(stage) = self.0.get_mut(tx) {
                    stage.is_decided = true;
                }
                false
            }
            Command::Decide { tx, .. } => {
                let Some(stage) = self.0.get_mut(tx).filter(|stage| !stage.is_decided) else { return false };
                stage.is_decided = true;
                stage.unfinished_groups.remove(&group);
                stage.prepared_in.is_some_and(|promised| promised < term)
            }
            Command::ApplyDecision { tx, .. } => {
                if let Some(stage) = self.0.get_mut(tx) {
                    stage.unfinished_groups.remove(&group);
                }
                self.0.retain(|of, stage| of != tx || !stage.unfinished_groups.is_empty());
                false
            }
            Command::Application(_)
            | Command::OnePhaseCommit(_)
            | Command::AcquireReadLocks(_)
            | Command::ExecuteQueued { .. }
            | Command::RecoverDecision { .. }
            | Command::End(_)
            | Command::DecideHeuristically { .. } => false,
        }
    }

    /// A node crashed. Returns the stages of the transactions that it coordinated.
    pub(super) fn on_crash(&mut self, node: NodeId) -> Vec<Path> {
        let all = std::mem::take(&mut self.0);
        let (left, others) = all.into_iter().partition(|(tx, _)| tx.coordinator == node);
        self.0 = others;
        let left: BTreeMap<TxId, TransactionProgress> = left;
        left.into_values()
            .map(|stage| match stage {
                TransactionProgress { is_decided: false, .. } => Path::CrashPreparing,
                TransactionProgress { unfinished_groups, .. } if unfinished_groups.len() > 1 => {
                    Path::CrashDeciding
                }
                TransactionProgress { .. } => Path::CrashEnding,
            })
            .collect()
    }
}
