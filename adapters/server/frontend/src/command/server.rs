//! Commands about the connection and the server.

use super::{ClientFilter, ClusterQuery, EVERY_KEY, Login, NameKind, ROWS, Row, SERVICE, SentinelQuery};
use super::{
    ConnectionCommand, Context, NodeCommand, ParseResult, ParsedCommand, escaped_excerpt, not_an_integer,
    syntax_error, unknown_subcommand, wrong_arity,
};
use crate::resp::{Parts, Request, Value};
use quorate::NodeId;
use quorate::cluster::{Leadership, Operation, Role};
use quorate_kv::keyspace::limits::KEY_BYTES;
use quorate_kv::keyspace::{Blob, Database};
use quorate_node::admin::{ClusterLimit, LimitsChange, leadership_name};

pub(super) fn ping(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Reply(match request.len() {
        1 => Value::simple("PONG"),
        _ => Value::Bulk(request.blob(1)),
    }))
}

/// The time of day on this node.
pub(super) fn time(_: &Request<'_>, context: &Context<'_>) -> ParseResult {
    let now = context.unix;
    let parts = [now.as_secs(), now.subsec_micros().into()];
    Ok(ParsedCommand::Reply(Value::Array(parts.map(|part| Value::text(&part.to_string())).into())))
}

pub(super) fn auth(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let user = (request.len() > 2).then(|| request.blob(1));
    let login = Login { user, password: request.blob(request.len() - 1) };
    Ok(ParsedCommand::Connection(ConnectionCommand::LogIn(login)))
}

pub(super) fn select(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let number = request.integer(1).ok_or_else(not_an_integer)?;
    let database = Database::new(number).ok_or_else(|| Value::error("ERR DB index is out of range"))?;
    Ok(ParsedCommand::Connection(ConnectionCommand::Select(database)))
}

pub(super) fn hello(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let version = match request.integer(1) {
        _ if request.len() == 1 => None,
        Some(number @ 2..=3) => Some(number),
        _ => return Err(Value::error("NOPROTO unsupported protocol version")),
    };

    let mut name = None;
    let mut login = None;
    let mut at = 2;
    while at < request.len() {
        if request.is(at, "setname") && at + 1 < request.len() {
            name = Some(client_name(request, at + 1)?);
            at += 2;
        } else if request.is(at, "auth") && at + 2 < request.len() {
            login = Some(Login { user: Some(request.blob(at + 1)), password: request.blob(at + 2) });
            at += 3;
        } else {
            return Err(syntax_error());
        }
    }
    Ok(ParsedCommand::Connection(ConnectionCommand::Hello { version, name, login }))
}

/// Parses a client name. The length is limited like that of a key, because the connection stores the name.
/// Spaces are not allowed, because they separate the fields of `CLIENT LIST`.
fn client_name(request: &Request<'_>, index: usize) -> Result<Blob, Value> {
    match request.part(index) {
        name if name.len() > KEY_BYTES => {
            Err(Value::error(format!("ERR client name is longer than {KEY_BYTES} bytes")))
        }
        name if !name.iter().all(u8::is_ascii_graphic) => {
            Err(Value::error("ERR Client names cannot contain spaces, newlines or special characters."))
        }
        _ => Ok(request.blob(index)),
    }
}

pub(super) fn client(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let with_arity =
        |arity, command| if request.len() == arity { Ok(command) } else { Err(wrong_arity("client")) };
    if request.is(1, "id") {
        with_arity(2, ParsedCommand::Connection(ConnectionCommand::ClientId))
    } else if request.is(1, "setname") {
        with_arity(3, ParsedCommand::Connection(ConnectionCommand::SetName(client_name(request, 2)?)))
    } else if request.is(1, "getname") {
        with_arity(2, ParsedCommand::Connection(ConnectionCommand::GetName))
    } else if request.is(1, "list") {
        with_arity(2, ParsedCommand::Node(NodeCommand::Clients))
    } else if request.is(1, "kill") {
        let filter = match request.integer(3) {
            Some(id) if request.is(2, "id") => ClientFilter::Id(id),
            _ if request.is(2, "user") => ClientFilter::User(request.blob(3)),
            _ => return Err(Value::error("ERR use CLIENT KILL ID id, or CLIENT KILL USER name")),
        };
        with_arity(4, ParsedCommand::Node(NodeCommand::Kill(filter)))
    } else if request.is(1, "setinfo") {
        with_arity(4, ParsedCommand::Reply(Value::OK))
    } else if request.is(1, "no-evict") || request.is(1, "no-touch") {
        // These options are accepted and ignored, because this server never evicts a key.
        with_arity(3, ParsedCommand::Reply(Value::OK))
    } else {
        Err(unknown_subcommand(request))
    }
}

pub(super) fn command(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let commands = || ROWS.iter().filter(|row| !row.is_subcommand());
    match request.len() {
        1 => Ok(ParsedCommand::Reply(Value::Array(commands().map(Row::describe).collect()))),
        _ if request.is(1, "getkeys") => {
            find_keys(&Parts::of((2..request.len()).map(|at| request.part(at))).request())
        }
        _ if request.is(1, "count") => Ok(ParsedCommand::Reply(Value::Integer(commands().count() as i64))),
        _ if request.is(1, "docs") => Ok(ParsedCommand::Reply(Value::Map(Vec::new()))),
        _ => Err(unknown_subcommand(request)),
    }
}

/// The reply to `COMMAND GETKEYS`. `request` is the inner command, without the words `COMMAND GETKEYS`.
fn find_keys(request: &Request<'_>) -> ParseResult {
    let row = Row::of(request).ok_or_else(|| Value::error("ERR Invalid command specified"))?;
    let mut keys = Vec::new();
    row.keys.visit(request, &mut |at, _| {
        if at != EVERY_KEY {
            keys.push(Value::Bulk(request.blob(at)));
        }
    });

    let (min_parts, _) = row.arity;
    let takes_keys = row.keys.kind == NameKind::Key && (row.keys.find.is_some() || !keys.is_empty());
    if request.len() < min_parts {
        Err(Value::error("ERR Invalid arguments specified for command"))
    } else if takes_keys {
        Ok(ParsedCommand::Reply(Value::Array(keys)))
    } else {
        Err(Value::error("ERR The command has no key arguments"))
    }
}

/// Parses the `CLUSTER` subcommands that clients of Redis Cluster use to find the nodes.
pub(super) fn cluster(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let queries = [
        ("slots", ClusterQuery::Slots),
        ("shards", ClusterQuery::Shards),
        ("nodes", ClusterQuery::Nodes),
        ("info", ClusterQuery::Info),
        ("myid", ClusterQuery::MyId),
    ];
    let query = queries.into_iter().find(|(name, _)| request.is(1, name));
    let (_, query) = query.ok_or_else(|| unknown_subcommand(request))?;
    Ok(ParsedCommand::Node(NodeCommand::Cluster(query)))
}

/// Parses the `SENTINEL` subcommands that clients use to find the nodes.
pub(super) fn sentinel(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let queries = [
        ("get-master-addr-by-name", SentinelQuery::MasterAddress),
        ("master", SentinelQuery::Master),
        ("masters", SentinelQuery::Masters),
        ("replicas", SentinelQuery::Replicas),
        ("slaves", SentinelQuery::Replicas),
        ("sentinels", SentinelQuery::Sentinels),
    ];
    let query = queries.into_iter().find(|(name, _)| request.is(1, name));
    let (_, query) = query.ok_or_else(|| unknown_subcommand(request))?;

    // Every subcommand except `MASTERS` names a master, and only the name `SERVICE` exists.
    match query {
        SentinelQuery::Masters => {}
        _ if request.part(2) == SERVICE.as_bytes() => {}
        SentinelQuery::MasterAddress => return Ok(ParsedCommand::Reply(Value::NullArray)),
        _ => return Err(Value::error(format!("ERR No such master with that name; it is '{SERVICE}'"))),
    }
    Ok(ParsedCommand::Node(NodeCommand::Sentinel(query)))
}

/// `WAIT replicas milliseconds`
pub(super) fn wait(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    match (request.integer(1), request.integer(2)) {
        (Some(_), Some(0..)) => Ok(ParsedCommand::Node(NodeCommand::CountReplicas)),
        (Some(_), Some(_)) => Err(Value::error("ERR timeout is negative")),
        _ => Err(not_an_integer()),
    }
}

/// `CONFIG GET`, for the settings that tools read when they start, and for the limits.
pub(super) fn config(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    const SETTINGS: &[(&str, &str)] = &[
        ("save", ""),
        ("appendonly", "yes"),
        ("appendfsync", "always"),
        ("databases", "16"),
        ("maxmemory", "0"),
        ("maxmemory-policy", "noeviction"),
        ("timeout", "0"),
    ];
    if !request.is(1, "get") {
        return Err(Value::error(format!(
            "ERR 'config {}' is not supported",
            escaped_excerpt(request.part(1))
        )));
    }

    let requested =
        |name: &str| (2..request.len()).any(|index| request.is(index, name) || request.part(index) == b"*");
    let settings = SETTINGS.iter().filter(|(name, _)| requested(name));
    let limits =
        Vec::from_iter(ClusterLimit::ALL.into_iter().filter(|limit| requested(&limit_setting(*limit))));
    Ok(if limits.is_empty() {
        ParsedCommand::Reply(Value::map(settings.map(|(name, value)| (*name, Value::text(value)))))
    } else {
        ParsedCommand::Node(NodeCommand::Settings(settings.copied().collect(), limits))
    })
}

/// `CONFIG SET setting value [setting value ...]`, for the limits only.
pub(super) fn set_config(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    if request.len() < 4 || !request.len().is_multiple_of(2) {
        return Err(wrong_arity("config|set"));
    }

    let mut change = LimitsChange::default();
    for at in (2..request.len()).step_by(2) {
        let limit = limit_at(request, at).ok_or_else(|| {
            let limits = ClusterLimit::ALL.map(limit_setting).join(", ");
            Value::error(format!("ERR 'config SET' is not supported, except for {limits}"))
        })?;
        let value = request.integer(at + 1).and_then(|value| u64::try_from(value).ok());
        change.set(limit, value.ok_or_else(not_an_integer)?);
    }
    Ok(ParsedCommand::Node(NodeCommand::SetLimits(change.into())))
}

/// The name of a limit in `CONFIG`.
#[must_use]
pub fn limit_setting(limit: ClusterLimit) -> String {
    format!("max-{limit}")
}

/// The limit that a part of a `CONFIG` request names.
pub(crate) fn limit_at(request: &Request<'_>, index: usize) -> Option<ClusterLimit> {
    ClusterLimit::ALL.into_iter().find(|limit| request.is(index, &limit_setting(*limit)))
}

/// `QUORATE.PROMOTE node [replaced-node]`
pub(super) fn promote(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let spare = node_id(request, 1)?;
    Ok(operate(match request.len() {
        2 => Operation::SetRole(spare, Role::Voter),
        _ => Operation::Replace { spare, replaced: node_id(request, 2)? },
    }))
}

/// `QUORATE.DEMOTE node`
pub(super) fn demote(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(operate(Operation::SetRole(node_id(request, 1)?, Role::Learner)))
}

/// `QUORATE.LEADERSHIP node preferred|normal|avoided`
pub(super) fn leadership(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let mut all = [Leadership::Preferred, Leadership::Normal, Leadership::Avoided].into_iter();
    let leadership = all.find(|leadership| request.is(2, leadership_name(*leadership)));
    let leadership = leadership
        .ok_or_else(|| Value::error("ERR leadership must be 'preferred', 'normal' or 'avoided'"))?;
    Ok(operate(Operation::SetLeadership(node_id(request, 1)?, leadership)))
}

/// `QUORATE.STATUS [ALL]`
pub(super) fn status(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    match request.len() {
        1 => Ok(ParsedCommand::Node(NodeCommand::Status)),
        _ if request.is(1, "all") => Ok(ParsedCommand::Node(NodeCommand::Reports)),
        _ => Err(Value::error("ERR syntax error")),
    }
}

/// `QUORATE.TRANSFER node`
pub(super) fn transfer(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(ParsedCommand::Node(NodeCommand::Transfer { to: node_id(request, 1)? }))
}

pub(super) fn init(_: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(operate(Operation::Init))
}

/// `QUORATE.REMOVE node`
pub(super) fn remove(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    Ok(operate(Operation::Remove(node_id(request, 1)?)))
}

const fn operate(operation: Operation) -> ParsedCommand {
    ParsedCommand::Node(NodeCommand::Operate(operation))
}

fn node_id(request: &Request<'_>, index: usize) -> Result<NodeId, Value> {
    let id =
        request.integer(index).and_then(|number| u64::try_from(number).ok()).filter(|number| *number > 0);
    id.map(NodeId::new).ok_or_else(|| Value::error("ERR node IDs are integers from 1"))
}
