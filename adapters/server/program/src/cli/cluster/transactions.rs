//! `quorate transactions`: lists the in-doubt transactions and sagas, and force-resolves them.

use crate::cli::admin::{Admin, UNEXPECTED};
use crate::cli::arguments::{ClientArgs, Decision, Doubt, TransactionsArgs, TransactionsCommand};
use crate::cli::endpoint::only_node;
use crate::cli::error::BoxError;
use crate::cli::escape::escape;
use crate::cli::output::{Format, Output};
use crate::cli::terminal::whole_table;
use quorate::two_phase::xa;
use quorate_node::admin::{Answer, PendingTransaction, Request, SAGA_PREFIX};
use serde::Serialize;
use serde_json::json;
use std::process::ExitCode;
use std::time::Duration;

const SOME_IN_DOUBT: u8 = 3;
const NOT_IN_DOUBT_STATUS: u8 = 4;

/// Output of `quorate transactions -o json`.
#[derive(Debug, Serialize)]
struct TransactionList {
    transactions: Vec<PendingTransaction>,
    /// Nodes that did not answer.
    unreachable: Vec<u64>,
}

/// Lists in-doubt transactions, or force-resolves one.
pub(crate) async fn run(arguments: &TransactionsArgs) -> Result<ExitCode, BoxError> {
    match &arguments.command {
        None => list(&arguments.client).await,
        Some(TransactionsCommand::Force { transaction, outcome, here }) => {
            let endpoints = arguments.client.nodes.endpoints_for_change()?;
            let admin = if *here {
                Admin::connect(only_node(&endpoints)?).await?
            } else {
                Admin::connect_any(&endpoints).await?
            };
            force(admin, transaction, *outcome, *here, arguments.client.output).await
        }
    }
}

async fn list(arguments: &ClientArgs) -> Result<ExitCode, BoxError> {
    let ClientArgs { nodes, output } = arguments;
    let mut admin = Admin::connect_any(&nodes.endpoints()?).await?;
    let Answer::Transactions(transactions) = admin.call(&Request::Transactions).await? else {
        return Err(UNEXPECTED.into());
    };
    let silent = admin.status().await?.members.into_iter().filter(|member| member.report.is_none());
    let list = TransactionList { transactions, unreachable: silent.map(|member| member.id.get()).collect() };

    match output.format {
        Format::Json => println!("{}", serde_json::to_string(&list)?),
        Format::Table => {
            let rows = list.transactions.iter().flat_map(resource_rows);
            println!("{}", whole_table(["transaction", "age", "state", "resource"], rows));
            for node in &list.unreachable {
                println!("node {node} cannot be reached");
            }
        }
    }
    Ok(if list.transactions.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(SOME_IN_DOUBT) })
}

/// One row for each resource that has not finished a transaction as decided.
fn resource_rows(transaction: &PendingTransaction) -> Vec<[String; 4]> {
    let PendingTransaction { transaction, since_ms, state, pending, mixed, .. } = transaction;
    if transaction.starts_with(SAGA_PREFIX) {
        return vec![[transaction.clone(), "-".into(), state.clone(), "-".into()]];
    }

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

/// Decides a transaction wherever it is in doubt, or only in the resource of the node.
async fn force(
    mut admin: Admin,
    doubt: &Doubt,
    outcome: Decision,
    is_local: bool,
    output: Output,
) -> Result<ExitCode, BoxError> {
    let (decision, verb) = match outcome {
        Decision::Commit => (xa::Decision::Commit, "commit"),
        Decision::Abort => (xa::Decision::Abort, "abort"),
    };
    let (tx, request) = match (doubt, is_local) {
        (Doubt::Transaction(tx), false) => (tx.to_string(), Request::Resolve(*tx, decision)),
        (Doubt::Transaction(tx), true) => (tx.to_string(), Request::ResolveHere(*tx, decision)),
        (Doubt::Saga(name), false) => {
            (format!("{SAGA_PREFIX}{name}"), Request::ResolveSaga(name.clone(), decision))
        }
        (Doubt::Saga(_), true) => return Err("only a majority decides a saga: leave out --here".into()),
    };
    eprintln!("quorate: forcing {tx} to {verb}; if it was decided otherwise, it takes effect in part");

    let answer =
        admin.call(&request).await.map_err(|error| format!("{error}; see `quorate transactions`"))?;
    if answer == Answer::Found(false) {
        let node = &admin.endpoint;
        eprintln!("quorate: {tx} is not in doubt on {node}, or can no longer {verb}; nothing was changed");
        return Ok(ExitCode::from(NOT_IN_DOUBT_STATUS));
    }
    output.print(escape(format!("{tx}: {verb}")), &json!({ "transaction": tx, "outcome": verb }));
    if is_local {
        eprintln!(
            "quorate: only the node at {} has decided; the list changes with a majority",
            admin.endpoint
        );
    }
    Ok(ExitCode::SUCCESS)
}
