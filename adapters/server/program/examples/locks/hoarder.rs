//! One client with very many locks, through a rolling restart and until its death.

use crate::Result;
use crate::load::Load;
use crate::process::retry;
use crate::server::{Cluster, Connection};
use redis_protocol::resp2::types::OwnedFrame;
use std::cell::Cell;
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const LEASE: Duration = Duration::from_secs(10);
/// Clients that use other locks while those of the dead client are freed.
const BYSTANDERS: usize = 6;

pub async fn measure(count: u64) -> Result {
    let mut cluster = Cluster::start().await?;
    cluster.set_lock_limit(2 * count + BYSTANDERS as u64).await?;
    let session = cluster.open_session(LEASE).await?;

    let addresses = cluster.addresses.clone();
    let renewed_at = Cell::new(Instant::now());
    let life = async {
        let held = cluster.fill(session.clone(), count).await?;
        cluster.restart_all().await?;
        let tokens = tokens(&cluster).await?;
        Result::Ok(held.iter().filter(|(name, token)| tokens.get(name) == Some(token)).count())
    };
    let kept = tokio::select! {
        kept = life => kept?,
        Err(error) = renew(&addresses, &session, &renewed_at) => return Err(error),
    };
    println!("One client of the server with {count} locks, and a lease of {} s:", LEASE.as_secs());
    println!("  locks kept through a rolling restart: {kept}");

    // The bystanders start shortly before the lease expires.
    let mut bystanders = Load::new(BYSTANDERS, &cluster).await?;
    sleep((LEASE - Duration::from_secs(1)).saturating_sub(renewed_at.get().elapsed())).await;
    let freed_after = Cell::new(None);
    let observer = async {
        await_end(&cluster, &session).await?;
        freed_after.set(Some(renewed_at.get().elapsed()));
        Ok(())
    };
    tokio::try_join!(observer, bystanders.run_while(|| freed_after.get().is_none()))?;

    if !tokens(&cluster).await?.is_empty() {
        return Err("locks have outlived their session".into());
    }
    println!("  all free after its last renewal: {:.1?}", freed_after.get().unwrap_or_default());
    println!("  longest wait of another client meanwhile: {} ms", bystanders.longest_wait.as_millis());
    Ok(())
}

/// Renews a session at any node that answers, until that fails.
async fn renew(addresses: &[String], session: &str, renewed_at: &Cell<Instant>) -> Result {
    let mut next = 0;
    loop {
        sleep(LEASE / 4).await;
        retry(async || {
            next += 1;
            renewed_at.set(Instant::now());
            Connection::open(&addresses[next % addresses.len()]).await?.call(&["LOCK.RENEW", session]).await
        })
        .await?;
    }
}

/// Waits until the oldest session is no longer this one. A session is listed until its last lock is free.
async fn await_end(cluster: &Cluster, session: &str) -> Result {
    let mut connection = cluster.connect(0).await?;
    retry(async || {
        let sessions = connection.call(&["LOCK.SESSIONS"]).await?;
        let oldest = item(&sessions, 0).and_then(|row| text(item(row, 0)?));
        if oldest.as_deref() == Some(session) { Err("the session does not end".into()) } else { Ok(()) }
    })
    .await
}

/// The token of each held lock, by name.
async fn tokens(cluster: &Cluster) -> Result<HashMap<String, String>> {
    let mut connection = cluster.connect(0).await?;
    let mut tokens = HashMap::new();
    let mut last = String::new();

    while let OwnedFrame::Array(locks) = connection.call(&["LOCK.LIST", "AFTER", &last]).await?
        && !locks.is_empty()
    {
        for lock in &locks {
            last = item(lock, 0).and_then(text).ok_or("a lock has no name")?;
            let token = item(lock, 2).and_then(|holders| text(item(item(holders, 0)?, 1)?));
            tokens.insert(last.clone(), token.ok_or("a lock has no token")?);
        }
    }
    Ok(tokens)
}

fn item(frame: &OwnedFrame, index: usize) -> Option<&OwnedFrame> {
    if let OwnedFrame::Array(items) = frame { items.get(index) } else { None }
}

fn text(frame: &OwnedFrame) -> Option<String> {
    match frame {
        OwnedFrame::Integer(number) => Some(number.to_string()),
        OwnedFrame::BulkString(bytes) => String::from_utf8(bytes.clone()).ok(),
        _ => None,
    }
}
