//! Runs a script without a server, so that tests and fuzzers can observe the interpreter on their own thread.

use super::interpreter::{self, Environment};
use super::read_set::{ReadSet, RunTime};
use super::{ScriptLimits, ScriptTransaction};
use crate::acl::Caller;
use crate::command::procedure::Aborted;
use crate::command::script::{Code, LuaCall, ScriptCall};
use crate::node::Worker;
use crate::resp::Value;
use quorate::Rng;
use quorate::cluster::Level;
use quorate_kv::keyspace::{Blob, Database, KeyspaceCopy};
use std::sync::Arc;
use std::time::Duration;

/// Runs a script on an empty keyspace, and returns its reply. The script's writes are discarded.
///
/// ```
/// use quorate_frontend::{ScriptLimits, Value, Worker, dry_run_script};
/// use std::time::Duration;
///
/// let mut worker = Worker::new(Duration::default);
/// let limits = ScriptLimits { time: Duration::MAX, steps: 1000 };
/// let mut run = |script: &str| dry_run_script(&mut worker, script.as_bytes(), &["hits"], limits);
/// assert_eq!(run("return redis.call('INCR', KEYS[1])"), Value::Integer(1));
/// assert_eq!(run("while true do end"), Value::error("ERR script ran for more than 1000 steps"));
/// ```
#[must_use]
pub fn dry_run_script(worker: &mut Worker, body: &[u8], keys: &[&str], limits: ScriptLimits) -> Value {
    let code = Code::Lua(LuaCall { body: body.into(), arguments: Vec::new(), is_read_only: false });
    let call = ScriptCall {
        database: Database::default(),
        keys: keys.iter().copied().map(Blob::from).collect(),
        code,
    };
    let environment = Environment {
        channels: Arc::default(),
        caller: Some(Caller::unrestricted().into()),
        limits,
        time: RunTime::start(worker.stopwatch),
        unix: Duration::ZERO,
        rng: Rng::new(0).into(),
        level: Level::LATEST,
        info: None,
    };

    let mut keys = ReadSet::new(KeyspaceCopy::default());
    interpreter::run(worker, &environment, &ScriptTransaction::Script(call), &mut keys)
        .unwrap_or_else(|Aborted(reply)| reply)
}
