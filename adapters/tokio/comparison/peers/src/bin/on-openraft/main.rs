//! The service on openraft, with the log and the network that a careful user would write for speed.
//!
//! It does less than a `Replica`: it cannot restart, writes neither votes nor snapshots to disk, and does not
//! recognise a command that is sent twice.

mod log;
mod network;
mod store;

use load::{Arguments, Call, Load, Put, Result, check_length, leak, serve};
use log::FileLog;
use network::Network;
use openraft::{BasicNode, Config, Raft, ReadPolicy, SnapshotPolicy};
use std::collections::BTreeMap;
use std::sync::Arc;
use store::Store;
use tokio::net::TcpListener;

openraft::declare_raft_types!(pub Types: D = Put, R = ());

struct OnOpenraft {
    raft: Raft<Types, Store>,
    store: Store,
}

impl OnOpenraft {
    async fn put(&self, call: Call) -> Result {
        self.raft.client_write(call.put()).await?;
        Ok(())
    }

    async fn read_length(&self, call: Call) -> Result {
        self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await?;
        check_length(self.store.length_of(call.own_key()), &call)
    }
}

#[tokio::main]
async fn main() -> Result {
    let arguments = Arguments::of_process();
    // No load is interrupted by an election, and no follower needs a snapshot.
    let config = Config {
        election_timeout_min: 3000,
        election_timeout_max: 4000,
        heartbeat_interval: 500,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(arguments.snapshot_commands),
        max_in_snapshot_log_to_keep: arguments.snapshot_commands / 2,
        ..Config::default()
    };
    let log = FileLog::open(&arguments.directory);
    let store = Store::new(arguments.directory.clone());
    let raft = Raft::new(arguments.id, Arc::new(config.validate()?), Network, log, store.clone()).await?;

    let listener = TcpListener::bind(&arguments.listen).await?;
    let for_peers = raft.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(network::answer(for_peers.clone(), stream));
        }
    });
    if arguments.is_founder() {
        let members = (1..).zip(arguments.addresses.iter().map(BasicNode::new));
        raft.initialize(members.collect::<BTreeMap<u64, _>>()).await?;
    }
    raft.wait(None)
        .metrics(|now| now.current_leader.is_some() && now.last_applied.is_some(), "a leader")
        .await?;

    let service = leak(OnOpenraft { raft, store });
    let run = async |load: Load| match &*load.operation {
        "put" => load.run(move |call| service.put(call)).await,
        "length" => load.run(move |call| service.read_length(call)).await,
        _ => load.unknown(),
    };
    serve(arguments, || service.raft.is_leader(), run).await
}
