//! Commands that wait for elements of a list or of a sorted set, or for entries of streams.

use super::keyspace::commit;
use crate::command::script::ScriptCall;
use crate::command::{AnswerFormat, Awaited, ReplyFormat, StreamRead, Taking};
use crate::node::waits::{RECHECK_INTERVAL, Reader, Subscription, Topic};
use crate::node::{DISKS_FULL, Node, Unavailable};
use crate::resp::Value;
use futures_util::future::select_all;
use quorate_kv::keyspace::{
    CollectionCommand, Command, ListMove, OperationError, OperationReply, Query, Reply, StreamCommand,
    WriteOperation,
};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The topics that signal new elements or entries for a waiting client.
fn topics(awaited: &Awaited) -> Vec<Topic> {
    let (keys, reader) = match awaited {
        Awaited::Element(taking, call) => {
            // Lists and sorted sets use separate topics, because a new element wakes only one waiter of a
            // topic. With a shared topic, a push to a list could wake a `BZPOPMIN`, which finds nothing, and
            // leave a `BLPOP` asleep.
            let reader = if let Taking::Pop(CollectionCommand::SortedSet(_)) = taking {
                Reader::MemberTaker
            } else {
                Reader::Taker
            };
            (call.keys.iter().map(|name| call.database.key(name)).collect(), reader)
        }
        Awaited::Entries(read) => (vec![read.key.clone()], Reader::Observer),
    };
    keys.into_iter().map(|key| Topic::Key(key, reader.clone())).collect()
}

/// Executes a blocking command: retries it until it returns an element or entry, or until the time limit.
/// Sets `is_taking` during each attempt, so that the server does not interrupt the command while it removes
/// an element.
pub(crate) async fn execute(
    node: &Node,
    mut awaited: Awaited,
    limit: Option<Duration>,
    is_taking: &AtomicBool,
) -> Result<Value, Unavailable> {
    let ends_at = limit.map(|limit| node.timers.after(limit));
    let waits: Vec<_> = topics(&awaited).into_iter().map(|topic| node.waits.subscribe(topic)).collect();
    if let Awaited::Entries(read) = &mut awaited {
        begin_after_last(node, read).await?;
    }

    let mut has_waited = false;
    loop {
        is_taking.store(true, Ordering::Relaxed);
        let value = match &awaited {
            Awaited::Element(taking, call) => take_first(node, taking, call, &waits, has_waited).await?,
            Awaited::Entries(read) => read.value(node.query(read.query()).await?),
        };

        if !matches!(value, Value::Null | Value::NullArray) {
            return Ok(value);
        }
        if ends_at.is_some_and(|end| end <= node.timers.now()) {
            return Ok(Value::NullArray);
        }

        is_taking.store(false, Ordering::Relaxed);
        let recheck_at = node.timers.after(RECHECK_INTERVAL);
        let notified = select_all(waits.iter().map(|wait| wait.notified()));
        node.timers.timeout_at(ends_at.map_or(recheck_at, |end| end.min(recheck_at)), notified).await;
        has_waited = true;
    }
}

/// Replaces the ID `$` by the ID of the stream's current last entry.
async fn begin_after_last(node: &Node, read: &mut StreamRead) -> Result<(), Unavailable> {
    let StreamRead { key, id, .. } = read;
    if **id == *b"$" {
        let command = CollectionCommand::Stream(StreamCommand::LastId);
        let last_id_query = Query::Collection { key: key.clone(), command, arguments: Vec::new() };
        // An error for a key that is not a stream is ignored here, because the read that follows reports it.
        if let OperationReply::Value(Some(last_id)) = node.query(last_id_query).await? {
            *id = last_id;
        }
    }
    Ok(())
}

/// Removes an element from the first key that has one. Returns null if there is none. As in Redis, a client
/// that `has_waited` tries the keys in the order of their pushes, and skips keys that now hold another type.
async fn take_first(
    node: &Node,
    taking: &Taking,
    call: &ScriptCall,
    waits: &[Subscription],
    has_waited: bool,
) -> Result<Value, Unavailable> {
    let mut names = Vec::from_iter(call.keys.iter().zip(waits));
    if has_waited {
        names.sort_by_cached_key(|(_, wait)| wait.chosen_at().unwrap_or(u64::MAX));
    }

    for (name, _) in names {
        // The key is checked with a query before the pop, so that polling empty keys adds no entries to the
        // log.
        let key = call.database.key(name);
        let is_absent =
            node.query(Query::Exists { keys: vec![key.clone()] }).await? == OperationReply::Integer(0);
        if is_absent {
            continue;
        }

        let pop = match taking {
            Taking::Move(_) if node.refuses_data() => return Ok(Value::error(DISKS_FULL)),
            Taking::Move(list_move) => {
                let to = call.database.key(&list_move.to);
                let write = WriteOperation::Move(ListMove { from: key, to, ..list_move.clone() });
                let moved = commit(node, Command::Write(write)).await;
                return Ok(ReplyFormat::Single(AnswerFormat::Plain).value(moved));
            }
            Taking::Pop(command) => {
                WriteOperation::Collection { key, command: *command, arguments: Vec::new() }
            }
        };
        let Reply::Operation(popped) = commit(node, Command::Write(pop)).await? else {
            unreachable!("a write has one reply")
        };

        let is_skipped = has_waited && popped == OperationReply::Error(OperationError::WrongType);
        if !is_skipped && let Some(reply) = Taking::reply(name, popped) {
            return Ok(reply);
        }
    }
    Ok(Value::Null)
}
