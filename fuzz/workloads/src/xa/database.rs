//! A database that outlives its node, and the invariants about its calls.

use super::{Bank, Path};
use quorate::TxId;
use quorate::two_phase::xa::Decision;
use quorate_node::sync::Monitor;
use quorate_node::transactions::{Refusal, Resource, ResourceError};
use quorate_sim::nodes::current;
use quorate_sim::{Check, MicrosRange, ensure};
use std::cell::RefMut;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Weak};

/// The number of an order, and the host for which this part of it is meant.
pub(super) type Write = (usize, usize);
/// Lives as long as the node waits for it.
type Answer = Monitor<Option<Result<Vec<TxId>, ResourceError>>>;

/// The resource of a host.
pub(super) struct Connection(pub(super) usize);

#[derive(Default)]
pub(super) struct Database {
    pub(super) prepared: BTreeSet<TxId>,
    /// The times until which calls of a kind wait, fail, or fail after their effect.
    pub(super) hangs_until: [u64; 3],
    pub(super) fails_until: [u64; 3],
    pub(super) is_unsure_until: [u64; 3],
    /// An application that bypasses the cluster has locked the hot row.
    pub(super) has_foreign_lock: bool,
    /// The number of calls so far.
    pub(super) calls: u64,
    /// The latest call for each transaction.
    answers: BTreeMap<TxId, Weak<Answer>>,
}

/// The kinds of calls, as indexes.
pub(super) const PREPARE: usize = 0;
pub(super) const END: usize = 1;
pub(super) const LIST: usize = 2;

#[derive(Clone, Copy, Debug)]
enum Call {
    Prepare(TxId, Write),
    End(TxId, Decision),
    List,
}

/// The hosts at which a transaction has reached each stage.
#[derive(Clone, Debug, Default)]
pub(super) struct Fate {
    pub(super) order: usize,
    /// The first that any node has acted on.
    pub(super) decision: Option<Decision>,
    asked: BTreeSet<usize>,
    voted: BTreeSet<usize>,
    pub(super) committed: BTreeSet<usize>,
    /// The database has lost it, or an operator has decided it there.
    pub(super) tampered: BTreeSet<usize>,
}

impl Resource for Connection {
    type Write = Write;

    async fn prepare(&self, tx: TxId, write: &Write) -> Result<(), ResourceError> {
        self.call(Call::Prepare(tx, *write)).await.map(drop)
    }

    async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
        self.call(Call::End(tx, Decision::Commit)).await.map(drop)
    }

    async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
        self.call(Call::End(tx, Decision::Abort)).await.map(drop)
    }

    async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
        self.call(Call::List).await
    }

    async fn health(&self) -> Result<(), ResourceError> {
        let bank = current::<Bank>();
        let fails = bank.now() < bank.database(self.0).fails_until[PREPARE];
        if fails { Err("the database is read-only".into()) } else { Ok(()) }
    }
}

impl Connection {
    async fn call(&self, call: Call) -> Result<Vec<TxId>, ResourceError> {
        let answer = Arc::<Answer>::default();
        self.send(call, Arc::downgrade(&answer));
        answer.until(Option::take).await
    }

    fn send(&self, call: Call, answer: Weak<Answer>) {
        let bank = current::<Bank>();
        bank.expect(bank.check_call(self.0, call, Weak::clone(&answer)));
        bank.spawn(Rc::clone(&bank).serve(self.0, call, answer));
    }
}

impl Bank {
    pub(super) fn database(&self, at: usize) -> RefMut<'_, Database> {
        self.databases[at].borrow_mut()
    }

    pub(super) fn fate(&self, tx: TxId) -> RefMut<'_, Fate> {
        RefMut::map(self.fates.borrow_mut(), |fates| fates.entry(tx).or_default())
    }

    /// Makes a database forget all that it has prepared.
    pub(super) fn lose_prepared(&self, at: usize) {
        std::mem::take(&mut self.database(at).prepared)
            .into_iter()
            .for_each(|tx| _ = self.fate(tx).tampered.insert(at));
    }

    fn check_call(&self, at: usize, call: Call, answer: Weak<Answer>) -> Check {
        self.database(at).calls += 1;
        let (Call::Prepare(tx, _) | Call::End(tx, _)) = call else { return Ok(()) };
        let (earlier, mut fate) = (self.database(at).answers.insert(tx, answer), self.fate(tx));
        let detail = || format!("{call:?} at n{}", at + 1);
        ensure(
            earlier.is_none_or(|it| it.strong_count() == 0),
            "the calls for a transaction do not overlap",
            detail,
        )?;
        match call {
            Call::Prepare(_, (order, meant)) => {
                ensure(meant == at, "a write reaches its own database", detail)?;
                ensure(fate.asked.is_empty() || fate.order == order, "an ID names one transaction", detail)?;
                fate.order = order;
                ensure(fate.asked.insert(at), "a database prepares a transaction once", detail)
            }
            Call::End(_, decision) if !fate.tampered.contains(&at) => {
                drop(fate);
                self.note_decision(tx, decision)
            }
            Call::End(..) | Call::List => Ok(()),
        }
    }

    /// Checks a decision that a database or a caller has got.
    pub(super) fn note_decision(&self, tx: TxId, decision: Decision) -> Check {
        let mut fate = self.fate(tx);
        let is_same = *fate.decision.get_or_insert(decision) == decision;
        ensure(is_same, "a transaction has one decision", || format!("{decision:?} for {tx}: {fate:?}"))?;
        if decision == Decision::Abort {
            return Ok(());
        }
        let order = &mut self.orders.borrow_mut()[fate.order];
        let is_only = *order.committed.get_or_insert(tx) == tx;
        let detail = || format!("{tx}: {fate:?} of {order:?}");
        ensure(fate.voted == order.hosts, "a commit has the votes of all databases", detail)?;
        ensure(order.attempts > 0, "an order that has failed without an effect does not commit", detail)?;
        ensure(is_only, "an order commits once", detail)
    }

    /// Executes a call, whether or not its node still waits.
    async fn serve(self: Rc<Self>, at: usize, call: Call, answer: Weak<Answer>) -> Check {
        let kind = match call {
            Call::Prepare(..) => PREPARE,
            Call::End(..) => END,
            Call::List => LIST,
        };
        let latency = || self.delay(MicrosRange::new(50, self.choose(&[500, 500, 30_000])));
        self.tasks.sleep(latency()).await;
        while self.now() < self.database(at).hangs_until[kind] {
            self.tasks.sleep(20_000).await;
        }
        while self.waits_for_row(at, call) {
            // The wait ends with its session.
            if answer.strong_count() == 0 {
                return Ok(());
            }
            self.reach(Path::RowWait);
            self.tasks.sleep(latency()).await;
        }

        let fails = self.now() < self.database(at).fails_until[kind];
        let mut result = if fails { Err("the database is down".into()) } else { self.execute(at, call) };
        if result.is_ok() && self.now() < self.database(at).is_unsure_until[kind] {
            self.reach(Path::FailedWithEffect);
            result = Err("the connection was reset".into());
        }
        self.tasks.sleep(latency()).await;
        if let Some(answer) = answer.upgrade() {
            if let (Call::Prepare(tx, _), Ok(_)) = (call, &result) {
                self.fate(tx).voted.insert(at);
            }
            answer.update(|answer| *answer = Some(result));
        }
        Ok(())
    }

    /// Returns true if a call needs the hot row, and that row is locked. A prepared transaction keeps its
    /// lock until it ends. As in PostgreSQL, any of the waiting calls may get the lock next.
    fn waits_for_row(&self, at: usize, call: Call) -> bool {
        let Call::Prepare(tx, _) = call else { return false };
        let writes_hot_row = |tx: &TxId| self.orders.borrow()[self.fate(*tx).order].writes_hot_row;
        let database = self.database(at);
        writes_hot_row(&tx) && (database.has_foreign_lock || database.prepared.iter().any(writes_hot_row))
    }

    fn execute(&self, at: usize, call: Call) -> Result<Vec<TxId>, ResourceError> {
        let prepared = &mut self.database(at).prepared;
        match call {
            Call::Prepare(_, (order, _)) if self.orders.borrow()[order].refused_at == Some(at) => {
                return Err(Refusal::new(&order).into());
            }
            Call::Prepare(tx, _) => {
                self.fate(tx).decision.inspect(|_| self.reach(Path::LatePrepare));
                prepared.insert(tx);
            }
            Call::End(tx, decision) => {
                if prepared.remove(&tx) && decision == Decision::Commit {
                    self.fate(tx).committed.insert(at);
                }
            }
            Call::List => return Ok(prepared.iter().rev().copied().collect()),
        }
        Ok(Vec::new())
    }
}
