//! Runs a Lua script on copies of its keys, with limits on its time and memory.

use super::ScriptTransaction;
use super::host::{self, compile};
use super::limits::{self, SMALL_BYTES, ScriptLimits};
use super::number;
use super::read_set::{ReadSet, RunTime};
use crate::acl::{self, Caller, ParseInputs, Place};
use crate::command::procedure::{Aborted, Keys};
use crate::command::script::{Code, LuaCall, MAX_SOURCE_BYTES, ScriptCache, ScriptCall};
use crate::command::{
    Awaited, Categories, NOT_ALLOWED, NodeCommand, ParsedCommand, QueuedReply, Row, Scan, ScanKind,
};
use crate::glob::{MAX_PATTERN_BYTES, Pattern};
use crate::node::pubsub::Channels;
use crate::node::{Node, Worker};
use crate::resp::{MAX_PARTS, MAX_REQUEST_BYTES, Parts, Value};
use mlua::{Error, Function, Lua, LuaOptions, StdLib, Table, Value as LuaValue};
use quorate::Rng;
use quorate::cluster::Level;
use quorate_kv::keyspace::limits::REPLY_BYTES;
use quorate_kv::keyspace::{Blob, Database, Operation, Query};
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Time limit of a transaction with scripts, after which no other script begins.
const TRANSACTION_TIME_LIMIT: Duration = Duration::from_secs(5);
/// Maximum size of the replies of a transaction in memory.
const REPLIES_BYTES: usize = 8 << 20;
/// Maximum memory of an interpreter that is reused for another script. It is 1 MiB below `SMALL_BYTES`, so
/// the next script can allocate that much before the slower check after each instruction begins.
const MAX_RETAINED_BYTES: usize = SMALL_BYTES - (1 << 20);
/// Maximum number of compiled scripts in an interpreter.
const MAX_COMPILED: usize = 64;
/// Number of references for which `mlua` reserves space at the start: the compiled scripts, and the values of
/// a call.
const RESERVED_REFERENCES: usize = MAX_COMPILED + 64;
const REPLY_DEPTH: usize = 32;
/// Significant digits of a number that a script passes to a command.
const ARGUMENT_DIGITS: usize = 17;

/// The functions that scripts can call.
const LIBRARY: &str = include_str!("library.lua");
const CHUNK_NAME: &str = "@user_script";
const ARGUMENT_TYPES: &str = "ERR Lua redis lib command arguments must be strings or integers";
const READ_ONLY: &str = "ERR Write commands are not allowed from read-only scripts.";

/// The parts of the server that a script uses besides its keys.
pub(super) struct Environment {
    pub(super) channels: Arc<Channels>,
    pub(super) caller: Option<Arc<Caller>>,
    pub(super) limits: ScriptLimits,
    pub(super) time: RunTime,
    /// The time of day at the start of the script.
    pub(super) unix: Duration,
    pub(super) rng: RefCell<Rng>,
    pub(super) level: Level,
    /// The reply to `INFO`, if an earlier attempt has asked for it.
    pub(super) info: Option<Value>,
}

impl Environment {
    pub(super) fn new(node: &Node, caller: Option<Arc<Caller>>, limits: ScriptLimits) -> Self {
        Self {
            channels: Arc::clone(&node.channels),
            caller,
            limits,
            time: RunTime::start(Duration::default),
            unix: node.timers.unix(),
            rng: Rng::new(node.random_number()).into(),
            level: node.cluster().level,
            info: None,
        }
    }

    /// Fails if more than the time limit of a script has passed since `started`.
    fn check_time(&self, started: Duration) -> Result<(), Aborted> {
        if self.time.elapsed().saturating_sub(started) > self.limits.time {
            Err(self.limits.timeout())
        } else {
            Ok(())
        }
    }
}

/// Returns the code after a first line `#!lua [flags=...]`, and whether it has the flag `no-writes`. The
/// other flags of Redis have no effect.
fn split_shebang(body: &[u8]) -> mlua::Result<(&[u8], bool)> {
    const FLAGS: [&str; 6] =
        ["", "no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];
    // A body that is too long is returned unchanged, so that the compiler refuses it.
    if !body.starts_with(b"#!") || body.len() > MAX_SOURCE_BYTES {
        return Ok((body, false));
    }

    // The code keeps the line break after the shebang, so that errors have the right line numbers.
    let (line, code) = body.split_at(body.iter().position(|byte| *byte == b'\n').unwrap_or(body.len()));
    let mut words = str::from_utf8(line).unwrap_or_default().split_ascii_whitespace();
    let is_lua = words.next() == Some("#!lua") && words.clone().all(|word| word.starts_with("flags="));
    let mut flags = words.flat_map(|word| word.trim_start_matches("flags=").split(','));
    if is_lua && flags.clone().all(|flag| FLAGS.contains(&flag)) {
        return Ok((code, flags.any(|flag| flag == "no-writes")));
    }

    let message = format!("begin with #!lua, and optionally flags= with some of {}", FLAGS[1..].join(","));
    Err(Error::SyntaxError { message, incomplete_input: false })
}

pub(super) fn check_syntax(body: &[u8]) -> Result<(), Value> {
    Lua::new_with(StdLib::NONE, LuaOptions::default())
        .and_then(|lua| compile(&lua, split_shebang(body)?.0, CHUNK_NAME).map(drop))
        .map_err(|error| interpreter_error("ERR Error compiling script: ", &error))
}

/// Runs a script, or a `MULTI` transaction with scripts, on copies of its keys. Returns the reply. The writes
/// are buffered in `transaction`, and the caller commits them.
pub(super) fn run(
    worker: &mut Worker,
    environment: &Environment,
    program: &ScriptTransaction,
    transaction: &mut ReadSet,
) -> Result<Value, Aborted> {
    let (operations, replies) = match program {
        ScriptTransaction::Script(call) => return run_call(worker, environment, call, transaction),
        ScriptTransaction::Multi { transaction, replies } => (&transaction.operations, replies),
    };

    let mut operations = operations.iter();
    let mut values = Vec::new();
    let mut free_bytes = REPLIES_BYTES;
    for reply in replies {
        let value = match reply {
            QueuedReply::Fixed(value) => value.clone(),
            QueuedReply::Script(call) => run_call(worker, environment, call, transaction)?,
            QueuedReply::Scan(scan) => list_names(scan.clone(), environment, transaction)?,
            QueuedReply::Answer(format) => match operations.next() {
                Some(Operation::Query(Query::FencingToken { .. })) | None => Value::error(NOT_ALLOWED),
                Some(operation) => format.value(transaction.execute(operation.clone())?),
            },
            QueuedReply::Stream(read) => {
                // Skip the queued query of this read, which is rebuilt below.
                operations.next();
                read.value(transaction.execute(read.query().into())?)
            }
            QueuedReply::Fence => {
                // Skips both operations of the fence.
                operations.nth(1);
                Value::error(NOT_ALLOWED)
            }
        };

        free_bytes = free_bytes
            .checked_sub(value.weight())
            .ok_or_else(|| Aborted(Value::error("ERR the replies are too large")))?;
        if environment.time.elapsed() >= TRANSACTION_TIME_LIMIT {
            let error = format!("ERR transaction with scripts ran for more than {TRANSACTION_TIME_LIMIT:?}");
            return Err(Aborted(Value::error(error)));
        }
        values.push(value);
    }
    Ok(Value::Array(values))
}

/// Runs one Lua script or procedure. Reuses the worker's Lua interpreter if it has one.
fn run_call(
    worker: &mut Worker,
    environment: &Environment,
    call: &ScriptCall,
    transaction: &mut ReadSet,
) -> Result<Value, Aborted> {
    let Code::Lua(lua_call) = &call.code else { return run_procedure(environment, call, transaction) };

    let idle = worker.interpreter.take().and_then(|idle| idle.downcast::<Interpreter>().ok());
    let mut interpreter = idle.map_or_else(|| Interpreter::new().map(Box::new), Ok).map_err(aborted_by)?;
    let result = interpreter.evaluate(environment, call, lua_call, transaction);

    // If a limit or a command has aborted the script, the interpreter is dropped, and no write takes effect.
    // An error that the script itself raises is different: as in Redis, it is an ordinary reply, and the
    // earlier writes take effect.
    if let Some(aborted) = limits::finish(&interpreter.lua) {
        return Err(aborted);
    }
    let reply = result.map_err(aborted_by)?;

    let is_small = interpreter.shrink();
    if is_small {
        worker.interpreter = Some(interpreter);
    }
    Ok(reply)
}

/// Runs a procedure, and refuses Lua code: a script can call procedures, but no other script.
fn run_procedure(
    environment: &Environment,
    call: &ScriptCall,
    transaction: &mut ReadSet,
) -> Result<Value, Aborted> {
    let Code::Procedure(procedure, request) = &call.code else { return Ok(Value::error(NOT_ALLOWED)) };

    let started = environment.time.elapsed();
    let mut execute =
        |operation| environment.check_time(started).and_then(|()| transaction.execute(operation));
    let unix_millis = environment.unix.as_millis() as u64;
    Keys { database: call.database, unix_millis, execute: &mut execute }.run(*procedure, &request.request())
}

fn aborted_by(error: Error) -> Aborted {
    Aborted(interpreter_error("ERR ", &error))
}

/// An interpreter that runs one script after another. Loading the library takes longer than most scripts.
struct Interpreter {
    lua: Lua,
    /// Functions for the library. `execute` is replaced before each run.
    host: Table,
    /// Runs a script with global variables of its own.
    start: Function,
    compiled: HashMap<Blob, Function>,
}

impl Interpreter {
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::default())?;
        limits::suspend(&lua)?;
        // `mlua` keeps references on a Lua stack. If that stack fails to grow, nothing catches the error and
        // the process ends. So the stack is grown here, while memory is not limited.
        drop((0..RESERVED_REFERENCES).map(|_| lua.globals()).collect::<Vec<_>>());

        let host = host::functions(&lua)?;
        let start = lua.load(LIBRARY).set_name("=library").call(&host)?;
        Ok(Self { lua, host, start, compiled: HashMap::new() })
    }

    /// Compiles and runs a Lua script, and converts its result or error to a reply. The script's commands
    /// execute on `transaction`.
    fn evaluate(
        &mut self,
        environment: &Environment,
        call: &ScriptCall,
        lua_call: &LuaCall,
        transaction: &mut ReadSet,
    ) -> mlua::Result<Value> {
        let script = match self.compile(&lua_call.body) {
            // A syntax error is an ordinary reply and not an abort. The script has written nothing, so the
            // other commands of a transaction can still run.
            Err(error @ Error::SyntaxError { .. }) => {
                return Ok(interpreter_error("ERR ", &error));
            }
            compiled => compiled?,
        };
        let is_read_only = lua_call.is_read_only || split_shebang(&lua_call.body)?.1;

        let Self { lua, host, start, .. } = self;
        limits::start(lua, environment.limits, environment.time);
        let transaction = RefCell::new(transaction);
        let execute = |lua: &Lua, (arguments, count): (Table, usize)| {
            let reply = match to_parts(&arguments, count)? {
                Ok(parts) => {
                    request(environment, call.database, is_read_only, &mut transaction.borrow_mut(), &parts)
                }
                Err(refusal) => Ok(refusal),
            };
            match reply {
                Ok(reply) => to_lua(lua, &reply),
                Err(aborted) => limits::abort(lua, aborted).map(|()| LuaValue::Nil),
            }
        };
        let to_table = |texts: &[Blob]| {
            let table = lua.create_table_with_capacity(texts.len(), 0)?;
            for text in texts {
                table.raw_push(limits::create_string(lua, text)?)?;
            }
            Ok::<_, Error>(table)
        };

        lua.scope(|scope| {
            host.set("execute", scope.create_function(host::function(execute))?)?;
            let seed = environment.rng.borrow_mut().next() as u32;
            // The script is called through the library's `start` function, because `redis.call` raises tables
            // as errors, which only Lua code can catch.
            let outcome = start.call((script, to_table(&call.keys)?, to_table(&lua_call.arguments)?, seed));
            limits::suspend(lua)?;

            let (has_returned, result): (bool, LuaValue) = outcome?;
            if has_returned {
                let mut free_bytes = REPLY_BYTES;
                to_reply(lua, &result, REPLY_DEPTH, &mut free_bytes)
            } else {
                Ok(to_error(&result))
            }
        })
    }

    fn compile(&mut self, body: &Blob) -> mlua::Result<Function> {
        if let Some(script) = self.compiled.get(body) {
            return Ok(script.clone());
        }

        let script = compile(&self.lua, split_shebang(body)?.0, CHUNK_NAME)?;
        if self.compiled.len() == MAX_COMPILED {
            self.compiled.clear();
        }
        self.compiled.insert(body.clone(), script.clone());
        Ok(script)
    }

    /// Collects garbage if the interpreter exceeds `MAX_RETAINED_BYTES`. Returns true if the interpreter is
    /// small enough to be reused.
    fn shrink(&self) -> bool {
        let is_small = || self.lua.used_memory() <= MAX_RETAINED_BYTES;
        if is_small() {
            return true;
        }

        let collected = self.lua.gc_collect();
        collected.is_ok() && is_small()
    }
}

/// Converts the first `count` values of a Lua table to a request. The inner error is the reply to the script
/// if an argument has the wrong type, or if the request is too large.
fn to_parts(arguments: &Table, count: usize) -> mlua::Result<Result<Parts, Value>> {
    if count > MAX_PARTS {
        return Ok(Err(Value::error(format!("ERR a command in a script has at most {MAX_PARTS} parts"))));
    }

    let mut parts = Parts::default();
    let mut bytes = 0;
    for index in 1..=count {
        match arguments.raw_get(index)? {
            LuaValue::String(text) => {
                // The script's memory limit does not bound the request: the arguments can repeat one large
                // string, which Lua stores only once.
                bytes += text.as_bytes().len();
                if bytes > MAX_REQUEST_BYTES {
                    let error = format!("ERR a command in a script has at most {MAX_REQUEST_BYTES} bytes");
                    return Ok(Err(Value::error(error)));
                }
                parts.push(&text.as_bytes());
            }
            LuaValue::Integer(number) => {
                parts.push(number::format(number as f64, ARGUMENT_DIGITS).as_bytes())
            }
            LuaValue::Number(number) => parts.push(number::format(number, ARGUMENT_DIGITS).as_bytes()),
            _ => return Ok(Err(Value::error(ARGUMENT_TYPES))),
        }
    }
    Ok(Ok(parts))
}

/// Executes a command of a script.
fn request(
    environment: &Environment,
    database: Database,
    is_read_only: bool,
    transaction: &mut ReadSet,
    parts: &Parts,
) -> Result<Value, Aborted> {
    let request = parts.request();
    let scripts = ScriptCache::default();
    let row = Row::of(&request);
    let inputs = ParseInputs {
        scripts: &scripts,
        unix: environment.unix + environment.time.elapsed(),
        random: environment.rng.borrow_mut().next(),
        level: environment.level,
    };
    let mut command = acl::parse(&request, row, environment.caller.as_deref(), Place::Script, inputs);
    if let Ok(command) = &mut command {
        command.locate(database, &environment.channels);
    }

    let writes = matches!(command, Ok(ParsedCommand::Write(..)))
        || row.is_some_and(|row| row.categories.intersects(Categories::WRITE));
    let (operation, format) = match command {
        Ok(_) if writes && is_read_only => return Ok(Value::error(READ_ONLY)),
        // Scripts cannot call scripts. The check uses the command's name, because `EVAL` of a known lock
        // script is parsed as a plain write.
        _ if row.is_some_and(|row| row.name.starts_with("eval")) => return Ok(Value::error(NOT_ALLOWED)),
        Ok(ParsedCommand::Script(call) | ParsedCommand::Wait(Awaited::Element(_, call), _)) => {
            return run_procedure(environment, &call, transaction);
        }
        Ok(ParsedCommand::Write(write, format)) => (Operation::Write(write), format),
        // A fencing token is not known before the script has committed.
        Ok(ParsedCommand::Query(Query::FencingToken { .. }, _)) => return Ok(Value::error(NOT_ALLOWED)),
        Ok(ParsedCommand::Query(query, format)) => (Operation::Query(query), format),
        Ok(ParsedCommand::Wait(Awaited::Entries(read), _)) => {
            return transaction.execute(read.query().into()).map(|reply| read.value(reply));
        }
        Ok(ParsedCommand::Scan(scan)) => return list_names(scan, environment, transaction),
        Ok(ParsedCommand::Node(NodeCommand::Info)) => {
            transaction.reads_info = true;
            return environment.info.clone().ok_or(Aborted(Value::error(NOT_ALLOWED)));
        }
        Ok(ParsedCommand::Reply(value)) | Err(value) => return Ok(value),
        Ok(
            ParsedCommand::Fence(_)
            | ParsedCommand::Lock(_)
            | ParsedCommand::LockQuery(_)
            | ParsedCommand::LockSet(_)
            | ParsedCommand::Saga(_)
            | ParsedCommand::Connection(_)
            | ParsedCommand::Node(_),
        ) => return Ok(Value::error(NOT_ALLOWED)),
    };
    transaction.execute(operation).map(|reply| format.value(reply))
}

/// Executes `KEYS`, `DBSIZE` or `SCAN` in a script or transaction. `SCAN` ignores its cursor, and returns all
/// names in one page.
fn list_names(
    Scan { database, kind }: Scan,
    environment: &Environment,
    transaction: &mut ReadSet,
) -> Result<Value, Aborted> {
    let is_count = matches!(kind, ScanKind::Count);
    let is_scan = matches!(kind, ScanKind::Some { .. });
    let (pattern, wanted_type) = match kind {
        ScanKind::All { pattern } => (pattern, None),
        ScanKind::Count => ("*".into(), None),
        ScanKind::Some { pattern, kind, .. } => (pattern.unwrap_or_else(|| "*".into()), kind),
        ScanKind::Delete { .. } => return Ok(Value::error(NOT_ALLOWED)),
    };
    if pattern.len() > MAX_PATTERN_BYTES {
        return Ok(Value::error(format!("ERR the pattern is longer than {MAX_PATTERN_BYTES} bytes")));
    }

    let started = environment.time.elapsed();
    let compiled = Pattern::new(&pattern);
    let is_selected = |name: &Blob| {
        let is_visible = environment.caller.as_ref().is_some_and(|caller| caller.sees(name));
        environment.check_time(started).map(|()| is_visible && compiled.is_match(name))
    };
    transaction.load_matching(database, &pattern, is_selected)?;

    let keys = transaction
        .transaction
        .keys()
        .filter(|(_, key_type)| wanted_type.is_none_or(|wanted_type| wanted_type.name() == key_type.name()));
    let mut names = Vec::new();
    for name in keys.filter_map(|(key, _)| database.name(key)) {
        if is_selected(&name)? {
            names.push(Value::Bulk(name));
        }
    }

    if is_count {
        return Ok(Value::integer(names.len() as u64));
    }
    let names = Value::Array(names);
    Ok(if is_scan { Value::Array(vec![Value::text("0"), names]) } else { names })
}

/// Converts a command's reply to a Lua value, by the rules of Redis for RESP2.
fn to_lua(lua: &Lua, value: &Value) -> mlua::Result<LuaValue> {
    let table = |name: &str, text: &str| lua.create_table_from([(name, text)]).map(LuaValue::Table);
    let sequence = |values: &mut dyn Iterator<Item = &Value>| {
        let table = lua.create_table()?;
        for value in values {
            table.raw_push(to_lua(lua, value)?)?;
        }
        Ok(LuaValue::Table(table))
    };

    match value {
        Value::Simple(text) => table("ok", text),
        Value::Error(text) => table("err", text),
        Value::Integer(number) => Ok(LuaValue::Number(*number as f64)),
        Value::Bulk(bytes) | Value::Double(bytes) => limits::create_string(lua, bytes),
        Value::Null | Value::NullArray => Ok(LuaValue::Boolean(false)),
        Value::Array(values) | Value::Set(values) | Value::Push(values) => sequence(&mut values.iter()),
        Value::Streams(pairs) => {
            let pairs = pairs.iter().map(|(name, entries)| Value::Array(vec![name.clone(), entries.clone()]));
            sequence(&mut pairs.collect::<Vec<_>>().iter())
        }
        Value::Map(pairs) | Value::Pairs(pairs) => {
            sequence(&mut pairs.iter().flat_map(|(name, value)| [name, value]))
        }
    }
}

/// Converts the result of a script to a reply, and subtracts the reply's size from `free_bytes`. Fails if the
/// reply exceeds `free_bytes`, or has more than `depth` levels of tables.
fn to_reply(lua: &Lua, result: &LuaValue, depth: usize, free_bytes: &mut usize) -> mlua::Result<Value> {
    let mut charge_size = |text: Option<&mlua::LuaString>| {
        let bytes = size_of::<Value>() + text.map_or(0, |text| text.as_bytes().len());
        *free_bytes =
            free_bytes.checked_sub(bytes).ok_or_else(|| Error::runtime("the reply is too large"))?;
        Ok::<_, Error>(())
    };
    charge_size(result.as_string())?;

    let table = match result {
        LuaValue::Boolean(true) => return Ok(Value::Integer(1)),
        LuaValue::Integer(number) => return Ok(Value::Integer(*number)),
        LuaValue::Number(number) => return Ok(Value::Integer(*number as i64)),
        LuaValue::String(text) => return Ok(Value::Bulk((&*text.as_bytes()).into())),
        LuaValue::Table(table) => table,
        _ => return Ok(Value::Null),
    };

    // The time limit is checked before the look-ups below, which are slow in a table whose keys collide.
    limits::check(lua)?;
    if let LuaValue::String(text) = table.raw_get("err")? {
        charge_size(Some(&text))?;
        return Ok(to_error(result));
    }
    if let LuaValue::String(text) = table.raw_get("ok")? {
        charge_size(Some(&text))?;
        return Ok(Value::Simple(one_line(&text.as_bytes()).into()));
    }

    let depth = depth.checked_sub(1).ok_or_else(|| Error::runtime("the reply is nested too deeply"))?;
    let values = table.sequence_values::<LuaValue>();
    values
        .map(|value| to_reply(lua, &value?, depth, free_bytes))
        .collect::<mlua::Result<_>>()
        .map(Value::Array)
}

/// Converts an error that a script has raised or returned to an error reply.
fn to_error(error: &LuaValue) -> Value {
    match error {
        LuaValue::Table(table) => match table.raw_get::<mlua::LuaString>("err") {
            Ok(text) => error_value("", &text.as_bytes()),
            Err(_) => Value::error("ERR script raised an error without a message"),
        },
        LuaValue::String(text) => error_value("ERR ", &text.as_bytes()),
        _ => Value::error("ERR script raised an error without a message"),
    }
}

/// Converts the first line of an error to a reply. The further lines hold a stack trace.
fn interpreter_error(kind: &str, error: &Error) -> Value {
    let text = error.to_string();
    let line = text.lines().next().unwrap_or_default();
    error_value(kind, line.trim_start_matches("runtime error: ").as_bytes())
}

fn error_value(kind: &str, text: &[u8]) -> Value {
    Value::error(format!("{kind}{}", one_line(text).trim_end()))
}

/// Replaces the line breaks in an error or status text, which its reply must not contain.
fn one_line(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(REPLY_BYTES)]).replace(['\r', '\n'], " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If creating a reference had to allocate while memory is limited, the process would end.
    #[test]
    fn references_of_a_call_need_no_memory() {
        let mut interpreter = Interpreter::new().expect("the library is valid");
        for number in 0..MAX_COMPILED {
            interpreter.compile(&format!("return {number}").as_str().into()).expect("it is valid");
        }
        let lua = &interpreter.lua;
        lua.set_memory_limit(lua.used_memory()).expect("the allocator is that of mlua");
        let references: Vec<_> = (0..32).map(|_| lua.globals()).collect();
        assert!(references.iter().all(|globals| *globals == references[0]));
    }
}
