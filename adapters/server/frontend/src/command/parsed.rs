//! Valid requests.

use super::script::ScriptCall;
use super::{AnswerFormat, StreamRead, lock, saga};
use crate::node::pubsub::{ChannelKind, ChannelQuery, Channels};
use crate::resp::Value;
use quorate::NodeId;
use quorate_kv::keyspace::{
    Blob, CollectionCommand, Database, ListMove, Operation, OperationReply, Query, Remaining, ValueKind,
    WriteOperation,
};
use quorate_kv::service::LockCommand;
use quorate_node::admin::{ClusterLimit, LimitsChange};
use std::fmt;
use std::time::Duration;

/// A valid request.
#[derive(Debug)]
pub(crate) enum ParsedCommand {
    Write(WriteOperation, AnswerFormat),
    Query(Query, AnswerFormat),
    /// `FENCE` with a value.
    Fence(OwnFence),
    /// A script or a procedure.
    Script(ScriptCall),
    /// A blocking command and its timeout. `None` stands for no limit.
    Wait(Awaited, Option<Duration>),
    /// A command that iterates over all keys.
    Scan(Scan),
    Lock(LockCommand),
    LockQuery(lock::LockQuery),
    /// Several locks at once.
    LockSet(lock::LockSet),
    Saga(saga::SagaRequest),
    /// A reply that needs no state.
    Reply(Value),
    /// A command that reads or changes the state of the connection.
    Connection(ConnectionCommand),
    Node(NodeCommand),
}

impl ParsedCommand {
    /// Prefixes the command's keys for the selected database. `PUBLISH` has no keys: for it, this function
    /// counts the subscribers on this node, which become the reply.
    pub(crate) fn locate(&mut self, database: Database, channels: &Channels) {
        let mut add_prefix = |key: &mut Blob| *key = database.key(key);
        match self {
            Self::Write(WriteOperation::Publish(message), format) => {
                *format = AnswerFormat::Receivers(channels.count_receivers(message))
            }
            _ if database == Database::default() => {}
            Self::Write(write, _) => write.map_keys(&mut add_prefix),
            Self::Query(query, _) => query.map_keys(&mut add_prefix),
            Self::Fence(fence) => add_prefix(&mut fence.key),
            Self::Connection(ConnectionCommand::Watch(keys)) => {
                for key in keys {
                    add_prefix(key);
                }
            }
            // The keys of each command in a script are translated when that command runs.
            Self::Script(call) | Self::Wait(Awaited::Element(_, call), _) => call.database = database,
            Self::Wait(Awaited::Entries(read), _) => add_prefix(&mut read.key),
            Self::Scan(scan) => scan.database = database,
            Self::Lock(_)
            | Self::LockQuery(_)
            | Self::LockSet(_)
            | Self::Saga(_)
            | Self::Reply(_)
            | Self::Connection(_)
            | Self::Node(_) => {}
        }
    }
}

/// What a client waits for.
#[derive(Debug)]
pub(crate) enum Awaited {
    /// An element from the first non-empty key of the `ScriptCall`. The call's code runs only inside `MULTI`
    /// or a script, where blocking commands return immediately.
    Element(Taking, ScriptCall),
    Entries(StreamRead),
}

/// How a blocking command removes an element.
#[derive(Clone, Debug)]
pub(crate) enum Taking {
    /// Pops from a list or a sorted set with this command.
    Pop(CollectionCommand),
    /// Moves to another list. The keys are the client's names, without the prefix of the database.
    Move(ListMove),
}

impl Taking {
    /// The reply to a blocking pop: the name of the key, followed by an element, or by a member and its
    /// score. `None` if the key had no element.
    pub(crate) fn reply(name: &Blob, popped: OperationReply) -> Option<Value> {
        let element = match AnswerFormat::SingleScore.value(popped) {
            Value::Null => Vec::new(),
            Value::Array(member_and_score) => member_and_score,
            error @ Value::Error(_) => return Some(error),
            element => vec![element],
        };
        (!element.is_empty()).then(|| Value::Array([vec![Value::Bulk(name.clone())], element].concat()))
    }
}

/// `FENCE key value`: returns the fencing token of a key if the key still holds this value.
#[derive(Clone, Debug)]
pub(crate) struct OwnFence {
    pub(crate) key: Blob,
    pub(crate) value: Blob,
}

impl OwnFence {
    /// Returns the query that compares the value, and the query that reads the token. They must run in one
    /// transaction, or another client could acquire the lock between them.
    pub(crate) fn steps(self) -> [Operation; 2] {
        let Self { key, value } = self;
        [Query::RemainingIfEqual { key: key.clone(), value }.into(), Query::FencingToken { key }.into()]
    }

    /// The reply to `FENCE key value`: the token if the key held the value, otherwise null or an error.
    pub(crate) fn value(comparison: OperationReply, token: OperationReply) -> Value {
        match comparison {
            OperationReply::Remaining(Remaining::Absent) => Value::Null,
            OperationReply::Remaining(Remaining::Unlimited | Remaining::Millis(_) | Remaining::Until(_)) => {
                AnswerFormat::Plain.value(token)
            }
            refused => AnswerFormat::Plain.value(refused),
        }
    }
}

/// A command that reads or changes the state of the connection.
#[derive(Debug)]
pub(crate) enum ConnectionCommand {
    Multi,
    Exec,
    Discard,
    Watch(Vec<Blob>),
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
    ClientId,
    /// `CLIENT SETNAME`.
    SetName(Blob),
    /// `CLIENT GETNAME`.
    GetName,
    Backup,
    Select(Database),
    LoadScript(Blob),
    /// `SUBSCRIBE` and `PSUBSCRIBE`.
    Subscribe(ChannelKind, Vec<Blob>),
    /// `UNSUBSCRIBE` and `PUNSUBSCRIBE`; without names, all subscriptions of this kind end.
    Unsubscribe(ChannelKind, Vec<Blob>),
    Reset,
    Quit,
}

/// A command about the node and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeCommand {
    Info,
    /// `CLIENT LIST`.
    Clients,
    /// `CLIENT KILL`.
    Kill(ClientFilter),
    Cluster(ClusterQuery),
    Sentinel(SentinelQuery),
    Role,
    /// `WAIT`.
    CountReplicas,
    /// `PUBSUB`.
    Channels(ChannelQuery),
    Acl(AclCommand),
    Usage,
    /// `CONFIG GET`: the fixed settings with their values, and the limits that the client has asked for.
    Settings(Vec<(&'static str, &'static str)>, Vec<ClusterLimit>),
    /// `CONFIG SET`.
    SetLimits(Box<LimitsChange>),
    /// `LOCK.SESSIONS`: lists the sessions after this number.
    Sessions(u64),
    BreakLock(quorate::lock_service::Name),
    DeleteSaga(Blob),
    Status,
    /// `QUORATE.STATUS ALL`.
    Reports,
    Members,
    Nodes,
    Join,
    /// `QUORATE.INIT`, `QUORATE.REMOVE`, `QUORATE.PROMOTE`, `QUORATE.DEMOTE` or `QUORATE.LEADERSHIP`.
    Operate(quorate::cluster::Operation),
    Upgrade,
    Transfer {
        /// The next leader, if this node leads.
        to: NodeId,
    },
}

/// The clients that `CLIENT KILL` disconnects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClientFilter {
    Id(i64),
    User(Blob),
}

impl NodeCommand {
    /// Returns true if the command changes the users, a table, the members or the version of the cluster.
    pub(crate) const fn changes_cluster(&self) -> bool {
        matches!(
            self,
            Self::Acl(AclCommand::SetUser { .. } | AclCommand::DelUser(_))
                | Self::Operate(_)
                | Self::Upgrade
                | Self::SetLimits(_)
                | Self::BreakLock(_)
                | Self::DeleteSaga(_)
        )
    }
}

/// A command that goes through the keys of a database.
#[derive(Clone, Debug)]
pub(crate) struct Scan {
    pub(crate) database: Database,
    pub(crate) kind: ScanKind,
}

#[derive(Clone, Debug)]
pub(crate) enum ScanKind {
    /// `SCAN`: one page of keys, starting at `cursor`.
    Some { cursor: u64, count: u32, pattern: Option<Blob>, kind: Option<ValueKind> },
    /// `KEYS`.
    All { pattern: Blob },
    /// `DBSIZE`.
    Count,
    /// `FLUSHDB`, or `FLUSHALL`.
    Delete { in_all_databases: bool },
}

impl ScanKind {
    pub(crate) fn pattern_len(&self) -> usize {
        match self {
            Self::Some { pattern, .. } => pattern.as_ref().map_or(0, |pattern| pattern.len()),
            Self::All { pattern } => pattern.len(),
            Self::Count | Self::Delete { .. } => 0,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterQuery {
    Info,
    MyId,
    Nodes,
    Shards,
    Slots,
}

/// The master name that `SENTINEL` commands accept. The Redis documentation uses the same name.
pub(crate) const SERVICE: &str = "mymaster";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SentinelQuery {
    MasterAddress,
    Master,
    Masters,
    Replicas,
    Sentinels,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AclCommand {
    SetUser {
        name: Blob,
        rules: Vec<Blob>,
    },
    GetUser(Blob),
    DelUser(Vec<Blob>),
    List,
    Users,
    Categories,
    /// The commands of a category.
    Category(Blob),
    /// A password of this number of bits.
    GeneratePassword(u16),
    /// The latest refusals on this node, up to this number.
    Log(usize),
    ResetLog,
}

/// A name and a password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Login {
    /// `None` for the default user.
    pub(crate) user: Option<Blob>,
    pub(crate) password: Blob,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Login({:?})", self.user)
    }
}
