//! `quorate members` and `quorate upgrade`: list the members of a cluster and change them.

use crate::cli::admin::Admin;
use crate::cli::arguments::{ClientArgs, MembersArgs, MembersCommand, Output};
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
pub(crate) async fn run(MembersArgs { command, client }: &MembersArgs) -> Result<(), BoxError> {
    let Some(command) = command else { return list(client).await };

    let mut admin = Admin::connect_any(&client.nodes.endpoints_for_change()?).await?;
    match *command {
        MembersCommand::Remove { node } => change(admin, Operation::Remove(node), node, REMOVED).await,
        MembersCommand::Replace { node, spare } => {
            change(admin, Operation::Replace { spare, replaced: node }, node, REMOVED).await
        }
        MembersCommand::Promote { node } => {
            change(admin, Operation::SetRole(node, Role::Voter), node, MEMBER).await
        }
        MembersCommand::Demote { node } => {
            change(admin, Operation::SetRole(node, Role::Learner), node, LEARNER).await
        }
        MembersCommand::Leadership { node, leadership } => {
            admin.change(&Request::Change(Operation::SetLeadership(node, leadership))).await?;
            println!("node {}: {} as leader", node.get(), leadership_name(leadership));
            Ok(())
        }
        MembersCommand::Transfer { node } => transfer(admin, node).await,
    }
}

/// Activates the version of the release that all members run.
pub(crate) async fn upgrade(arguments: &ClientArgs) -> Result<(), BoxError> {
    let mut admin = Admin::connect_any(&arguments.nodes.endpoints_for_change()?).await?;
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

async fn list(arguments: &ClientArgs) -> Result<(), BoxError> {
    let nodes = Admin::connect_any(&arguments.nodes.endpoints()?).await?.members().await?;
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
async fn change(mut admin: Admin, operation: Operation, changed: NodeId, goal: &str) -> Result<(), BoxError> {
    let progress = spinner("changing the members");
    admin.change(&Request::Change(operation)).await?;
    drop(progress);

    println!("node {}: {goal}", changed.get());
    Ok(())
}

/// Asks for the leadership for the node `to`, until it leads or the time limit has passed.
async fn transfer(mut admin: Admin, to: NodeId) -> Result<(), BoxError> {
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
