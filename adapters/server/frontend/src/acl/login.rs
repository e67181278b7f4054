//! The login of a connection.

use super::{Caller, Certificate, Client, DEFAULT_USER, NODE_USER, OPERATOR_PREFIX, User, UserList, Users};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The login of a connection. It follows changes of the user's permissions.
#[derive(Clone, Debug)]
pub(crate) struct LoginState {
    users: Arc<Users>,
    /// The list of users at the last refresh.
    last_list: Option<Arc<UserList>>,
    client: Arc<Client>,
    caller: Option<Arc<Caller>>,
    /// The automatic login used a list of users that no majority had confirmed. It is repeated when the list
    /// changes.
    is_provisional: bool,
}

/// The change of a connection's permissions since its last request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permissions {
    /// The client has lost no permission.
    Kept,
    Reduced,
    /// The user was removed or switched off, or an administrator has ended the connection.
    Withdrawn,
}

impl LoginState {
    pub(crate) fn new(users: Arc<Users>, client: Arc<Client>) -> Self {
        let mut login = Self { users, last_list: None, client, caller: None, is_provisional: false };
        login.reset();
        login
    }

    /// Logs the client in as the owner of its certificate. A client without a certificate becomes the default
    /// user, if that user needs no password.
    pub(crate) fn reset(&mut self) {
        let users = self.users.list();
        let user = match &self.client.certificate {
            Some(Certificate::Node) => Some((NODE_USER.to_owned(), Arc::clone(&super::NODE))),
            Some(Certificate::Operator(name)) => {
                Some((format!("{OPERATOR_PREFIX}{name}"), Arc::clone(&super::OPERATOR)))
            }
            Some(Certificate::User(name)) => users.find(name).map(|user| (name.clone(), user)),
            None => {
                users.find(DEFAULT_USER).filter(|user| user.is_open).map(|user| (DEFAULT_USER.into(), user))
            }
        };

        self.client.user.lock().clear();
        self.caller = user.map(|(name, user)| self.new_caller(name, user));
        self.is_provisional = !users.is_confirmed;
        self.last_list = Some(users);
    }

    fn new_caller(&self, name: String, user: Arc<User>) -> Arc<Caller> {
        self.client.user.lock().clone_from(&name);
        Arc::new(Caller { name, user, client: Arc::clone(&self.client), log: Arc::clone(&self.users.log) })
    }

    /// Logs the client in as a user whose password was checked. The next request applies any changes to that
    /// user since the check.
    pub(crate) fn log_in(&mut self, name: String, user: Arc<User>) {
        // The password may have been checked against an older list of users than `last_list`. Clearing
        // `last_list` makes the next refresh compare the user with the current list.
        self.last_list = None;
        self.is_provisional = false;
        self.caller = Some(self.new_caller(name, user));
    }

    pub(crate) const fn client(&self) -> &Arc<Client> {
        &self.client
    }

    pub(crate) const fn caller(&self) -> Option<&Arc<Caller>> {
        self.caller.as_ref()
    }

    /// Returns true if a majority had confirmed the list of users at the last refresh.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.last_list.as_ref().is_some_and(|users| users.is_confirmed)
    }

    /// Returns true if, at the last refresh, this node was still loading the snapshot that contains the
    /// users.
    pub(crate) fn awaits_users(&self) -> bool {
        self.last_list.as_ref().is_some_and(|users| users.is_loading)
    }

    /// Applies changes of the user's permissions. A client whose permissions are withdrawn is logged out.
    pub(crate) fn refresh(&mut self) -> Permissions {
        if self.client.is_killed.load(Ordering::Relaxed) {
            return Permissions::Withdrawn;
        }
        if self.last_list.as_ref().is_some_and(|last_list| Arc::ptr_eq(last_list, &self.users.list.lock())) {
            return Permissions::Kept;
        }
        if self.is_provisional {
            self.reset();
            return Permissions::Kept;
        }

        let was_confirmed = self.is_confirmed();
        let users = self.last_list.insert(self.users.list());
        let Some(caller) = &mut self.caller else { return Permissions::Kept };
        let user = if caller.name == NODE_USER {
            Some(Arc::clone(&super::NODE))
        } else if caller.name.starts_with(OPERATOR_PREFIX) {
            Some(Arc::clone(&super::OPERATOR))
        } else {
            users.find(&caller.name)
        };

        // A login against an unconfirmed list of users may have accepted any password, or a removed password.
        // Such a login stays valid only if the current user needs no password, or still has every password
        // that the login could have used.
        let has_old_passwords =
            |user: &User| caller.user.passwords.iter().all(|hash| user.passwords.contains(hash));
        let is_login_valid = |user: &Arc<User>| {
            was_confirmed || user.is_open || (!caller.user.is_open && has_old_passwords(user))
        };

        match user.filter(is_login_valid) {
            None => {
                self.caller = None;
                Permissions::Withdrawn
            }
            Some(user) if user == caller.user => Permissions::Kept,
            Some(user) => {
                let old_user = std::mem::replace(&mut Arc::make_mut(caller).user, user);
                if caller.user.includes(&old_user) { Permissions::Kept } else { Permissions::Reduced }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Node;

    fn publish(users: &Users, list: &[u8]) {
        let revision = users.source.lock().record.revision + 1;
        users.confirm(quorate_kv::service::UserRecord { revision, list: Some(list.into()) });
    }

    #[test]
    fn login_before_the_users_are_known_ends_if_its_password_was_not_checked() {
        for (stored, permissions) in
            [("off ~* +@all", Permissions::Withdrawn), ("on nopass ~* +@all", Permissions::Reduced)]
        {
            let users = Arc::new(Users::new(Node::for_tests()));
            let mut login = LoginState::new(Arc::clone(&users), Arc::new(Client::new(1, None, None)));
            let default = users.list().find(DEFAULT_USER).expect("it has no password yet");
            login.log_in(DEFAULT_USER.to_owned(), default);

            let list = format!("{{\"default\": \"{stored}\"}}");
            publish(&users, list.as_bytes());
            assert_eq!(login.refresh(), permissions);
            assert_eq!(login.caller().is_some(), permissions == Permissions::Reduced);
        }
    }

    #[test]
    fn login_ends_if_its_user_was_changed_while_the_password_was_checked() {
        for (later, permissions) in [
            ("{}", Permissions::Withdrawn),
            (r#"{"ann": "off nopass"}"#, Permissions::Withdrawn),
            (r#"{"ann": "on"}"#, Permissions::Withdrawn),
            (r#"{"ann": "on nopass +get"}"#, Permissions::Kept),
            (r#"{"ann": "on nopass"}"#, Permissions::Kept),
        ] {
            let users = Arc::new(Users::new(Node::for_tests()));
            publish(&users, br#"{"ann": "on nopass"}"#);
            let mut login = LoginState::new(Arc::clone(&users), Arc::new(Client::new(1, None, None)));
            let ann = users.list().find("ann").expect("she is on");

            publish(&users, later.as_bytes());
            login.refresh();
            login.log_in("ann".to_owned(), ann);
            assert_eq!(login.refresh(), permissions, "{later}");
        }
    }
}
