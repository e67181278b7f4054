//! A primary and its synchronous standby.

use quorate_tokio::postgres::{NoTls, Postgres};
use quorate_tokio::{Resource, ResourceError, Transactions};
use tempfile::TempDir;
use tokio::net::{TcpSocket, TcpStream};

use super::{Server, Sql, assert_fails, tx, until};
use crate::nodes::{Hosts, TIMEOUT, within};

/// A resource that tries the servers in this order. Its login is no superuser.
fn resource(name: &str, servers: &[&Server], settings: &str) -> Result<Postgres<Sql>, ResourceError> {
    let hosts = Vec::from_iter(servers.iter().map(|server| server.host())).join(",");
    Postgres::new(name, &format!("host={hosts} user=teller dbname=postgres {settings}"), NoTls)
}

/// Adds 1 to an account, and then runs further statements.
fn deposit(account: u64, more: &str) -> Sql {
    Sql(format!("UPDATE accounts SET balance = balance + 1 WHERE id = {account}; {more}"), false)
}

/// Runs a call, and cancels its wait for the standby. Fails if the call does not wait.
async fn cancelled(
    primary: &Server,
    call: impl Future<Output = Result<(), ResourceError>>,
) -> Result<(), ResourceError> {
    let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    tokio::select! {
        result = call => result,
        never = async { primary.wait_for(cancel).await; std::future::pending().await } => never,
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn transaction_that_is_decided_during_a_failover_commits_once() -> Result<(), ResourceError> {
    let [mut primary, standby] = Server::pair().await?;
    let other = Server::primary(&[]).await?;
    let hosts = Hosts::new();
    let list = &hosts.addresses[..2];
    let mut order = [0, 1];
    order.sort_by_key(|at| &list[*at]);
    let node = |at: usize, resource| {
        let listener = hosts.listeners[at].try_clone().expect("a socket");
        Transactions::at(&list[at], hosts.directory(at), resource).listener(listener).cluster(list)
    };
    let first = node(order[0], resource("bank", &[&primary, &standby], "")?).timeout(TIMEOUT);
    let first = first.init()?.start().await?;
    let last = node(order[1], resource("bank", &[&other], "")?.lock_timeout(TIMEOUT)).timeout(TIMEOUT);
    let last = last.start().await?;
    within(first.ready()).await?;
    within(last.ready()).await?;

    // The last vote waits for a lock until the primary of the first resource has crashed.
    let blocker = other.connect().await?;
    blocker.batch_execute("BEGIN; LOCK accounts").await?;
    let writes = || list.iter().map(|address| (address, deposit(0, "")));
    let tx = first.begin(Some("order 17"), writes()).await?;
    other.wait_for("SELECT FROM pg_locks WHERE NOT granted").await;
    primary.crash()?;
    blocker.batch_execute("ROLLBACK").await?;
    first.decided(tx).await?;
    until(async || first.health().await.is_err_and(|error| error.to_string().contains("is a standby"))).await;

    standby.promote().await?;
    first.applied(tx).await?;
    first.transact_with_key("order 17", writes()).await?;
    assert_eq!([standby.total().await?, other.total().await?], [1001, 1001]);
    assert_eq!(first.in_doubt().await, []);
    until(async || first.health().await.is_ok()).await;
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn standby_answers_no_call_until_it_is_promoted() -> Result<(), ResourceError> {
    let [mut primary, standby] = Server::pair().await?;
    let bank = resource("bank", &[&primary, &standby], "")?;
    bank.prepare(tx(1), &deposit(0, "")).await?;
    primary.crash()?;
    until(async || bank.health().await.is_err_and(|error| error.to_string().contains("is a standby"))).await;

    assert_fails(bank.prepared().await, "is a standby");
    assert_fails(bank.commit(tx(1)).await, "is a standby");
    assert_fails(bank.abort(tx(1)).await, "is a standby");

    standby.promote().await?;
    assert_eq!(bank.prepared().await?, [tx(1)]);
    bank.commit(tx(1)).await?;
    assert_eq!(standby.total().await?, 1001);
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn primary_is_found_whatever_the_settings() -> Result<(), ResourceError> {
    let [primary, standby] = Server::pair().await?;
    primary.execute("ALTER ROLE teller SET default_transaction_read_only = on").await?;

    let attributes = ["any", "read-write", "read-only"].map(|it| format!("target_session_attrs={it}"));
    for (number, settings) in (1..).zip(attributes) {
        let bank = resource("bank", &[&standby, &primary], &settings)?;
        bank.health().await?;
        bank.prepare(tx(number), &deposit(0, "")).await?;
        bank.commit(tx(number)).await?;
    }
    assert_eq!(primary.total().await?, 1003);
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn silent_host_does_not_hide_the_next_one() -> Result<(), ResourceError> {
    let server = Server::primary(&[]).await?;
    // A listener with a full queue answers no packet.
    let socket = TcpSocket::new_v4()?;
    socket.bind("127.0.0.1:0".parse()?)?;
    let silent = socket.listen(0)?;
    let _queued = TcpStream::connect(silent.local_addr()?).await?;

    let hosts = format!("host=127.0.0.1,{} port={},5432", server.host(), silent.local_addr()?.port());
    within(Postgres::<Sql>::new("bank", &format!("{hosts} user=postgres"), NoTls)?.health()).await
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn no_setting_gets_a_vote_or_a_commit_without_the_standby() -> Result<(), ResourceError> {
    let [primary, mut standby] = Server::pair().await?;
    primary.execute("ALTER ROLE teller SET synchronous_commit = local").await?;
    primary.execute("ALTER DATABASE postgres SET client_min_messages = error").await?;
    let plain = resource("plain", &[&primary], "")?;
    let hasty = resource("hasty", &[&primary], "options='-c synchronous_commit=off'")?;
    plain.prepare(tx(8), &deposit(8, "DO $$ BEGIN RAISE WARNING 'harmless'; END $$")).await?;
    hasty.prepare(tx(9), &deposit(9, "")).await?;
    standby.crash()?;

    let cases = [
        (&plain, ""),
        (&hasty, ""),
        (&plain, "SET LOCAL synchronous_commit = off"),
        (&plain, "SET synchronous_commit = remote_write; SET client_min_messages = error"),
        (&plain, "RESET ALL"),
    ];
    for (number, (bank, statements)) in (1..).zip(cases) {
        let write = deposit(number, statements);
        assert_fails(cancelled(&primary, bank.prepare(tx(number), &write)).await, "was cancelled");
    }
    for (bank, tx) in [(&plain, tx(8)), (&hasty, tx(9))] {
        assert_fails(cancelled(&primary, bank.commit(tx)).await, "was cancelled");
        // The primary has committed it, but the standby may still lack that commit.
        assert_fails(bank.commit(tx).await, "no synchronous standby");
    }

    standby.start().await?;
    until(async || plain.commit(tx(8)).await.is_ok() && hasty.commit(tx(9)).await.is_ok()).await;
    standby.promote().await?;
    assert_eq!(standby.total().await?, 1002);
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn replaced_primary_reports_neither_a_loss_nor_a_commit() -> Result<(), ResourceError> {
    let [mut old, mut new] = Server::pair().await?;
    let bank = resource("bank", &[&old, &new], "")?;
    old.crash()?;
    new.promote().await?;
    bank.prepare(tx(1), &deposit(0, "")).await?;

    // Both hosts restart, and the old primary does not know that it was replaced.
    new.crash()?;
    new.start().await?;
    old.start().await?;
    assert_fails(bank.prepared().await, "no synchronous standby");
    assert_fails(bank.commit(tx(1)).await, "no synchronous standby");

    old.crash()?;
    until(async || bank.commit(tx(1)).await.is_ok()).await;
    assert_eq!(new.total().await?, 1001);
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn real_loss_is_still_reported() -> Result<(), ResourceError> {
    let [primary, _standby] = Server::pair().await?;
    let bank = resource("bank", &[&primary], "")?;
    bank.prepare(tx(1), &deposit(0, "")).await?;
    primary.execute(&format!("ROLLBACK PREPARED 'quorate bank {}'", tx(1))).await?;
    assert_eq!(bank.prepared().await?, []);
    Ok(())
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn health_needs_the_standbys_that_a_prepare_needs() -> Result<(), ResourceError> {
    let [primary, mut standby] = Server::pair().await?;
    primary.execute("ALTER ROLE teller SET synchronous_commit = local").await?;
    let directory = TempDir::new()?;
    let bank = Transactions::at("127.0.0.1:0", directory.path(), resource("bank", &[&primary], "")?);
    let bank = bank.timeout(TIMEOUT).alone().start().await?;
    let lacks_standby =
        async || bank.health().await.is_err_and(|error| error.to_string().contains("no synchronous standby"));

    for names in ["third", "ANY 2 (second, third)"] {
        until(async || bank.health().await.is_ok()).await;
        primary.require_standbys(names).await?;
        until(lacks_standby).await;
        primary.require_standbys("second").await?;
    }

    until(async || bank.health().await.is_ok()).await;
    standby.crash()?;
    until(lacks_standby).await;
    Ok(())
}
