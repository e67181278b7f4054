//! The service on openraft, with the log and the network that a careful user would write for speed.
//!
//! It does less than a `Replica`: it cannot restart, writes neither votes nor snapshots to disk, and does not
//! recognise a command that is sent twice.

mod log;
mod network;
mod store;

use clap::Parser;
use comparison::{Arguments, Put, Service};
use log::FileLog;
use network::Network;
use openraft::{BasicNode, Config, Raft, ReadPolicy, SnapshotPolicy};
use std::collections::BTreeMap;
use std::sync::Arc;
use store::Store;
use tokio::net::TcpListener;

openraft::declare_raft_types!(pub Types: D = Put, R = ());

#[derive(Clone)]
struct OnOpenraft {
    raft: Raft<Types, Store>,
    store: Store,
}

impl Service for OnOpenraft {
    async fn put(&self, put: Put) {
        self.raft.client_write(put).await.unwrap();
    }

    async fn length_of(&self, key: u32) -> usize {
        self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.unwrap();
        self.store.length_of(key)
    }

    fn is_leader(&self) -> bool {
        self.raft.is_leader()
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments = Arguments::parse();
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
    if arguments.id == 1 {
        let members = (1..).zip(arguments.addresses.iter().map(BasicNode::new));
        raft.initialize(members.collect::<BTreeMap<u64, _>>()).await?;
    }
    raft.wait(None)
        .metrics(|now| now.current_leader.is_some() && now.last_applied.is_some(), "a leader")
        .await?;
    comparison::serve(OnOpenraft { raft, store }).await;
    Ok(())
}
