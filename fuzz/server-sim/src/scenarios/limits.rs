//! An operator raises and lowers the limits while a client works.

use crate::stage::{Played, Scenario};
use std::collections::BTreeMap;

/// A lock is granted exactly if the table is below its limit. A lowered limit removes no lock.
pub(super) async fn locks(scenario: Scenario) -> Played {
    let client = scenario.connect();
    let session = client.call("LOCK.OPEN 1 3600000", "#").await?.number();
    // The locks of earlier clients may end meanwhile, so they are removed first.
    while let Some(lock) = client.call("LOCK.LIST", "*").await?.items().first() {
        client.call(format!("LOCK.BREAK {}", lock.items()[0]), "0|1").await?;
    }

    let mut limit = 100_000;
    let mut held = BTreeMap::new();
    for _ in 0..30 {
        if scenario.one_in(4) {
            limit = 1 + scenario.below(6) as usize;
            scenario.connect().call(format!("CONFIG SET max-locks {limit}"), "OK").await?;
            scenario.connect().call("CONFIG GET max-locks", format!("[max-locks {limit}]")).await?;
        }

        let lock = format!("${}", scenario.below(8));
        let acquire = format!("LOCK.ACQUIRE {session} {lock}");
        match held.remove(&lock) {
            Some(token) => {
                let requests =
                    format!("{acquire}; LOCK.RENEW {session}; LOCK.RELEASE {session} {lock} {token}");
                client.call(requests, format!("{token}; OK; 1")).await?;
            }
            None if held.len() >= limit => _ = client.call(acquire, "-OOM").await?,
            None => _ = held.insert(lock, client.call(acquire, "#").await?.number()),
        }
    }
    Ok(())
}

/// Changes the limits during the faults, so that snapshots and restarts have to carry them. The values leave
/// space for the other clients.
pub(super) async fn changes(scenario: Scenario) -> Played {
    for _ in 0..3 {
        let (setting, least) = scenario.choose(&[
            ("max-locks", 10_000),
            ("max-waiters", 10_000),
            ("max-sessions", 10_000),
            ("max-key-bytes", 256 << 20),
        ]);
        let value = least * (1 + scenario.below(20));
        scenario.retry(format!("CONFIG SET {setting} {value}"), "OK").await?;
        scenario.sleep(scenario.below(500)).await;
    }
    Ok(())
}
