//! The server's additions to the [`Verdict`] of a node: a read, and the problems of its data.

use super::Node;
use super::machine::Machine;
use quorate_kv::keyspace::limits::{COMMAND_BYTES, ITEM_BYTES, KEYS, OperationError, STATE_BYTES};
use quorate_node::admin::{ClusterReport, Health, READ_TIMEOUT, Verdict};
use std::sync::atomic::Ordering;

pub(crate) const SAGAS_IN_DOUBT: &str = "sagas wait for an operator: see `quorate transactions`";
const LACKS_PASSWORD: &str = "this node lacks the password of its cluster: see `quorate explain Q412`";

/// The problems that the replicated data show.
#[derive(Clone, Copy, Default)]
pub(crate) struct DataProblems {
    pub(crate) is_full: bool,
    pub(crate) has_doubts: bool,
}

impl DataProblems {
    pub(crate) fn of(machine: &Machine) -> Self {
        Self { is_full: is_keyspace_full(machine), has_doubts: machine.application().sagas.has_doubts() }
    }

    fn add_to(self, verdict: &mut Verdict) {
        if self.is_full {
            verdict.add(Health::Degraded, OperationError::Full);
        }
        if self.has_doubts {
            verdict.add(Health::Degraded, SAGAS_IN_DOUBT);
        }
    }
}

impl Node {
    /// A problem of this node alone, which its peers learn from its reports.
    pub(crate) fn own_problem(&self) -> Option<&'static str> {
        self.lacks_password.load(Ordering::Relaxed).then_some(LACKS_PASSWORD)
    }

    /// Asks all members for their reports.
    pub(crate) async fn reports(&self) -> Result<ClusterReport, quorate_node::replica::Error> {
        let ask = |fact, pause| async move {
            self.report(fact);
            self.timers.sleep(pause).await;
            quorate::cluster::Status::clone(&self.cluster())
        };
        ClusterReport::collect(self.timers.now(), ask, Box::pin(self.verdict())).await
    }

    /// Judges this node, within [`READ_TIMEOUT`].
    pub(crate) async fn verdict(&self) -> Verdict {
        let read = async {
            self.catch_up_even_if_disputed().await?;
            self.inspect(DataProblems::of).await
        };
        let problems = self.timers.timeout(READ_TIMEOUT, read).await;

        let mut verdict = Verdict::of(&self.cluster());
        match problems {
            Some(Ok(problems)) => problems.add_to(&mut verdict),
            Some(Err(_)) | None => verdict.fail("no quorum confirmed a read within 1 s"),
        }
        if let Some(problem) = self.own_problem() {
            verdict.add(Health::Degraded, problem);
        }
        verdict
    }
}

/// Returns true if the largest command may not fit. Writes fail before the last byte is used.
fn is_keyspace_full(machine: &Machine) -> bool {
    let largest_write_bytes = (COMMAND_BYTES + KEYS * ITEM_BYTES) as u64;
    machine.application().keyspace.stats().bytes + largest_write_bytes > STATE_BYTES
}
