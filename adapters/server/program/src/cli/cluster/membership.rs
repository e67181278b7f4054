//! `quorate members` and `quorate upgrade`: list the members of a cluster and change them.

use crate::cli::admin::Admin;
use crate::cli::arguments::{MembersArgs, MembersCommand, Output, StatusArgs};
use crate::cli::endpoint::Contact;
use crate::cli::error::BoxError;
use crate::cli::terminal::spinner;
use futures_util::future::join_all;
use quorate::NodeId;
use quorate::cluster::{Operation, Role};
use quorate_node::admin::{ClusterReport, Request, leadership_name};
use std::time::{Duration, Instant};

/// Time that a command waits for the cluster to apply a change.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(60);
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

/// Sends a request that changes a node, and waits until the node has the state `goal`. Prints the progress.
async fn change(
    contact: &Contact,
    operation: Operation,
    changed: NodeId,
    goal: &str,
) -> Result<(), BoxError> {
    let mut admin = Admin::connect(&contact.node()?).await?;
    // This also waits until the node has noticed a member that has just stopped, so that it can refuse a
    // change that costs the majority.
    let cluster = admin.status().await?;
    admin.change(&Request::Change(operation)).await?;

    let mut printed_state = String::new();
    let started = Instant::now();
    while started.elapsed() < COMPLETION_TIMEOUT {
        let nodes = match admin.members().await {
            Ok(nodes) => nodes,
            Err(error) => match reconnect(&admin, &cluster, changed).await {
                Some(other) => {
                    admin = other;
                    continue;
                }
                // The only node that can be reached from here stops once it has left.
                None if cluster.node == changed && goal == REMOVED => {
                    println!("node {} has accepted to be removed, and no longer answers.", changed.get());
                    println!(
                        "Before you switch it off, confirm that with `quorate members` at another node."
                    );
                    return Ok(());
                }
                None => {
                    return Err(format!(
                        "the change continues, and `quorate members` shows how far it is: {error}"
                    )
                    .into());
                }
            },
        };

        // A removed node is no longer listed after a while.
        let node = nodes.iter().find(|node| node.id == changed.get());
        let state = node.map_or_else(|| REMOVED.to_owned(), |node| node.state.clone());
        if state != printed_state {
            println!("node {}: {state}", changed.get());
            printed_state = state;
        }

        if printed_state == goal {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    Err("the change is not complete: there is no majority for it, or a new node is still copying \
         its data; it continues, and `quorate members` shows the progress"
        .into())
}

/// Connects to the cluster again, after the end of a connection. The address that has worked comes first,
/// because it may be a load balancer.
async fn reconnect(lost: &Admin, cluster: &ClusterReport, changed: NodeId) -> Option<Admin> {
    tokio::time::sleep(POLL_INTERVAL).await;
    if let Ok(mut admin) = Admin::connect(&lost.endpoint).await
        && admin.status().await.is_ok_and(|status| status.cluster == cluster.cluster)
    {
        return Some(admin);
    }

    let others = cluster.members.iter().filter(|member| member.id != changed);
    let reached = join_all(others.map(|member| lost.connect_to_member(cluster, member))).await;
    reached.into_iter().flatten().next().map(|(admin, _)| admin)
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
