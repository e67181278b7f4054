//! The guarantees of a healthy cluster. Each run tries a few of these situations after its faults.

use super::database::{END, LIST, PREPARE};
use super::{Bank, FEW_OUTCOMES, Node, Path, SECOND};
use futures_util::future::{join, try_join, try_join_all};
use quorate::TxId;
use quorate::cluster::Operation;
use quorate::two_phase::xa::{Decision, Outcome, Status};
use quorate_node::admin::Request;
use quorate_node::replica::{Change, Error, ErrorKind};
use quorate_sim::nodes::{Disk, Harness};
use quorate_sim::{BrokenInvariant, Check, ensure};
use std::fmt::Debug;
use std::rc::Rc;

const SCENARIOS: usize = 3;
/// A transaction without a fault waits for no timer.
const PROMPT_MICROS: u64 = 50_000;
const FOR_EVER: u64 = u64::MAX;

impl Bank {
    pub(super) async fn check_liveness(self: &Rc<Self>) -> Check {
        while self.is_changing.get() {
            self.tasks.sleep(SECOND / 10).await;
        }
        // A process may have adapted its timeouts to the faults.
        self.settle().await?;
        let member = self.running(0).replica().node().status().member;
        self.all().for_each(|at| self.crash(at, true, None));
        self.settle().await?;
        // A new cluster would split no transaction, but would have forgotten all keys.
        expect(
            self.running(0).replica().node().status().member,
            "a cluster outlives a power failure",
            |now| *now == member,
        )?;
        for _ in 0..SCENARIOS {
            let (at, nodes) = (self.any_host(), self.hosts.len());
            match self.below(14) {
                0 => self.try_keys(at).await?,
                1 => self.try_hung_prepare(at).await?,
                2 => self.try_failing_commit(at).await?,
                3 => self.try_lost_branch(at).await?,
                4 => self.try_lost_logs(at).await?,
                5 => self.try_shutdown(at).await?,
                6 if nodes > 2 => self.try_dead_node(at).await?,
                7 if nodes > 1 => self.try_removal(at).await?,
                8 if nodes > 1 => self.try_without_majority(at % (nodes - 1)).await?,
                9 if nodes > 1 => self.try_changed_node(at).await?,
                11 => self.try_cancelled_prepare(at).await?,
                12 => self.try_hot_row(at).await?,
                13 => self.try_failing_prepare(at).await?,
                _ => self.try_load().await?,
            }
            self.settle().await?;
        }
        match self.below(8) {
            0 => self.try_recovery_of_a_commit(self.any_host()).await,
            1..4 => self.try_new_cluster().await,
            _ => Ok(()),
        }
    }

    /// Ends all faults of the databases, after which all transactions have to finish.
    async fn settle(&self) -> Check {
        self.repair_databases();
        self.tasks.sleep(PROMPT_MICROS).await;
        self.heal().await?;
        let is_idle = async || {
            for at in self.all() {
                let (Some(node), address) = (self.node(at), self.address(at)) else { return false };
                let branches = node
                    .replica()
                    .read(move |it| it.check_resource(&address).ok().and(it.registration(&address)));
                if !self.is_settled().await
                    || !matches!(branches.await, Ok(Some((_, 0))))
                    || node.health().await.is_err()
                {
                    return false;
                }
            }
            self.is_settled().await
        };
        self.soon(10 * SECOND, "nothing stays prepared or unfinished", is_idle).await?;
        self.check_orders()
    }

    pub(super) fn repair_databases(&self) {
        for mut database in self.all().map(|at| self.database(at)) {
            (database.hangs_until, database.fails_until) = Default::default();
        }
    }

    async fn try_load(&self) -> Check {
        let began = self.now();
        self.commit(self.all()).await?;
        expect(self.now() - began, "a transaction waits for no timer", |took| *took < PROMPT_MICROS)?;
        let mut changes = self.running(0).replica().changes();
        try_join_all((0..16).map(|_| self.commit(self.all()))).await?;
        while let Some(Some(change)) = self.tasks.within(1, changes.next()).await {
            expect(change, "a load is not sent twice", |it| {
                !matches!(it, Change::Applied { reply: Err(_), .. })
            })?;
        }
        self.tasks.sleep(PROMPT_MICROS).await;
        let calls = self.database(0).calls;
        let change = self.tasks.within(SECOND, self.running(0).replica().changes().next()).await;
        expect(self.database(0).calls - calls, "an idle database gets few calls", |calls| *calls <= 4)?;
        expect(change, "an idle cluster has no commands", Option::is_none)
    }

    /// Callers on all nodes write the same row of several databases. At first, one database has it locked.
    async fn try_hot_row(&self, at: usize) -> Check {
        self.reach(Path::Contention);
        let write_hot_row = async || {
            let first = self.any_host();
            let order = self.new_order(self.all().filter(|at| *at == first || self.below(4) > 0), false);
            self.orders.borrow_mut()[order].writes_hot_row = true;
            let result = self.transact(&self.any_node(), order).await?;
            expect(result, "transactions on the same rows commit in turn", Result::is_ok)
        };
        let write_other_rows = async {
            self.tasks.sleep(PROMPT_MICROS).await;
            let committed = self.tasks.within(PROMPT_MICROS, self.commit(self.all())).await.transpose()?;
            self.database(at).has_foreign_lock = false;
            expect(committed, "a locked row delays no transaction on other rows", Option::is_some)
        };

        // Three callers leave capacity for a fourth, even with the smallest `max_transactions`.
        self.database(at).has_foreign_lock = true;
        try_join(try_join_all((0..3).map(|_| write_hot_row())), write_other_rows).await?;

        try_join_all((0..8).map(|_| write_hot_row())).await.map(drop)
    }

    async fn try_keys(&self, at: usize) -> Check {
        let order = self.new_order(self.all(), true);
        self.orders.borrow_mut()[order].refused_at = Some(at);
        expect(self.transact(&self.any_node(), order).await?, "a caller gets the refusal", |result| {
            result.as_ref().is_err_and(|error| error.refusal() == Some((&*self.address(at), order)))
        })?;
        self.orders.borrow_mut()[order].refused_at = None;
        let repeat = async || {
            expect(self.transact(&self.any_node(), order).await?, "a key is repeated", Result::is_ok)
        };
        try_join_all([repeat(), repeat(), repeat()]).await?;
        // Neither the end of its aborted attempt nor transactions without a key make the cluster forget it.
        for count in 1..FEW_OUTCOMES + 2 {
            self.transact(&self.any_node(), self.new_order([at], count < FEW_OUTCOMES)).await?.ok();
        }
        repeat().await?;
        let ((key, mut writes), node) = (self.attempt(order), self.any_node());
        writes[0].1.0 += 1;
        let stranger = vec![writes[0].clone(), ("10.0.0.99:1".into(), (order, at))];
        for (key, writes) in
            [(key, writes.clone()), (None, vec![writes[0].clone(); 2]), (None, stranger), (None, vec![])]
        {
            fails(node.begin(key.as_deref(), writes).await, ErrorKind::Refused, "bad input is refused")?;
        }
        Ok(())
    }

    async fn try_hung_prepare(&self, at: usize) -> Check {
        self.database(at).hangs_until[PREPARE] = FOR_EVER;
        let (began, tx) = (self.now(), self.begin(&self.any_node()).await?);
        fails(
            self.any_node().resolve(tx, Decision::Commit).await,
            ErrorKind::Refused,
            "a commit needs its votes",
        )?;
        expect(self.any_node().decided(tx).await, "a caller hears of a database that hangs", |result| {
            result.as_ref().is_err_and(|error| error.to_string().contains("has not answered"))
        })?;
        expect(self.now() - began, "a database gets its time", |took| *took > self.timeout_micros * 3 / 4)?;
        // The prepare takes effect after its abort, which no operator has to repeat.
        self.tasks.sleep(PROMPT_MICROS).await;
        self.repair_databases();
        self.tasks.sleep(PROMPT_MICROS).await;
        self.soon(2 * SECOND, "an orphan gets its decision", async || self.prepared() == 0).await
    }

    /// A transaction is aborted while a prepare waits, as it would for a row lock.
    async fn try_cancelled_prepare(&self, at: usize) -> Check {
        self.database(at).hangs_until[PREPARE] = FOR_EVER;
        let tx = self.begin(&self.any_node()).await?;
        self.tasks.sleep(self.below(PROMPT_MICROS)).await;
        expect(self.any_node().resolve(tx, Decision::Abort).await, "an operator aborts", Result::is_ok)?;

        self.tasks.sleep(PROMPT_MICROS).await;
        expect(
            self.any_node().outcome(tx).await,
            "an abort waits for no prepare",
            |status| matches!(status, Ok(Some(status)) if status.pending.is_empty()),
        )?;
        self.repair_databases();
        self.tasks.sleep(PROMPT_MICROS).await;
        self.soon(2 * SECOND, "an orphan gets its decision", async || self.prepared() == 0).await
    }

    /// A database answers, but would refuse each prepare. No transaction is needed to notice that.
    async fn try_failing_prepare(&self, at: usize) -> Check {
        self.database(at).fails_until[PREPARE] = FOR_EVER;
        let names_cause = async || {
            self.running(at).health().await.is_err_and(|error| error.to_string().contains("read-only"))
        };
        self.soon(2 * SECOND, "health shows a database that cannot prepare", names_cause).await
    }

    async fn try_failing_commit(&self, at: usize) -> Check {
        let (tx, calls) = (self.commit_without(at).await?, self.database(at).calls);
        fails(self.any_node().applied(tx).await, ErrorKind::Unavailable, "a commit is applied only by all")?;
        expect(self.database(at).calls - calls, "a failed call is repeated after a pause", |calls| {
            *calls < 10
        })?;
        fails(self.running(at).health().await, ErrorKind::Unavailable, "health shows a database that fails")?;
        self.listed(tx, |it| it.outcome == Outcome::Committed && it.pending == [self.address(at)]).await?;
        fails(self.any_node().resolve(tx, Decision::Abort).await, ErrorKind::Refused, "a decision is final")?;
        fails(
            self.running(at).resolve_here(tx, Decision::Abort).await,
            ErrorKind::Refused,
            "a decision is final",
        )?;
        expect(self.any_node().resolve(tx, Decision::Commit).await, "an operator confirms", Result::is_ok)?;
        for _ in (0..=FEW_OUTCOMES).filter(|_| self.hosts.len() > 1) {
            self.commit(self.all().filter(|other| *other != at)).await?;
        }
        self.listed(tx, |it| it.outcome == Outcome::Committed && it.pending == [self.address(at)]).await?;
        try_join_all(
            (0..6).map(async |_| self.transact(&self.any_node(), self.new_order([at], false)).await),
        )
        .await?;
        expect(self.prepared(), "a database gets no more than its limit", |count| {
            *count == 7.min(self.max_transactions as usize)
        })
    }

    async fn try_lost_branch(&self, at: usize) -> Check {
        self.database(at).fails_until[LIST] = FOR_EVER;
        let (node, (_, writes)) = (self.any_node(), self.attempt(self.new_order(self.all(), false)));
        let lose = async {
            self.tasks.sleep(PROMPT_MICROS).await;
            self.lose_prepared(at);
            self.repair_databases();
        };
        let (result, ()) = join(node.transact(writes), lose).await;
        fails(result.clone(), ErrorKind::Mixed, "a caller hears of a loss")?;
        let tx = result.err().and_then(|error| error.transaction()).expect("the error names it");
        self.reach(Path::Mixed);
        self.listed(tx, |it| it.mixed == [self.address(at)]).await?;
        fails(self.running(at).health().await, ErrorKind::Unavailable, "health shows a loss")
    }

    /// One database has not applied a commit when all logs are emptied, or put back to before its beginning.
    async fn try_lost_logs(self: &Rc<Self>, at: usize) -> Check {
        let is_empty = self.below(2) == 0;
        let disks = self
            .all()
            .map(|at| if is_empty { Disk::default() } else { self.host(at).disk.after_process_death() });
        let (disks, tx) = (Vec::from_iter(disks), self.commit_without(at).await?);
        self.soon(SECOND, "the other databases commit", async || self.prepared() == 1).await?;
        for (at, disk) in disks.into_iter().enumerate() {
            self.restart_with(at, disk)?;
        }
        if is_empty && self.hosts.len() > 1 {
            let initialized = self.operate(self.any_host(), Request::Change(Operation::Init)).await;
            expect(initialized, "an operator initializes empty nodes", Result::is_ok)?;
        }
        self.reach(Path::AllLogsLost);
        self.repair_databases();
        self.heal().await?;
        self.commit(self.all()).await?;
        self.listed(tx, |it| it.outcome == Outcome::InDoubt && it.age.as_secs() == 2).await?;
        fails(self.running(at).health().await, ErrorKind::Unavailable, "health shows a doubt")?;
        fails(self.any_node().decided(tx).await, ErrorKind::Unavailable, "a doubt is no decision")?;
        self.database(at).fails_until[LIST] = self.now() + SECOND;
        self.tasks.sleep(SECOND).await;
        expect(self.any_node().in_doubt().await, "a doubt outlasts a database that is down", |all| {
            all.len() == 1
        })?;
        if self.below(2) == 0 {
            // The operator ends it in the database first.
            self.lose_prepared(at);
            self.tasks.sleep(SECOND).await;
        }
        self.reach(Path::Resolved);
        expect(self.any_node().resolve(tx, Decision::Commit).await, "an operator decides", Result::is_ok)?;
        self.soon(2 * SECOND, "a doubt ends", async || self.running(at).in_doubt().await.is_empty()).await?;
        self.tasks.sleep(PROMPT_MICROS).await;
        Ok(())
    }

    async fn try_shutdown(&self, at: usize) -> Check {
        let (node, slow, began) = (self.running(at), self.any_host(), self.now());
        self.database(slow).hangs_until[self.choose(&[PREPARE, END])] = began + self.timeout_micros / 2;
        let hosts = if self.below(2) == 0 { self.all() } else { slow..slow + 1 };
        let (_, writes) = self.attempt(self.new_order(hosts.clone(), false));
        let origin = if hosts.contains(&at) { self.any_node() } else { node.clone() };
        expect(origin.begin(None, writes).await, "a transaction begins", Result::is_ok)?;
        let callers = (0..self.below(3)).map(async |_| {
            self.tasks.sleep(self.below(4_000)).await;
            let result = node.transact(self.attempt(self.new_order(hosts.clone(), false)).1).await;
            expect(result, "a shutdown leaves no caller in doubt", |it| {
                !it.as_ref().is_err_and(Error::may_have_taken_effect)
            })
        });
        let stop = async {
            self.tasks.sleep(self.below(4_000)).await;
            self.request_shutdown(at).await?;
            let took = self.now() - began;
            expect(self.database(at).prepared.len(), "a shutdown leaves nothing prepared", |count| {
                *count == 0
            })?;
            let waits = slow == at || origin.status().id == node.status().id;
            expect(took, "a shutdown finishes what it has begun", |took| {
                !waits || *took >= self.timeout_micros / 2
            })?;
            expect(took, "a shutdown waits no longer than it has to", |took| {
                *took < self.timeout_micros * 3 / 2
            })
        };
        let (callers, stopped) = join(try_join_all(callers), stop).await;
        callers.and(stopped)
    }

    /// The node that has begun a transaction dies before its vote.
    async fn try_dead_node(&self, at: usize) -> Check {
        self.database(at).hangs_until[PREPARE] = FOR_EVER;
        let (tx, other) = (self.begin(&self.running(at)).await?, self.running((at + 1) % self.hosts.len()));
        self.tasks.sleep(PROMPT_MICROS).await;
        self.crash(at, true, Some(self.now() + 9 * SECOND));
        self.soon(4 * SECOND, "no transaction waits for one host", async || self.prepared() == 0).await?;
        fails(other.decided(tx).await, ErrorKind::Aborted, "a missing vote aborts")?;
        let result = self.transact(&other, self.new_order(self.all(), false)).await?;
        fails(result, ErrorKind::Unavailable, "no locks are taken for a node that is down")?;
        let order = self.new_order(self.all().filter(|other| *other != at), false);
        expect(self.transact(&other, order).await?, "the other databases continue", Result::is_ok)?;
        if self.below(2) == 0 {
            self.host(at).was_removed = true;
            let dead = other.status().members.into_iter().find(|member| member.address == self.address(at));
            let removal =
                Request::Change(Operation::Remove(dead.map(|member| member.id).unwrap_or_default()));
            expect(
                self.operate((at + 1) % self.hosts.len(), removal).await,
                "a dead node is removed",
                Result::is_ok,
            )?;
            let resolved = (other.resolve(tx, Decision::Abort).await, other.in_doubt().await);
            expect(resolved, "an operator gives up a former member", |(it, left)| {
                it.is_ok() && left.is_empty()
            })?;
        }
        Ok(())
    }

    /// The node joins again when it is restarted.
    async fn try_removal(&self, at: usize) -> Check {
        let (operator, id) = (self.running((at + 1) % self.hosts.len()), self.running(at).status().id);
        self.database(at).hangs_until[END] = self.now() + self.timeout_micros / 2;
        self.begin(&self.any_node()).await?;
        let late = async {
            self.tasks.sleep(PROMPT_MICROS).await;
            let (_, writes) = self.attempt(self.new_order([at], false));
            self.tasks.within(PROMPT_MICROS, operator.begin(None, writes)).await
        };
        self.host(at).was_removed = true;
        let (removed, late) = join(operator.remove(&self.address(at)), late).await;
        expect(late, "a node that leaves accepts no transaction", Option::is_none)?;
        expect((removed, self.prepared()), "a removal leaves nothing prepared", |(it, left)| {
            it.is_ok() && *left == 0
        })?;
        self.reach(Path::Removed);
        self.soon(20 * SECOND, "a removed node leaves", async || {
            self.node(at).is_none_or(|it| it.status().id != id)
        })
        .await
    }

    /// A node is cut off after its vote, and an operator decides for it. The next host has not voted yet.
    async fn try_without_majority(&self, at: usize) -> Check {
        let (node, slow) = (self.running(at), at + 1);
        self.database(slow).hangs_until[PREPARE] = self.now() + 2 * PROMPT_MICROS;
        let tx = self.begin(&node).await?;
        self.tasks.sleep(PROMPT_MICROS).await;
        self.isolate(at, self.now() + 2 * self.timeout_micros);
        self.tasks.sleep(self.timeout_micros * 3 / 2).await;
        expect(node.in_doubt().await, "a node lists its doubts without a majority", |all| {
            all.iter().any(|it| it.id == tx)
        })?;
        let decision = self.choose(&[Decision::Commit, Decision::Abort]);
        self.fate(tx).tampered.insert(at);
        let ended = (node.resolve_here(tx, decision).await, self.database(at).prepared.len());
        expect(ended, "an operator frees the locks", |(result, left)| result.is_ok() && *left == 0)?;
        self.soon(10 * SECOND, "a contradiction is reported, and nothing else", async || {
            let Ok(Some(it)) = node.outcome(tx).await else { return false };
            it.pending.is_empty() && it.mixed.is_empty() == (it.outcome.decision() == Some(decision))
        })
        .await
    }

    async fn try_changed_node(self: &Rc<Self>, at: usize) -> Check {
        let order = self.new_order(self.all(), true);
        expect(self.transact(&self.any_node(), order).await?, "a healthy cluster commits", Result::is_ok)?;
        let tx = self.commit_without(self.any_host()).await?;
        self.change_node(at).await?;
        self.repair_databases();
        self.orders.borrow_mut()[order].writes[at].0 = self.address(at);
        expect(self.transact(&self.any_node(), order).await?, "a key outlives a machine", Result::is_ok)?;
        self.soon(2 * SECOND, "a commit outlives a machine", async || {
            self.any_node().applied(tx).await.is_ok()
        })
        .await
    }

    async fn begin(&self, node: &Node) -> Result<TxId, BrokenInvariant> {
        let begun = node.begin(None, self.attempt(self.new_order(self.all(), false)).1).await;
        begun
            .map_err(|error| BrokenInvariant { invariant: "a transaction begins", detail: error.to_string() })
    }

    pub(super) async fn commit(&self, hosts: impl Iterator<Item = usize>) -> Check {
        let order = self.new_order(hosts, false);
        let result = (self.transact(&self.any_node(), order).await?, self.order(order).committed);
        expect(&result, "a healthy cluster commits", |(result, tx)| result.is_ok() && tx.is_some())?;
        result.1.map_or(Ok(()), |tx| self.check_applied(tx))
    }

    /// Commits a transaction that one database cannot apply.
    pub(super) async fn commit_without(&self, at: usize) -> Result<TxId, BrokenInvariant> {
        self.database(at).fails_until[END] = FOR_EVER;
        let tx = self.begin(&self.any_node()).await?;
        expect(self.any_node().decided(tx).await, "a healthy cluster commits", Result::is_ok)?;
        self.note_decision(tx, Decision::Commit).map(|()| tx)
    }

    /// Waits until any node lists this transaction alone.
    async fn listed(&self, tx: TxId, holds: impl Fn(&Status) -> bool) -> Check {
        let node = self.any_node();
        let is_listed = async || matches!(&node.in_doubt().await[..], [only] if only.id == tx && holds(only));
        self.soon(5 * SECOND, "an operator sees what waits", is_listed).await
    }

    fn prepared(&self) -> usize {
        self.all().map(|at| self.database(at).prepared.len()).sum()
    }

    pub(super) fn running(&self, at: usize) -> Node {
        self.node(at).expect("a healthy node runs")
    }

    pub(super) fn any_node(&self) -> Node {
        self.running(self.any_host())
    }
}

fn expect<T: Debug>(value: T, invariant: &'static str, holds: impl FnOnce(&T) -> bool) -> Check {
    ensure(holds(&value), invariant, || format!("{value:?}"))
}

fn fails<T: Debug>(result: Result<T, Error>, kind: ErrorKind, invariant: &'static str) -> Check {
    expect(result, invariant, |result| result.as_ref().is_err_and(|error| error.kind() == kind))
}
