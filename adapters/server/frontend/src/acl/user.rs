//! One user and its permissions, as the rules of `ACL SETUSER` define them.

use crate::command::{Access, Categories, ROWS, Row};
use crate::glob::is_match;
use quorate_node::problem::{Kind, Problem};
use std::fmt::Write;

/// Maximum number of key patterns, of channel patterns, and of rules for commands.
const MAX_RULES: usize = 128;
/// Maximum number of passwords of a user. A login may have to compute the hash for each of them.
const MAX_PASSWORDS: usize = 4;
/// Maximum length of a rule. It limits the cost of comparing each key of a request with a pattern.
const MAX_PATTERN_BYTES: usize = 256;

/// The commands and subcommands that `COMMAND LIST` shows in Redis 7.0 and 8.8, and in Sentinel.
const REDIS_COMMANDS: &str = include_str!("redis_commands.txt");
const UNKNOWN_COMMAND: &str = "Unknown command or category name in ACL";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) is_on: bool,
    /// `nopass`: the user logs in without a password, or with any password.
    pub(crate) is_open: bool,
    /// Hashes of the passwords.
    pub(crate) passwords: Vec<String>,
    keys: Vec<(Access, String)>,
    channels: Vec<String>,
    /// The last rule that covers a command decides. A command without a rule is not allowed.
    commands: Vec<CommandRule>,
    /// The rules for commands allow `ACL SETUSER`.
    is_administrator: bool,
}

/// Commands with subcommands, which can have rules of their own.
const CONTAINERS: &[&str] =
    &["acl", "client", "cluster", "command", "config", "pubsub", "script", "sentinel"];

#[derive(Clone, Debug, PartialEq, Eq)]
struct CommandRule {
    allows: bool,
    /// `get`, `config|get` or `@read`.
    scope: String,
    /// The categories that `scope` names, if `scope` begins with `@`.
    categories: Option<Categories>,
}

impl CommandRule {
    /// Returns true if the rule's scope includes this command and subcommand.
    fn covers(&self, row: &Row, subcommand: &[u8]) -> bool {
        match (self.categories, self.scope.split_once('|')) {
            (Some(categories), _) => row.categories.intersects(categories),
            (None, Some((rule_command, rule_subcommand))) => {
                rule_command == row.command() && subcommand.eq_ignore_ascii_case(rule_subcommand.as_bytes())
            }
            (None, None) => self.scope == row.command(),
        }
    }
}

impl User {
    /// Creates a user from rules that are separated by spaces. The user is switched off if this release does
    /// not know one of the rules, because that rule may have withdrawn a right.
    pub(crate) fn parse(rules: &str) -> Self {
        Self::parse_and_check(rules).0
    }

    /// The same, with the problem of a rule that this release does not know.
    pub(crate) fn parse_and_check(rules: &str) -> (Self, Option<Problem>) {
        let mut user = Self::default();
        let mut problem = None;
        for rule in rules.split(' ').filter(|rule| !rule.is_empty()) {
            if let Err(error) = user.apply(rule) {
                let text = format!("a user cannot log in, because of the rule '{rule}': {error}");
                problem = Some(Problem::degraded(Kind::UnknownRight, text));
            }
        }

        user.is_on &= problem.is_none();
        (user, problem)
    }

    /// Applies a rule of `ACL SETUSER`. Passwords are hashed already.
    ///
    /// # Errors
    /// The rule is not valid, or names a command that neither this server nor Redis has. Such a name is
    /// misspelt, so the rule would forbid nothing.
    pub(crate) fn apply_new(&mut self, rule: &str) -> Result<(), String> {
        if let Some(scope) = rule.strip_prefix(['+', '-'])
            && !scope.starts_with('@')
        {
            let mut names = ROWS.iter().map(|row| row.name).chain(REDIS_COMMANDS.split_whitespace());
            if !names.any(|name| name.eq_ignore_ascii_case(scope)) {
                return Err(UNKNOWN_COMMAND.to_owned());
            }
        }
        self.apply(rule)
    }

    /// Applies a rule, which may name any command, as the rules that the first release has stored do.
    pub(crate) fn apply(&mut self, rule: &str) -> Result<(), String> {
        if rule.len() > MAX_PATTERN_BYTES
            || rule.contains(|letter: char| letter.is_whitespace() || letter == '\0')
        {
            return Err(format!("a rule has at most {MAX_PATTERN_BYTES} bytes, and no spaces"));
        }

        match rule.to_ascii_lowercase().as_str() {
            "on" => self.is_on = true,
            "off" => self.is_on = false,
            "nopass" => {
                self.is_open = true;
                self.passwords.clear();
            }
            "resetpass" => {
                self.is_open = false;
                self.passwords.clear();
            }
            "resetkeys" => self.keys.clear(),
            "resetchannels" => self.channels.clear(),
            "allkeys" => return self.apply("~*"),
            "allchannels" => return self.apply("&*"),
            "allcommands" => return self.apply("+@all"),
            "nocommands" => return self.apply("-@all"),
            "reset" => *self = Self::default(),
            // Accepted for compatibility: payloads are always checked, and there are no selectors.
            "sanitize-payload" | "clearselectors" => {}
            lower => match rule.split_at_checked(1) {
                Some(("+", _)) => self.set_commands(true, &lower[1..])?,
                Some(("-", _)) => self.set_commands(false, &lower[1..])?,
                Some(("~", pattern)) => self.add_keys(Access::FULL, pattern)?,
                Some(("%", rest)) => {
                    let (access, pattern) = parse_key_rule(rest).ok_or("Syntax error")?;
                    self.add_keys(access, pattern)?;
                }
                Some(("&", pattern)) if self.channels.iter().any(|channel| channel == pattern) => {}
                Some(("&", pattern)) => self.channels.push(pattern.to_owned()),
                Some(("#", hash)) => self.add_password(hash)?,
                Some(("!", hash)) => self.remove_password(hash)?,
                _ => return Err("Syntax error".to_owned()),
            },
        }

        self.check_limits()
    }

    fn check_limits(&self) -> Result<(), String> {
        if self.passwords.len() > MAX_PASSWORDS {
            return Err(format!("a user has at most {MAX_PASSWORDS} passwords"));
        }
        let most_rules = self.keys.len().max(self.channels.len()).max(self.commands.len());
        if most_rules > MAX_RULES {
            return Err(format!("a user has at most {MAX_RULES} rules of a kind"));
        }
        Ok(())
    }

    fn add_password(&mut self, hash: &str) -> Result<(), String> {
        if !super::password::is_hash(hash) {
            return Err("a hash begins with $argon2id$; use >password instead".to_owned());
        }

        self.is_open = false;
        if !self.passwords.iter().any(|password| password == hash) {
            self.passwords.push(hash.to_owned());
        }
        Ok(())
    }

    fn remove_password(&mut self, hash: &str) -> Result<(), String> {
        if !self.passwords.iter().any(|password| password == hash) {
            return Err("The password you are trying to remove from the user does not exist".to_owned());
        }

        self.passwords.retain(|password| password != hash);
        Ok(())
    }

    /// Applies the rule `+scope` or `-scope`, where the scope is a command, `command|subcommand` or
    /// `@category`.
    fn set_commands(&mut self, allows: bool, scope: &str) -> Result<(), String> {
        let categories = scope.strip_prefix('@').and_then(Categories::named);
        let (command, subcommand) =
            scope.split_once('|').map_or((scope, None), |(command, name)| (command, Some(name)));
        let is_valid = match (Row::find(command.as_bytes(), b""), subcommand) {
            (Some(_), Some(subcommand)) => CONTAINERS.contains(&command) && !subcommand.is_empty(),
            (Some(_), None) => true,
            // A rule that was written for Redis may name a command that this server lacks.
            (None, _) => {
                categories.is_some() || command.starts_with(|first: char| first.is_ascii_alphabetic())
            }
        };
        if !is_valid {
            return Err(UNKNOWN_COMMAND.to_owned());
        }

        // Earlier rules that the new one overrides are dropped.
        let is_overridden = |old_scope: &str| {
            scope == "@all"
                || old_scope == scope
                || old_scope.split_once('|').is_some_and(|(command, _)| command == scope)
        };
        self.commands.retain(|rule| !is_overridden(&rule.scope));
        // `-@all` is not stored, because an empty list already denies every command.
        if allows || scope != "@all" {
            self.commands.push(CommandRule { allows, scope: scope.to_owned(), categories });
        }

        self.is_administrator =
            Row::find(b"acl", b"setuser").is_some_and(|row| self.allows_command(row, b"setuser"));
        Ok(())
    }

    /// Grants `access` to the keys that match `pattern`. Full access to `*` replaces all other key patterns.
    fn add_keys(&mut self, access: Access, pattern: &str) -> Result<(), String> {
        if self.allows_all_keys() && (access, pattern) != (Access::FULL, "*") {
            return Err(
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have \
                 any effect. Try 'resetkeys' to start with an empty list of patterns"
                    .to_owned(),
            );
        }

        match self.keys.iter_mut().find(|(_, existing)| existing == pattern) {
            Some((granted, _)) => {
                *granted =
                    Access { reads: granted.reads || access.reads, writes: granted.writes || access.writes };
            }
            None => self.keys.push((access, pattern.to_owned())),
        }

        let grants_all_keys =
            |(access, pattern): &(Access, String)| *access == Access::FULL && pattern == "*";
        if self.keys.iter().any(grants_all_keys) {
            self.keys.retain(grants_all_keys);
        }
        Ok(())
    }

    /// Returns true if this user has every permission that `other` has. The check is conservative: patterns
    /// are compared as text, so it can return false for a user who does have all those permissions.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let has_keys = |(access, pattern): &(Access, String)| {
            self.keys.iter().any(|(own_access, own_pattern)| {
                own_access.includes(*access) && (own_pattern == pattern || own_pattern == "*")
            })
        };
        let has_channels = |pattern: &String| self.allows_channel(pattern.as_bytes(), true);

        // The two users are compared on every known command, and on every subcommand that one of their rules
        // names.
        let rules = self.commands.iter().chain(&other.commands);
        let scopes = rules.map(|rule| &*rule.scope).chain(ROWS.iter().map(|row| row.name));
        let mut commands = scopes.map(|scope| scope.split_once('|').unwrap_or((scope, "")));
        let has_command = |(command, subcommand): (&str, &str)| {
            let is_allowed = |user: &Self, row| user.allows_command(row, subcommand.as_bytes());
            Row::find(command.as_bytes(), subcommand.as_bytes())
                .is_none_or(|row| is_allowed(self, row) || !is_allowed(other, row))
        };

        other.keys.iter().all(has_keys)
            && other.channels.iter().all(has_channels)
            && commands.all(has_command)
    }

    pub(crate) fn allows_command(&self, row: &Row, subcommand: &[u8]) -> bool {
        let last = self.commands.iter().rev().find(|rule| rule.covers(row, subcommand));
        last.is_some_and(|rule| rule.allows)
    }

    /// Returns true if the user is a tenant, which means that it is limited to a share of the common
    /// resources. A user who may run `ACL SETUSER` is not a tenant, because that user could lift any limit.
    pub(crate) const fn is_tenant(&self) -> bool {
        !self.is_administrator
    }

    pub(crate) fn allows_all_commands(&self) -> bool {
        matches!(&*self.commands, [CommandRule { allows: true, scope, .. }] if scope == "@all")
    }

    pub(crate) fn allows_all_keys(&self) -> bool {
        matches!(&*self.keys, [(Access::FULL, pattern)] if pattern == "*")
    }

    pub(crate) fn allows_key(&self, key: &[u8], needed: Access) -> bool {
        self.keys.iter().any(|(access, pattern)| {
            access.includes(needed) && (pattern == "*" || is_match(pattern.as_bytes(), key))
        })
    }

    /// For each pattern of keys, the bytes with which all its keys begin.
    pub(super) fn key_prefixes(&self) -> impl Iterator<Item = &[u8]> {
        self.keys
            .iter()
            .filter_map(|(_, pattern)| pattern.split(['*', '?', '[', '\\']).next())
            .map(str::as_bytes)
    }

    /// Returns true if the user may use a channel, or subscribe to a pattern. A pattern is allowed only if
    /// the user's rules contain exactly that pattern, or `*`.
    pub(crate) fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.channels.iter().any(|channel| {
            channel == "*"
                || if is_pattern { channel.as_bytes() == name } else { is_match(channel.as_bytes(), name) }
        })
    }

    /// The rules about logging in, without the passwords.
    pub(crate) fn flags(&self) -> Vec<&'static str> {
        let state = if self.is_on { "on" } else { "off" };
        if self.is_open { vec![state, "nopass"] } else { vec![state] }
    }

    /// Formats the rules for commands. The text always begins with `+@all` or `-@all`.
    pub(crate) fn command_rules(&self) -> String {
        let mut text = String::new();
        if self.commands.first().is_none_or(|first| first.scope != "@all") {
            text.push_str("-@all");
        }
        for CommandRule { allows, scope, .. } in &self.commands {
            let space = if text.is_empty() { "" } else { " " };
            let _ = write!(text, "{space}{}{scope}", if *allows { '+' } else { '-' });
        }
        text
    }

    pub(crate) fn key_rules(&self) -> String {
        let rule = |(access, pattern): &(Access, String)| match access {
            Access { reads: true, writes: true } => format!("~{pattern}"),
            Access { reads: true, .. } => format!("%R~{pattern}"),
            Access { .. } => format!("%W~{pattern}"),
        };
        self.keys.iter().map(rule).collect::<Vec<_>>().join(" ")
    }

    pub(crate) fn channel_rules(&self) -> String {
        self.channels.iter().map(|pattern| format!("&{pattern}")).collect::<Vec<_>>().join(" ")
    }

    /// Formats all rules of the user as the text that [`parse`](Self::parse) reads.
    pub(crate) fn rules(&self) -> String {
        let passwords = self.passwords.iter().map(|hash| format!("#{hash}"));
        let mut rules: Vec<_> = self.flags().into_iter().map(str::to_owned).chain(passwords).collect();
        rules.extend([self.key_rules(), self.channel_rules(), self.command_rules()]);
        rules.retain(|rule| !rule.is_empty());
        rules.join(" ")
    }
}

/// Parses a rule such as `%R~pattern`, without its `%`.
fn parse_key_rule(rule: &str) -> Option<(Access, &str)> {
    let (access, pattern) = rule.split_once('~')?;
    let access = match access.to_ascii_lowercase().as_str() {
        "r" => Access::READ,
        "w" => Access::WRITE,
        "rw" | "wr" => Access::FULL,
        _ => return None,
    };
    Some((access, pattern))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_rule_for_a_command_counts() {
        let allows = |rules: &str, command: &str, subcommand: &str| {
            let row = Row::find(command.as_bytes(), subcommand.as_bytes()).expect("a command");
            User::parse(rules).allows_command(row, subcommand.as_bytes())
        };
        let allowed =
            |command, subcommand| allows("on +@read -get +config|get -@dangerous +keys", command, subcommand);
        assert!(allowed("mget", "key") && allowed("keys", "*"));
        assert!(!allowed("get", "key") && !allowed("set", "key") && !allowed("config", "GET"));
        let rules = "on +@all -config +config|get -debug";
        assert!(allows(rules, "config", "GET") && !allows(rules, "config", "SET") && !allows("", "ping", ""));
    }

    #[test]
    fn tenant_is_a_user_who_cannot_change_users() {
        for rules in ["", "~* +@all -@admin", "+@all -acl|setuser", "+acl reset"] {
            assert!(User::parse(rules).is_tenant(), "{rules}");
        }
        for rules in ["+@all", "+@admin", "+acl|setuser"] {
            assert!(!User::parse(rules).is_tenant(), "{rules}");
        }
    }

    #[test]
    fn rule_for_a_missing_command_allows_nothing() {
        let user = User::parse("on +slowlog|get +latency +memory|usage -debug");
        assert!(user.is_on && !ROWS.iter().any(|row| user.allows_command(row, b"get")));
    }

    #[test]
    fn misspelt_command_is_refused_unless_it_is_stored() {
        for rule in ["-flushal", "+lock.aquire", "-config|sett", "-acl|setusr", "-slowlog|gett"] {
            assert_eq!(User::default().apply_new(rule), Err(UNKNOWN_COMMAND.to_owned()), "{rule}");
            assert!(User::parse(&format!("on {rule}")).is_on, "{rule}");
        }
        for rule in ["-FLUSHALL", "+lock.acquire", "-config|set", "+client|setinfo", "-debug", "-@geo"] {
            assert_eq!(User::default().apply_new(rule), Ok(()), "{rule}");
        }
    }

    #[test]
    fn user_includes_one_with_fewer_permissions() {
        let user = |more: &str| User::parse(&format!("on ~a &news +@read {more}"));
        for more in ["~b", "&*", "+set", "+config|get", "allkeys +@all"] {
            assert!(user(more).includes(&user("")) && !user("").includes(&user(more)), "{more}");
        }
    }

    #[test]
    fn key_needs_a_pattern_that_allows_its_whole_use() {
        let user = User::parse("~own:* %R~shared:* %W~log");
        for (key, access, is_allowed) in [
            ("own:1", Access::FULL, true),
            ("shared:1", Access::READ, true),
            ("shared:1", Access::WRITE, false),
            ("log", Access::WRITE, true),
            ("log", Access::FULL, false),
            ("other", Access::NONE, false),
        ] {
            assert_eq!(user.allows_key(key.as_bytes(), access), is_allowed, "{key}");
        }
        assert!(!user.allows_all_keys() && User::parse("%R~* %W~*").allows_all_keys());
    }

    #[test]
    fn rules_are_written_in_a_form_that_makes_the_same_user() {
        for (rules, written) in [
            ("on nopass ~* &* +@all", "on nopass ~* &* +@all"),
            ("", "off -@all"),
            ("ON %R~a %W~a ~b +GET +config|get +config -@all +set", "on ~a ~b -@all +set"),
            ("on +@all -@admin", "on +@all -@admin"),
            ("on %R~* ~a %W~*", "on ~* -@all"),
            ("on +@all -@later", "off +@all"),
        ] {
            let user = User::parse(rules);
            assert_eq!(user.rules(), written);
            assert_eq!(User::parse_and_check(written), (user, None));
            assert_eq!(User::parse_and_check(rules).1.is_some(), rules.contains("later"));
        }
    }

    #[test]
    fn invalid_rule_changes_nothing() {
        let mut user = User::parse("on ~* +@all");
        let before = user.clone();
        for rule in ["~a", "+@nothing", "+get|x", "%X~a", "%Ra", "#5e88", "!5e88", "", "?", "é", "&a b"] {
            assert!(user.apply(rule).is_err(), "{rule}");
            assert_eq!(user, before);
        }
    }
}
