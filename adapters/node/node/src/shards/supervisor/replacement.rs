//! Asks the shard map for a replacement that an operator has prepared.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use quorate::ClusterId;
use quorate::cluster::Problem;
use quorate::placement::shards::{Command, Replacement, Shard};

use crate::error::{Error, ErrorKind};
use crate::replica::{ReplicaRuntime, StateMachine};
use crate::shards::client::ClientOptions;
use crate::shards::factory::Factory;
use crate::shards::host::Host;
use crate::shards::layout::replica_address;
use crate::start::shard_names::shard_name;

/// A shard that answers no read within this time does not serve. That is several elections.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The prepared cluster `new`, which is to replace `old`.
pub(super) struct Proposal {
    pub(super) old: ClusterId,
    pub(super) new: ClusterId,
    /// The hosts that have run during any attempt. One with a replica must not count as lost while it
    /// restarts, least of all if the operator has stopped it to recover from that replica.
    heard: BTreeSet<String>,
    /// The error of the last attempt.
    refusal: Option<Error>,
}

impl Proposal {
    pub(super) const fn new(old: ClusterId, new: ClusterId) -> Self {
        Self { old, new, heard: BTreeSet::new(), refusal: None }
    }

    /// Proposes the replacement, or cancels it for good if the old cluster serves.
    pub(super) async fn attempt<S: StateMachine, R: ReplicaRuntime>(
        &mut self,
        host: &Host,
        factory: &Factory<S, R>,
        number: usize,
        shard: &Shard,
    ) {
        self.heard.extend(host.running());
        let result = match self.is_old_serving(host, factory, number, shard).await {
            Ok(true) => host.command(Command::Withdraw(number, self.new)).await,
            Ok(false) => self.replace(host, number).await,
            Err(error) => Err(error),
        };
        self.refusal = result.err();
    }

    async fn is_old_serving<S: StateMachine, R: ReplicaRuntime>(
        &self,
        host: &Host,
        factory: &Factory<S, R>,
        number: usize,
        shard: &Shard,
    ) -> Result<bool, Error> {
        // A recovered shard map may have missed a move, so any host may have a replica.
        let running = host.running();
        let silent_hosts = shard.all_hosts().into_iter().filter(|address| !running.contains(*address));
        let hosts = running.iter().map(String::as_str).chain(silent_hosts);
        let replicas = hosts.map(|address| replica_address(address, number)).collect();

        let name = shard_name(&host.layout.name, number, host.layout.count);
        let options = ClientOptions { timeout: READ_TIMEOUT, ..factory.client_options() };
        Ok(options.probe::<S, R>(name, self.old, replicas).await?.is_some())
    }

    async fn replace(&mut self, host: &Host, number: usize) -> Result<(), Error> {
        let registered = &host.view().assignment.hosts;
        self.heard.retain(|address| registered.contains_key(address));
        self.heard.extend(host.running());

        // Such a host has stopped its replicas, and reports nothing about them.
        for problem in host.node.status().problems {
            if let Problem::OtherCluster { address, .. } = problem {
                let message = format!("{address} runs with another shard map: let it join");
                self.heard.insert(address);
                return Err(Error::new(ErrorKind::Refused, message));
            }
        }

        let Self { old, new, .. } = *self;
        let proposer = host.layout.address.clone();
        let replacement = Replacement { old, new, host: proposer, running: self.heard.clone() };
        host.command(Command::Replace(number, replacement)).await
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.refusal {
            Some(refusal) => write!(f, "a prepared recovery waits: {refusal}"),
            None => f.write_str("a prepared recovery takes effect unless the shard answers within 10 s"),
        }
    }
}
