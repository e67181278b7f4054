//! `quorate members` and `quorate upgrade`: list the members of a cluster and change them.

use crate::cli::admin::Admin;
use crate::cli::arguments::{ClientArgs, MemberName, MembersArgs, MembersCommand};
use crate::cli::error::BoxError;
use crate::cli::escape::escape;
use crate::cli::output::{Format, Output};
use crate::cli::terminal::spinner;
use quorate::NodeId;
use quorate::cluster::{Operation, Role};
use quorate_node::admin::{Request, leadership_name};
use serde_json::json;
use std::time::{Duration, Instant};

/// Time that `transfer` waits for the elections.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Lists the members, or changes them.
pub(crate) async fn run(MembersArgs { command, client }: &MembersArgs) -> Result<(), BoxError> {
    let Some(command) = command else { return list(client).await };

    let mut admin = Admin::connect_any(&client.nodes.endpoints_for_change()?).await?;
    let nodes = admin.members().await?;
    let id_of = |name: &MemberName| name.find(&nodes).map(|node| NodeId::new(node.id));

    let (operation, node, state) = match command {
        MembersCommand::Remove { node } => (Operation::Remove(id_of(node)?), node, "removed"),
        MembersCommand::Replace { node, spare } => {
            (Operation::Replace { spare: id_of(spare)?, replaced: id_of(node)? }, node, "removed")
        }
        MembersCommand::Promote { node } => (Operation::SetRole(id_of(node)?, Role::Voter), node, "member"),
        MembersCommand::Demote { node } => (Operation::SetRole(id_of(node)?, Role::Learner), node, "learner"),
        MembersCommand::Transfer { node } => return transfer(admin, id_of(node)?, client.output).await,
        MembersCommand::Leadership { node, leadership } => {
            let node = id_of(node)?;
            admin.change(&Request::Change(Operation::SetLeadership(node, *leadership))).await?;

            let leadership = leadership_name(*leadership);
            let text = format!("node {}: {leadership} as leader", node.get());
            client.output.print(text, &json!({ "id": node, "leadership": leadership }));
            return Ok(());
        }
    };
    let node = id_of(node)?;

    // The answer comes when the node has that state.
    let progress = spinner("changing the members");
    admin.change(&Request::Change(operation)).await?;
    drop(progress);

    client.output.print(format!("node {}: {state}", node.get()), &json!({ "id": node, "state": state }));
    Ok(())
}

/// Activates the version and the level of the release that all members run.
pub(crate) async fn upgrade(arguments: &ClientArgs) -> Result<(), BoxError> {
    let mut admin = Admin::connect_any(&arguments.nodes.endpoints_for_change()?).await?;
    let before = admin.status().await?;
    let previous_version = before.version;
    let previous_level = before.levels.active;

    let progress = spinner("checking the members, and migrating the data");
    admin.change(&Request::FinishUpgrade).await?;
    drop(progress);

    let after = admin.status().await?;
    let levels = admin.levels(&after).await;
    // A node of the first release reports success without looking at the levels of its peers.
    if let Some(pending) = levels.pending_upgrade() {
        return Err(format!("the upgrade is not finished: {pending}").into());
    }

    let version = after.version;
    let level = levels.active;
    let text = if version > previous_version {
        format!("the upgrade to version {version} is finished; earlier releases can no longer start")
    } else if level > previous_level {
        format!("the upgrade to level {level} is finished; earlier releases can no longer start")
    } else {
        format!("version {version} is active already, at level {level}, and this node runs no later release")
    };

    let values = json!({
        "version": version,
        "previous_version": previous_version,
        "level": level,
        "previous_level": previous_level,
    });
    arguments.output.print(text, &values);
    Ok(())
}

async fn list(arguments: &ClientArgs) -> Result<(), BoxError> {
    let nodes = Admin::connect_any(&arguments.nodes.endpoints()?).await?.members().await?;
    match arguments.output.format {
        Format::Json => println!("{}", serde_json::to_string(&nodes)?),
        Format::Table => {
            println!("{}", format_row(["node", "state", "clients", "peers", "as leader"]));
            for node in &nodes {
                let client = node.address.as_deref().unwrap_or("-");
                let leadership = if node.removed { "-" } else { &node.leadership };
                let silence = if node.reachable || node.removed { "" } else { ", unreachable" };
                let state = format!("{}{silence}", node.state);
                println!(
                    "{}",
                    format_row([&node.id.to_string(), &state, client, &node.peer_address, leadership])
                );
            }
        }
    }
    Ok(())
}

/// Asks for the leadership for the node `to`, until it leads or the time limit has passed.
async fn transfer(mut admin: Admin, to: NodeId, output: Output) -> Result<(), BoxError> {
    let number = to.get();

    let started = Instant::now();
    loop {
        let mut members = admin.status().await?.members.into_iter();
        let voter = members.find(|member| member.id == to && member.role == Some(Role::Voter));
        let voter = voter
            .ok_or_else(|| format!("node {number} does not vote; `quorate members` lists the members"))?;
        let report = voter.report.ok_or_else(|| format!("node {number} is unreachable; start it"))?;

        if report.log.is_some_and(|log| log.leader == Some(to)) {
            output.print(format!("node {number} leads"), &json!({ "leader": to }));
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
    escape(format!("{node:>4}  {state:<20} {clients:<21} {peers:<21} {leadership}"))
}
