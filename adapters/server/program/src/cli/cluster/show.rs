//! Nodes and their groups, as rows of a table and as JSON.

use quorate::cluster::{DiskReport, GroupReport, Role};
use quorate::raft::Status;
use quorate::{GroupId, NodeId};
use quorate_driver::admin::{GroupStatus, MemberReport};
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
    /// The disk, if known.
    pub(crate) disk: Option<DiskReport>,
    /// Empty if the node cannot be reached.
    pub(crate) groups: Vec<GroupStatus>,
}

impl NodeStatus {
    /// A node that does not answer.
    pub(crate) const fn unreachable(id: u64, address: Option<String>) -> Self {
        Self { id, address, reachable: false, data_lost: false, disk: None, groups: Vec::new() }
    }

    /// The status that a member has reported.
    pub(crate) fn reported(member: &MemberReport) -> Self {
        let unreachable = Self::unreachable(member.id.get(), member.address.clone());
        let Some(report) = &member.report else { return unreachable };

        let role = |group: &GroupReport| match member.role {
            _ if group.leader == Some(member.id) => "leader",
            Some(Role::Learner) => "learner",
            Some(Role::Spare) => "spare",
            Some(Role::Voter) | None => "follower",
        };
        let groups = report.groups.iter().map(|group| GroupStatus {
            group: group.group.get(),
            role: role(group).into(),
            term: group.term.get(),
            leader: group.leader.map(NodeId::get),
            commit: group.commit.get(),
            applied: group.applied.get(),
        });
        Self { reachable: true, disk: report.disk, groups: groups.collect(), ..unreachable }
    }

    /// The status of a stopped node of `quorate dev`. `groups` is the last status from before the stop, and
    /// `role` replaces the role in each group.
    pub(crate) fn stopped(id: NodeId, role: &str, groups: &[(GroupId, Status)], address: &str) -> Self {
        let mut node = Self::of(id, groups, address);
        for group in &mut node.groups {
            group.role = role.to_owned();
            group.leader = None;
        }
        node
    }

    /// The status of a running node of `quorate dev`.
    pub(crate) fn of(id: NodeId, groups: &[(GroupId, Status)], address: &str) -> Self {
        Self {
            id: id.get(),
            address: Some(address.to_owned()),
            reachable: true,
            data_lost: false,
            disk: None,
            groups: groups.iter().map(|(group, status)| GroupStatus::new(*group, status)).collect(),
        }
    }
}

/// Column names of [`status_rows`].
pub(crate) fn table_heading() -> String {
    format_row(["group", "node", "role", "term", "leader", "commit", "applied", "address"])
}

/// Formats one table row for each group on each node, sorted by group. A row for each unreachable node
/// follows.
pub(crate) fn status_rows(nodes: &[NodeStatus]) -> Vec<String> {
    let mut rows: Vec<_> =
        nodes.iter().flat_map(|node| node.groups.iter().map(move |group| (group, node))).collect();
    rows.sort_by_key(|(group, node)| (group.group, node.id));

    let address = |node: &NodeStatus| node.address.clone().unwrap_or("-".to_owned());
    let reachable = rows.into_iter().map(|(group, node)| {
        let leader = group.leader.map_or("-".to_owned(), |leader| leader.to_string());
        let numbers = [group.group, node.id, group.term, group.commit, group.applied];
        let [number, id, term, commit, applied] = numbers.map(shorten);
        format_row([&number, &id, &group.role, &term, &leader, &commit, &applied, &address(node)])
    });
    let unreachable = nodes.iter().filter(|node| !node.reachable).map(|node| {
        let role = if node.data_lost { "data lost" } else { "unreachable" };
        format_row(["-", &node.id.to_string(), role, "-", "-", "-", "-", &address(node)])
    });
    reachable.chain(unreachable).collect()
}

/// A number in at most nine columns. The indexes of a restored cluster are longer, but differ only at the
/// end.
fn shorten(number: u64) -> String {
    if number < 1_000_000_000 { number.to_string() } else { format!("…{:08}", number % 100_000_000) }
}

/// A row fits 80 columns with any IPv4 address.
fn format_row([group, node, role, term, leader, commit, applied, address]: [&str; 8]) -> String {
    format!("{group:>5} {node:>4}  {role:<13} {term:>4} {leader:>6} {commit:>9} {applied:>9}  {address}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_rows_fit_80_columns() {
        let group = GroupStatus {
            group: 63,
            role: "pre-candidate".to_owned(),
            term: 9_999,
            leader: Some(9),
            commit: 999_999_999,
            applied: 999_999_999,
        };
        let address = Some("192.168.100.200:65535".to_owned());
        let reachable = NodeStatus { groups: vec![group], ..NodeStatus::unreachable(1, address.clone()) };
        let nodes = [NodeStatus { reachable: true, ..reachable }, NodeStatus::unreachable(2, address)];
        let rows = status_rows(&nodes);
        assert_eq!(rows.len(), 2);
        for row in rows.iter().chain([&table_heading()]) {
            assert!(row.len() <= 80, "{} columns: {row}", row.len());
        }
    }
}
