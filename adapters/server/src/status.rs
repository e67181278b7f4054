//! `quorate status`: requests the status of each node and prints it.

use crate::BoxError;
use crate::arguments::{Output, StatusArgs, StatusWatchArgs};
use crate::client::{fetch_members, field, items, no_member_answers, number, send_request, text};
use crate::dev::terminal::LiveText;
use crate::endpoint::Endpoint;
use crate::show::{NodeStatus, status_rows, table_heading};
use futures_util::future::join_all;
use quorate_server::{DiskStatus, GroupStatus};
use redis_protocol::resp2::types::OwnedFrame;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

/// Exit status if a group has no leader.
const NO_LEADER_STATUS: u8 = 3;
/// Pause between two looks at the nodes.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Output of `quorate status -o json`.
#[derive(Debug, Serialize)]
struct ClusterStatus {
    groups: Vec<GroupLeader>,
    nodes: Vec<NodeStatus>,
    differing_states: BTreeSet<DifferingStates>,
}

/// Two nodes with different states after the same entry of a group. A node that is named twice has committed
/// entries that its leader lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct DifferingStates {
    group: u64,
    nodes: [u64; 2],
}

/// The answer of a node.
struct Answer {
    node: NodeStatus,
    /// Nodes that have lost their data.
    lost: Vec<u64>,
    differing: Vec<DifferingStates>,
}

#[derive(Debug, Serialize)]
struct GroupLeader {
    group: u64,
    /// Leader of the latest term.
    leader: Option<u64>,
}

/// Prints the status of all nodes that the connected one lists, once or until the command is stopped.
pub(crate) async fn run(arguments: &StatusWatchArgs) -> Result<ExitCode, BoxError> {
    if !arguments.watch {
        let (text, exit_code) = report(&arguments.status).await?;
        println!("{text}");
        return Ok(exit_code);
    }
    let screen = LiveText::open();
    loop {
        let text = report(&arguments.status).await.map_or_else(|error| error.to_string(), |(text, _)| text);
        match &screen {
            Some(screen) => screen.show(&[text]),
            None => writeln!(io::stdout(), "{text}")?,
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// The status as text, and the exit status that tells if all groups can be used.
async fn report(arguments: &StatusArgs) -> Result<(String, ExitCode), BoxError> {
    let StatusArgs { contact, output } = arguments;
    let node = contact.node()?;
    let members = fetch_members(&node).await?;
    let answers = members.iter().map(|(id, address)| fetch_node_status(&node, *id, address.clone()));
    let answers = join_all(answers).await;
    if !answers.iter().any(|answer| answer.node.reachable) {
        return Err(no_member_answers(&node, &members).into());
    }
    let lost: BTreeSet<_> = answers.iter().flat_map(|answer| answer.lost.iter().copied()).collect();
    let mut differing_states: BTreeSet<_> =
        answers.iter().flat_map(|answer| answer.differing.iter().copied()).collect();
    let mut nodes: Vec<_> = answers.into_iter().map(|answer| answer.node).collect();
    // A node that was replaced is not listed.
    differing_states
        .retain(|differing| differing.nodes.iter().all(|id| nodes.iter().any(|node| node.id == *id)));
    for node in nodes.iter_mut().filter(|node| !node.reachable) {
        node.data_lost = lost.contains(&node.id);
    }
    let groups = group_leaders(&nodes);
    let leaderless: Vec<_> =
        groups.iter().filter(|group| group.leader.is_none()).map(|group| group.group.to_string()).collect();
    let has_two_histories = differing_states.iter().any(|differing| differing.nodes[0] == differing.nodes[1]);
    let exit_code = match leaderless.is_empty() {
        false => ExitCode::from(NO_LEADER_STATUS),
        true if has_two_histories => ExitCode::FAILURE,
        true => ExitCode::SUCCESS,
    };
    let lines = match output {
        Some(Output::Json) => {
            vec![serde_json::to_string(&ClusterStatus { groups, nodes, differing_states })?]
        }
        None => {
            let problems = problems(&nodes, &leaderless, &differing_states);
            [table_heading()].into_iter().chain(status_rows(&nodes)).chain(problems).collect()
        }
    };
    Ok((lines.join("\n"), exit_code))
}

/// What an operator should know, and what to do about it.
fn problems(
    nodes: &[NodeStatus],
    leaderless: &[String],
    differing_states: &BTreeSet<DifferingStates>,
) -> Vec<String> {
    let mut lines = Vec::new();
    if !leaderless.is_empty() {
        lines.push(format!(
            "\nno leader in group {}: {} of {} nodes answer. A leader needs a majority of the voters.\n\
             Until there is one, the keys and locks of the group cannot be used.",
            leaderless.join(", "),
            nodes.iter().filter(|node| node.reachable).count(),
            nodes.len()
        ));
    }
    for node in nodes.iter().filter(|node| node.data_lost) {
        lines.push(format!(
            "\nnode {} restarted without its data: its data directory is empty or an old copy.\n\
             It copies those of the others as soon as they are a majority without it. If its\n\
             latest directory exists, start it with that (is the volume mounted?).",
            node.id
        ));
    }
    if !leaderless.is_empty() && nodes.iter().any(|node| node.data_lost) {
        lines.push("\nIf a majority has lost its data for good, see `quorate recover --help`.".to_owned());
    }
    for DifferingStates { group, nodes: [one, other] } in differing_states {
        if one == other {
            lines.push(format!(
                "\nnode {one} has acknowledged writes in group {group} that the others have lost. To keep\n\
                 them, stop all nodes and run `quorate recover --from` with its directory. To\n\
                 keep what the others have done since, run `quorate members remove {one}`."
            ));
            continue;
        }
        lines.push(format!(
            "\nnodes {one} and {other} have different data in group {group}: the memory of one may have\n\
             failed. A node that differs from a majority replaces itself: start all nodes.\n\
             If no majority agrees, replace the node that you trust less."
        ));
    }
    for (id, disk) in nodes.iter().filter_map(|node| Some((node.id, node.disk.as_ref()?))) {
        if disk.almost_full {
            lines.push(format!(
                "\nnode {id} has {} of {} MiB left on its disk. Writes that add data are refused\n\
                 while half of the voters or more have too little: delete keys, or free space.",
                disk.free_bytes >> 20,
                disk.total_bytes >> 20
            ));
        }
    }
    lines
}

fn group_leaders(nodes: &[NodeStatus]) -> Vec<GroupLeader> {
    let mut leaders = BTreeMap::<u64, Option<(u64, u64)>>::new();
    for (node, group) in nodes.iter().flat_map(|node| node.groups.iter().map(move |group| (node, group))) {
        let leader = leaders.entry(group.group).or_default();
        let leads = (group.role == "leader").then_some((group.term, node.id));
        *leader = (*leader).max(leads);
    }
    let led = leaders.into_iter();
    led.map(|(group, leader)| GroupLeader { group, leader: leader.map(|(_, node)| node) }).collect()
}

async fn fetch_node_status(contact: &Endpoint, id: u64, address: Option<String>) -> Answer {
    let unreachable = |address| Answer {
        node: NodeStatus::unreachable(id, address),
        lost: Vec::new(),
        differing: Vec::new(),
    };
    let Some(address) = address else { return unreachable(None) };
    match send_request(&contact.at(&address), &["QUORATE.STATUS"])
        .await
        .ok()
        .and_then(|answer| parse_node_status(&answer, &address))
    {
        // Another node may listen at this address by now.
        Some(answer) if answer.node.id == id => answer,
        Some(_) | None => unreachable(Some(address)),
    }
}

fn parse_node_status(reply: &OwnedFrame, address: &str) -> Option<Answer> {
    let groups = items(field(reply, "groups")?)?.iter().map(parse_group_status).collect::<Option<_>>()?;
    let (id, address) = (number(field(reply, "id")?)?, Some(address.to_owned()));
    let lost = items(field(reply, "data-lost")?)?.iter().map(number).collect::<Option<_>>()?;
    let differing = items(field(reply, "state-differs")?)?.iter().map(|differing| {
        let [group, other] = ["group", "node"].map(|name| field(differing, name).and_then(number));
        Some(DifferingStates { group: group?, nodes: [id.min(other?), id.max(other?)] })
    });
    let disk = field(reply, "disk").and_then(parse_disk_status);
    let node = NodeStatus { id, address, reachable: true, data_lost: false, disk, groups };
    Some(Answer { node, lost, differing: differing.collect::<Option<_>>()? })
}

/// `None` if the node has no disk or has not measured it yet.
fn parse_disk_status(reply: &OwnedFrame) -> Option<DiskStatus> {
    let number_of = |name| number(field(reply, name)?);
    Some(DiskStatus {
        total_bytes: number_of("total-bytes")?,
        free_bytes: number_of("free-bytes")?,
        almost_full: number_of("almost-full")? != 0,
    })
}

fn parse_group_status(reply: &OwnedFrame) -> Option<GroupStatus> {
    let number_of = |name| number(field(reply, name)?);
    Some(GroupStatus {
        group: number_of("group")?,
        role: text(field(reply, "role")?)?,
        term: number_of("term")?,
        leader: number_of("leader"),
        commit: number_of("commit")?,
        applied: number_of("applied")?,
    })
}
