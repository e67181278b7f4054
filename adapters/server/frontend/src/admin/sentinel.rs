//! `SENTINEL` and `ROLE` as clients use them: to find a node that can serve.
//!
//! Every node accepts all commands. So each node presents itself as the master of the only service, and the
//! other nodes as its replicas and as further sentinels. A node that cannot serve names another node as the
//! master.

use super::slots::{NO_NODE, Shard, shards};
use crate::command::{SERVICE, SentinelQuery};
use crate::node::Node;
use crate::resp::Value;

/// Answers a `SENTINEL` subcommand. The master is this node if it can serve clients, or else the first node
/// that can.
pub(crate) async fn query(node: &Node, query: SentinelQuery) -> Value {
    // If no node can serve, the reply is null and not an error. Clients then ask the next sentinel, whereas
    // some would give up after an error.
    let mut replicas = shards(node, 1).await;
    replicas.sort_by_key(|shard| !shard.is_own);
    let master_shard = if replicas.is_empty() { None } else { Some(replicas.remove(0)) };
    let master = master_shard.as_ref().map(|shard| describe_node(shard, SERVICE, "master", replicas.len()));
    let list = |kind| {
        let name = |shard: &Shard| format!("{}:{}", shard.host, shard.port);
        Value::Array(
            replicas.iter().map(|shard| describe_node(shard, &name(shard), kind, replicas.len())).collect(),
        )
    };

    match query {
        SentinelQuery::MasterAddress => master_shard.as_ref().map_or(Value::NullArray, |shard| {
            Value::Array(vec![Value::text(&shard.host), Value::text(&shard.port.to_string())])
        }),
        SentinelQuery::Master => master.unwrap_or(Value::NullArray),
        SentinelQuery::Masters => Value::Array(master.into_iter().collect()),
        SentinelQuery::Replicas => list("slave"),
        SentinelQuery::Sentinels => list("sentinel"),
    }
}

/// The reply to `ROLE`, which clients send to verify the node that a sentinel has named. A node that cannot
/// serve clients presents itself as a replica of a node that can.
pub(crate) async fn role(node: &Node) -> Value {
    let shards = shards(node, 1).await;
    if node.can_serve() {
        return Value::Array(vec![Value::text("master"), Value::Integer(0), Value::Array(Vec::new())]);
    }

    let Some(Shard { host, port, .. }) = shards.first() else { return Value::error(NO_NODE) };
    let [role, host, link] = ["slave", host, "sync"].map(Value::text);
    Value::Array(vec![role, host, Value::integer((*port).into()), link, Value::Integer(-1)])
}

/// Describes a node with the fields that Redis Sentinel returns.
fn describe_node(shard: &Shard, name: &str, flags: &str, replica_count: usize) -> Value {
    let fields = [
        ("name", name),
        ("ip", &shard.host),
        ("port", &shard.port.to_string()),
        ("runid", &shard.id),
        ("flags", flags),
        ("master-link-status", "ok"),
        ("num-slaves", &replica_count.to_string()),
        ("num-other-sentinels", &replica_count.to_string()),
    ];
    Value::map(fields.map(|(name, value)| (name, Value::text(value))))
}
