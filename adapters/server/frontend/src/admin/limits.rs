//! Shows and changes the limits that are settings of the cluster.

use crate::command::limit_setting;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::cluster::Level;
use quorate_kv::service::{Command, NewLimits, Service};
use quorate_node::admin::{ClusterLimit, LimitsChange, LimitsReport, TableUsage};

/// The limits of a state, with their use.
#[must_use]
pub fn limits_of(service: &Service) -> LimitsReport {
    let (capacity, totals) = (service.locks.capacity(), service.locks.totals());
    let usage = |used: u64, limit: usize| TableUsage { used, limit: limit as u64 };
    let keyspace = &service.keyspace;
    LimitsReport {
        locks: usage(service.locks.used_locks() as u64, capacity.locks),
        waiters: usage(totals.waiters.into(), capacity.waiters),
        sessions: usage(totals.sessions.into(), capacity.sessions),
        key_bytes: Some(TableUsage { used: keyspace.stats().bytes, limit: keyspace.limit_bytes() }),
    }
}

/// `CONFIG GET`: the `fixed` settings, followed by the `wanted` limits.
pub(super) async fn get(
    node: &Node,
    fixed: Vec<(&'static str, &'static str)>,
    wanted: &[ClusterLimit],
) -> Result<Value, Unavailable> {
    node.catch_up().await?;
    let limits = node.inspect_service(|service, _| limits_of(service)).await?;

    let fixed = fixed.into_iter().map(|(name, value)| (Value::text(name), Value::text(value)));
    let limits = limits
        .tables()
        .filter(|(limit, _)| wanted.contains(limit))
        .map(|(limit, usage)| (Value::text(&limit_setting(limit)), Value::text(&usage.limit.to_string())));
    Ok(Value::Map(fixed.chain(limits).collect()))
}

/// `CONFIG SET`
pub(super) async fn set(node: &Node, change: LimitsChange) -> Result<Value, Unavailable> {
    // A tenant may have `+config` for the settings that its tools read.
    if node.tenant.is_some() {
        return Ok(Value::error("NOPERM only an administrator can change a limit"));
    }

    node.catch_up().await?;
    if let Err(error) = change.check(node.cluster().level) {
        return Ok(Value::error(format!("ERR {error}")));
    }

    let count = |value: Option<u64>| value.map(|value| u32::try_from(value).expect("it is within its range"));
    let new = NewLimits {
        sessions: count(change.sessions),
        locks: count(change.locks),
        waiters: count(change.waiters),
        key_bytes: change.key_bytes,
        ..NewLimits::DEFAULTS
    };
    node.administer(Command::SetLimits(new.into())).await?;
    Ok(Value::OK)
}

/// Gives the cluster its default limits, unless an entry has set limits already. Returns false if that has to
/// wait for the upgrade, because a node of the first release could not read the entry.
pub(super) async fn set_defaults(node: &Node) -> Result<bool, Unavailable> {
    let are_set = || node.inspect_service(|service, _| service.locks.is_adjusted());
    if are_set().await? {
        return Ok(true);
    }

    node.catch_up().await?;
    if node.cluster().level == Level::FIRST {
        return Ok(false);
    }
    if !are_set().await? {
        node.administer(Command::SetLimits(NewLimits::DEFAULTS.into())).await?;
    }
    Ok(true)
}
