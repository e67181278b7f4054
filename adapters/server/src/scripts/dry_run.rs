//! Runs a script without a server, so that tests and fuzzers can observe the interpreter on their own thread.

use super::copies::{Aborted, LoadingTransaction};
use super::interpreter::{self, Environment};
use super::{Program, ScriptCache, ScriptCall, ScriptLimits};
use crate::channels::Channels;
use crate::command::AnswerFormat;
use crate::database::Database;
use crate::resp::Value;
use crate::users::{Client, Session, Users};
use quorate_kv::keyspace::Blob;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Runs a script on this thread, and returns its reply. Its keys do not exist at first, and its writes are dropped.
/// The script is aborted if it uses another key.
///
/// ```
/// use quorate_server::{ScriptLimits, Value, dry_run_script};
/// use std::time::Duration;
///
/// let limits = ScriptLimits { time: Duration::MAX, steps: 1000 };
/// let run = |script: &str| dry_run_script(script.as_bytes(), &["hits"], limits);
/// assert_eq!(run("return redis.call('INCR', KEYS[1])"), Value::Integer(1));
/// assert_eq!(run("while true do end"), Value::error("ERR script ran for more than 1000 steps"));
/// ```
///
/// # Panics
/// If the script uses another key on a thread of an async runtime.
#[must_use]
pub fn dry_run_script(body: &[u8], keys: &[&str], limits: ScriptLimits) -> Value {
    let program = Program::Script(ScriptCall {
        database: Database::default(),
        body: body.into(),
        keys: keys.iter().copied().map(Blob::from).collect(),
        arguments: Vec::new(),
        is_read_only: false,
        format: AnswerFormat::Plain,
    });
    let (scripts, channels) = (ScriptCache::default(), Channels::default());
    let session = Session::new(&Users::default(), Arc::new(Client::new(0, None, None)));
    let caller = session.caller().map(Arc::as_ref);
    let environment = Environment { scripts: &scripts, channels: &channels, caller, limits };
    let copies = program.keys().into_iter().map(|key| (key, None)).collect();
    let (requests, _) = mpsc::channel(1);
    let mut transaction = LoadingTransaction::new(copies, requests);
    interpreter::run(environment, &program, &mut transaction).unwrap_or_else(|Aborted(reply)| reply)
}
