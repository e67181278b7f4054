//! Lua scripts. The scripts of lock libraries are recognized, and replaced by single operations on the keyspace, which
//! take one entry of the log. An interpreter runs all others as optimistic transactions.
//!
//! A script is recognized by the SHA-1 of its body or by its tokens. Layout, comments, quotes and the names of local
//! variables do not matter, so a library may reformat its scripts in a new version.

mod copies;
mod dry_run;
mod execute;
mod host;
mod interpreter;
mod json;
mod known;
mod limits;
mod msgpack;
mod pattern;
mod structs;
mod tokens;

pub use dry_run::dry_run_script;
pub(crate) use execute::{Interpreters, execute, load};
pub(crate) use known::{LockScript, ScriptKind};
pub use limits::ScriptLimits;

use crate::command::{AnswerFormat, QueuedReply};
use crate::database::Database;
use quorate::transaction::Transactional;
use quorate_kv::keyspace::{Blob, WriteSet};
use quorate_kv::service::Service;
use sha1::{Digest, Sha1};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of loaded scripts, and their total size.
const MAX_LOADED: usize = 1024;
const MAX_LOADED_BYTES: usize = 16 << 20;

/// Maximum size of the text of a script. The compiler of Lua takes quadratic time, and nothing can interrupt it.
const MAX_SOURCE_BYTES: usize = 64 << 10;

/// The SHA-1 of a body, in lower-case hexadecimal digits.
pub(crate) fn digest(body: &[u8]) -> String {
    format!("{:x}", Sha1::digest(body))
}

/// A script that clients can call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Script {
    /// Replaced by an operation.
    Lock(LockScript),
    /// Runs in the interpreter.
    Lua(Blob),
}

/// A call of a script in the interpreter.
#[derive(Debug)]
pub(crate) struct ScriptCall {
    pub(crate) database: Database,
    pub(crate) body: Blob,
    pub(crate) keys: Vec<Blob>,
    pub(crate) arguments: Vec<Blob>,
    pub(crate) is_read_only: bool,
    pub(crate) format: AnswerFormat,
}

/// What the interpreter runs as one transaction.
#[derive(Debug)]
pub(crate) enum Program {
    /// A single script.
    Script(ScriptCall),
    /// The requests of a `MULTI` transaction, some of which are scripts.
    Transaction {
        /// The watched keys, and the operations of the requests that are no scripts.
        write_set: WriteSet,
        /// A reply for each request.
        replies: Vec<QueuedReply>,
    },
}

impl Program {
    /// The keys that are known before it runs.
    fn keys(&self) -> Vec<Blob> {
        let script_keys =
            |call: &ScriptCall| -> Vec<_> { call.keys.iter().map(|name| call.database.key(name)).collect() };
        match self {
            Self::Script(call) => script_keys(call),
            Self::Transaction { write_set, replies } => {
                let scripts = replies.iter().filter_map(|reply| match reply {
                    QueuedReply::Script(call) => Some(script_keys(call)),
                    QueuedReply::Fixed(_)
                    | QueuedReply::Answer(_)
                    | QueuedReply::Streams(_)
                    | QueuedReply::Scan(_)
                    | QueuedReply::Fence => None,
                });
                let mut keys: BTreeSet<_> = scripts.flatten().collect();
                <Service>::keys(write_set, &mut |key, _| _ = keys.insert(key.into()));
                keys.into_iter().collect()
            }
        }
    }
}

/// The scripts that clients have sent, by SHA-1.
#[derive(Debug, Default)]
pub(crate) struct ScriptCache {
    loaded: Mutex<LoadedScripts>,
}

#[derive(Debug, Default)]
struct LoadedScripts {
    by_digest: BTreeMap<String, Script>,
    bytes: usize,
}

impl ScriptCache {
    /// The script with this SHA-1.
    pub(crate) fn find(&self, digest: &[u8]) -> Option<Script> {
        let digest = str::from_utf8(digest).ok()?.to_ascii_lowercase();
        known::by_digest(&digest).map(Script::Lock).or_else(|| self.loaded().by_digest.get(&digest).cloned())
    }

    /// Returns the SHA-1 of a body and its script. [`find`](Self::find) returns the script from then on, until the
    /// cache is full.
    pub(crate) fn load(&self, body: &[u8]) -> (String, Script) {
        let digest = digest(body);
        if let Some(script) = self.find(digest.as_bytes()) {
            return (digest, script);
        }
        let known = if body.len() > MAX_SOURCE_BYTES { None } else { known::by_body(body) };
        let script = known.map_or_else(|| Script::Lua(body.into()), Script::Lock);
        let mut loaded = self.loaded();
        if loaded.by_digest.len() == MAX_LOADED || loaded.bytes + body.len() > MAX_LOADED_BYTES {
            // Clients send a script again if it is missing.
            *loaded = LoadedScripts::default();
        }
        loaded.bytes += body.len();
        loaded.by_digest.insert(digest.clone(), script.clone());
        (digest, script)
    }

    /// Removes all scripts that clients have sent.
    pub(crate) fn flush(&self) {
        *self.loaded() = LoadedScripts::default();
    }

    fn loaded(&self) -> MutexGuard<'_, LoadedScripts> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(script: Script) -> Option<ScriptKind> {
        match script {
            Script::Lock(script) => Some(script.kind),
            Script::Lua(_) => None,
        }
    }

    #[test]
    fn script_is_recognised_in_any_layout() {
        let unlock = r#"if redis.call("get",KEYS[1]) == ARGV[1] then
            return redis.call("del",KEYS[1])
        else
            return 0 -- held by another
        end"#;
        let scripts = ScriptCache::default();
        let (digest, script) = scripts.load(unlock.as_bytes());
        assert_eq!(kind(script.clone()), Some(ScriptKind::Delete));
        let line = unlock.replace('"', "'").replace("-- held by another", "").to_uppercase();
        let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(scripts.load(line.as_bytes()).1, script);
        assert_eq!(scripts.find(digest.to_uppercase().as_bytes()), Some(script));
    }

    #[test]
    fn each_version_of_redis_py_extends_and_reacquires_by_digest_and_by_body() {
        let head = "
        local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then
            return 0
        end
";
        let extend = |guard: &str| {
            format!(
                "{head}        local expiration = redis.call('pttl', KEYS[1])
        if not expiration then
            expiration = 0
        end
        if expiration < 0 then
            return 0
        end

        local newttl = ARGV[2]
        if ARGV[3] == \"0\" then
            newttl = ARGV[2] + expiration
        end
{guard}        redis.call('pexpire', KEYS[1], newttl)
        return 1
    "
            )
        };
        let reacquire = |expire: &str| format!("{head}{expire}        return 1\n    ");
        let guard = "        if tonumber(newttl) <= 0 then\n            return 1\n        end\n";
        let guarded = "        if tonumber(ARGV[2]) > 0 then
            redis.call('pexpire', KEYS[1], ARGV[2])
        end\n";
        for (body, sha, action) in [
            (extend(""), "a4e8783852e6b949f9ef3a97212805108459a890", ScriptKind::Extend),
            (extend(guard), "f335028e570b0f7f958d558097d9857b8dd9b09b", ScriptKind::ExtendIfPositive),
            (
                reacquire("        redis.call('pexpire', KEYS[1], ARGV[2])\n"),
                "1cac51482acf5858da00f6d685d68f886cd6b6b2",
                ScriptKind::Expire,
            ),
            (reacquire(guarded), "86adac77e1e4eac7090cbbe12386ad98a2b4124c", ScriptKind::ExpireIfPositive),
        ] {
            let scripts = ScriptCache::default();
            assert_eq!(digest(body.as_bytes()), sha);
            assert_eq!(scripts.find(sha.as_bytes()).and_then(kind), Some(action));
            // A later version may rename its variables.
            let renamed = body.replace("token", "holder").replace("newttl", "ttl");
            assert_eq!(kind(scripts.load(renamed.as_bytes()).1), Some(action));
        }
    }

    #[test]
    fn other_scripts_run_in_the_interpreter_until_the_cache_is_flushed_or_full() {
        let scripts = ScriptCache::default();
        let (digest, script) = scripts.load(b"return 1");
        assert_eq!(script, Script::Lua("return 1".into()));
        assert_eq!(scripts.find(digest.as_bytes()), Some(script));
        scripts.flush();
        assert_eq!(scripts.find(digest.as_bytes()), None);
        for number in 0..=MAX_LOADED {
            scripts.load(format!("return {number}").as_bytes());
        }
        assert_eq!(scripts.loaded().by_digest.len(), 1);
    }
}
