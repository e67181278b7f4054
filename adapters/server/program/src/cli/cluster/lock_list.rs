//! `quorate locks` and `quorate watch`: who holds locks, and who waits for them.

use crate::cli::admin::{Admin, AdminError, KeyLease, hint_at_init, lock_client, lock_request};
use crate::cli::arguments::{LocksArgs, LocksCommand, WatchArgs};
use crate::cli::error::BoxError;
use crate::cli::escape::escape;
use crate::cli::output::Format;
use quorate_node::admin::{Answer, HeldLock, LockRequest, MAX_LISTED_LOCKS, Request};
use quorate_server_client::Participant;
use serde::Serialize;
use serde_json::json;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

const NOT_HELD_STATUS: u8 = 4;

/// A lock of sessions, or a Redis key.
#[derive(Serialize)]
struct ListedLock {
    #[serde(flatten)]
    lock: HeldLock,
    key: Option<KeyLease>,
}

/// Lists the held locks, or breaks one.
pub(crate) async fn run(arguments: &LocksArgs) -> Result<ExitCode, BoxError> {
    let Some(LocksCommand::Break { name }) = &arguments.command else {
        return list(arguments).await.map(|()| ExitCode::SUCCESS);
    };
    if !arguments.prefix.is_empty() {
        return Err("`break` takes the full name of a lock; leave out the prefix".into());
    }

    let mut admin = Admin::connect_any(&arguments.client.nodes.endpoints_for_change()?).await?;
    let answer = admin.call(&Request::BreakLock(name.clone())).await?;
    if answer == Answer::Found(false) {
        eprintln!(
            "quorate: no session holds the lock {name}; nothing was changed; if it is a Redis key, use DEL"
        );
        return Ok(ExitCode::from(NOT_HELD_STATUS));
    }
    arguments
        .client
        .output
        .print(escape(format!("{name}: taken from its holders")), &json!({ "broken": name }));
    Ok(ExitCode::SUCCESS)
}

async fn list(arguments: &LocksArgs) -> Result<(), BoxError> {
    let endpoints = arguments.client.nodes.endpoints()?;
    let mut admin = Admin::connect_any(&endpoints).await?;
    tokio::spawn(hint_at_init(endpoints));

    let of_sessions = match admin.session_locks(&arguments.prefix).await {
        Err(error) if error.code() != Some("NOPERM") => return Err(error.into()),
        listed => or_warn(listed, "the locks of sessions"),
    };
    let of_keys = or_warn(admin.key_locks(&arguments.prefix).await, "the locks that are Redis keys");
    if of_sessions.is_none() && of_keys.is_none() {
        return Err("no locks can be listed; allow this user LOCK.LIST, SELECT, SCAN, FENCE and PTTL".into());
    }

    let of_sessions = of_sessions.into_iter().flatten().map(|lock| ListedLock { lock, key: None });
    let of_keys = of_keys.into_iter().flatten().map(|(lock, key)| ListedLock { lock, key: Some(key) });
    let mut locks = Vec::from_iter(of_sessions.chain(of_keys));
    locks.sort_by(|left, right| left.lock.name.cmp(&right.lock.name));

    match arguments.client.output.format {
        Format::Json => println!("{}", json!(locks)),
        Format::Table => {
            println!("{}", format_row(["state", "mode", "token", "session", "since", "lock  value"]));
            for row in locks.iter().flat_map(rows) {
                println!("{}", escape(row));
            }
        }
    }
    if locks.len() >= MAX_LISTED_LOCKS {
        eprintln!("quorate: there may be more locks; list those with a prefix: `quorate locks PREFIX`");
    }
    Ok(())
}

/// Turns the failure to list one `kind` of locks into a warning.
fn or_warn<T>(listed: Result<T, AdminError>, kind: &str) -> Option<T> {
    listed.inspect_err(|error| eprintln!("quorate: {kind} are not listed: {error}")).ok()
}

/// Prints the holders of a lock after each change.
pub(crate) async fn watch(arguments: &WatchArgs) -> Result<(), BoxError> {
    let mut observer = lock_client(&arguments.client.nodes).await?.observe(&arguments.name);
    loop {
        let holders = observer.next().await?;
        let line = match arguments.client.output.format {
            Format::Json => json!(Vec::from_iter(holders.into_iter().map(lock_request))).to_string(),
            Format::Table if holders.is_empty() => "free".to_owned(),
            Format::Table => {
                let holder = |holder: &Participant| {
                    format!("{} {}", number(holder.token), holder.value).trim_end().to_owned()
                };
                holders.iter().map(holder).collect::<Vec<_>>().join(", ")
            }
        };
        writeln!(io::stdout(), "{}", escape(line))?;
    }
}

/// Formats one table row for each listed holder and waiter of a lock, and a summary row for those that the
/// reply omits.
fn rows(ListedLock { lock, key }: &ListedLock) -> Vec<String> {
    let row = |participant: &LockRequest| {
        let state = if participant.token.is_some() { "holds" } else { "waits" };
        let mode = match participant.limit {
            None => "shared".to_owned(),
            Some(1) => "exclusive".to_owned(),
            Some(limit) => format!("1 of {limit}"),
        };
        let [token, session] = [participant.token, participant.session].map(number);
        let value = key.map_or_else(|| participant.value.clone(), describe_key);
        let name = format!("{}  {value}", lock.name);
        format_row([
            state,
            &mode,
            &token,
            &session,
            &short_duration(participant.age_ms.map(Duration::from_millis)),
            name.trim_end(),
        ])
    };
    let summary_row = |count: u64, listed: &[LockRequest], verb| {
        let hidden = count.saturating_sub(listed.len() as u64);
        (hidden > 0).then(|| format!("and {hidden} more that {verb} {}", lock.name))
    };

    let mut rows: Vec<_> = lock.holders.iter().map(row).collect();
    rows.extend(summary_row(lock.holder_count, &lock.holders, "hold"));
    rows.extend(lock.waiters.iter().map(row));
    rows.extend(summary_row(lock.waiter_count, &lock.waiters, "wait for"));
    rows
}

fn describe_key(KeyLease { database, expires_in_ms }: KeyLease) -> String {
    let place = if database == 0 { String::new() } else { format!(" in database {database}") };
    format!("(key{place}, expires in {})", short_duration(Some(Duration::from_millis(expires_in_ms))))
}

/// Formats a table row. The row fits 80 columns if the name and the value have at most 29 bytes together.
fn format_row([state, mode, token, session, since, lock]: [&str; 6]) -> String {
    format!("{state} {mode:<9} {token:>16} {session:>16} {since:>5} {lock}")
}

fn number(number: Option<u64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

/// Formats a duration in the largest unit that gives a number of at least 2.
fn short_duration(duration: Option<Duration>) -> String {
    let Some(seconds) = duration.map(|duration| duration.as_secs()) else { return "-".to_owned() };
    match [(86_400, 'd'), (3_600, 'h'), (60, 'm')].into_iter().find(|(unit, _)| seconds >= 2 * unit) {
        Some((unit, name)) => format!("{}{name}", seconds / unit),
        None => format!("{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_short() {
        for (seconds, text) in [(0, "0s"), (119, "119s"), (120, "2m"), (7_200, "2h"), (172_800, "2d")] {
            assert_eq!(short_duration(Some(Duration::from_secs(seconds))), text);
        }
        assert_eq!(short_duration(None), "-");
    }

    #[test]
    fn rows_fit_80_columns() {
        let index = "9".repeat(16);
        let row = format_row(["holds", "exclusive", &index, &index, "9999d", &"x".repeat(24)]);
        assert_eq!(row.len(), 80);
    }
}
