//! The latest events of a cluster, as lines for the screen.

use crate::cli::cluster::show::NodeStatus;
use quorate::NodeId;
use std::collections::{BTreeMap, VecDeque};
use tokio::time::Instant;

const MAX_LINES: usize = 4;

pub(super) struct Events {
    lines: VecDeque<String>,
    /// The latest term with a leader, by group.
    terms: BTreeMap<u64, u64>,
    /// The time of the last kill or restart, or of the start of the cluster.
    changed_at: Instant,
}

impl Events {
    pub(super) fn new() -> Self {
        Self { lines: VecDeque::new(), terms: BTreeMap::new(), changed_at: Instant::now() }
    }

    /// The user has killed or restarted a node.
    pub(super) fn on_change(&mut self, node: NodeId, action: &str) {
        self.changed_at = Instant::now();
        self.add(format!("node {} {action}", node.get()));
    }

    /// Records the leaders that were elected since the last call.
    pub(super) fn observe(&mut self, nodes: &[NodeStatus]) {
        for (node, group) in nodes.iter().flat_map(|node| node.groups.iter().map(|group| (node.id, group))) {
            let is_new_term = self.terms.get(&group.group).is_none_or(|term| *term < group.term);
            if group.role == "leader" && is_new_term {
                self.terms.insert(group.group, group.term);
                self.add(format!(
                    "node {node} leads group {} after {:.1} s",
                    group.group,
                    self.changed_at.elapsed().as_secs_f64()
                ));
            }
        }
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = &String> {
        self.lines.iter()
    }

    fn add(&mut self, line: String) {
        self.lines.push_back(line);
        if self.lines.len() > MAX_LINES {
            self.lines.pop_front();
        }
    }
}
