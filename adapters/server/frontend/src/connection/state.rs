//! The state that a connection's requests have set: login, protocol version, database, subscriptions and
//! transaction.

use super::Server;
use super::call::{BlockingCall, Call, Hello};
use super::multi::QueuedTransaction;
use crate::acl::{self, Caller, Client, LoginState, ParseInputs, Permissions, Place, User};
use crate::command::saga::SagaRequest;
use crate::command::{
    ConnectionCommand, NOT_INSIDE_MULTI, Order, ParsedCommand, QueuedReply, ReplyFormat, Row, refusal_error,
};
use crate::node::Node;
use crate::node::pubsub::{ChannelKind, Channels, Start, Subscriber};
use crate::resp::{ErrorCode, Protocol, Request, Value};
use crate::script::ScriptTransaction;
use quorate::CommandIndex;
use quorate_kv::keyspace::limits::KEYS;
use quorate_kv::keyspace::{Blob, Command, Database, OperationError, Transaction};
use quorate_kv::service::LockCommand;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

const NOT_WHILE_SUBSCRIBED: &str = "ERR Can't execute this command: only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / \
    PING / QUIT / RESET are allowed in this context";
const MULTI_REFUSED: &str =
    "ERR MULTI was refused, so the commands of its transaction are not executed; end it with DISCARD";

/// Keys, and their revisions when they were watched.
type WatchedKeys = Vec<(Blob, Option<CommandIndex>)>;

/// The state that requests change.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    pub(super) login: LoginState,
    /// Protocol version for the reply to the last handled request.
    pub(super) protocol: Protocol,
    database: Database,
    watched: WatchedKeys,
    transaction: Option<QueuedTransaction>,
    /// The `MULTI`, `SELECT` and `WATCH` requests that were sent but have not succeeded. While this set is
    /// not empty, `EXEC` aborts.
    unmet_preconditions: BTreeSet<Precondition>,
    pub(super) subscriber: Subscriber,
}

/// A request on which a later transaction relies. Client libraries pipeline this request with the
/// transaction, so they learn too late if it was refused. Unless the server aborted the transaction, it would
/// run without atomicity, in the wrong database, or with unwatched keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Precondition {
    Multi,
    Select,
    /// A `WATCH` of the key with this hash.
    Watch(u64),
    /// A `WATCH` that was refused before its keys had arrived.
    UnreadWatch,
}

impl Precondition {
    fn watch(key: &[u8]) -> Self {
        Self::Watch(BuildHasherDefault::<DefaultHasher>::default().hash_one(key))
    }
}

impl ConnectionState {
    pub(crate) fn new(login: LoginState, channels: Arc<Channels>) -> Self {
        Self {
            login,
            protocol: Protocol::Resp2,
            database: Database::default(),
            watched: Vec::new(),
            transaction: None,
            unmet_preconditions: BTreeSet::new(),
            subscriber: Subscriber::new(channels),
        }
    }

    pub(crate) fn client(&self) -> &Arc<Client> {
        self.login.client()
    }

    /// The user who is logged in.
    pub(crate) const fn caller(&self) -> Option<&Arc<Caller>> {
        self.login.caller()
    }

    /// Applies changes of the user's permissions. Reduced permissions abort an open transaction, and count as
    /// withdrawn if they no longer allow one of the client's subscriptions.
    pub(crate) fn refresh_permissions(&mut self) -> Permissions {
        let permissions = self.login.refresh();
        if permissions != Permissions::Reduced {
            return permissions;
        }

        // The queued commands were checked against the old permissions.
        if let Some(transaction) = &mut self.transaction {
            transaction.abort();
        }

        let is_allowed = |(kind, name): (ChannelKind, &Blob)| {
            self.caller().is_some_and(|caller| caller.user.allows_channel(name, kind == ChannelKind::Pattern))
        };
        if self.subscriber.subscriptions().all(is_allowed) { permissions } else { Permissions::Withdrawn }
    }

    /// Completes an `AUTH` or `HELLO`.
    pub(crate) fn log_in(&mut self, name: String, user: Arc<User>, hello: Option<Hello>) -> Value {
        self.login.log_in(name, user);
        // Earlier refusals must not abort later transactions: a client that received `NOAUTH` repeats the
        // refused requests after its login.
        self.unmet_preconditions.clear();
        hello.map_or(Value::OK, |hello| self.hello(hello))
    }

    /// Returns true if a request cannot be handled before this node has read the users of the cluster.
    pub(crate) fn needs_users(&self, row: Option<&Row>) -> bool {
        // `SELECT` normally runs without the list of users, but waits for the list if the client is not
        // logged in. A client with a certificate may be logged in automatically once the list arrives. If its
        // `SELECT` had been refused, its next commands would succeed in the wrong database.
        let is_refused_select =
            || self.login.caller().is_none() && row.is_some_and(|row| row.name == "select");
        let is_local = || row.is_some_and(|row| row.has(Order::LOCAL));
        !self.login.is_confirmed() && (!is_local() || is_refused_select())
    }

    /// Handles a request for which this node could not read the list of users.
    ///
    /// `MULTI` and `DISCARD` still take effect, as the client expects. If `MULTI` were dropped, the commands
    /// after it could be executed one by one once the cluster is reachable again. The commands of the
    /// transaction and its `EXEC` are checked as usual.
    pub(crate) fn handle_without_users(&mut self, request: &Request<'_>, error: Value, node: &Node) -> Call {
        if request.is(0, "multi") {
            self.handle_connection_command(ConnectionCommand::Multi, node)
        } else if request.is(0, "discard") {
            self.handle_connection_command(ConnectionCommand::Discard, node)
        } else {
            self.refuse(request, error)
        }
    }

    /// Handles a request, and returns the call that executes it.
    pub(crate) fn handle(
        &mut self,
        request: &Request<'_>,
        row: Option<&'static Row>,
        server: &Server,
    ) -> Call {
        let node = &server.node;
        if self.protocol == Protocol::Resp2 && self.subscriber.is_subscribed() {
            if request.is(0, "ping") {
                return Call::Reply(Value::Array(vec![Value::text("pong"), Value::Bulk(request.blob(1))]));
            }
            if !row.is_some_and(|row| row.has(Order::SUBSCRIBED)) {
                return Call::Reply(Value::error(NOT_WHILE_SUBSCRIBED));
            }
        }

        let place = if self.transaction.is_some() { Place::Multi } else { Place::TopLevel };
        let inputs = ParseInputs {
            scripts: &server.scripts.cache,
            unix: node.timers.unix(),
            random: node.random_number(),
            level: node.cluster().level,
        };
        let mut command = match acl::parse(request, row, self.caller().map(Arc::as_ref), place, inputs) {
            Ok(command) => command,
            Err(error) => return self.refuse(request, error),
        };
        command.locate(self.database, &node.channels);

        self.route(command, node)
    }

    /// Returns the call for a valid command, or queues the command if a transaction is open.
    fn route(&mut self, command: ParsedCommand, node: &Node) -> Call {
        match (command, &mut self.transaction) {
            (ParsedCommand::Connection(command), _) => {
                let call = self.handle_connection_command(command, node);
                *self.client().subscriptions.lock() = self.subscriber.counts();
                call
            }
            (command, Some(transaction)) => Call::Reply(transaction.enqueue(Ok(command))),
            (ParsedCommand::Query(query, format), None) => Call::query(query, format),
            (ParsedCommand::Reply(value), None) => Call::Reply(value),
            (_, None) if self.unmet_preconditions.contains(&Precondition::Multi) => {
                Call::Reply(Value::error(MULTI_REFUSED))
            }
            (ParsedCommand::Write(write, format), None) => {
                Call::command(Command::Write(write), ReplyFormat::Single(format))
            }
            (ParsedCommand::Fence(fence), None) => {
                let transaction = Transaction { watched: Vec::new(), operations: fence.steps().into() };
                Call::command(Command::Transaction(transaction), ReplyFormat::Fence)
            }
            (ParsedCommand::Script(call), None) => Call::Script(ScriptTransaction::Script(call)),
            (ParsedCommand::Wait(awaited, timeout), None) => {
                Call::Blocking(BlockingCall::Wait(awaited, timeout))
            }
            (ParsedCommand::Scan(scan), None) => Call::Scan(scan),
            (ParsedCommand::Lock(renew @ LockCommand::Renew { .. }), None) => Call::Renew(renew),
            (ParsedCommand::Lock(command), None) => Call::Blocking(BlockingCall::Lock(command)),
            (ParsedCommand::LockQuery(query), None) => Call::Blocking(BlockingCall::LockQuery(query)),
            (ParsedCommand::LockSet(set), None) => Call::Blocking(BlockingCall::LockSet(set)),
            (ParsedCommand::Saga(SagaRequest::Start(start)), None) => Call::StartSaga(start),
            (ParsedCommand::Saga(request), None) => Call::Blocking(BlockingCall::Saga(request)),
            (ParsedCommand::Node(command), None) => Call::Node(command),
        }
    }

    pub(crate) fn watch(&mut self, key: Blob, revision: Option<CommandIndex>) {
        self.unmet_preconditions.remove(&Precondition::watch(&key));
        self.watched.push((key, revision));
    }

    /// Records that the client has sent `WATCH` for these keys. `EXEC` aborts unless each of the keys is then
    /// actually watched.
    fn expect_watched(&mut self, keys: &[Blob]) {
        // The set is limited to twice the number of keys that a client can watch. Omitting further keys is
        // safe: a full set contains more keys than can ever be watched, so `EXEC` aborts in any case.
        let free_slots = (2 * KEYS).saturating_sub(self.unmet_preconditions.len());
        self.unmet_preconditions.extend(keys.iter().take(free_slots).map(|key| Precondition::watch(key)));
    }

    /// Replies to a request of which only the `name` was read.
    pub(crate) fn refuse_unread(&mut self, name: &Request<'_>, error: Value) -> Call {
        if name.is(0, "watch") {
            self.unmet_preconditions.insert(Precondition::UnreadWatch);
        }
        self.refuse(name, error)
    }

    /// Replies to a request that is not executed. If the request belongs to a transaction, no part of that
    /// transaction takes effect.
    fn refuse(&mut self, request: &Request<'_>, error: Value) -> Call {
        let reason = if let Value::Error(reason) = &error { &**reason } else { "" };
        let is_in_transaction = self.is_in_transaction();
        if request.is(0, "exec") && is_in_transaction {
            self.end_transaction();
            return Call::Reply(Value::error(format!(
                "EXECABORT Transaction discarded because of: {reason}"
            )));
        }

        match &mut self.transaction {
            Some(transaction) => transaction.abort(),
            // As in Redis, a request that fails with `ERR` outside a transaction has no effect on later
            // requests. Other refusals, such as `NOPERM` or `CLUSTERDOWN`, are recorded below.
            None if error.error_code() == Some(ErrorCode::Invalid) => {}
            None if request.is(0, "multi") => {
                self.unmet_preconditions.insert(Precondition::Multi);
            }
            None if request.is(0, "select") => {
                self.unmet_preconditions.insert(Precondition::Select);
            }
            None if request.is(0, "watch") => {
                let keys: Vec<_> = request.blobs(1).iter().map(|name| self.database.key(name)).collect();
                self.expect_watched(&keys);
            }
            None if request.is(0, "discard") && is_in_transaction => {
                self.end_transaction();
            }
            None => {}
        }
        Call::Reply(error)
    }

    /// Returns true after `MULTI`, even if `MULTI` was refused.
    fn is_in_transaction(&self) -> bool {
        self.transaction.is_some() || self.unmet_preconditions.contains(&Precondition::Multi)
    }

    /// Ends the transaction. Returns it with its watched keys, or `None` if it must not take effect.
    fn end_transaction(&mut self) -> Option<(QueuedTransaction, WatchedKeys)> {
        let watched = std::mem::take(&mut self.watched);
        let unmet_preconditions = std::mem::take(&mut self.unmet_preconditions);
        let transaction = self.transaction.take()?;

        let is_valid = !transaction.has_errors && unmet_preconditions.is_empty();
        is_valid.then_some((transaction, watched))
    }

    /// Executes a command that reads or changes the state of the connection. Returns its reply, or the call
    /// that does the remaining work.
    fn handle_connection_command(&mut self, command: ConnectionCommand, node: &Node) -> Call {
        let is_in_transaction = self.is_in_transaction();

        Call::Reply(match (command, &mut self.transaction) {
            (ConnectionCommand::Multi, Some(_)) => Value::error("ERR MULTI calls can not be nested"),
            (ConnectionCommand::Multi, transaction @ None) => {
                *transaction = Some(QueuedTransaction::default());
                self.unmet_preconditions.remove(&Precondition::Multi);
                Value::OK
            }
            (ConnectionCommand::Exec, _) if is_in_transaction => return self.exec(),
            (ConnectionCommand::Exec, _) => Value::error("ERR EXEC without MULTI"),
            (ConnectionCommand::Discard, _) if is_in_transaction => {
                self.end_transaction();
                Value::OK
            }
            (ConnectionCommand::Discard, _) => Value::error("ERR DISCARD without MULTI"),
            (ConnectionCommand::Watch(_), Some(_)) => Value::error("ERR WATCH inside MULTI is not allowed"),
            (ConnectionCommand::Watch(keys), None) => {
                self.expect_watched(&keys);
                if self.watched.len() + keys.len() <= KEYS {
                    return Call::Blocking(BlockingCall::Watch(keys));
                }
                refusal_error(OperationError::TooManyKeys)
            }
            // `UNWATCH` inside `MULTI` has no effect on its transaction, as in Redis.
            (ConnectionCommand::Unwatch, Some(transaction)) => {
                transaction.enqueue(Ok(ParsedCommand::Reply(Value::OK)))
            }
            (ConnectionCommand::Unwatch, None) => {
                self.watched.clear();
                self.unmet_preconditions.retain(|precondition| {
                    !matches!(precondition, Precondition::Watch(_) | Precondition::UnreadWatch)
                });
                Value::OK
            }
            (ConnectionCommand::Reset, _) => {
                let mut login = self.login.clone();
                login.reset();
                login.client().rename(None);
                *self = Self::new(login, Arc::clone(&node.channels));
                Value::simple("RESET")
            }
            (ConnectionCommand::Quit, _) => return Call::Close(Value::OK),
            (
                ConnectionCommand::Hello { .. }
                | ConnectionCommand::LogIn(_)
                | ConnectionCommand::WhoAmI
                | ConnectionCommand::ClientId
                | ConnectionCommand::SetName(_)
                | ConnectionCommand::Select(_)
                | ConnectionCommand::Subscribe(..)
                | ConnectionCommand::Unsubscribe(..)
                | ConnectionCommand::GetName
                | ConnectionCommand::LoadScript(_)
                | ConnectionCommand::Backup,
                Some(transaction),
            ) => transaction.enqueue(Err(Value::error(NOT_INSIDE_MULTI))),
            (ConnectionCommand::Subscribe(kind, names), None) => {
                let start = Start::at(node.timers.unix());
                let quota = node.tenant.as_ref().map(|tenant| &tenant.subscribers);
                let confirmations = self.subscriber.subscribe(kind, names, &start, quota);
                return Call::Subscribe(start, confirmations);
            }
            (ConnectionCommand::Unsubscribe(kind, names), None) => {
                return Call::Push(self.subscriber.unsubscribe(kind, names));
            }
            (ConnectionCommand::Hello { version, name, login: Some(login) }, None) => {
                return Call::Blocking(BlockingCall::LogIn(login, Some(Hello { version, name })));
            }
            (ConnectionCommand::Hello { .. }, None) if self.login.caller().is_none() => Value::error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO \
                 <proto> AUTH <user> <pass> option can be used to authenticate the client and select the \
                 RESP protocol version at the same time",
            ),
            (ConnectionCommand::Hello { version, name, login: None }, None) => {
                self.hello(Hello { version, name })
            }
            (ConnectionCommand::LogIn(login), None) => {
                return Call::Blocking(BlockingCall::LogIn(login, None));
            }
            (ConnectionCommand::WhoAmI, None) => {
                self.login.caller().map_or(Value::Null, |caller| Value::text(&caller.name))
            }
            (ConnectionCommand::ClientId, None) => Value::Integer(self.login.client().id),
            (ConnectionCommand::SetName(name), None) => {
                self.client().rename(Some(name).filter(|name| !name.is_empty()));
                Value::OK
            }
            (ConnectionCommand::Select(database), None) => {
                self.database = database;
                self.unmet_preconditions.remove(&Precondition::Select);
                Value::OK
            }
            (ConnectionCommand::LoadScript(body), None) => {
                return Call::Blocking(BlockingCall::LoadScript(body));
            }
            (ConnectionCommand::Backup, None) => return Call::Blocking(BlockingCall::Backup),
            (ConnectionCommand::GetName, None) => self.client().name().map_or(Value::Null, Value::Bulk),
        })
    }

    /// Ends the open transaction, and returns the call that executes its queued commands.
    fn exec(&mut self) -> Call {
        let Some((QueuedTransaction { steps: operations, replies, .. }, watched)) = self.end_transaction()
        else {
            return Call::Reply(Value::error("EXECABORT Transaction discarded because of previous errors."));
        };

        let transaction = Transaction { watched, operations };
        if replies.iter().any(QueuedReply::needs_interpreter) {
            return Call::Script(ScriptTransaction::Multi { transaction, replies });
        }
        Call::command(Command::Transaction(transaction), ReplyFormat::Transaction(replies))
    }

    /// Applies the protocol version and the client name of `HELLO`, and returns its reply.
    fn hello(&mut self, Hello { version, name }: Hello) -> Value {
        match version {
            Some(3) => self.protocol = Protocol::Resp3,
            Some(_) => self.protocol = Protocol::Resp2,
            None => (),
        }
        if name.is_some() {
            self.client().rename(name);
        }

        let active_version = match self.protocol {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        };
        Value::map([
            ("server", Value::text("quorate")),
            ("version", Value::text(env!("CARGO_PKG_VERSION"))),
            ("proto", Value::Integer(active_version)),
            ("id", Value::Integer(self.client().id)),
            ("mode", Value::text("standalone")),
            ("role", Value::text("master")),
            ("modules", Value::Array(Vec::new())),
        ])
    }
}
