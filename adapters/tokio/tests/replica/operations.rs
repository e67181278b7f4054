//! What operators do to a replica. `fuzz/e2e/library` does more of it with the command line.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use quorate::EntryMeta;
use quorate_node::admin::{Answer, HELLO, WELCOME};
use quorate_node::backup::Selection;
use quorate_node::replica::offline;
use quorate_tokio::redb::{Redb, RedbState, Result, Table, Transaction};
use quorate_tokio::tls::{self, Authority, Role};
use quorate_tokio::{CommandRef, Error};

use crate::nodes::{Hosts, List, kill, ready, within};

const SHARES: Table<u32, u32> = Table::new("shares");
const NAME: &str = "shares";

/// The command 0 panics after its first write.
struct Shares;

impl RedbState for Shares {
    type Command = u32;
    type Reply = ();

    fn apply(write: &Transaction, _: EntryMeta, people: &u32) -> Result<()> {
        write.insert(SHARES, people, &0)?;
        write.insert(SHARES, people, &(120 / people))
    }
}

/// Runs the commands from 30 down to `last` on host 0. Returns the name of the last one.
async fn count_down(hosts: &Hosts, last: u32) -> Result<CommandRef> {
    let builder = || hosts.unlisted::<Redb<Shares>>(0).name(NAME).alone();
    let node = ready(builder().snapshot_entries(8).log_on_disk(1)).await;
    for people in (last + 1..=30).rev() {
        node.command(people).await?;
    }
    node.shutdown().await?;

    // Without a further snapshot, the last command stays in the log.
    let node = ready(builder()).await;
    assert_eq!(node.command(last).await.is_ok(), last > 0);
    assert_eq!(within(node.shutdown()).await.is_ok(), last > 0);

    let inspection = offline::inspect(&hosts.directory(0), Selection::Last(u64::MAX))?;
    let mut commands = inspection.log.iter().flat_map(|log| &log.entries).flat_map(|entry| &entry.commands);
    Ok(commands.next_back().expect("a command").name.parse()?)
}

fn plan(hosts: &Hosts, skipped: CommandRef) -> std::result::Result<(), Error> {
    let survivors = offline::read_survivors(NAME, &[hosts.directory(0)])?;
    offline::plan_recovery(NAME, survivors, &[skipped], &hosts.directory(1))
}

#[tokio::test]
#[ignore = "slow: .ci/deep runs it"]
async fn planned_recovery_drops_a_command_that_ran_halfway() -> Result<()> {
    let hosts = Hosts::new();
    plan(&hosts, count_down(&hosts, 0).await?)?;
    // The plan needs neither the survivor nor its own path, and ignores the rest of an interrupted attempt.
    fs::remove_dir_all(hosts.directory(0))?;
    fs::rename(hosts.directory(1), hosts.directory(2))?;
    fs::create_dir(hosts.directory(2).join("pending-recovery/replay"))?;
    fs::write(hosts.directory(2).join("pending-recovery/replay/0000000000000001.log"), "torn")?;

    let builder = || hosts.unlisted::<Redb<Shares>>(2).name(NAME);
    assert!(builder().init().is_err_and(|error| error.to_string().contains("has not run yet")));
    let node = ready(builder()).await;
    node.command(60).await?;
    kill(node).await;

    let view = ready(builder()).await.view().await?;
    assert_eq!(
        [0, 1, 30, 60].map(|people| view.get(SHARES, &people).ok()),
        [None, Some(120), Some(4), Some(2)].map(Some)
    );
    Ok(())
}

#[tokio::test]
async fn command_that_a_state_has_applied_is_not_skipped() -> Result<()> {
    let hosts = Hosts::new();
    plan(&hosts, count_down(&hosts, 1).await?)?;

    let error = hosts.unlisted::<Redb<Shares>>(1).name(NAME).start().await.expect_err("it has the command");
    assert!(error.to_string().contains("has already applied"), "{error}");
    Ok(())
}

/// The node's answer to the hello of an operator with these certificates.
pub fn greet(address: &str, certificates: &Path) -> Result<std::result::Result<Answer, Error>> {
    let connection =
        rustls::ClientConnection::new(tls::client_config(certificates)?, tls::server_name(address)?)?;
    let mut stream = rustls::StreamOwned::new(connection, TcpStream::connect(address)?);
    stream.write_all(HELLO)?;
    stream.read_exact(&mut [0; WELCOME.len()])?;

    let mut received = Vec::new();
    for byte in std::io::BufReader::new(stream).bytes() {
        received.push(byte?);
        if let Some(answer) = Answer::take(&mut received)? {
            return Ok(answer);
        }
    }
    Err("the node has closed the connection".into())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_certificate_of_an_operator_gives_access() -> Result<()> {
    let hosts = Hosts::new();
    let authority = Authority::open(hosts.directory(9), "list")?;
    let of_node = authority.issue_node("127.0.0.1")?;
    let _node = ready(hosts.unlisted::<List>(0).alone().tls(&of_node)).await;

    for other in [of_node, authority.issue_client("operator")?] {
        let refusal = greet(&hosts.addresses[0], &other)?.expect_err("it is refused");
        assert!(refusal.to_string().contains("not an operator's"), "{refusal}");
    }
    let of_operator = authority.issue("ann", Vec::new(), Role::Operator("ann".into()), 1)?;
    assert_eq!(greet(&hosts.addresses[0], &of_operator)?, Ok(Answer::acceptance()));
    Ok(())
}

#[cfg(unix)]
#[tokio::test]
async fn recovery_names_a_file_that_cannot_be_reached() -> Result<()> {
    let hosts = Hosts::new();
    let last = count_down(&hosts, 1).await?;
    let file = hosts.directory(0).join("replies");
    fs::remove_file(&file)?;
    std::os::unix::fs::symlink(&file, &file)?;

    for result in [plan(&hosts, last), offline::application_of(&file).map(drop)] {
        let error = result.expect_err("it is a link to itself").to_string();
        assert!(error.contains(&format!("cannot access {}", file.display())), "{error}");
    }
    Ok(())
}
