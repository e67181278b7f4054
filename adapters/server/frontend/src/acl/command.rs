//! The subcommands of `ACL`.

use super::requirement;
use super::session_owner::SessionOwner;
use super::{DEFAULT_RULES, DEFAULT_USER, StoredUsers, User, Users};
use crate::command::{AclCommand, Categories, ROWS, escaped_excerpt};
use crate::node::Node;
use crate::resp::Value;
use quorate_kv::keyspace::Blob;
use std::fmt::Write;

/// Maximum length of a user name.
const NAME_BYTES: usize = 64;

impl Users {
    pub(crate) async fn execute(&self, command: AclCommand) -> Value {
        let texts = |texts: &mut dyn Iterator<Item = &str>| Value::Array(texts.map(Value::text).collect());
        if matches!(command, AclCommand::GetUser(_) | AclCommand::List | AclCommand::Users) {
            self.catch_up().await;
        }

        match command {
            AclCommand::SetUser { name, rules } => {
                self.set_user(&name, rules).await.map_or_else(|error| error, |()| Value::OK)
            }
            AclCommand::DelUser(names) => {
                if names.iter().any(|name| **name == *DEFAULT_USER.as_bytes()) {
                    return Value::error("ERR The 'default' user cannot be removed");
                }

                let deleted = self.change(|users| Ok(delete_users(users, &names))).await;
                deleted.map_or_else(|error| error, Value::Integer)
            }
            AclCommand::GetUser(name) => {
                let list = self.list();
                list.users.get(&*String::from_utf8_lossy(&name)).map_or(Value::Null, |user| describe(user))
            }
            AclCommand::List => {
                let list = self.list();
                let lines = list.users.iter().map(|(name, user)| format!("user {name} {}", user.rules()));
                Value::Array(lines.map(|line| Value::text(&line)).collect())
            }
            AclCommand::Users => texts(&mut self.list().users.keys().map(String::as_str)),
            AclCommand::Categories => texts(&mut Categories::names()),
            AclCommand::Category(name) => match Categories::named(&String::from_utf8_lossy(&name)) {
                Some(category) => texts(
                    &mut ROWS.iter().filter(|row| row.categories.intersects(category)).map(|row| row.name),
                ),
                None => Value::error(format!("ERR Unknown category '{}'", escaped_excerpt(&name))),
            },
            AclCommand::GeneratePassword(bits) => Value::text(&generate_password(&self.node, bits.into())),
            AclCommand::Log(count) => self.log.show(count),
            AclCommand::ResetLog => {
                self.log.reset();
                Value::OK
            }
        }
    }

    /// `ACL SETUSER`: applies `rules` to a user, and creates the user if necessary.
    async fn set_user(&self, name: &Blob, rules: Vec<Blob>) -> Result<(), Value> {
        let is_valid = |name: &&str| {
            (1..=NAME_BYTES).contains(&name.len())
                && !name.contains(|letter: char| letter.is_whitespace() || letter.is_control())
        };
        let name = str::from_utf8(name).ok().filter(is_valid).ok_or_else(|| {
            Value::error(format!("ERR a user name has 1 to {NAME_BYTES} bytes, and no spaces"))
        })?;

        let refuse = |rule: &str, reason: &str| {
            // The rule may contain a password, which the reply must not repeat.
            let rule = if rule.starts_with(['>', '<', '#', '!']) { &rule[..1] } else { rule };
            let rule = escaped_excerpt(rule.as_bytes());
            Value::error(format!("ERR Error in ACL SETUSER modifier '{rule}': {reason}"))
        };

        // Passwords are replaced by their hashes first, so that no plaintext password reaches the Raft log.
        // The rule `>password` becomes `#hash`, and `<password` becomes `!hash`.
        let mut hashed_rules = Vec::new();
        for rule in &rules {
            let rule = str::from_utf8(rule).map_err(|_| Value::error("ERR rules are texts in UTF-8"))?;
            hashed_rules.push(match rule.as_bytes() {
                [b'>', password @ ..] => {
                    let hash = self.passwords.hash(password).await;
                    format!("#{}", hash.ok_or_else(|| refuse(rule, "its hash cannot be computed"))?)
                }
                [b'<', password @ ..] => {
                    let user_hashes = self.list().users.get(name).map(|user| user.passwords.clone());
                    let hash = self.passwords.find(password, &user_hashes.unwrap_or_default()).await;
                    format!("!{}", hash.unwrap_or_default())
                }
                _ => rule.to_owned(),
            });
        }

        let update_user = |users: &mut StoredUsers| {
            if let Some(colliding_user) = find_user_with_same_owner(users, name) {
                return Err(Value::error(format!(
                    "ERR choose another name: '{name}' could use the lock sessions of '{colliding_user}'"
                )));
            }

            let initial_rules = if name == DEFAULT_USER { DEFAULT_RULES } else { "" };
            let mut user = User::parse(users.get(name).map_or(initial_rules, String::as_str));
            for rule in &hashed_rules {
                user.apply_new(rule).map_err(|reason| refuse(rule, &reason))?;
            }

            // An administrator's decision about the login of the default user holds at all nodes.
            let has_nopass = hashed_rules.iter().any(|rule| rule.eq_ignore_ascii_case("nopass"));
            if name == DEFAULT_USER && (has_nopass || !user.is_open) {
                requirement::remove_exemptions(users);
            }
            users.insert(name.to_owned(), user.rules());
            Ok(())
        };
        self.change(update_user).await
    }
}

/// Removes users, and returns how many of them existed.
fn delete_users(users: &mut StoredUsers, names: &[Blob]) -> i64 {
    let mut count = 0;
    for name in names {
        let name = String::from_utf8_lossy(name);
        if requirement::is_exemption(&name) {
            continue;
        }

        let removed = users.remove(&*name);
        if removed.is_some() {
            count += 1;
        }
    }
    count
}

/// Finds an existing user whose name hashes to the same [`SessionOwner`] as the new user `name`. Two such
/// users could use each other's lock sessions. Returns `None` if `name` is not a new user.
fn find_user_with_same_owner<'u>(users: &'u StoredUsers, name: &str) -> Option<&'u str> {
    if name == DEFAULT_USER || users.contains_key(name) {
        return None;
    }

    let owner = SessionOwner::new(name);
    let existing_names = users.keys().map(String::as_str);
    existing_names.chain([DEFAULT_USER]).find(|existing_name| SessionOwner::new(existing_name) == owner)
}

/// The reply to `ACL GETUSER`.
fn describe(user: &User) -> Value {
    let texts = |texts: Vec<&str>| Value::Array(texts.into_iter().map(Value::text).collect());
    Value::map([
        ("flags", texts(user.flags())),
        ("passwords", texts(user.passwords.iter().map(String::as_str).collect())),
        ("commands", Value::text(&user.command_rules())),
        ("keys", Value::text(&user.key_rules())),
        ("channels", Value::text(&user.channel_rules())),
        ("selectors", Value::Array(Vec::new())),
    ])
}

/// Generates a password of hexadecimal digits with at least `bits` random bits.
fn generate_password(node: &Node, bits: usize) -> String {
    let digits = bits.div_ceil(4);
    let mut password = String::new();
    while password.len() < digits {
        for byte in node.secret_bytes().as_ref() {
            let _ = write!(password, "{byte:02x}");
        }
    }
    password.truncate(digits);
    password
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_user_shares_no_lock_sessions_with_another() {
        let users = |name: &str| StoredUsers::from([(name.to_owned(), String::new())]);
        // These names have the same hash in 20 bits.
        let [one, other] = ["user231", "user581"];
        assert_eq!(find_user_with_same_owner(&users(one), other), Some(one));
        assert_eq!(find_user_with_same_owner(&users("ann"), other), None);
        assert_eq!(find_user_with_same_owner(&users(other), other), None);
    }
}
