//! Nodes as rows of a table and as JSON.

use crate::cli::escape::escape;
use quorate::NodeId;
use quorate::cluster::{DiskReport, LogReport, Role};
use quorate::raft::Status;
use quorate_node::admin::{LogStatus, MemberReport};
use serde::Serialize;

/// A node, as `status` and `dev` show it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct NodeStatus {
    pub(crate) id: u64,
    /// Address for clients, if known.
    pub(crate) address: Option<String>,
    pub(crate) reachable: bool,
    /// True if the node has restarted without data that its peers know it had. Such a node neither votes nor
    /// counts towards a majority.
    pub(crate) data_lost: bool,
    pub(crate) disk: Option<DiskReport>,
    /// `None` if the node cannot be reached.
    pub(crate) log: Option<LogStatus>,
}

impl NodeStatus {
    /// A node that does not answer.
    pub(crate) const fn unreachable(id: u64, address: Option<String>) -> Self {
        Self { id, address, reachable: false, data_lost: false, disk: None, log: None }
    }

    pub(crate) fn reported(member: &MemberReport) -> Self {
        let unreachable = Self::unreachable(member.id.get(), member.address.clone());
        let Some(report) = &member.report else { return unreachable };

        let role = |log: LogReport| match member.role {
            _ if log.leader == Some(member.id) => "leader",
            Some(Role::Learner) => "learner",
            Some(Role::Spare) => "spare",
            Some(Role::Voter) | None => "follower",
        };
        let log = report.log.map(|log| LogStatus {
            role: role(log).into(),
            term: log.term.get(),
            leader: log.leader.map(NodeId::get),
            commit: log.commit.get(),
            applied: log.applied.get(),
        });
        Self { reachable: true, disk: report.disk, log, ..unreachable }
    }

    /// The status of a stopped node of `quorate dev`. `log` is the last status from before the stop, and
    /// `role` replaces the role in it.
    pub(crate) fn stopped(id: NodeId, role: &str, log: Option<&Status>, address: &str) -> Self {
        let mut node = Self::of(id, log, address);
        if let Some(log) = &mut node.log {
            log.role = role.to_owned();
            log.leader = None;
        }
        node
    }

    /// The status of a running node of `quorate dev`.
    pub(crate) fn of(id: NodeId, log: Option<&Status>, address: &str) -> Self {
        Self {
            id: id.get(),
            address: Some(address.to_owned()),
            reachable: true,
            data_lost: false,
            disk: None,
            log: log.map(LogStatus::new),
        }
    }
}

/// Column names of [`status_rows`].
pub(crate) fn table_heading() -> String {
    format_row(["node", "role", "term", "leader", "commit", "applied", "address"])
}

/// Formats one table row for each node. The unreachable nodes come last.
pub(crate) fn status_rows(nodes: &[NodeStatus]) -> Vec<String> {
    let rows = nodes.iter().filter_map(|node| Some((node.log.as_ref()?, node)));

    let address = |node: &NodeStatus| node.address.clone().unwrap_or("-".to_owned());
    let reachable = rows.map(|(log, node)| {
        let leader = log.leader.map_or("-".to_owned(), |leader| leader.to_string());
        let numbers = [node.id, log.term, log.commit, log.applied];
        let [id, term, commit, applied] = numbers.map(shorten);
        format_row([&id, &log.role, &term, &leader, &commit, &applied, &address(node)])
    });
    let unreachable = nodes.iter().filter(|node| !node.reachable).map(|node| {
        let role = if node.data_lost { "data lost" } else { "unreachable" };
        format_row([&node.id.to_string(), role, "-", "-", "-", "-", &address(node)])
    });
    reachable.chain(unreachable).collect()
}

/// A number in at most nine columns. The indexes of a restored cluster are longer, but differ only at the
/// end.
fn shorten(number: u64) -> String {
    if number < 1_000_000_000 { number.to_string() } else { format!("…{:08}", number % 100_000_000) }
}

/// A row fits 80 columns with any IPv4 address.
fn format_row([node, role, term, leader, commit, applied, address]: [&str; 7]) -> String {
    escape(format!("{node:>4}  {role:<13} {term:>4} {leader:>6} {commit:>9} {applied:>9}  {address}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_rows_fit_80_columns() {
        let log = LogStatus {
            role: "pre-candidate".to_owned(),
            term: 9_999,
            leader: Some(9),
            commit: 999_999_999,
            applied: 999_999_999,
        };
        let address = Some("192.168.100.200:65535".to_owned());
        let reachable = NodeStatus { log: Some(log), ..NodeStatus::unreachable(1, address.clone()) };
        let nodes = [NodeStatus { reachable: true, ..reachable }, NodeStatus::unreachable(2, address)];
        let rows = status_rows(&nodes);
        assert_eq!(rows.len(), 2);
        for row in rows.iter().chain([&table_heading()]) {
            assert!(row.len() <= 80, "{} columns: {row}", row.len());
        }
    }
}
