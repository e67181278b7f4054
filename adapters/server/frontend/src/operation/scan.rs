//! Lists and deletes the keys of a database.

use super::keyspace::commit;
use crate::acl::Caller;
use crate::command::{Scan, ScanKind, refusal_error};
use crate::glob::{MAX_PATTERN_BYTES, Pattern};
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use quorate::cluster::Level;
use quorate_kv::keyspace::limits::REPLY_BYTES;
use quorate_kv::keyspace::{Blob, Command, Database, KeyScan, OperationReply, Query, Reply, WriteOperation};
use std::sync::Arc;

/// Number of keys that one query asks for.
const BATCH: u32 = 1_000;
/// Maximum number of queries for one `SCAN`, which may have to skip keys of other users or types.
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
            // A cursor is valid on all nodes, so it has to suit the first release while that may run.
            let whole_parts = node.cluster().level == Level::FIRST;
            let scan =
                KeyScan { kind, whole_parts, count: count.clamp(MIN_BATCH, BATCH), ..batches_of(database) };
            scan_page(node, scan, is_visible, cursor, count, pattern).await
        }
        ScanKind::All { pattern } => all_names(node, database, is_visible, &Pattern::new(&pattern)).await,
        ScanKind::Count => count(node, database).await,
        ScanKind::Delete { in_all_databases: false } => delete(node, [database]).await,
        ScanKind::Delete { in_all_databases: true } => delete(node, Database::all()).await,
    };
    result.unwrap_or_else(Value::from)
}

/// `SCAN`: returns the next cursor and some names.
async fn scan_page(
    node: &Node,
    scan: KeyScan,
    is_visible: impl Fn(&Blob) -> bool,
    mut cursor: u64,
    count: u32,
    pattern: Option<Blob>,
) -> Result<Value, Unavailable> {
    let mut names = Vec::new();
    for _ in 0..QUERIES {
        let (keys, next_cursor) = next_keys(node, scan, cursor).await?;
        names.extend(keys.iter().filter_map(|key| scan.database.name(key)).filter(&is_visible));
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
        let (keys, next_cursor) = next_keys(node, batches_of(database), cursor).await?;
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

/// `DBSIZE`.
async fn count(node: &Node, database: Database) -> Result<Value, Unavailable> {
    node.catch_up().await?;
    node.inspect_service(move |service, _| Value::integer(service.keyspace.len_of(database))).await
}

/// Deletes the keys batch by batch. This is not atomic: other clients can see a part of them deleted.
async fn delete(node: &Node, databases: impl IntoIterator<Item = Database>) -> Result<Value, Unavailable> {
    for database in databases {
        let mut cursor = 0;
        loop {
            let (keys, next_cursor) = next_keys(node, batches_of(database), cursor).await?;
            for keys in keys.chunks(BATCH as usize) {
                let delete = Command::Write(WriteOperation::Delete { keys: keys.to_vec() });
                if let Reply::Operation(OperationReply::Error(refused)) = commit(node, delete).await? {
                    return Ok(refusal_error(refused));
                }
            }
            cursor = next_cursor;
            if cursor == 0 {
                break;
            }
        }
    }
    Ok(Value::OK)
}

fn batches_of(database: Database) -> KeyScan {
    KeyScan { database, count: BATCH, ..KeyScan::default() }
}

/// Returns the keys of `scan` that start at `cursor`, and the next cursor, which is 0 after the last key.
async fn next_keys(node: &Node, scan: KeyScan, cursor: u64) -> Result<(Vec<Blob>, u64), Unavailable> {
    let Ok(cursor) = u32::try_from(cursor) else { return Ok((Vec::new(), 0)) };

    match node.query(Query::Scan(KeyScan { cursor, ..scan })).await? {
        OperationReply::Keys { keys, next } => Ok((keys, next.map_or(0, u64::from))),
        // The keyspace has refused the query, because the keys at one cursor do not fit into a reply.
        _ => Err(Unavailable::Busy),
    }
}
