//! The login of a connection, and the check of each of its commands.

use super::access_log::{AccessLog, Refusal};
use super::client::Client;
use super::session_owner::SessionOwner;
use super::user::{Access, User};
use super::{DEFAULT_USER, NODE_USER, USERS_KEY, UserList, Users, categories};
use crate::channels::Topic;
use crate::command::{
    ConnectionCommand, ParsedCommand, RESERVED_PREFIX, escaped_excerpt as excerpt, lock::LockQuery,
    saga::SagaRequest,
};
use crate::resp::{Request, Value};
use crate::scan::{Scan, ScanKind};
use crate::scripts::LockScript;
use crate::waits::Awaited;
use quorate::saga;
use quorate_kv::keyspace::{
    Blob, CollectionCommand, GroupCommand, HashCommand, ListCommand, ListMove, SetCommand, SortedSetCommand,
    StreamCommand, WriteOperation,
};
use quorate_tokio::tls::Role;
use std::sync::Arc;
use tokio::sync::watch;

/// Commands for which no login is needed.
const LOGIN_COMMANDS: &[&str] = &["auth", "hello", "quit", "reset"];
/// The first sentence is that of Redis.
const NOT_LOGGED_IN: &str = "NOAUTH Authentication required. The commands of quorate read QUORATE_PASSWORD.";

/// A user who is logged in.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) name: String,
    pub(crate) user: Arc<User>,
    client: Arc<Client>,
    log: Arc<AccessLog>,
}

/// The login of a connection. It follows changes of the user's permissions.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    users: watch::Receiver<UserList>,
    client: Arc<Client>,
    log: Arc<AccessLog>,
    caller: Option<Arc<Caller>>,
    /// This node knew the users of the cluster at the last look.
    is_confirmed: bool,
    /// The client was logged in by default before that.
    is_provisional: bool,
}

/// What has become of the permissions of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permissions {
    Same,
    Changed,
    /// The user was removed or switched off.
    Withdrawn,
}

impl Session {
    pub(crate) fn new(users: &Users, client: Arc<Client>) -> Self {
        let (users, log, caller) = (users.subscribe(), Arc::clone(users.log()), None);
        let mut session = Self { users, client, log, caller, is_confirmed: false, is_provisional: false };
        session.reset();
        session
    }

    /// Logs the client in as the owner of its certificate, or else as the default user if that has no password.
    pub(crate) fn reset(&mut self) {
        let users = self.users.borrow_and_update().clone();
        (self.is_confirmed, self.is_provisional) = (users.is_confirmed, !users.is_confirmed);
        let user = match &self.client.role {
            Some(Role::Node) => Some((NODE_USER, users.node_user())),
            Some(Role::User(name)) => users.find(name).map(|user| (name.as_str(), user)),
            Some(Role::Authority) | None => {
                users.find(DEFAULT_USER).filter(|user| user.is_open).map(|user| (DEFAULT_USER, user))
            }
        };
        self.caller = None;
        if let Some((name, user)) = user.map(|(name, user)| (name.to_owned(), user)) {
            self.set_caller(name, user);
        }
    }

    fn set_caller(&mut self, name: String, user: Arc<User>) {
        let (client, log) = (Arc::clone(&self.client), Arc::clone(&self.log));
        self.caller = Some(Arc::new(Caller { name, user, client, log }));
    }

    /// Logs the client in as a user whose password was checked. The next request takes over changes since then.
    pub(crate) fn log_in(&mut self, name: String, user: Arc<User>) {
        // The latest list may have been seen while the password was checked against an earlier one.
        self.users.mark_changed();
        (self.is_confirmed, self.is_provisional) = (false, false);
        self.set_caller(name, user);
    }

    pub(crate) const fn client(&self) -> &Arc<Client> {
        &self.client
    }

    pub(crate) const fn caller(&self) -> Option<&Arc<Caller>> {
        self.caller.as_ref()
    }

    /// Returns true if this node knows the users of the cluster.
    pub(crate) const fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Takes over changes of the permissions. A client whose permissions are withdrawn is logged out.
    pub(crate) fn refresh(&mut self) -> Permissions {
        if !self.users.has_changed().unwrap_or(false) {
            return Permissions::Same;
        }
        if self.is_provisional {
            self.reset();
            return Permissions::Same;
        }
        let users = self.users.borrow_and_update();
        let was_confirmed = std::mem::replace(&mut self.is_confirmed, users.is_confirmed);
        let Some(caller) = &mut self.caller else { return Permissions::Same };
        let user = if caller.name == NODE_USER { Some(users.node_user()) } else { users.find(&caller.name) };
        // Before this node knew the users, it may have accepted any password.
        let was_checked = |user: &Arc<User>| was_confirmed || user.is_open || !caller.user.is_open;
        match user.filter(was_checked) {
            None => {
                self.caller = None;
                Permissions::Withdrawn
            }
            Some(user) if user == caller.user => Permissions::Same,
            Some(user) => {
                Arc::make_mut(caller).user = user;
                Permissions::Changed
            }
        }
    }
}

impl Caller {
    /// Checks the right to use a command, before its arguments are looked at. Together with
    /// [`check_keys`](Self::check_keys), this is the only place that checks permissions: connections, `MULTI` and scripts pass
    /// each command through it. Without a login, only the commands for that are allowed.
    ///
    /// # Errors
    /// The reply to the client.
    pub(crate) fn check_command(
        caller: Option<&Self>,
        context: &'static str,
        command: &'static str,
        request: &Request<'_>,
    ) -> Result<(), Value> {
        if LOGIN_COMMANDS.contains(&command) {
            return Ok(());
        }
        let Some(caller) = caller else { return Err(Value::error(NOT_LOGGED_IN)) };
        caller.check_right(context, command, request.part(1))?;
        if categories::is_administrative(command, request.part(1)) {
            let (user, client) = (&caller.name, caller.client.describe());
            tracing::info!(target: "audit", user, client, "{}", describe(request));
        }
        Ok(())
    }

    fn check_right(
        &self,
        context: &'static str,
        command: &'static str,
        subcommand: &[u8],
    ) -> Result<(), Value> {
        if self.user.allows_command(command, subcommand) {
            return Ok(());
        }
        self.log_refusal("command", context, command.as_bytes());
        let name = excerpt(self.name.as_bytes());
        Err(Value::error(format!("NOPERM User {name} has no permissions to run the '{command}' command")))
    }

    /// Checks the right to use the keys of a command in its way, and each command of a script that one operation replaces.
    ///
    /// # Errors
    /// The reply to the client.
    pub(crate) fn check_keys(
        &self,
        context: &'static str,
        parsed: &ParsedCommand,
        script: Option<LockScript>,
    ) -> Result<(), Value> {
        script
            .into_iter()
            .flat_map(LockScript::commands)
            .try_for_each(|name| self.check_right("lua", name, b""))?;
        let (mut refused, allows_all) = (None, self.user.allows_all_keys());
        visit_keys(parsed, &mut |key, access| {
            // The keys of other databases begin like those of the cluster. A pattern does not mean them.
            let is_allowed =
                allows_all || !key.starts_with(RESERVED_PREFIX) && self.user.allows_key(key, access);
            // Nobody reads the hashes of passwords.
            if key == USERS_KEY.as_bytes() || !is_allowed {
                refused = refused.or(Some(key));
            }
        });
        if !allows_all && matches!(parsed, ParsedCommand::Scan(Scan { kind: ScanKind::Delete { .. }, .. })) {
            refused = Some(b"*");
        }
        if let Some(channel) = refused_channel(&self.user, parsed) {
            self.log_refusal("channel", context, channel);
            return Err(Value::error("NOPERM No permissions to access a channel"));
        }
        let Some(key) = refused else { return Ok(()) };
        self.log_refusal("key", context, key);
        Err(Value::error("NOPERM No permissions to access a key"))
    }

    fn log_refusal(&self, reason: &'static str, context: &'static str, object: &[u8]) {
        let (object, user, client) = (excerpt(object), self.name.clone(), self.client.describe());
        self.log.add(Refusal { reason, context, object, user, client });
    }

    /// The owner of the lock sessions that this user may use; `None` if it may use all.
    pub(crate) fn session_owner(&self) -> Option<SessionOwner> {
        (!self.user.allows_all_keys()).then(|| SessionOwner::new(&self.name))
    }

    /// Returns true if the user may know that a key exists.
    pub(crate) fn sees(&self, key: &[u8]) -> bool {
        self.user.allows_key(key, Access::NONE)
    }
}

/// Returns true for a change that replies with a part of the value.
const fn takes_element(command: CollectionCommand) -> bool {
    matches!(
        command,
        CollectionCommand::Hash(HashCommand::Add | HashCommand::AddFloat)
            | CollectionCommand::List(ListCommand::PopFront | ListCommand::PopBack)
            | CollectionCommand::Set(SetCommand::Pop)
            | CollectionCommand::SortedSet(
                SortedSetCommand::Increment | SortedSetCommand::PopMin | SortedSetCommand::PopMax
            )
            | CollectionCommand::Stream(StreamCommand::Groups(GroupCommand::Claim | GroupCommand::ClaimNext))
    )
}

/// Returns true for `ZADD` with the option `INCR`, which stands before the first score.
fn returns_score(command: CollectionCommand, arguments: &[Blob]) -> bool {
    let is_score =
        |argument: &Blob| str::from_utf8(argument).is_ok_and(|argument| argument.parse::<f64>().is_ok());
    command == CollectionCommand::SortedSet(SortedSetCommand::Add)
        && arguments
            .iter()
            .take_while(|argument| !is_score(argument))
            .any(|option| option.eq_ignore_ascii_case(b"incr"))
}

/// A request without passwords, for the audit log.
fn describe(request: &Request<'_>) -> String {
    /// Length of the longest rule of a user.
    const PART_BYTES: usize = 256;
    /// A user can have fewer rules.
    const PARTS: usize = 512;
    let is_setting = request.is(0, "config");
    let part = |index| match request.part(index) {
        // The value of a setting. Clients of Redis set passwords in this way.
        _ if is_setting && index > 2 && index % 2 == 1 => "(value)".to_owned(),
        [b'>' | b'<' | b'#' | b'!', ..] => "(password)".to_owned(),
        part => match part.split_at_checked(PART_BYTES) {
            Some((start, [_, ..])) => format!("{}...", start.escape_ascii()),
            Some((_, [])) | None => part.escape_ascii().to_string(),
        },
    };
    let mut parts: Vec<_> = (0..request.len().min(PARTS)).map(part).collect();
    parts.extend(request.len().checked_sub(PARTS + 1).map(|left| format!("... ({} more)", left + 1)));
    parts.join(" ")
}

/// The first channel that a command uses without the right to it.
fn refused_channel<'c>(user: &User, command: &'c ParsedCommand) -> Option<&'c [u8]> {
    let (names, is_pattern) = match command {
        ParsedCommand::Write(WriteOperation::Publish(message), _) => {
            (std::slice::from_ref(&message.channel), false)
        }
        ParsedCommand::Connection(ConnectionCommand::Subscribe(topic, names)) => {
            (&names[..], *topic == Topic::Pattern)
        }
        _ => return None,
    };
    names.iter().map(|name| &**name).find(|name| !user.allows_channel(name, is_pattern))
}

/// Passes all keys of a command to `visit`, and how it uses them. Names of locks, sagas and their queues are keys.
fn visit_keys<'c>(command: &'c ParsedCommand, visit: &mut dyn FnMut(&'c [u8], Access)) {
    match command {
        ParsedCommand::Write(WriteOperation::Publish(_), _) => {}
        ParsedCommand::Write(WriteOperation::Move(ListMove { from, to, .. }), _) => {
            visit(from, Access::FULL);
            visit(to, Access::WRITE);
        }
        ParsedCommand::Write(WriteOperation::Copy { from, to }, _) => {
            visit(from, Access::READ);
            visit(to, Access::WRITE);
        }
        ParsedCommand::Write(write, _) => {
            let reveals_value = match write {
                WriteOperation::Collection { command, arguments, .. } => {
                    takes_element(*command) || returns_score(*command, arguments)
                }
                WriteOperation::Set { return_previous, .. } => *return_previous,
                write => matches!(
                    write,
                    WriteOperation::Add { .. }
                        | WriteOperation::CompareDelete { .. }
                        | WriteOperation::CompareExpire { .. }
                        | WriteOperation::CompareOrCreate { .. }
                ),
            };
            let access = if reveals_value { Access::FULL } else { Access::WRITE };
            write.keys(&mut |key| visit(key, access));
        }
        ParsedCommand::Query(query, _) => query.keys(&mut |key| visit(key, Access::READ)),
        ParsedCommand::Fence(fence) => visit(&fence.key, Access::READ),
        ParsedCommand::Connection(ConnectionCommand::Watch(keys)) => {
            keys.iter().for_each(|key| visit(key, Access::READ));
        }
        // Each command of the script is checked, too.
        ParsedCommand::Script(call) | ParsedCommand::Wait(Awaited::Element(call), _) => {
            call.keys.iter().for_each(|key| visit(key, Access::NONE))
        }
        ParsedCommand::Wait(Awaited::Entries(read), _) => {
            read.keys.iter().for_each(|key| visit(key, Access::READ));
        }
        ParsedCommand::Lock(command) => command.name().into_iter().for_each(|name| visit(name, Access::FULL)),
        ParsedCommand::LockSet(set) => set.names.iter().for_each(|name| visit(name, Access::FULL)),
        ParsedCommand::LockQuery(LockQuery::Observe { name, .. }) => visit(name, Access::READ),
        ParsedCommand::Saga(request) => match request {
            SagaRequest::Start(saga, command) => {
                visit(saga, Access::FULL);
                if let saga::Command::Start { steps, .. } = &**command {
                    steps.iter().for_each(|step| visit(&step.queue, Access::WRITE));
                }
            }
            SagaRequest::Change(saga, _) => visit(saga, Access::FULL),
            SagaRequest::Claim { queue, .. } => visit(queue, Access::READ),
            SagaRequest::Get(saga) => visit(saga, Access::READ),
            SagaRequest::List(_) => {}
        },
        ParsedCommand::LockQuery(LockQuery::List { .. })
        | ParsedCommand::Scan(_)
        | ParsedCommand::Reply(_)
        | ParsedCommand::Connection(_)
        | ParsedCommand::Node(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::Parts;
    use quorate_kv::keyspace::OperationReply;

    #[test]
    fn audit_log_has_all_rules_of_a_user_and_no_password() {
        let describe = |words: &str| {
            let mut parts = Parts::default();
            words.split(' ').for_each(|word| parts.push(word.as_bytes()));
            super::describe(&parts.request())
        };
        let rules = "~key ".repeat(100);
        assert_eq!(
            describe(&format!("ACL SETUSER ann >secret {rules}+@all")),
            format!("ACL SETUSER ann (password) {rules}+@all")
        );
        assert_eq!(
            describe("CONFIG SET requirepass secret maxmemory 1"),
            "CONFIG SET requirepass (value) maxmemory (value)"
        );
        assert!(describe(&"~key ".repeat(1000)).ends_with("~key ... (489 more)"));
        assert!(describe(&"k".repeat(257)).ends_with("k..."));
    }

    #[test]
    fn login_before_the_users_are_known_ends_if_its_password_was_not_checked() {
        for (stored, permissions) in
            [("off ~* +@all", Permissions::Withdrawn), ("on nopass ~* +@all", Permissions::Changed)]
        {
            let users = Users::default();
            let mut session = Session::new(&users, Arc::new(Client::new(1, None, None)));
            let default = users.list.borrow().find(DEFAULT_USER).expect("it has no password yet");
            session.log_in(DEFAULT_USER.to_owned(), default);
            let list = format!("{{\"default\": \"{stored}\"}}");
            users.publish(OperationReply::Value(Some(list.as_str().into())));
            assert_eq!(session.refresh(), permissions);
            assert_eq!(session.caller().is_some(), permissions == Permissions::Changed);
        }
    }

    #[test]
    fn login_ends_if_its_user_was_changed_while_the_password_was_checked() {
        for (later, permissions) in [
            ("{}", Permissions::Withdrawn),
            (r#"{"ann": "off nopass"}"#, Permissions::Withdrawn),
            (r#"{"ann": "on"}"#, Permissions::Withdrawn),
            (r#"{"ann": "on nopass +get"}"#, Permissions::Changed),
            (r#"{"ann": "on nopass"}"#, Permissions::Same),
        ] {
            let users = Users::default();
            users.publish(OperationReply::Value(Some(r#"{"ann": "on nopass"}"#.into())));
            let mut session = Session::new(&users, Arc::new(Client::new(1, None, None)));
            let ann = users.list.borrow().find("ann").expect("she is on");
            users.publish(OperationReply::Value(Some(later.into())));
            session.refresh();
            session.log_in("ann".to_owned(), ann);
            assert_eq!(session.refresh(), permissions, "{later}");
        }
    }
}
