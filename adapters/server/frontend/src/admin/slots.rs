//! `CLUSTER` as clients of Redis Cluster use it: to find the other nodes.
//!
//! Every node accepts commands on all keys, so the slots only spread clients over the nodes. A node that
//! cannot serve gets no slots, and no client is ever redirected.

use super::members;
use crate::command::ClusterQuery;
use crate::node::Node;
use crate::node::waits::Topic;
use crate::resp::Value;
use quorate::NodeId;
use quorate::cluster::Status;
use std::time::Duration;

/// Number of hash slots of a Redis Cluster.
const SLOTS: u64 = 16_384;
/// Time for which a request waits for nodes that can serve, as in a cluster that has just started.
const MAX_WAIT: Duration = Duration::from_secs(2);

pub(super) const NO_NODE: &str =
    "CLUSTERDOWN this node knows no node that can serve clients; ask another one, or see `quorate status`";

/// A node, and the inclusive range of hash slots that is assigned to it.
pub(crate) struct Shard {
    pub(crate) id: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    slots: (u64, u64),
    pub(crate) is_own: bool,
}

/// Formats a node ID as Redis Cluster does, with 40 hexadecimal digits.
fn format_id(node: NodeId) -> String {
    format!("{:040x}", node.get())
}

pub(crate) async fn query(node: &Node, query: ClusterQuery) -> Value {
    if query == ClusterQuery::MyId {
        return Value::text(&format_id(members::own_id(&node.cluster())));
    }

    // Wait for two nodes, because clients forget the nodes that a reply omits. A client that knew only one
    // node would not survive that node's failure.
    let shards = shards(node, 2).await;
    if shards.is_empty() {
        return Value::error(NO_NODE);
    }

    match query {
        ClusterQuery::Info => Value::text(&format!(
            "cluster_enabled:1\r\ncluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\n\
             cluster_slots_ok:{SLOTS}\r\n\
             cluster_known_nodes:{0}\r\ncluster_size:{0}\r\n",
            shards.len()
        )),
        ClusterQuery::Nodes => Value::text(&shards.iter().map(format_line).collect::<String>()),
        ClusterQuery::Slots => Value::Array(shards.iter().map(slot_range).collect()),
        ClusterQuery::Shards => Value::Array(shards.iter().map(format_shard).collect()),
        ClusterQuery::MyId => unreachable!("handled above"),
    }
}

/// Returns one shard for each node that can serve clients. Waits up to [`MAX_WAIT`] until there are `wanted`
/// shards, or one for each member if the cluster is smaller.
pub(super) async fn shards(node: &Node, wanted: usize) -> Vec<Shard> {
    let changes = node.waits.subscribe(Topic::Cluster);
    let ends_at = node.timers.after(MAX_WAIT);
    loop {
        let cluster = node.cluster();
        let stable_members =
            cluster.nodes.iter().filter(|peer| peer.row.joining.is_none() && peer.row.removal.is_none());
        let shards = current_shards(node, &cluster);
        if shards.len() >= stable_members.count().clamp(1, wanted) {
            return shards;
        }

        let change = node.timers.timeout_at(ends_at, changes.notified()).await;
        if change.is_none() {
            return shards;
        }
    }
}

/// Divides the slots among the nodes that can serve and whose address is known. There may be none.
fn current_shards(node: &Node, cluster: &Status) -> Vec<Shard> {
    let serving = cluster.nodes.iter().filter(|peer| peer.can_serve);
    let nodes = serving.filter_map(|peer| {
        let id = peer.row.id;
        let (host, port) = peer.row.node.client_address.rsplit_once(':')?;
        let host = host.trim_matches(['[', ']']).to_owned();
        let is_own = id == members::own_id(cluster);
        let shard = Shard { id: format_id(id), host, port: port.parse().ok()?, slots: (0, 0), is_own };
        // After a process is killed, the cluster status still reports for a while that the node can serve.
        // Its peer connection closes at once, so the connection is checked as well.
        (is_own || node.host.is_connected(id)).then_some(shard)
    });
    let mut shards: Vec<_> = nodes.collect();

    let count = shards.len() as u64;
    for (index, shard) in (0..).zip(&mut shards) {
        shard.slots = (index * SLOTS / count, (index + 1) * SLOTS / count - 1);
    }
    shards
}

fn slot_range(shard: &Shard) -> Value {
    let Shard { id, host, port, slots: (first, last), .. } = shard;
    let node =
        vec![Value::text(host), Value::integer((*port).into()), Value::text(id), Value::Array(Vec::new())];
    Value::Array(vec![Value::integer(*first), Value::integer(*last), Value::Array(node)])
}

fn format_shard(shard: &Shard) -> Value {
    let Shard { id, host, port, slots: (first, last), .. } = shard;
    let node = Value::map([
        ("id", Value::text(id)),
        ("port", Value::integer((*port).into())),
        ("ip", Value::text(host)),
        ("endpoint", Value::text(host)),
        ("role", Value::text("master")),
        ("replication-offset", Value::integer(0)),
        ("health", Value::text("online")),
    ]);
    Value::map([
        ("slots", Value::Array(vec![Value::integer(*first), Value::integer(*last)])),
        ("nodes", Value::Array(vec![node])),
    ])
}

fn format_line(shard: &Shard) -> String {
    let Shard { id, host, port, slots: (first, last), is_own } = shard;
    let flags = if *is_own { "myself,master" } else { "master" };
    format!("{id} {host}:{port}@{port} {flags} - 0 0 1 connected {first}-{last}\n")
}
