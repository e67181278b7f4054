//! What a report shows of Raft, in one group or in several.

use quorate::GroupId;
use quorate::raft::{Role, Status};
use quorate_sim::NodeView;

/// The label has the role and the term.
pub fn raft(status: &Status) -> NodeView {
    let Status { role, term, leader, commit, applied, last, .. } = status;
    let view = NodeView::labelled(format!("{role:?} t{}", term.get()));
    view.field("leader", leader).field("last", last).field("commit", commit).field("applied", applied)
}

/// The label names the groups that a node leads.
pub(crate) fn groups(groups: impl Iterator<Item = (GroupId, Status)>) -> NodeView {
    let groups: Vec<_> = groups.map(|(group, status)| (format!("g{}", group.get()), status)).collect();
    let led: Vec<_> =
        groups.iter().filter(|(_, status)| status.role == Role::Leader).map(|(name, _)| &**name).collect();
    let label = if led.is_empty() { "Follower".into() } else { format!("Leader of {}", led.join(", ")) };
    groups.iter().fold(NodeView::labelled(label), |view, (name, Status { role, term, commit, last, .. })| {
        view.field(name, &format_args!("{role:?} t{}; commit {commit} of {last}", term.get()))
    })
}
