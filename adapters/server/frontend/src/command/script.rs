//! Script commands. The scripts of known lock libraries are replaced by single operations on the keyspace,
//! which take one log entry. An interpreter runs all other scripts.
//!
//! A script is recognized by the SHA-1 of its body, so a copy with different white space runs in the
//! interpreter. A recognized script is replaced only if, for the request's arguments and user, the operation
//! behaves exactly like the script.

mod cache;
mod known;

pub(crate) use cache::{MAX_SOURCE_BYTES, ScriptCache, digest};
pub(crate) use known::LockScript;

use super::procedure::Procedure;
use super::{
    AnswerFormat, ConnectionCommand, Context, ParseResult, ParsedCommand, not_an_integer, unknown_subcommand,
    wrong_arity,
};
use crate::resp::{Parts, Request, Value};
use cache::Script;
use known::ScriptKind;
use quorate_kv::keyspace::{Blob, Database, Extension, Query, WriteOperation};

/// Below this number of milliseconds, Lua's floating-point arithmetic is exact.
const EXACT_MILLIS: i64 = 1 << 46;

/// Position of the first key in `EVAL script numkeys key ...`.
const FIRST_KEY: usize = 3;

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

/// Parses `EVAL script numkeys [key ...] [arg ...]`, as well as `EVALSHA`, `EVAL_RO` and `EVALSHA_RO`.
///
/// A known script of a lock library becomes a single keyspace operation if possible. Every other script runs
/// in the Lua interpreter.
pub(super) fn eval(request: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let key_count = request.integer(2).ok_or_else(not_an_integer)?;
    let key_count =
        usize::try_from(key_count).map_err(|_| Value::error("ERR Number of keys can't be negative"))?;
    if key_count > request.len() - FIRST_KEY {
        return Err(Value::error("ERR Number of keys can't be greater than number of args"));
    }

    // `EVAL` sends the body of the script, and `EVALSHA` only its digest.
    let sends_body = request.is(0, "eval") || request.is(0, "eval_ro");
    let script = if sends_body {
        context.scripts.store_evaluated(request.part(1))
    } else {
        context
            .scripts
            .find(request.part(1))
            .ok_or_else(|| Value::error("NOSCRIPT No matching script. Please use EVAL."))?
    };
    let is_read_only = request.is(0, "eval_ro") || request.is(0, "evalsha_ro");
    let first_argument = FIRST_KEY + key_count;
    let keys: Vec<_> = (FIRST_KEY..first_argument).map(|position| request.blob(position)).collect();

    let body = match script {
        Script::Lock(lock_script) => {
            // The operation skips the interpreter's checks of each command. So it is used only if the call
            // may write, and the user may run all commands of the script.
            if let Some(operation) = translate(lock_script, &keys, request)
                && !is_read_only
                && (context.may_run)(lock_script, &keys)
            {
                return Ok(operation);
            }
            lock_script.lua.into()
        }
        Script::Lua(body) => body,
    };
    let code = Code::Lua(LuaCall { body, arguments: request.blobs(first_argument), is_read_only });
    Ok(ParsedCommand::Script(ScriptCall { database: Database::default(), keys, code }))
}

/// Parses `SCRIPT LOAD`, `EXISTS`, `FLUSH` and `KILL`. `EXISTS` and `FLUSH` are executed here, during
/// parsing.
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
        let is_cached = |index| Value::Integer(context.scripts.find(request.part(index)).is_some().into());
        Value::Array((2..request.len()).map(is_cached).collect())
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

/// Translates a call of a known lock script to one keyspace operation with the same effect and reply. Returns
/// `None` if no operation is equivalent for these keys and arguments.
fn translate(script: LockScript, keys: &[Blob], request: &Request<'_>) -> Option<ParsedCommand> {
    let first_argument = FIRST_KEY + keys.len();
    // A script that reads several keys fails halfway if one key has the wrong type, whereas the operation
    // would continue. So a call with several keys is translated only for `Create`, which reads no values.
    let can_replace_for_many_keys = script.kind == ScriptKind::Create;
    let lacks_arguments = request.len() < first_argument + script.argument_count();
    if lacks_arguments || (keys.len() > 1 && !can_replace_for_many_keys) {
        return None;
    }

    let key = keys.first()?.clone();
    let keys = keys.to_vec();
    let value = request.blob(first_argument);
    let millis = request
        .integer(first_argument + 1)
        .filter(|millis| (1..EXACT_MILLIS).contains(millis))
        .map(i64::unsigned_abs);
    // A script for one key returns 0 or 1; one for several keys returns their number.
    let count_format = if script.takes_many_keys { AnswerFormat::Plain } else { AnswerFormat::AnyCount };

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
            return Some(ParsedCommand::Write(write, count_format));
        }
        ScriptKind::Create => {
            let create = WriteOperation::CreateAll { keys, value, millis: millis? };
            return Some(ParsedCommand::Write(create, count_format));
        }
        ScriptKind::Expire | ScriptKind::ExpireIfPositive => Extension::Replace,
        // In the script of redis-py, a third argument of `0` adds the time to the expiry instead of replacing
        // the expiry.
        ScriptKind::Extend | ScriptKind::ExtendIfPositive if request.part(first_argument + 2) == b"0" => {
            Extension::Add
        }
        ScriptKind::ExtendBy => Extension::Add,
        ScriptKind::Extend | ScriptKind::ExtendIfPositive | ScriptKind::ExtendTo => {
            Extension::ReplaceExpiring
        }
    };
    let expire = WriteOperation::CompareExpire { keys, value, millis: millis?, extension };
    Some(ParsedCommand::Write(expire, count_format))
}
