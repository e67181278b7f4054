//! `quorate members`: lists the members of a cluster and changes them.

use crate::cli::arguments::{MembersArgs, MembersCommand, Output, StatusArgs};
use crate::cli::client::{field, items, send_request, send_request_within, text, transfer_leaderships};
use crate::cli::endpoint::Endpoint;
use crate::cli::error::BoxError;
use quorate::NodeId;
use quorate_frontend::NodeMembership;
use std::time::{Duration, Instant};

/// Time limit for a membership change. It is longer than the node's own timeout, so that the user sees the
/// node's error message.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that a command waits for all groups to apply a change.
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
            change(&contact.node()?, &["QUORATE.REMOVE", &node.get().to_string()], *node, REMOVED).await
        }
        Some(MembersCommand::Replace { node, spare, contact }) => {
            let [replaced, spare_id] = [node, spare].map(|id| id.get().to_string());
            change(&contact.node()?, &["QUORATE.PROMOTE", &spare_id, &replaced], *node, REMOVED).await
        }
        Some(MembersCommand::Promote { node, contact }) => {
            change(&contact.node()?, &["QUORATE.PROMOTE", &node.get().to_string()], *node, MEMBER).await
        }
        Some(MembersCommand::Demote { node, contact }) => {
            change(&contact.node()?, &["QUORATE.DEMOTE", &node.get().to_string()], *node, LEARNER).await
        }
        Some(MembersCommand::Leadership { node, leadership, contact }) => {
            request_change(&contact.node()?, &["QUORATE.LEADERSHIP", &node.get().to_string(), leadership])
                .await?;
            println!("node {}: {leadership} as leader", node.get());
            Ok(())
        }
        Some(MembersCommand::Transfer { node, contact }) => transfer(*node, &contact.node()?).await,
    }
}

async fn list(arguments: &StatusArgs) -> Result<(), BoxError> {
    let nodes = fetch(&arguments.contact.node()?).await?;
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

/// Sends a request that changes a node, and waits until the node has the state `goal` in all groups. Prints
/// the progress.
async fn change(connect: &Endpoint, request: &[&str], changed: NodeId, goal: &str) -> Result<(), BoxError> {
    let unaffected_contacts = |nodes: &[NodeMembership]| -> Vec<Endpoint> {
        let unaffected = nodes.iter().filter(|node| node.id != changed.get() && !node.removed);
        unaffected.filter_map(|node| Some(connect.at(node.address.as_ref()?))).collect()
    };
    let mut fallback_contacts = unaffected_contacts(&fetch(connect).await?);
    request_change(connect, request).await?;

    let mut contact = connect.clone();
    let mut printed_state = String::new();
    let started = Instant::now();
    loop {
        let nodes = match fetch(&contact).await {
            Ok(nodes) => nodes,
            // The contact may be the removed node, which has stopped. Ask another node.
            Err(error) => {
                let no_contact_error =
                    || format!("the change continues, and `quorate members` shows how far it is: {error}");
                contact = fallback_contacts.pop().ok_or_else(no_contact_error)?;
                continue;
            }
        };
        // Refresh the other contacts, because the first list may be outdated: a node that has just started
        // lists the members of its snapshot until it has applied its log.
        fallback_contacts = unaffected_contacts(&nodes);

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
        if started.elapsed() > COMPLETION_TIMEOUT {
            return Err(
                "not all groups have made the change: they have no majority for it, or a new node is still \
                        copying its data; they continue, and `quorate members` shows the progress"
                    .into(),
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn request_change(connect: &Endpoint, request: &[&str]) -> Result<(), String> {
    let changed = send_request_within(CHANGE_TIMEOUT, connect, request).await;
    changed.map(drop).map_err(|error| format!("{connect}: {error}"))
}

/// Asks all nodes to transfer the leadership of their groups to the node `to`, until that node leads all
/// groups or the time limit has passed. Prints how many groups the node leads.
async fn transfer(to: NodeId, connect: &Endpoint) -> Result<(), BoxError> {
    let nodes = fetch(connect).await?;
    let number = to.get().to_string();
    let voter = nodes.iter().find(|node| node.id == to.get() && node.state == MEMBER);
    let voter =
        voter.ok_or_else(|| format!("node {number} does not vote; `quorate members` lists the members"))?;
    let address = voter.address.as_deref();
    let target = connect.at(address.ok_or_else(|| format!("the address of node {number} is unknown"))?);

    let started = Instant::now();
    loop {
        let status =
            send_request(&target, &["QUORATE.STATUS"]).await.map_err(|error| format!("{target}: {error}"))?;
        let groups = field(&status, "groups").and_then(items).unwrap_or_default();
        let is_leader = |group: &&_| field(group, "role").and_then(text).as_deref() == Some("leader");
        let led_groups = groups.iter().filter(is_leader).count();
        if led_groups == groups.len() || started.elapsed() > TRANSFER_TIMEOUT {
            println!("node {number} leads {led_groups} of {} groups", groups.len());
            return Ok(());
        }

        transfer_leaderships(connect, to.get()).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(crate) async fn fetch(connect: &Endpoint) -> Result<Vec<NodeMembership>, BoxError> {
    let reply = send_request_within(CHANGE_TIMEOUT, connect, &["QUORATE.NODES"])
        .await
        .map_err(|error| format!("{connect}: {error}"))?;
    let nodes = text(&reply).and_then(|text| serde_json::from_str(&text).ok());
    nodes.ok_or_else(|| format!("{connect}: unexpected reply; is this a quorate node?").into())
}

/// A row fits 80 columns with any IPv4 addresses.
fn format_row([node, state, clients, peers, leadership]: [&str; 5]) -> String {
    format!("{node:>4}  {state:<15}  {clients:<21}  {peers:<21}  {leadership}")
}
