//! Lists and removes the entries of all users in the shared tables.

use crate::acl::Users;
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::cluster::Level;
use quorate::lock_service::{Lease, Name, SessionId};
use quorate_kv::keyspace::Blob;
use quorate_kv::service::{Command, Service};
use std::collections::BTreeMap;

/// Maximum number of sessions in a reply.
const MAX_LISTED: usize = 1_000;

/// `QUORATE.USAGE`: one row for each tenant and table, with the tenant's usage of that table.
pub(super) async fn usage(node: &Node, users: &Users) -> Result<Value, Unavailable> {
    node.catch_up().await?;
    users.read_applied().await?;

    let mut rows = BTreeMap::new();
    for (table, usage) in node.inspect_service(|service, _| service.usage()).await? {
        for account in usage.tenants() {
            rows.insert((account, table), usage.of(account));
        }
    }

    let user_name = users.account_names();
    let rows = rows.into_iter().map(|((account, table), used)| {
        Value::Array(vec![user_name(account), Value::text(table), Value::integer(used)])
    });
    Ok(Value::Array(rows.collect()))
}

/// `LOCK.SESSIONS`: the first sessions whose numbers are greater than `after`.
pub(super) async fn sessions(node: &Node, users: &Users, after: u64) -> Result<Value, Unavailable> {
    node.catch_up().await?;
    users.read_applied().await?;

    let numbering = node.numbering();
    let read = move |service: &Service, now| {
        let first = SessionId::new(after.saturating_add(1).saturating_sub(numbering.to_client(0)));
        let leases = service.locks.leases_from(first, now);
        let listed =
            leases.map(|(id, lease)| (numbering.to_client(id.get()), service.session_account(id), lease));
        listed.take(MAX_LISTED).collect::<Vec<_>>()
    };
    let sessions = node.inspect_service(read).await?;

    let user_name = users.account_names();
    let rows = sessions.into_iter().map(|(number, account, Lease { ttl, remaining, .. })| {
        let [ttl, remaining] = [ttl, remaining].map(|time| Value::integer(time.as_millis() as u64));
        Value::Array(vec![Value::integer(number), user_name(account), ttl, remaining])
    });
    Ok(Value::Array(rows.collect()))
}

pub(super) async fn break_lock(node: &Node, name: Name) -> Result<Value, Unavailable> {
    node.catch_up().await?;
    // The first release can only end the sessions of the holders, which frees their other locks too.
    if node.cluster().level == Level::FIRST {
        return Ok(Value::error(
            "ERR breaking a lock needs level 1; nothing was changed; finish the upgrade with `quorate \
             upgrade`, or end the holder's session and all its locks with LOCK.CLOSE",
        ));
    }

    let was_held = node.administer(Command::BreakLock(name)).await?;
    Ok(Value::Integer(was_held.into()))
}

pub(super) async fn delete_saga(node: &Node, name: Blob) -> Result<Value, Unavailable> {
    let was_deleted = node.administer(Command::DeleteSaga(name)).await?;
    Ok(Value::Integer(was_deleted.into()))
}
