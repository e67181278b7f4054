//! The commands. Each has [one row](table) in a table, and a function that parses a request into an operation
//! on the keyspace, the lock table, the saga table, the node or the connection.

mod acl;
mod channels;
mod collections;
mod keys;
pub(crate) mod lock;
mod parsed;
pub(crate) mod procedure;
mod reply_format;
mod row;
pub(crate) mod saga;
pub(crate) mod script;
mod server;
mod stream;
mod table;

pub use keys::is_valid_dump;
pub(crate) use parsed::{
    AclCommand, Awaited, ClientFilter, ClusterQuery, ConnectionCommand, Login, NodeCommand, OwnFence,
    ParsedCommand, SERVICE, Scan, ScanKind, SentinelQuery, Taking,
};
pub(crate) use reply_format::{AnswerFormat, QueuedReply, ReplyFormat, refusal_error};
pub(crate) use row::{Access, Categories, EVERY_KEY, NameKind, Order, Row};
pub(crate) use server::limit_at;
pub use server::limit_setting;
pub(crate) use stream::StreamRead;
pub(crate) use table::ROWS;
pub use table::command_table;

use crate::resp::{Request, Value};
use quorate_kv::keyspace::Blob;
use script::{LockScript, ScriptCache};

pub(crate) const NOT_INSIDE_MULTI: &str = "ERR Command not allowed inside a transaction";
pub(crate) const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";
/// Prefix of the keys that clients cannot write. Databases other than 0 store their keys under it.
pub(crate) const RESERVED_PREFIX: &[u8] = b"quorate:";

/// A parsed command, or the error reply that refuses the request.
pub(crate) type ParseResult = Result<ParsedCommand, Value>;

/// The inputs, besides the request itself, that parsing depends on.
#[derive(Clone, Copy)]
pub(crate) struct Context<'c> {
    pub(crate) scripts: &'c ScriptCache,
    /// The time of day on this node, since 1970.
    pub(crate) unix: std::time::Duration,
    pub(crate) random: u64,
    pub(crate) level: quorate::cluster::Level,
    /// Returns true if the client has the permissions for all commands of a known lock script on these keys.
    pub(crate) may_run: &'c dyn Fn(LockScript, &[Blob]) -> bool,
}

impl Context<'_> {
    fn unix_millis(&self) -> u64 {
        u64::try_from(self.unix.as_millis()).unwrap_or(u64::MAX)
    }
}

pub(crate) fn wrong_arity(name: &str) -> Value {
    Value::error(format!("ERR wrong number of arguments for '{name}' command"))
}

pub(crate) fn unknown_subcommand(request: &Request<'_>) -> Value {
    let command = escaped_excerpt(request.part(0));
    let subcommand = escaped_excerpt(request.part(1));
    Value::error(format!("ERR unknown subcommand '{subcommand}' of '{command}'"))
}

/// A bulk string, or null.
fn bulk(value: Option<Blob>) -> Value {
    value.map_or(Value::Null, Value::Bulk)
}

fn syntax_error() -> Value {
    Value::error("ERR syntax error")
}

fn not_an_integer() -> Value {
    Value::error("ERR value is not an integer or out of range")
}

/// The start of a client's argument, escaped for an error message of one line.
pub(crate) fn escaped_excerpt(bytes: &[u8]) -> String {
    const MAX_BYTES: usize = 64;
    bytes.get(..MAX_BYTES).unwrap_or(bytes).escape_ascii().to_string()
}
