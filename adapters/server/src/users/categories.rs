//! The categories of commands in rules such as `+@read`. They are those of Redis, and `lock` and `saga`.

use crate::command;

/// Commands with subcommands, which can have rules of their own.
const CONTAINERS: &[&str] = &[
    "acl", "client", "cluster", "command", "config", "memory", "pubsub", "script", "sentinel", "xgroup",
    "xinfo",
];

#[rustfmt::skip]
const CATEGORIES: &[(&str, &[&str])] = &[
    ("read", &[
        "dump", "hget", "hgetall", "hmget", "hexists", "hlen", "hkeys", "hvals", "hstrlen", "hscan", "llen",
        "lrange", "lindex", "lpos", "sismember", "smismember", "scard", "smembers", "srandmember", "sscan",
        "sunion", "sinter", "sdiff", "sort_ro", "zcard", "zscore", "zmscore", "zrank", "zrevrank", "zrange",
        "zrevrange", "zrangebyscore", "zrevrangebyscore", "zrangebylex", "zrevrangebylex", "zcount",
        "zlexcount", "zscan", "xlen", "xrange", "xrevrange", "xread", "xpending", "xinfo",
        "get", "mget", "exists", "touch", "strlen", "getrange", "substr", "type", "ttl", "pttl", "getbit", "bitcount",
        "bitfield_ro", "memory", "expiretime", "pexpiretime", "scan", "keys", "dbsize", "fence", "eval_ro", "evalsha_ro", "saga.get",
        "saga.list", "lock.list", "lock.observe",
    ]),
    ("write", &[
        "restore", "rename", "renamenx", "copy", "hset", "hdel", "hmset", "hincrby", "hincrbyfloat", "hsetnx",
        "lpush", "rpush", "lpop", "rpop", "lpushx", "rpushx", "lset", "lrem", "ltrim", "linsert",
        "rpoplpush", "lmove", "blpop", "brpop", "brpoplpush", "blmove", "sadd", "srem", "spop", "smove",
        "sunionstore", "sinterstore", "sdiffstore", "sort", "zadd", "zincrby", "zrem", "zremrangebyrank",
        "zremrangebyscore", "zremrangebylex", "zpopmin", "zpopmax", "bzpopmin", "bzpopmax", "zunionstore", "zinterstore", "xadd", "xdel",
        "xtrim", "xreadgroup", "xack", "xclaim", "xautoclaim", "xgroup",
        "set", "setnx", "setex", "psetex", "getset", "getdel", "getex", "mset", "msetnx", "append",
        "setrange", "setbit", "bitfield", "incr", "incrby", "incrbyfloat", "decr", "decrby", "del", "unlink", "delex", "delifeq",
        "flushdb", "flushall", "expire", "pexpire", "expireat", "pexpireat", "persist", "lock.open", "lock.renew",
        "lock.close", "lock.acquire", "lock.acquireall", "lock.update", "lock.release", "lock.cancel", "saga.start", "saga.claim",
        "saga.take", "saga.renew", "saga.done", "saga.fail", "saga.abort",
    ]),
    ("string", &[
        "get", "mget", "strlen", "getrange", "substr", "set", "setnx", "setex", "psetex", "getset",
        "getdel", "getex", "mset", "msetnx", "append", "setrange", "incr", "incrby", "incrbyfloat", "decr",
        "decrby", "delex", "delifeq", "fence",
    ]),
    ("bitmap", &["getbit", "setbit", "bitcount", "bitfield", "bitfield_ro"]),
    ("keyspace", &[
        "dump", "restore", "rename", "renamenx", "copy",
        "del", "unlink", "exists", "touch", "type", "ttl", "pttl", "expiretime", "pexpiretime", "expire",
        "pexpire", "expireat", "pexpireat", "persist", "scan", "keys", "dbsize", "flushdb", "flushall",
    ]),
    ("lock", &[
        "lock.open", "lock.renew", "lock.close", "lock.acquire", "lock.acquireall", "lock.update", "lock.release",
        "lock.cancel", "lock.list", "lock.observe",
    ]),
    ("saga", &[
        "saga.start", "saga.claim", "saga.take", "saga.renew", "saga.done", "saga.fail", "saga.abort",
        "saga.get", "saga.list",
    ]),
    ("transaction", &[
        "multi", "exec", "discard", "watch", "unwatch",
    ]),
    ("scripting", &[
        "eval", "evalsha", "eval_ro", "evalsha_ro", "script",
    ]),
    ("connection", &[
        "sentinel", "role", "wait",
        "auth", "hello", "ping", "echo", "time", "select", "client", "quit", "reset", "command", "readonly",
        "readwrite", "cluster", "acl|whoami", "acl|cat", "acl|genpass", "acl|help",
    ]),
    ("admin", ADMIN),
    ("dangerous", &[
        "keys", "sort", "sort_ro", "flushdb", "flushall", "info", "config", "client|list", "acl|setuser", "acl|getuser", "acl|deluser", "acl|list",
        "acl|users", "acl|log", "quorate.status", "quorate.members", "quorate.nodes", "quorate.join",
        "quorate.remove", "quorate.promote", "quorate.transfer", "quorate.transactions", "quorate.force",
        "quorate.upgrade", "quorate.backup", "quorate.demote", "quorate.leadership",
    ]),
    ("blocking", &[
        "blpop", "brpop", "brpoplpush", "blmove", "bzpopmin", "bzpopmax", "wait", "xread", "xreadgroup",
        "lock.acquire", "lock.acquireall", "lock.observe", "saga.claim",
    ]),
    ("hash", &[
        "hget", "hgetall", "hmget", "hexists", "hlen", "hkeys", "hvals", "hstrlen", "hscan", "hset", "hdel",
        "hmset", "hincrby", "hincrbyfloat", "hsetnx",
    ]),
    ("list", &[
        "llen", "lrange", "lindex", "lpos", "lpush", "rpush", "lpop", "rpop", "lpushx", "rpushx", "lset",
        "lrem", "ltrim", "linsert", "rpoplpush", "lmove", "blpop", "brpop", "brpoplpush", "blmove", "sort", "sort_ro",
    ]),
    ("pubsub", &[
        "publish", "spublish", "subscribe", "psubscribe", "ssubscribe", "unsubscribe", "punsubscribe",
        "sunsubscribe", "pubsub",
    ]),
    ("set", &[
        "sismember", "smismember", "scard", "smembers", "srandmember", "sscan", "sunion", "sinter", "sdiff",
        "sadd", "srem", "spop", "smove", "sunionstore", "sinterstore", "sdiffstore", "sort", "sort_ro",
    ]),
    ("sortedset", &[
        "zcard", "zscore", "zmscore", "zrank", "zrevrank", "zrange", "zrevrange", "zrangebyscore",
        "zrevrangebyscore", "zrangebylex", "zrevrangebylex", "zcount", "zlexcount", "zscan", "zadd",
        "zincrby", "zrem", "zremrangebyrank", "zremrangebyscore", "zremrangebylex", "zpopmin", "zpopmax",
        "bzpopmin", "bzpopmax", "zunionstore", "zinterstore", "sort", "sort_ro",
    ]),
    ("stream", &[
        "xlen", "xrange", "xrevrange", "xadd", "xdel", "xtrim", "xread", "xreadgroup", "xack", "xpending", "xclaim",
        "xautoclaim", "xgroup", "xinfo",
    ]),
    // There are no commands of these categories, but rules for Redis name them.
    ("bitmap", &[]),
    ("geo", &[]),
    ("hyperloglog", &[]),
];

#[rustfmt::skip]
const ADMIN: &[&str] = &[
    "config", "client|list", "acl|setuser", "acl|getuser", "acl|deluser", "acl|list", "acl|users", "acl|log", "quorate.status",
    "quorate.members", "quorate.nodes", "quorate.join", "quorate.remove", "quorate.promote", "quorate.transfer",
    "quorate.transactions", "quorate.force", "quorate.upgrade", "quorate.backup", "quorate.demote", "quorate.leadership",
];

/// Commands that show something to an administrator, and change nothing.
const SHOWING: &[&str] =
    &["quorate.status", "quorate.members", "quorate.nodes", "quorate.transactions", "quorate.backup"];

/// The names of all categories.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    CATEGORIES.iter().map(|(name, _)| *name)
}

/// The commands of a category. `None` if there is no such category.
pub(super) fn commands(category: &str) -> Option<&'static [&'static str]> {
    CATEGORIES.iter().find(|(name, _)| category.eq_ignore_ascii_case(name)).map(|(_, commands)| *commands)
}

/// Returns true if a command, or this subcommand of it, belongs to a category.
pub(crate) fn contains(category: &str, command: &str, subcommand: &[u8]) -> bool {
    let is_entry = |entry: &&str| match entry.strip_prefix(command) {
        Some("") => true,
        Some(rest) => {
            rest.strip_prefix('|').is_some_and(|name| subcommand.eq_ignore_ascii_case(name.as_bytes()))
        }
        None => false,
    };
    category == "all" || commands(category).is_some_and(|commands| commands.iter().any(is_entry))
}

/// Returns true if the scope of a rule exists: `@category`, `command` or `command|subcommand`.
pub(super) fn is_scope(scope: &str) -> bool {
    match (scope.strip_prefix('@'), scope.split_once('|')) {
        (Some(category), _) => category == "all" || commands(category).is_some(),
        (None, Some((command, subcommand))) => CONTAINERS.contains(&command) && !subcommand.is_empty(),
        (None, None) => command::names().any(|name| name == scope),
    }
}

/// Returns true for a command by which an administrator changes the cluster or its users.
pub(crate) fn is_administrative(command: &str, subcommand: &[u8]) -> bool {
    match command {
        "acl" => [&b"setuser"[..], b"deluser"].iter().any(|change| subcommand.eq_ignore_ascii_case(change)),
        "config" => subcommand.eq_ignore_ascii_case(b"set"),
        _ => ADMIN.contains(&command) && !SHOWING.contains(&command),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_has_a_category_and_each_name_is_a_command() {
        let listed =
            || CATEGORIES.iter().flat_map(|(_, commands)| *commands).map(|entry| entry.split('|').next());
        for command in command::names() {
            assert!(listed().any(|name| name == Some(command)), "{command}");
        }
        for listed in listed() {
            assert!(command::names().any(|name| Some(name) == listed), "{listed:?}");
        }
    }
}
