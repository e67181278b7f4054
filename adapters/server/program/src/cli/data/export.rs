//! `quorate export`: keys and values as lines of JSON.

use crate::cli::admin::Admin;
use crate::cli::arguments::ExportArgs;
use crate::cli::client::{Client, DATABASES, is_error, items, number, text};
use crate::cli::error::BoxError;
use crate::cli::escape::{escape, escape_bytes};
use crate::cli::output::{Format, Output};
use quorate_server::ExportedKey;
use redis_protocol::resp2::types::{OwnedFrame, Resp2Frame};
use std::io::{self, BufWriter, Stdout, Write};
use std::time::{SystemTime, UNIX_EPOCH};

/// Number of keys that are read in one pipeline. Their requests fit into a connection's buffers.
const BATCH: usize = 32;
/// Maximum number of times that the export of a collection restarts because the collection has changed.
const MAX_RESTARTS: usize = 3;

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
            Format::Json => writeln!(self.lines, "{}", escape(serde_json::to_string(exported)?))?,
            Format::Table if *continues => {}
            Format::Table => {
                let key = escape_bytes(key);
                let value = if *dump { b"(collection)".as_slice() } else { value };
                writeln!(self.lines, "{database:>2}  {key:<30}  {}", escape_bytes(value))?;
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
            // The key was deleted meanwhile. Print it as expired, so that an import skips the elements that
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
        let name = escape_bytes(&key.key);
        eprintln!(
            "quorate: '{name}' changed all the time while it was exported, so elements may be \
             missing or repeated"
        );
    }
    Ok(())
}

pub(super) fn reply(frame: OwnedFrame) -> Result<OwnedFrame, BoxError> {
    match frame {
        OwnedFrame::Error(error) => Err(error.into()),
        frame => Ok(frame),
    }
}

pub(super) fn unix_millis() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}
