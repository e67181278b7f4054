//! `quorate transactions`: lists in-doubt transactions and force-resolves them.

use crate::cli::admin::{Admin, UNEXPECTED};
use crate::cli::arguments::{Decision, Output, StatusArgs, TransactionsArgs, TransactionsCommand};
use crate::cli::client::{Protocol, field, items, number, text};
use crate::cli::error::BoxError;
use crate::cli::terminal::table;
use futures_util::future::join_all;
use quorate::{TxId, xa};
use quorate_driver::admin::{Answer, PendingTransaction, Request};
use redis_protocol::resp2::types::OwnedFrame;
use serde::Serialize;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

const SOME_IN_DOUBT: u8 = 3;
const NOT_IN_DOUBT_STATUS: u8 = 4;

/// An in-doubt transaction in one group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct InDoubtTransaction {
    transaction: String,
    group: u64,
    timestamp: u64,
    /// Group that records the decision.
    commit_group: u64,
    since_ms: u64,
    state: String,
}

/// Output of `quorate transactions -o json`.
#[derive(Debug, Serialize)]
struct TransactionList<T> {
    transactions: Vec<T>,
    /// Nodes that did not answer.
    unreachable: Vec<u64>,
}

/// Lists in-doubt transactions, or force-resolves one.
pub(crate) async fn run(arguments: &TransactionsArgs) -> Result<ExitCode, BoxError> {
    match &arguments.command {
        None => list(&arguments.list).await,
        Some(TransactionsCommand::Force { transaction, outcome, here, contact }) => {
            force(Admin::connect(&contact.node()?).await?, *transaction, *outcome, *here).await
        }
    }
}

async fn list(arguments: &StatusArgs) -> Result<ExitCode, BoxError> {
    let StatusArgs { contact, output } = arguments;
    let admin = Admin::connect(&contact.node()?).await?;
    let count = match admin.protocol {
        Protocol::Redis => list_over_groups(admin, *output).await?,
        Protocol::Replica => list_over_resources(admin, *output).await?,
    };
    Ok(if count == 0 { ExitCode::SUCCESS } else { ExitCode::from(SOME_IN_DOUBT) })
}

/// Prints the pending transactions of the library's `Transactions`, and returns their number.
async fn list_over_resources(mut admin: Admin, output: Option<Output>) -> Result<usize, BoxError> {
    let Answer::Transactions(transactions) = admin.call(&Request::Transactions).await? else {
        return Err(UNEXPECTED.into());
    };
    let silent = admin.status().await?.members.into_iter().filter(|member| member.report.is_none());
    let list = TransactionList { transactions, unreachable: silent.map(|member| member.id.get()).collect() };

    match output {
        Some(Output::Json) => println!("{}", serde_json::to_string(&list)?),
        None => {
            let rows = list.transactions.iter().flat_map(resource_rows);
            println!("{}", table(["transaction", "age", "state", "resource"], rows));
            for node in &list.unreachable {
                println!("node {node} cannot be reached");
            }
        }
    }
    Ok(list.transactions.len())
}

/// One row for each resource that has not finished a transaction as decided.
fn resource_rows(transaction: &PendingTransaction) -> Vec<[String; 4]> {
    let PendingTransaction { transaction, since_ms, state, pending, mixed, .. } = transaction;
    let age = humantime::format_duration(Duration::from_secs(since_ms / 1000));

    let pending = pending.iter().map(|address| format!("pending at {address}"));
    let mut resources =
        Vec::from_iter(pending.chain(mixed.iter().map(|address| format!("mixed at {address}"))));
    if resources.is_empty() {
        resources.push("-".into());
    }
    resources
        .into_iter()
        .map(|resource| [transaction.clone(), age.to_string(), state.clone(), resource])
        .collect()
}

/// Prints the in-doubt transactions of the lock server, and returns their number.
async fn list_over_groups(admin: Admin, output: Option<Output>) -> Result<usize, BoxError> {
    let in_doubt = collect_in_doubt(admin).await?;
    match output {
        Some(Output::Json) => println!("{}", serde_json::to_string(&in_doubt)?),
        None => {
            println!("{}", format_row(["transaction", "group", "decided in", "in doubt for", "state"]));
            for entry in &in_doubt.transactions {
                let InDoubtTransaction { transaction, group, commit_group, since_ms, state, .. } = entry;
                let since = humantime::format_duration(Duration::from_millis(*since_ms)).to_string();
                let [group, commit_group] = [group, commit_group].map(u64::to_string);
                println!("{}", format_row([transaction, &group, &commit_group, &since, state]));
            }
            for node in &in_doubt.unreachable {
                println!("node {node} cannot be reached");
            }
        }
    }
    Ok(in_doubt.transactions.len())
}

fn format_row([transaction, group, commit_group, since, state]: [&str; 5]) -> String {
    format!("{transaction:<16}  {group:>5}  {commit_group:>10}  {since:>17}  {state}")
}

/// Collects the in-doubt transactions of all nodes that can be reached from here. If several nodes report the
/// same transaction, the report with the longest time is kept.
async fn collect_in_doubt(mut admin: Admin) -> Result<TransactionList<InDoubtTransaction>, BoxError> {
    const COMMAND: &str = "QUORATE.TRANSACTIONS";

    let cluster = admin.status().await?;
    let own_reply = admin.redis(COMMAND).await?;
    let ask_directly = async |member| {
        let (mut other, _) = admin.connect_to_member(&cluster, member).await?;
        other.redis(COMMAND).await.ok()
    };
    let requests = cluster.members.iter().map(async |member| {
        let reply =
            if member.id == cluster.node { Some(own_reply.clone()) } else { ask_directly(member).await };
        let reported: Option<Vec<_>> =
            reply.and_then(|reply| items(&reply)?.iter().map(parse_in_doubt).collect());
        (member, reported)
    });

    let mut longest_reports = BTreeMap::<(String, u64), InDoubtTransaction>::new();
    let mut unreachable = Vec::new();
    for (member, reported) in join_all(requests).await {
        let Some(reported) = reported else {
            // Each node has all groups. If the first node reaches the member, they replicate the same logs.
            if member.report.is_none() {
                unreachable.push(member.id.get());
            }
            continue;
        };
        for entry in reported {
            let key = (entry.transaction.clone(), entry.group);
            if longest_reports.get(&key).is_none_or(|earlier| earlier.since_ms < entry.since_ms) {
                longest_reports.insert(key, entry);
            }
        }
    }

    Ok(TransactionList { transactions: longest_reports.into_values().collect(), unreachable })
}

fn parse_in_doubt(reply: &OwnedFrame) -> Option<InDoubtTransaction> {
    let number_of = |name| number(field(reply, name)?);
    Some(InDoubtTransaction {
        transaction: text(field(reply, "transaction")?)?,
        group: number_of("group")?,
        timestamp: number_of("timestamp")?,
        commit_group: number_of("commit-group")?,
        since_ms: number_of("since-ms")?,
        state: text(field(reply, "state")?)?,
    })
}

/// Decides a transaction wherever it is in doubt, or only in the resource of the node.
async fn force(mut admin: Admin, tx: TxId, outcome: Decision, is_local: bool) -> Result<ExitCode, BoxError> {
    let (decision, verb) = match outcome {
        Decision::Commit => (xa::Decision::Commit, "commit"),
        Decision::Abort => (xa::Decision::Abort, "abort"),
    };
    eprintln!("quorate: forcing {tx} to {verb}; if it was decided otherwise, it takes effect in part");

    let request = if is_local { Request::ResolveHere(tx, decision) } else { Request::Resolve(tx, decision) };
    let answer =
        admin.call(&request).await.map_err(|error| format!("{error}; see `quorate transactions`"))?;
    if answer == Answer::Found(false) {
        eprintln!("quorate: {tx} is not in doubt on {}; nothing was changed", admin.endpoint);
        return Ok(ExitCode::from(NOT_IN_DOUBT_STATUS));
    }
    println!("{tx}: {verb}");
    if is_local {
        eprintln!(
            "quorate: only the node at {} has decided; the list changes with a majority",
            admin.endpoint
        );
    }
    Ok(ExitCode::SUCCESS)
}
