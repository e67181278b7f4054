//! The server's additions to the [`Verdict`] of a node: a read, and the problems of its data.

use super::Node;
use super::machine::Machine;
use quorate_kv::keyspace::limits::{COMMAND_BYTES, ITEM_BYTES, KEYS, OperationError};
use quorate_node::admin::{ClusterReport, READ_TIMEOUT, Verdict};
use quorate_node::problem::{Kind, Part, Problem};

const SAGAS_IN_DOUBT: &str = "sagas wait for an operator: see `quorate transactions`";

impl Node {
    /// A problem of this node alone, which its peers learn from its reports.
    pub(crate) fn own_problem(&self) -> Option<String> {
        self.problems.of(|part| matches!(part, Part::Users | Part::Password)).first().map(Problem::to_string)
    }

    /// An inspection of the machine that reports the problems of its data.
    pub(crate) fn data_check(&self) -> impl FnOnce(&Machine) + Send + use<> {
        let problems = self.problems.clone();
        move |machine| {
            let full = is_keyspace_full(machine)
                .then(|| Problem::degraded(Kind::KeyspaceAlmostFull, OperationError::Full));
            let has_doubts = machine.application().sagas.has_doubts();
            let doubts = has_doubts.then(|| Problem::degraded(Kind::InDoubt, SAGAS_IN_DOUBT));
            problems.set(Part::Application, full.into_iter().chain(doubts));
        }
    }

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
            self.inspect(self.data_check()).await
        };
        let read = self.timers.timeout(READ_TIMEOUT, read).await;

        let mut verdict = Verdict::of(&self.cluster());
        if read != Some(Ok(())) {
            verdict.fail("no quorum confirmed a read within 1 s");
        }
        verdict.with(&self.problems)
    }
}

/// Returns true if the largest command may not fit. Writes fail before the last byte is used. A small
/// keyspace counts as full only in its last eighth.
fn is_keyspace_full(machine: &Machine) -> bool {
    let largest_write_bytes = (COMMAND_BYTES + KEYS * ITEM_BYTES) as u64;
    let keyspace = &machine.application().keyspace;
    keyspace.stats().bytes + largest_write_bytes.min(keyspace.limit_bytes() / 8) > keyspace.limit_bytes()
}
