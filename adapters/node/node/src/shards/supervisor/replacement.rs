//! Asks the assignment for a replacement that an operator has prepared.

use std::time::Duration;

use quorate::ClusterId;
use quorate::cluster::Problem;
use quorate::placement::shards::{Command, Replacement, Shard};

use crate::error::{Error, ErrorKind};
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
    // A recovered assignment may have missed a move, so any machine may have a replica.
    let running = machine.running();
    let silent_hosts = shard.hosts().into_iter().filter(|host| !running.contains(*host));
    let hosts = running.iter().map(String::as_str).chain(silent_hosts);
    let replicas = hosts.map(|host| replica_address(host, number)).collect();
    let options = ClientOptions { timeout: READ_TIMEOUT, ..factory.client_options() };
    if options.probe::<S, R>(name, old, replicas).await?.is_some() {
        return machine.command(Command::Withdraw(number, new)).await;
    }

    // Such a machine has stopped its replicas, and reports nothing about them.
    for problem in machine.node.status().problems {
        if let Problem::OtherCluster { address, .. } = problem {
            let message = format!("{address} runs with another assignment: let it join, or switch it off");
            return Err(Error::new(ErrorKind::Refused, message));
        }
    }

    let replacement = Replacement { old, new, machine: layout.address.clone(), running: machine.running() };
    machine.command(Command::Replace(number, replacement)).await
}
