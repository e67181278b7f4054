//! One node of a cluster on tokio and UDP, with nothing but core's `Driver` and a `DiskStore`.
//!
//! `node.rs` has the loop. `counter.rs`, `locks.rs` and `bank.rs` run a `State`, the lock service and
//! two-phase commit in it. The tutorials in `docs/core` start three nodes of each.

mod bank;
mod counter;
mod locks;
mod network;
mod node;

use crate::{bank::Bank, counter::Counter, network::Network};
use quorate::{ClusterId, Instant, NodeId};
use quorate_disk::DiskStore;
use std::path::Path;
use std::process::ExitCode;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "\
usage: own_loop SERVICE DIRECTORY ID init        creates a store, once
       own_loop SERVICE DIRECTORY ID ID,ID,...   runs one of the first nodes
       own_loop counter DIRECTORY ID join        runs a later node

SERVICE is counter, locks or bank. The ID of a node is its port on 127.0.0.1.";

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Err(error) = run(&Vec::from_iter(std::env::args())).await else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::FAILURE
}

async fn run(arguments: &[String]) -> Result {
    let [_, service, directory, id, mode] = arguments else { return Err(USAGE.into()) };
    let directory = Path::new(directory);
    let id = parse_id(id)?;
    // Each service is a cluster of its own, so it accepts neither the store nor the messages of another one.
    let number = ["counter", "locks", "bank"].iter().position(|name| name == service).ok_or(USAGE)?;
    let cluster = ClusterId::new(1 + number as u64);

    let nodes = match mode.as_str() {
        "init" => {
            DiskStore::create(directory, cluster, id)?;
            return if service == "bank" { Bank::create(directory) } else { Ok(()) };
        }
        "join" if service == "counter" => Vec::new(),
        list => list.split(',').map(parse_id).collect::<Result<_>>()?,
    };
    let store = DiskStore::open(directory, cluster, id)?;
    let network = Network::bind(cluster, id).await?;

    match service.as_str() {
        "counter" => node::run(Counter::default(), counter::settings(id, &nodes), store, network).await,
        "locks" => {
            let printer = locks::new_request(Instant::default());
            node::run(printer, locks::settings(id, &nodes), store, network).await
        }
        _ => node::run(Bank::open(directory, id)?, bank::settings(id, &nodes), store, network).await,
    }
}

fn parse_id(text: &str) -> Result<NodeId> {
    let port: u16 = text.parse().map_err(|_| format!("`{text}` is no ID: name the port of a node"))?;
    Ok(NodeId::new(port.into()))
}
