//! Lists and deletes the keys of a database.

use super::keyspace::commit;
use crate::acl::Caller;
use crate::command::{Scan, ScanKind, refusal_error};
use crate::glob::{MAX_PATTERN_BYTES, Pattern};
use crate::node::{Database, Node, Unavailable};
use crate::resp::Value;
use quorate_kv::keyspace::limits::REPLY_BYTES;
use quorate_kv::keyspace::{Blob, Command, OperationReply, Query, Reply, ValueKind, WriteOperation};
use std::sync::Arc;

/// Number of keys that one query asks for.
const BATCH: u32 = 1_000;
/// Maximum number of queries for one `SCAN`, which may have to skip the keys of other databases and of the
/// cluster.
const QUERIES: usize = 16;
/// Minimum number of keys that a query for `SCAN` reads. Reading fewer would make an empty first reply more
/// likely, which some client libraries mistake for an empty database.
const MIN_BATCH: u32 = 100;

/// Executes a command that goes through the keys.
///
/// The reply includes only keys that the caller may use.
pub(crate) async fn execute(
    node: &Node,
    Scan { database, kind }: Scan,
    caller: Option<Arc<Caller>>,
) -> Value {
    if kind.pattern_len() > MAX_PATTERN_BYTES {
        return Value::error(format!("ERR the pattern is longer than {MAX_PATTERN_BYTES} bytes"));
    }

    let is_visible = |name: &Blob| caller.as_ref().is_some_and(|caller| caller.sees(name));
    let result = match kind {
        ScanKind::Some { cursor, count, pattern, kind } => {
            scan_page(node, database, is_visible, cursor, count, pattern, kind).await
        }
        ScanKind::All { pattern } => all_names(node, database, is_visible, &Pattern::new(&pattern)).await,
        ScanKind::Count => count(node, database).await,
        ScanKind::Delete { in_all_databases: false } => delete(node, |key| database.contains(key)).await,
        ScanKind::Delete { in_all_databases: true } => {
            delete(node, |key| Database::find(key).is_some()).await
        }
    };
    result.unwrap_or_else(Value::from)
}

/// `SCAN`: returns the next cursor and some names.
async fn scan_page(
    node: &Node,
    database: Database,
    is_visible: impl Fn(&Blob) -> bool,
    mut cursor: u64,
    count: u32,
    pattern: Option<Blob>,
    kind: Option<ValueKind>,
) -> Result<Value, Unavailable> {
    let mut names = Vec::new();
    for _ in 0..QUERIES {
        let (keys, next_cursor) = next_keys(node, cursor, count.clamp(MIN_BATCH, BATCH), kind).await?;
        names.extend(keys.iter().filter_map(|key| database.name(key)).filter(&is_visible));
        cursor = next_cursor;
        if cursor == 0 || names.len() >= count as usize {
            break;
        }
    }

    if let Some(pattern) = pattern.as_deref().map(Pattern::new) {
        names.retain(|name| pattern.is_match(name));
    }
    let names = names.into_iter().map(Value::Bulk).collect();
    Ok(Value::Array(vec![Value::text(&cursor.to_string()), Value::Array(names)]))
}

/// `KEYS`.
async fn all_names(
    node: &Node,
    database: Database,
    is_visible: impl Fn(&Blob) -> bool,
    pattern: &Pattern,
) -> Result<Value, Unavailable> {
    let mut names = Vec::new();
    let mut bytes = 0;
    let mut cursor = 0;
    loop {
        let (keys, next_cursor) = next_keys(node, cursor, BATCH, None).await?;
        let matching = keys
            .iter()
            .filter_map(|key| database.name(key))
            .filter(|name| pattern.is_match(name) && is_visible(name));
        for name in matching.map(Value::Bulk) {
            bytes += name.weight();
            names.push(name);
        }
        cursor = next_cursor;
        if bytes > REPLY_BYTES {
            return Ok(Value::error("ERR too many keys for one reply: use SCAN"));
        }
        if cursor == 0 {
            return Ok(Value::Array(names));
        }
    }
}

/// `DBSIZE`: counts the keys of a database by scanning the keyspace.
async fn count(node: &Node, database: Database) -> Result<Value, Unavailable> {
    let mut key_count = 0;
    let mut cursor = 0;
    loop {
        let (keys, next_cursor) = next_keys(node, cursor, BATCH, None).await?;
        key_count += keys.iter().filter(|key| database.contains(key)).count();
        cursor = next_cursor;
        if cursor == 0 {
            return Ok(Value::integer(key_count as u64));
        }
    }
}

/// Deletes the keys batch by batch. This is not atomic: other clients can see a part of them deleted.
async fn delete(node: &Node, is_selected: impl Fn(&Blob) -> bool) -> Result<Value, Unavailable> {
    let mut cursor = 0;
    loop {
        let (mut keys, next_cursor) = next_keys(node, cursor, BATCH, None).await?;
        keys.retain(&is_selected);
        for keys in keys.chunks(BATCH as usize) {
            let delete = Command::Write(WriteOperation::Delete { keys: keys.to_vec() });
            if let Reply::Operation(OperationReply::Error(refused)) = commit(node, delete).await? {
                return Ok(refusal_error(refused));
            }
        }
        cursor = next_cursor;
        if cursor == 0 {
            return Ok(Value::OK);
        }
    }
}

/// Returns about `count` keys starting at `cursor`, and the next cursor, which is 0 after the last key.
async fn next_keys(
    node: &Node,
    cursor: u64,
    count: u32,
    kind: Option<ValueKind>,
) -> Result<(Vec<Blob>, u64), Unavailable> {
    let Ok(part) = u32::try_from(cursor) else { return Ok((Vec::new(), 0)) };

    match node.query(Query::Scan { part, count, kind }).await? {
        OperationReply::Keys { keys, next } => Ok((keys, next.map_or(0, u64::from))),
        // The keyspace has refused the query, because the keys at one cursor do not fit into a reply.
        _ => Err(Unavailable::Busy),
    }
}
