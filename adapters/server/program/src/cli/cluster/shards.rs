//! `quorate drain`, and the parts of `quorate status` that only shards need.

use crate::cli::admin::{Admin, UNEXPECTED};
use crate::cli::arguments::DrainArgs;
use crate::cli::endpoint::Endpoint;
use crate::cli::error::BoxError;
use crate::cli::terminal::wrap;
use futures_util::future::join_all;
use quorate_node::admin::{ClusterReport, MemberReport, NOT_SHARDED, Request};
use quorate_node::shards::{ShardStatus, ShardsStatus};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for the answer of one host or replica.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// `drain` stops following the progress if no host has a majority for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Drains hosts, and prints the progress until they have left.
pub(crate) async fn drain(DrainArgs { hosts, client }: &DrainArgs) -> Result<(), BoxError> {
    let mut admin = Admin::connect_any(&client.nodes.endpoints_for_change()?).await?;
    admin.shards().await?.ok_or(NOT_SHARDED)?;
    admin.change(&Request::Drain(hosts.clone())).await?;
    let mut status = admin.shards().await?.ok_or(UNEXPECTED)?;

    let mut printed = BTreeSet::new();
    let mut heard_at = Instant::now();
    while status.hosts.iter().any(|host| host.is_draining && hosts.contains(&host.address)) {
        let lines = progress(&status, hosts);
        for line in lines.difference(&printed) {
            client.output.note(wrap(line));
        }
        printed = lines;

        sleep(POLL_INTERVAL).await;
        if let Some(current) = current_status(&admin.endpoint, &status).await {
            status = current;
            heard_at = Instant::now();
        } else if heard_at.elapsed() > SILENCE_TIMEOUT {
            return Err("no host with a majority answers; the drain continues: see `quorate status`".into());
        }
    }

    client.output.print(wrap(&format!("drained: {}", hosts.join(", "))), &json!({ "drained": hosts }));
    Ok(())
}

fn progress(status: &ShardsStatus, drained: &[String]) -> BTreeSet<String> {
    let hosts = status.hosts.iter().filter(|host| drained.contains(&host.address));
    let summary = match hosts.map(|host| host.shards.len()).sum::<usize>() {
        0 => "all replicas have moved; waiting up to 30 s for the deletion of their files".into(),
        count => format!("replicas left: {count}"),
    };

    let moves = status.moves.iter().map(|moving| format!("shard {} moves to {}", moving.shard, moving.to));
    moves.chain([summary]).chain(status.problems.iter().cloned()).collect()
}

/// Asks the contact, which may itself be drained, and then the other hosts.
async fn current_status(contact: &Endpoint, known: &ShardsStatus) -> Option<ShardsStatus> {
    let others = known.hosts.iter().map(|host| contact.at(&host.address));
    for endpoint in [contact.clone()].into_iter().chain(others) {
        let answer = timeout(ANSWER_TIMEOUT, async { Admin::connect(&endpoint).await?.shards().await }).await;
        if let Ok(Ok(Some(status))) = answer
            && status.is_current
        {
            return Some(status);
        }
    }
    None
}

/// Asks the shards themselves for their leaders. The shard map does not learn them without its majority.
pub(super) async fn ask_for_leaders(admin: &Admin, status: &mut ShardsStatus) {
    let update = async |shard: &mut ShardStatus| {
        let ask = |replica: &String| timeout(ANSWER_TIMEOUT, leader_of(admin.endpoint.at(replica), shard));
        let answers = join_all(shard.replicas.values().map(ask)).await;
        shard.leader = answers.into_iter().flatten().flatten().next();
    };
    join_all(status.shards.iter_mut().map(update)).await;
}

async fn leader_of(replica: Endpoint, shard: &ShardStatus) -> Option<String> {
    let mut replica = Admin::connect(&replica).await.ok()?;
    let leads = |member: &MemberReport| {
        member.report.iter().filter_map(|report| report.log).any(|log| log.leader == Some(member.id))
    };

    let leader = replica.status().await.ok()?.members.into_iter().find(leads)?;
    let (host, _) = shard.replicas.iter().find(|(_, address)| **address == leader.peer_address)?;
    Some(host.clone())
}

/// The problems that a host may be unable to write to the shard map.
pub(super) fn problems_of_members(cluster: &ClusterReport) -> Vec<String> {
    let mut problems = Vec::new();
    for MemberReport { peer_address, report, .. } in &cluster.members {
        let Some(report) = report else { continue };
        if let Some(disk) = report.disk.filter(|disk| disk.almost_full) {
            problems.push(format!(
                "{peer_address} has {} MiB left on its disk: free space",
                disk.free_bytes >> 20
            ));
        }
        problems
            .extend(report.application_problem.iter().map(|problem| format!("{peer_address}: {problem}")));
    }
    problems
}
