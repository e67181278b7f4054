//! Commands about the node and its cluster, and the node's background tasks.

pub(crate) mod limits;
pub(crate) mod maintenance;
pub(crate) mod members;
mod sentinel;
mod slots;
mod tables;

use crate::acl::{ClientList, Users};
use crate::command::NodeCommand;
use crate::node::waits::{Topic, WaitEvent};
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::NodeId;
use quorate::cluster;
use quorate::raft::{MemberRole, Status};
use quorate_kv::keyspace::Stats;

/// Redis version in `INFO`, from which clients derive the available commands.
pub(crate) const REDIS_VERSION: &str = "7.0.0";

pub(crate) async fn execute(node: &Node, users: &Users, clients: &ClientList, command: NodeCommand) -> Value {
    match command {
        NodeCommand::Acl(command) => users.execute(command).await,
        NodeCommand::Usage => tables::usage(node, users).await.unwrap_or_else(Value::from),
        NodeCommand::Settings(fixed, wanted) => {
            limits::get(node, fixed, &wanted).await.unwrap_or_else(Value::from)
        }
        NodeCommand::SetLimits(change) => limits::set(node, *change).await.unwrap_or_else(Value::from),
        NodeCommand::Sessions(after) => {
            tables::sessions(node, users, after).await.unwrap_or_else(Value::from)
        }
        NodeCommand::BreakLock(name) => tables::break_lock(node, name).await.unwrap_or_else(Value::from),
        NodeCommand::DeleteSaga(name) => tables::delete_saga(node, name).await.unwrap_or_else(Value::from),
        NodeCommand::Clients => Value::text(&clients.describe()),
        NodeCommand::Kill(filter) => {
            let count = clients.kill(&filter);
            node.waits.notify_all(&Topic::Connections, WaitEvent::Changed);
            Value::integer(count as u64)
        }
        NodeCommand::Info => info(node, clients).await.unwrap_or_else(Value::from),
        NodeCommand::Status => {
            status(node).await.map_or_else(Value::from, |log| format_status(log, &node.cluster()))
        }
        NodeCommand::Reports => members::collect_reports(node).await,
        NodeCommand::Cluster(query) => slots::query(node, query).await,
        NodeCommand::Sentinel(query) => sentinel::query(node, query).await,
        NodeCommand::Role => sentinel::role(node).await,
        NodeCommand::CountReplicas => count_replicas(node).await.map_or_else(Value::from, Value::integer),
        NodeCommand::Channels(query) => node.channels.query(query),
        NodeCommand::Members => members::list(&node.cluster()),
        NodeCommand::Nodes => members::describe(node).await.unwrap_or_else(Value::from),
        NodeCommand::Join => members::seed_nodes(&node.cluster()),
        NodeCommand::Operate(operation) => members::operate(node, operation).await,
        NodeCommand::Upgrade => upgrade(node).await,
        NodeCommand::Transfer { to } => {
            node.transfer_leadership(to);
            Value::OK
        }
    }
}

/// `QUORATE.UPGRADE`. The higher limits apply once the operator has the reply.
async fn upgrade(node: &Node) -> Value {
    let reply = members::operate(node, node.upgrade()).await;
    if reply == Value::OK {
        // After a failure, a background task sets them.
        let _ = limits::set_defaults(node).await;
    }
    reply
}

/// The reply to `WAIT`: the number of replicas, besides one master, that are sure to store each acknowledged
/// write. Such a write is on a majority of the voters.
async fn count_replicas(node: &Node) -> Result<u64, Unavailable> {
    let members = node.applied_members().await?;
    let voters = members.iter().filter(|member| member.role == MemberRole::Voter).count();
    // A majority of `n` voters is `n / 2 + 1`, which leaves `n / 2` without the master.
    Ok(voters as u64 / 2)
}

/// The reply to `INFO`, with the fields that Redis clients expect.
pub(crate) async fn info(node: &Node, clients: &ClientList) -> Result<Value, Unavailable> {
    // The sizes are read from local state, so that `INFO` works without a quorum.
    let Stats { keys, bytes } = node.inspect_service(|service, _| service.keyspace.stats()).await?;
    let megabytes = bytes as f64 / f64::from(1 << 20);

    let id = members::own_id(&node.cluster()).get();
    let cluster = members::cluster_name(&node.cluster());
    let role = if node.can_serve() { "master" } else { "slave" };

    let version = env!("CARGO_PKG_VERSION");
    let bits = usize::BITS;
    let run_id = node.run_id;
    let uptime = node.timers.now().as_micros() / 1_000_000;
    let days = uptime / 86_400;
    let (connected, blocked) = clients.count();

    Ok(Value::text(&format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\nquorate_version:{version}\r\nredis_mode:standalone\r\n\
         arch_bits:{bits}\r\nrun_id:{run_id:040x}\r\nuptime_in_seconds:{uptime}\r\nuptime_in_days:{days}\r\n\
         \r\n\
         # Clients\r\nconnected_clients:{connected}\r\nblocked_clients:{blocked}\r\n\r\n\
         # Memory\r\nused_memory:{bytes}\r\nused_memory_human:{megabytes:.2}M\r\nmaxmemory:0\r\n\
         maxmemory_policy:noeviction\r\n\r\n\
         # Persistence\r\nloading:0\r\n\r\n\
         # Replication\r\nrole:{role}\r\nconnected_slaves:0\r\n\r\n\
         # Cluster\r\ncluster_enabled:0\r\n\r\n\
         # Quorate\r\nnode:{id}\r\ncluster:{cluster}\r\n\r\n\
         # Keyspace\r\ndb0:keys={keys}\r\n",
    )))
}

/// The reply to `QUORATE.STATUS`.
fn format_status(log: Option<Status>, cluster: &cluster::Status) -> Value {
    let problems = cluster.problems.iter().map(|problem| Value::text(&problem.to_string()));
    Value::map([
        ("id", cluster.member.map_or(Value::Null, |(_, id)| node_value(id))),
        ("cluster", Value::text(&members::cluster_name(cluster))),
        ("log", log.map_or(Value::Null, format_log)),
        ("problems", Value::Array(problems.collect())),
    ])
}

fn format_log(status: Status) -> Value {
    Value::map([
        ("role", Value::text(&status.role.to_string())),
        ("term", Value::integer(status.term.get())),
        ("leader", status.leader.map_or(Value::Null, node_value)),
        ("commit", Value::integer(status.commit.get())),
        ("applied", Value::integer(status.applied.get())),
    ])
}

fn node_value(node: NodeId) -> Value {
    Value::integer(node.get())
}

/// Raft status of this node, without contacting other nodes. `None` while the node has no ID.
pub(crate) async fn status(node: &Node) -> Result<Option<Status>, Unavailable> {
    node.inspect_or_default(|machine| Some(machine.status())).await
}
