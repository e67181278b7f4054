//! Script commands. The scripts of known lock libraries are replaced by single operations on the keyspace,
//! which take one log entry. An interpreter runs all other scripts.
//!
//! A script is recognized by the SHA-1 of its body. The same script with other white space runs in the
//! interpreter. A script is replaced only for arguments and users for which the operation does exactly what
//! the interpreter would.

mod cache;
mod known;

pub(crate) use cache::{MAX_SOURCE_BYTES, ScriptCache, digest};
pub(crate) use known::LockScript;

use super::procedure::Procedure;
use super::{
    AnswerFormat, ConnectionCommand, Context, ParseResult, ParsedCommand, not_an_integer, unknown_subcommand,
    wrong_arity,
};
use crate::node::Database;
use crate::resp::{Parts, Request, Value};
use cache::Script;
use known::ScriptKind;
use quorate_kv::keyspace::{Blob, Extension, Query, WriteOperation};

/// Lua computes exactly with numbers of milliseconds below this.
const EXACT_MILLIS: i64 = 1 << 46;

/// Code that runs on copies of keys, as an optimistic transaction.
#[derive(Debug)]
pub(crate) struct ScriptCall {
    pub(crate) database: Database,
    /// The names of the keys that are known before the code runs.
    pub(crate) keys: Vec<Blob>,
    pub(crate) code: Code,
}

#[derive(Debug)]
pub(crate) enum Code {
    Lua(LuaCall),
    /// A command that needs several operations, and its request.
    Procedure(Procedure, Parts),
}

#[derive(Debug)]
pub(crate) struct LuaCall {
    pub(crate) body: Blob,
    pub(crate) arguments: Vec<Blob>,
    pub(crate) is_read_only: bool,
}

impl ScriptCall {
    /// Approximate size in memory.
    pub(crate) fn size_bytes(&self) -> usize {
        let size = |parts: &[Blob]| parts.iter().map(|part| part.len() + size_of::<Blob>()).sum::<usize>();
        let code_bytes = match &self.code {
            Code::Lua(call) => call.body.len() + size(&call.arguments),
            Code::Procedure(_, request) => request.size_bytes(),
        };
        size(&self.keys) + code_bytes
    }
}

/// `EVAL` and `EVALSHA`, also with `_RO`.
pub(super) fn eval(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let count = request.integer(2).ok_or_else(not_an_integer)?;
    let count = usize::try_from(count).map_err(|_| Value::error("ERR Number of keys can't be negative"))?;
    if count > request.len() - 3 {
        return Err(Value::error("ERR Number of keys can't be greater than number of args"));
    }

    let script = if request.is(0, "eval") || request.is(0, "eval_ro") {
        context.scripts.store_evaluated(request.part(1))
    } else {
        context
            .scripts
            .find(request.part(1))
            .ok_or_else(|| Value::error("NOSCRIPT No matching script. Please use EVAL."))?
    };
    let is_read_only = request.is(0, "eval_ro") || request.is(0, "evalsha_ro");
    let keys: Vec<_> = (3..3 + count).map(|at| request.blob(at)).collect();

    let body = match script {
        Script::Lock(script) => match translate(script, &keys, request) {
            Some(operation) if !is_read_only && (context.may_run)(script, &keys) => return Ok(operation),
            Some(_) | None => script.lua.into(),
        },
        Script::Lua(body) => body,
    };
    let code = Code::Lua(LuaCall { body, arguments: request.blobs(3 + count), is_read_only });
    Ok(ParsedCommand::Script(ScriptCall { database: Database::default(), keys, code }))
}

pub(super) fn script(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let reply = if request.is(1, "load") {
        if request.len() != 3 {
            return Err(wrong_arity("script|load"));
        }
        return Ok(ParsedCommand::Connection(ConnectionCommand::LoadScript(request.blob(2))));
    } else if request.is(1, "exists") {
        if request.len() < 3 {
            return Err(wrong_arity("script|exists"));
        }
        let known = |index| Value::Integer(context.scripts.find(request.part(index)).is_some().into());
        Value::Array((2..request.len()).map(known).collect())
    } else if request.is(1, "flush") {
        context.scripts.flush();
        Value::OK
    } else if request.is(1, "kill") {
        Value::error("NOTBUSY scripts end by themselves after a second")
    } else {
        return Err(unknown_subcommand(request));
    };
    Ok(ParsedCommand::Reply(reply))
}

/// The operation with the effect and the reply of a script, if there is one for this request.
fn translate(script: LockScript, keys: &[Blob], request: &Request<'_>) -> Option<ParsedCommand> {
    let first = 3 + keys.len();
    // A script that reads several values stops halfway at a key of another type, and an operation does not.
    // So of the scripts for several keys, only the one that reads no value is replaced.
    let can_replace_for_many_keys = script.kind == ScriptKind::Create;
    let lacks_arguments = request.len() < first + script.argument_count();
    if lacks_arguments || (keys.len() > 1 && !can_replace_for_many_keys) {
        return None;
    }

    let key = keys.first()?.clone();
    let keys = keys.to_vec();
    let value = request.blob(first);
    let millis =
        request.integer(first + 1).filter(|millis| (1..EXACT_MILLIS).contains(millis)).map(i64::unsigned_abs);
    // A script for one key returns 0 or 1; one for several keys returns their number.
    let count = if script.takes_many_keys { AnswerFormat::Plain } else { AnswerFormat::AnyCount };

    let extension = match script.kind {
        ScriptKind::Delete => {
            let delete = WriteOperation::CompareDelete { keys, value };
            return Some(ParsedCommand::Write(delete, AnswerFormat::Plain));
        }
        ScriptKind::DeleteOrAbsent => {
            let delete = WriteOperation::CompareDelete { keys, value };
            return Some(ParsedCommand::Write(delete, AnswerFormat::EqualOrAbsent));
        }
        ScriptKind::Held => {
            let query = Query::RemainingIfEqual { key, value };
            return Some(ParsedCommand::Query(query, AnswerFormat::HeldMillis));
        }
        ScriptKind::ExpireOrCreate => {
            let write = WriteOperation::CompareOrCreate { key, value, millis: millis? };
            return Some(ParsedCommand::Write(write, count));
        }
        ScriptKind::Create => {
            let create = WriteOperation::CreateAll { keys, value, millis: millis? };
            return Some(ParsedCommand::Write(create, count));
        }
        ScriptKind::Expire | ScriptKind::ExpireIfPositive => Extension::Replace,
        // The third argument of redis-py says whether the time is added.
        ScriptKind::Extend | ScriptKind::ExtendIfPositive if request.part(first + 2) == b"0" => {
            Extension::Add
        }
        ScriptKind::ExtendBy => Extension::Add,
        ScriptKind::Extend | ScriptKind::ExtendIfPositive | ScriptKind::ExtendTo => {
            Extension::ReplaceExpiring
        }
    };
    let expire = WriteOperation::CompareExpire { keys, value, millis: millis?, extension };
    Some(ParsedCommand::Write(expire, count))
}
