//! The scripts that clients have sent.

use super::known::{self, LockScript};
use crate::sync::Mutex;
use quorate_kv::keyspace::Blob;
use sha1::{Digest, Sha1};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// Maximum number and total size of the scripts in a partition, separately for `SCRIPT LOAD` and for `EVAL`.
const MAX_LOADED: usize = 1024;
const MAX_LOADED_BYTES: usize = 16 << 20;

/// Maximum size of the text of a script. The compiler of Lua takes quadratic time, and nothing can interrupt
/// it.
pub(crate) const MAX_SOURCE_BYTES: usize = 64 << 10;

/// The SHA-1 of a body, in lower-case hexadecimal digits.
pub(crate) fn digest(body: &[u8]) -> String {
    format!("{:x}", bytes::Bytes::copy_from_slice(&Sha1::digest(body)))
}

/// A script that clients can call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Script {
    /// Replaced by an operation.
    Lock(LockScript),
    /// Runs in the interpreter.
    Lua(Blob),
}

/// The scripts that clients have sent, by SHA-1. Every user can call every script. Each tenant stores its
/// scripts in a separate partition, so a tenant cannot evict or flush the scripts of another user.
#[derive(Debug)]
pub(crate) struct ScriptCache {
    /// The partition to which this user's scripts are added.
    own: Arc<Partition>,
    /// The partitions of all users, for look-ups.
    all: Arc<Mutex<Vec<Weak<Partition>>>>,
}

impl Default for ScriptCache {
    fn default() -> Self {
        let own = Arc::default();
        Self { all: Mutex::new(vec![Arc::downgrade(&own)]).into(), own }
    }
}

/// The scripts of one tenant, or those of all administrators.
#[derive(Debug, Default)]
struct Partition {
    is_tenant: bool,
    /// The scripts from `SCRIPT LOAD`. They are stored separately so that `EVAL` cannot evict them, because a
    /// client may never send them again.
    loaded: Mutex<Scripts>,
    evaluated: Mutex<Scripts>,
}

#[derive(Debug, Default)]
struct Scripts {
    by_digest: BTreeMap<String, Script>,
    bytes: usize,
}

impl Scripts {
    fn add(&mut self, digest: &str, body: &[u8]) -> Script {
        if let Some(script) = self.by_digest.get(digest) {
            return script.clone();
        }

        if self.by_digest.len() == MAX_LOADED || self.bytes + body.len() > MAX_LOADED_BYTES {
            // The cache is full, so all its scripts are evicted. A client resends its script after a
            // `NOSCRIPT` error.
            *self = Self::default();
        }

        self.bytes += body.len();
        let script = known::by_digest(digest).map_or_else(|| Script::Lua(body.into()), Script::Lock);
        self.by_digest.entry(digest.to_owned()).or_insert(script).clone()
    }
}

impl ScriptCache {
    /// Creates the cache for a tenant: it has a new partition, and can look up scripts in all partitions.
    pub(crate) fn share(&self) -> Self {
        let own = Arc::new(Partition { is_tenant: true, ..Partition::default() });
        let mut all = self.all.lock();
        all.retain(|partition| partition.strong_count() > 0);
        all.push(Arc::downgrade(&own));
        Self { own, all: Arc::clone(&self.all) }
    }

    /// Looks up a script by its SHA-1: among the known lock scripts, then in this user's partition, then in
    /// all partitions.
    pub(crate) fn find(&self, digest: &[u8]) -> Option<Script> {
        let digest = str::from_utf8(digest).ok()?.to_ascii_lowercase();
        let find_in_scripts = |scripts: &Mutex<Scripts>| scripts.lock().by_digest.get(&digest).cloned();
        let find_in_partition = |partition: &Partition| {
            find_in_scripts(&partition.loaded).or_else(|| find_in_scripts(&partition.evaluated))
        };

        known::by_digest(&digest).map(Script::Lock).or_else(|| find_in_partition(&self.own)).or_else(|| {
            self.all.lock().iter().find_map(|partition| find_in_partition(&*partition.upgrade()?))
        })
    }

    /// Stores a script of `SCRIPT LOAD`, and returns its SHA-1.
    pub(crate) fn load(&self, body: &[u8]) -> String {
        let digest = digest(body);
        self.own.loaded.lock().add(&digest, body);
        digest
    }

    pub(super) fn store_evaluated(&self, body: &[u8]) -> Script {
        self.own.evaluated.lock().add(&digest(body), body)
    }

    /// `SCRIPT FLUSH`. A tenant removes only its own scripts. An administrator removes the scripts of all
    /// users.
    pub(super) fn flush(&self) {
        for partition in self.all.lock().iter().filter_map(Weak::upgrade) {
            if !self.own.is_tenant || Arc::ptr_eq(&partition, &self.own) {
                *partition.loaded.lock() = Scripts::default();
                *partition.evaluated.lock() = Scripts::default();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::known::ScriptKind;
    use super::*;

    fn kind(script: Script) -> Option<ScriptKind> {
        match script {
            Script::Lock(script) => Some(script.kind),
            Script::Lua(_) => None,
        }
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
            assert_eq!(kind(scripts.store_evaluated(body.as_bytes())), Some(action));
        }
    }

    #[test]
    fn evaluated_scripts_evict_only_each_other() {
        let scripts = ScriptCache::default();
        let loaded = scripts.load(b"return 'loaded'");
        for number in 0..=MAX_LOADED {
            scripts.store_evaluated(format!("return {number}").as_bytes());
        }
        assert_eq!(scripts.find(digest(b"return 0").as_bytes()), None);
        assert!(scripts.find(loaded.as_bytes()).is_some());

        scripts.flush();
        assert_eq!(scripts.find(loaded.as_bytes()), None);
    }
}
