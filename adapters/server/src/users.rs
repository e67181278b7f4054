//! Users and their permissions, as Redis clients know them from its access control lists.
//!
//! The list is the value of a key, as that of the nodes, so all nodes have the same. Each node follows it: a change takes
//! effect within [`FOLLOW_INTERVAL`], also for open connections. Until a node has read the list once from a majority, it
//! executes only commands that need none.

mod access_log;
pub(crate) mod categories;
mod client;
mod command;
mod password;
mod session;
mod session_owner;
mod user;

pub(crate) use client::{Client, ClientList};
pub(crate) use command::AclCommand;
pub(crate) use session::{Caller, Permissions, Session};
pub(crate) use user::User;

use crate::reserved_key;
use crate::resp::Value;
use crate::store::{Store, Unavailable};
use access_log::{AccessLog, Refusal};
use password::Passwords;
use quorate_kv::keyspace::limits::VALUE_BYTES;
use quorate_kv::keyspace::{Blob, OperationReply, Query};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Key of the list. Its value cannot be read by commands.
pub(crate) const USERS_KEY: &str = "quorate:users";
/// Time between two looks at the list.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(250);
/// A login waits so long for the latest list.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// The user of clients that name none. It has all permissions and no password until that is changed.
const DEFAULT_USER: &str = "default";
const DEFAULT_RULES: &str = "on nopass ~* &* +@all";
/// The login of nodes by their certificates. No user can have this name. It joins the cluster and shows its state.
const NODE_USER: &str = "a node";
const NODE_RULES: &str =
    "on +quorate.join +quorate.status +quorate.members +quorate.nodes +quorate.transactions +info +ping";
static NODE: LazyLock<Arc<User>> = LazyLock::new(|| Arc::new(User::parse(NODE_RULES)));

/// The list as it is stored: the rules of each user.
type StoredUsers = BTreeMap<String, String>;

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

/// The users, as a node knows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UserList {
    users: BTreeMap<String, Arc<User>>,
    /// A majority has confirmed the list since the node has started.
    is_confirmed: bool,
}

impl UserList {
    /// The user with this name, if it may log in.
    fn find(&self, name: &str) -> Option<Arc<User>> {
        self.users.get(name).filter(|user| user.is_on).cloned()
    }

    fn node_user(&self) -> Arc<User> {
        Arc::clone(&NODE)
    }
}

/// Tells a connection that users have changed.
#[derive(Debug)]
pub(crate) struct UserChanges(watch::Receiver<UserList>);

impl UserChanges {
    /// Waits for the next change.
    pub(crate) async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// The users of a cluster, and their logins at this node.
#[derive(Debug)]
pub struct Users {
    list: watch::Sender<UserList>,
    /// Hash of the password that this node demands from the default user.
    node_password: Mutex<Option<String>>,
    /// Held from reading the list to publishing it, so that an older one never replaces a newer one.
    reading: tokio::sync::Mutex<()>,
    passwords: Passwords,
    log: Arc<AccessLog>,
}

impl Default for Users {
    fn default() -> Self {
        let users = BTreeMap::from([(DEFAULT_USER.to_owned(), Arc::new(User::parse(DEFAULT_RULES)))]);
        Self {
            list: watch::Sender::new(UserList { users, is_confirmed: false }),
            node_password: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
            passwords: Passwords::default(),
            log: Arc::default(),
        }
    }
}

impl Users {
    /// Sets the password that this node demands from the default user, besides those that the cluster has for it.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub async fn set_password(&self, password: &str) -> Result<(), String> {
        let hash = self.passwords.hash(password.as_bytes()).await.map_err(|error| error.to_string())?;
        *self.node_password.lock().unwrap_or_else(PoisonError::into_inner) = Some(hash.clone());
        self.list.send_modify(|list| {
            let default = Arc::make_mut(list.users.entry(DEFAULT_USER.to_owned()).or_default());
            // Until the list is read again, only the new password counts.
            (default.is_open, default.passwords) = (false, vec![hash]);
        });
        Ok(())
    }

    pub(crate) fn changes(&self) -> UserChanges {
        UserChanges(self.list.subscribe())
    }

    fn subscribe(&self) -> watch::Receiver<UserList> {
        self.list.subscribe()
    }

    fn log(&self) -> &Arc<AccessLog> {
        &self.log
    }

    /// Follows the changes of the list until the task is aborted.
    pub(crate) async fn follow<S: Store>(&self, store: &S) {
        loop {
            let is_confirmed = self.list.borrow().is_confirmed;
            // Without a majority, the next attempt follows.
            let _ = if is_confirmed { self.read_applied(store).await } else { self.refresh(store).await };
            sleep(FOLLOW_INTERVAL).await;
        }
    }

    /// Reads the latest list.
    ///
    /// # Errors
    /// No majority answers.
    pub(crate) async fn refresh<S: Store>(&self, store: &S) -> Result<(), Unavailable> {
        let key = Blob::from(USERS_KEY);
        // Afterwards, this node has applied all changes that were complete before.
        store.query(store.placement().group(&key), Query::Get { key }).await?;
        self.read_applied(store).await
    }

    /// Takes over a change that another node has made just now. Without a majority, the list stays as it is.
    async fn catch_up<S: Store>(&self, store: &S) {
        let _ = timeout(FOLLOW_INTERVAL, self.refresh(store)).await;
    }

    /// Reads the list as this node has applied it.
    async fn read_applied<S: Store>(&self, store: &S) -> Result<(), Unavailable> {
        let (key, _reading) = (Blob::from(USERS_KEY), self.reading.lock().await);
        self.publish(store.query_local(store.placement().group(&key), Query::Get { key }).await?);
        Ok(())
    }

    fn publish(&self, stored: OperationReply) {
        if !matches!(stored, OperationReply::Value(_)) {
            return;
        }
        let mut users: BTreeMap<_, _> =
            parse(&stored).into_iter().map(|(name, rules)| (name, User::parse(&rules))).collect();
        let default = users.entry(DEFAULT_USER.to_owned()).or_insert_with(|| User::parse(DEFAULT_RULES));
        let password = self.node_password.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(password) = password {
            default.is_open = false;
            default.passwords.push(password);
        }
        let users = users.into_iter().map(|(name, user)| (name, Arc::new(user))).collect();
        let list = UserList { users, is_confirmed: true };
        self.list.send_if_modified(|old| {
            let has_changed = *old != list;
            if has_changed {
                *old = list;
            }
            has_changed
        });
    }

    /// Checks a name and a password. Returns the user.
    ///
    /// # Errors
    /// The reply to the client, after a pause.
    pub(crate) async fn log_in<S: Store>(
        &self,
        store: &S,
        login: &Login,
        client: &Client,
    ) -> Result<(String, Arc<User>), Value> {
        let name = login.user.as_ref().map_or(DEFAULT_USER.into(), |name| String::from_utf8_lossy(name));
        self.catch_up(store).await;
        let find = || self.list.borrow().find(&name);
        if login.user.is_none() && find().is_some_and(|user| user.is_open) {
            return Err(Value::error(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            ));
        }
        let mut attempt = self.passwords.attempt(client.ip()).await;
        let mut checked = None;
        for _ in 0..2 {
            let user = find();
            if checked.as_ref() != Some(&user) {
                let (is_open, hashes) =
                    user.as_ref().map_or((false, &[][..]), |user| (user.is_open, &user.passwords));
                let is_valid;
                (attempt, is_valid) = match is_open {
                    true => (attempt.release(), true),
                    false => self.passwords.verify(attempt, &name, &login.password, hashes).await,
                };
                if let Some(user) = user.clone().filter(|_| is_valid) {
                    return Ok((name.into_owned(), user));
                }
            }
            checked = Some(user);
            // Another node may have changed the user just now.
            let _ = timeout(REFRESH_TIMEOUT, self.refresh(store)).await;
        }
        let (user, client) = (crate::command::escaped_excerpt(name.as_bytes()), client.describe());
        if attempt.is_guess() {
            tracing::warn!(code = "Q407", user, client, "wrong user name or password");
        }
        self.log.add(Refusal {
            reason: "auth",
            context: "toplevel",
            object: "AUTH".to_owned(),
            user,
            client,
        });
        attempt.fail().await;
        Err(Value::error("WRONGPASS invalid username-password pair or user is disabled."))
    }

    /// Changes the list, unless another node changes it at the same time: then it tries again.
    async fn change<S: Store, T>(
        &self,
        store: &S,
        change: impl Fn(&mut StoredUsers) -> Result<T, Value>,
    ) -> Result<T, Value> {
        let changed = reserved_key::change(store, USERS_KEY, |stored| {
            let mut users = parse(&stored);
            let result = change(&mut users)?;
            let value = serde_json::to_string(&users).expect("a map of strings has a JSON form");
            if value.len() > VALUE_BYTES {
                return Err(ChangeRefused(Value::error(
                    "OOM there are too many users and rules; delete some",
                )));
            }
            Ok((value, result))
        });
        let result = changed.await.map_err(|ChangeRefused(reply)| reply)?;
        self.refresh(store).await.map_err(crate::command::error_reply)?;
        Ok(result)
    }
}

/// The reply to a client whose change was refused.
struct ChangeRefused(Value);

impl From<Unavailable> for ChangeRefused {
    fn from(unavailable: Unavailable) -> Self {
        Self(crate::command::error_reply(unavailable))
    }
}

impl From<Value> for ChangeRefused {
    fn from(reply: Value) -> Self {
        Self(reply)
    }
}

/// The rules of each user in the stored list.
fn parse(stored: &OperationReply) -> StoredUsers {
    let OperationReply::Value(Some(value)) = stored else { return StoredUsers::new() };
    serde_json::from_slice(value).unwrap_or_else(|error| {
        tracing::error!(code = "Q408", %error, "the list of users is damaged, so nobody can log in");
        BTreeMap::from([(DEFAULT_USER.to_owned(), String::new())])
    })
}
