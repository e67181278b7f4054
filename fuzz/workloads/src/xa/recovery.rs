//! The cluster is lost amid transactions, and a new one is bootstrapped from a survivor or a backup. The
//! databases live on, and remember each decision that the old cluster has passed to them.

use super::database::{END, PREPARE};
use super::{Bank, Path, SECOND};
use futures_util::future::{join, join_all};
use quorate::TxId;
use quorate::two_phase::xa::{Command, Coordinator, Decision, Outcome, Status};
use quorate_node::admin::{Answer, Request};
use quorate_sim::nodes::{Harness, Origin, Program};
use quorate_sim::{Check, ensure};
use std::collections::BTreeSet;
use std::rc::Rc;

/// Callers begin their transactions within this time.
const BURST_MICROS: u64 = 30_000;

/// How a cluster is lost.
struct Loss {
    /// The times at which the leader is isolated, and at which all nodes stop.
    cut_at: u64,
    lost_at: u64,
    /// The host whose database prepares nothing until just after the cut.
    slow: usize,
    survivors: Vec<usize>,
    /// The new cluster is bootstrapped from a backup instead, if one was written in time.
    uses_backup: bool,
}

impl Bank {
    /// Ends the run, because the new cluster may have forgotten keys and outcomes.
    pub(super) async fn try_new_cluster(self: &Rc<Self>) -> Check {
        // The second loss may come before an operator has looked at the first one.
        for _ in 0..self.choose(&[1, 1, 2]) {
            let origin = self.lose_cluster().await;
            self.bootstrap(&origin).await?;
        }
        self.check_doubts().await?;
        self.resolve_doubts().await?;
        self.check_keys().await?;
        self.check_atomicity()?;
        self.commit(self.all()).await
    }

    /// A decision that the survivor knows to be committed needs no operator.
    pub(super) async fn try_recovery_of_a_commit(self: &Rc<Self>, at: usize) -> Check {
        let tx = self.commit_without(at).await?;
        // An idle node saves its commit index.
        self.tasks.sleep(SECOND).await;
        let directories = Vec::from_iter(self.all().map(|at| self.retire(at)));
        self.bootstrap(&Origin::Survivors(vec![directories[self.any_host()].clone()])).await?;

        let is_applied = async || self.fate(tx).committed.len() == self.hosts.len();
        self.soon(2 * SECOND, "a new cluster applies a committed decision", is_applied).await
    }

    /// Half of the losses are the worst case: the majority has time to decide, and only its former leader
    /// survives, with a vote that came just after it was cut off.
    fn draw_loss(&self, leader: usize) -> Loss {
        if self.below(2) == 0 {
            let cut_at = self.now() + 2 * BURST_MICROS;
            let lost_at = cut_at + 2 * self.timeout_micros + SECOND;
            return Loss { cut_at, lost_at, slow: leader, survivors: vec![leader], uses_backup: false };
        }
        let cut_at = self.now() + self.below(self.choose(&[2 * BURST_MICROS, self.timeout_micros]));
        let first = self.choose(&[leader, self.any_host()]);
        Loss {
            cut_at,
            lost_at: cut_at + self.below(self.choose(&[BURST_MICROS, 4 * self.timeout_micros])),
            slow: self.any_host(),
            survivors: self.all().filter(|at| *at == first || self.below(4) == 0).collect(),
            uses_backup: self.below(2) == 0,
        }
    }

    /// Stops all nodes while transactions are in progress, and returns what is left of them.
    async fn lose_cluster(&self) -> Origin {
        let leader = self.leader().unwrap_or(0);
        let Loss { cut_at, lost_at, slow, survivors, uses_backup } = self.draw_loss(leader);
        self.database(slow).hangs_until[PREPARE] = cut_at + self.below(BURST_MICROS);
        self.database(self.any_host()).fails_until[END] = self.choose(&[0, lost_at]);

        let backup = self.backup_file(leader);
        let mut has_backup = false;
        let back_up = async {
            self.tasks.sleep(self.below(cut_at - self.now())).await;
            has_backup = uses_backup && self.running(leader).replica().backup(&backup, None).await.is_ok();
        };
        let callers = join_all((0..6).map(|_| self.send_one_order(self.choose(&[slow, self.any_host()]))));
        let activity = join(join(callers, back_up), self.cut_off(leader, cut_at, lost_at));
        self.tasks.within(lost_at - self.now(), activity).await;
        self.tasks.sleep_until(lost_at).await;

        let directories = Vec::from_iter(self.all().map(|at| self.retire(at)));
        if has_backup {
            self.reach(Path::Restored);
            return Origin::Backup(backup);
        }
        self.reach(Path::Recovered);
        Origin::Survivors(survivors.into_iter().map(|at| directories[at].clone()).collect())
    }

    /// Sends an order whose last vote is that of the host `last`.
    async fn send_one_order(&self, last: usize) {
        self.tasks.sleep(self.below(BURST_MICROS)).await;
        let hosts = (0..=last).filter(|at| *at == last || self.below(3) > 0);
        let order = self.new_order(hosts, self.below(2) == 0);
        self.expect(self.transact(&self.any_node(), order).await.map(drop));
    }

    /// Isolates the leader. An operator may then ask it for aborts, which reach only its own log.
    ///
    /// A single node is its own majority, so its aborts take effect. There the operator spares the known
    /// commits: a new cluster may have them in doubt, and would accept any decision.
    async fn cut_off(&self, leader: usize, from: u64, until: u64) {
        self.tasks.sleep_until(from).await;
        self.isolate(leader, until);
        if self.below(2) == 0 {
            let node = self.running(leader);
            let abort = |tx| node.coordinator().command(Command::Resolve(tx, Decision::Abort, vec![]));
            let has_majority = self.hosts.len() == 1;
            let may_abort = |tx: &TxId| !has_majority || self.fate(*tx).decision != Some(Decision::Commit);
            join_all(self.all_prepared().into_iter().filter(may_abort).map(abort)).await;
        }
    }

    /// Starts a new cluster on the wiped hosts, as the guide says.
    async fn bootstrap(self: &Rc<Self>, origin: &Origin) -> Check {
        self.repair_databases();
        let first = self.any_host();
        let started = self.start_with(first, async {
            self.bootstrap_from(first, self.builder(first), origin)?.start().await
        });
        ensure(started.is_ok(), "a new cluster starts", || format!("{origin:?}: {started:?}"))?;

        // The founder is asked before any other node has joined.
        let early_list = self.running(first).in_doubt();
        let prepared = self.database(first).prepared.clone();

        for at in self.all().filter(|at| *at != first) {
            let started = self.start_with(at, async {
                self.builder(at).storage(self.open_storage(at)?).cluster([self.address(first)]).start().await
            });
            ensure(started.is_ok(), "a node joins a new cluster", || format!("{started:?}"))?;
        }

        let (healed, listed) = join(self.heal(), self.tasks.within(60 * SECOND, early_list)).await;
        healed?;
        self.check_early_list(first, prepared, listed).await
    }

    /// The list of the founder has each transaction in doubt that its database had prepared.
    async fn check_early_list(
        &self,
        at: usize,
        prepared: BTreeSet<TxId>,
        listed: Option<Vec<Status>>,
    ) -> Check {
        for tx in prepared {
            let Ok(Some(status)) = self.running(at).outcome(tx).await else { continue };
            let is_listed = listed.iter().flatten().any(|it| it.id == tx);
            ensure(is_listed || status.outcome != Outcome::InDoubt, "an early list lacks no doubt", || {
                format!("{status:?} is not in {listed:?}")
            })?;
        }
        Ok(())
    }

    /// Each transaction that stays prepared is listed, and fails the health of its nodes.
    async fn check_doubts(&self) -> Check {
        let is_listed = async || {
            let listed = self.any_node().in_doubt().await;
            let in_doubt = listed.iter().filter(|status| status.outcome == Outcome::InDoubt);
            let pending = in_doubt.filter(|status| !status.pending.is_empty());
            self.all_prepared() == pending.map(|status| status.id).collect()
        };
        self.soon(5 * SECOND, "a new cluster lists what stays prepared", is_listed).await?;

        for at in self.all().filter(|at| !self.database(*at).prepared.is_empty()) {
            self.reach(Path::InDoubt);
            let fails = async || self.running(at).health().await.is_err();
            self.soon(2 * SECOND, "health shows a doubt", fails).await?;
        }
        Ok(())
    }

    /// Acts as an operator who knows what the databases and the callers were told.
    async fn resolve_doubts(&self) -> Check {
        let is_resolved = async || {
            let at = self.any_host();
            let Ok(Answer::Transactions(listed)) = self.operate(at, Request::Transactions).await else {
                return false;
            };
            for tx in listed.iter().flat_map(|pending| pending.transaction.parse()) {
                let decision = self.fate(tx).decision.unwrap_or(Decision::Abort);
                // A failure leaves it in the list.
                let _ = self.operate(at, Request::Resolve(tx, decision)).await;
            }
            listed.is_empty() && self.all_prepared().is_empty()
        };
        self.soon(10 * SECOND, "an operator resolves all doubts", is_resolved).await
    }

    /// No key stays blocked after an operator has decided all that is listed.
    async fn check_keys(&self) -> Check {
        let keys = Vec::from_iter(self.orders.borrow().iter().filter_map(|order| order.key.clone()));
        let find_blocked = move |coordinator: &Coordinator| {
            let mut transactions = keys.iter().filter_map(|key| coordinator.find(key));
            transactions.find(|tx| coordinator.outcome(*tx) == Some(&Outcome::InDoubt))
        };

        let blocked = self.any_node().replica().read(find_blocked).await;
        ensure(blocked == Ok(None), "each doubt is listed until it is decided", || format!("{blocked:?}"))
    }

    fn check_atomicity(&self) -> Check {
        let fates = self.fates.borrow().clone();
        let mut commits = fates.iter().filter(|(_, fate)| !fate.committed.is_subset(&fate.tampered));
        commits.try_for_each(|(tx, _)| self.check_applied(*tx))
    }

    fn all_prepared(&self) -> BTreeSet<TxId> {
        self.all().flat_map(|at| self.database(at).prepared.clone()).collect()
    }
}
