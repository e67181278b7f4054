//! Users and their permissions, as Redis clients know them from its access control lists.
//!
//! The list of users is stored in the log, so it is the same on all nodes. Each node polls the list:
//! a change takes effect within [`FOLLOW_INTERVAL`], also for open connections. Until a majority has
//! confirmed the list once, a node executes only commands about the connection and the state of the cluster.
//! Meanwhile it checks logins against the latest list on its own disk.

mod access_log;
mod caller;
mod client;
mod command;
mod login;
mod password;
mod requirement;
mod session_owner;
mod tenant;
mod user;

pub(crate) use caller::{Caller, ParseInputs, Place, parse};
pub use client::Certificate;
pub(crate) use client::{Client, ClientList};
pub(crate) use login::{LoginState, Permissions};
pub(crate) use session_owner::SessionOwner;
pub(crate) use user::User;

use crate::command::{Login, escaped_excerpt};
use crate::node::machine::Machine;
use crate::node::waits::{Topic, WaitEvent};
use crate::node::{Node, Unavailable};
use crate::resp::Value;
use crate::sync::Mutex;
use access_log::{AccessLog, Refusal};
use password::Passwords;
use quorate::{ClusterId, NodeId};
use quorate_kv::Account;
use quorate_kv::keyspace::limits::VALUE_BYTES;
use quorate_kv::service::{Command, UserRecord};
use quorate_node::problem::{Kind, Part, Problem, incident};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// Maximum number of attempts at a change that conflicts with changes from other nodes.
const MAX_ATTEMPTS: usize = 10;
/// Interval at which a node rereads the list of users.
pub(crate) const FOLLOW_INTERVAL: Duration = Duration::from_millis(250);
/// Longest time for which a login waits for the latest list of users.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum delay of the reply to a wrong password.
const WRONG_PASSWORD_PAUSE: Duration = Duration::from_secs(1);
/// Reply to a failed login, until a majority has confirmed the list of users. Clients then try another node.
const USERS_UNKNOWN: &str = "CLUSTERDOWN the login is wrong, or this node has not yet read the users of its \
    cluster; until `quorate init`, a new cluster has only the default user";
/// Reply to a login as the default user, if that user has no password with which it could succeed. The
/// second code tells clients that another node may accept the login.
const NO_PASSWORD: &str = "WRONGPASS NOPASSWORD the cluster requires a login, but this node has no password \
    for the default user; restart it with --password-file FILE";
/// The user that a client logs in as if it gives no user name. By default, this user has all permissions and
/// no password.
const DEFAULT_USER: &str = "default";
const DEFAULT_RULES: &str = "on nopass ~* &* +@all";
/// The user that a client logs in as if it presents a node's certificate. This user may only join the cluster
/// and read the cluster's state. The name contains a space, so `ACL SETUSER` cannot create it.
const NODE_USER: &str = "a node";
const NODE_RULES: &str = "on +quorate.join +quorate.status +quorate.members +quorate.nodes +info +ping";
static NODE: LazyLock<Arc<User>> = LazyLock::new(|| Arc::new(User::parse(NODE_RULES)));
/// A client with an operator's certificate logs in under this prefix and its name. The prefix has a space
/// too.
const OPERATOR_PREFIX: &str = "operator ";
static OPERATOR: LazyLock<Arc<User>> = LazyLock::new(|| Arc::new(User::parse("on ~* &* +@all")));

/// The list of users in its stored form: the ACL rules of each user, by user name.
type StoredUsers = BTreeMap<String, String>;

/// The users, as a node knows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UserList {
    users: BTreeMap<String, Arc<User>>,
    /// Since its start, the node has read the list of users from a majority at least once.
    is_confirmed: bool,
    /// The node has restarted, and has not yet loaded the snapshot with its users. No request starts
    /// meanwhile.
    is_loading: bool,
    /// The cluster requires a login, but neither the cluster nor this node has a password for the default
    /// user.
    lacks_password: bool,
}

impl UserList {
    /// The user with this name, unless the user is switched off.
    fn find(&self, name: &str) -> Option<Arc<User>> {
        self.users.get(name).filter(|user| user.is_on).cloned()
    }
}

/// The inputs from which a node derives its [`UserList`].
#[derive(Debug, Default)]
struct Source {
    record: UserRecord,
    is_loading: bool,
    is_confirmed: bool,
    /// Hash of the password that this node requires from the default user.
    node_password: Option<String>,
    /// Since its start, the node has [recorded](requirement) that it requires a login.
    has_recorded_password: bool,
    member: Option<(ClusterId, NodeId)>,
}

/// The users of a cluster, and their logins at this node.
#[derive(Debug)]
pub(crate) struct Users {
    node: Arc<Node>,
    list: Mutex<Arc<UserList>>,
    source: Mutex<Source>,
    passwords: Passwords,
    /// The Unix second of the last warning about a wrong password. The node logs at most one a second, but
    /// `ACL LOG` counts all failed logins.
    warned_in: AtomicU64,
    log: Arc<AccessLog>,
}

impl Users {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        let users = BTreeMap::from([(DEFAULT_USER.to_owned(), Arc::new(User::parse(DEFAULT_RULES)))]);
        let list = UserList { users, is_confirmed: false, is_loading: false, lacks_password: false };
        Self {
            list: Mutex::new(Arc::new(list)),
            source: Mutex::default(),
            passwords: Passwords::new(Arc::clone(&node)),
            warned_in: AtomicU64::new(0),
            log: Arc::new(AccessLog::new(node.timers.clone())),
            node,
        }
    }

    /// Makes this node require a password from the default user. The passwords that the cluster stores for
    /// that user remain valid. Returns `None` if the hash cannot be computed.
    pub(crate) async fn set_password(&self, password: &str) -> Option<()> {
        let hash = self.passwords.hash(password.as_bytes()).await?;
        self.update(|source| source.node_password = Some(hash));
        if self.is_confirmed() {
            self.record_password().await;
        }
        Some(())
    }

    /// [Records](requirement) in the cluster that this node requires a login, if it has a password. Does that
    /// once in a run, so that an administrator can end the need for a login before the nodes restart.
    pub(crate) async fn record_password(&self) {
        let has_password = self.source.lock().node_password.is_some();
        if !has_password || self.has_recorded_password() {
            return;
        }

        // After a failure, the background task tries again.
        if self.store_requirement().await.is_ok() {
            self.update(|source| source.has_recorded_password = true);
        }
    }

    async fn store_requirement(&self) -> Result<(), Value> {
        self.node.catch_up().await?;
        let (cluster, own_id) = self.node.cluster().member.ok_or(Unavailable::NotMember)?;

        // A cluster that began while this node was running has no earlier clients to keep.
        let is_new = self.node.view.lock().has_seen_bootstrap;
        let members = if is_new { Vec::new() } else { self.node.applied_members().await? };
        let others = members.iter().filter(|member| member.id != own_id);
        let exempt = Vec::from_iter(others.map(|member| requirement::exemption(cluster, member.id)));

        self.store(|users| {
            requirement::require_login(users, &exempt);
            Ok(())
        })
        .await
    }

    pub(crate) fn has_recorded_password(&self) -> bool {
        self.source.lock().has_recorded_password
    }

    /// Returns true if the cluster requires a login, but this node knows no password of the default user.
    pub(crate) fn lacks_password(&self) -> bool {
        self.list.lock().lacks_password
    }

    fn update(&self, change: impl FnOnce(&mut Source)) {
        let mut source = self.source.lock();
        change(&mut source);
        self.publish(&source);
    }

    /// Adopts the latest list of users that a restored machine contains, even if that list is not committed.
    /// Returns false if the machine has not loaded its snapshot yet.
    pub(crate) fn on_restored(&self, machine: &Machine, member: Option<(ClusterId, NodeId)>) -> bool {
        let unapplied_records = machine.unapplied().filter_map(|command| match command {
            Command::SetUsers(record) => Some(record),
            _ => None,
        });
        // If two records have the same revision, only the earlier record takes effect. The iterator yields
        // the newest record first, so the earlier record is the last maximum, which `max_by_key` returns.
        let latest =
            unapplied_records.chain([&machine.application().users]).max_by_key(|record| record.revision);

        let mut source = self.source.lock();
        // If a restarted node ignored the list on its disk, it would begin with the default user, who needs
        // no password. Anybody could then log in until a majority has confirmed the list.
        //
        // A node without a majority requires the passwords that are on its disk.
        source.record = latest.cloned().unwrap_or_default();
        source.member = member;
        // A machine that has committed entries but has applied none is still waiting for its snapshot.
        source.is_loading = machine.applied().get() == 0 && machine.status().commit.get() > 0;
        self.publish(&source);
        !source.is_loading
    }

    fn list(&self) -> Arc<UserList> {
        Arc::clone(&self.list.lock())
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.list.lock().users.contains_key(name)
    }

    /// Returns a function that maps an account to its user's name. The function returns null for the
    /// administrators' account, and `deleted user <number>` if the user no longer exists.
    pub(crate) fn account_names(&self) -> impl Fn(Account) -> Value {
        let entry = |name: &String| (SessionOwner::new(name).account(), Value::text(name));
        let names: BTreeMap<_, _> =
            self.list().users.keys().map(entry).chain([(Account::ADMIN, Value::Null)]).collect();

        move |account| match names.get(&account) {
            Some(name) => name.clone(),
            None => Value::text(&format!("deleted user {}", account.0)),
        }
    }

    /// Returns true if this node has read the list of users from a majority.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.list.lock().is_confirmed
    }

    /// Reads the latest list of users with a linearizable read, and applies it to the connections.
    ///
    /// # Errors
    /// No majority answers.
    pub(crate) async fn refresh(&self) -> Result<(), Unavailable> {
        self.node.catch_up_even_if_disputed().await?;
        if !self.is_confirmed() {
            // Keys may have expired while the cluster was down, and no client must read them. All requests
            // for keys wait until the list of users is first confirmed, so the expired keys are removed
            // before that.
            self.node.timers.timeout(REFRESH_TIMEOUT, self.node.await_expiries()).await;
            // Data that a client stores behind a password must not outlive the need for that password.
            self.record_password().await;
        }
        self.read_applied().await
    }

    /// Rereads the list of users, in case another node has just changed it. If no majority answers in time,
    /// this node continues with its current list.
    async fn catch_up(&self) {
        self.node.timers.timeout(FOLLOW_INTERVAL, self.refresh()).await;
    }

    /// Adopts the list of users that this node has applied, without contacting other nodes.
    pub(crate) async fn read_applied(&self) -> Result<(), Unavailable> {
        self.confirm(self.applied().await?);
        Ok(())
    }

    async fn applied(&self) -> Result<UserRecord, Unavailable> {
        self.node.inspect_service(|service, _| service.users.clone()).await
    }

    /// Adopts a committed list of users, unless this node has already confirmed the same or a later revision.
    fn confirm(&self, record: UserRecord) {
        let member = self.node.cluster().member;
        let mut source = self.source.lock();
        if !source.is_confirmed || record.revision > source.record.revision {
            source.record = record;
            source.is_confirmed = true;
            source.member = member;
            self.publish(&source);
        }
    }

    /// Rebuilds the list of users, and wakes all connections so that they apply it.
    fn publish(&self, source: &Source) {
        let (mut stored, damage) = parse_list(source.record.list.as_deref());
        let has_exemptions = requirement::has_exemptions(&stored);
        let is_exempt = source
            .member
            .is_some_and(|(cluster, id)| stored.contains_key(&requirement::exemption(cluster, id)));
        requirement::remove_exemptions(&mut stored);

        let mut users = BTreeMap::new();
        let mut problems = Vec::from_iter(damage);
        for (name, rules) in stored {
            let (user, unknown_rule) = User::parse_and_check(&rules);
            users.insert(name, user);
            problems.extend(unknown_rule);
        }
        self.node.problems.set(Part::Users, problems);

        let default = users.entry(DEFAULT_USER.to_owned()).or_insert_with(|| User::parse(DEFAULT_RULES));
        default.passwords.extend(source.node_password.clone());
        if source.node_password.is_some() || (has_exemptions && !is_exempt) {
            default.is_open = false;
        }
        let lacks_password = lacks_password(default, has_exemptions);

        let users = users.into_iter().map(|(name, user)| (name, Arc::new(user))).collect();
        let Source { is_confirmed, is_loading, .. } = *source;
        *self.list.lock() = Arc::new(UserList { users, is_confirmed, is_loading, lacks_password });
        self.node.waits.notify_all(&Topic::Connections, WaitEvent::Changed);
    }

    /// Checks the user name and password of a login. Returns the name and the user.
    ///
    /// # Errors
    /// The error reply for the client. A wrong password is reported only after a pause.
    pub(crate) async fn log_in(&self, login: &Login, client: &Client) -> Result<(String, Arc<User>), Value> {
        let name = login.user.as_ref().map_or(DEFAULT_USER.into(), |name| String::from_utf8_lossy(name));
        self.catch_up().await;

        let mut list = self.list();
        if login.user.is_none() && list.find(&name).is_some_and(|user| user.is_open) {
            if !list.is_confirmed {
                return Err(Value::error(USERS_UNKNOWN));
            }

            return Err(Value::error(
                "ERR AUTH <password> called without any password configured for the default user. \
                 Are you sure your configuration is correct?",
            ));
        }

        let refuse_at = self.node.timers.after(WRONG_PASSWORD_PAUSE);
        let mut checked_user = None;
        for round in 0..2 {
            if round > 0 {
                // Another node may have changed the user just now.
                self.node.timers.timeout(REFRESH_TIMEOUT, self.refresh()).await;
            }

            list = self.list();
            let user = list.find(&name);
            // The first round may have used an outdated list of users. The second round verifies the password
            // again only if the user has changed since the first round.
            if checked_user.as_ref() != Some(&user)
                && let Some(user) = &user
            {
                let is_valid = user.is_open
                    || self.passwords.verify(client.ip(), &login.password, &user.passwords).await;
                if is_valid {
                    return Ok((name.into_owned(), Arc::clone(user)));
                }
            }
            checked_user = Some(user);
        }

        self.log_failed_login(&name, client);
        self.node.timers.sleep_until(refuse_at).await;

        // A list that has arrived since the last round may have the user.
        let wrong_password = if name == DEFAULT_USER && list.lacks_password {
            NO_PASSWORD
        } else {
            "WRONGPASS invalid username-password pair or user is disabled."
        };
        Err(Value::error(if list.is_confirmed { wrong_password } else { USERS_UNKNOWN }))
    }

    /// Records a failed login in `ACL LOG`, and logs a warning at most once a second.
    fn log_failed_login(&self, name: &str, client: &Client) {
        // A name that no user has may be a password in the wrong place.
        let user = escaped_excerpt(name.as_bytes());
        let logged_user = if self.contains(name) { &user } else { "(unknown)" };
        let client = client.describe();

        let second = self.node.timers.unix().as_secs();
        let previous_second = self.warned_in.swap(second, Ordering::Relaxed);
        if previous_second != second {
            incident!(
                self.node.problems,
                Kind::FailedLogin,
                user = logged_user,
                client,
                "wrong user name or password"
            );
        } else {
            tracing::debug!(user = logged_user, client, "wrong user name or password");
        }

        self.log.add(Refusal {
            reason: "auth",
            context: "toplevel",
            object: "AUTH".to_owned(),
            user,
            client,
        });
    }

    /// Changes the list of users, and applies the new list to the connections.
    async fn change<T>(&self, change: impl Fn(&mut StoredUsers) -> Result<T, Value>) -> Result<T, Value> {
        let result = self.store(change).await?;
        self.refresh().await?;
        Ok(result)
    }

    /// Changes the list of users by compare-and-swap on its revision. Retries if another node has changed the
    /// list meanwhile.
    async fn store<T>(&self, change: impl Fn(&mut StoredUsers) -> Result<T, Value>) -> Result<T, Value> {
        for _ in 0..MAX_ATTEMPTS {
            self.node.catch_up().await?;
            let stored = self.applied().await?;
            let (mut users, _) = parse_list(stored.list.as_deref());
            let result = change(&mut users)?;

            let json = serde_json::to_string(&users).expect("a map of strings has a JSON form");
            if json.len() > VALUE_BYTES {
                return Err(Value::error("OOM there are too many users and rules; delete some"));
            }

            let next =
                UserRecord { revision: stored.revision.saturating_add(1), list: Some(json.as_str().into()) };
            let is_unchanged = next.list == stored.list;
            let is_stored = is_unchanged || self.node.administer(Command::SetUsers(next)).await?;
            if is_stored {
                return Ok(result);
            }
        }
        Err(Unavailable::Busy.into())
    }
}

/// Returns true if a new cluster with this state would need a password for the default user from its nodes.
#[must_use]
pub fn needs_node_password(machine: &Machine) -> bool {
    let (stored, _) = parse_list(machine.application().users.list.as_deref());
    let default = User::parse(stored.get(DEFAULT_USER).map_or(DEFAULT_RULES, String::as_str));
    lacks_password(&default, requirement::has_exemptions(&stored))
}

fn lacks_password(default: &User, has_exemptions: bool) -> bool {
    default.is_on && default.passwords.is_empty() && (has_exemptions || !default.is_open)
}

/// Parses the stored list of users. If the list is damaged, the result contains only a default user who
/// cannot log in.
fn parse_list(stored: Option<&[u8]>) -> (StoredUsers, Option<Problem>) {
    match stored.map(serde_json::from_slice).transpose() {
        Ok(users) => (users.unwrap_or_default(), None),
        Err(error) => {
            let damage =
                Problem::degraded(Kind::DamagedUsers, "the list of users is damaged, so nobody can log in");
            (BTreeMap::from([(DEFAULT_USER.to_owned(), String::new())]), Some(damage.with_detail(error)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_for_nodes_name_only_existing_commands() {
        let mut user = User::default();
        for rule in NODE_RULES.split(' ') {
            assert_eq!(user.apply(rule), Ok(()), "{rule}");
        }
    }
}
