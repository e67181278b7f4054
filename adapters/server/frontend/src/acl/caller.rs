//! Checks the permissions for each command. Connections, `MULTI` and scripts pass all their commands through
//! [`parse`].

use super::access_log::{AccessLog, Refusal};
use super::session_owner::SessionOwner;
use super::tenant::limit_times;
use super::{Client, DEFAULT_RULES, DEFAULT_USER, NODE_USER, User};
use crate::command::script::{LockScript, ScriptCache};
use crate::command::{
    Access, Categories, Context, EVERY_KEY, NOT_ALLOWED, NOT_INSIDE_MULTI, NameKind, Order, ParseResult,
    ParsedCommand, RESERVED_PREFIX, Row, escaped_excerpt as excerpt, limit_at, unknown_subcommand,
    wrong_arity,
};
use crate::resp::{Request, Value};
use crate::sync::Timers;
use quorate::cluster::Level;
use quorate_kv::keyspace::Blob;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Waker;
use std::time::Duration;

/// Advice for an operator who has connected with the certificate of a node.
const LOG_IN: &str = "; log in with the password, or with the certificate of an operator";

/// The reply to a client that is not logged in. Redis sends the same first sentence.
const NOT_LOGGED_IN: &str = "NOAUTH Authentication required. The commands of quorate read QUORATE_PASSWORD.";

/// A user who is logged in.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) name: String,
    pub(crate) user: Arc<User>,
    pub(super) client: Arc<Client>,
    pub(super) log: Arc<AccessLog>,
}

/// The context in which a client sends a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    TopLevel,
    Multi,
    Script,
}

/// The state of the node that parsing a request can depend on.
pub(crate) struct ParseInputs<'s> {
    pub(crate) scripts: &'s ScriptCache,
    /// The time of day on this node, since 1970.
    pub(crate) unix: Duration,
    pub(crate) random: u64,
    pub(crate) level: Level,
}

/// Checks that the caller may execute a request, and parses the request.
pub(crate) fn parse(
    request: &Request<'_>,
    row: Option<&'static Row>,
    caller: Option<&Caller>,
    place: Place,
    ParseInputs { scripts, unix, random, level }: ParseInputs<'_>,
) -> ParseResult {
    let row =
        row.ok_or_else(|| Value::error(format!("ERR unknown command '{}'", excerpt(request.part(0)))))?;
    let (min, max) = row.arity;
    // As in Redis, the maximum is checked here only if the command has a fixed arity. Other commands with too
    // many parts fail further below, after the permission check, like commands with an invalid argument.
    let exceeds_fixed_arity = min == max && request.len() > max;
    if request.len() < min || exceeds_fixed_arity {
        return Err(wrong_arity(row.command()));
    }

    if place == Place::Script && row.has(Order::NO_SCRIPT) {
        return Err(Value::error(NOT_ALLOWED));
    }
    if !row.has(Order::GUEST) {
        let caller = caller.ok_or_else(|| Value::error(NOT_LOGGED_IN))?;
        caller.check(request, row, place)?;
    }
    // `SCRIPT FLUSH` acts while it is parsed, so it would take effect even if the transaction is discarded.
    if place == Place::Multi && row.name == "script" && request.is(1, "flush") {
        return Err(Value::error(NOT_INSIDE_MULTI));
    }

    let may_run = &|script, keys: &[Blob]| caller.is_some_and(|caller| caller.may_run(script, keys));
    let context = Context { scripts, unix, random, level, may_run };
    let parsed =
        if request.len() > max { Err(wrong_arity(row.command())) } else { (row.parse)(request, &context) };

    match parsed {
        // As in Redis, an invalid argument inside `MULTI` does not abort the transaction: the error becomes
        // the command's reply in `EXEC`. An unknown subcommand does abort the transaction, and so does a
        // `PUBLISH` that exceeds a limit.
        Err(error)
            if place == Place::Multi && error != unknown_subcommand(request) && row.name != "publish" =>
        {
            Ok(ParsedCommand::Reply(error))
        }
        Ok(command) if caller.is_some_and(|caller| caller.user.is_tenant()) => limit_times(command),
        parsed => parsed,
    }
}

impl Caller {
    /// A caller with all permissions, for scripts that run without a server.
    pub(crate) fn unrestricted() -> Self {
        let user = User::parse(DEFAULT_RULES);
        let log = AccessLog::new(Timers::new(Waker::noop().clone()));
        Self {
            name: DEFAULT_USER.to_owned(),
            user: user.into(),
            client: Client::new(0, None, None).into(),
            log: log.into(),
        }
    }

    /// Checks that the user may run the command, and may access each key or channel of the request. Also
    /// writes audited commands to the audit log.
    fn check(&self, request: &Request<'_>, row: &Row, place: Place) -> Result<(), Value> {
        if !self.user.allows_command(row, request.part(1)) {
            let name = excerpt(self.name.as_bytes());
            let command = row.command();
            self.log_refusal("command", place, command.as_bytes());

            let advice = if self.name == NODE_USER { LOG_IN } else { "" };
            return Err(Value::error(format!(
                "NOPERM User {name} has no permissions to run the '{command}' command{advice}"
            )));
        }

        // A backup is audited once, and not for each of its blocks.
        let is_next_block =
            || row.name == "quorate.backup" && self.client.is_backing_up.load(Ordering::Relaxed);
        if row.has(Order::AUDITED) && !is_next_block() {
            let client = self.client.describe();
            tracing::info!(target: "audit", user = self.name, client, "{}", describe(request));
        }

        let mut result = Ok(());
        row.keys.visit(request, &mut |position, access| {
            if result.is_ok() {
                let name = (position != EVERY_KEY).then(|| request.part(position));
                result = self.check_name(row, name, access, place);
            }
        });
        result
    }

    /// Checks the permission for one key or channel of a request. `None` stands for all keys.
    fn check_name(&self, row: &Row, name: Option<&[u8]>, access: Access, place: Place) -> Result<(), Value> {
        let (object_kind, is_allowed) = match (row.keys.kind, name) {
            (_, None) => ("key", self.user.allows_all_keys()),
            (NameKind::Key | NameKind::Name, Some(key)) => ("key", self.allows_key(key, access)),
            (kind, Some(channel)) => {
                ("channel", self.user.allows_channel(channel, kind == NameKind::Pattern))
            }
        };
        let name = name.unwrap_or(b"*");
        if !is_allowed {
            self.log_refusal(object_kind, place, name);
            return Err(Value::error(format!("NOPERM No permissions to access a {object_kind}")));
        }

        let writes_key = row.keys.kind == NameKind::Key && row.categories.intersects(Categories::WRITE);
        if writes_key && name.starts_with(RESERVED_PREFIX) {
            return Err(Value::error("ERR keys that begin with 'quorate:' belong to the cluster"));
        }
        Ok(())
    }

    fn allows_key(&self, key: &[u8], access: Access) -> bool {
        // Other databases store their keys under the reserved prefix. A pattern such as `q*` matches that
        // prefix, but must not give access to those keys.
        self.user.allows_all_keys() || !key.starts_with(RESERVED_PREFIX) && self.user.allows_key(key, access)
    }

    /// Returns true if the user may run every command of a known lock script, and may read and write `keys`.
    fn may_run(&self, script: LockScript, keys: &[Blob]) -> bool {
        let is_allowed = |name: &str| {
            Row::find(name.as_bytes(), b"").is_some_and(|row| self.user.allows_command(row, b""))
        };
        keys.iter().all(|key| !key.starts_with(RESERVED_PREFIX) && self.allows_key(key, Access::FULL))
            && (self.user.allows_all_commands() || script.commands().all(is_allowed))
    }

    fn log_refusal(&self, reason: &'static str, place: Place, object: &[u8]) {
        let context = match place {
            Place::TopLevel => "toplevel",
            Place::Multi => "multi",
            Place::Script => "lua",
        };
        self.log.add(Refusal {
            reason,
            context,
            object: excerpt(object),
            user: self.name.clone(),
            client: self.client.describe(),
        });
    }

    /// The owner of the lock sessions that this user may use; `None` if it may use all.
    pub(crate) fn session_owner(&self) -> Option<SessionOwner> {
        (!self.user.allows_all_keys()).then(|| SessionOwner::new(&self.name))
    }

    /// Returns true if the user may know that a key exists.
    pub(crate) fn sees(&self, key: &[u8]) -> bool {
        self.user.allows_key(key, Access::NONE)
    }

    /// Narrows a prefix to the names that the user may [see](Self::sees). The resulting prefixes ascend, and
    /// none begins with another.
    pub(crate) fn visible_prefixes(&self, prefix: &[u8]) -> Vec<Vec<u8>> {
        let narrow = |granted: &[u8]| {
            let (short, long) =
                if granted.len() < prefix.len() { (granted, prefix) } else { (prefix, granted) };
            long.starts_with(short).then(|| long.to_vec())
        };

        let mut prefixes = Vec::from_iter(self.user.key_prefixes().filter_map(narrow));
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        prefixes
    }
}

/// Formats a request for the audit log. Hides passwords, and truncates long requests.
fn describe(request: &Request<'_>) -> String {
    /// Length of the longest rule of a user.
    const PART_BYTES: usize = 256;
    /// Maximum number of logged parts. A user has fewer rules than this, so `ACL SETUSER` is logged in full.
    const PARTS: usize = 512;

    let is_setting = request.is(0, "config");
    let has_rules = request.is(0, "acl") && request.is(1, "setuser");
    let is_rule = |part| str::from_utf8(part).is_ok_and(|rule| User::default().apply_new(rule).is_ok());
    let format_part = |index| match request.part(index) {
        // `CONFIG SET` has its values at positions 3, 5 and so on. They are hidden, because Redis clients set
        // passwords with this command. Those of limits are no secret.
        _ if is_setting && index > 2 && index % 2 == 1 && limit_at(request, index - 1).is_none() => {
            "(value)".to_owned()
        }
        // An ACL rule that adds or removes a password or a password hash.
        [b'>' | b'<' | b'#' | b'!', ..] => "(password)".to_owned(),
        // Any other word may be a password that lacks its sign.
        part if has_rules && index > 2 && !is_rule(part) => "(no rule)".to_owned(),
        part => match part.split_at_checked(PART_BYTES) {
            Some((start, [_, ..])) => format!("{}...", start.escape_ascii()),
            Some((_, [])) | None => part.escape_ascii().to_string(),
        },
    };

    let mut parts: Vec<_> = (0..request.len().min(PARTS)).map(format_part).collect();
    if request.len() > PARTS {
        parts.push(format!("... ({} more)", request.len() - PARTS));
    }
    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use crate::resp::Parts;

    #[test]
    fn audit_log_has_all_rules_of_a_user_and_no_password() {
        let describe = |words: &str| {
            let parts = Parts::of(words.split(' ').map(str::as_bytes));
            super::describe(&parts.request())
        };

        let rules = "~key ".repeat(100);
        assert_eq!(
            describe(&format!("ACL SETUSER ann >secret {rules}+@all")),
            format!("ACL SETUSER ann (password) {rules}+@all")
        );
        assert_eq!(
            describe("CONFIG SET requirepass secret maxmemory 1 max-locks 5"),
            "CONFIG SET requirepass (value) maxmemory (value) max-locks 5"
        );
        assert_eq!(
            describe("ACL SETUSER ann on secret > secret -secret %secret -keys"),
            "ACL SETUSER ann on (no rule) (password) (no rule) (no rule) (no rule) -keys"
        );
        assert!(describe(&"~key ".repeat(1000)).ends_with("~key ... (489 more)"));
        assert!(describe(&"k".repeat(257)).ends_with("k..."));
    }
}
