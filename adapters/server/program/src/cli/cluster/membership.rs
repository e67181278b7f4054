//! `quorate members` and `quorate upgrade`: list the members of a cluster and change them.

use crate::cli::admin::Admin;
use crate::cli::arguments::{MembersArgs, MembersCommand, Output, StatusArgs};
use crate::cli::endpoint::Contact;
use crate::cli::error::BoxError;
use crate::cli::terminal::spinner;
use quorate::NodeId;
use quorate::cluster::{Operation, Role};
use quorate_node::admin::{Request, leadership_name};
use std::time::{Duration, Instant};

/// Time that `transfer` waits for the elections.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The states that a node can have when a change is complete.
const MEMBER: &str = "member";
const LEARNER: &str = "learner";
const REMOVED: &str = "removed";

/// Lists the members, or changes them.
pub(crate) async fn run(arguments: &MembersArgs) -> Result<(), BoxError> {
    match &arguments.command {
        None => list(&arguments.list).await,
        Some(MembersCommand::Remove { node, contact }) => {
            change(contact, Operation::Remove(*node), *node, REMOVED).await
        }
        Some(MembersCommand::Replace { node, spare, contact }) => {
            change(contact, Operation::Replace { spare: *spare, replaced: *node }, *node, REMOVED).await
        }
        Some(MembersCommand::Promote { node, contact }) => {
            change(contact, Operation::SetRole(*node, Role::Voter), *node, MEMBER).await
        }
        Some(MembersCommand::Demote { node, contact }) => {
            change(contact, Operation::SetRole(*node, Role::Learner), *node, LEARNER).await
        }
        Some(MembersCommand::Leadership { node, leadership, contact }) => {
            let mut admin = Admin::connect(&contact.node()?).await?;
            admin.change(&Request::Change(Operation::SetLeadership(*node, *leadership))).await?;
            println!("node {}: {} as leader", node.get(), leadership_name(*leadership));
            Ok(())
        }
        Some(MembersCommand::Transfer { node, contact }) => transfer(*node, contact).await,
    }
}

/// Activates the version of the release that all members run.
pub(crate) async fn upgrade(contact: &Contact) -> Result<(), BoxError> {
    let mut admin = Admin::connect(&contact.node()?).await?;
    let before = admin.status().await?.version;

    let progress = spinner("checking the members, and migrating the data");
    admin.change(&Request::FinishUpgrade).await?;
    drop(progress);

    let active = admin.status().await?.version;
    if active == before {
        println!("version {active} is active already, and this node runs no later release");
    } else {
        println!("the upgrade to version {active} is finished; earlier releases can no longer start");
    }
    Ok(())
}

async fn list(arguments: &StatusArgs) -> Result<(), BoxError> {
    let nodes = Admin::connect(&arguments.contact.node()?).await?.members().await?;
    match arguments.output {
        Some(Output::Json) => println!("{}", serde_json::to_string(&nodes)?),
        None => {
            println!("{}", format_row(["node", "state", "clients", "peers", "as leader"]));
            for node in &nodes {
                let client = node.address.as_deref().unwrap_or("-");
                let leadership = if node.removed { "-" } else { &node.leadership };
                println!(
                    "{}",
                    format_row([&node.id.to_string(), &node.state, client, &node.peer_address, leadership])
                );
            }
        }
    }
    Ok(())
}

/// Sends a change, whose answer comes when the `changed` node has the state `goal`.
async fn change(
    contact: &Contact,
    operation: Operation,
    changed: NodeId,
    goal: &str,
) -> Result<(), BoxError> {
    let mut admin = Admin::connect(&contact.node()?).await?;

    let progress = spinner("changing the members");
    admin.change(&Request::Change(operation)).await?;
    drop(progress);

    println!("node {}: {goal}", changed.get());
    Ok(())
}

/// Asks for the leadership for the node `to`, until it leads or the time limit has passed.
async fn transfer(to: NodeId, contact: &Contact) -> Result<(), BoxError> {
    let mut admin = Admin::connect(&contact.node()?).await?;
    let number = to.get();

    let started = Instant::now();
    loop {
        let mut members = admin.status().await?.members.into_iter();
        let voter = members.find(|member| member.id == to && member.role == Some(Role::Voter));
        let voter = voter
            .ok_or_else(|| format!("node {number} does not vote; `quorate members` lists the members"))?;
        let report = voter.report.ok_or_else(|| format!("node {number} does not answer; start it"))?;

        if report.log.is_some_and(|log| log.leader == Some(to)) {
            println!("node {number} leads");
            return Ok(());
        }
        if started.elapsed() > TRANSFER_TIMEOUT {
            return Err(format!(
                "node {number} does not lead: it is behind, or has just handed over; see `quorate status`"
            )
            .into());
        }

        admin.call(&Request::Transfer(to)).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A row fits 80 columns with any IPv4 addresses.
fn format_row([node, state, clients, peers, leadership]: [&str; 5]) -> String {
    format!("{node:>4}  {state:<15}  {clients:<21}  {peers:<21}  {leadership}")
}
