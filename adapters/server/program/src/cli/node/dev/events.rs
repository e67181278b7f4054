//! The latest events of a cluster, as lines for the screen.

use crate::cli::cluster::show::NodeStatus;
use quorate::NodeId;
use std::collections::VecDeque;
use tokio::time::Instant;

const MAX_LINES: usize = 4;

pub(super) struct Events {
    lines: VecDeque<String>,
    /// The latest term with a leader.
    term: u64,
    /// The time of the last kill or restart, or of the start of the cluster.
    changed_at: Instant,
}

impl Events {
    pub(super) fn new() -> Self {
        Self { lines: VecDeque::new(), term: 0, changed_at: Instant::now() }
    }

    /// The user has killed or restarted a node.
    pub(super) fn on_change(&mut self, node: NodeId, action: &str) {
        self.changed_at = Instant::now();
        self.add(format!("node {} {action}", node.get()));
    }

    /// Records the leaders that were elected since the last call.
    pub(super) fn observe(&mut self, nodes: &[NodeStatus]) {
        for node in nodes {
            if let Some(log) = &node.log
                && log.role == "leader"
                && log.term > self.term
            {
                self.term = log.term;
                let seconds = self.changed_at.elapsed().as_secs_f64();
                self.add(format!("node {} leads after {seconds:.1} s", node.id));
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
