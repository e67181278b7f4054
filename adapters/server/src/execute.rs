//! Calls the store and converts its results to replies.

use crate::admission::REQUEST_TIMEOUT;
use crate::cluster_slots;
use crate::command::{self, NodeCommand, error_reply};
use crate::connection_state::SplitCommand;
use crate::key_events;
use crate::lock_queries;
use crate::members;
use crate::observation::DiskStatus;
use crate::resp::Value;
use crate::sentinel;
use crate::server::Server;
use crate::store::{HeuristicOutcome, InDoubt, Store, TransactionOutcome, Unavailable};
use crate::users::Caller;
use futures_util::future::{join_all, try_join_all};
use quorate::cluster::{self, Problem};
use quorate::lock_manager::Mode;
use quorate::lock_service::{self, SessionId};
use quorate::raft::{Member, MemberRole, Role, Status};
use quorate::transaction::Transactional;
use quorate::{GroupId, NodeId, TxId};
use quorate_kv::keyspace::{
    AbortReason, Command, Keyspace, OperationError, OperationReply, Query, Reply, ReplyMerge, Split, Stats,
    Transaction, WriteSet,
};
use quorate_kv::service::LockCommand;
use std::collections::BTreeSet;
use std::time::Duration;

/// Redis version in `INFO`, from which clients derive the available commands.
const REDIS_VERSION: &str = "7.0.0";

/// Attempts at a transaction that aborts because a key is expiring, and the pause between them.
const MAX_ATTEMPTS: usize = 10;
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Interval at which a request for all keys checks whether transactions have ended.
const DECISION_INTERVAL: Duration = Duration::from_millis(1);

/// Queries keys of any groups at one moment.
pub(crate) async fn read<S: Store>(server: &Server<S>, query: Query) -> Result<OperationReply, Unavailable> {
    match query.split(|key| server.store.placement().group(key)) {
        Split::SingleGroup(group, query) => server.store.query(group, query).await,
        Split::MultiGroup(parts, merge) => match transact_merged(server, parts, merge).await? {
            Reply::Operation(reply) => Ok(reply),
            Reply::Transaction(_) | Reply::Conflict => unreachable!("a query has one reply"),
        },
    }
}

/// Executes a command over several groups.
pub(crate) async fn transaction<S: Store>(server: &Server<S>, command: SplitCommand) -> Value {
    let SplitCommand { parts, merge, format } = command;
    let visit_keys = |visit: &mut dyn FnMut(&[u8], Mode)| {
        parts.iter().for_each(|(_, part)| <Keyspace>::keys(part, visit));
    };
    server.store.channels().reservations().wait(visit_keys).await;
    format.value(transact_merged(server, parts, merge).await)
}

/// Executes a command on the groups of its keys.
pub(crate) async fn commit<S: Store>(server: &Server<S>, command: Command) -> Result<Reply, Unavailable> {
    if let Err(refused) = command.check_limits() {
        return Ok(Reply::Operation(OperationReply::Error(refused)));
    }
    let channels = server.store.channels();
    channels.reservations().wait(|visit| <Keyspace>::command_keys(&command, visit)).await;
    match command.split(|key| server.store.placement().group(key)) {
        Ok(Split::SingleGroup(group, command)) => server.store.command(group, command).await?.await,
        Ok(Split::MultiGroup(parts, merge)) => transact_merged(server, parts, merge).await,
        Err(refused) => Ok(Reply::Operation(OperationReply::Error(refused))),
    }
}

/// Executes all operations of a transaction, or none if one of them fails.
pub(crate) async fn commit_all<S: Store>(
    server: &Server<S>,
    transaction: Transaction,
) -> Result<TransactionOutcome, Unavailable> {
    let mut parts = match Command::Transaction(transaction).split(|key| server.store.placement().group(key)) {
        Ok(Split::SingleGroup(group, Command::Transaction(transaction))) => {
            vec![(group, WriteSet { transaction, requires_all: true })]
        }
        Ok(Split::SingleGroup(_, Command::Write(_))) => unreachable!("it was made above"),
        Ok(Split::MultiGroup(parts, _)) => parts,
        Err(refused) => return Ok(TransactionOutcome::Aborted(AbortReason::Error(refused))),
    };
    parts.iter_mut().for_each(|(_, part)| part.requires_all = true);
    transact_with_retry(server, parts).await
}

async fn transact_merged<S: Store>(
    server: &Server<S>,
    parts: Vec<(GroupId, WriteSet)>,
    merge: ReplyMerge,
) -> Result<Reply, Unavailable> {
    Ok(match transact_with_retry(server, parts).await? {
        TransactionOutcome::Committed(results) => {
            merge.committed(results).expect("each write set has the results of its operations")
        }
        TransactionOutcome::Aborted(reason) => merge.aborted(reason),
    })
}

async fn transact_with_retry<S: Store>(
    server: &Server<S>,
    parts: Vec<(GroupId, WriteSet)>,
) -> Result<TransactionOutcome, Unavailable> {
    for _ in 0..MAX_ATTEMPTS {
        match server.store.transact(parts.clone()).await? {
            // An expired key stays until the transaction that has locked it is decided.
            TransactionOutcome::Aborted(AbortReason::Error(OperationError::Expiring)) => {
                tokio::time::sleep(RETRY_DELAY).await
            }
            outcome => return Ok(outcome),
        }
    }
    server.store.transact(parts).await
}

/// Waits until this node has applied the transactions that ended before the call. Queries that name no keys would miss them
/// in groups that have not received the decision, while others wait for the locked keys.
pub(crate) async fn await_decisions<S: Store>(server: &Server<S>) -> Result<(), Unavailable> {
    // Afterwards, this node knows what the groups had prepared.
    query_sizes(server).await?;
    let mut awaited = in_doubt(server).await?;
    let decisions = async {
        while !awaited.is_empty() {
            tokio::time::sleep(DECISION_INTERVAL).await;
            awaited = &awaited & &in_doubt(server).await?;
        }
        Ok(())
    };
    tokio::time::timeout(REQUEST_TIMEOUT, decisions).await.unwrap_or(Err(Unavailable::Aborted))
}

/// Waits until no request of this node whose outcome is unknown can take effect after a later one.
pub(crate) async fn settle<S: Store>(server: &Server<S>) -> Result<(), Unavailable> {
    let settled = async {
        server.store.settle().await?;
        await_decisions(server).await
    };
    tokio::time::timeout(REQUEST_TIMEOUT, settled).await.unwrap_or(Err(Unavailable::Unconfirmed))
}

async fn in_doubt<S: Store>(server: &Server<S>) -> Result<BTreeSet<(GroupId, TxId)>, Unavailable> {
    Ok(server.store.in_doubt().await?.into_iter().map(|InDoubt { group, tx, .. }| (group, tx)).collect())
}

/// Queries the number of keys of each group.
async fn query_sizes<S: Store>(server: &Server<S>) -> Result<Vec<OperationReply>, Unavailable> {
    try_join_all(server.store.placement().groups().map(|group| server.store.query(group, Query::Stats))).await
}

fn key_count(answer: OperationReply) -> u64 {
    match answer {
        OperationReply::Stats(Stats { keys, .. }) => keys,
        _ => 0,
    }
}

/// Returns the reply to a user who may not use all names, and uses a session that is not its own.
pub(crate) async fn refuse_session<S: Store>(
    server: &Server<S>,
    caller: Option<&Caller>,
    session: SessionId,
) -> Option<Value> {
    let owner = caller.and_then(Caller::session_owner)?;
    match server.lock_sessions().client(session).await {
        Ok(Some(client)) if owner.has_marked(client) => None,
        Ok(_) => Some(command::lock::reply_value(&lock_service::Reply::SessionExpired)),
        Err(unavailable) => Some(error_reply(unavailable)),
    }
}

/// Executes a command of the lock table.
pub(crate) async fn lock_command<S: Store>(
    server: &Server<S>,
    caller: Option<&Caller>,
    mut command: LockCommand,
) -> Value {
    let owner = caller.and_then(Caller::session_owner);
    match (&mut command, owner) {
        (LockCommand::Open { client, .. }, Some(owner)) => *client = owner.mark(*client),
        (LockCommand::Open { .. }, None) => {}
        (
            LockCommand::Renew { session }
            | LockCommand::Close { session }
            | LockCommand::Acquire { session, .. }
            | LockCommand::AcquireWith { session, .. }
            | LockCommand::Update { session, .. }
            | LockCommand::Release { session, .. }
            | LockCommand::Cancel { session, .. }
            | LockCommand::Abandon { session, .. },
            _,
        ) => {
            if let Some(refusal) = refuse_session(server, caller, *session).await {
                return refusal;
            }
        }
    }
    match server.lock_sessions().execute(command.clone()).await {
        // Others may use names that this user may not know.
        Ok(lock_service::Reply::Deadlock) if owner.is_none() => {
            lock_queries::explain_deadlock(server, command).await
        }
        Ok(reply) => command::lock::reply_value(&reply),
        Err(unavailable) => error_reply(unavailable),
    }
}

/// Executes a command about the node.
pub(crate) async fn node_command<S: Store>(server: &Server<S>, node: NodeCommand) -> Value {
    match node {
        NodeCommand::Acl(command) => server.users.execute(&*server.store, command).await,
        NodeCommand::Settings(settings) => {
            let events = key_events::get(server).await.unwrap_or_else(error_reply);
            let settings = settings.into_iter().map(|(name, value)| (name, Value::text(value)));
            Value::map(settings.chain([("notify-keyspace-events", events)]))
        }
        NodeCommand::SetKeyEvents(classes) => {
            key_events::set(server, &classes).await.unwrap_or_else(error_reply)
        }
        NodeCommand::Clients => Value::text(&server.clients.describe()),
        NodeCommand::Info => info(server).await.unwrap_or_else(error_reply),
        NodeCommand::Status => {
            let format = |groups| format_status(groups, &server.store.cluster(), server.store.disk());
            server.store.status().await.map_or_else(error_reply, format)
        }
        NodeCommand::Cluster(query) => cluster_slots::query(server, query).await,
        NodeCommand::Sentinel(query) => sentinel::query(server, query).await,
        NodeCommand::CountReplicas => count_replicas(server).await.map_or_else(error_reply, Value::integer),
        NodeCommand::Channels(query) => server.store.channels().query(query),
        NodeCommand::Members => members::list(&server.store.cluster()),
        NodeCommand::Nodes => members::describe(&*server.store).await.unwrap_or_else(error_reply),
        NodeCommand::Join => members::contacts(&server.store.cluster()),
        NodeCommand::Operate(operation) => members::operate(&*server.store, operation).await,
        NodeCommand::Upgrade => server.store.finish_upgrade().await.map_or_else(error_reply, |()| Value::OK),
        NodeCommand::Transfer { to } => {
            server.store.transfer_leaderships(to).await;
            Value::OK
        }
        NodeCommand::Transactions => server.store.in_doubt().await.map_or_else(error_reply, format_in_doubt),
        NodeCommand::DecideHeuristically { tx, commit } => {
            decide_heuristically(server, tx, commit).await.unwrap_or_else(error_reply)
        }
    }
}

/// Counts the other nodes that have each acknowledged write at least. A majority of the voters has it.
async fn count_replicas<S: Store>(server: &Server<S>) -> Result<u64, Unavailable> {
    let count_voters = |members: Vec<Member>| {
        members.iter().filter(|member| member.role == MemberRole::Voter).count() as u64
    };
    let groups = server.store.members().await?.into_iter();
    Ok(groups.map(|(_, members)| count_voters(members) / 2).min().unwrap_or(0))
}

async fn info<S: Store>(server: &Server<S>) -> Result<Value, Unavailable> {
    let groups = server.store.status().await?;
    // From local state, so that `INFO` works without a quorum.
    let counts = server.store.placement().groups().map(|group| server.store.query_local(group, Query::Stats));
    let keys: u64 = try_join_all(counts).await?.into_iter().map(key_count).sum();
    let node = groups.first().map_or(0, |(_, status)| status.id.get());
    let leader_count = groups.iter().filter(|(_, status)| status.role == Role::Leader).count();
    let (version, run_id, cluster) =
        (env!("CARGO_PKG_VERSION"), server.run_id, members::cluster_name(&server.store.cluster()));
    Ok(Value::text(&format!(
        "# Server\r\nredis_version:{REDIS_VERSION}\r\nquorate_version:{version}\r\nredis_mode:standalone\r\n\
         run_id:{run_id:040x}\r\n\r\n\
         # Memory\r\nmaxmemory_policy:noeviction\r\n\r\n\
         # Replication\r\nrole:master\r\nconnected_slaves:0\r\n\r\n\
         # Quorate\r\nnode:{node}\r\ncluster:{cluster}\r\ngroups:{}\r\ngroups_led:{leader_count}\r\n\r\n\
         # Keyspace\r\ndb0:keys={keys}\r\n",
        groups.len(),
    )))
}

fn format_status(
    groups: Vec<(GroupId, Status)>,
    cluster: &cluster::Status,
    disk: Option<DiskStatus>,
) -> Value {
    let group = |(group, status): (GroupId, Status)| {
        Value::map([
            ("group", Value::integer(group.get())),
            ("role", Value::text(&status.role.to_string())),
            ("term", Value::integer(status.term.get())),
            ("leader", status.leader.map(NodeId::get).map_or(Value::Null, Value::integer)),
            ("commit", Value::integer(status.commit.get())),
            ("applied", Value::integer(status.applied.get())),
        ])
    };
    let format_disk = |DiskStatus { total_bytes, free_bytes, almost_full }| {
        Value::map([
            ("total-bytes", Value::integer(total_bytes)),
            ("free-bytes", Value::integer(free_bytes)),
            ("almost-full", Value::integer(almost_full.into())),
        ])
    };
    let (mut lost, mut differing, mut diverged, mut others) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let number = |node: &NodeId| Value::integer(node.get());
    for problem in &cluster.problems {
        match problem {
            Problem::LostData(node) => lost.push(number(node)),
            Problem::Differs { group, node } => {
                differing.push(Value::map([("group", Value::integer(group.get())), ("node", number(node))]));
            }
            Problem::Diverged(node) => diverged.push(number(node)),
            Problem::OtherCluster { address, .. } => others.push(Value::text(address)),
            // A node with these has no ID, and reports them when it is asked for the members.
            Problem::AwaitsNodes(_)
            | Problem::NoCluster
            | Problem::Unanswered
            | Problem::AwaitsMajority
            | Problem::AwaitsId(_)
            | Problem::ListsDiffer { .. } => {}
        }
    }
    Value::map([
        ("id", cluster.member.map_or(Value::Null, |(_, id)| number(&id))),
        ("cluster", Value::text(&members::cluster_name(cluster))),
        ("groups", Value::Array(groups.into_iter().map(group).collect())),
        ("data-lost", Value::Array(lost)),
        ("state-differs", Value::Array(differing)),
        ("diverged", Value::Array(diverged)),
        ("other-clusters", Value::Array(others)),
        ("disk", disk.map_or(Value::Null, format_disk)),
    ])
}

fn format_in_doubt(transactions: Vec<InDoubt>) -> Value {
    let entry = |transaction: InDoubt| {
        let state = match transaction.heuristic_commit {
            None => "prepared",
            Some(true) => "forced to commit",
            Some(false) => "forced to abort",
        };
        Value::map([
            ("transaction", Value::text(&transaction.tx.to_string())),
            ("group", Value::integer(transaction.group.get())),
            ("timestamp", Value::integer(transaction.timestamp.get())),
            ("commit-group", Value::integer(transaction.commit_group.get())),
            (
                "since-ms",
                Value::integer(u64::try_from(transaction.in_doubt_for.as_millis()).unwrap_or(u64::MAX)),
            ),
            ("state", Value::text(state)),
        ])
    };
    Value::Array(transactions.into_iter().map(entry).collect())
}

/// Resolves a transaction in each group where this node knows it to be in doubt. Returns the number of
/// resolved groups, or an error that names the groups without a quorum.
async fn decide_heuristically<S: Store>(
    server: &Server<S>,
    tx: TxId,
    commit: bool,
) -> Result<Value, Unavailable> {
    let in_doubt = server.store.in_doubt().await?;
    let decisions = in_doubt.into_iter().filter(|one| one.tx == tx).map(async |one| {
        tracing::info!(%tx, group = %one.group, commit, "an operator forces the outcome of an in-doubt transaction");
        (one.group, server.store.decide_heuristically(one.group, tx, commit).await)
    });
    let (mut resolved, mut failed) = (0, Vec::new());
    for (group, forced) in join_all(decisions).await {
        match forced {
            Ok(HeuristicOutcome::Decided) => resolved += 1,
            Ok(HeuristicOutcome::NotInDoubt) => (),
            Err(unavailable) => failed.push((group, unavailable)),
        }
    }
    let Some((_, unavailable)) = failed.first() else { return Ok(Value::integer(resolved)) };
    let groups = failed.iter().map(|(group, _)| group.get().to_string()).collect::<Vec<_>>().join(", ");
    Ok(Value::error(format!("{unavailable} (still in doubt in group {groups}; groups resolved: {resolved})")))
}
