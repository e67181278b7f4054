//! The nodes beside [`Replica`](crate::Replica).

use std::path::PathBuf;

use futures_util::future::BoxFuture;
use quorate_node::services::{self, RegisterValue, sagas};
use quorate_node::shards::{self, ShardsBuilder, ShardsClientBuilder};
use quorate_node::start::Builder;
use quorate_node::transactions;

use crate::wrapper::wrapper;
use crate::{Error, Resource, StateMachine, Tokio};

wrapper! {
    /// One node of a two-phase commit between databases: all [`Resource`]s of a transaction apply their
    /// writes, or none does. The coordinator is replicated, so the failure of one node blocks no transaction.
    /// [The guide](crate::guide::two_phase_commit) has an example, and [`transactions::Transactions`]
    /// describes cancel safety.
    #[must_use = "dropping the node stops it as in a crash"]
    pub struct Transactions<T: Resource>(transactions::Transactions<T, Tokio>);
}

impl<T: Resource> Transactions<T> {
    /// Configures the node that the others reach at `address`, as `host:port`, with its log in `directory`.
    /// Transactions name its resource by that address. End with [`start`](Builder::start).
    pub fn at(
        address: impl Into<String>,
        directory: impl Into<PathBuf>,
        resource: T,
    ) -> crate::transactions::Builder<T> {
        transactions::Transactions::at(address, directory, resource)
    }
}

wrapper! {
    /// One of up to 15 hosts that run the shards of a state `S`. Each shard is a Raft cluster of three
    /// replicas. [`shard`](shards::Router::shard) routes the requests for a key. [The
    /// guide](crate::guide::shards) has an example.
    #[must_use = "dropping a host stops it as in a crash"]
    pub struct Shards<S: StateMachine>(shards::Shards<S, Tokio>);
}

impl<S: StateMachine> Shards<S> {
    /// Configures the host that the others reach at `address`, as `host:port`, with its data in `directory`.
    /// **The host also uses the next `count` ports**, one for each shard, and keeps its address for life. Set
    /// `cluster` and `count`, and end with [`start`](Builder::start).
    pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> ShardsBuilder<S, Tokio> {
        shards::Shards::at(address, directory)
    }
}

wrapper! {
    /// A client of [`Shards`], with a connection for each shard that it has used. Clones share the
    /// connections. Keep one for as long as its guards and watches are in use.
    pub struct ShardsClient<S: StateMachine>(shards::ShardsClient<S, Tokio>);
}

impl<S: StateMachine> ShardsClient<S> {
    /// Configures a client of the cluster that has any of these hosts, as `host:port`. End with
    /// [`connect`](ShardsClientBuilder::connect).
    pub fn of(hosts: impl IntoIterator<Item = impl Into<String>>) -> ShardsClientBuilder<S, Tokio> {
        shards::ShardsClient::of(hosts)
    }
}

/// Declares the wrapper of a service that needs only an address and a directory.
macro_rules! service {
    ($(#[$attribute:meta])* pub struct $name:ident $(<$parameter:ident: $bound:path>)? ($inner:ty);) => {
        wrapper! {
            $(#[$attribute])*
            #[must_use = "dropping the node stops it as in a crash"]
            pub struct $name $(<$parameter: $bound>)? ($inner);
        }

        impl $(<$parameter: $bound>)? $name $(<$parameter>)? {
            /// Configures the node that the others reach at `address`, as `host:port`, with its data in
            /// `directory`. End with [`start`](Builder::start).
            pub fn at(address: impl Into<String>, directory: impl Into<PathBuf>) -> Builder<$inner> {
                <$inner>::at(address, directory)
            }
        }
    };
}

service! {
    /// One node of a cluster that runs sagas: work in several steps that is either completed or compensated.
    /// The module [`sagas`] has the types of the steps.
    pub struct Sagas(sagas::Sagas<Tokio>);
}

service! {
    /// One node of 1,024 linearizable registers, each with a value and a lock. There is no leader, and any
    /// majority serves. [`services::Registers`] has the guarantees.
    pub struct Registers<V: RegisterValue>(services::Registers<V, Tokio>);
}

service! {
    /// One node of a distributed mutex without a server. It needs the agreement of **all** nodes, so a node
    /// that is down blocks the others. [`services::Mutex`] has the guarantees.
    pub struct Mutex(services::Mutex<Tokio>);
}

service! {
    /// One member of a fleet, which tracks the running members by gossip (SWIM). **The list of members is
    /// only a hint.** [`services::Fleet`] has the guarantees.
    pub struct Fleet(services::Fleet<Tokio>);
}

service! {
    /// One node of an eventually consistent counter (a CRDT). [`services::SharedCounter`] has the guarantees.
    pub struct SharedCounter(services::SharedCounter<Tokio>);
}

service! {
    /// One node of a quota. Each node spends its own part without asking the others. [`services::Quota`] has
    /// the guarantees.
    pub struct Quota(services::Quota<Tokio>);
}
