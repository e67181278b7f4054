//! What a node tells its handles about its health.

use std::time::Duration;

use quorate::cluster;

use super::status::Status;
use crate::admin::{self, Verdict};
use crate::error::{Error, ErrorKind};
use crate::problem::Problems;

/// The status and the health of the node, as its handles show them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) status: Status,
    pub(crate) can_serve: bool,
    /// The first problem that keeps this node from serving.
    pub(crate) problem: Option<String>,
    /// A cause other than its cluster for which this node answers late.
    pub(crate) delay: Option<&'static str>,
    pub(crate) is_migrating: bool,
    /// What is wrong with the state itself. The node may serve nevertheless.
    pub(crate) defect: Option<Error>,
    /// The verdict on the status of the cluster alone. `None` before the first step of the node.
    pub(crate) cluster_verdict: Option<Verdict>,
    pub(crate) connection_errors: Vec<(String, String)>,
}

impl Report {
    /// Judges the node by its cluster and its application.
    pub(crate) fn verdict(&self, problems: &Problems) -> Verdict {
        let before_first_step = || Verdict::of(&cluster::Status::default());
        let mut verdict = self.cluster_verdict.clone().unwrap_or_else(before_first_step).with(problems);

        if !verdict.is_ready() {
            for (peer, error) in &self.connection_errors {
                verdict.add(admin::Health::Degraded, format!("cannot connect to {peer}: {error}"));
            }
        }
        verdict
    }

    /// The error for a request that has timed out, with its likely causes.
    pub(crate) fn unavailable(&self, after: Duration) -> Error {
        let problem = self
            .problem
            .as_deref()
            .or(self.delay)
            .unwrap_or("no majority of the voters has answered: check that they run");
        let connections: String =
            self.connection_errors.iter().map(|(peer, error)| format!("; {peer}: {error}")).collect();
        Error::new(ErrorKind::Unavailable, format!("timed out after {after:?}; {problem}{connections}"))
    }
}
