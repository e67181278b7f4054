//! `quorate export` and `quorate import`: keys and values as lines of JSON.

use crate::cli::admin::Admin;
use crate::cli::arguments::{ExportArgs, ImportArgs};
use crate::cli::client::{Client, DATABASES, is_error, items, number, text};
use crate::cli::error::BoxError;
use crate::cli::output::{Format, Output};
use quorate_kv::keyspace::parts;
use quorate_node::input::text;
use quorate_server::ExportedKey;
use redis_protocol::resp2::types::{OwnedFrame, Resp2Frame};
use serde_json::json;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Stdout, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Number of keys that are read or written in one pipeline. Their requests fit into a connection's buffers.
const BATCH: usize = 32;
/// Maximum length of an input line. It suffices for a key and a value that consist of control characters,
/// which JSON escapes.
const MAX_LINE_BYTES: u64 = 4 << 20;
/// Maximum number of attempts at a write that a busy node refuses.
const MAX_ATTEMPTS: usize = 100;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of requests in a transaction that adds elements to a collection, and maximum number of
/// elements in one request. The number is even, so that a field is never separated from its value.
const MAX_ADDED: usize = 1000;
/// Maximum length of a value for `RESTORE`.
const MAX_VALUE_BYTES: usize = 512 << 10;
/// Maximum number of times that the export of a collection restarts because the collection has changed.
const MAX_RESTARTS: usize = 3;

type Request = Vec<Vec<u8>>;

/// The requests that import one line of the input.
enum Entry {
    /// One request, which can be pipelined with those of other lines.
    Key(Request),
    /// Requests that add elements to a collection. They must be sent after the requests of the previous line
    /// have completed.
    Elements(Vec<Request>),
}

/// Writes keys to standard output.
struct Printer {
    lines: BufWriter<Stdout>,
    format: Format,
}

impl Printer {
    fn new(Output { format }: Output) -> io::Result<Self> {
        let mut lines = BufWriter::new(io::stdout());
        if format == Format::Table {
            writeln!(lines, "db  {:<30}  value", "key")?;
        }
        Ok(Self { lines, format })
    }

    fn print(&mut self, exported: &ExportedKey) -> Result<(), BoxError> {
        let ExportedKey { database, key, value, dump, continues, .. } = exported;
        match self.format {
            Format::Json => writeln!(self.lines, "{}", serde_json::to_string(exported)?)?,
            Format::Table if *continues => {}
            Format::Table => {
                let key = key.escape_ascii().to_string();
                let value = if *dump { b"(collection)".as_slice() } else { value };
                writeln!(self.lines, "{database:>2}  {key:<30}  {}", value.escape_ascii())?;
            }
        }
        Ok(())
    }
}

/// Prints all keys.
pub(crate) async fn export(ExportArgs { nodes, output }: &ExportArgs) -> Result<(), BoxError> {
    let mut client = Admin::connect_any(&nodes.endpoints()?).await?.into_client()?;
    let mut output = Printer::new(*output)?;
    for database in 0..DATABASES {
        reply(client.request(&["SELECT", &database.to_string()]).await?)?;
        let mut cursor = "0".to_owned();
        loop {
            let scanned = reply(client.request(&["SCAN", &cursor, "COUNT", "100"]).await?)?;
            let Some([next, keys]) = items(&scanned) else { return Err("unexpected reply to SCAN".into()) };
            let keys: Vec<_> =
                items(keys).unwrap_or_default().iter().filter_map(OwnedFrame::as_bytes).collect();
            for keys in keys.chunks(BATCH) {
                print_values(&mut client, database, keys, &mut output).await?;
            }

            cursor = text(next).ok_or("unexpected reply to SCAN")?;
            if cursor == "0" {
                break;
            }
        }
    }
    Ok(output.lines.flush()?)
}

/// Reads the values and expiry times of a batch of keys, and prints a line for each key. A collection is
/// read with `DUMP`, and printed as several lines if it is too large for one reply.
async fn print_values(
    client: &mut Client,
    database: u8,
    keys: &[&[u8]],
    output: &mut Printer,
) -> Result<(), BoxError> {
    for key in keys {
        client.send(&[b"GET".as_slice(), *key]).await?;
        client.send(&[b"PTTL".as_slice(), *key]).await?;
    }
    let mut received = Vec::new();
    for key in keys {
        received.push((*key, client.receive().await?, client.receive().await?));
    }

    for (key, mut value, ttl) in received {
        let is_collection = is_error(&value, "WRONGTYPE");
        if is_collection {
            value = client.request(&[b"DUMP".as_slice(), key]).await?;
        }
        // `DUMP` refuses a collection that is too large for one `RESTORE`.
        let is_large = is_collection && is_error(&value, "ERR");
        let value = match value {
            OwnedFrame::BulkString(value) => value,
            _ if is_large => Vec::new(),
            // The key has expired or was deleted.
            absent => match reply(absent)? {
                OwnedFrame::Null => continue,
                _ => return Err("unexpected reply to DUMP".into()),
            },
        };

        let expires_at = match reply(ttl)? {
            OwnedFrame::Integer(-1) => None,
            OwnedFrame::Integer(ttl @ 0..) => Some(unix_millis().saturating_add_signed(ttl)),
            _ => continue,
        };

        let exported = ExportedKey {
            database,
            key: key.to_vec(),
            value,
            dump: is_collection,
            continues: false,
            expires_at,
        };
        if is_large {
            print_elements(client, exported, output).await?;
        } else {
            output.print(&exported)?;
        }
    }
    Ok(())
}

/// Prints a large collection as several lines. If the collection changes meanwhile, the output restarts from
/// the first element. An import then replaces the elements of the earlier lines with those of the later
/// lines.
async fn print_elements(
    client: &mut Client,
    mut key: ExportedKey,
    output: &mut Printer,
) -> Result<(), BoxError> {
    let mut position = 0;
    let mut first_revision = None;
    let mut restarts = 0;
    loop {
        let from = position.to_string();
        let dumped =
            reply(client.request(&[b"DUMP".as_slice(), &key.key[..], b"FROM", from.as_bytes()]).await?)?;
        let Some([next, revision, OwnedFrame::BulkString(value)]) = items(&dumped) else {
            // The key was deleted meanwhile. Print it as expired, so that an import deletes the elements that
            // were already printed.
            key.expires_at = Some(0);
            return output.print(&key);
        };
        let next = number(next).ok_or("unexpected reply to DUMP")?;
        let revision = number(revision);

        if position == 0 {
            first_revision = revision;
        } else if revision != first_revision && restarts < MAX_RESTARTS {
            position = 0;
            restarts += 1;
            continue;
        }

        key.value = value.clone();
        key.continues = position > 0;
        output.print(&key)?;
        position = next;
        if position == 0 {
            break;
        }
    }

    if restarts == MAX_RESTARTS {
        let name = key.key.escape_ascii();
        eprintln!(
            "quorate: '{name}' changed all the time while it was exported, so elements may be \
             missing or repeated"
        );
    }
    Ok(())
}

/// Writes the keys in a file, or on standard input.
pub(crate) async fn import(ImportArgs { file, nodes, output }: &ImportArgs) -> Result<(), BoxError> {
    let mut input: Box<dyn BufRead> = match file {
        Some(file) => {
            let opened =
                File::open(file).map_err(|error| format!("cannot open {}: {error}", file.display()))?;
            Box::new(BufReader::new(text::decode(opened)))
        }
        None => Box::new(BufReader::new(text::decode(io::stdin().lock()))),
    };
    let mut client = Admin::connect_any(&nodes.endpoints_for_change()?).await?.into_client()?;

    let mut line_number = 0_u64;
    let mut written_keys = 0;
    let mut selected_database = 0;
    // The batch of requests that are not sent yet, and the number of its first line.
    let mut requests = Vec::new();
    let mut first_batch_line = 1;
    loop {
        let entry = next_entry(&mut input, &mut line_number);
        let joins_batch = match &entry {
            // Refused requests are retried after the others, which would reorder two writes to one key. So a
            // batch has each key once.
            Ok(Some((database, Entry::Key(request)))) => {
                let is_new = requests.iter().all(|batched: &Request| batched.get(1) != request.get(1));
                *database == selected_database && requests.len() < BATCH && is_new
            }
            _ => false,
        };
        // An invalid line also flushes the batch, so that all lines before it are written.
        if !joins_batch {
            write(&mut client, &requests).await.map_err(|error| {
                format!(
                    "{error}; of the lines from {first_batch_line} to {}, some were not written",
                    line_number - 1
                )
            })?;
            written_keys += requests.len();
            requests.clear();
            first_batch_line = line_number;
        }

        let entry = entry
            .map_err(|error| format!("line {line_number}: {error}; all lines before it were written"))?;
        let Some((database, entry)) = entry else { break };
        if database != selected_database {
            reply(client.request(&["SELECT", &database.to_string()]).await?)?;
            selected_database = database;
        }

        match entry {
            Entry::Key(request) => requests.push(request),
            Entry::Elements(additions) => {
                for transaction in additions.chunks(MAX_ADDED) {
                    let written = write_at_once(&mut client, transaction).await;
                    written
                        .map_err(|error| format!("{error}; line {line_number} was not written completely"))?;
                }
            }
        }
    }

    output.print(format!("{written_keys} keys written"), &json!({ "keys": written_keys }));
    Ok(())
}

/// Reads the next line that is not blank, and counts all lines in `line_number`. Returns `None` at the end.
fn next_entry(input: &mut impl BufRead, line_number: &mut u64) -> Result<Option<(u8, Entry)>, BoxError> {
    loop {
        *line_number += 1;
        let mut line = Vec::new();
        if input.take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        let line = text::to_string(line)?;
        if !line.trim().is_empty() {
            return parse(&line).map(Some);
        }
    }
}

/// Parses one exported line. Returns the number of its database, and the requests that import the key. A key
/// that has expired since the export is deleted.
fn parse(line: &str) -> Result<(u8, Entry), BoxError> {
    let ExportedKey { database, key, value, dump, continues, expires_at } = serde_json::from_str(line)?;
    let delete = vec![b"DEL".to_vec(), key.clone()];
    let request = match expires_at {
        Some(expiry) if expiry <= unix_millis() => delete,
        // `RESTORE` cannot append to a collection, and limits the size of its value. So the elements of a
        // continuation line or of a large dump are added with ordinary commands.
        expiry if continues || (dump && value.len() > MAX_VALUE_BYTES) => {
            let added = add_elements(&key, &value).ok_or("the value is no collection")?;
            let mut requests = if continues { Vec::new() } else { vec![delete] };
            requests.extend(added);
            // If the key has expired since the previous line, this last request deletes the elements.
            if let Some(expiry) = expiry {
                requests.push(vec![b"PEXPIREAT".to_vec(), key, expiry.to_string().into_bytes()]);
            }
            return Ok((database, Entry::Elements(requests)));
        }
        expiry if dump => {
            let expiry = expiry.unwrap_or(0).to_string().into_bytes();
            vec![b"RESTORE".to_vec(), key, expiry, value, b"REPLACE".to_vec(), b"ABSTTL".to_vec()]
        }
        Some(expiry) => {
            vec![b"SET".to_vec(), key, value, b"PXAT".to_vec(), expiry.to_string().into_bytes()]
        }
        None => vec![b"SET".to_vec(), key, value],
    };
    Ok((database, Entry::Key(request)))
}

/// The requests that add the elements of a dumped collection to a key. `None` if it is malformed.
fn add_elements(key: &[u8], dump: &[u8]) -> Option<Vec<Request>> {
    let (kind, encoded) = dump.split_first()?;
    let mut elements: Vec<_> = parts(encoded).map(<[u8]>::to_vec).collect();

    // The first byte of a dump is the type: 1 for a hash, 2 a list, 3 a set, 4 a sorted set, 5 a stream.
    let command = match kind {
        1 => "HSET",
        2 => "RPUSH",
        3 => "SADD",
        4 => {
            // `ZADD` takes the score as text, and before the member.
            for [member, score] in elements.as_chunks_mut().0 {
                *score = format!("{:e}", f64::from_le_bytes(score.as_slice().try_into().ok()?)).into();
                std::mem::swap(member, score);
            }
            "ZADD"
        }
        5 => {
            let add = |[id, fields]: &[Vec<u8>; 2]| {
                let id = u128::from_le_bytes(id.as_slice().try_into().ok()?);
                let id = format!("{}-{}", id >> 64, id as u64).into_bytes();
                let fields = parts(fields).map(<[u8]>::to_vec);
                Some([b"XADD".to_vec(), key.to_vec(), id].into_iter().chain(fields).collect())
            };
            // Skip the first part, which holds the last ID of the stream and is not an entry.
            return elements.get(1..)?.as_chunks().0.iter().map(add).collect();
        }
        _ => return None,
    };

    let request = |added: &[Vec<u8>]| [&[command.into(), key.to_vec()], added].concat();
    Some(elements.chunks(MAX_ADDED).map(request).collect())
}

/// Sends all requests in a pipeline, and retries those that a busy node refuses.
async fn write(client: &mut Client, requests: &[Vec<Vec<u8>>]) -> Result<(), BoxError> {
    let mut pending: Vec<_> = requests.iter().collect();
    for _ in 0..MAX_ATTEMPTS {
        for request in &pending {
            client.send(request).await?;
        }

        let mut refused = Vec::new();
        for request in pending {
            let frame = client.receive().await?;
            if is_error(&frame, "TRYAGAIN") {
                refused.push(request);
            } else {
                reply(frame)?;
            }
        }
        if refused.is_empty() {
            return Ok(());
        }

        pending = refused;
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Err("the node is busy".into())
}

/// Executes all requests in a transaction. Tries again if a busy node refuses it.
async fn write_at_once(client: &mut Client, requests: &[Request]) -> Result<(), BoxError> {
    for _ in 0..MAX_ATTEMPTS {
        client.send(&["MULTI"]).await?;
        for request in requests {
            client.send(request).await?;
        }
        client.send(&["EXEC"]).await?;

        // Consume the replies to `MULTI` and to each queued request. The reply to `EXEC` follows them.
        for _ in 0..=requests.len() {
            reply(client.receive().await?)?;
        }
        match client.receive().await? {
            OwnedFrame::Array(replies) => {
                for frame in replies {
                    reply(frame)?;
                }
                return Ok(());
            }
            frame if is_error(&frame, "TRYAGAIN") => tokio::time::sleep(RETRY_DELAY).await,
            frame => return reply(frame).map(drop),
        }
    }
    Err("the node is busy".into())
}

/// Turns an error reply into an error.
fn reply(frame: OwnedFrame) -> Result<OwnedFrame, BoxError> {
    match frame {
        OwnedFrame::Error(error) => Err(error.into()),
        frame => Ok(frame),
    }
}

fn unix_millis() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str) -> Vec<Vec<String>> {
        let requests = match parse(line).expect("a valid line").1 {
            Entry::Key(request) => vec![request],
            Entry::Elements(requests) => requests,
        };
        let text = |part: &Vec<u8>| String::from_utf8_lossy(part).into_owned();
        requests.iter().map(|request| request.iter().map(text).collect()).collect()
    }

    #[test]
    fn collection_is_restored() {
        let restored = texts(r#"{"key":"key","value":"bytes","dump":true}"#);
        assert_eq!(restored, [["RESTORE", "key", "0", "bytes", "REPLACE", "ABSTTL"]]);
    }

    #[test]
    fn expired_key_is_deleted() {
        assert_eq!(texts(r#"{"key":"key","value":"old","expires_at":1}"#), [["DEL", "key"]]);
    }

    #[test]
    fn elements_are_added_and_expire() {
        let line = concat!(
            r#"{"key":"key","value":"\u0002\u0001\u0000\u0000\u0000a","#,
            r#""dump":true,"continues":true,"expires_at":"#
        );
        let added = texts(&format!("{line}9999999999999}}"));
        assert_eq!(added, [["RPUSH", "key", "a"], ["PEXPIREAT", "key", "9999999999999"]]);
        assert!(parse(r#"{"key":"key","value":"text","continues":true}"#).is_err());
    }
}
