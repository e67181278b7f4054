//! `quorate limits`: shows how full the tables of a cluster are, and changes their limits.

use crate::cli::admin::Admin;
use crate::cli::arguments::LimitsArgs;
use crate::cli::error::BoxError;
use indicatif::{HumanBytes, HumanCount};
use quorate_node::admin::{ClusterLimit, LimitsChange, LimitsReport, TableUsage};

pub(crate) async fn run(arguments: &LimitsArgs) -> Result<(), BoxError> {
    let LimitsArgs { locks, waiters, sessions, key_bytes, ref client } = *arguments;
    let change = LimitsChange { locks, waiters, sessions, key_bytes };

    let mut admin = Admin::connect_any(&client.nodes.endpoints()?).await?;
    if change != LimitsChange::default() {
        admin.set_limits(change).await?;
    }
    let limits = admin.limits().await?;

    client.output.print(table(&limits), &serde_json::to_value(limits)?);
    for (limit, _) in limits.tables().filter(|(_, usage)| usage.used > usage.limit) {
        client.output.note(format!("`{limit}` is above its limit: nothing is removed, but nothing is added"));
    }
    Ok(())
}

fn table(limits: &LimitsReport) -> String {
    let row =
        |[table, used, limit, full]: [&str; 4]| format!("{table:<9}  {used:>11}  {limit:>11}  {full:>5}");

    let mut lines = vec![row(["table", "used", "limit", "full"])];
    for (table, usage) in limits.tables() {
        let [used, limit] = [usage.used, usage.limit].map(|value| amount(table, value));
        lines.push(row([table.name(), &used, &limit, &percentage(usage)]));
    }
    lines.join("\n")
}

/// The line of `quorate status`.
pub(super) fn summary(limits: &LimitsReport) -> String {
    let tables = limits.tables().map(|(table, usage)| format!("{table} {}", percentage(usage)));
    format!("limits used: {}", Vec::from_iter(tables).join(", "))
}

fn amount(table: ClusterLimit, value: u64) -> String {
    if table == ClusterLimit::KeyBytes {
        HumanBytes(value).to_string()
    } else {
        HumanCount(value).to_string()
    }
}

/// Rounds down, so that only a full table has 100 %.
fn percentage(TableUsage { used, limit }: TableUsage) -> String {
    format!("{} %", used.saturating_mul(100) / limit.max(1))
}
