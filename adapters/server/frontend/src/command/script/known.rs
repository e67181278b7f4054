//! The scripts of lock libraries.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScriptKind {
    /// Deletes the keys that hold the value. Returns their number.
    Delete,
    /// Like `Delete`, but returns -1 if the key is absent.
    DeleteOrAbsent,
    /// Sets the expiry of all keys if all hold the value. Returns their number.
    Expire,
    /// Like `Expire` for one key, but a time that is not positive changes nothing and returns 1.
    ExpireIfPositive,
    /// Adds to or replaces the expiry if the key holds the value and has one. Returns 1.
    Extend,
    /// Like `Extend`, but a time that is not positive changes nothing and returns 1.
    ExtendIfPositive,
    /// Adds to the expiry if the key holds the value and has one. Returns 1.
    ExtendBy,
    /// Replaces the expiry if the key holds the value and has one. Returns 1.
    ExtendTo,
    /// Returns the remaining milliseconds if the key holds the value, otherwise 0.
    Held,
    /// Sets the value and an expiry if the key holds the value or is absent. Returns 1.
    ExpireOrCreate,
    /// Creates all keys with the value and an expiry if all are absent. Returns their number.
    Create,
}

/// A script of a lock library, which one operation replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LockScript {
    pub(crate) kind: ScriptKind,
    /// True if the script accepts several keys, false if exactly one.
    pub(crate) takes_many_keys: bool,
    /// The same script in Lua.
    pub(crate) lua: &'static str,
}

impl LockScript {
    pub(crate) fn commands(self) -> impl Iterator<Item = &'static str> {
        self.lua.split("call('").skip(1).filter_map(|call| call.split_once('\'').map(|(command, _)| command))
    }

    /// Number of arguments besides the keys.
    pub(crate) const fn argument_count(self) -> usize {
        match self.kind {
            ScriptKind::Delete | ScriptKind::DeleteOrAbsent | ScriptKind::Held => 1,
            ScriptKind::Expire
            | ScriptKind::ExpireIfPositive
            | ScriptKind::ExtendBy
            | ScriptKind::ExtendTo
            | ScriptKind::ExpireOrCreate
            | ScriptKind::Create => 2,
            ScriptKind::Extend | ScriptKind::ExtendIfPositive => 3,
        }
    }
}

struct KnownScript {
    script: LockScript,
    /// SHA-1 of known bodies of this script. For these, `EVALSHA` needs no `SCRIPT LOAD`.
    digests: &'static [&'static str],
}

const fn single_key(kind: ScriptKind, digests: &'static [&'static str], lua: &'static str) -> KnownScript {
    KnownScript { script: LockScript { kind, takes_many_keys: false, lua }, digests }
}

const fn multi_key(kind: ScriptKind, digests: &'static [&'static str], lua: &'static str) -> KnownScript {
    KnownScript { script: LockScript { kind, takes_many_keys: true, lua }, digests }
}

const KNOWN: &[KnownScript] = &[
    // redis-py, valkey-py, coredis
    single_key(
        ScriptKind::Delete,
        &["c3f8721cbb97f72bc19e972846bd7aaf91901658", "ea535b5ce831428455ea063dc10eadacff025884"],
        "local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then return 0 end
        redis.call('del', KEYS[1])
        return 1",
    ),
    // redis-py before 8.2, valkey-py
    single_key(
        ScriptKind::Extend,
        &["a4e8783852e6b949f9ef3a97212805108459a890"],
        "local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then return 0 end
        local expiration = redis.call('pttl', KEYS[1])
        if not expiration then expiration = 0 end
        if expiration < 0 then return 0 end
        local newttl = ARGV[2]
        if ARGV[3] == '0' then newttl = ARGV[2] + expiration end
        redis.call('pexpire', KEYS[1], newttl)
        return 1",
    ),
    single_key(
        ScriptKind::Expire,
        &["1cac51482acf5858da00f6d685d68f886cd6b6b2"],
        "local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then return 0 end
        redis.call('pexpire', KEYS[1], ARGV[2])
        return 1",
    ),
    // redis-py since 8.2
    single_key(
        ScriptKind::ExtendIfPositive,
        &["f335028e570b0f7f958d558097d9857b8dd9b09b"],
        "local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then return 0 end
        local expiration = redis.call('pttl', KEYS[1])
        if not expiration then expiration = 0 end
        if expiration < 0 then return 0 end
        local newttl = ARGV[2]
        if ARGV[3] == '0' then newttl = ARGV[2] + expiration end
        if tonumber(newttl) <= 0 then return 1 end
        redis.call('pexpire', KEYS[1], newttl)
        return 1",
    ),
    single_key(
        ScriptKind::ExpireIfPositive,
        &["86adac77e1e4eac7090cbbe12386ad98a2b4124c"],
        "local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then return 0 end
        if tonumber(ARGV[2]) > 0 then redis.call('pexpire', KEYS[1], ARGV[2]) end
        return 1",
    ),
    // coredis
    single_key(
        ScriptKind::ExtendBy,
        &["e03e083d81632b90688e6621ceb7b922dea67c5d"],
        "local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then return 0 end
        local expiration = redis.call('pttl', KEYS[1])
        if not expiration then expiration = 0 end
        if expiration < 0 then return 0 end
        redis.call('pexpire', KEYS[1], expiration + ARGV[2])
        return 1",
    ),
    // celery-redbeat
    single_key(
        ScriptKind::ExtendTo,
        &["411b7c153e0ab3ba59d6d1e36cc7858ebd76f2c5"],
        "local token = redis.call('get', KEYS[1])
        if not token or token ~= ARGV[1] then return 0 end
        local expiration = redis.call('pttl', KEYS[1])
        if not expiration then expiration = 0 end
        if expiration < 0 then return 0 end
        redis.call('pexpire', KEYS[1], ARGV[2])
        return 1",
    ),
    // pottery, redlock-py, rslock, Laravel, and the exact text below
    single_key(
        ScriptKind::Delete,
        &[
            "a4aada0b36710970eedaaaeec4a6b7d8c78c4f80",
            "4e92fdc63815b3a0a2dd1c1df3694de73607c88d",
            "daf86bbf8740dd3ca86733367a016364b2110627",
            "647c65a442733a1aa440f99908d249d13b4d6c4a",
            "e9f69f2beb755be68b5e456ee2ce9aadfbc4ebf4",
        ],
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end",
    ),
    // pottery, redsync
    single_key(
        ScriptKind::Expire,
        &["ba015a80261b616e7a62d35df0b8e3edbe6c9414", "d75bb8b5bd13532ddedd17762e772346e39b321e"],
        "if redis.call('get', KEYS[1]) == ARGV[1] then
            return redis.call('pexpire', KEYS[1], ARGV[2])
        else return 0 end",
    ),
    // pottery
    single_key(
        ScriptKind::Held,
        &["f5f7bd3a3aa4a63c507c1155c5ea1219b350d992"],
        "if redis.call('get', KEYS[1]) == ARGV[1] then
            local pttl = redis.call('pttl', KEYS[1])
            return (pttl > 0) and pttl or 0
        else return 0 end",
    ),
    // redsync
    single_key(
        ScriptKind::DeleteOrAbsent,
        &["e950836ed1e694540c503ef9972b8de518044d3b"],
        "local val = redis.call('get', KEYS[1])
        if val == ARGV[1] then return redis.call('del', KEYS[1])
        elseif val == false then return -1
        else return 0 end",
    ),
    single_key(
        ScriptKind::ExpireOrCreate,
        &["b6b55c439e02c6f52ffb8be7ec8c0d0ac816ea79"],
        "if redis.call('get', KEYS[1]) == ARGV[1] then
            return redis.call('pexpire', KEYS[1], ARGV[2])
        elseif redis.call('set', KEYS[1], ARGV[1], 'px', ARGV[2], 'nx') then return 1
        else return 0 end",
    ),
    // rslock
    single_key(
        ScriptKind::Expire,
        &["17a49af0c4b1a9034503fa84f3570f5ca76c4cbf"],
        "if redis.call('get', KEYS[1]) ~= ARGV[1] then return 0
        else
            if redis.call('set', KEYS[1], ARGV[1], 'px', ARGV[2]) ~= nil then return 1 else return 0 end
        end",
    ),
    // redis-semaphore
    single_key(
        ScriptKind::Delete,
        &["7157921a7cc7cfba979acf6d63f073151df17d12"],
        "local key = KEYS[1]
        local identifier = ARGV[1]
        if redis.call('get', key) == identifier then return redis.call('del', key) end
        return 0",
    ),
    single_key(
        ScriptKind::Expire,
        &["594683e49a64ebaf975caf5f8079a1d097c438f1"],
        "local key = KEYS[1]
        local identifier = ARGV[1]
        local timeout = ARGV[2]
        local value = redis.call('get', key)
        if value == identifier then
            redis.call('pexpire', key, timeout)
            return 1
        end
        return 0",
    ),
    // node-redlock
    multi_key(
        ScriptKind::Create,
        &["96da70f7716f27d278a5218544df37fd8b0a5e4c", "e5a322e2634ef59a516e8ea150cb085afafee684"],
        "for i, key in ipairs(KEYS) do
            if redis.call('exists', key) == 1 then return 0 end
        end
        for i, key in ipairs(KEYS) do redis.call('set', key, ARGV[1], 'px', ARGV[2]) end
        return #KEYS",
    ),
    multi_key(
        ScriptKind::Expire,
        &["aed6f382e410db8ba7926d4e5e9aab410bf2a78a", "ce46f80993d5dac20dd066eb301a4e37994bdbed"],
        "for i, key in ipairs(KEYS) do
            if redis.call('get', key) ~= ARGV[1] then return 0 end
        end
        for i, key in ipairs(KEYS) do redis.call('set', key, ARGV[1], 'px', ARGV[2]) end
        return #KEYS",
    ),
    multi_key(
        ScriptKind::Delete,
        &["e4612211c9f8f51c257e26e056b0a654b3187242", "0f0f23b9048b36752b5be114f357ba083449f908"],
        "local count = 0
        for i, key in ipairs(KEYS) do
            if redis.call('get', key) == ARGV[1] then
                redis.pcall('del', key)
                count = count + 1
            end
        end
        return count",
    ),
];

pub(super) fn by_digest(digest: &str) -> Option<LockScript> {
    KNOWN.iter().find(|known| known.digests.contains(&digest)).map(|known| known.script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_scripts_have_the_same_digest() {
        let mut digests: Vec<_> = KNOWN.iter().flat_map(|known| known.digests).collect();
        let all = digests.len();
        digests.sort_unstable();
        digests.dedup();
        assert_eq!(digests.len(), all);
    }
}
