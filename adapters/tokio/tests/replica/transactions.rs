//! Two-phase commit beyond the simulator: files, TLS, panics and metrics. `fuzz/e2e` kills processes with
//! real databases.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::FutureExt;
use quorate::TxId;
use quorate::two_phase::xa::{Command, Coordinator, Decision, Outcome, Report};
use quorate_tokio::tls::Authority;
use quorate_tokio::transactions::Builder;
use quorate_tokio::{Client, ErrorKind, Refusal, Resource, ResourceError, Transactions};

use crate::hostile::Tree;
use crate::nodes::{Hosts, List, TIMEOUT, within};

#[derive(Clone, Debug, Default)]
struct Account {
    stored: Arc<Mutex<Stored>>,
    /// A prepare waits for this after its effect.
    vote: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct Stored {
    balance: i64,
    prepared: BTreeMap<TxId, i64>,
    fails_to_commit: bool,
}

impl Account {
    fn stored(&self) -> MutexGuard<'_, Stored> {
        self.stored.lock().expect("no panic")
    }
}

impl Resource for Account {
    type Write = i64;

    async fn prepare(&self, tx: TxId, amount: &i64) -> Result<(), ResourceError> {
        assert!(*amount != 13, "an unlucky amount");
        let missing = -100 - self.stored().balance - amount;
        if missing > 0 {
            return Err(Refusal::new(&missing).into());
        }
        self.stored().prepared.insert(tx, *amount);
        drop(self.vote.lock().await);
        Ok(())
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

/// The first two hosts are listed as the cluster.
struct Bank {
    hosts: Hosts,
    accounts: [Account; 3],
    certificates: PathBuf,
}

impl Bank {
    fn new() -> Self {
        let hosts = Hosts::new();
        let authority = Authority::open(hosts.root.path().join("tls"), "bank").expect("it is new");
        Self {
            hosts,
            accounts: Default::default(),
            certificates: authority.issue_node("127.0.0.1").expect("a host"),
        }
    }

    fn unlisted(&self, at: usize) -> Builder<Account> {
        let node =
            Transactions::at(&self.hosts.addresses[at], self.hosts.directory(at), self.accounts[at].clone());
        node.listener(self.hosts.listeners[at].try_clone().expect("a socket"))
            .tls(&self.certificates)
            .timeout(TIMEOUT)
    }

    async fn start(&self, at: usize) -> Transactions<Account> {
        self.unlisted(at).cluster(&self.hosts.addresses[..2]).start().await.expect("it starts")
    }

    async fn pair(&self) -> [Transactions<Account>; 2] {
        let first = self.unlisted(0).cluster(&self.hosts.addresses[..2]).init().expect("it is empty");
        let nodes = [first.start().await.expect("it starts"), self.start(1).await];
        for node in &nodes {
            within(node.ready()).await.expect("it runs");
        }
        nodes
    }

    /// Kills a node, and deletes its directory.
    async fn destroy(&self, at: usize, node: Transactions<Account>) {
        let stopped = node.stopped();
        drop(node);
        within(stopped).await.expect_err("it was killed");
        std::fs::remove_dir_all(self.hosts.directory(at)).expect("it is closed");
    }

    fn transfer(&self, from: usize, to: usize, amount: i64) -> [(&String, i64); 2] {
        [(&self.hosts.addresses[from], -amount), (&self.hosts.addresses[to], amount)]
    }

    fn balances(&self) -> [i64; 3] {
        self.accounts.each_ref().map(|account| account.stored().balance)
    }
}

/// A database of another program, which would read the amount -1 as 1.
struct Unsigned;

impl Resource for Unsigned {
    type Write = u64;

    async fn prepare(&self, _: TxId, _: &u64) -> Result<(), ResourceError> {
        Ok(())
    }

    async fn commit(&self, _: TxId) -> Result<(), ResourceError> {
        Ok(())
    }

    async fn abort(&self, _: TxId) -> Result<(), ResourceError> {
        Ok(())
    }

    async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
        Ok(Vec::new())
    }
}

#[tokio::test]
async fn resource_with_another_type_of_writes_aborts() -> Result<(), ResourceError> {
    let bank = Bank::new();
    let addresses = &bank.hosts.addresses[..2];
    let one = bank.unlisted(0).name("bank").cluster(addresses).init()?.start().await?;
    let other = Transactions::at(&addresses[1], bank.hosts.directory(1), Unsigned).name("bank");
    let other = other.listener(bank.hosts.listeners[1].try_clone()?).tls(&bank.certificates);
    let other = other.cluster(addresses).start().await?;
    within(other.ready()).await?;
    within(one.ready()).await?;

    let error = one.transact(bank.transfer(1, 0, 1)).await.expect_err("it would be a credit");
    assert!(error.to_string().contains("cannot decode the write"), "{error}");
    assert_eq!(bank.balances(), [0; 3]);
    Ok(())
}

#[tokio::test]
async fn key_from_before_the_level_still_names_its_transaction() -> Result<(), ResourceError> {
    let bank = Bank::new();
    let deposit = |amount| [(&bank.hosts.addresses[0], amount)];
    let old = bank.unlisted(0).max_level(quorate::cluster::Level::FIRST).init()?.start().await?;
    old.transact_with_key("rent", deposit(5)).await?;
    old.shutdown().await?;

    let new = bank.unlisted(0).start().await?;
    new.finish_upgrade().await?;
    new.transact_with_key("rent", deposit(5)).await?;
    assert!(new.transact_with_key("rent", deposit(6)).await.is_err());
    assert_eq!(bank.balances(), [5, 0, 0]);
    Ok(())
}

#[tokio::test]
async fn caller_gets_the_refusal_or_the_panic_of_a_resource() -> Result<(), ResourceError> {
    let bank = Bank::new();
    let [one, two] = bank.pair().await;
    one.applied(two.begin(None, bank.transfer(0, 1, 60)).await?).await?;
    let error = two.transact(bank.transfer(0, 1, 60)).await.expect_err("20 are missing");
    assert_eq!(error.refusal(), Some((&*bank.hosts.addresses[0], 20_i64)));
    assert_eq!(error.refusal::<u64>(), None, "it would be 40");
    let error = one.transact(bank.transfer(0, 1, 13)).await.expect_err("it panics");
    assert_eq!(
        (error.kind(), error.may_have_taken_effect(), error.refusal::<i64>()),
        (ErrorKind::Aborted, false, None)
    );
    assert_eq!(bank.balances(), [-60, 60, 0]);

    let (mut registry, mut text) = (prometheus_client::registry::Registry::default(), String::new());
    registry.register_collector(one.metrics());
    prometheus_client::encoding::text::encode(&mut text, &registry)?;
    assert!(
        text.contains("quorate_resource_commits_total 1") && text.contains("quorate_members 2"),
        "{text}"
    );
    Ok(())
}

#[tokio::test]
async fn callers_beyond_the_limit_are_served_in_order() -> Result<(), ResourceError> {
    let bank = Bank::new();
    let node = bank.unlisted(0).alone().max_transactions(1).start().await?;
    within(node.ready()).await?;

    // Each caller begins its next transaction as soon as its last one has ended.
    let served = Mutex::new(Vec::new());
    let call = async |caller: usize| {
        for _ in 0..3 {
            node.transact([(&bank.hosts.addresses[0], 1)]).await.expect("it commits");
            served.lock().expect("no panic").push(caller);
        }
    };
    futures_util::future::join_all((0..3).map(call)).await;
    assert_eq!(served.into_inner()?, [0, 1, 2].repeat(3));
    Ok(())
}

#[tokio::test]
async fn write_of_more_than_64_levels_is_refused() -> Result<(), ResourceError> {
    /// Each tree pays one unit.
    struct Trees(Account);

    impl Resource for Trees {
        type Write = Tree;

        async fn prepare(&self, tx: TxId, _: &Tree) -> Result<(), ResourceError> {
            self.0.prepare(tx, &1).await
        }

        async fn commit(&self, tx: TxId) -> Result<(), ResourceError> {
            self.0.commit(tx).await
        }

        async fn abort(&self, tx: TxId) -> Result<(), ResourceError> {
            self.0.abort(tx).await
        }

        async fn prepared(&self) -> Result<Vec<TxId>, ResourceError> {
            self.0.prepared().await
        }
    }

    let hosts = Hosts::new();
    let address = &hosts.addresses[0];
    let builder = Transactions::at(address, hosts.directory(0), Trees(Account::default())).timeout(TIMEOUT);
    let node = builder.listener(hosts.listeners[0].try_clone()?).init()?.start().await?;
    within(node.ready()).await?;

    let error = node.transact([(address, Tree::of(65))]).await.expect_err("it is too deep");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Refused, false));
    assert!(error.to_string().contains("more than 64 levels"), "{error}");
    node.transact([(address, Tree::of(64))]).await?;
    Ok(())
}

#[tokio::test]
async fn replica_of_the_coordinator_refuses_commands() -> Result<(), Box<dyn std::error::Error>> {
    let hosts = Hosts::new();
    let address = &hosts.addresses[0];
    let builder = Transactions::at(address, hosts.directory(0), Account::default()).timeout(TIMEOUT);
    let node = builder.listener(hosts.listeners[0].try_clone()?).init()?.start().await?;
    within(node.ready()).await?;

    let command = quorate::two_phase::xa::Command::Mark;
    let error = node.replica().clone().command(command).await.expect_err("it is internal");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Refused, false));
    node.replica().lock("still available").await?.release().await?;
    node.transact([(address, 1)]).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn pair_grows_and_keeps_its_keys_through_lost_disks() -> Result<(), ResourceError> {
    let bank = Bank::new();
    let mut nodes = Vec::from(bank.pair().await);
    let third = bank.start(2).await;
    within(third.ready()).await?;
    bank.accounts[0].stored().fails_to_commit = true;
    let tx = nodes[0].begin(Some("rent"), bank.transfer(0, 1, 30)).await?;
    nodes[0].decided(tx).await?;
    for at in 0..2 {
        bank.destroy(at, nodes.remove(0)).await;
        nodes.push(bank.start(at).await);
        within(nodes[1].ready()).await?;
        let mut statuses = nodes[1].replica().statuses();
        within(async { while statuses.next().await.expect("it runs").members.len() > 3 {} }).await;
    }
    bank.accounts[0].stored().fails_to_commit = false;
    assert_eq!(third.begin(Some("rent"), bank.transfer(0, 1, 30)).await?, tx);
    third.applied(tx).await?;
    bank.destroy(0, nodes.remove(0)).await;
    third.applied(third.begin(None, bank.transfer(1, 2, 5)).await?).await?;
    assert_eq!(bank.balances(), [-30, 25, 5]);
    Ok(())
}

#[tokio::test]
async fn backup_from_before_a_decision_leaves_it_in_doubt() -> Result<(), ResourceError> {
    let bank = Bank::new();
    let [one, two] = bank.pair().await;
    let file = bank.hosts.root.path().join("backup");
    bank.accounts[0].stored().fails_to_commit = true;
    let vote = bank.accounts[0].vote.lock().await;
    let tx = one.begin(Some("rent"), bank.transfer(0, 1, 30)).await?;
    one.replica().backup(&file, None).await?;
    drop(vote);
    one.decided(tx).await?;
    bank.destroy(0, one).await;
    bank.destroy(1, two).await;
    bank.accounts[0].stored().fails_to_commit = false;

    let one = bank.unlisted(0).restore(&file, None)?.start().await?;
    let two = bank.unlisted(1).cluster(&bank.hosts.addresses[..1]).start().await?;
    within(two.ready()).await?;
    assert!(
        two.transact_with_key("rent", bank.transfer(0, 1, 30))
            .await
            .expect_err("nobody knows")
            .may_have_taken_effect()
    );
    assert!(
        matches!(&two.in_doubt().await[..], [only] if (only.id, &only.outcome) == (tx, &Outcome::InDoubt))
    );
    two.resolve(tx, Decision::Commit).await?;
    one.applied(tx).await?;
    assert_eq!(bank.balances(), [-30, 30, 0]);
    Ok(())
}

/// The backup has the transaction without its decision, or is older than the transaction.
#[tokio::test]
async fn restored_cluster_lists_its_doubts_when_asked_too_early() -> Result<(), ResourceError> {
    for has_transaction in [true, false] {
        let bank = Bank::new();
        let [one, two] = bank.pair().await;
        let files = ["before", "during"].map(|name| bank.hosts.root.path().join(name));
        one.replica().backup(&files[0], None).await?;
        let vote = bank.accounts[0].vote.lock().await;
        let tx = one.begin(None, [(&bank.hosts.addresses[0], 30)]).await?;
        one.replica().backup(&files[1], None).await?;
        while bank.accounts[0].stored().prepared.is_empty() {
            tokio::task::yield_now().await;
        }
        bank.destroy(0, one).await;
        bank.destroy(1, two).await;
        drop(vote);

        let one = bank.unlisted(0).cluster(&bank.hosts.addresses[..2]);
        let one = one.restore(&files[usize::from(has_transaction)], None)?.start().await?;
        let of_founder = tokio::spawn(one.in_doubt());
        let two = bank.start(1).await;
        let mut lists = vec![];
        if has_transaction {
            lists.push(within(two.in_doubt()).await);
        }
        lists.push(within(of_founder).await?);

        for listed in lists {
            let listed = Vec::from_iter(listed.into_iter().map(|status| (status.id, status.outcome)));
            assert_eq!(listed, [(tx, Outcome::InDoubt)], "{has_transaction}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn wait_for_the_doubts_ends_with_the_node() -> Result<(), ResourceError> {
    let bank = Bank::new();
    let node = bank.start(1).await;
    let mut listing = node.in_doubt();
    assert_eq!((&mut listing).now_or_never(), None, "a node that has not joined knows nothing");

    node.shutdown().await?;
    assert_eq!(within(listing).await, []);
    Ok(())
}

#[tokio::test]
async fn late_retry_with_its_mark_fails_and_pays_nothing() -> Result<(), ResourceError> {
    let bank = Bank::new();
    let node = bank.unlisted(0).alone().keep_outcomes(3).start().await?;
    let pay = |amount| [(&bank.hosts.addresses[0], amount)];
    let since = node.mark().await?;
    for _ in 0..2 {
        node.transact_with_key_since("rent", since, pay(30)).await?;
    }
    for key in ["a", "b", "c"] {
        node.applied(node.begin(Some(key), pay(1)).await?).await?;
    }

    let error = node.transact_with_key_since("rent", since, pay(30)).await.expect_err("it is forgotten");
    assert_eq!((error.kind(), error.may_have_taken_effect()), (ErrorKind::Forgotten, true));
    assert_eq!(bank.balances(), [33, 0, 0]);
    Ok(())
}

#[tokio::test]
async fn mark_waits_for_the_level_that_knows_it() -> Result<(), ResourceError> {
    let bank = Bank::new();
    let node = bank.unlisted(0).alone().max_level(quorate::cluster::Level::FIRST).start().await?;
    assert_eq!(node.mark().await.map_err(|error| error.kind()), Err(ErrorKind::Outdated));
    Ok(())
}

#[tokio::test]
async fn client_takes_locks_but_cannot_vote_or_decide() -> Result<(), ResourceError> {
    let bank = Bank::new();
    let address = bank.hosts.addresses[0].clone();
    let node = bank.unlisted(0).name("shop").alone().serve_clients().start().await?;
    let certificates = Authority::open(bank.hosts.root.path().join("tls"), "bank")?.issue_client("eve")?;
    let client = Client::<Coordinator>::of([&address]).name("Transactions: shop").tls(certificates);
    let client = client.connect().await?;

    let _vote = bank.accounts[0].vote.lock().await;
    let tx = node.begin(None, [(&address, 5)]).await?;
    let registration = node.replica().read(move |coordinator| coordinator.registration(&address)).await?;
    let (incarnation, _) = registration.expect("it has a branch");

    let vote = Command::Report(incarnation, vec![(tx, Report::Prepared)]);
    for forged in [vote, Command::Resolve(tx, Decision::Abort, Vec::new())] {
        assert_eq!(client.command(forged).await.map_err(|error| error.kind()), Err(ErrorKind::Refused));
    }
    assert_eq!(node.outcome(tx).await?.map(|status| status.outcome), Some(Outcome::Undecided));
    drop(client.lock("report").await?);
    Ok(())
}

#[tokio::test]
async fn directory_of_a_replica_is_refused() -> Result<(), ResourceError> {
    let bank = Bank::new();
    bank.hosts.unlisted::<List>(0).name("shop").alone().start().await?.shutdown().await?;
    let error = bank.unlisted(0).name("shop").alone().start().await.expect_err("it has other data");
    assert!(error.to_string().ends_with("choose another directory"), "{error}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn member_whose_removal_is_refused_takes_transactions_again() {
    let bank = Bank::new();
    let [first, _second] = bank.pair().await;
    let third = bank.start(2).await;
    within(third.ready()).await.expect("it joins");
    tokio::time::sleep(TIMEOUT).await;

    // The third node still counts as running, so the removal is refused only after it has begun.
    bank.destroy(2, third).await;
    let error = first.remove(&bank.hosts.addresses[1]).await.expect_err("one voter would be left");
    assert!(!error.may_have_taken_effect(), "{error}");

    first.transact(bank.transfer(0, 1, 5)).await.expect("both resources are open");
}
