//! Copies the state for a backup.

use crate::node::machine::Machine;
use crate::node::{FrozenGroup, Node, Unavailable};
use quorate::cluster::Problem;
use quorate::{Position, Snapshot};

/// Copies the state, with everything that was acknowledged before the call.
pub(crate) async fn freeze(node: &Node) -> Result<FrozenGroup, Unavailable> {
    if node.cluster().problems.iter().any(Problem::distrusts_state) {
        return Err(Unavailable::NotMember);
    }

    node.catch_up().await?;
    let copy = |machine: &Machine| {
        let last = Position { term: machine.status().term, index: machine.applied() };
        let stats = machine.application().keyspace.stats();
        Some(FrozenGroup { last, stats, state: machine.snapshot().freeze()? })
    };
    node.inspect(copy).await?.ok_or(Unavailable::Busy)
}
