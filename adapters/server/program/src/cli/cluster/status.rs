//! `quorate status`: requests the status of each node and prints it.

use crate::cli::admin::Admin;
use crate::cli::arguments::{Output, StatusArgs, StatusWatchArgs};
use crate::cli::cluster::shards;
use crate::cli::cluster::show::{NodeStatus, status_rows, table_heading};
use crate::cli::error::BoxError;
use crate::cli::terminal::{LiveText, wrap};
use futures_util::future::join_all;
use quorate::cluster::{self, Problem, Role};
use quorate::raft;
use quorate_node::admin::{ClusterReport, MemberReport};
use quorate_node::shards::ShardsStatus;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

/// Exit status if writes fail.
const NO_WRITES_STATUS: u8 = 3;
/// Pause between two refreshes of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Output of `quorate status -o json`.
#[derive(Debug, Serialize)]
struct ClusterStatus {
    /// The leader of the latest term.
    leader: Option<u64>,
    nodes: Vec<NodeStatus>,
    redundancy: Option<Redundancy>,
    /// The version of the application that the cluster uses.
    version: u8,
    #[serde(flatten)]
    findings: Findings,
}

/// What the nodes report about each other.
#[derive(Debug, Default, Serialize)]
struct Findings {
    #[serde(skip)]
    lost: BTreeSet<u64>,
    #[serde(skip)]
    voters: BTreeSet<u64>,
    differing_states: BTreeSet<DifferingStates>,
    /// Nodes that have committed entries that their leader lacks.
    diverged_nodes: BTreeSet<u64>,
    /// Peer addresses at which nodes of other clusters run.
    other_clusters: BTreeSet<String>,
    /// Peer addresses of nodes whose history has diverged, because they were started from copies of this
    /// cluster's data directories.
    other_histories: BTreeSet<String>,
    stalls: BTreeSet<Stall>,
    /// Writes that add data are refused, because disks are almost full.
    refuses_data: bool,
    /// The problems that have no field of their own.
    problems: Vec<NodeProblem>,
}

#[derive(Debug, Serialize)]
struct NodeProblem {
    node: u64,
    cause: String,
}

impl Findings {
    fn of(cluster: &ClusterReport) -> Self {
        let mut findings = Self::default();
        for member in &cluster.members {
            if member.role == Some(Role::Voter) {
                findings.voters.insert(member.id.get());
            }
            if let Some(report) = &member.report {
                findings.add_report(member.id.get(), report);
            }
        }
        findings
    }

    fn add_report(&mut self, node: u64, report: &cluster::Report) {
        self.refuses_data |= report.refuses_data;
        self.problems.extend(report.application_problem.clone().map(|cause| NodeProblem { node, cause }));

        if let Some(stall) = report.log.and_then(|log| log.stall) {
            self.stalls.insert(Stall { node, cause: stall.to_string() });
        }
        for problem in &report.problems {
            self.add_problem(node, problem);
        }
    }

    fn add_problem(&mut self, node: u64, problem: &Problem) {
        match problem {
            Problem::LostData(lost) => _ = self.lost.insert(lost.get()),
            Problem::AwaitsId(_) => _ = self.lost.insert(node),
            Problem::Diverged(diverged) => _ = self.diverged_nodes.insert(diverged.get()),
            Problem::OtherCluster { address, .. } => _ = self.other_clusters.insert(address.clone()),
            Problem::OtherHistory { address } => _ = self.other_histories.insert(address.clone()),
            Problem::Differs { node: other } => {
                let nodes = [node.min(other.get()), node.max(other.get())];
                self.differing_states.insert(DifferingStates { nodes });
            }
            // A node with many writes queued behind a hung disk stops reading, and sends no report itself.
            Problem::HungDisk(hung) => {
                self.stalls.insert(Stall { node: hung.get(), cause: raft::Stall::Disk.to_string() });
            }
            // The log of the report shows a stall sooner.
            Problem::Stalled { .. } => {}
            other => self.problems.push(NodeProblem { node, cause: other.to_string() }),
        }
    }
}

/// A node that cannot commit.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Stall {
    node: u64,
    cause: String,
}

/// How many voters run.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Redundancy {
    voters: usize,
    running: usize,
    /// Further voters that can fail without stopping the cluster. `None` without a majority.
    pub(crate) tolerated_failures: Option<usize>,
}

impl Redundancy {
    /// Counts the voters that run. Returns `None` if no voters are known. A voter that answers does not count
    /// as running if it has lost its data, or cannot store entries.
    fn of(findings: &Findings, nodes: &[NodeStatus]) -> Option<Self> {
        let Findings { voters, lost, stalls, .. } = findings;
        let causes = [raft::Stall::Disk, raft::Stall::NoEntries].map(|stall| stall.to_string());
        let is_stuck = |id| stalls.iter().any(|stall| stall.node == id && causes.contains(&stall.cause));

        let answering = nodes.iter().filter(|node| node.reachable).map(|node| node.id);
        let running =
            answering.filter(|id| voters.contains(id) && !lost.contains(id) && !is_stuck(*id)).count();
        (!voters.is_empty()).then(|| Self::new(voters.len(), running))
    }

    pub(crate) const fn new(voters: usize, running: usize) -> Self {
        Self { voters, running, tolerated_failures: running.checked_sub(voters / 2 + 1) }
    }

    /// A sentence that says how many voters run and how many more can fail. `None` if all voters run.
    pub(crate) fn summary(self) -> Option<String> {
        let Self { voters, running, tolerated_failures } = self;
        let consequence = match tolerated_failures {
            None => "no majority".to_owned(),
            Some(0) => "the next failure stops the cluster".to_owned(),
            Some(count) => format!("{count} more can fail"),
        };
        (running < voters).then(|| format!("{running} of {voters} voters run: {consequence}"))
    }

    fn warning(self) -> Option<String> {
        Some(format!("\n{}.\nSee `quorate explain Q102`.", self.summary()?))
    }
}

/// Two nodes with different states after the same entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct DifferingStates {
    nodes: [u64; 2],
}

/// The status as it is printed.
struct Report {
    text: String,
    /// A warning that some voters are down although the cluster works. The warning goes to standard error, so
    /// that scripts read only the table.
    warning: Option<String>,
    /// Success if the cluster can be used.
    exit_code: ExitCode,
}

/// Prints the status of all members that the contacted node lists, once or until the command is stopped.
pub(crate) async fn run(arguments: &StatusWatchArgs) -> Result<ExitCode, BoxError> {
    if !arguments.watch {
        let Report { text, warning, exit_code } = report(&arguments.status).await?;
        println!("{text}");
        if let Some(warning) = warning {
            eprintln!("{warning}");
        }
        return Ok(exit_code);
    }

    let screen = LiveText::open();
    loop {
        let text = match report(&arguments.status).await {
            Ok(Report { text, warning: Some(warning), .. }) => format!("{text}\n{warning}"),
            Ok(Report { text, warning: None, .. }) => text,
            Err(error) => error.to_string(),
        };
        match &screen {
            Some(screen) => screen.show(&[text]),
            None => writeln!(io::stdout(), "{text}")?,
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Requests the reports of all members from a node. A member that this node cannot reach is asked directly.
async fn collect(mut admin: Admin) -> Result<ClusterReport, BoxError> {
    let cluster = admin.status().await?;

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
async fn report(arguments: &StatusArgs) -> Result<Report, BoxError> {
    let StatusArgs { contact, output } = arguments;
    let mut admin = Admin::connect(&contact.node()?).await?;
    if let Some(shards) = admin.shards().await? {
        return report_of_shards(admin, shards, *output).await;
    }

    let cluster = collect(admin).await?;
    let findings = Findings::of(&cluster);
    let nodes = Vec::from_iter(cluster.members.iter().map(|member| NodeStatus {
        data_lost: findings.lost.contains(&member.id.get()),
        ..NodeStatus::reported(member)
    }));
    let leader = leader(&nodes);
    let redundancy = Redundancy::of(&findings, &nodes);

    let has_two_histories = !findings.diverged_nodes.is_empty()
        || !findings.other_clusters.is_empty()
        || !findings.other_histories.is_empty();
    let is_leader_stalled = findings.stalls.iter().any(|stall| leader == Some(stall.node));
    let accepts_writes = leader.is_some() && !findings.refuses_data && !is_leader_stalled;
    let exit_code = if !accepts_writes {
        ExitCode::from(NO_WRITES_STATUS)
    } else if has_two_histories {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    };

    let may_warn = output.is_none() && leader.is_some();
    let warning = if may_warn { redundancy.and_then(Redundancy::warning) } else { None };
    let lines = match output {
        Some(Output::Json) => {
            vec![serde_json::to_string(&ClusterStatus {
                leader,
                nodes,
                redundancy,
                version: cluster.version,
                findings,
            })?]
        }
        None => {
            let problems = problems(&nodes, &findings);
            [table_heading()]
                .into_iter()
                .chain(status_rows(&nodes))
                .chain(problems)
                .chain(pending_upgrade(&cluster))
                .collect()
        }
    };
    Ok(Report { text: lines.join("\n"), warning, exit_code })
}

/// The same for the machines of shards.
async fn report_of_shards(
    mut admin: Admin,
    mut status: ShardsStatus,
    output: Option<Output>,
) -> Result<Report, BoxError> {
    // A machine that waits for its cluster has only its own problems to show.
    let cluster = admin.status().await.ok();
    // That has taken long enough to notice a machine that has just stopped.
    status = admin.shards().await?.unwrap_or(status);
    if !status.is_current {
        shards::ask_for_leaders(&admin, &mut status).await;
    }

    let leaderless = status.shards.iter().enumerate().filter(|(_, shard)| shard.leader.is_none());
    let leaderless = Vec::from_iter(leaderless.map(|(number, _)| number.to_string()));
    let accepts_writes = !status.shards.is_empty() && leaderless.is_empty();
    let exit_code = if accepts_writes { ExitCode::SUCCESS } else { ExitCode::from(NO_WRITES_STATUS) };

    if !leaderless.is_empty() {
        let problem =
            format!("no leader in shard {}: a shard needs two of its machines", leaderless.join(", "));
        status.problems.insert(0, problem);
    }
    status.problems.extend(cluster.iter().flat_map(shards::problems_of_members));

    let text = match output {
        Some(Output::Json) => serde_json::to_string(&status)?,
        None => {
            let problems =
                status.problems.iter().map(|problem| format!("\n{}", wrap(&format!("{problem}."))));
            let upgrade = cluster.as_ref().and_then(pending_upgrade);
            Vec::from_iter([status.tables()].into_iter().chain(problems).chain(upgrade)).join("\n")
        }
    };
    Ok(Report { text, warning: None, exit_code })
}

/// The next step of an upgrade that has begun.
fn pending_upgrade(cluster: &ClusterReport) -> Option<String> {
    let active = cluster.version;
    let latest =
        cluster.members.iter().map(|member| member.version).max().filter(|latest| *latest > active)?;
    let outdated = cluster.members.iter().filter(|member| member.version < latest);

    Some(match Vec::from_iter(outdated.map(|member| member.id.get().to_string())).join(", ").as_str() {
        "" => format!("\nversion {active} is active; `quorate upgrade` activates version {latest}."),
        nodes => format!("\nversion {active} is active; node {nodes} cannot run version {latest} yet."),
    })
}

/// Describes each problem of the cluster for an operator, with its remedy.
fn problems(nodes: &[NodeStatus], findings: &Findings) -> Vec<String> {
    let mut lines = Vec::new();
    if leader(nodes).is_none() {
        lines.push(format!(
            "\nno leader: {} of {} nodes answer. A leader needs a majority of the voters.\n\
             Until there is one, the data and locks cannot be used.",
            nodes.iter().filter(|node| node.reachable).count(),
            nodes.len()
        ));
    }

    // Report only the first stall of each node. A missing leader was reported above.
    let lacks_leader = raft::Stall::NoLeader.to_string();
    let mut first_stalls = BTreeMap::new();
    for stall in findings.stalls.iter().filter(|stall| stall.cause != lacks_leader) {
        first_stalls.entry(stall.node).or_insert(stall);
    }
    for (node, Stall { cause, .. }) in first_stalls {
        lines.push(format!("\nnode {node} cannot commit:\n{}.", cause.replace(": ", ":\n")));
    }

    for NodeProblem { node, cause } in &findings.problems {
        lines.push(format!("\n{}", wrap(&format!("node {node}: {cause}."))));
    }

    for node in nodes.iter().filter(|node| node.data_lost) {
        lines.push(format!(
            "\nnode {} restarted without its data: its data directory is empty or an old copy.\n\
             It copies those of the others as soon as they are a majority without it. If its\n\
             latest directory exists, start it with that (is the volume mounted?).",
            node.id
        ));
    }
    if leader(nodes).is_none() && nodes.iter().any(|node| node.data_lost) {
        lines.push("\nIf a majority has lost its data for good, see `quorate recover --help`.".to_owned());
    }

    for node in &findings.diverged_nodes {
        lines.push(format!(
            "\nnode {node} has acknowledged data that the others have lost. To keep these,\n\
             stop all nodes and run `quorate recover --from` with its directory. To keep\n\
             what the others have done since, run `quorate members remove {node}`."
        ));
    }
    for address in &findings.other_clusters {
        lines.push(format!(
            "\nthe node at {address} belongs to another cluster, with other data and\n\
             locks. Stop the nodes of the cluster that should not exist, and empty their\n\
             directories. If both should exist, correct their peer addresses."
        ));
    }
    for address in &findings.other_histories {
        lines.push(format!(
            "\nthe node at {address} has another history: copies of data directories\n\
             have run. Stop the nodes whose data should not count, and empty their\n\
             directories or keep them off this network."
        ));
    }
    for DifferingStates { nodes: [one, other] } in &findings.differing_states {
        lines.push(format!(
            "\nnodes {one} and {other} have different data: the memory of one may have\n\
             failed. A node that differs from a majority gets a copy: start all nodes.\n\
             If no majority agrees, replace the node that you trust less."
        ));
    }

    for (id, disk) in nodes.iter().filter_map(|node| Some((node.id, node.disk.as_ref()?))) {
        if disk.almost_full {
            lines.push(format!(
                "\nnode {id} has {} of {} MiB left on its disk: delete data, or free space.\n\
                 The lock server refuses new data while half of the voters have too little.",
                disk.free_bytes >> 20,
                disk.total_bytes >> 20
            ));
        }
    }
    lines
}

/// The node that claims to lead. Of several, the one with the latest term.
fn leader(nodes: &[NodeStatus]) -> Option<u64> {
    let logs = nodes.iter().filter_map(|node| Some((node.id, node.log.as_ref()?)));
    let leaders = logs.filter(|(_, log)| log.role == "leader");
    leaders.max_by_key(|(_, log)| log.term).map(|(id, _)| id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voter_that_answers_and_cannot_store_is_no_redundancy() {
        let nodes =
            [1, 2, 3, 4, 5].map(|id| NodeStatus { reachable: true, ..NodeStatus::unreachable(id, None) });
        let stall = |node, cause: raft::Stall| Stall { node, cause: cause.to_string() };
        let findings = Findings {
            voters: (1..=5).collect(),
            lost: [1].into(),
            stalls: [stall(2, raft::Stall::Disk), stall(3, raft::Stall::NoLeader)].into(),
            ..Findings::default()
        };
        assert_eq!(Redundancy::of(&findings, &nodes).and_then(|it| it.tolerated_failures), Some(0));
    }
}
