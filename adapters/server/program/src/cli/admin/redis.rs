//! The requests of operators, as the commands of the lock server.

use super::{FIXED_LIMITS, UNEXPECTED};
use crate::cli::client::{Client, DATABASES, items, number, text};
use crate::cli::escape::{read_name, spell_name};
use quorate::NodeId;
use quorate::cluster::{Operation, Role};
use quorate::saga::Decision;
use quorate_frontend::limit_setting;
use quorate_node::admin::{
    Answer, ClusterReport, HeldLock, Levels, LimitsReport, LockRequest, MAX_LISTED_LOCKS, NOT_SHARDED,
    PendingTransaction, Request, leadership_name,
};
use quorate_server_client::Participant;
use redis_protocol::resp2::types::{OwnedFrame, Resp2Frame};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{Error, Result};

/// Number of keys that one `SCAN` asks for. Its reply can have twice as many, each of up to 1 KiB.
const SCAN_COUNT: &str = "500";

/// The part of the reply to `QUORATE.STATUS ALL` that a server of the first level lacks.
#[derive(Deserialize)]
struct Reports {
    #[serde(default)]
    levels: Levels,
    limits: Option<LimitsReport>,
}

pub(super) async fn call(client: &mut Client, request: &Request) -> Result<Answer> {
    let id = |node: &NodeId| node.get().to_string();
    let (name, arguments) = match request {
        Request::Status | Request::Limits => ("QUORATE.STATUS", vec!["ALL".into()]),
        Request::Members => ("QUORATE.NODES", vec![]),
        Request::Change(Operation::Init) => ("QUORATE.INIT", vec![]),
        Request::Change(Operation::Remove(node)) => ("QUORATE.REMOVE", vec![id(node)]),
        Request::Change(Operation::SetRole(node, Role::Voter)) => ("QUORATE.PROMOTE", vec![id(node)]),
        Request::Change(Operation::SetRole(node, Role::Learner | Role::Spare)) => {
            ("QUORATE.DEMOTE", vec![id(node)])
        }
        Request::Change(Operation::Replace { spare, replaced }) => {
            ("QUORATE.PROMOTE", vec![id(spare), id(replaced)])
        }
        Request::Change(Operation::SetLeadership(node, leadership)) => {
            ("QUORATE.LEADERSHIP", vec![id(node), leadership_name(*leadership).into()])
        }
        Request::Change(Operation::Upgrade(_)) | Request::FinishUpgrade => ("QUORATE.UPGRADE", vec![]),
        Request::Change(_) => {
            return Err(Error::other(format!("a lock server has no command for {request}")));
        }
        Request::Transfer(node) => ("QUORATE.TRANSFER", vec![id(node)]),
        Request::BreakLock(name) => ("LOCK.BREAK", vec![name.clone()]),
        Request::Backup | Request::NextBlock => ("QUORATE.BACKUP", vec![]),
        Request::Locks(prefix) => ("LOCK.LIST", vec![prefix.clone()]),
        Request::Levels | Request::Shards => return Ok(Answer::Done),
        Request::SetLimits(change) => {
            let pairs = change.values().flat_map(|(limit, value)| [limit_setting(limit), value.to_string()]);
            ("CONFIG", ["SET".into()].into_iter().chain(pairs).collect())
        }
        Request::Drain(_) => return Err(Error::other(NOT_SHARDED)),
        Request::Transactions => ("SAGA.LIST", vec!["in-doubt".into()]),
        Request::ResolveSaga(name, decision) => return resolve_saga(client, name, *decision).await,
        Request::Resolve(..) | Request::ResolveHere(..) => {
            return Err(Error::other("this is a lock server, where only sagas can be in doubt"));
        }
    };

    let reply = client.checked_request(&[vec![name.to_owned()], arguments].concat()).await?;
    match (request, reply) {
        (Request::Status, OwnedFrame::BulkString(json)) => {
            let Reports { levels, limits } = parse(&json)?;
            Ok(Answer::Status(ClusterReport { levels, limits, ..parse(&json)? }))
        }
        (Request::Limits, OwnedFrame::BulkString(json)) => {
            parse::<Reports>(&json)?.limits.map(Answer::Limits).ok_or_else(|| Error::other(FIXED_LIMITS))
        }
        (Request::Members, OwnedFrame::BulkString(json)) => parse(&json).map(Answer::Members),
        (Request::Transactions, OwnedFrame::Array(sagas)) => {
            sagas.iter().map(pending_saga).collect::<Result<_>>().map(Answer::Transactions)
        }
        (Request::Locks(_), OwnedFrame::Array(locks)) => {
            let locks = locks.iter().map(held_lock).collect::<Option<_>>();
            locks.map(Answer::Locks).ok_or_else(|| Error::other(UNEXPECTED))
        }
        (_, OwnedFrame::BulkString(block)) => Ok(Answer::Block(block.into())),
        (_, OwnedFrame::Integer(count)) => Ok(Answer::Found(count > 0)),
        (_, OwnedFrame::SimpleString(_) | OwnedFrame::Null) => Ok(Answer::Done),
        (_, OwnedFrame::Array(_) | OwnedFrame::Error(_)) => Err(Error::other(UNEXPECTED)),
    }
}

/// Converts an element of the reply to `SAGA.LIST`.
fn pending_saga(summary: &OwnedFrame) -> Result<PendingTransaction> {
    if let OwnedFrame::Array(fields) = summary
        && let Some(OwnedFrame::BulkString(name)) = fields.first()
    {
        return Ok(PendingTransaction::of_saga(&spell_name(name)));
    }
    Err(Error::other(UNEXPECTED))
}

/// Decides the saga that is listed as `name`.
async fn resolve_saga(client: &mut Client, name: &str, decision: Decision) -> Result<Answer> {
    let decision = match decision {
        Decision::Commit => "COMMIT",
        Decision::Abort => "ABORT",
    };
    let request = [b"SAGA.RESOLVE".as_slice(), &read_name(name), decision.as_bytes()];
    let count = number(&client.checked_request(&request).await?);
    count.map(|count| Answer::Found(count > 0)).ok_or_else(|| Error::other(UNEXPECTED))
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|error| Error::other(format!("{error}: {UNEXPECTED}")))
}

/// Converts an element of the reply to `LOCK.LIST`.
fn held_lock(lock: &OwnedFrame) -> Option<HeldLock> {
    let lossy_text = |frame: &OwnedFrame| Some(String::from_utf8_lossy(frame.as_bytes()?).into_owned());
    let request = |request| {
        let [session, token, limit, value, age, ..] = items(request)? else { return None };
        let [session, token, limit, age_ms] = [session, token, limit, age].map(number);
        Some(LockRequest { session, token, limit, value: lossy_text(value)?, age_ms })
    };

    let [name, holder_count, holders, waiter_count, waiters, ..] = items(lock)? else { return None };
    Some(HeldLock {
        name: lossy_text(name)?,
        holder_count: number(holder_count)?,
        holders: items(holders)?.iter().map(request).collect::<Option<_>>()?,
        waiter_count: number(waiter_count)?,
        waiters: items(waiters)?.iter().map(request).collect::<Option<_>>()?,
    })
}

/// The part of a lock that only a key has.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct KeyLease {
    pub(crate) database: u8,
    pub(crate) expires_in_ms: u64,
}

/// Finds up to [`MAX_LISTED_LOCKS`] keys that are locks. It scans every database, because `INFO` does not
/// tell which ones are empty.
pub(super) async fn list_key_locks(client: &mut Client, prefix: &str) -> Result<Vec<(HeldLock, KeyLease)>> {
    let pattern = prefix_pattern(prefix);
    let mut locks = Vec::new();

    for database in 0..DATABASES {
        client.checked_request(&["SELECT", &database.to_string()]).await?;

        let mut cursor = "0".to_owned();
        // Bounded by the caller's time limit.
        loop {
            let scan = ["SCAN", &cursor, "MATCH", &pattern, "TYPE", "string", "COUNT", SCAN_COUNT];
            let page = client.checked_request(&scan).await?;
            let Some([next, OwnedFrame::Array(names)]) = items(&page) else {
                return Err(Error::other(UNEXPECTED));
            };

            let names = Vec::from_iter(names.iter().filter_map(OwnedFrame::as_bytes));
            locks.extend(locks_among(client, database, &names).await?);
            if locks.len() >= MAX_LISTED_LOCKS {
                locks.truncate(MAX_LISTED_LOCKS);
                return Ok(locks);
            }

            cursor = text(next).ok_or_else(|| Error::other(UNEXPECTED))?;
            if cursor == "0" {
                break;
            }
        }
    }
    Ok(locks)
}

/// The glob pattern for the names that begin with `prefix`.
fn prefix_pattern(prefix: &str) -> String {
    let mut pattern = String::new();
    for character in prefix.chars() {
        if matches!(character, '*' | '?' | '[' | '\\') {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern + "*"
}

/// Selects the keys that have a fencing token and an expiry. A key that has vanished has neither. No value is
/// read, because it is the secret of the holder.
async fn locks_among(
    client: &mut Client,
    database: u8,
    names: &[&[u8]],
) -> Result<Vec<(HeldLock, KeyLease)>> {
    for name in names {
        client.send(&[b"FENCE".as_slice(), name]).await?;
        client.send(&[b"PTTL".as_slice(), name]).await?;
    }

    let mut locks = Vec::new();
    for name in names {
        let token = number(&client.checked_receive().await?);
        let expires_in_ms = number(&client.checked_receive().await?);
        if let (Some(token), Some(expires_in_ms)) = (token, expires_in_ms) {
            locks.push((key_lock(name, token), KeyLease { database, expires_in_ms }));
        }
    }
    Ok(locks)
}

fn key_lock(name: &[u8], token: u64) -> HeldLock {
    let holder =
        LockRequest { session: None, token: Some(token), limit: Some(1), value: String::new(), age_ms: None };
    HeldLock {
        name: String::from_utf8_lossy(name).into_owned(),
        holder_count: 1,
        holders: vec![holder],
        waiter_count: 0,
        waiters: Vec::new(),
    }
}

pub(crate) fn lock_request(
    Participant { session, token, limit, value, age, .. }: Participant,
) -> LockRequest {
    let age_ms = age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    LockRequest { session, token, limit, value, age_ms }
}
