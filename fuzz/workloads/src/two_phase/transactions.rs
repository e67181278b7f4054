//! The history of each transaction on all nodes, and the invariants that the specification leaves out.

use super::accounts::{AccountRead, AccountSteps, CLIENT_ACCOUNTS, INITIAL_BALANCE, NodeAccounts};
use quorate::two_phase::coordinator::Outcome;
use quorate::{NodeId, TxId};
use quorate_sim::{BrokenInvariant, Check, ensure};
use std::collections::{BTreeMap, BTreeSet};

/// The history of a transaction.
#[derive(Debug, Default)]
pub(super) struct TransactionHistory {
    pub(super) participants: BTreeMap<NodeId, AccountSteps>,
    /// Participants that voted yes.
    pub(super) voted_yes: BTreeSet<NodeId>,
    /// Participants that applied it.
    pub(super) applied_by: BTreeSet<NodeId>,
    pub(super) outcome: Option<Outcome>,
    /// Heuristic decisions, by node.
    pub(super) heuristic_decisions: BTreeMap<NodeId, bool>,
    /// Nodes whose applications learned that their heuristic decision contradicts the coordinator's.
    pub(super) mixed_outcomes: BTreeSet<NodeId>,
    /// Nodes of which the application of the coordinator learned the same.
    pub(super) mixed_at_coordinator: BTreeSet<NodeId>,
    /// An operator released the locks of a reader before the end of the transaction.
    pub(super) reader_was_released: bool,
    /// The accounts that each node read before its last yes vote.
    pub(super) reads: BTreeMap<NodeId, Vec<AccountRead>>,
}

impl TransactionHistory {
    fn has_heuristic_decision(&self) -> bool {
        !self.heuristic_decisions.is_empty()
    }

    fn all_voted_yes(&self) -> bool {
        self.participants.keys().all(|node| self.voted_yes.contains(node))
    }

    fn writers(&self) -> impl Iterator<Item = NodeId> {
        self.participants.iter().filter(|(_, work)| work.writes()).map(|(node, _)| *node)
    }

    pub(super) fn is_committed(&self) -> bool {
        !self.applied_by.is_empty() || self.outcome == Some(Outcome::Committed)
    }

    /// A participant applied the transaction. The specification would excuse an operator who repeats it.
    pub(super) fn on_applied(&mut self, tx: TxId, node: NodeId) -> Check {
        ensure(self.applied_by.insert(node), "a transaction is applied once", || format!("{tx} at {node}"))
    }

    /// The coordinator notifies its application of the outcome.
    pub(super) fn on_outcome(&mut self, tx: TxId, outcome: Outcome) -> Check {
        ensure(self.outcome.replace(outcome).is_none(), "a transaction has one outcome", || tx.to_string())?;
        // The specification does not see the application of a reader that is the only participant.
        ensure(
            outcome != Outcome::Committed || self.all_voted_yes(),
            "all participants of a committed transaction voted yes",
            || format!("{tx}: {self:?}"),
        )
    }

    /// Checks a transaction at the end of the run.
    pub(super) fn check_end(&self, tx: TxId, decided: bool) -> Check {
        for (node, &forced) in &self.heuristic_decisions {
            // The participant prepared the transaction again after it had applied it. Aborting this second
            // attempt is correct.
            let is_again = !forced && self.applied_by.contains(node);
            let is_told = forced == decided || is_again || self.mixed_outcomes.contains(node);
            ensure(is_told, "a heuristic mixed outcome is reported", || format!("{tx} at {node}: {self:?}"))?;
            let is_told = forced || !decided || is_again || self.mixed_at_coordinator.contains(node);
            ensure(is_told, "the coordinator reports a heuristic abort", || {
                format!("{tx} at {node}: {self:?}")
            })?;
        }
        if self.has_heuristic_decision() {
            return Ok(());
        }
        let all = self.writers().all(|node| self.applied_by.contains(&node));
        ensure(all || self.applied_by.is_empty(), "all participants apply a transaction, or none", || {
            format!("{tx}: {self:?}")
        })?;
        let holds_so = self.outcome != Some(Outcome::Committed) || all;
        ensure(holds_so, "a committed transaction is applied", || format!("{tx}: {self:?}"))
    }
}

/// The sum of all balances is constant, and each transaction that read all accounts saw this sum.
pub(super) fn check_balances(
    accounts: &[NodeAccounts],
    transactions: &BTreeMap<TxId, TransactionHistory>,
) -> Check {
    let total = (accounts.len() * CLIENT_ACCOUNTS) as i64 * INITIAL_BALANCE;
    let sum: i64 = accounts.iter().flat_map(|bank| &bank.balances[..CLIENT_ACCOUNTS]).sum();
    ensure(sum == total, "the sum of all balances is constant", || format!("{sum} instead of {total}"))?;
    for (tx, transaction) in
        transactions.iter().filter(|(_, history)| history.outcome == Some(Outcome::Committed))
    {
        let seen = transaction.participants.keys().filter_map(|node| transaction.reads.get(node)).flatten();
        let (count, sum) = seen.fold((0, 0), |(count, sum), seen| (count + 1, sum + seen.balance));
        let is_whole = count == accounts.len() * CLIENT_ACCOUNTS;
        ensure(!is_whole || sum == total, "a read of all accounts sees the initial total", || {
            format!("{tx} saw {sum} instead of {total}")
        })?;
    }
    Ok(())
}

/// The committed transactions are serializable.
pub(super) fn check_serializable(
    accounts: &[NodeAccounts],
    transactions: &BTreeMap<TxId, TransactionHistory>,
) -> Check {
    let mut after = BTreeMap::<TxId, BTreeSet<TxId>>::new();
    let mut comes = |first: TxId, then: TxId| {
        if first != then {
            after.entry(first).or_default().insert(then);
        }
    };
    for bank in accounts {
        for writers in &bank.writers {
            writers.windows(2).for_each(|pair| comes(pair[0], pair[1]));
        }
    }
    for (&tx, transaction) in
        transactions.iter().filter(|(_, history)| history.is_committed() && history.participants.len() > 1)
    {
        for (node, seen) in
            transaction.reads.iter().flat_map(|(node, all)| all.iter().map(move |seen| (node, seen)))
        {
            let writers = &accounts[node.get() as usize - 1].writers[usize::from(seen.account)];
            if let Some(&writer) = seen.version.checked_sub(1).and_then(|at| writers.get(at)) {
                comes(writer, tx);
            }
            if let Some(&writer) = writers.get(seen.version) {
                comes(tx, writer);
            }
        }
    }
    // Removes transactions without predecessors until none is left.
    let mut before = BTreeMap::<TxId, usize>::new();
    after.values().flatten().for_each(|&then| *before.entry(then).or_default() += 1);
    let mut free: Vec<TxId> = after.keys().filter(|tx| !before.contains_key(tx)).copied().collect();
    while let Some(tx) = free.pop() {
        for then in after.remove(&tx).unwrap_or_default() {
            let count = before.get_mut(&then).expect("it was counted");
            *count -= 1;
            if *count == 0 {
                before.remove(&then);
                free.push(then);
            }
        }
    }
    match before.keys().next() {
        None => Ok(()),
        Some(_) => Err(BrokenInvariant::new(
            "committed transactions are serializable",
            format!("{:?}", before.keys()),
        )),
    }
}
