//! A tenant gets its share of a table, no more and no less, and the administrator sees what it has.

use crate::stage::{Client, Played, Reply, Scenario};
use std::collections::BTreeMap;

/// The shares of a tenant.
const LOCKS: usize = 2048;
const STEPS: u64 = 4096;

/// The part of the tenant in a table.
async fn usage(admin: &Client, table: &str) -> Played<u64> {
    let rows = admin.call("QUORATE.USAGE", "*").await?;
    let row = rows.items().iter().find(|row| row.matches(&format!("[$u {table} ...]")));
    Ok(row.map_or(0, |row| row.items()[2].number()))
}

async fn ensure_usage(scenario: &Scenario, admin: &Client, table: &str, expected: u64) -> Played {
    let found = usage(admin, table).await?;
    scenario.ensure(
        found == expected,
        "the usage equals a recount",
        format_args!("{found} {table} for {expected}"),
    )
}

/// Follows a listing from one of the first entries to its end.
async fn ensure_listed(
    scenario: &Scenario,
    admin: &Client,
    request: &str,
    all: &BTreeMap<String, u64>,
) -> Played {
    let (first, mut found) = (name(scenario.below(8)), Vec::new());
    while found.len() <= all.len() {
        let page = admin.call(format!("{request} AFTER {}", found.last().unwrap_or(&first)), "*").await?;
        let (names, before) = (page.items().iter().map(|row| row.items()[0].to_string()), found.len());
        found.extend(names.filter(|name| name.starts_with('$')));
        if found.len() == before {
            break;
        }
    }
    scenario.ensure(
        found.iter().eq(all.keys().filter(|name| **name > first)),
        "a listing has each item once",
        request,
    )
}

fn name(number: u64) -> String {
    format!("$t{number:04}")
}

/// Sagas are started, repeated, aborted and deleted, sometimes at the edge of the share.
pub(super) async fn sagas(scenario: Scenario) -> Played {
    let (admin, tenant) = (scenario.connect(), scenario.user("$u", "~$* +@all -@admin").await?);
    let start =
        |saga: &str, steps| format!("SAGA.START {saga} KEEP 0{}", " STEP $q P".repeat(steps as usize));
    let mut sagas: BTreeMap<_, _> = (0..scenario.choose(&[3, 255])).map(|at| (name(8 + at), 16)).collect();
    let starts: String = sagas.keys().map(|saga| start(saga, 16) + ";").collect();
    tenant.call(starts + "PING", "OK;".repeat(sagas.len()) + "PONG").await?;
    for _ in 0..20 {
        let saga = name(scenario.below(6));
        let existing = sagas.remove(&saga);
        if scenario.one_in(4) {
            let (client, command) = scenario.choose(&[(&admin, "DELETE"), (&tenant, "ABORT")]);
            client.call(format!("SAGA.{command} {saga}"), existing.map_or("0", |_| "1")).await?;
        } else {
            let steps = existing.unwrap_or_else(|| scenario.choose(&[1, 8, 16]));
            let fits = sagas.values().sum::<u64>() + steps <= STEPS;
            tenant.call(start(&saga, steps), if fits { "OK" } else { "-OOM" }).await?;
            sagas.extend(fits.then_some((saga, steps)));
        }
        ensure_usage(&scenario, &admin, "saga-steps", sagas.values().sum()).await?;
    }
    ensure_listed(&scenario, &admin, "SAGA.LIST", &sagas).await?;
    scenario.user("$v", "~$* +@all -@admin").await?.call(start("$tother", 16), "OK").await.map(drop)
}

/// Locks are acquired, repeated and released, sometimes at the edge of the share. They stay billed during
/// their delays.
pub(super) async fn locks(scenario: Scenario) -> Played {
    let (admin, tenant) = (scenario.connect(), scenario.user("$u", "~$* +@all -@admin").await?);
    admin.call(format!("CONFIG SET max-locks {}", 2 * LOCKS), "OK").await?;
    let session = tenant.call("LOCK.OPEN 1 3600001; LOCK.OPEN 1 3600000", "-ERR; #").await?.number();
    admin
        .call(format!("LOCK.SESSIONS AFTER {}", session - 1), format!("[[{session} $u 3600000 #] ...]"))
        .await?;
    let acquire = |lock: &str| format!("LOCK.ACQUIRE {session} {lock} 0 DELAY 3600000");
    let mut locks = BTreeMap::from([(name(8), tenant.call(acquire(&name(8)), "#").await?.number())]);
    if scenario.one_in(6) {
        let clients = [(); 73].map(|()| scenario.connect_to(tenant.node));
        for round in 0..28 {
            let names = (9 + 73 * round..).map(name);
            for (client, lock) in clients.iter().zip(names.clone()) {
                client.send(if round == 0 { "AUTH $u any; " } else { "PING; " }.to_owned() + &acquire(&lock));
            }
            for (client, lock) in clients.iter().zip(names) {
                locks.insert(lock, client.expect("OK|PONG; #").await?.number());
            }
        }
    }
    for _ in 0..20 {
        let lock = name(scenario.below(6));
        match locks.get(&lock) {
            Some(token) if scenario.one_in(2) => _ = tenant.call(acquire(&lock), token.to_string()).await?,
            Some(token) => {
                tenant
                    .call(format!("LOCK.RENEW {session}; LOCK.RELEASE {session} {lock} {token}"), "OK; 1")
                    .await?;
                locks.remove(&lock);
            }
            None if locks.len() == LOCKS => _ = tenant.call(acquire(&lock), "-OOM").await?,
            None => _ = locks.insert(lock.clone(), tenant.call(acquire(&lock), "#").await?.number()),
        }
        ensure_usage(&scenario, &admin, "locks", locks.len() as u64).await?;
    }
    ensure_listed(&scenario, &admin, "LOCK.LIST $t", &locks).await?;
    // The session keeps its second lock after the first one is broken.
    for (lock, _) in [locks.pop_first(), locks.pop_first()].into_iter().flatten() {
        admin.call(format!("LOCK.BREAK {lock}; LOCK.LIST {lock}"), "1; []").await?;
    }
    tenant.call(format!("LOCK.RENEW {session}"), "-NOSESSION").await?;
    ensure_usage(&scenario, &admin, "locks", locks.len() as u64).await
}

/// A key is billed to the last user who has made it larger, in whatever way.
pub(super) async fn keys(scenario: Scenario) -> Played {
    let (admin, tenant) = (scenario.connect(), scenario.user("$u", "~$* +@all -@admin").await?);
    tenant.call("SET $0 \"\"", "OK").await?;
    let (empty_bytes, mut keys) = (usage(&admin, "key-bytes").await?, BTreeMap::from([(0, (true, 0))]));
    scenario.ensure(empty_bytes > 128, "the usage equals a recount", empty_bytes)?;
    for _ in 0..8 {
        let (is_tenant, key, length) = (!scenario.one_in(3), scenario.below(3), 1 + scenario.below(4));
        let (value, other) = ("V".repeat(length as usize), (key + 1) % 3);
        let (requests, replies) = scenario.choose(&[
            (format!("SET ${key} {value}"), "OK"),
            (format!("MULTI; SET ${key} {value}; DEL ${other}; EXEC"), "OK; QUEUED; QUEUED; *"),
            (format!("EVAL \"return redis.call('SET',KEYS[1],'{value}')\" 1 ${key}"), "OK"),
        ]);
        if let Reply::List(..) = if is_tenant { &tenant } else { &admin }.call(requests, replies).await? {
            keys.remove(&other);
        }
        let kept = keys.get(&key).filter(|(_, before)| length <= *before).map(|(is_billed, _)| *is_billed);
        keys.insert(key, (kept.unwrap_or(is_tenant), length));
        let billed =
            keys.values().filter(|(is_billed, _)| *is_billed).map(|(_, length)| empty_bytes + length);
        ensure_usage(&scenario, &admin, "key-bytes", billed.sum()).await?;
    }
    Ok(())
}

/// A session is listed once while it lasts, and not for longer.
pub(super) async fn sessions(scenario: Scenario) -> Played {
    let (admin, tenant) = (scenario.connect(), scenario.user("$u", "~$* +@all -@admin").await?);
    let ttl = 6 * scenario.slack();
    let session = tenant.call(format!("LOCK.OPEN 1 {ttl}"), "#").await?.number();
    let expires_at = scenario.now() + ttl;
    scenario.sleep(ttl / 3).await;
    tenant.call(format!("LOCK.ACQUIRE {session} $a"), "#|-NOSESSION").await?;
    for (expected, time) in [(1, 0), (0, expires_at + scenario.slack())] {
        scenario.sleep(time.saturating_sub(scenario.now())).await;
        let rows = admin.call("LOCK.SESSIONS", "*").await?;
        let count = rows.items().iter().filter(|row| row.matches("[# $u ...]")).count();
        scenario.require_service()?;
        scenario.ensure(count == expected, "a listing has each item once", rows)?;
    }
    Ok(())
}
