//! Compares the state of this node with that of the others, group by group.
//!
//! Each replica reports digests of its state in the log ([`quorate_kv::digest`]). A node stops if a majority agrees on
//! another digest than its own: its memory failed, or a command did not have the same effect everywhere. Without such a
//! majority nobody knows which state is right, so the difference is only logged and shown by `quorate status`.

use crate::machine::Machine;
use quorate::raft::{Member, MemberRole};
use quorate::transaction::Request;
use quorate::{GroupId, NodeId};
use quorate_kv::digest::{DigestReport, StateDigest};
use quorate_kv::service;
use quorate_tokio::{Handle, StopReason};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::mpsc;

/// Digests that wait for their comparison.
pub(crate) const MAX_DIGESTS: usize = 1024;

/// A digest of this node, or a report of any node.
pub(crate) type GroupDigest = (GroupId, service::Notification);

/// Nodes whose state of a group differs from that of this node, since its start.
pub(crate) type Differences = Arc<Mutex<BTreeSet<(GroupId, NodeId)>>>;

/// Reports the digests of this node, and stops it if a majority has another state. Ends with the node.
pub(crate) async fn compare(
    node: Handle<Machine>,
    mut digests: mpsc::Receiver<GroupDigest>,
    differences: Differences,
) {
    let mut comparison = Comparison::default();
    while let Some((group, digest)) = digests.recv().await {
        match digest {
            service::Notification::Lock(_)
            | service::Notification::Saga(_)
            | service::Notification::Keyspace(_) => {}
            service::Notification::Digest(state) => {
                comparison.begin(group, state);
                let command = service::Command::Report(DigestReport { node: node.id(), state });
                let reporter = node.clone();
                // Ends with the timeout of the request. A lost report is not repeated: the next digest follows.
                tokio::spawn(
                    async move { drop(reporter.request(Request::Command { group, command }).await) },
                );
            }
            service::Notification::Reported(report)
                if report.node != node.id() && comparison.add(group, report) =>
            {
                let (other, index) = (report.node, report.state.index);
                tracing::error!(
                    code = "Q402",
                    %group, %index, %other,
                    "this node and another one have different data; see `quorate status`"
                );
                differences.lock().unwrap_or_else(PoisonError::into_inner).insert((group, other));
                let members = move |machine: &Machine| {
                    machine.groups().get(group).map_or_else(Vec::new, |group| group.members().to_vec())
                };
                let Ok(members) = node.inspect(members).await else { return };
                if comparison.is_outvoted(group, &members) {
                    node.stop(StopReason::StateDiffers { group, index }).await;
                }
            }
            service::Notification::Reported(_) => {}
        }
    }
}

/// The latest digest of this node in each group, and the reports of all nodes for the same entry.
#[derive(Debug, Default)]
struct Comparison(BTreeMap<GroupId, Round>);

#[derive(Debug)]
struct Round {
    own: StateDigest,
    reports: BTreeMap<NodeId, u64>,
}

impl Comparison {
    /// Starts a comparison with the digest of this node.
    fn begin(&mut self, group: GroupId, own: StateDigest) {
        self.0.insert(group, Round { own, reports: BTreeMap::new() });
    }

    /// Adds a report. Returns whether it differs from the digest of this node.
    fn add(&mut self, group: GroupId, report: DigestReport) -> bool {
        // A node that has loaded a snapshot may lack the digest of this entry.
        let is_comparable =
            |own: StateDigest| (own.version, own.index) == (report.state.version, report.state.index);
        let Some(round) = self.0.get_mut(&group).filter(|round| is_comparable(round.own)) else {
            return false;
        };
        round.reports.insert(report.node, report.state.digest);
        report.state.digest != round.own.digest
    }

    /// Returns whether a majority of the voters agrees on another digest than that of this node.
    fn is_outvoted(&self, group: GroupId, members: &[Member]) -> bool {
        let Some(round) = self.0.get(&group) else { return false };
        let votes = |member: &&Member| {
            matches!(
                member.role,
                MemberRole::Voter | MemberRole::Incoming | MemberRole::Outgoing | MemberRole::Demoting
            )
        };
        let voters = members.iter().filter(votes);
        let mut counts = BTreeMap::<_, usize>::new();
        voters.clone().filter_map(|voter| round.reports.get(&voter.id)).for_each(|digest| {
            *counts.entry(*digest).or_default() += 1;
        });
        let majority = voters.count() / 2 + 1;
        counts.iter().any(|(digest, count)| *digest != round.own.digest && *count >= majority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::Index;

    const GROUP: GroupId = GroupId::new(3);

    fn state(index: u64, digest: u64) -> StateDigest {
        StateDigest { version: 1, index: Index::new(index), digest }
    }

    #[test]
    fn only_a_majority_with_one_other_digest_outvotes_a_node() {
        let members: Vec<_> =
            (1..=5).map(|id| Member { id: NodeId::new(id), role: MemberRole::Voter }).collect();
        // The digests of nodes 2 to 5, if they have reported; that of node 1 is 7.
        for (reports, is_outvoted) in [
            ([7, 7, 7, 7], false),
            ([8, 8, 0, 0], false),
            ([8, 8, 9, 9], false),
            ([8, 8, 8, 0], true),
            ([7, 8, 8, 8], true),
            ([7, 7, 8, 8], false),
        ] {
            let mut comparison = Comparison::default();
            comparison.begin(GROUP, state(4096, 7));
            for (node, digest) in (2..).map(NodeId::new).zip(reports).filter(|(_, digest)| *digest > 0) {
                let report = DigestReport { node, state: state(4096, digest) };
                assert_eq!(comparison.add(GROUP, report), digest != 7);
                // Repeated reports count once.
                comparison.add(GROUP, report);
            }
            assert_eq!(comparison.is_outvoted(GROUP, &members), is_outvoted, "{reports:?}");
        }
    }

    #[test]
    fn digests_of_other_entries_are_not_compared() {
        let mut comparison = Comparison::default();
        let report = DigestReport { node: NodeId::new(2), state: state(4096, 8) };
        assert!(!comparison.add(GROUP, report));
        comparison.begin(GROUP, state(8192, 7));
        assert!(!comparison.add(GROUP, report));
    }
}
