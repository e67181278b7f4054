//! `quorate status`: requests the status of each node and prints it.

use crate::cli::admin::{Admin, AdminError};
use crate::cli::arguments::{ClientArgs, StatusWatchArgs};
use crate::cli::client::Protocol;
use crate::cli::cluster::show::{NodeStatus, status_rows, table_heading};
use crate::cli::cluster::{limits, shards};
use crate::cli::error::BoxError;
use crate::cli::escape::{escape, escape_lines};
use crate::cli::output::{Format, Output};
use crate::cli::terminal::{LiveText, wrap};
use futures_util::future::join_all;
use quorate::cluster::{Level, Problem};
use quorate_node::admin::{ClusterReport, Levels, LimitsReport, MemberReport, Verdict};
use quorate_node::shards::ShardsStatus;
use serde::Serialize;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

const UNAVAILABLE_STATUS: u8 = 3;
/// Pause between two refreshes of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Output of `quorate status -o json`.
#[derive(Debug, Serialize)]
struct ClusterStatus {
    /// The leader of the latest term.
    leader: Option<u64>,
    nodes: Vec<NodeStatus>,
    /// The version of the application that the cluster uses.
    version: u8,
    /// The level of the library that the cluster uses.
    level: Level,
    /// Some member runs a release whose version or level is not active.
    unfinished_upgrade: bool,
    /// How full the tables are. `None` if the contacted node has fixed limits.
    limits: Option<LimitsReport>,
    /// The verdict of the contacted node.
    verdict: Verdict,
    problems: Vec<NodeProblem>,
}

/// A problem in the report of a member.
#[derive(Debug, Serialize)]
struct NodeProblem {
    node: u64,
    cause: String,
}

/// The status as it is printed.
struct Report {
    text: String,
    exit_code: ExitCode,
}

/// Prints the status of all members that the contacted node lists, once or until the command is stopped.
pub(crate) async fn run(arguments: &StatusWatchArgs) -> Result<ExitCode, BoxError> {
    if !arguments.watch {
        let Report { text, exit_code } = match report(&arguments.client).await {
            // A node that is no member has a verdict, but no table.
            Err(error) if error.downcast_ref().is_some_and(AdminError::is_unavailable) => {
                eprintln!("quorate: {error}");
                return Ok(ExitCode::from(UNAVAILABLE_STATUS));
            }
            report => report?,
        };
        println!("{text}");
        return Ok(exit_code);
    }

    let screen = LiveText::open();
    loop {
        let text = match report(&arguments.client).await {
            Ok(report) => escape_lines(report.text),
            Err(error) => escape(error),
        };
        match &screen {
            Some(screen) => screen.show(&[text]),
            None => writeln!(io::stdout(), "{text}")?,
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Requests the reports of all members from a node. A member that this node cannot reach is asked directly.
async fn collect(admin: &mut Admin) -> Result<ClusterReport, AdminError> {
    let mut cluster = admin.status().await?;
    // The lock server sends its limits with the report.
    if admin.protocol != Protocol::Redis {
        cluster.limits = admin.limits().await.ok();
    }

    let ask_directly = async |member: &MemberReport| {
        let (_, own_view) = admin.connect_to_member(&cluster, member).await?;
        own_view.members.into_iter().find(|listed| listed.id == member.id)?.report
    };
    let members = cluster.members.iter().map(async |member| match member.report {
        Some(_) => member.clone(),
        None => MemberReport { report: ask_directly(member).await, ..member.clone() },
    });
    Ok(ClusterReport { members: join_all(members).await, ..cluster })
}

/// Collects the status of all nodes, formats it as a table or as JSON, and derives the exit code.
async fn report(arguments: &ClientArgs) -> Result<Report, BoxError> {
    let ClientArgs { nodes, output } = arguments;
    let mut admin = Admin::connect_any(&nodes.endpoints()?).await?;
    if let Some(shards) = admin.shards().await? {
        return report_of_shards(admin, shards, *output).await;
    }

    let cluster = collect(&mut admin).await?;
    let levels = admin.levels(&cluster).await;
    let reports = cluster.members.iter().flat_map(|member| &member.report);
    let reported = Vec::from_iter(reports.flat_map(|report| &report.problems));
    let nodes = Vec::from_iter(cluster.members.iter().map(|member| NodeStatus {
        data_lost: reported.contains(&&Problem::LostData(member.id)) || awaits_id(member),
        ..NodeStatus::reported(member)
    }));
    let problems = Vec::from_iter(cluster.members.iter().flat_map(problems_of));

    let has_two_histories = reported.iter().any(|problem| {
        matches!(problem, Problem::Diverged(_) | Problem::OtherCluster { .. } | Problem::OtherHistory { .. })
    });
    let exit_code = if !cluster.verdict.is_ready() {
        ExitCode::from(UNAVAILABLE_STATUS)
    } else if has_two_histories {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    };

    let text = match output.format {
        Format::Json => {
            let unfinished_upgrade = !pending_upgrades(&cluster, &levels).is_empty();
            let ClusterReport { version, limits, verdict, .. } = cluster;
            serde_json::to_string(&ClusterStatus {
                leader: leader(&nodes),
                nodes,
                version,
                level: levels.active,
                unfinished_upgrade,
                limits,
                verdict,
                problems,
            })?
        }
        Format::Table => {
            let mut lines = vec![table_heading()];
            lines.extend(status_rows(&nodes));
            lines.extend(cluster.limits.as_ref().map(limits::summary));
            lines.push(format!("node {} is {}", cluster.node.get(), describe(&cluster.verdict)));

            for NodeProblem { node, cause } in &problems {
                if *node != cluster.node.get() || !cluster.verdict.reasons.contains(cause) {
                    lines.push(wrap(&format!("node {node}: {cause}")));
                }
            }
            lines.extend(pending_upgrades(&cluster, &levels));
            lines.join("\n")
        }
    };
    Ok(Report { text, exit_code })
}

/// The same for the hosts of shards.
async fn report_of_shards(
    mut admin: Admin,
    mut status: ShardsStatus,
    output: Output,
) -> Result<Report, BoxError> {
    // A host that waits for its cluster has only its own problems to show.
    let cluster = admin.status().await.ok();
    let levels = match &cluster {
        Some(cluster) => admin.levels(cluster).await,
        None => Levels::default(),
    };
    let pending = cluster.as_ref().map(|cluster| pending_upgrades(cluster, &levels)).unwrap_or_default();
    // That has taken long enough to notice a host that has just stopped.
    status = admin.shards().await?.unwrap_or(status);
    if !status.is_current {
        shards::ask_for_leaders(&admin, &mut status).await;
    }

    status.problems.extend(cluster.iter().flat_map(shards::problems_of_members));
    let verdict = status.verdict();
    let exit_code = if verdict.is_ready() { ExitCode::SUCCESS } else { ExitCode::from(UNAVAILABLE_STATUS) };

    let text = match output.format {
        Format::Json => {
            let mut values = serde_json::to_value(&status)?;
            values["verdict"] = serde_json::to_value(&verdict)?;
            values["level"] = serde_json::to_value(levels.active)?;
            values["unfinished_upgrade"] = (!pending.is_empty()).into();
            values.to_string()
        }
        Format::Table => {
            let hosts = status.hosts.iter_mut().map(|host| &mut host.address);
            let moves =
                status.moves.iter_mut().flat_map(|moving| moving.from.iter_mut().chain([&mut moving.to]));
            for address in hosts.chain(moves) {
                *address = escape(&address);
            }

            let mut lines = vec![status.tables(), format!("the shards are {}", describe(&verdict))];
            lines.extend(pending);
            lines.join("\n")
        }
    };
    Ok(Report { text, exit_code })
}

/// The next steps of an upgrade that has begun: for the application, and for the library.
fn pending_upgrades(cluster: &ClusterReport, levels: &Levels) -> Vec<String> {
    let pending_level = levels.pending_upgrade().map(|text| format!("\n{}", wrap(&text)));
    pending_version(cluster).into_iter().chain(pending_level).collect()
}

fn pending_version(cluster: &ClusterReport) -> Option<String> {
    let active = cluster.version;
    let latest =
        cluster.members.iter().map(|member| member.version).max().filter(|latest| *latest > active)?;
    let outdated = cluster.members.iter().filter(|member| member.version < latest);

    Some(match Vec::from_iter(outdated.map(|member| member.id.get().to_string())).join(", ").as_str() {
        "" => format!("\nversion {active} is active; `quorate upgrade` activates version {latest}."),
        nodes => format!("\nversion {active} is active; node {nodes} cannot run version {latest} yet."),
    })
}

fn describe(verdict: &Verdict) -> String {
    let mut lines = vec![verdict.health.to_string()];
    lines.extend(verdict.reasons.iter().map(|reason| wrap(&format!("- {reason}"))));
    lines.join("\n")
}

/// The problems that a member has reported. The verdict of another node may name only the member.
fn problems_of(member: &MemberReport) -> Vec<NodeProblem> {
    let Some(report) = &member.report else { return Vec::new() };

    let mut causes = Vec::from_iter(report.problems.iter().map(ToString::to_string));
    causes.extend(report.application_problem.clone());
    if let Some(disk) = report.disk.filter(|disk| disk.almost_full) {
        causes.push(format!(
            "{} of {} MiB are left on its disk",
            disk.free_bytes >> 20,
            disk.total_bytes >> 20
        ));
    }
    causes.into_iter().map(|cause| NodeProblem { node: member.id.get(), cause }).collect()
}

fn awaits_id(member: &MemberReport) -> bool {
    let mut problems = member.report.iter().flat_map(|report| &report.problems);
    problems.any(|problem| matches!(problem, Problem::AwaitsId(_)))
}

/// The node that claims to lead. Of several, the one with the latest term.
fn leader(nodes: &[NodeStatus]) -> Option<u64> {
    let logs = nodes.iter().filter_map(|node| Some((node.id, node.log.as_ref()?)));
    let leaders = logs.filter(|(_, log)| log.role == "leader");
    leaders.max_by_key(|(_, log)| log.term).map(|(id, _)| id)
}
