//! `quorate transactions`: lists in-doubt transactions and force-resolves them.

use crate::cli::arguments::{Decision, Output, StatusArgs, TransactionsArgs, TransactionsCommand};
use crate::cli::client::{
    fetch_members, field, items, no_member_answers, number, send_request, send_request_within, text,
};
use crate::cli::endpoint::Endpoint;
use crate::cli::error::BoxError;
use futures_util::future::join_all;
use redis_protocol::resp2::types::OwnedFrame;
use serde::Serialize;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

/// Time limit for a forced decision. It is longer than the node's own timeout, so that the user sees the
/// node's error message.
const DECISION_TIMEOUT: Duration = Duration::from_secs(15);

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
struct TransactionList {
    transactions: Vec<InDoubtTransaction>,
    /// Nodes that did not answer.
    unreachable: Vec<u64>,
}

/// Lists in-doubt transactions, or force-resolves one.
pub(crate) async fn run(arguments: &TransactionsArgs) -> Result<ExitCode, BoxError> {
    match &arguments.command {
        None => list(&arguments.list).await,
        Some(TransactionsCommand::Force { transaction, outcome, contact }) => {
            decide_heuristically(transaction, *outcome, &contact.node()?).await
        }
    }
}

async fn list(arguments: &StatusArgs) -> Result<ExitCode, BoxError> {
    let StatusArgs { contact, output } = arguments;
    let in_doubt = collect_in_doubt(&contact.node()?).await?;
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

    Ok(if in_doubt.transactions.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(SOME_IN_DOUBT) })
}

fn format_row([transaction, group, commit_group, since, state]: [&str; 5]) -> String {
    format!("{transaction:<16}  {group:>5}  {commit_group:>10}  {since:>17}  {state}")
}

/// Collects the in-doubt transactions of all nodes. If several nodes report the same transaction, the report
/// with the longest time is kept.
async fn collect_in_doubt(node: &Endpoint) -> Result<TransactionList, BoxError> {
    let members = fetch_members(node).await?;
    let requests = members.iter().map(|(id, address)| async move {
        let reply = match address {
            Some(address) => send_request(&node.at(address), &["QUORATE.TRANSACTIONS"]).await.ok(),
            None => None,
        };
        let reported: Option<Vec<_>> =
            reply.and_then(|reply| items(&reply)?.iter().map(parse_in_doubt).collect());
        (*id, reported)
    });

    let mut longest_reports = BTreeMap::<(String, u64), InDoubtTransaction>::new();
    let mut unreachable = Vec::new();
    for (id, reported) in join_all(requests).await {
        let Some(reported) = reported else {
            unreachable.push(id);
            continue;
        };
        for entry in reported {
            let key = (entry.transaction.clone(), entry.group);
            if longest_reports.get(&key).is_none_or(|earlier| earlier.since_ms < entry.since_ms) {
                longest_reports.insert(key, entry);
            }
        }
    }

    if unreachable.len() == members.len() {
        return Err(no_member_answers(node, &members).into());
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

/// Force-resolves a transaction in each group where it is in doubt.
async fn decide_heuristically(
    transaction: &str,
    outcome: Decision,
    connect: &Endpoint,
) -> Result<ExitCode, BoxError> {
    let outcome = match outcome {
        Decision::Commit => "commit",
        Decision::Abort => "abort",
    };
    eprintln!(
        "quorate: forcing {transaction} to {outcome}; if its commit group decided otherwise, it takes \
         effect in part"
    );

    let reply =
        send_request_within(DECISION_TIMEOUT, connect, &["QUORATE.FORCE", transaction, outcome]).await;
    let resolved = reply.map_err(|error| format!("{connect}: {error}; see `quorate transactions`"))?;
    match number(&resolved) {
        Some(0) => {
            eprintln!("quorate: {transaction} is not in doubt on {connect}; nothing was changed");
            Ok(ExitCode::from(NOT_IN_DOUBT_STATUS))
        }
        Some(groups) => {
            println!("{transaction}: {outcome} in {groups} group{}", if groups == 1 { "" } else { "s" });
            Ok(ExitCode::SUCCESS)
        }
        None => Err(format!("{connect}: unexpected reply; is this a quorate node?").into()),
    }
}
