//! What the page draws and a trace does not have: timers, and the calls of clients.

use serde::Serialize;

/// Nodes and [actors](quorate_sim::Workload::actors) have the names of their lanes: `n2`, `client A`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub(crate) enum Cue {
    /// The next timer of a node, or the lease of a client, expires after this time. `None` cancels it.
    Timer { owner: String, left_micros: Option<u64> },
    /// A request or a reply outside of the simulated network. It takes no time.
    Call { from: String, to: String, text: String },
}

/// The cues of a [`Scenario`](crate::Scenario), in order.
#[derive(Debug, Default)]
pub struct Cues {
    pub(crate) list: Vec<Cue>,
    /// The node that the current request goes to, or that the current reply comes from.
    pub(crate) node: String,
}

impl Cues {
    pub(crate) fn call(&mut self, from: &str, to: &str, text: &str) {
        self.list.push(Cue::Call { from: from.into(), to: to.into(), text: text.into() });
    }

    pub(crate) fn request(&mut self, client: &str, text: &str) {
        self.list.push(Cue::Call { from: client.into(), to: self.node.clone(), text: text.into() });
    }

    pub(crate) fn reply(&mut self, client: &str, text: &str) {
        self.list.push(Cue::Call { from: self.node.clone(), to: client.into(), text: text.into() });
    }

    pub(crate) fn lease(&mut self, client: &str, seconds: Option<u64>) {
        let left_micros = seconds.map(|seconds| seconds * 1_000_000);
        self.list.push(Cue::Timer { owner: client.into(), left_micros });
    }
}
