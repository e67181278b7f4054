//! `quorate import`: writes the keys of an export.
//!
//! The whole input is checked before the first write. A key that exists is replaced only on request, because
//! it may be a lock that a client holds.

use super::export::{reply, unix_millis};
use crate::cli::admin::Admin;
use crate::cli::arguments::ImportArgs;
use crate::cli::client::{Client, DATABASES, is_error};
use crate::cli::error::BoxError;
use crate::cli::escape::escape_bytes;
use quorate_frontend::is_valid_dump;
use quorate_kv::keyspace::limits::{KEY_BYTES, VALUE_BYTES};
use quorate_kv::keyspace::parts;
use quorate_node::input::text;
use quorate_server::ExportedKey;
use quorate_tokio::backup::open_blocks;
use redis_protocol::resp2::types::OwnedFrame;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::time::Duration;

/// Maximum length of an input line. It suffices for a key and a value that consist of control characters,
/// which JSON escapes.
const MAX_LINE_BYTES: u64 = 4 << 20;
/// The values of `expires_at` that are taken for Unix times in another unit than milliseconds.
const OTHER_UNITS: [(&str, Range<u64>); 3] = [
    // From 2001 to 5138. In milliseconds, these times are before 1974.
    ("seconds", 1_000_000_000..100_000_000_000),
    // From 2010 to 2200. In milliseconds, these times are 40,000 to 230,000 years away. The range is narrow
    // because an export can have such a time. It omits what programs use for "never": a row of nines, 2^53,
    // and the longest lifetime of a key.
    ("microseconds", 1_262_304_000_000_000..7_258_118_400_000_000),
    // The same years. No key lives that long, so no export has such a time.
    ("nanoseconds", 1_262_304_000_000_000_000..7_258_118_400_000_000_000),
];

/// Limits of a transaction that writes several keys.
const BATCH_REQUESTS: usize = 128;
const BATCH_BYTES: usize = 256 << 10;
/// Maximum number of attempts at a transaction that a busy node refuses, or that another client disturbs.
const MAX_ATTEMPTS: usize = 100;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of requests in a transaction that adds elements to a collection, and maximum number of
/// elements in one request. The number is even, so that a field is never separated from its value.
const MAX_ADDED: usize = 1000;

/// While a collection is written in several transactions, a key with this suffix marks it as incomplete.
const MARK_SUFFIX: &[u8] = b".quorate-import";

type Request = Vec<Vec<u8>>;
type Transaction = Vec<Request>;
/// The lines of each key, by database and name. Only a large collection has several.
type Input = BTreeMap<(u8, Vec<u8>), Vec<ExportedKey>>;

struct KeyWrites {
    key: Vec<u8>,
    /// The requests that create or replace the key.
    first: Transaction,
    /// The further elements of a large collection.
    rest: Vec<Transaction>,
}

/// What has become of the keys in the input.
#[derive(Debug, Default, Serialize)]
struct Counts {
    #[serde(rename = "keys")]
    written: usize,
    existing: usize,
    /// Names that a session holds as locks.
    locked: usize,
    expired: usize,
}

struct Importer {
    client: Client,
    replaces: bool,
    counts: Counts,
}

/// Writes the keys in a file, or on standard input.
pub(crate) async fn run(ImportArgs { file, replace, nodes, output }: &ImportArgs) -> Result<(), BoxError> {
    let endpoints = nodes.endpoints_for_change()?;
    let input = match file {
        Some(file) => {
            let opened =
                File::open(file).map_err(|error| format!("cannot open {}: {error}", file.display()))?;
            read(opened)?
        }
        None => read(io::stdin().lock())?,
    };

    let client = Admin::connect_any(&endpoints).await?.into_client()?;
    let mut importer = Importer { client, replaces: *replace, counts: Counts::default() };
    let imported = importer.write_all(input).await;

    let counts = importer.counts;
    imported.map_err(|error| format!("{error}; the import is incomplete: {counts}"))?;
    output.print(counts.to_string(), &serde_json::to_value(&counts)?);
    Ok(())
}

/// Reads and checks all lines. Of several values for one key, the last one counts.
fn read(source: impl Read) -> Result<Input, String> {
    let mut source = BufReader::new(source);
    if source.fill_buf().is_ok_and(resembles_backup) {
        return Err("the input looks like a backup, not an export; `quorate restore` reads backups".into());
    }

    let mut lines = BufReader::new(text::decode(source));
    let mut input = Input::new();
    for number in 1_u64.. {
        let refusal = |error: BoxError| format!("line {number}: {error}; nothing was written");

        let mut line = Vec::new();
        let read = lines.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line);
        if read.map_err(|error| refusal(error.into()))? == 0 {
            break;
        }
        add_line(&mut input, line).map_err(refusal)?;
    }
    Ok(input)
}

/// Returns true if a plain or an encrypted backup begins with these bytes.
fn resembles_backup(first_bytes: &[u8]) -> bool {
    let error = open_blocks(first_bytes, None).err();
    !first_bytes.is_empty() && error.is_none_or(|error| error.kind() == io::ErrorKind::InvalidInput)
}

fn add_line(input: &mut Input, line: Vec<u8>) -> Result<(), BoxError> {
    let line = text::to_string(line)?;
    if line.trim().is_empty() {
        return Ok(());
    }

    // The parser sees only this line, so its own number for it would mislead.
    let line: ExportedKey = serde_json::from_str(line.trim_end()).map_err(|error| {
        let error = error.to_string().replace("at line 1 column", "in column");
        format!("{error}; write one object of JSON on each line, as `quorate export` does")
    })?;
    if line.database >= DATABASES {
        return Err(
            format!("there is no database {}; the last one is {}", line.database, DATABASES - 1).into()
        );
    }
    if line.key.len() > KEY_BYTES || (!line.dump && line.value.len() > VALUE_BYTES) {
        return Err(format!("a key has at most {KEY_BYTES} bytes, and its value {VALUE_BYTES}").into());
    }
    line.expires_at.map_or(Ok(()), check_expiry)?;

    let lines = input.entry((line.database, line.key.clone())).or_default();
    if !line.continues {
        lines.clear();
    } else if lines.is_empty() {
        return Err("it continues a collection whose first line is missing; import them together".into());
    }

    // An export marks a collection that was deleted meanwhile with an expired line, which has no elements.
    if line.expires_at != Some(0) {
        transactions(&line)?;
        check_dump(&line, lines.first())?;
    }
    lines.push(line);
    Ok(())
}

fn check_expiry(time: u64) -> Result<(), String> {
    let cause = match OTHER_UNITS.iter().find(|(_, times)| times.contains(&time)) {
        Some((unit, _)) => format!("a time in {unit}"),
        None if i64::try_from(time).is_err() => "too large".to_owned(),
        None => return Ok(()),
    };
    Err(format!("`expires_at` is {time}, {cause}; write it in milliseconds, or omit it to keep the key"))
}

/// Checks that the node will accept the dump in a line, if it has one. `first` is the line that it continues.
fn check_dump(line: &ExportedKey, first: Option<&ExportedKey>) -> Result<(), &'static str> {
    if first.is_some_and(|first| !first.dump || first.value.first() != line.value.first()) {
        return Err("it continues a value of another type; keep the lines as `quorate export` wrote them");
    }

    // The last line of a collection that shrank during its export may have only the type.
    let is_empty_rest = line.continues && line.value.len() == 1;
    if (line.dump || line.continues) && !is_empty_rest && !is_valid_dump(&line.value) {
        return Err("the value is no dump that `quorate export` writes; for a string, omit `dump`");
    }
    Ok(())
}

fn transactions(line: &ExportedKey) -> Result<Vec<Transaction>, BoxError> {
    let ExportedKey { key, value, dump, continues, expires_at, .. } = line;
    let expiry = expires_at.map(|time| time.to_string().into_bytes());
    let request = |command: &str, arguments: &[&[u8]]| {
        Request::from_iter([command.as_bytes(), key].iter().chain(arguments).map(|part| part.to_vec()))
    };

    // `RESTORE` cannot append to a collection, and limits the size of its value. So the elements of a
    // continuation line or of a large dump are added with ordinary commands.
    if *continues || (*dump && value.len() > VALUE_BYTES) {
        let mut requests = if *continues { Vec::new() } else { vec![request("DEL", &[])] };
        requests.extend(add_elements(key, value).ok_or("the value is no collection")?);
        // If the key has expired since the previous line, this last request deletes the elements.
        requests.extend(expiry.map(|expiry| request("PEXPIREAT", &[&expiry])));
        // One place stays free for the mark of an incomplete collection.
        return Ok(requests.chunks(MAX_ADDED - 1).map(<[Request]>::to_vec).collect());
    }

    let request = match expiry.as_deref() {
        expiry if *dump => request("RESTORE", &[expiry.unwrap_or(b"0"), value, b"REPLACE", b"ABSTTL"]),
        Some(expiry) => request("SET", &[value, b"PXAT", expiry]),
        None => request("SET", &[value]),
    };
    Ok(vec![vec![request]])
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

impl KeyWrites {
    fn new(key: Vec<u8>, lines: &[ExportedKey]) -> Result<Self, BoxError> {
        let mut rest = Vec::new();
        for line in lines {
            rest.extend(transactions(line)?);
        }
        let mut first = rest.remove(0);

        if let Some(last) = rest.last_mut() {
            first.push(vec![b"SET".to_vec(), mark_of(&key), key.clone()]);
            last.push(vec![b"DEL".to_vec(), mark_of(&key)]);
        }
        Ok(Self { key, first, rest })
    }
}

/// The key that marks a collection as incomplete. Long names can share one, so its value is the whole name.
fn mark_of(key: &[u8]) -> Vec<u8> {
    [&key[..key.len().min(KEY_BYTES - MARK_SUFFIX.len())], MARK_SUFFIX].concat()
}

/// Returns true if these keys can be created in one transaction.
fn fits<'k>(keys: impl Iterator<Item = &'k KeyWrites> + Clone) -> bool {
    let requests = keys.flat_map(|writes| &writes.first);
    requests.clone().count() <= BATCH_REQUESTS
        && requests.flatten().map(Vec::len).sum::<usize>() <= BATCH_BYTES
}

impl Importer {
    async fn write_all(&mut self, input: Input) -> Result<(), BoxError> {
        let mut selected_database = 0;
        let mut batch = Vec::new();

        for ((database, key), lines) in input {
            // A write with an expiry in the past would delete the key.
            if lines.last().and_then(|line| line.expires_at).is_some_and(|time| time <= unix_millis()) {
                self.counts.expired += 1;
                continue;
            }

            let writes = KeyWrites::new(key, &lines)?;
            if database != selected_database || !fits(batch.iter().chain([&writes])) {
                self.write_batch(std::mem::take(&mut batch)).await?;
            }
            if database != selected_database {
                reply(self.client.request(&["SELECT", &database.to_string()]).await?)?;
                selected_database = database;
            }
            if !writes.rest.is_empty() {
                self.delete_if_incomplete(&writes.key).await?;
            }
            batch.push(writes);
        }
        self.write_batch(batch).await
    }

    /// Deletes what an interrupted import has left of a collection, which would otherwise be skipped.
    async fn delete_if_incomplete(&mut self, key: &[u8]) -> Result<(), BoxError> {
        let mark = mark_of(key);
        let marked = reply(self.client.request(&[b"GET".as_slice(), &mark]).await?)?;
        if marked != OwnedFrame::BulkString(key.to_vec()) {
            return Ok(());
        }
        check(replies(self.execute_until_accepted(&[vec![b"DEL".to_vec(), key.to_vec(), mark]]).await?)?)
    }

    /// Writes the keys, in one transaction if the node accepts that.
    async fn write_batch(&mut self, batch: Vec<KeyWrites>) -> Result<(), BoxError> {
        let mut batches = vec![batch];
        // Terminates: a batch is only replaced by its halves.
        while let Some(mut batch) = batches.pop() {
            let executed = self.create(&mut batch).await?;
            let is_locked = is_error(&executed, "LOCKED");

            // One key can fail the whole transaction, and the error does not name it.
            if batch.len() > 1 && (is_locked || is_error(&executed, "ERR")) {
                batches.push(batch.split_off(batch.len() / 2));
                batches.push(batch);
            } else if is_locked {
                self.counts.locked += 1;
            } else {
                self.complete(batch, replies(executed)?).await?;
            }
        }
        Ok(())
    }

    /// Checks the replies to the first requests of the keys, and adds the further elements of large
    /// collections.
    async fn complete(&mut self, batch: Vec<KeyWrites>, created: Vec<OwnedFrame>) -> Result<(), BoxError> {
        let mut created = created.into_iter();
        for KeyWrites { key, first, rest } in batch {
            let written = async {
                check(created.by_ref().take(first.len()))?;
                for transaction in &rest {
                    check(replies(self.execute_until_accepted(transaction).await?)?)?;
                }
                Ok(())
            };
            written.await.map_err(|error: BoxError| {
                format!("the key '{}' was not written completely: {error}", escape_bytes(&key))
            })?;
            self.counts.written += 1;
        }
        Ok(())
    }

    /// Executes the first requests of the keys, and returns the reply to `EXEC`. Unless keys may be replaced,
    /// takes those that exist out of the batch.
    async fn create(&mut self, batch: &mut Vec<KeyWrites>) -> Result<OwnedFrame, BoxError> {
        for _ in 0..MAX_ATTEMPTS {
            if batch.is_empty() {
                return Ok(OwnedFrame::Array(Vec::new()));
            }

            if !self.replaces && !self.watch_missing(batch).await? {
                self.skip_existing(batch).await?;
            } else if let Some(executed) = self.execute(batch.iter().flat_map(|writes| &writes.first)).await?
            {
                return Ok(executed);
            }
        }
        Err("the node is busy".into())
    }

    /// Returns true if none of the keys exists. A client that then creates one aborts the next transaction.
    async fn watch_missing(&mut self, batch: &[KeyWrites]) -> Result<bool, BoxError> {
        let keys = batch.iter().map(|writes| writes.key.as_slice());
        let request =
            |command: &'static str| Vec::from_iter([command.as_bytes()].into_iter().chain(keys.clone()));

        reply(self.client.request(&request("WATCH")).await?)?;
        let are_missing = reply(self.client.request(&request("EXISTS")).await?)? == OwnedFrame::Integer(0);
        if !are_missing {
            reply(self.client.request(&["UNWATCH"]).await?)?;
        }
        Ok(are_missing)
    }

    async fn skip_existing(&mut self, batch: &mut Vec<KeyWrites>) -> Result<(), BoxError> {
        let queries = Vec::from_iter(batch.iter().map(|writes| vec![b"EXISTS".to_vec(), writes.key.clone()]));
        let counts = replies(self.execute_until_accepted(&queries).await?)?;

        for (writes, count) in std::mem::take(batch).into_iter().zip(counts) {
            if reply(count)? == OwnedFrame::Integer(0) {
                batch.push(writes);
            } else {
                self.counts.existing += 1;
            }
        }
        Ok(())
    }

    async fn execute_until_accepted(&mut self, transaction: &[Request]) -> Result<OwnedFrame, BoxError> {
        for _ in 0..MAX_ATTEMPTS {
            if let Some(executed) = self.execute(transaction.iter()).await? {
                return Ok(executed);
            }
        }
        Err("the node is busy".into())
    }

    /// Executes a transaction, and returns the reply to `EXEC`. `None` if the transaction should be repeated.
    async fn execute(
        &mut self,
        requests: impl Iterator<Item = &Request> + Clone,
    ) -> Result<Option<OwnedFrame>, BoxError> {
        self.client.send(&["MULTI"]).await?;
        for request in requests.clone() {
            self.client.send(request).await?;
        }
        self.client.send(&["EXEC"]).await?;

        // Consume the replies to `MULTI` and to each queued request. The reply to `EXEC` follows them.
        for _ in 0..=requests.count() {
            reply(self.client.receive().await?)?;
        }

        let executed = self.client.receive().await?;
        if is_error(&executed, "TRYAGAIN") {
            tokio::time::sleep(RETRY_DELAY).await;
            return Ok(None);
        }
        Ok(Some(executed).filter(|executed| *executed != OwnedFrame::Null))
    }
}

/// The replies to the requests of a transaction.
fn replies(executed: OwnedFrame) -> Result<Vec<OwnedFrame>, BoxError> {
    let OwnedFrame::Array(replies) = reply(executed)? else { return Err("unexpected reply to EXEC".into()) };
    Ok(replies)
}

/// Fails with the first error among the replies.
fn check(replies: impl IntoIterator<Item = OwnedFrame>) -> Result<(), BoxError> {
    replies.into_iter().try_for_each(|frame| reply(frame).map(drop))
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys written", self.written)?;

        let skipped = [
            (self.expired, "have expired"),
            (self.locked, "are locks of sessions"),
            (self.existing, "exist (--replace replaces them)"),
        ];
        for (count, reason) in skipped.into_iter().filter(|(count, _)| *count > 0) {
            write!(f, ", {count} skipped that {reason}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str) -> Vec<Vec<String>> {
        let requests =
            transactions(&serde_json::from_str(line).expect("a valid line")).expect("a valid value");
        let text = |part: &Vec<u8>| String::from_utf8_lossy(part).into_owned();
        requests.concat().iter().map(|request| request.iter().map(text).collect()).collect()
    }

    #[test]
    fn collection_is_restored() {
        let restored = texts(r#"{"key":"key","value":"bytes","dump":true}"#);
        assert_eq!(restored, [["RESTORE", "key", "0", "bytes", "REPLACE", "ABSTTL"]]);
    }

    #[test]
    fn elements_are_added_and_expire() {
        let line = concat!(
            r#"{"key":"key","value":"\u0002\u0001\u0000\u0000\u0000a","#,
            r#""dump":true,"continues":true,"expires_at":"#
        );
        let added = texts(&format!("{line}9999999999999}}"));
        assert_eq!(added, [["RPUSH", "key", "a"], ["PEXPIREAT", "key", "9999999999999"]]);
    }

    #[test]
    fn last_value_of_a_key_counts() {
        let lines = "{\"key\":\"a\",\"value\":\"old\"}\n{\"key\":\"a\",\"value\":\"new\"}";
        let input = read(lines.as_bytes()).expect("valid lines");
        assert_eq!(Vec::from_iter(input.values().flatten().map(|line| &line.value)), [b"new"]);
    }

    #[test]
    fn wrong_line_is_refused_with_its_cause() {
        let long = format!(r#"{{"key":"b","value":"{}"}}"#, "x".repeat(VALUE_BYTES + 1));
        for (line, cause) in [
            (long.as_str(), "at most"),
            (r#"{"key":"b","value":"","expires_at":1798060800}"#, "a time in seconds"),
            (r#"{"key":"b","value":"","expires_at":1798060800000000000}"#, "a time in nanoseconds"),
            (r#"{"key":"b","value":"","expires_at":9223372036854775808}"#, "too large"),
            (r#"{"key":"b","value":"\u0002\u0009\u0000\u0000\u0000a","dump":true}"#, "no dump"),
            (r#"{"key":"a","value":"\u0002\u0001\u0000\u0000\u0000a","continues":true}"#, "another type"),
            ("[", "in column 1; write one object"),
            (r#"{"key":"b","value":"","database":200}"#, "no database 200"),
            (r#"{"key":"b","value":"\u0002","continues":true}"#, "first line is missing"),
            (r#"{"key":"a","value":"text","continues":true}"#, "no collection"),
        ] {
            let error = read(format!("{{\"key\":\"a\",\"value\":\"\"}}\n{line}").as_bytes()).expect_err(line);
            assert!(error.starts_with("line 2: ") && error.contains(cause), "{error}");
        }
    }
}
