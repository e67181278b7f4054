//! Two nodes of two-phase commit, and a backup. One resource has yet to apply a committed transaction.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::future::try_join_all;
use quorate::two_phase::xa::Outcome;
use quorate_tokio::transactions::Builder;
use quorate_tokio::{ErrorKind, Refusal, Resource, Transactions, TxId};
use serde::{Deserialize, Serialize};

use crate::locks::{HeldLocks, SNAPSHOT_ENTRIES, log_after_snapshot};
use crate::{Result, Site, TIMEOUT};

const NODES: usize = 2;
const UNAPPLIED: &str = "unapplied";
const UNAPPLIED_AMOUNT: i64 = 7;

/// A database, which the archive has among the acknowledged results.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Account {
    balance: i64,
    prepared: BTreeMap<String, i64>,
    #[serde(skip)]
    fails_commits: bool,
}

#[derive(Clone)]
struct Bank(Arc<Mutex<Account>>);

impl Bank {
    fn new(account: Account) -> Self {
        Self(Arc::new(account.into()))
    }

    fn account(&self) -> MutexGuard<'_, Account> {
        self.0.lock().expect("no call has panicked")
    }
}

impl Resource for Bank {
    type Write = i64;

    async fn prepare(&self, tx: TxId, amount: &i64) -> Result {
        let mut account = self.account();
        if account.balance + amount < 0 {
            return Err(Refusal::new(&"the balance is too low").into());
        }
        account.prepared.insert(tx.to_string(), *amount);
        Ok(())
    }

    async fn commit(&self, tx: TxId) -> Result {
        let mut account = self.account();
        if account.fails_commits {
            return Err("the database is down".into());
        }
        account.balance += account.prepared.remove(&tx.to_string()).unwrap_or(0);
        Ok(())
    }

    async fn abort(&self, tx: TxId) -> Result {
        self.account().prepared.remove(&tx.to_string());
        Ok(())
    }

    async fn prepared(&self) -> Result<Vec<TxId>> {
        self.account().prepared.keys().map(|tx| Ok(tx.parse()?)).collect()
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Acknowledged {
    accounts: [Account; NODES],
    transfers: Vec<Transfer>,
    locks: HeldLocks,
}

#[derive(Serialize, Deserialize)]
struct Transfer {
    key: String,
    amount: i64,
    id: String,
    is_committed: bool,
}

/// The running nodes, and their resources.
struct Cluster<'s> {
    site: &'s Site,
    nodes: Vec<Transactions<Bank>>,
    banks: [Bank; NODES],
}

pub async fn write(site: &Site) -> Result {
    let mut acknowledged = Acknowledged::default();
    acknowledged.accounts[0].balance = 1_000;

    let cluster = Cluster::start(site, &acknowledged, |number, node| {
        let node = node.snapshot_entries(SNAPSHOT_ENTRIES);
        Ok(if number == 0 { node.init()? } else { node })
    })
    .await?;
    acknowledged.transfers.push(cluster.transfer("committed in the snapshot", 10).await?);
    acknowledged.transfers.push(cluster.transfer("aborted in the snapshot", 10_000).await?);
    acknowledged.locks.end_first_run(cluster.nodes[0].replica()).await?;
    acknowledged.accounts = cluster.stop().await?;

    let cluster = Cluster::start(site, &acknowledged, |_, node| Ok(node)).await?;
    acknowledged.locks.begin_second_run(cluster.nodes[0].replica()).await?;
    acknowledged.transfers.push(cluster.transfer("committed in the log", 200).await?);
    acknowledged.transfers.push(cluster.transfer("aborted in the log", 20_000).await?);

    cluster.banks[1].account().fails_commits = true;
    let id = cluster.nodes[0].begin(Some(UNAPPLIED), cluster.writes(UNAPPLIED_AMOUNT)).await?;
    cluster.nodes[0].decided(id).await?;
    let transfer =
        Transfer { key: UNAPPLIED.into(), amount: UNAPPLIED_AMOUNT, id: id.to_string(), is_committed: true };
    acknowledged.transfers.push(transfer);

    cluster.nodes[0].replica().backup(site.backup(), None).await?;
    acknowledged.accounts = cluster.accounts();
    site.pack(&acknowledged)
}

pub async fn check(site: &Site) -> Result {
    log_after_snapshot(&site.data(0))?;
    let mut acknowledged: Acknowledged = site.acknowledged()?;
    assert_eq!(acknowledged.accounts[1].prepared.len(), 1);

    for _ in 0..2 {
        Cluster::start(site, &acknowledged, |_, node| Ok(node)).await?.check(&mut acknowledged).await?;
    }

    site.lose_disks(NODES)?;
    let mut acknowledged = site.acknowledged()?;
    let restore =
        |number, node: Builder<Bank>| Ok(if number == 0 { node.restore(site.backup(), None)? } else { node });
    Cluster::start(site, &acknowledged, restore).await?.check(&mut acknowledged).await
}

impl<'s> Cluster<'s> {
    async fn start(
        site: &'s Site,
        acknowledged: &Acknowledged,
        configure: impl Fn(usize, Builder<Bank>) -> Result<Builder<Bank>>,
    ) -> Result<Self> {
        let banks = acknowledged.accounts.clone().map(Bank::new);
        let mut nodes = Vec::new();
        for (number, bank) in banks.iter().enumerate() {
            let node = Transactions::at(site.address(number), site.data(number), bank.clone());
            let node = node.cluster(site.addresses(NODES)).timeout(TIMEOUT);
            nodes.push(configure(number, node)?.start().await?);
        }
        try_join_all(nodes.iter().map(|node| node.ready())).await?;
        Ok(Self { site, nodes, banks })
    }

    /// Checks the outcomes, the keys, the balances and the locks, adds a transfer, and stops the nodes.
    async fn check(self, acknowledged: &mut Acknowledged) -> Result {
        let node = &self.nodes[1];
        let mut transferred = 0;
        for Transfer { key, amount, id, is_committed } in &acknowledged.transfers {
            let status = node.outcome_of_key(key).await?.ok_or("a key is forgotten")?;
            assert_eq!(status.id.to_string(), *id);
            if *is_committed {
                assert_eq!(status.outcome, Outcome::Committed, "{key}");
                node.transact_with_key(key, self.writes(*amount)).await?;
                node.applied(status.id).await?;
                transferred += amount;
            } else {
                assert!(matches!(status.outcome, Outcome::Aborted(_)), "{status:?}");
            }
        }
        assert_eq!(self.accounts().map(|account| account.balance), [1_000 - transferred, transferred]);

        acknowledged.locks.check(node.replica()).await?;
        let new = self.transfer(&format!("number {}", acknowledged.transfers.len()), 1).await?;
        assert!(new.is_committed && acknowledged.transfers.iter().all(|old| old.id != new.id));
        acknowledged.transfers.push(new);
        acknowledged.accounts = self.stop().await?;
        Ok(())
    }

    async fn transfer(&self, key: &str, amount: i64) -> Result<Transfer> {
        let id = self.nodes[0].begin(Some(key), self.writes(amount)).await?;
        let is_committed = match self.nodes[0].applied(id).await {
            Err(error) if error.kind() == ErrorKind::Aborted => false,
            result => result.map(|()| true)?,
        };
        Ok(Transfer { key: key.into(), amount, id: id.to_string(), is_committed })
    }

    fn writes(&self, amount: i64) -> [(String, i64); NODES] {
        [(self.site.address(0), -amount), (self.site.address(1), amount)]
    }

    fn accounts(&self) -> [Account; NODES] {
        self.banks.each_ref().map(|bank| bank.account().clone())
    }

    async fn stop(self) -> Result<[Account; NODES]> {
        try_join_all(self.nodes.iter().map(|node| node.shutdown())).await?;
        Ok(self.accounts())
    }
}
