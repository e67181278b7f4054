//! The requests of operators, as the commands of the lock server.

use super::UNEXPECTED;
use crate::cli::client::Client;
use crate::cli::endpoint::Endpoint;
use quorate::NodeId;
use quorate::cluster::{Operation, Role};
use quorate::saga::Decision;
use quorate_node::admin::{
    Answer, HeldLock, LockRequest, NOT_SHARDED, PendingTransaction, Request, leadership_name,
};
use quorate_server_client::Participant;
use redis_protocol::resp2::types::OwnedFrame;
use serde::de::DeserializeOwned;
use std::io::{Error, Result};

pub(super) async fn call(client: &mut Client, endpoint: &Endpoint, request: &Request) -> Result<Answer> {
    let id = |node: &NodeId| node.get().to_string();
    let (name, arguments) = match request {
        Request::Status => ("QUORATE.STATUS", vec!["ALL".into()]),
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
        Request::Transfer(node) => ("QUORATE.TRANSFER", vec![id(node)]),
        Request::BreakLock(name) => ("LOCK.BREAK", vec![name.clone()]),
        Request::Backup | Request::NextBlock => ("QUORATE.BACKUP", vec![]),
        Request::Locks(prefix) => return list_locks(endpoint, prefix).await.map(Answer::Locks),
        Request::Shards => return Ok(Answer::Done),
        Request::Drain(_) => return Err(Error::other(NOT_SHARDED)),
        Request::Transactions => ("SAGA.LIST", vec!["in-doubt".into()]),
        Request::ResolveSaga(name, Decision::Commit) => ("SAGA.RESOLVE", vec![name.clone(), "COMMIT".into()]),
        Request::ResolveSaga(name, Decision::Abort) => ("SAGA.RESOLVE", vec![name.clone(), "ABORT".into()]),
        Request::Resolve(..) | Request::ResolveHere(..) => {
            return Err(Error::other("this is a lock server, where only sagas can be in doubt"));
        }
    };

    let reply = client.checked_request(&[vec![name.to_owned()], arguments].concat()).await?;
    match (request, reply) {
        (Request::Status, OwnedFrame::BulkString(json)) => parse(&json).map(Answer::Status),
        (Request::Members, OwnedFrame::BulkString(json)) => parse(&json).map(Answer::Members),
        (Request::Transactions, OwnedFrame::Array(sagas)) => {
            sagas.iter().map(pending_saga).collect::<Result<_>>().map(Answer::Transactions)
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
        return Ok(PendingTransaction::of_saga(&String::from_utf8_lossy(name)));
    }
    Err(Error::other(UNEXPECTED))
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|error| Error::other(format!("{error}: {UNEXPECTED}")))
}

async fn list_locks(endpoint: &Endpoint, prefix: &str) -> Result<Vec<HeldLock>> {
    let node = endpoint.client().map_err(Error::other)?;
    let client = quorate_server_client::Client::connect_with(vec![node]).await.map_err(Error::other)?;
    let locks = client.locks(prefix).await.map_err(Error::other)?.into_iter().map(|lock| HeldLock {
        name: lock.name,
        holder_count: lock.holder_count,
        holders: lock.holders.into_iter().map(lock_request).collect(),
        waiter_count: lock.waiter_count,
        waiters: lock.waiters.into_iter().map(lock_request).collect(),
    });
    Ok(locks.collect())
}

pub(crate) fn lock_request(
    Participant { session, token, limit, value, age, .. }: Participant,
) -> LockRequest {
    let age_ms = age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    LockRequest { session, token, limit, value, age_ms }
}
