//! Asks the assignment for a replacement that an operator has prepared.

use std::time::Duration;

use quorate::ClusterId;
use quorate::cluster::Problem;
use quorate::placement::shards::{Command, Replacement, Shard};

use crate::error::Error;
use crate::replica::{ReplicaRuntime, StateMachine};
use crate::shards::client::ClientOptions;
use crate::shards::factory::Factory;
use crate::shards::layout::{replica_address, shard_name};
use crate::shards::machine::Machine;

/// A shard that answers no read within this time does not serve. That is several elections.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Proposes the cluster `new` in place of `old`, or withdraws it for good if `old` serves.
pub(super) async fn propose<S: StateMachine, R: ReplicaRuntime>(
    machine: &Machine,
    factory: &Factory<S, R>,
    (number, shard): (usize, &Shard),
    old: ClusterId,
    new: ClusterId,
) -> Result<(), Error> {
    let layout = &machine.layout;
    let name = shard_name(&layout.name, number, layout.count);
    let replicas = shard.hosts().iter().map(|host| replica_address(host, number)).collect();
    let options = ClientOptions { timeout: READ_TIMEOUT, ..factory.client_options() };
    if options.probe::<S, R>(name, old, replicas).await?.is_some() {
        return machine.command(Command::Withdraw(number, new)).await;
    }

    let members = machine.node.status();
    let live = members.nodes.iter().filter(|node| node.is_live).map(|node| &node.row.node.address);
    // A machine that has not joined a recovered assignment yet still has its replicas.
    let outsiders = members.problems.iter().filter_map(|problem| match problem {
        Problem::OtherCluster { address, .. } => Some(address),
        _ => None,
    });

    let running = live.chain(outsiders).cloned().collect();
    let replacement = Replacement { old, new, machine: layout.address.clone(), running };
    machine.command(Command::Replace(number, replacement)).await
}
