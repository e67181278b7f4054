//! Views of Raft's state for reports.

use quorate::raft::Status;
use quorate_sim::NodeView;

/// The label has the role and the term.
pub fn raft(status: &Status) -> NodeView {
    let Status { role, term, leader, commit, applied, last, .. } = status;
    let view = NodeView::labelled(format!("{role:?} t{}", term.get()));
    view.field("leader", leader).field("last", last).field("commit", commit).field("applied", applied)
}
