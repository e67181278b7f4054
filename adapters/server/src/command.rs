//! The supported commands: parses a request into an operation on the keyspace, the lock table, the saga table or
//! the connection.

mod acl;
mod channels;
mod collections;
mod keys;
pub(crate) mod lock;
mod reply_format;
pub(crate) mod saga;
mod script;
mod server;
mod stream;

pub(crate) use stream::StreamRead;

pub(crate) use reply_format::{AnswerFormat, QueuedReply, ReplyFormat, error_reply, refusal_error};

use crate::channels::{ChannelQuery, Topic};
use crate::cluster_slots::ClusterQuery;
use crate::database::Database;
use crate::resp::{Request, Value};
use crate::scan::Scan;
use crate::scripts::{ScriptCache, ScriptCall};
use crate::sentinel::SentinelQuery;
use crate::users::{AclCommand, Caller, Login, categories};
use crate::waits::Awaited;
use quorate::{NodeId, TxId};
use quorate_kv::keyspace::{Blob, Operation, OperationReply, Query, Remaining, WriteOperation};
use quorate_kv::service::LockCommand;
use std::time::Duration;

/// A valid request.
#[derive(Debug)]
pub(crate) enum ParsedCommand {
    /// Changes keys.
    Write(WriteOperation, AnswerFormat),
    /// Reads keys.
    Query(Query, AnswerFormat),
    /// `FENCE` with a value.
    Fence(OwnFence),
    /// A script that the interpreter runs.
    Script(ScriptCall),
    /// A command that waits, at most for this time. `None` stands for no limit.
    Wait(Awaited, Option<Duration>),
    /// Goes through all keys.
    Scan(Scan),
    /// A command for the lock table.
    Lock(LockCommand),
    /// A query of the lock table.
    LockQuery(lock::LockQuery),
    /// Several locks at once.
    LockSet(lock::LockSet),
    /// A request about sagas.
    Saga(saga::SagaRequest),
    /// A reply that needs no state.
    Reply(Value),
    /// A command that reads or changes the state of the connection.
    Connection(ConnectionCommand),
    /// A command about the node and its cluster.
    Node(NodeCommand),
}

/// `FENCE key value`: returns the fencing token of a key if the key still holds this value.
#[derive(Clone, Debug)]
pub(crate) struct OwnFence {
    pub(crate) key: Blob,
    pub(crate) value: Blob,
}

impl OwnFence {
    /// Two queries that must run as one transaction: between them, another client could acquire the lock.
    pub(crate) fn steps(self) -> [Operation; 2] {
        let Self { key, value } = self;
        [Query::RemainingIfEqual { key: key.clone(), value }.into(), Query::FencingToken { key }.into()]
    }

    /// The reply to the client, from the replies to both queries.
    pub(crate) fn value(held: OperationReply, fence: OperationReply) -> Value {
        match held {
            OperationReply::Remaining(Remaining::Absent) => Value::Null,
            OperationReply::Remaining(Remaining::Unlimited | Remaining::Millis(_)) => {
                AnswerFormat::Plain.value(fence)
            }
            refused => AnswerFormat::Plain.value(refused),
        }
    }
}

/// A command that reads or changes the state of the connection.
#[derive(Debug)]
pub(crate) enum ConnectionCommand {
    /// `MULTI`.
    Multi,
    /// `EXEC`.
    Exec,
    /// `DISCARD`.
    Discard,
    /// `WATCH`.
    Watch(Vec<Blob>),
    /// `UNWATCH`.
    Unwatch,
    /// `AUTH`.
    LogIn(Login),
    /// `ACL WHOAMI`.
    WhoAmI,
    /// `HELLO`, with its optional arguments.
    Hello {
        /// Protocol version, 2 or 3.
        version: Option<i64>,
        /// Argument of `SETNAME`.
        name: Option<Blob>,
        /// Arguments of `AUTH`.
        login: Option<Login>,
    },
    /// `CLIENT ID`.
    ClientId,
    /// `CLIENT SETNAME`.
    SetName(Blob),
    /// `CLIENT GETNAME`.
    GetName,
    /// `QUORATE.BACKUP`.
    Backup,
    /// `SELECT`.
    Select(Database),
    /// `SCRIPT LOAD`.
    LoadScript(Blob),
    /// `SUBSCRIBE`, `PSUBSCRIBE` and `SSUBSCRIBE`.
    Subscribe(Topic, Vec<Blob>),
    /// `UNSUBSCRIBE`, `PUNSUBSCRIBE` and `SUNSUBSCRIBE`; without names, all subscriptions of this kind end.
    Unsubscribe(Topic, Vec<Blob>),
    /// `RESET`.
    Reset,
    /// `QUIT`.
    Quit,
}

/// A command about the node and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeCommand {
    /// `INFO`.
    Info,
    /// `CLIENT LIST`.
    Clients,
    /// `CLUSTER`.
    Cluster(ClusterQuery),
    /// `SENTINEL`.
    Sentinel(SentinelQuery),
    /// `WAIT`.
    CountReplicas,
    /// `PUBSUB`.
    Channels(ChannelQuery),
    /// `ACL`.
    Acl(AclCommand),
    /// `CONFIG GET`: these settings, and that of keyspace notifications.
    Settings(Vec<(&'static str, &'static str)>),
    /// `CONFIG SET notify-keyspace-events`.
    SetKeyEvents(String),
    /// `QUORATE.STATUS`.
    Status,
    /// `QUORATE.MEMBERS`.
    Members,
    /// `QUORATE.NODES`.
    Nodes,
    /// `QUORATE.JOIN`.
    Join,
    /// `QUORATE.REMOVE`, `QUORATE.PROMOTE`, `QUORATE.DEMOTE` or `QUORATE.LEADERSHIP`.
    Operate(quorate::cluster::Operation),
    /// `QUORATE.UPGRADE`.
    Upgrade,
    /// `QUORATE.TRANSFER`.
    Transfer {
        /// Next leader of the groups that this node leads.
        to: NodeId,
    },
    /// `QUORATE.TRANSACTIONS`.
    Transactions,
    /// `QUORATE.FORCE`.
    DecideHeuristically {
        /// Transaction to resolve.
        tx: TxId,
        /// True to commit, false to abort.
        commit: bool,
    },
}

impl NodeCommand {
    /// Returns true if the command changes the users, the settings, the members or the version of the cluster.
    pub(crate) const fn changes_cluster(&self) -> bool {
        matches!(
            self,
            Self::Acl(AclCommand::SetUser { .. } | AclCommand::DelUser(_))
                | Self::SetKeyEvents(_)
                | Self::Operate(_)
                | Self::Upgrade
        )
    }
}

type ParseFn = fn(&Request<'_>, &ScriptCache) -> Result<ParsedCommand, Value>;

struct CommandSpec {
    name: &'static str,
    /// Minimum and maximum number of parts, including the name.
    arity: (usize, usize),
    parse: ParseFn,
}

/// The context of commands in scripts, for the access log.
pub(crate) const SCRIPT_CONTEXT: &str = "lua";
pub(crate) const MULTI_CONTEXT: &str = "multi";
pub(crate) const NOT_INSIDE_MULTI: &str = "ERR Command not allowed inside a transaction";
pub(crate) const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";

/// Keys of the server itself, such as the list of nodes.
pub(crate) const RESERVED_PREFIX: &[u8] = b"quorate:";

/// Only the limit for requests applies.
const UNBOUNDED: usize = crate::resp::MAX_PARTS;

/// Frequent commands come first.
#[rustfmt::skip]
static COMMANDS: &[CommandSpec] = &[
    CommandSpec { name: "set", arity: (3, UNBOUNDED), parse: keys::set },
    CommandSpec { name: "get", arity: (2, 2), parse: keys::get },
    CommandSpec { name: "evalsha", arity: (3, UNBOUNDED), parse: script::evalsha },
    CommandSpec { name: "eval", arity: (3, UNBOUNDED), parse: script::eval },
    CommandSpec { name: "del", arity: (2, UNBOUNDED), parse: keys::del },
    CommandSpec { name: "incr", arity: (2, 2), parse: keys::incr },
    CommandSpec { name: "fence", arity: (2, 3), parse: keys::fence },
    CommandSpec { name: "pttl", arity: (2, 2), parse: keys::pttl },
    CommandSpec { name: "ttl", arity: (2, 2), parse: keys::ttl },
    CommandSpec { name: "mset", arity: (3, UNBOUNDED), parse: keys::mset },
    CommandSpec { name: "exists", arity: (2, UNBOUNDED), parse: keys::exists },
    CommandSpec { name: "mget", arity: (2, UNBOUNDED), parse: keys::mget },
    CommandSpec { name: "pexpire", arity: (3, UNBOUNDED), parse: keys::pexpire },
    CommandSpec { name: "expire", arity: (3, UNBOUNDED), parse: keys::expire },
    CommandSpec { name: "pexpireat", arity: (3, UNBOUNDED), parse: keys::pexpireat },
    CommandSpec { name: "expireat", arity: (3, UNBOUNDED), parse: keys::expireat },
    CommandSpec { name: "persist", arity: (2, 2), parse: keys::persist },
    CommandSpec { name: "incrby", arity: (3, 3), parse: keys::incrby },
    CommandSpec { name: "decr", arity: (2, 2), parse: keys::decr },
    CommandSpec { name: "decrby", arity: (3, 3), parse: keys::decrby },
    CommandSpec { name: "setnx", arity: (3, 3), parse: keys::setnx },
    CommandSpec { name: "setex", arity: (4, 4), parse: keys::setex },
    CommandSpec { name: "psetex", arity: (4, 4), parse: keys::psetex },
    CommandSpec { name: "getset", arity: (3, 3), parse: keys::getset },
    CommandSpec { name: "getdel", arity: (2, 2), parse: keys::getdel },
    CommandSpec { name: "strlen", arity: (2, 2), parse: keys::strlen },
    CommandSpec { name: "unlink", arity: (2, UNBOUNDED), parse: keys::del },
    CommandSpec { name: "type", arity: (2, 2), parse: keys::type_of },
    CommandSpec { name: "scan", arity: (2, 8), parse: keys::scan },
    CommandSpec { name: "keys", arity: (2, 2), parse: keys::keys },
    CommandSpec { name: "flushdb", arity: (1, 2), parse: keys::flush },
    CommandSpec { name: "flushall", arity: (1, 2), parse: keys::flush },
    CommandSpec { name: "dump", arity: (2, 4), parse: keys::dump },
    CommandSpec { name: "restore", arity: (4, 6), parse: keys::restore },
    CommandSpec { name: "rename", arity: (3, 3), parse: |request, _| Ok(ParsedCommand::Script(script::compose(request, 2))) },
    CommandSpec { name: "renamenx", arity: (3, 3), parse: |request, _| Ok(ParsedCommand::Script(script::compose(request, 2))) },
    CommandSpec { name: "copy", arity: (3, 6), parse: keys::copy },
    CommandSpec { name: "touch", arity: (2, UNBOUNDED), parse: keys::exists },
    CommandSpec { name: "getex", arity: (2, UNBOUNDED), parse: script::composed },
    CommandSpec { name: "msetnx", arity: (3, UNBOUNDED), parse: script::composed },
    CommandSpec { name: "append", arity: (3, 3), parse: script::composed },
    CommandSpec { name: "getrange", arity: (4, 4), parse: script::composed },
    CommandSpec { name: "substr", arity: (4, 4), parse: script::composed },
    CommandSpec { name: "setrange", arity: (4, 4), parse: script::composed },
    CommandSpec { name: "getbit", arity: (3, 3), parse: script::composed },
    CommandSpec { name: "setbit", arity: (4, 4), parse: script::composed },
    CommandSpec { name: "bitcount", arity: (2, 5), parse: script::composed },
    CommandSpec { name: "bitfield", arity: (2, UNBOUNDED), parse: script::composed },
    CommandSpec { name: "bitfield_ro", arity: (2, UNBOUNDED), parse: script::composed },
    CommandSpec { name: "memory", arity: (2, 5), parse: keys::memory_usage },
    CommandSpec { name: "incrbyfloat", arity: (3, 3), parse: script::composed },
    CommandSpec { name: "delifeq", arity: (3, 3), parse: script::composed },
    CommandSpec { name: "delex", arity: (2, 4), parse: script::composed },
    CommandSpec { name: "expiretime", arity: (2, 2), parse: script::composed },
    CommandSpec { name: "pexpiretime", arity: (2, 2), parse: script::composed },
    CommandSpec { name: "publish", arity: (3, 3), parse: |request, _| channels::publish(request, false) },
    CommandSpec { name: "spublish", arity: (3, 3), parse: |request, _| channels::publish(request, true) },
    CommandSpec { name: "subscribe", arity: (2, UNBOUNDED), parse: |request, _| channels::subscribe(request, Topic::Channel) },
    CommandSpec { name: "psubscribe", arity: (2, UNBOUNDED), parse: |request, _| channels::subscribe(request, Topic::Pattern) },
    CommandSpec { name: "ssubscribe", arity: (2, UNBOUNDED), parse: |request, _| channels::subscribe(request, Topic::ShardChannel) },
    CommandSpec { name: "unsubscribe", arity: (1, UNBOUNDED), parse: |request, _| channels::unsubscribe(request, Topic::Channel) },
    CommandSpec { name: "punsubscribe", arity: (1, UNBOUNDED), parse: |request, _| channels::unsubscribe(request, Topic::Pattern) },
    CommandSpec { name: "sunsubscribe", arity: (1, UNBOUNDED), parse: |request, _| channels::unsubscribe(request, Topic::ShardChannel) },
    CommandSpec { name: "pubsub", arity: (2, UNBOUNDED), parse: channels::pubsub },
    CommandSpec { name: "dbsize", arity: (1, 1), parse: keys::dbsize },
    CommandSpec { name: "multi", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Connection(ConnectionCommand::Multi)) },
    CommandSpec { name: "exec", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Connection(ConnectionCommand::Exec)) },
    CommandSpec { name: "discard", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Connection(ConnectionCommand::Discard)) },
    CommandSpec { name: "watch", arity: (2, UNBOUNDED), parse: server::watch },
    CommandSpec { name: "unwatch", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Connection(ConnectionCommand::Unwatch)) },
    CommandSpec { name: "ping", arity: (1, 2), parse: server::ping },
    CommandSpec { name: "echo", arity: (2, 2), parse: server::echo },
    CommandSpec { name: "time", arity: (1, 1), parse: server::time },
    CommandSpec { name: "hello", arity: (1, UNBOUNDED), parse: server::hello },
    CommandSpec { name: "auth", arity: (2, 3), parse: server::auth },
    CommandSpec { name: "select", arity: (2, 2), parse: server::select },
    CommandSpec { name: "client", arity: (2, UNBOUNDED), parse: server::client },
    CommandSpec { name: "eval_ro", arity: (3, UNBOUNDED), parse: script::eval_ro },
    CommandSpec { name: "evalsha_ro", arity: (3, UNBOUNDED), parse: script::evalsha_ro },
    CommandSpec { name: "script", arity: (2, UNBOUNDED), parse: script::script },
    CommandSpec { name: "cluster", arity: (2, 2), parse: server::cluster },
    CommandSpec { name: "sentinel", arity: (2, 3), parse: server::sentinel },
    CommandSpec { name: "role", arity: (1, 1), parse: server::role },
    CommandSpec { name: "wait", arity: (3, 3), parse: server::wait },
    CommandSpec { name: "readonly", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Reply(Value::OK)) },
    CommandSpec { name: "readwrite", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Reply(Value::OK)) },
    CommandSpec { name: "command", arity: (1, UNBOUNDED), parse: server::command },
    CommandSpec { name: "config", arity: (2, UNBOUNDED), parse: server::config },
    CommandSpec { name: "acl", arity: (2, UNBOUNDED), parse: acl::acl },
    CommandSpec { name: "info", arity: (1, UNBOUNDED), parse: |_, _| Ok(ParsedCommand::Node(NodeCommand::Info)) },
    CommandSpec { name: "lock.renew", arity: (2, 2), parse: lock::renew },
    CommandSpec { name: "lock.acquire", arity: (3, 11), parse: lock::acquire },
    CommandSpec { name: "lock.release", arity: (4, 4), parse: lock::release },
    CommandSpec { name: "lock.open", arity: (3, 3), parse: lock::open },
    CommandSpec { name: "lock.close", arity: (2, 2), parse: lock::close },
    CommandSpec { name: "lock.cancel", arity: (3, 3), parse: lock::cancel },
    CommandSpec { name: "lock.update", arity: (4, 10), parse: lock::update },
    CommandSpec { name: "lock.observe", arity: (3, 4), parse: lock::observe },
    CommandSpec { name: "lock.acquireall", arity: (4, 67), parse: lock::acquire_all },
    CommandSpec { name: "lock.list", arity: (1, 2), parse: lock::list },
    CommandSpec { name: "saga.claim", arity: (4, 5), parse: saga::claim },
    CommandSpec { name: "saga.done", arity: (3, 4), parse: saga::done },
    CommandSpec { name: "saga.start", arity: (5, UNBOUNDED), parse: saga::start },
    CommandSpec { name: "saga.renew", arity: (4, 4), parse: saga::renew },
    CommandSpec { name: "saga.fail", arity: (4, 5), parse: saga::fail },
    CommandSpec { name: "saga.abort", arity: (2, 2), parse: saga::abort },
    CommandSpec { name: "saga.get", arity: (2, 2), parse: saga::get },
    CommandSpec { name: "saga.list", arity: (1, 2), parse: saga::list },
    CommandSpec { name: "saga.take", arity: (4, 4), parse: saga::take },
    CommandSpec { name: "quit", arity: (1, UNBOUNDED), parse: |_, _| Ok(ParsedCommand::Connection(ConnectionCommand::Quit)) },
    CommandSpec { name: "reset", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Connection(ConnectionCommand::Reset)) },
    CommandSpec { name: "quorate.status", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Node(NodeCommand::Status)) },
    CommandSpec { name: "quorate.members", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Node(NodeCommand::Members)) },
    CommandSpec { name: "quorate.nodes", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Node(NodeCommand::Nodes)) },
    CommandSpec { name: "quorate.join", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Node(NodeCommand::Join)) },
    CommandSpec { name: "quorate.upgrade", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Node(NodeCommand::Upgrade)) },
    CommandSpec { name: "quorate.remove", arity: (2, 2), parse: server::remove },
    CommandSpec { name: "quorate.promote", arity: (2, 3), parse: server::promote },
    CommandSpec { name: "quorate.demote", arity: (2, 2), parse: server::demote },
    CommandSpec { name: "quorate.leadership", arity: (3, 3), parse: server::leadership },
    CommandSpec { name: "quorate.transfer", arity: (2, 2), parse: server::transfer },
    CommandSpec { name: "quorate.transactions", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Node(NodeCommand::Transactions)) },
    CommandSpec { name: "quorate.backup", arity: (1, 1), parse: |_, _| Ok(ParsedCommand::Connection(ConnectionCommand::Backup)) },
    CommandSpec { name: "quorate.force", arity: (3, 3), parse: server::decide_heuristically },
];

/// The table is searched from the top.
fn commands() -> impl Iterator<Item = &'static CommandSpec> {
    COMMANDS.iter().chain(collections::COMMANDS)
}

impl CommandSpec {
    /// The positions of the keys, as `COMMAND` returns them: first, last and step. Scripts name theirs in the request.
    fn key_positions(&self) -> (i64, i64, i64) {
        match self.name {
            "mset" | "msetnx" => (1, -1, 2),
            "sunion" | "sinter" | "sdiff" | "sunionstore" | "sinterstore" | "sdiffstore" => (1, -1, 1),
            "blpop" | "brpop" | "bzpopmin" | "bzpopmax" => (1, -2, 1),
            "smove" | "rpoplpush" | "lmove" | "brpoplpush" | "blmove" | "rename" | "renamenx" | "copy" => {
                (1, 2, 1)
            }
            "del" | "exists" | "mget" | "touch" | "unlink" | "watch" | "ssubscribe" | "sunsubscribe" => {
                (1, -1, 1)
            }
            "xgroup" | "xinfo" | "memory" => (2, 2, 1),
            "acl" | "multi" | "exec" | "discard" | "unwatch" | "ping" | "echo" | "hello" | "auth"
            | "select" | "client" | "script" | "command" | "config" | "info" | "quit" | "reset" | "time"
            | "scan" | "keys" | "flushdb" | "flushall" | "dbsize" | "cluster" | "readonly" | "readwrite"
            | "eval" | "evalsha" | "eval_ro" | "evalsha_ro" | "publish" | "subscribe" | "psubscribe"
            | "unsubscribe" | "punsubscribe" | "pubsub" | "sentinel" | "role" | "wait" | "xread"
            | "xreadgroup" => (0, 0, 0),
            name if name.contains('.') => (0, 0, 0),
            _ => (1, 1, 1),
        }
    }

    /// The flags by which clients choose a node. `RedisCluster` of redis-py publishes only if `PUBLISH` has its flag.
    fn flags(&self) -> Vec<Value> {
        let is_in = |category| categories::contains(category, self.name, b"");
        let flags = [
            ("readonly", is_in("read")),
            ("write", is_in("write")),
            ("pubsub", is_in("pubsub") && self.name != "pubsub"),
            (
                "movablekeys",
                ["eval", "xread", "zunion", "zinter", "sort"]
                    .iter()
                    .any(|prefix| self.name.starts_with(prefix)),
            ),
        ];
        flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| Value::simple(flag)).collect()
    }

    /// The entry in the reply to `COMMAND`.
    fn describe(&self) -> Value {
        let (min, max) = self.arity;
        let arity = min as i64 * if min == max { 1 } else { -1 };
        let (first, last, step) = self.key_positions();
        let numbers = [first, last, step].map(Value::Integer);
        let mut entry = vec![Value::text(self.name), Value::Integer(arity), Value::Array(self.flags())];
        entry.extend(numbers);
        Value::Array(entry)
    }
}

/// The names of all commands.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    commands().map(|entry| entry.name)
}

/// Commands that need no majority. A node executes them before it knows the users of the cluster.
const LOCAL_COMMANDS: &[&str] = &[
    "hello",
    "auth",
    "ping",
    "echo",
    "time",
    "client",
    "select",
    "command",
    "config",
    "info",
    "role",
    "sentinel",
    "quit",
    "reset",
    "quorate.status",
    "quorate.members",
    "quorate.nodes",
    "quorate.join",
    "quorate.transactions",
];

pub(crate) fn is_local(request: &Request<'_>) -> bool {
    LOCAL_COMMANDS.iter().any(|name| request.is(0, name))
        && !(request.is(0, "config") && request.is(1, "set"))
}

/// Commands that can take effect, or look at what others change, as soon as the connection handles them.
const IMMEDIATE_COMMANDS: &[&str] = &[
    "subscribe",
    "psubscribe",
    "ssubscribe",
    "unsubscribe",
    "punsubscribe",
    "sunsubscribe",
    "reset",
    "hello",
    "client",
    "script",
    "time",
];

pub(crate) fn is_immediate(request: &Request<'_>) -> bool {
    IMMEDIATE_COMMANDS.iter().any(|name| request.is(0, name))
}

/// Parses a request, and checks that the caller may execute it. The error is the reply to the client. `context` is that of
/// `ACL LOG`.
pub(crate) fn parse(
    request: &Request<'_>,
    scripts: &ScriptCache,
    caller: Option<&Caller>,
    context: &'static str,
) -> Result<ParsedCommand, Value> {
    let Some(entry) = commands().find(|entry| request.is(0, entry.name)) else {
        return Err(Value::error(format!("ERR unknown command '{}'", escaped_excerpt(request.part(0)))));
    };
    let (min, max) = entry.arity;
    if request.len() < min || min == max && request.len() > max {
        return Err(wrong_arity(entry.name));
    }
    // These act at once, and not with the writes of the script.
    if context == SCRIPT_CONTEXT
        && (entry.name == "script" || categories::is_administrative(entry.name, request.part(1)))
    {
        return Err(Value::error(NOT_ALLOWED));
    }
    Caller::check_command(caller, context, entry.name, request)?;
    // It acts at once, also if the transaction is discarded.
    if context == MULTI_CONTEXT && entry.name == "script" && request.is(1, "flush") {
        return Err(Value::error(NOT_INSIDE_MULTI));
    }
    let parsed =
        if request.len() > max { Err(wrong_arity(entry.name)) } else { (entry.parse)(request, scripts) };
    let parsed = match parsed {
        // As in Redis, a wrong argument lets only this command of the transaction fail. `PUBLISH` has no wrong ones, but a limit.
        Err(error)
            if context == MULTI_CONTEXT
                && error != unknown_subcommand(request)
                && !entry.name.ends_with("publish") =>
        {
            ParsedCommand::Reply(error)
        }
        parsed => parsed?,
    };
    if let Some(caller) = caller {
        let is_script = entry.name.starts_with("eval") && !caller.user.allows_all_commands();
        let script = if is_script { script::replaced(request, &parsed, scripts) } else { None };
        caller.check_keys(context, &parsed, script)?;
    }
    let mut is_reserved = false;
    let mut check = |key: &Blob| is_reserved |= key.starts_with(RESERVED_PREFIX);
    match &parsed {
        ParsedCommand::Write(write, _) => write.keys(&mut check),
        ParsedCommand::Wait(Awaited::Entries(read), _) if read.group.is_some() => {
            read.keys.iter().for_each(check);
        }
        _ => {}
    }
    if is_reserved {
        return Err(Value::error("ERR keys that begin with 'quorate:' belong to the cluster"));
    }
    Ok(parsed)
}

/// The error of a command with the wrong number of parts, including its name.
pub(crate) fn arity_error(name: &str, parts: usize) -> Option<Value> {
    let spec = commands().find(|entry| entry.name.eq_ignore_ascii_case(name))?;
    (parts < spec.arity.0 || parts > spec.arity.1).then(|| wrong_arity(spec.name))
}

fn wrong_arity(name: &str) -> Value {
    Value::error(format!("ERR wrong number of arguments for '{name}' command"))
}

fn unknown_subcommand(request: &Request<'_>) -> Value {
    let (command, subcommand) = (escaped_excerpt(request.part(0)), escaped_excerpt(request.part(1)));
    Value::error(format!("ERR unknown subcommand '{subcommand}' of '{command}'"))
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
