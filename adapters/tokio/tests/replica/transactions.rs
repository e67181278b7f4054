//! Two-phase commit between resources that fail. `e2e/run.py` kills processes with real databases.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate::{NodeId, TxId};
use quorate_tokio::{ErrorKind, Resource, ResourceError, Transactions};
use tempfile::TempDir;

use crate::nodes::within;

#[derive(Clone, Debug, Default)]
struct Account(Arc<Mutex<Stored>>);

#[derive(Debug, Default)]
struct Stored {
    balance: i64,
    prepared: BTreeMap<TxId, i64>,
    /// A prepare has its effect, and never returns.
    hangs: bool,
    fails_to_commit: bool,
}

impl Account {
    fn stored(&self) -> MutexGuard<'_, Stored> {
        self.0.lock().expect("no panic")
    }

    /// The balance, once nothing is prepared.
    async fn settled(&self) -> i64 {
        within(async {
            while !self.stored().prepared.is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
        self.stored().balance
    }
}

impl Resource for Account {
    type Write = i64;

    async fn prepare(&self, tx: TxId, amount: &i64) -> Result<(), ResourceError> {
        assert!(*amount != 13, "an unlucky amount");
        if self.stored().balance + amount < -100 {
            return Err("the balance is too low".into());
        }
        self.stored().prepared.insert(tx, *amount);
        if self.stored().hangs { std::future::pending().await } else { Ok(()) }
    }

    async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
        let mut stored = self.stored();
        if stored.fails_to_commit {
            return Err("the database is down".into());
        }
        stored.balance += stored.prepared.remove(&tx).unwrap_or(0);
        Ok(())
    }

    async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
        self.stored().prepared.remove(&tx);
        Ok(())
    }

    async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
        Ok(self.stored().prepared.keys().copied().collect())
    }
}

struct Bank {
    addresses: [String; 2],
    accounts: [Account; 2],
    root: TempDir,
}

impl Bank {
    /// `host` keeps the ports of one test from the others.
    fn new(host: u8) -> Self {
        let listeners =
            [(); 2].map(|()| std::net::TcpListener::bind(format!("127.0.27.{host}:0")).expect("a port"));
        let addresses = listeners.map(|listener| listener.local_addr().expect("an address").to_string());
        Self { addresses, accounts: Default::default(), root: TempDir::new().expect("a directory") }
    }

    async fn start(&self, at: usize) -> Transactions<Account> {
        let node = Transactions::at(
            &self.addresses[at],
            self.root.path().join(at.to_string()),
            self.accounts[at].clone(),
        );
        node.cluster(&self.addresses).timeout(Duration::from_secs(1)).start().await.expect("it starts")
    }

    /// Repeats a transfer while it is aborted.
    async fn transfer(&self, node: &Transactions<Account>, amount: i64) {
        within(async { while node.transact(self.addresses.iter().zip([-amount, amount])).await.is_err() {} })
            .await;
    }

    async fn balances(&self) -> [i64; 2] {
        [self.accounts[0].settled().await, self.accounts[1].settled().await]
    }
}

#[tokio::test]
async fn resource_that_refuses_panics_or_hangs_aborts_the_transaction() {
    let bank = Bank::new(1);
    let (one, _two) = (bank.start(0).await, bank.start(1).await);
    bank.transfer(&one, 60).await;
    assert_eq!(bank.balances().await, [-60, 60]);
    for (amount, hangs) in [(60, false), (13, false), (1, true)] {
        bank.accounts[1].stored().hangs = hangs;
        let error =
            one.transact(bank.addresses.iter().zip([-amount, amount])).await.expect_err("it is aborted");
        assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Aborted, false), "{error}");
    }
    within(async { while one.transact([(&bank.addresses[0], 5)]).await.is_err() {} }).await;
    assert_eq!(bank.balances().await, [-55, 60]);
    assert_eq!(
        one.transact([("nowhere:1", 5)]).await.expect_err("it is not listed").kind(),
        ErrorKind::Refused
    );
}

#[tokio::test]
async fn restarted_node_commits_what_it_voted_for_and_aborts_orphans() {
    let bank = Bank::new(2);
    let (one, two) = (bank.start(0).await, bank.start(1).await);
    bank.accounts[1].stored().fails_to_commit = true;
    bank.transfer(&one, 60).await;
    two.shutdown().await.expect("it ran");
    bank.accounts[1].stored().prepared.insert(TxId { coordinator: NodeId::new(1), number: 7 }, 1000);
    bank.accounts[1].stored().fails_to_commit = false;
    let _two = bank.start(1).await;
    assert_eq!(bank.balances().await, [-60, 60]);
}

#[tokio::test]
async fn node_that_has_lost_its_log_stops_and_aborts_nothing() {
    let bank = Bank::new(3);
    let (one, two) = (bank.start(0).await, bank.start(1).await);
    bank.accounts[1].stored().fails_to_commit = true;
    bank.transfer(&one, 60).await;
    for node in [one, two] {
        node.shutdown().await.expect("it ran");
    }
    std::fs::remove_dir_all(bank.root.path().join("1")).expect("it is closed");
    let two = bank.start(1).await;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    let _one = bank.start(0).await;
    assert!(within(two.stopped()).await.expect_err("its log is lost").to_string().contains("lost data"));
    assert!(bank.accounts[1].stored().prepared.values().any(|amount| *amount == 60));
}

#[tokio::test]
async fn coordinator_with_an_old_log_aborts_nothing_and_goes_on() {
    let bank = Bank::new(4);
    let (one, two) = (bank.start(0).await, bank.start(1).await);
    bank.transfer(&one, 1).await;
    assert_eq!(bank.balances().await, [-1, 1]);
    let (log, copy) = (bank.root.path().join("0"), bank.root.path().join("copy"));
    std::fs::create_dir(&copy).expect("it is new");
    for file in std::fs::read_dir(&log).expect("it exists").flatten() {
        // The node may delete a file meanwhile.
        let _ = std::fs::copy(file.path(), copy.join(file.file_name()));
    }
    bank.accounts[1].stored().fails_to_commit = true;
    bank.transfer(&one, 60).await;
    assert_eq!(bank.accounts[0].settled().await, -61);
    for node in [one, two] {
        node.shutdown().await.expect("it ran");
    }
    std::fs::remove_dir_all(&log).and_then(|()| std::fs::rename(&copy, &log)).expect("it is closed");
    bank.accounts[1].stored().fails_to_commit = false;
    let (one, _two) = (bank.start(0).await, bank.start(1).await);
    // The participant asks about the older transaction before it votes in this one.
    bank.transfer(&one, 2).await;
    assert_eq!(bank.accounts[0].settled().await, -63);
    assert!(bank.accounts[1].stored().prepared.values().any(|amount| *amount == 60));
}
