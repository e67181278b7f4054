//! The clients and the operator.

use super::accounts::{AccountStep, AccountSteps, CLIENT_ACCOUNTS};
use super::workload::{BEGIN_TIMER, IssuedRequest, Machine, OPERATOR_TIMER, Transfers};
use quorate::two_phase::participant::Request;
use quorate::two_phase::{ByRole, Transaction, coordinator};
use quorate::{Instant, NodeId, TxTimestamp};
use quorate_sim::WorkloadContext;
use std::collections::BTreeMap;
use std::time::Duration;

impl Transfers {
    fn any_node(&self, context: &mut WorkloadContext<Machine>) -> NodeId {
        self.nodes[context.rng.below(self.nodes.len() as u64) as usize]
    }

    /// A random transaction: a read of all accounts, a transfer within a node, or a transfer between nodes.
    /// Some participants only read.
    fn random_transaction(&self, context: &mut WorkloadContext<Machine>) -> BTreeMap<NodeId, AccountSteps> {
        let mut parts = BTreeMap::<NodeId, AccountSteps>::new();
        if context.rng.below(12) == 0 {
            let look = (0..CLIENT_ACCOUNTS as u8).map(|account| AccountStep { account, delta: 0 });
            return self.nodes.iter().map(|&node| (node, AccountSteps(look.clone().collect()))).collect();
        }
        let mut add = |node, account, delta| {
            let steps = &mut parts.entry(node).or_insert_with(|| AccountSteps(Vec::new())).0;
            match steps.iter_mut().find(|step| step.account == account) {
                Some(step) => step.delta += delta,
                None => steps.push(AccountStep { account, delta }),
            }
        };
        let places = if context.rng.below(4) == 0 { 1 } else { 2 + context.rng.below(2) };
        let within = (places == 1).then(|| self.any_node(context));
        let mut left = 0;
        for place in 0..places.max(2) {
            let (node, account) =
                (within.unwrap_or(self.any_node(context)), context.rng.below(CLIENT_ACCOUNTS as u64));
            let change = if place + 1 == places.max(2) { -left } else { context.rng.below(60) as i64 - 30 };
            left += change;
            add(node, account as u8, change);
        }
        for _ in 0..context.rng.below(3) {
            add(self.any_node(context), context.rng.below(CLIENT_ACCOUNTS as u64) as u8, 0);
        }
        parts
    }

    pub(super) fn begin(
        &mut self,
        node: NodeId,
        parts: BTreeMap<NodeId, AccountSteps>,
        age: Option<TxTimestamp>,
        context: &mut WorkloadContext<Machine>,
    ) {
        let transaction = Transaction::of(parts.clone()).expect("each node once");
        let transaction = match age {
            Some(age) => transaction.with_timestamp(age),
            None => transaction,
        };
        let request = ByRole::Coordinator(coordinator::Request::Begin(transaction));
        self.submit(node, IssuedRequest::Begin(parts, age), request, context);
    }

    pub(super) fn on_begin_timer(&mut self, context: &mut WorkloadContext<Machine>) {
        let next = Duration::from_micros(context.rng.below(2 * self.interval_micros));
        context.set_timer(next, BEGIN_TIMER);
        for _ in 0..=context.rng.below(3) {
            let node = self.any_node(context);
            let again = if context.rng.below(2) == 0 { self.wounded.pop() } else { None };
            let (parts, age) = match again {
                Some((parts, age)) => (parts, Some(age)),
                None => (self.random_transaction(context), None),
            };
            self.begin(node, parts, age, context);
        }
        if context.rng.below(10) == 0
            && let Some((&tx, _)) =
                self.transactions.iter().rev().find(|(_, transaction)| transaction.outcome.is_none())
        {
            let request = ByRole::Coordinator(coordinator::Request::Cancel(tx));
            self.submit(tx.coordinator, IssuedRequest::Cancel, request, context);
        }
    }

    /// The operator resolves a transaction that is in doubt for too long.
    pub(super) fn on_operator_timer(&mut self, now: Instant, context: &mut WorkloadContext<Machine>) {
        context.set_timer(Duration::from_millis(300), OPERATOR_TIMER);
        let timeout = Duration::from_millis(200);
        let stuck =
            self.prepared_since.iter().find(|(_, since)| since.after(timeout) <= now).map(|(key, _)| *key);
        if let Some((node, tx)) = stuck {
            // The transaction may already be committed at this node, so the operator does not commit it
            // again.
            let commit = context.rng.below(2) == 0 && !self.transaction(tx).applied_by.contains(&node);
            self.submit_to_participant(node, Request::DecideHeuristically { tx, commit }, context);
        }
    }
}
