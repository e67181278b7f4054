//! Commands that need several operations on the keyspace. Like scripts, they run on copies of their keys.
//!
//! A procedure checks everything before its first write, so an error changes nothing.

pub(super) mod element;
pub(super) mod key;
pub(super) mod stream;
pub(super) mod string;

use super::script::{Code, ScriptCall};
use super::{ParseResult, ParsedCommand, Row, not_an_integer, refusal_error, syntax_error};
use crate::resp::{Request, Value};
use quorate_kv::keyspace::{Blob, Database, Item, Operation, OperationReply, Query, WriteOperation};

pub(crate) type Procedure = fn(&mut Keys<'_>, &Request<'_>) -> Outcome;
type Outcome<T = Value> = Result<T, Failure>;

/// An error that aborts the whole script or transaction, so that none of its writes take effect.
#[derive(Debug)]
pub(crate) struct Aborted(pub(crate) Value);

/// Why a procedure ends early.
#[derive(Debug)]
pub(crate) enum Failure {
    /// This command fails, and has changed nothing.
    Refused(Value),
    /// The command fails, and aborts the enclosing script or transaction.
    Aborted(Aborted),
}

impl From<Value> for Failure {
    fn from(error: Value) -> Self {
        Self::Refused(error)
    }
}

pub(super) fn run(request: &Request<'_>, procedure: Procedure) -> ParseResult {
    Ok(ParsedCommand::Script(call(request, procedure)))
}

/// Wraps a request and its procedure in a `ScriptCall`, with the keys that the command table finds in the
/// request.
pub(super) fn call(request: &Request<'_>, procedure: Procedure) -> ScriptCall {
    let mut keys = Vec::new();
    if let Some(row) = Row::of(request) {
        row.keys.visit(request, &mut |at, _| keys.push(request.blob(at)));
    }
    ScriptCall { database: Database::default(), keys, code: Code::Procedure(procedure, request.to_parts()) }
}

/// A procedure's access to the keys of one database. It accepts key names as clients write them, without the
/// database prefix.
pub(crate) struct Keys<'k> {
    pub(crate) database: Database,
    pub(crate) unix_millis: u64,
    pub(crate) execute: &'k mut dyn FnMut(Operation) -> Result<OperationReply, Aborted>,
}

impl Keys<'_> {
    pub(crate) fn run(mut self, procedure: Procedure, request: &Request<'_>) -> Result<Value, Aborted> {
        match procedure(&mut self, request) {
            Ok(reply) | Err(Failure::Refused(reply)) => Ok(reply),
            Err(Failure::Aborted(aborted)) => Err(aborted),
        }
    }

    /// Adds the database prefix to an operation's keys, and executes the operation. An error reply becomes
    /// `Failure::Refused`.
    fn execute(&mut self, operation: impl Into<Operation>) -> Outcome<OperationReply> {
        let database = self.database;
        let mut operation = operation.into();
        match &mut operation {
            Operation::Write(write) => write.map_keys(&mut |key| *key = database.key(key)),
            Operation::Query(query) => query.map_keys(&mut |key| *key = database.key(key)),
        }

        match (self.execute)(operation).map_err(Failure::Aborted)? {
            OperationReply::Error(error) => Err(refusal_error(error).into()),
            reply => Ok(reply),
        }
    }

    /// Executes a write that follows an earlier write of the same command. A failure aborts the whole
    /// transaction, so that the earlier write does not take effect alone.
    fn write_or_abort(&mut self, write: WriteOperation) -> Outcome<OperationReply> {
        match self.execute(write) {
            Err(Failure::Refused(error)) => Err(Failure::Aborted(Aborted(error))),
            result => result,
        }
    }

    fn item(&mut self, key: &Blob) -> Outcome<Option<Item>> {
        match self.execute(Query::Item { key: key.clone() })? {
            OperationReply::Item(item) => Ok(item),
            _ => Ok(None),
        }
    }

    fn string(&mut self, key: &Blob) -> Outcome<Option<Blob>> {
        match self.execute(Query::Get { key: key.clone() })? {
            OperationReply::Value(value) => Ok(value),
            _ => Ok(None),
        }
    }
}

fn error(text: &str) -> Failure {
    Value::error(format!("ERR {text}")).into()
}

fn integer(request: &Request<'_>, at: usize) -> Outcome<i64> {
    if at >= request.len() {
        return Err(syntax_error().into());
    }
    Ok(request.integer(at).ok_or_else(not_an_integer)?)
}

/// Converts the inclusive indexes of `GETRANGE` to a byte range in a string of `length` bytes. A negative
/// index counts from the end.
fn positions(first: i64, last: i64, length: usize) -> std::ops::Range<usize> {
    let position =
        |index: i64| usize::try_from(index).unwrap_or_else(|_| length.saturating_add_signed(index as isize));
    let end = position(last).saturating_add(1).min(length);
    // Both indexes may be clamped to 0, which would turn a reversed range into a range of one byte.
    let is_reversed_from_end = first < 0 && last < 0 && first > last;
    if is_reversed_from_end { 0..0 } else { position(first).min(end)..end }
}
