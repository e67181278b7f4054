//! Callers and an operator, and the invariants about their answers.

use super::database::Write;
use super::{Bank, FEW_OUTCOMES, Node, Path};
use quorate::TxId;
use quorate::two_phase::xa::{Decision, Outcome, Status};
use quorate_node::replica::{Error, ErrorKind};
use quorate_sim::{BrokenInvariant, Check, ensure};
use std::collections::BTreeSet;
use std::rc::Rc;

/// Writes that a caller wants to commit once.
#[derive(Clone, Debug, Default)]
pub(super) struct Order {
    pub(super) hosts: BTreeSet<usize>,
    /// The addresses of the first attempt count, also after a node has moved.
    pub(super) writes: Vec<(String, Write)>,
    pub(super) key: Option<String>,
    pub(super) refused_at: Option<usize>,
    /// Each database has one hot row. The other orders write rows of their own.
    pub(super) writes_hot_row: bool,
    /// The attempts that have taken effect, or still may.
    pub(super) attempts: u32,
    pub(super) committed: Option<TxId>,
    is_acknowledged: bool,
}

impl Bank {
    pub(super) async fn send_orders(self: Rc<Self>) -> Check {
        let pause = self.choose(&[60_000, 300_000]);
        while !self.is_liveness_phase() {
            let first = self.any_host();
            let order =
                self.new_order(self.all().filter(|at| *at == first || self.below(3) > 0), self.below(2) == 0);
            self.orders.borrow_mut()[order].refused_at = (self.below(8) == 0).then_some(first);
            self.orders.borrow_mut()[order].writes_hot_row = self.below(4) == 0;
            let may_repeat = self.order(order).key.is_some() && self.outcomes > FEW_OUTCOMES;
            for _ in 0..if may_repeat { 1 + self.below(3) } else { 1 } {
                self.spawn(Rc::clone(&self).call(order));
            }
            self.tasks.sleep(self.below(pause)).await;
        }
        Ok(())
    }

    /// One attempt on any node, by a caller that may give up.
    async fn call(self: Rc<Self>, order: usize) -> Check {
        self.tasks.sleep(self.below(self.choose(&[1, 20_000, 2 * self.timeout_micros]))).await;
        let Some(node) = self.node(self.any_host()).filter(|_| !self.is_liveness_phase()) else {
            return Ok(());
        };
        let timeout = if self.below(8) == 0 { self.below(30_000) } else { self.faults_end_at - self.now() };
        self.tasks.within(timeout, self.transact(&node, order)).await.transpose()?;
        let Order { key: Some(key), committed, .. } = self.order(order) else { return Ok(()) };
        let Ok(status) = node.outcome_of_key(key).await else { return Ok(()) };
        let is_known =
            status.as_ref().is_some_and(|it| Some(it.id) == committed && it.outcome == Outcome::Committed);
        let may_be_unknown = committed.is_none() || status.is_none() && self.outcomes == FEW_OUTCOMES;
        ensure(is_known || may_be_unknown, "a key shows its commit", || {
            format!("{committed:?}: {status:?}")
        })?;
        status.map_or(Ok(()), |status| self.check_status(&status))
    }

    pub(super) fn new_order(&self, hosts: impl IntoIterator<Item = usize>, has_key: bool) -> usize {
        let (hosts, number) = (BTreeSet::from_iter(hosts), self.orders.borrow().len());
        let writes = hosts.iter().map(|at| (self.address(*at), (number, *at))).collect();
        let key = has_key.then(|| format!("order {number}"));
        self.orders.borrow_mut().push(Order { hosts, writes, key, ..Order::default() });
        number
    }

    pub(super) fn order(&self, number: usize) -> Order {
        self.orders.borrow()[number].clone()
    }

    /// Counts an attempt, and returns its key and its writes in any order.
    pub(super) fn attempt(&self, number: usize) -> (Option<String>, Vec<(String, Write)>) {
        self.orders.borrow_mut()[number].attempts += 1;
        let Order { key, mut writes, hosts, .. } = self.order(number);
        writes.rotate_left(self.below(hosts.len() as u64) as usize);
        (key, writes)
    }

    /// Makes an attempt in one call or step by step, and checks its result.
    pub(super) async fn transact(
        &self,
        node: &Node,
        number: usize,
    ) -> Result<Result<(), Error>, BrokenInvariant> {
        let (was_committed, (key, writes)) = (self.order(number).committed.is_some(), self.attempt(number));
        let result = match key {
            key if self.below(2) == 0 => match node.begin(key.as_deref(), writes).await {
                Ok(tx) => node.applied(tx).await.inspect(|()| self.expect(self.check_applied(tx))),
                Err(error) => Err(error),
            },
            Some(key) => node.transact_with_key(key, writes).await,
            None => node.transact(writes).await,
        };
        let Err(error) = &result else {
            self.reach(if was_committed { Path::Repeated } else { Path::Committed });
            self.orders.borrow_mut()[number].is_acknowledged = true;
            return Ok(result);
        };
        self.orders.borrow_mut()[number].attempts -= u32::from(!error.may_have_taken_effect());
        let order = self.order(number);
        let detail = || format!("{error:?} for {order:?}");
        ensure(
            order.attempts > 0 || order.committed.is_none(),
            "an error without an effect has none",
            detail,
        )?;
        if let Some((_, reason)) = error.refusal::<usize>() {
            self.reach(Path::Refused);
            ensure(
                reason == number && order.refused_at.is_some(),
                "a refusal is that of the database",
                detail,
            )?;
        }
        match (error.kind(), error.transaction()) {
            (ErrorKind::Aborted, Some(tx)) => self.note_decision(tx, Decision::Abort)?,
            (ErrorKind::Mixed, Some(tx)) => {
                ensure(!self.fate(tx).tampered.is_empty(), "only a loss is mixed", detail)?
            }
            (_, tx) if error.may_have_taken_effect() => {
                self.reach(Path::Unknown);
                ensure(
                    tx.is_some() || order.key.is_some(),
                    "an error names the transaction that may have taken effect",
                    detail,
                )?;
            }
            (_, _) => {}
        }
        Ok(result)
    }

    pub(super) fn check_applied(&self, tx: TxId) -> Check {
        self.note_decision(tx, Decision::Commit)?;
        let fate = self.fate(tx);
        let is_applied = &fate.committed | &fate.tampered == self.order(fate.order).hosts;
        ensure(is_applied, "all databases have applied a commit", || format!("{tx}: {fate:?}"))
    }

    fn check_status(&self, status: &Status) -> Check {
        status.outcome.decision().map_or(Ok(()), |decision| self.note_decision(status.id, decision))?;
        let (fate, detail) = (self.fate(status.id), || status.to_string());
        ensure(status.mixed.len() <= fate.tampered.len(), "only a loss is mixed", detail)?;
        // A prepare may take effect after its abort is forgotten.
        let is_forgotten = self.outcomes == FEW_OUTCOMES && fate.decision != Some(Decision::Commit);
        ensure(
            status.outcome != Outcome::InDoubt || is_forgotten,
            "only a lost record leaves a doubt",
            detail,
        )
    }

    /// Resolves what waits for an operator. Returns true if nothing is listed or prepared.
    pub(super) async fn is_settled(&self) -> bool {
        let Some(node) = self.node(self.any_host()) else { return false };
        let listed = node.in_doubt().await;
        for status in &listed {
            let Ok(Some(status)) = node.outcome(status.id).await else { continue };
            self.expect(self.check_status(&status));
            if status.outcome == Outcome::InDoubt || !status.mixed.is_empty() {
                let _ = node.resolve(status.id, status.outcome.decision().unwrap_or(Decision::Abort)).await;
            }
        }
        listed.is_empty() && self.all().all(|at| self.database(at).prepared.is_empty())
    }

    /// Checks all orders once nothing is prepared.
    pub(super) fn check_orders(&self) -> Check {
        let orders = self.orders.borrow().clone();
        orders.iter().enumerate().try_for_each(|(number, order)| match order.committed {
            Some(tx) => self.check_applied(tx),
            None if order.is_acknowledged => {
                let is_lost =
                    self.fates.borrow().values().any(|it| it.order == number && it.tampered == order.hosts);
                ensure(is_lost, "an acknowledged order is committed", || format!("{order:?}"))
            }
            None => Ok(()),
        })
    }
}
